//! `/v1/internal/migration/*`: the parts of `konsulctl migrate` that need the cluster. Only administrators of a host may use them.
//!
//! The hosts coordinate the move from Consul through internal records: one with its state, and one report for each host. `konsulctl`
//! defines their content. They are not keys, because the move replaces all keys, and because clients must not be able to change them.

use crate::audit::event;
use crate::backup::{self, ArchiveOrigin, ChunkSender, OwnedKvEntry};
use crate::checks::{AgentManagedRows, ChecksError, Job};
use crate::http::agent_api::AgentApiContext;
use crate::http::audited::AuditedOperation;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::client::Client;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers;
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use crate::http::route::{
    Handler, Method, Param, ReadParamSupport, RequestBody, RequiredPermission, Route, RouteBuilder,
};
use crate::http::routes::snapshot::consul::spool_upload;
use crate::http::routes::snapshot::restore_steps::{restore_signals, run_audited};
use crate::http::routes::{acl, agent, prepared_query, session};
use konsul_api::acl::rollback_token_description;
use konsul_api::kv::KvEntry;
use konsul_api::migration::{CheckState, DefinedCheck, DefinedService, HostDefinitions};
use konsul_api::number::to_u64;
use konsul_replication::raft::Consistency;
use konsul_state::{Check, Index, RegistrationOrigin, Service, WriteClusterRecord};
use serde_json::{Map, Value, json};
use std::fs::File;
use std::io::{BufReader, Seek as _};
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

pub(crate) const ROUTES: &[Route] = &[
    route(Method::Get, "/v1/internal/migration/state", "Read the state of the migration from Consul")
        .read_params(ReadParamSupport::Blocking)
        .handler(Handler::OnMember(|context, request, _| Box::pin(read_state(context, request)))),
    route(Method::Put, "/v1/internal/migration/state", "Replace the state of the migration")
        .params(&[CAS])
        .body(JSON_BODY)
        .handler(Handler::OnMember(|context, request, body| Box::pin(set_state(context, request, body)))),
    route(Method::Put, "/v1/internal/migration/report", "Replace the report of this host")
        .body(JSON_BODY)
        .handler(Handler::OnMember(|context, request, body| Box::pin(store_report(context, request, body)))),
    route(Method::Get, "/v1/internal/migration/reports", "Read the reports of all hosts")
        .handler(Handler::OnMember(|context, request, _| Box::pin(list_reports(context, request)))),
    route(Method::Get, "/v1/internal/migration/token", "Read the token for the services of this host in Consul")
        .handler(Handler::OnMember(|context, request, _| Box::pin(read_rollback_token(context, request)))),
    route(Method::Put, "/v1/internal/migration/keys", "Replace all keys by those of Consul")
        .params(&[ENTRY_COUNT, CONTINUE_BEYOND_INDEX])
        .body(RequestBody::Bytes { description: "One entry of `/v1/kv` in each line." })
        .handler(Handler::OnMember(|context, request, body| Box::pin(replace_keys(context, request, body)))),
    route(Method::Put, "/v1/internal/migration/session/{id}", "Create a session with the id that it has in Consul")
        .params(&[ID])
        .body(JSON_BODY)
        .handler(Handler::OnMember(|context, request, body| {
            Box::pin(async move { session::create(context, request, body, id(context, request)?).await })
        })),
    route(
        Method::Put,
        "/v1/internal/migration/query/{id}",
        "Create a prepared query with the id that it has in Consul",
    )
    .params(&[ID])
    .body(JSON_BODY)
    .handler(Handler::OnMember(|context, request, body| {
        Box::pin(async move { prepared_query::create(context, request, body, id(context, request)?).await })
    })),
    route(
        Method::Get,
        "/v1/internal/migration/definitions",
        "Read the definitions of the services and checks of this host",
    )
    .handler(Handler::AgentApi(|context, request, _| Box::pin(list_definitions(context, request)))),
];

const CAS: Param = Param::new("cas", "The index of the state that is replaced; 0: there is none.");
const ENTRY_COUNT: Param = Param::new("count", "The number of entries in the body.");
const CONTINUE_BEYOND_INDEX: Param =
    Param::new("beyond", "The log continues beyond this index, and so do the indexes of all keys.");
const ID: Param = Param::new("id", "A UUID.");
const JSON_BODY: RequestBody = RequestBody::Bytes { description: "An object in JSON." };

const STATE_KEY: &[u8] = b"migration/state";
const REPORT_KEY_PREFIX: &str = "migration/report/";
const RECORD_LIMIT: BodyLimit = BodyLimit { bytes_max: 128 << 10, error_advice: "Shorten its lists." };

const fn route(method: Method, template: &'static str, summary: &'static str) -> RouteBuilder {
    RouteBuilder::new(method, template, summary).permission(RequiredPermission::Administrator)
}

/// Refuses the administrator of an agent, whose permissions end at that host.
fn require_server_admin(context: &MemberContext, request: &ApiRequest<'_>) -> Result<(), ApiError> {
    match request.client {
        Client::AdminSocket(_) => Ok(()),
        Client::Agent(_) | Client::Link(_) | Client::PlainTcp(_) | Client::Tls(..) => {
            Err(context.admin_only_error(request, "do this", ""))
        }
    }
}

fn id(context: &MemberContext, request: &ApiRequest<'_>) -> Result<Uuid, ApiError> {
    require_server_admin(context, request)?;
    Uuid::try_parse_ascii(request.path_suffix).map_err(|_| ApiError::bad_request("the id is not a UUID"))
}

/// Returns a record and its index, including every acknowledged change.
async fn read_record(context: &MemberContext, key: &[u8]) -> Result<(Vec<u8>, Index), ApiError> {
    let view = context.view(Consistency::Strong).await?;
    Ok(match view.cluster_record(key)? {
        Some((value, index)) => (value.to_vec(), index),
        None => (b"null".to_vec(), Index::ZERO),
    })
}

/// Returns the state of the migration. If the client already has its index, waits for a change, the end of the wait, or shutdown.
async fn read_state(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let mut changes = context.cluster.consensus.watches().subscribe_cluster();
    let end = Instant::now() + request.options.wait;
    loop {
        changes.mark_unchanged();
        let (state, index) = read_record(context, STATE_KEY).await?;
        let is_new_to_client = request.options.seen_index != Some(index.get());
        if is_new_to_client || Instant::now() >= end || context.stop.is_cancelled() {
            let mut response = request.respond_encoded_json(state);
            headers::add_query_meta(response.headers_mut(), index, context.leader_contact());
            return Ok(response);
        }
        tokio::select! {
            () = context.stop.cancelled() => {}
            _changed_or_over = timeout_at(end, changes.changed()) => {}
        }
    }
}

/// Writes a record if it has this index. Responds with whether it had.
async fn cas_record(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    key: &[u8],
    index: u64,
    body: Upload,
) -> ApiResult {
    let value = upload::read(body, RECORD_LIMIT).await?;
    serde_json::from_slice::<Map<String, Value>>(&value).map_err(|error| ApiError::bad_request(error.to_string()))?;
    let written = context.cluster.consensus.propose(&WriteClusterRecord { key, value: &value, index }).await?;
    Ok(request.respond_json(&written.outcome))
}

async fn set_state(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    require_server_admin(context, request)?;
    let index = request.query.uint(CAS.name)?.unwrap_or(0);
    cas_record(context, request, STATE_KEY, index, body).await
}

async fn store_report(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let key = format!("{REPORT_KEY_PREFIX}{}", request.node_name).into_bytes();
    let (_, index) = read_record(context, &key).await?;
    cas_record(context, request, &key, index.get(), body).await
}

async fn list_reports(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    require_server_admin(context, request)?;
    let view = context.view(Consistency::Strong).await?;
    let mut reports = Map::new();
    for record in view.cluster_records_under(REPORT_KEY_PREFIX.as_bytes())? {
        let (key, report, _) = record?;
        let report =
            serde_json::from_slice(report).map_err(|error| ApiError::Unexpected { what: error.to_string() })?;
        reports.insert(String::from_utf8_lossy(&key[REPORT_KEY_PREFIX.len()..]).into_owned(), report);
    }
    Ok(request.respond_json(&reports))
}

async fn read_rollback_token(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let token = acl::token::find_by_description(context, &rollback_token_description(request.node_name)).await?;
    Ok(request.respond_json(&token))
}

/// Replaces the keys as a restore does. So it is atomic, and no index or lock index is lower than it was in Consul.
async fn replace_keys(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    require_server_admin(context, request)?;
    let count = request.query.uint(ENTRY_COUNT.name)?.ok_or_else(|| ApiError::bad_request("Missing count"))?;
    let origin =
        ArchiveOrigin { cluster_id: None, index: request.query.uint(CONTINUE_BEYOND_INDEX.name)?.unwrap_or(0) };
    let limits = context.host.limits.current_owned();
    let lines = spool_upload(body, &context.host.work_dir, limits.restore_bytes_max).await?;
    let (mut chunker, chunks) = ChunkSender::channel();
    // The task ends when its entries are no longer received.
    drop(context.tasks.spawn_blocking(move || {
        let read = read_entries(lines, limits.value_bytes_max, &mut chunker);
        chunker.finish(read);
    }));
    let attempt = AuditedOperation::begin(context, request, event::KV_RESTORE, format!("{count} keys of Consul"));
    let consensus = context.cluster.consensus.clone();
    let signals = restore_signals(context);
    let audit_row = attempt.success_row();
    let replacing =
        async move { backup::replace_all_keys(&consensus, origin, count, chunks, signals, &audit_row).await };
    Ok(request.respond_json(&run_audited(context, attempt, replacing).await?.index.get()))
}

/// Parses the uploaded JSON entries and sends them to `to`. Stops without an error if they are no longer received.
fn read_entries(mut lines: File, value_bytes_max: u64, to: &mut ChunkSender) -> Result<(), String> {
    lines.rewind().map_err(|error| error.to_string())?;
    for entry in serde_json::Deserializer::from_reader(BufReader::new(lines)).into_iter() {
        let KvEntry { key, value, flags, lock_index, create_index, .. } = entry.map_err(|error| error.to_string())?;
        if to_u64(value.len()) > value_bytes_max {
            return Err(format!("the value of {key:?} has {} bytes; raise `http.value_bytes_max`", value.len()));
        }
        if to.put(OwnedKvEntry { key: key.into_bytes(), value, flags, lock_index, create_index }).is_err() {
            break;
        }
    }
    Ok(())
}

/// Lists what is needed to register the services and checks of this agent of Consul. It may contain secrets.
async fn list_definitions(context: AgentApiContext<'_>, request: &ApiRequest<'_>) -> ApiResult {
    let host_rows = context.host_checks.agent_managed_rows().await?;
    let write = move || Ok(json!(host_definitions(&host_rows)?).to_string().into_bytes());
    request.respond_large_json(context.workers, write).await
}

fn host_definitions(host_rows: &AgentManagedRows) -> Result<HostDefinitions, ChecksError> {
    Ok(HostDefinitions {
        services: host_rows.services()?.iter().map(|row| defined_service(&row.value)).collect(),
        checks: host_rows.checks()?.iter().map(|row| defined_check(&row.value)).collect(),
    })
}

fn defined_service(service: &Service<'_>) -> DefinedService {
    DefinedService { service: agent::to_api(service, ""), is_in_file: service.origin == RegistrationOrigin::ConfigFile }
}

fn defined_check(check: &Check<'_>) -> DefinedCheck {
    DefinedCheck {
        check: CheckState {
            id: check.id.to_owned(),
            name: check.name.to_owned(),
            notes: check.notes.to_owned(),
            service_id: check.service_id.to_owned(),
            status: check.status.api_name().to_owned(),
            output: check.output.to_owned(),
        },
        job: Job::decode(check.agent_run_spec).map(|job| job.to_consul_json()),
        is_in_file: check.origin == RegistrationOrigin::ConfigFile,
    }
}
