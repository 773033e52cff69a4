//! The fixed responses about the CA and about join tokens.

use konsul_api::join_token::{JoinRole, JoinTokenRequest, JoinTokenResponse};

pub(super) fn ca_status(rotating: bool) -> serde_json::Value {
    let ca = |number: u64, stage: &str, can_sign: bool| {
        serde_json::json!({"number": number, "stage": stage, "fingerprint": format!("{number}f").repeat(32),
            "not_before": "2026-01-01T00:00:00.000Z", "not_after": "2035-12-30T00:00:00.000Z",
            "sealing_key": format!("{number}a").repeat(8), "can_sign": can_sign})
    };
    let waiting = serde_json::json!([{"id": 3, "name": "n3", "why": "it does not trust CA 2 yet"}]);
    match rotating {
        false => serde_json::json!({"authorities": [ca(1, "active", true)], "rotating": false, "waiting": []}),
        true => serde_json::json!({"authorities": [ca(1, "active", true), ca(2, "next", false)],
            "rotating": true, "waiting": waiting}),
    }
}

/// Returns a token with the requested properties and the defaults of the API.
pub(super) fn create_token(body: &[u8]) -> JoinTokenResponse {
    let request: JoinTokenRequest = serde_json::from_slice(body).expect("request");
    let role = request.role.unwrap_or_default();
    let (kind, ttl, uses) = if role == JoinRole::Agent { ("agent", "24h", None) } else { ("join", "1h", Some(1)) };
    let is_autoscaled = request.autoscale == Some(true);
    JoinTokenResponse {
        token: format!("konsul-{kind}-v1.secret"),
        id: "abcdefg2".to_owned(),
        role,
        uses: request.uses.or(uses),
        expires_at: (!is_autoscaled).then(|| format!("in {}", request.ttl.as_deref().unwrap_or(ttl))),
    }
}

pub(super) fn tokens() -> serde_json::Value {
    let used = serde_json::json!([{"name": "n4", "from": "10.0.0.4:999", "at": "2026-01-01T00:10:00.000Z"}]);
    let hosts: Vec<_> =
        (1..=12).map(|n| serde_json::json!({"name": format!("web{n}"), "from": "", "at": ""})).collect();
    let token = |id: &str, state: &str, uses: Option<u32>, used_by: &serde_json::Value| {
        let role = if uses.is_none() { "agent" } else { "voter" };
        serde_json::json!({"id": id, "state": state, "role": role, "uses": uses, "used_by": used_by,
            "created_at": "2026-01-01T00:00:00.000Z", "created_from": "10.0.0.9:555",
            "expires_at": "2026-01-01T01:00:00.000Z"})
    };
    let mut autoscaled = token("eeeeeeee", "valid", None, &serde_json::json!([]));
    autoscaled.as_object_mut().expect("an object").remove("expires_at");
    serde_json::json!([
        token("abcdefg2", "valid", Some(3), &used),
        token("bbbbbbbb", "used_up", Some(1), &used),
        token("cccccccc", "revoked", Some(1), &serde_json::json!([])),
        token("dddddddd", "valid", None, &hosts.into()),
        autoscaled,
    ])
}
