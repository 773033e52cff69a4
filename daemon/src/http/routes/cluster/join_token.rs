//! `/v1/cluster/join-token` and `/v1/cluster/audit`: tokens for joining nodes, and the audit. Errors are JSON with accurate status codes.

use super::grants::checked_apps;
use crate::audit::{self, event};
use crate::cluster::ca::{self, CaRecord};
use crate::cluster::identity::JoinPrerequisitesError;
use crate::cluster::token::{self, Purpose, Token, TokenId};
use crate::go_format::object::{self, FieldVisitor, Object};
use crate::http::audited;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers::value;
use crate::http::protocol::query;
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use crate::http::route::{
    Handler, Method, PRETTY, Param, ReadParamSupport, RequestBody, RequiredPermission, Route, RouteBuilder,
};
use hyper::header::CACHE_CONTROL;
use konsul_api::audit::AuditRow;
use konsul_api::join_token::{
    JoinRole, JoinTokenInfo, JoinTokenRequest, JoinTokenResponse, JoinTokenRevoked, JoinTokenState, JoinTokenUse,
};
use konsul_api::time::millis;
use konsul_api::time::rfc3339;
use konsul_replication::raft::Consistency;
use konsul_replication::telemetry::chain;
use konsul_replication::tls::CertInfo;
use konsul_state::{
    AgentHost, AuditId, CreateJoinToken, JOIN_TOKEN_NO_EXPIRY, JOIN_TOKEN_USES_MAX, JOIN_TOKEN_USES_UNLIMITED,
    JoinRole as StateRole, JoinTokenRefusal, RevokeJoinToken, Row,
};
use ring::rand::SystemRandom;
use std::time::Duration;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::cluster_api_write(Method::Post, "/v1/cluster/join-token", "Create a join token")
        // A node that joins gets a copy of all data.
        .permission(RequiredPermission::Management)
        .body(RequestBody::optional_json::<JoinTokenRequest>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(create(context, request, body)))),
    RouteBuilder::cluster_api(Method::Get, "/v1/cluster/join-token", "List the join tokens, without their secrets")
        .read_params(ReadParamSupport::Consistency)
        .handler(Handler::OnMember(|context, request, _| Box::pin(list(context, request)))),
    RouteBuilder::cluster_api_write(Method::Delete, "/v1/cluster/join-token/{id}", "Revoke a join token")
        .permission(RequiredPermission::Management)
        .params(&[ID, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(revoke(context, request)))),
    RouteBuilder::cluster_api(Method::Get, "/v1/cluster/audit", "Read the audit, the oldest row first")
        .read_params(ReadParamSupport::Consistency)
        .params(&[AUDIT_LIMIT_PARAM, AFTER_AUDIT_ID, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(list_audit_rows(context, request)))),
];

const ID: Param = Param::new("id", "The id of the token.");
const AUDIT_LIMIT_PARAM: Param =
    Param::new("limit", "Maximum number of rows: the newest ones, or those after `after`. Default: 100.");
const AFTER_AUDIT_ID: Param = Param::new("after", "Only rows after the one with this id.");

impl Object<'_> for JoinTokenRequest {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        let roles = [JoinRole::Voter, JoinRole::Learner, JoinRole::Agent, JoinRole::Datacenter]
            .map(|role| (to_state_role(role).api_name(), Some(role)));
        list.field("ttl", &mut self.ttl, "The lifetime of the token, 1m to 720h. Default: 1h, and 24h for agents.");
        let uses = "The number of nodes that may join with it. Default: 1. For agents, 0 stands for any number and is the default.";
        list.field("uses", &mut self.uses, uses);
        list.enum_field(
            "role",
            &mut self.role,
            &roles,
            "The role of these nodes; `datacenter`: another cluster links to this one. Default: voter.",
        );
        let autoscale = "For agents of an autoscaling group: the token is valid until it is revoked, and its hosts are removed after one hour of silence.";
        list.field("autoscale", &mut self.autoscale, autoscale);
        list.field("apps", &mut self.apps, "For agents: the applications that a host is granted when it joins.");
    }
}

const TOKEN_TTL_DEFAULT: Duration = Duration::from_secs(3_600);
/// The default for agents, which often join when a fleet is set up.
const AGENT_TOKEN_TTL: Duration = Duration::from_secs(24 * 3_600);
const TOKEN_TTL_MIN: Duration = Duration::from_secs(60);
const TOKEN_TTL_MAX: Duration = Duration::from_secs(30 * 24 * 3_600);
/// A joining node needs one address that answers. The others are alternatives.
const CONTACT_POINTS_MAX: usize = 5;
const AUDIT_LIMIT_DEFAULT: u64 = 100;
const AUDIT_LIMIT_MAX: u64 = 10_000;
const REQUEST_LIMIT: BodyLimit = BodyLimit {
    bytes_max: 8192,
    error_advice: "The body is {\"ttl\", \"uses\", \"role\", \"autoscale\", \"apps\"}, all optional.",
};

/// A validated request for a join token.
#[derive(Debug, PartialEq, Eq)]
struct JoinTokenOptions {
    /// `None`: until it is revoked.
    ttl: Option<Duration>,
    /// 0: any number.
    uses_max: u32,
    role: JoinRole,
    /// Separated by commas.
    apps: String,
}

impl JoinTokenOptions {
    fn parse(body: &[u8]) -> Result<JoinTokenOptions, ApiError> {
        let request: JoinTokenRequest = object::parse_konsul_body(body).map_err(|why| {
            let example = r#"send {"ttl": "24h", "uses": 1, "role": "voter"}, or nothing"#;
            ApiError::bad_request(format!("token request: {why}; {example}"))
        })?;
        let role = request.role.unwrap_or_default();
        let apps = checked_apps(&request.apps)?.join(",");
        if role != JoinRole::Agent && !apps.is_empty() {
            return Err(ApiError::bad_request(
                "`apps` is only for the role agent: a server acts for every application",
            ));
        }
        if request.autoscale == Some(true) {
            if role != JoinRole::Agent || request.ttl.is_some() || request.uses.is_some() {
                let text = "`autoscale` is only for the role agent, and without `ttl` and `uses`: the token is valid until \
                            it is revoked, for any number of hosts";
                return Err(ApiError::bad_request(text));
            }
            return Ok(JoinTokenOptions { ttl: None, uses_max: 0, role, apps });
        }
        let ttl = match &request.ttl {
            Some(text) => parse_ttl(text)?,
            None if role == JoinRole::Agent => AGENT_TOKEN_TTL,
            None => TOKEN_TTL_DEFAULT,
        };
        // The minimum is also the default: any number of agents, or one use for the other roles.
        let uses_min = if role == JoinRole::Agent { 0 } else { 1 };
        let uses_max = request.uses.unwrap_or(uses_min);
        if !(uses_min..=JOIN_TOKEN_USES_MAX).contains(&uses_max) {
            let text = format!("`uses` is {uses_max}; a token is for 1 to {JOIN_TOKEN_USES_MAX} nodes");
            return Err(ApiError::bad_request(text));
        }
        Ok(JoinTokenOptions { ttl: Some(ttl), uses_max, role, apps })
    }
}

fn parse_ttl(text: &str) -> Result<Duration, ApiError> {
    let nanos = query::parse_nanos(text.as_bytes()).and_then(|nanos| u64::try_from(nanos).ok());
    let ttl = nanos.map(Duration::from_nanos).filter(|ttl| (TOKEN_TTL_MIN..=TOKEN_TTL_MAX).contains(ttl));
    ttl.ok_or_else(|| {
        ApiError::bad_request(format!("`ttl` is {text:?}; a token lasts from 1m to 720h (30 days), as in \"24h\""))
    })
}

/// Gives a single node or static peers a CA of their own, and returns its pin.
pub(crate) async fn ensure_own_ca(context: &MemberContext) -> Result<[u8; 32], ApiError> {
    if let Some(setup) = &context.cluster.certificates.join_prerequisites {
        setup.ensure_joinable().await.map_err(|error| match error {
            JoinPrerequisitesError::Stopping => ApiError::stopping(),
            JoinPrerequisitesError::AddressNotCommitted => ApiError::timed_out(error.to_string()),
            error => ApiError::conflict(chain(&error)).with_reason_of(&error),
        })?;
    }
    if let Some(ca) = context.cluster.certificates.ca.as_ref().filter(|ca| ca.tls().lacks_join_tokens()) {
        // Without a leader, that is the error to report.
        drop(context.view(Consistency::Strong).await?);
        ca.enable_join_tokens().await.map_err(|error| ApiError::conflict(chain(&error)).with_reason_of(&error))?;
    }
    ca_pin(context).await
}

/// Generates a token, stores its public key in the cluster, and returns its secret to the client.
async fn create(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let options = JoinTokenOptions::parse(&upload::read(body, REQUEST_LIMIT).await?)?;
    let pin = ensure_own_ca(context).await?;
    let purpose = match options.role {
        JoinRole::Voter | JoinRole::Learner => Purpose::Join { ca_pin: pin },
        JoinRole::Agent => Purpose::Agent { ca_pin: pin },
        JoinRole::Datacenter => Purpose::Link { ca_pin: pin },
    };
    let token = token::generate(purpose, contact_addresses(context), &SystemRandom::new())
        .map_err(|error| ApiError::Unexpected { what: error.to_string() })?;
    let created_ms = context.host.clock.wall().as_millis();
    let expires_ms = options.ttl.map_or(JOIN_TOKEN_NO_EXPIRY, |ttl| created_ms.saturating_add(millis(ttl)));
    let actor = context.audit_name(request);
    let client_address = request.client.to_string();
    let origin = audit::format_origin(&client_address, &context.host.node_name);
    let create = CreateJoinToken {
        id: token.id().bytes(),
        public_key: token::public_key(&token),
        role: to_state_role(options.role),
        apps: &options.apps,
        uses_max: if options.uses_max == 0 { JOIN_TOKEN_USES_UNLIMITED } else { options.uses_max },
        created_ms,
        expires_ms,
        requested_by: &actor,
        client_address: &origin,
    };
    context.cluster.consensus.propose(&create).await.map_err(ApiError::conflict_if_refused)?;
    let ttl = match options.ttl {
        Some(ttl) => format!("{ttl:?}"),
        None => "unlimited".to_owned(),
    };
    let description = format!(
        "token {} role={} uses={} ttl={ttl}",
        token.id(),
        to_state_role(options.role).api_name(),
        options.uses_max
    );
    audited::log_without_audit_row(context, request, event::TOKEN_CREATE, description);
    let mut response = request.respond_json(&to_api(&token, &options, expires_ms));
    // This is the only response that contains the secret, so no cache may store it.
    response.headers_mut().insert(CACHE_CONTROL, value::NO_STORE);
    Ok(response)
}

fn to_api(token: &Token, options: &JoinTokenOptions, expires_ms: u64) -> JoinTokenResponse {
    JoinTokenResponse {
        token: token.render(),
        id: token.id().to_string(),
        role: options.role,
        uses: (options.uses_max > 0).then_some(options.uses_max),
        expires_at: format_expiry(expires_ms),
    }
}

/// Returns the end of a token; `None`: it is valid until it is revoked.
fn format_expiry(expires_ms: u64) -> Option<String> {
    (expires_ms != JOIN_TOKEN_NO_EXPIRY).then(|| rfc3339(expires_ms))
}

/// Returns the fingerprint by which a joining node recognizes this cluster: the key of its CA.
async fn ca_pin(context: &MemberContext) -> Result<[u8; 32], ApiError> {
    let view = context.view(Consistency::Strong).await?;
    let record = view.cluster_record(ca::CA_RECORD_KEY.as_bytes())?;
    let record = match record {
        Some((record, _)) if context.cluster.certificates.ca.is_some() => record,
        Some(_) | None => {
            let text = "this cluster has no certificate authority of its own, so nodes cannot join it with a token: that needs \
                        tls.mode = \"required\" on all servers. If this node cannot read its sealing key, its log reports that";
            return Err(ApiError::conflict(text));
        }
    };
    let unreadable = |error: &dyn std::error::Error| ApiError::Unexpected { what: format!("the record `ca`: {error}") };
    let record = CaRecord::decode(record).map_err(|error| unreadable(&error))?;
    let facts = CertInfo::parse(&record.active().certificate).map_err(|error| unreadable(&error))?;
    Ok(facts.spki_sha256)
}

/// Returns the addresses that a joining node can contact. The leader is first, because it decides.
fn contact_addresses(context: &MemberContext) -> Vec<String> {
    let mut members = context.cluster.consensus.status().members;
    members.sort_by_key(|member| (!member.is_leader, !member.is_voter, member.peer.id));
    let addresses = members
        .into_iter()
        .map(|member| member.peer.info.peer_address)
        .filter(|address| token::is_contact_address(address));
    addresses.take(CONTACT_POINTS_MAX).collect()
}

async fn revoke(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let text = String::from_utf8_lossy(request.path_suffix);
    let id = TokenId::parse(&text).ok_or_else(|| {
        let text = format!(
            "{text:?} is not a token id, which has eight characters of a-z and 2-7; see `konsulctl cluster tokens`"
        );
        ApiError::bad_request(text)
    })?;
    let actor = context.audit_name(request);
    let client_address = request.client.to_string();
    let now_ms = context.host.clock.wall().as_millis();
    let origin = audit::format_origin(&client_address, &context.host.node_name);
    let revoke = RevokeJoinToken { id: id.bytes(), now_ms, requested_by: &actor, client_address: &origin };
    let revoked = context.cluster.consensus.propose(&revoke).await.map_err(ApiError::conflict_if_refused)?;
    if !revoked.outcome {
        let text =
            format!("the token {id} does not exist: it has expired and was deleted, or belongs to another cluster");
        return Err(ApiError::not_found(text));
    }
    audited::log_without_audit_row(context, request, event::TOKEN_REVOKE, format!("token {id}"));
    Ok(request.respond_json(&JoinTokenRevoked { id: id.to_string() }))
}

async fn list(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let view = context.requested_view(request.options).await?;
    let now_ms = context.host.clock.wall().as_millis();
    let mut tokens = view.join_tokens()?;
    let hosts = view.agent_hosts()?;
    tokens.sort_by_key(|token| (token.created_ms, token.id));
    let infos: Vec<JoinTokenInfo> = tokens.iter().map(|token| describe_token(token, &hosts, now_ms)).collect();
    Ok(request.respond_json(&infos))
}

/// Describes a token. `hosts` are all agents.
fn describe_token(token: &konsul_state::JoinToken, hosts: &[Row<AgentHost<'_>>], now_ms: u64) -> JoinTokenInfo {
    // The state of the token for a node that has not used it yet.
    let has_joined = false;
    let state = match token.authorize_join(now_ms, has_joined) {
        Ok(_) => JoinTokenState::Valid,
        Err(JoinTokenRefusal::Expired | JoinTokenRefusal::Unknown) => JoinTokenState::Expired,
        Err(JoinTokenRefusal::UsedUp) => JoinTokenState::UsedUp,
        Err(JoinTokenRefusal::Revoked) => JoinTokenState::Revoked,
    };
    let used_by = |name: &str, from: &str, at_ms: u64| JoinTokenUse {
        name: name.to_owned(),
        from: address_in_audit_origin(from),
        at: rfc3339(at_ms),
    };
    let is_unlimited = token.uses_max == JOIN_TOKEN_USES_UNLIMITED;
    // A token for any number of hosts does not list them, so they are found among the agents.
    let agents = hosts.iter().map(|row| &row.value).filter(|host| is_unlimited && host.join_token_id == token.id);
    let unlisted = agents.map(|host| used_by(host.name, host.join_address, host.joined_ms));
    let listed = token.uses.iter().map(|used| used_by(&used.name, &used.node_address, used.at_ms));
    JoinTokenInfo {
        id: token.id_text(),
        state,
        role: match token.role {
            StateRole::Voter => JoinRole::Voter,
            StateRole::Learner => JoinRole::Learner,
            StateRole::Agent => JoinRole::Agent,
            StateRole::Datacenter => JoinRole::Datacenter,
        },
        uses: (!is_unlimited).then_some(token.uses_max),
        used_by: listed.chain(unlisted).collect(),
        created_at: rfc3339(token.created_ms),
        created_from: address_in_audit_origin(&token.client_address),
        expires_at: format_expiry(token.expires_ms),
        apps: token.app_names().into_iter().map(str::to_owned).collect(),
        revoked_at: token.revoked.as_ref().map(|revoked| rfc3339(revoked.at_ms)),
    }
}

/// Returns the address in an origin, without the node.
fn address_in_audit_origin(origin: &str) -> String {
    let (address, _node) = audit::split_origin(origin);
    address.to_owned()
}

async fn list_audit_rows(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let limit = request.query.uint("limit")?.unwrap_or(AUDIT_LIMIT_DEFAULT);
    if !(1..=AUDIT_LIMIT_MAX).contains(&limit) {
        return Err(ApiError::bad_request(format!(
            "`limit` is {limit}; 1 to {AUDIT_LIMIT_MAX} rows are returned at a time"
        )));
    }
    let after = request.query.first("after").map(parse_audit_id).transpose()?;
    let view = context.requested_view(request.options).await?;
    let rows = view.audit_rows(after, usize::try_from(limit).expect("at most ten thousand"))?;
    let rows: Vec<AuditRow> = rows.iter().map(audit_row_to_api).collect();
    Ok(request.respond_json(&rows))
}

fn audit_row_to_api(row: &konsul_state::AuditRow<'_>) -> AuditRow {
    let (from, node) = audit::split_origin(row.event.client_address);
    AuditRow {
        id: format!("{}.{}", row.id.index, row.id.seq),
        time: rfc3339(row.event.time_ms),
        event: row.event.event.to_owned(),
        who: row.event.client.to_owned(),
        from: from.to_owned(),
        node: node.to_owned(),
        what: row.event.target.to_owned(),
        outcome: row.event.outcome.to_owned(),
    }
}

fn parse_audit_id(text: &[u8]) -> Result<AuditId, ApiError> {
    if let Ok(text) = std::str::from_utf8(text)
        && let Some((index, seq)) = text.split_once('.')
        && let Ok(index) = index.parse()
        && let Ok(seq) = seq.parse()
    {
        return Ok(AuditId { index, seq });
    }
    Err(ApiError::bad_request("`after` is the `id` of a row, as in after=1234.0"))
}

fn to_state_role(role: JoinRole) -> StateRole {
    match role {
        JoinRole::Voter => StateRole::Voter,
        JoinRole::Learner => StateRole::Learner,
        JoinRole::Agent => StateRole::Agent,
        JoinRole::Datacenter => StateRole::Datacenter,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::StatusCode;

    #[test]
    fn by_default_a_token_admits_one_voter_within_an_hour() {
        let options = |body: &str| JoinTokenOptions::parse(body.as_bytes());
        let usual =
            JoinTokenOptions { ttl: Some(TOKEN_TTL_DEFAULT), uses_max: 1, role: JoinRole::Voter, apps: String::new() };
        for body in ["", " \n", "{}"] {
            assert_eq!(options(body).unwrap(), usual);
        }
        let other = options(r#"{"ttl":"24h","uses":1000,"role":"learner"}"#).unwrap();
        let ttl = Some(Duration::from_secs(86_400));
        assert_eq!(other, JoinTokenOptions { ttl, uses_max: 1000, role: JoinRole::Learner, apps: String::new() });
        for body in [r#"{"role":"agent"}"#, r#"{"role":"agent","uses":0}"#] {
            assert_eq!(
                options(body).unwrap(),
                JoinTokenOptions {
                    ttl: Some(AGENT_TOKEN_TTL),
                    uses_max: 0,
                    role: JoinRole::Agent,
                    apps: String::new()
                }
            );
        }
        let autoscaled = options(r#"{"role":"agent","autoscale":true}"#).unwrap();
        assert_eq!(autoscaled, JoinTokenOptions { ttl: None, uses_max: 0, role: JoinRole::Agent, apps: String::new() });
        for ttl in ["1m", "60s", "720h", "1h30m"] {
            assert!(options(&format!(r#"{{"ttl":"{ttl}"}}"#)).is_ok(), "{ttl}");
        }
    }

    #[test]
    fn the_error_names_the_invalid_option_of_a_token() {
        let table = [
            (r#"{"ttl":"59s"}"#, "`ttl` is \"59s\"; a token lasts from 1m to 720h"),
            (r#"{"ttl":"721h"}"#, "a token lasts from 1m to 720h"),
            (r#"{"ttl":"-24h"}"#, "a token lasts from 1m to 720h"),
            (r#"{"ttl":"1d"}"#, "a token lasts from 1m to 720h"),
            (r#"{"ttl":3600}"#, "`ttl` is a number, and takes a text"),
            (r#"{"uses":0}"#, "`uses` is 0; a token is for 1 to 1000 nodes"),
            (r#"{"uses":1001}"#, "`uses` is 1001"),
            (r#"{"uses":-1}"#, "Invalid uses -1"),
            (r#"{"role":"leader"}"#, "use voter or learner"),
            (r#"{"autoscale":true}"#, "`autoscale` is only for the role agent"),
            (r#"{"role":"agent","autoscale":true,"ttl":"24h"}"#, "without `ttl` and `uses`"),
            (r#"{"role":"agent","autoscale":true,"uses":1}"#, "without `ttl` and `uses`"),
            (r#"{"role":"voter","for":"me"}"#, "unknown field `for`"),
            ("token", "send {\"ttl\""),
        ];
        for (body, why) in table {
            let error = JoinTokenOptions::parse(body.as_bytes()).unwrap_err();
            assert_eq!(error.status(), StatusCode::BAD_REQUEST, "{body}");
            assert!(error.to_string().contains(why), "{body}: {error}");
        }
    }

    #[test]
    fn an_audit_id_is_an_index_and_a_number() {
        assert_eq!(parse_audit_id(b"12.3").unwrap(), AuditId { index: 12, seq: 3 });
        for text in [&b""[..], b"12", b"12.", b".3", b"12.65536", b"a.b", b"\xff.0"] {
            assert!(parse_audit_id(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_list_shows_the_remaining_uses_of_a_token() {
        let uses = vec![konsul_state::JoinTokenUse {
            spki_hash: [1; 32],
            name: "n4".to_owned(),
            node_address: "10.0.0.4:1".to_owned(),
            at_ms: 1_500,
        }];
        let token = konsul_state::JoinToken {
            id: *b"abcdefg2",
            public_key: [9; 32],
            role: StateRole::Learner,
            apps: String::new(),
            uses_max: 2,
            created_ms: 1_000,
            expires_ms: 2_000,
            created_by: "http client".to_owned(),
            client_address: "10.0.0.9:1".to_owned(),
            revoked: None,
            uses,
        };
        assert_eq!(describe_token(&token, &[], 1_999).state, JoinTokenState::Valid);
        assert_eq!(describe_token(&token, &[], 2_000).state, JoinTokenState::Expired);
        let used_up = konsul_state::JoinToken { uses_max: 1, ..token.clone() };
        assert_eq!(describe_token(&used_up, &[], 1_999).state, JoinTokenState::UsedUp);
        let for_any = konsul_state::JoinToken { uses_max: JOIN_TOKEN_USES_UNLIMITED, ..token.clone() };
        assert_eq!([&token, &for_any].map(|token| describe_token(token, &[], 1_999).uses), [Some(2), None]);
        let client = "http client".to_owned();
        let revoked = konsul_state::JoinToken {
            revoked: Some(konsul_state::JoinTokenRevocation { at_ms: 1_700, client }),
            ..token
        };
        let reported = describe_token(&revoked, &[], 9_000);
        assert_eq!(reported.state, JoinTokenState::Revoked);
        assert_eq!(reported.revoked_at.as_deref(), Some("1970-01-01T00:00:01.700Z"));
        assert_eq!(
            (reported.used_by[0].name.as_str(), reported.used_by[0].at.as_str()),
            ("n4", "1970-01-01T00:00:01.500Z")
        );
    }
}
