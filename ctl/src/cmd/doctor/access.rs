//! Checks access control: whether it is on, whether tokens can be read on the network, and which join tokens never expire.

use super::finding::{Finding, ok, problem, unknown, warning};
use super::net::api_addresses;
use super::settings::DaemonSettings;
use crate::{
    client::{ApiRequest, server::ServerAddress},
    context::Context,
};
use hyper::header::HeaderValue;
use konsul_api::acl::{Mode, ModeResponse, PermissionDenial};
use konsul_api::join_token::{JoinTokenInfo, JoinTokenState};
use std::net::SocketAddr;

const CHECK_NAME: &str = "access control";

/// Checks the mode of access control, whether tokens travel in clear text, and in the mode `watch` the refusals. Returns `None` if the
/// server does not report the mode. `is_agent`: that server runs on another host.
pub(super) async fn check(settings: &DaemonSettings, is_agent: bool, context: &Context) -> Option<Finding> {
    let now: ModeResponse = context.client.get("/v1/acl/mode").await.ok()?;
    if now.mode == Mode::Off {
        return Some(disabled_finding(settings, now.open_confirmed));
    }
    let in_clear_text =
        api_addresses(settings).into_iter().find(|(key, address)| *key == "http.listen" && !address.ip().is_loopback());
    if let Some((_, address)) = in_clear_text {
        let found = format!("{}: clients can send their tokens in clear text to {address}", now.mode.as_str());
        let remedy = "set https.listen for Prometheus and other remote clients, and http.listen to 127.0.0.1:8500";
        return Some(warning(CHECK_NAME, found, remedy));
    }
    if now.mode == Mode::On {
        return Some(ok(CHECK_NAME, now.mode.as_str()));
    }
    // Without the permission to read refusals, the finding shows at least the mode.
    let refusals: Vec<PermissionDenial> =
        if is_agent { Vec::new() } else { context.client.get("/v1/acl/refusals").await.unwrap_or_default() };
    Some(if refusals.is_empty() && !now.open_confirmed {
        let found = "watched: every client can still read and write keys and services";
        warning(CHECK_NAME, found, "when all clients have tokens: sudo konsulctl acl enable")
    } else if refusals.is_empty() && is_agent {
        ok(CHECK_NAME, now.mode.as_str())
    } else if refusals.is_empty() {
        ok(CHECK_NAME, "watched: the servers that answer would have refused no request")
    } else {
        let found = format!("watched: clients lack {} permissions", refusals.len());
        warning(
            CHECK_NAME,
            found,
            "konsulctl acl refusals --as-policy prints policies for them; then run konsulctl acl enable",
        )
    })
}

/// Checks the default token that is in use, by a request without a token. Returns `None` if there is none, or access control is off.
pub(super) async fn check_default_token(settings: &DaemonSettings, context: &Context) -> Option<Finding> {
    const CHECK_NAME: &str = "default token";
    let file = settings.default_token_file()?;
    if crate::migration::is_konsul_on_side_ports() {
        return None;
    }
    let (_, address) = settings.listen_addresses().into_iter().find(|(key, _)| *key == "http.listen")?;
    let server = ServerAddress::Tcp { host: address.ip().to_string(), port: address.port(), tls: false };
    // An empty token counts as none, and replaces that of this user.
    let client = context
        .client
        .with_servers(vec![server], context.client.timeout())
        .with_token(Some(HeaderValue::from_static("")));
    let Err(error) = client.send_expecting_success(&ApiRequest::get("/v1/acl/token/self")).await else {
        return Some(ok(CHECK_NAME, "the cluster accepts it"));
    };
    match error.status() {
        // Access control is off.
        Some(401) => None,
        Some(403) => {
            let remedy =
                format!("write a valid token into {file}, without quotes, and run: sudo systemctl reload konsul");
            Some(problem(CHECK_NAME, "the cluster does not know the default token of this host", remedy))
        }
        _ => Some(unknown(CHECK_NAME, error.to_string(), "run this again in a moment")),
    }
}

/// Describes the effect of disabled access control: which clients can do what.
fn disabled_finding(settings: &DaemonSettings, is_confirmed: bool) -> Finding {
    const ENABLE_HINT: &str =
        "sudo konsulctl acl enable --watch shows what clients need before sudo konsulctl acl enable";
    let what = "reads and writes keys and services";
    let is_for_others = |(key, address): &(&str, SocketAddr)| match *key {
        "http.listen" => !address.ip().is_loopback(),
        "https.listen" => !address.ip().is_loopback() && !settings.requires_client_cert(),
        _ => false,
    };
    if let Some((key, address)) = api_addresses(settings).into_iter().find(is_for_others) {
        let found = format!("off: everyone who reaches {key} {address} {what}");
        return warning(CHECK_NAME, found, ENABLE_HINT);
    }
    if !is_confirmed {
        let remedy = format!("{ENABLE_HINT}; sudo konsulctl acl disable confirms that the cluster stays open");
        return warning(CHECK_NAME, format!("off: every user of this host {what}"), remedy);
    }
    ok(CHECK_NAME, format!("off: every user of this host {what}; see `konsulctl acl enable --help`"))
}

/// Reports join tokens that are valid until they are revoked. Returns `None` if there is none, or this client may not list them.
pub(super) async fn check_join_tokens(context: &Context) -> Option<Finding> {
    let tokens: Vec<JoinTokenInfo> = context.client.get("/v1/cluster/join-token").await.ok()?;
    check_token_expiry(&tokens)
}

/// Reports the join tokens that never expire. An unused one gets a warning. Used ones are assumed to serve autoscaling groups.
fn check_token_expiry(tokens: &[JoinTokenInfo]) -> Option<Finding> {
    const CHECK_NAME: &str = "join tokens";
    let is_endless = |token: &&JoinTokenInfo| token.state == JoinTokenState::Valid && token.expires_at.is_none();
    let (used, unused): (Vec<_>, Vec<_>) =
        tokens.iter().filter(is_endless).partition(|token| !token.used_by.is_empty());
    let ids = |tokens: &[&JoinTokenInfo]| tokens.iter().map(|token| token.id.as_str()).collect::<Vec<_>>().join(", ");
    if let Some(first) = unused.first() {
        let found = format!("valid until revoked, and no host has joined with it: {}", ids(&unused));
        let remedy = format!("if no autoscaling group needs it: sudo konsulctl cluster revoke-token {}", first.id);
        return Some(warning(CHECK_NAME, found, remedy));
    }
    if used.is_empty() {
        return None;
    }
    Some(ok(CHECK_NAME, format!("valid until revoked, for autoscaling groups: {}", ids(&used))))
}

#[cfg(test)]
mod tests {
    use super::super::finding::FindingLevel;
    use super::*;
    use konsul_api::join_token::{JoinRole, JoinTokenUse};

    #[test]
    fn a_join_token_that_never_expires_is_a_warning_until_a_host_uses_it() {
        let host = JoinTokenUse { name: "web1".to_owned(), from: String::new(), at: String::new() };
        let token = |state, expires_at: Option<&str>, used_by| JoinTokenInfo {
            id: "k1".to_owned(),
            state,
            role: JoinRole::Agent,
            uses: None,
            used_by,
            created_at: String::new(),
            created_from: String::new(),
            expires_at: expires_at.map(str::to_owned),
            revoked_at: None,
            apps: Vec::new(),
        };
        let verdict = |token| check_token_expiry(&[token]).map(|finding| finding.verdict);
        assert_eq!(verdict(token(JoinTokenState::Valid, None, vec![])), Some(FindingLevel::Warning));
        assert_eq!(verdict(token(JoinTokenState::Valid, None, vec![host])), Some(FindingLevel::Ok));
        assert_eq!(verdict(token(JoinTokenState::Revoked, None, vec![])), None);
        assert_eq!(verdict(token(JoinTokenState::Valid, Some("2027-01-01T00:00:00Z"), vec![])), None);
    }

    #[test]
    fn a_port_that_is_open_to_the_network_is_a_warning_while_access_control_is_off() {
        for (config, verdict) in [
            ("[http]\nlisten = [\"127.0.0.1:8500\"]", FindingLevel::Ok),
            ("[http]\nlisten = [\"0.0.0.0:8500\"]", FindingLevel::Warning),
            ("[https]\nlisten = [\"0.0.0.0:8501\"]", FindingLevel::Warning),
            ("[https]\nlisten = [\"0.0.0.0:8501\"]\nclient_ca_file = \"ca.pem\"", FindingLevel::Ok),
        ] {
            let found = disabled_finding(&DaemonSettings::parse(config), true);
            assert_eq!(disabled_finding(&DaemonSettings::parse(config), false).verdict, FindingLevel::Warning);
            assert_eq!(found.verdict, verdict, "{config}: {}", found.found);
        }
    }
}
