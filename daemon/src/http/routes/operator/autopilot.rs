//! `/v1/operator/autopilot/*`: autopilot's configuration and its view of the servers, in Consul's format. Every node answers.

use crate::audit::event;
use crate::cluster::replaced_servers::ReplacedServers;
use crate::go_format::duration;
use crate::go_format::json::{Kind, Value};
use crate::go_format::object::{self, FieldContext, FieldVisitor, JsonError, JsonType as _, Nanos, Object};
use crate::http::audited::{AuditedOperation, describe_changes};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult, status};
use crate::http::protocol::headers::value;
use crate::http::protocol::query::{self, parse_nanos};
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use crate::http::route::{
    DC, Handler, Method, PRETTY, Param, ReadParamSupport, RequestBody, RequiredPermission, Route, RouteBuilder,
};
use crate::http::routes::operator::raft::member_uuid;
use crate::leader::{CONSUL_VERSION, Report, ServerReport};
use bytes::Bytes;
use hyper::header::CONTENT_TYPE;
use konsul_api::operator::{AutopilotConfiguration, AutopilotHealth, AutopilotState, ServerHealth, ServerState};
use konsul_api::time::rfc3339;
use konsul_replication::raft::{
    AutopilotConfig, Consensus, Consistency, RecordWriteError, Status, StoredAutopilotConfig,
};
use konsul_replication::raft_types::NodeInfo;
use konsul_state::Resource;
use std::collections::BTreeMap;
use std::time::Duration;

pub(crate) const ROUTES: &[Route] = &[
    read_route("/v1/operator/autopilot/configuration", "Read the configuration of autopilot")
        .read_params(ReadParamSupport::Consistency)
        .handler(Handler::OnMember(|context, request, _| Box::pin(read_configuration(context, request)))),
    RouteBuilder::write(Method::Put, "/v1/operator/autopilot/configuration", "Configure autopilot")
        .permission(RequiredPermission::Write(Resource::Operator))
        .params(&[CAS, DC, PRETTY])
        .body(RequestBody::json::<AutopilotConfig>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(put_configuration(context, request, body)))),
    read_route("/v1/operator/autopilot/health", "Read the health of the servers; 429 if one is not healthy")
        .handler(Handler::OnMember(|context, request, _| Box::pin(read_health(context, request)))),
    read_route(
        "/v1/operator/autopilot/state",
        "Read the health and the roles of the servers, and what autopilot waits for",
    )
    .handler(Handler::OnMember(|context, request, _| Box::pin(read_state(context, request)))),
];

const CAS: Param = Param::new("cas", "Write only if the configuration's ModifyIndex is this.");

const fn read_route(template: &'static str, summary: &'static str) -> RouteBuilder {
    RouteBuilder::get(template, summary).permission(RequiredPermission::Read(Resource::Operator)).params(&[DC, PRETTY])
}

const BODY_LIMIT: BodyLimit =
    BodyLimit { bytes_max: 64 * 1024, error_advice: "The body is the configuration of autopilot." };
/// The most attempts of an unconditional write while other clients write as well.
const WRITE_TRIES_MAX: usize = 8;
/// How often, and at which interval, a new leader is asked for its first report.
const REPORT_POLLS_MAX: usize = 10;
const REPORT_POLL_INTERVAL: Duration = Duration::from_millis(100);

async fn read_configuration(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let view = context.requested_view(request.options).await?;
    let stored = context.cluster.consensus.membership().autopilot_config_in(&view)?;
    Ok(request.respond_json(&to_api(&stored)))
}

fn to_api(stored: &StoredAutopilotConfig) -> AutopilotConfiguration {
    let StoredAutopilotConfig { config: policy, create_index, modify_index } = stored;
    AutopilotConfiguration {
        cleanup_dead_servers: policy.cleanup_dead_servers,
        last_contact_threshold: duration::format_like_go(policy.last_contact_threshold),
        max_trailing_logs: policy.max_trailing_logs,
        min_quorum: policy.min_quorum,
        server_stabilization_time: duration::format_like_go(policy.server_stabilization),
        redundancy_zone_tag: policy.redundancy_zone_tag.clone(),
        disable_upgrade_migration: policy.disable_upgrade_migration,
        upgrade_version_tag: policy.upgrade_version_tag.clone(),
        create_index: *create_index,
        modify_index: *modify_index,
    }
}

/// Replaces the whole configuration: members that the body lacks get their defaults. Returns whether the configuration was written, which
/// is only false if the condition of `?cas=` fails.
async fn put_configuration(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let text = upload::read(body, BODY_LIMIT).await?;
    let policy = parse_config(&text)
        .map_err(|why| ApiError::bad_request(format!("Bad request: Error parsing autopilot config: {why}")))?;
    let cas = request.query.first("cas").map(query::parse_uint).transpose();
    let cas = cas.map_err(|why| ApiError::bad_request(format!("Bad request: Error parsing cas value: {why}")))?;
    let consensus = &context.cluster.consensus;
    let mut attempt = AuditedOperation::begin(context, request, event::AUTOPILOT_SET, "the configuration".to_owned());
    let written = store_config(consensus, &policy, cas, &mut attempt).await;
    match &written {
        Ok(false) => attempt.record_result(&Err::<(), _>("it is no longer the one in `cas`")),
        Ok(true) | Err(_) => attempt.record_result(&written),
    }
    Ok(request.respond_json(&written?))
}

/// Writes the configuration, and describes the change in the audit `attempt`. Retries if another client changes it between the read and the
/// write. Returns false only if the condition `cas` fails.
async fn store_config(
    consensus: &Consensus,
    policy: &AutopilotConfig,
    cas: Option<u64>,
    attempt: &mut AuditedOperation,
) -> Result<bool, ApiError> {
    for _ in 0..WRITE_TRIES_MAX {
        // Read through the leader, because the state of this node may be older than the one that the client compares with.
        let permit = consensus.permit(Consistency::Strong).await?;
        let before = consensus.membership().autopilot_config_in(&consensus.view(&permit)?)?;
        if cas.is_some_and(|cas| cas != before.modify_index) {
            return Ok(false);
        }
        let after = StoredAutopilotConfig { config: policy.clone(), ..before.clone() };
        attempt.set_description(describe_changes(&json_without_indexes(&before), &json_without_indexes(&after)));
        if consensus.membership().set_autopilot_config(&before, policy).await.map_err(to_api_error)? {
            return Ok(true);
        }
    }
    Err(ApiError::refused_with_500("other clients repeatedly changed the configuration of autopilot; try again"))
}

/// Returns the configuration in the form in which the audit compares it.
fn json_without_indexes(stored: &StoredAutopilotConfig) -> serde_json::Value {
    let without_indexes = StoredAutopilotConfig { create_index: 0, modify_index: 0, ..stored.clone() };
    serde_json::to_value(to_api(&without_indexes)).expect("strings and numbers are JSON")
}

fn to_api_error(error: RecordWriteError) -> ApiError {
    match error {
        RecordWriteError::ReadState { source } => source.into(),
        RecordWriteError::Propose { source, .. } => source.into(),
        error @ RecordWriteError::Contended { .. } => ApiError::Unexpected { what: error.to_string() },
    }
}

impl Object<'_> for AutopilotConfig {
    const GO_NAME: &'static str = "AutopilotConfiguration";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        let about = "Whether dead servers lose their votes, and are removed after 72 hours.";
        list.field("CleanupDeadServers", &mut self.cleanup_dead_servers, about);
        let about = "A server that was silent for longer is not healthy.";
        list.field_with_reader::<Nanos, _>(
            "LastContactThreshold",
            &mut self.last_contact_threshold,
            parse_whole_millis,
            about,
        );
        let about = "A server that is further behind than this many entries is not healthy.";
        list.field("MaxTrailingLogs", &mut self.max_trailing_logs, about);
        list.field("MinQuorum", &mut self.min_quorum, "The minimum number of voters that a clean-up leaves.");
        let about = "The time for which a new server must be healthy before it votes.";
        list.field_with_reader::<Nanos, _>(
            "ServerStabilizationTime",
            &mut self.server_stabilization,
            parse_whole_millis,
            about,
        );
        list.field("RedundancyZoneTag", &mut self.redundancy_zone_tag, "Stored without effect.");
        list.field("DisableUpgradeMigration", &mut self.disable_upgrade_migration, "Stored without effect.");
        list.field("UpgradeVersionTag", &mut self.upgrade_version_tag, "Stored without effect.");
        // Clients send back the members that they have read.
        list.ignored_fields::<u64>(&["CreateIndex", "ModifyIndex"]);
    }
}

fn parse_config(text: &[u8]) -> Result<AutopilotConfig, String> {
    object::parse_body(text).map_err(|wrong| wrong.to_string())
}

/// Reads a duration, and truncates it to whole milliseconds.
fn parse_whole_millis(value: Value<'_>, place: FieldContext) -> Result<Duration, JsonError> {
    let nanos = match value.kind() {
        Kind::String => parse_nanos(&value.string().unwrap_or_default()),
        Kind::Number | Kind::Null | Kind::Object | Kind::Array | Kind::Bool => Some(Nanos::read(value, place)?.0),
    };
    let Some(nanos) = nanos.and_then(|nanos| u64::try_from(nanos).ok()) else {
        let text = format!("{} is not a duration; write it as \"200ms\" or \"10s\"", place.name);
        return Err(JsonError::invalid(value, text));
    };
    Ok(Duration::from_millis(nanos / 1_000_000))
}

/// Returns the last report of the leader's autopilot. Without a leader, fails like every other read that needs one.
async fn fetch_leader_report(context: &MemberContext) -> Result<(Status, Option<Report>), ApiError> {
    let consensus = &context.cluster.consensus;
    consensus.permit(Consistency::Strong).await?;
    let mut report = consensus.membership().fetch_autopilot_report().await;
    // A new leader has its first report within a second.
    for _ in 0..REPORT_POLLS_MAX {
        if report.is_some() {
            break;
        }
        tokio::time::sleep(REPORT_POLL_INTERVAL).await;
        report = consensus.membership().fetch_autopilot_report().await;
    }
    let decode = |bytes: Bytes| Report::decode(&bytes).map_err(|e| ApiError::Unexpected { what: e.to_string() });
    Ok((consensus.status(), report.map(decode).transpose()?))
}

fn is_healthy(context: &MemberContext, report: &Report) -> Result<bool, ApiError> {
    let (replaced, _) = ReplacedServers::read(&context.cluster.consensus.state().view()?)?;
    Ok(report.is_healthy(&replaced))
}

async fn read_health(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let (status, report) = fetch_leader_report(context).await?;
    let health = match report {
        None => AutopilotHealth { healthy: false, failure_tolerance: 0, servers: None },
        Some(report) => AutopilotHealth {
            healthy: is_healthy(context, &report)?,
            failure_tolerance: report.failure_tolerance(),
            servers: Some(report.servers.iter().map(|server| server_health(&status, server)).collect()),
        },
    };
    let mut response = request.respond_json(&health);
    if !health.healthy {
        *response.status_mut() = status::STATUS_UNHEALTHY;
        // As in Consul, which writes the status before it sets the content type.
        response.headers_mut().insert(CONTENT_TYPE, value::MIME_TEXT);
    }
    Ok(response)
}

fn rpc_address(server: &ServerReport) -> String {
    let info = NodeInfo {
        name: server.name.clone(),
        peer_address: server.rpc_address.clone(),
        http_url: server.http_address.clone(),
    };
    info.peer_or_client_address().to_owned()
}

fn serf_status(server: &ServerReport) -> String {
    if server.alive { "alive" } else { "failed" }.to_owned()
}

fn last_contact(server: &ServerReport) -> String {
    duration::format_like_go(Duration::from_micros(server.last_contact_us))
}

fn server_health(status: &Status, server: &ServerReport) -> ServerHealth {
    ServerHealth {
        id: member_uuid(status, server.id),
        name: server.name.clone(),
        address: rpc_address(server),
        serf_status: serf_status(server),
        version: CONSUL_VERSION.to_owned(),
        leader: server.leader,
        last_contact: last_contact(server),
        last_term: server.last_term,
        last_index: server.last_index,
        healthy: server.healthy,
        voter: server.voter,
        stable_since: rfc3339(server.stable_since_ms),
    }
}

async fn read_state(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let (status, report) = fetch_leader_report(context).await?;
    let report =
        report.ok_or_else(|| ApiError::refused_with_500("the leader is new and has not checked its servers yet"))?;
    let leader = report.servers.iter().find(|server| server.leader);
    let voters = report.servers.iter().filter(|server| server.voter);
    let servers = report.servers.iter().map(|server| (member_uuid(&status, server.id), server_state(&status, server)));
    Ok(request.respond_json(&AutopilotState {
        healthy: is_healthy(context, &report)?,
        failure_tolerance: report.failure_tolerance(),
        optimistic_failure_tolerance: report.failure_tolerance(),
        servers: servers.collect(),
        leader: leader.map(|server| member_uuid(&status, server.id)).unwrap_or_default(),
        voters: voters.map(|server| member_uuid(&status, server.id)).collect(),
        notes: report.notes.clone(),
    }))
}

fn server_state(status: &Status, server: &ServerReport) -> ServerState {
    let role = match (server.leader, server.voter) {
        (true, _) => "leader",
        (false, true) => "voter",
        (false, false) => "non-voter",
    };
    ServerState {
        id: member_uuid(status, server.id),
        name: server.name.clone(),
        address: rpc_address(server),
        node_status: serf_status(server),
        version: CONSUL_VERSION.to_owned(),
        last_contact: last_contact(server),
        last_term: server.last_term,
        last_index: server.last_index,
        healthy: server.healthy,
        stable_since: rfc3339(server.stable_since_ms),
        read_replica: server.stays_learner,
        status: role.to_owned(),
        meta: BTreeMap::new(),
        node_type: if server.stays_learner { "read-replica" } else { "voter" }.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_fields_get_defaults_and_field_names_are_case_insensitive() {
        assert_eq!(parse_config(b"{}"), Ok(AutopilotConfig::default()));
        let text = br#"{"cleanupdeadservers":false,"LASTCONTACTTHRESHOLD":"500ms","MaxTrailingLogs":100,
            "ServerStabilizationTime":5000000000,"MinQuorum":3,"CreateIndex":7,"ModifyIndex":9,
            "RedundancyZoneTag":"z","DisableUpgradeMigration":true,"UpgradeVersionTag":"v"}"#;
        let policy = AutopilotConfig {
            cleanup_dead_servers: false,
            last_contact_threshold: Duration::from_millis(500),
            max_trailing_logs: 100,
            min_quorum: 3,
            server_stabilization: Duration::from_secs(5),
            redundancy_zone_tag: "z".to_owned(),
            disable_upgrade_migration: true,
            upgrade_version_tag: "v".to_owned(),
        };
        assert_eq!(parse_config(text).as_ref(), Ok(&policy));
        let shown = to_api(&StoredAutopilotConfig { config: policy.clone(), create_index: 7, modify_index: 9 });
        assert_eq!(
            parse_config(&serde_json::to_vec(&shown).unwrap()),
            Ok(policy),
            "a client may send back what it got"
        );
    }

    #[test]
    fn a_bad_configuration_is_refused_with_a_reason() {
        let table = [
            ("{", "unexpected EOF"),
            ("{\"Bogus\":1}", "json: unknown field \"Bogus\""),
            (
                "{\"MinQuorum\":\"x\"}",
                "json: cannot unmarshal string into Go struct field AutopilotConfiguration.MinQuorum of type uint64",
            ),
            ("{\"CleanupDeadServers\":1}", "json: cannot unmarshal number into Go struct field"),
            ("{\"LastContactThreshold\":\"soon\"}", "is not a duration"),
            ("{\"LastContactThreshold\":\"-1s\"}", "is not a duration"),
            ("{\"LastContactThreshold\":[]}", "json: cannot unmarshal array into Go struct field"),
            ("{\"DeadServerThreshold\":\"1s\"}", "unknown field"),
        ];
        for (text, why) in table {
            let error = parse_config(text.as_bytes()).unwrap_err();
            assert!(error.contains(why), "{text}: {error}");
        }
    }

    #[test]
    fn the_defaults_match_consul() {
        let shown = to_api(&StoredAutopilotConfig::default());
        assert_eq!(shown, AutopilotConfiguration::default());
    }
}
