//! `/v1/agent/*`: the services and checks of this host, and the other requests that a Consul agent accepts.

pub(crate) mod change;
mod consul_files;
mod control;
mod health;
mod host;
mod metrics;
mod service;

pub(super) use service::to_api;

use crate::acl::AclGuard;
use crate::checks::{AgentManagedRows, CheckDefinition, ChecksError, ServiceDefinition};
use crate::http::agent_api::AgentApiContext;
use crate::http::change::CheckUpdateBody;
use crate::http::context::ApiRequest;
use crate::http::filter::{Field, Filter, MATCH_TIME_MAX, RegexTimeBudget};
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers;
use crate::http::protocol::json;
use crate::http::route::{
    DC, Handler, Method, PRETTY, Param, ReadParamSupport, RequestBody, RequiredPermission, Route, RouteBuilder,
    ready_future,
};
use hyper::Response;
use konsul_state::Resource;

/// The first matching pattern wins, so the general patterns are last.
pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::get("/v1/agent/self", "Describe this node")
        .permission(RequiredPermission::Read(Resource::Agent))
        .params(&[PRETTY])
        .handler(Handler::AgentApi(|context, request, _| Box::pin(control::describe_self(context, request)))),
    RouteBuilder::get("/v1/agent/members", "List the members of the cluster")
        .permission(RequiredPermission::CatalogRead)
        .params(&[MEMBERS_WAN, FILTER, PRETTY])
        .handler(Handler::AgentApi(|context, request, _| Box::pin(control::list_members(context, request)))),
    RouteBuilder::get("/v1/agent/services", "List the services that are registered on this host")
        .permission(RequiredPermission::CatalogRead)
        .params(&[FILTER, PRETTY])
        .handler(Handler::AgentApi(|context, request, _| Box::pin(service::list(context, request)))),
    RouteBuilder::get("/v1/agent/checks", "List the checks that are registered on this host, with their newest output")
        .permission(RequiredPermission::CatalogRead)
        .params(&[FILTER, PRETTY])
        .handler(Handler::AgentApi(|context, request, _| Box::pin(service::list_checks(context, request)))),
    RouteBuilder::get(
        "/v1/agent/health/service/id/{id}",
        "Read the health of a service of this host: 200, 429, 503 or 404",
    )
    .permission(RequiredPermission::CatalogRead)
    .params(&[ID, HEALTH_FORMAT, health::RESULT_AGE_MAX, PRETTY])
    .handler(Handler::AgentApi(|context, request, _| Box::pin(health::read_by_id(context, request)))),
    RouteBuilder::get(
        "/v1/agent/health/service/name/{name}",
        "Read the health of all services of this host with this name",
    )
    .permission(RequiredPermission::CatalogRead)
    .params(&[SERVICE_NAME, HEALTH_FORMAT, PRETTY])
    .handler(Handler::AgentApi(|context, request, _| Box::pin(health::read_by_name(context, request)))),
    RouteBuilder::get("/v1/agent/metrics", "Metrics in Consul's form, or in that of Prometheus")
        .permission(RequiredPermission::Read(Resource::Agent))
        .params(&[METRICS_FORMAT, PRETTY])
        .handler(Handler::AgentApi(|context, request, _| ready_future(metrics::show(context, request)))),
    RouteBuilder::get("/v1/agent/host", "Memory, processors and disk of this host")
        .permission(RequiredPermission::Read(Resource::Operator))
        .params(&[PRETTY])
        .handler(Handler::AgentApi(|context, request, _| ready_future(host::show(context, request)))),
    local_put_route("/v1/agent/service/register", "Register a service on this host, with its checks")
        .params(&[REPLACE_CHECKS, FILE_FORMAT])
        .body(RequestBody::Json { schema: ServiceDefinition::schema, is_required: true })
        .handler(Handler::QueueableChange),
    local_put_route("/v1/agent/service/deregister/{id}", "Deregister a service of this host, with its checks")
        .params(&[ID])
        .handler(Handler::QueueableChange),
    local_put_route("/v1/agent/service/maintenance/{id}", "Start or end the maintenance of a service of this host")
        .params(&[ID, ENABLE_MAINTENANCE, MAINTENANCE_REASON, MAINTENANCE_DURATION])
        .handler(Handler::AgentApi(|context, request, _| Box::pin(service::service_maintenance(context, request)))),
    local_put_route("/v1/agent/maintenance", "Start or end the maintenance of this host")
        .params(&[ENABLE_MAINTENANCE, MAINTENANCE_REASON, MAINTENANCE_DURATION])
        .handler(Handler::AgentApi(|context, request, _| Box::pin(service::node_maintenance(context, request)))),
    local_put_route("/v1/agent/check/register", "Register a check of this host, or of a service on it")
        .body(RequestBody::Json { schema: CheckDefinition::schema, is_required: true })
        .handler(Handler::QueueableChange),
    local_put_route("/v1/agent/check/deregister/{id}", "Deregister a check of this host")
        .params(&[ID])
        .handler(Handler::QueueableChange),
    local_put_route("/v1/agent/check/pass/{id}", "Report that a TTL check passes")
        .params(&[ID, CHECK_NOTE])
        .handler(Handler::QueueableChange),
    local_put_route("/v1/agent/check/warn/{id}", "Report that a TTL check warns")
        .params(&[ID, CHECK_NOTE])
        .handler(Handler::QueueableChange),
    local_put_route("/v1/agent/check/fail/{id}", "Report that a TTL check fails")
        .params(&[ID, CHECK_NOTE])
        .handler(Handler::QueueableChange),
    local_put_route("/v1/agent/check/update/{id}", "Report the status and the output of a TTL check")
        .params(&[ID])
        .body(RequestBody::json::<CheckUpdateBody>())
        .handler(Handler::QueueableChange),
    local_put_route("/v1/agent/reload", "Read the configuration and the definitions of this host again")
        .permission(RequiredPermission::Write(Resource::Agent))
        .handler(Handler::AgentApi(|context, _, _| Box::pin(control::reload(context)))),
    local_put_route("/v1/agent/leave", "Remove this node from the cluster")
        .permission(RequiredPermission::Write(Resource::Agent))
        .handler(Handler::AgentApi(|context, request, _| Box::pin(control::leave(context, request)))),
    local_put_route("/v1/agent/join/{address}", "Confirm that a node is a member; a new one joins with a token")
        .permission(RequiredPermission::Write(Resource::Agent))
        .params(&[ADDRESS, UNSUPPORTED_WAN])
        .handler(Handler::AgentApi(|context, request, _| Box::pin(control::join(context, request)))),
    local_put_route("/v1/agent/force-leave/{node}", "Remove a failed member")
        .permission(RequiredPermission::Write(Resource::Operator))
        .params(&[NODE, PRUNE, UNSUPPORTED_WAN])
        .handler(Handler::AgentApi(|context, request, _| Box::pin(control::force_leave(context, request)))),
    local_put_route(
        "/v1/agent/token/{kind}",
        "Refused during a migration from Consul, and for other kinds than `agent`; otherwise only logged, because nodes need no token",
    )
    .permission(RequiredPermission::Write(Resource::Agent))
    .params(&[TOKEN_KIND])
    .handler(Handler::AgentApi(|context, request, _| Box::pin(control::set_agent_token(context, request)))),
    RouteBuilder::get("/v1/agent/service/{id}", "Read a service of this host")
        .permission(RequiredPermission::CatalogRead)
        .read_params(ReadParamSupport::ValidatedOnly)
        .params(&[ID, CONTENT_HASH, DC, PRETTY])
        .handler(Handler::AgentApi(|context, request, _| Box::pin(service::read_service(context, request)))),
];

const ID: Param = Param::new("id", "The id, not the name.");
const SERVICE_NAME: Param = Param::new("name", "The name of the service.");
const NODE: Param = Param::new("node", "The name of the node.");
const TOKEN_KIND: Param = Param::new("kind", "The purpose of the token.");
const ADDRESS: Param = Param::new("address", "The address of the node.");
const FILTER: Param = Param::new("filter", "Return only elements that match this expression.");
const HEALTH_FORMAT: Param = Param::new("format", "`text`: return only the status.");
const METRICS_FORMAT: Param =
    Param::new("format", "`prometheus`: as text for Prometheus. Its header `Accept` has the same effect.");
const MEMBERS_WAN: Param = Param::flag("wan", "Return only the servers, with the datacenter in their names.");
const REPLACE_CHECKS: Param =
    Param::flag("replace-existing-checks", "Also remove the checks that were registered on their own.");
const FILE_FORMAT: Param = Param::new("format", "The body is a file with definitions: `json`, `toml` or `hcl`.");
const ENABLE_MAINTENANCE: Param = Param::boolean("enable", "`true` begins the maintenance, `false` ends it.");
const MAINTENANCE_REASON: Param = Param::new("reason", "Shown in the notes of the check.");
const MAINTENANCE_DURATION: Param =
    Param::new("for", "End the maintenance after this time, such as `1h`. The response then has the end as `until`.");
const CHECK_NOTE: Param = Param::new("note", "The output of the check.");
const PRUNE: Param = Param::flag("prune", "Accepted without effect, because removed nodes are not listed.");
const UNSUPPORTED_WAN: Param = Param::flag("wan", "Refused, because Konsul has no pool of several datacenters.");
const CONTENT_HASH: Param = Param::new("hash", "Wait until the content has another hash than this.");

/// A route that changes something on this node. Such a request is never forwarded to the leader, because it is about this host.
const fn local_put_route(template: &'static str, summary: &'static str) -> RouteBuilder {
    RouteBuilder::new(Method::Put, template, summary).permission(RequiredPermission::CatalogWrite)
}

/// Elements as JSON, each with its id.
type JsonById = Vec<(String, Vec<u8>)>;

/// Returns an object of the services or checks of this host that the request selects, with their ids as keys.
async fn respond_keyed_by_id(
    context: AgentApiContext<'_>,
    request: &ApiRequest<'_>,
    fields: &'static [Field],
    elements: impl FnOnce(&AgentManagedRows, &AclGuard) -> Result<JsonById, ChecksError> + Send + 'static,
) -> ApiResult {
    // Read before the permissions: access control that is switched on together with new data must not miss any of it.
    let host_rows = context.host_checks.agent_managed_rows().await?;
    let guard = context.servers.fresh_permissions(request).await?;
    let filter = Filter::from_request(request, fields)?;
    let worker_guard = guard.clone();
    let write = move || encode_keyed_by_id(elements(&host_rows, &worker_guard)?, filter.as_ref());
    Ok(mark_if_filtered(request.respond_large_json(context.workers, write).await?, &guard))
}

/// Encodes the elements that the filter accepts as one JSON object.
fn encode_keyed_by_id(elements: JsonById, filter: Option<&Filter>) -> Result<Vec<u8>, ApiError> {
    let mut out = vec![b'{'];
    let mut budget = RegexTimeBudget::new(MATCH_TIME_MAX);
    for (id, element) in elements {
        if let Some(filter) = filter
            && !filter.accepts(&element, &mut budget)?
        {
            continue;
        }
        if out.len() > 1 {
            out.push(b',');
        }
        json::write_string(&mut out, id.as_bytes());
        out.push(b':');
        out.extend_from_slice(&element);
    }
    out.push(b'}');
    Ok(out)
}

/// Returns the list, and marks it if the guard has hidden some of its elements.
fn mark_if_filtered(list: Response<Body>, guard: &AclGuard) -> Response<Body> {
    if guard.has_filtered_results() { headers::mark_filtered(list) } else { list }
}

/// Encodes a response as JSON.
fn encode_json(response: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(response).expect("wire types have string keys only and no failing serializer")
}

/// Returns whether the request begins or ends maintenance.
fn enable_param(request: &ApiRequest<'_>) -> Result<bool, ApiError> {
    request.query.boolean(ENABLE_MAINTENANCE.name)?.ok_or_else(|| ApiError::bad_request("Missing value for enable"))
}

impl From<ChecksError> for ApiError {
    fn from(error: ChecksError) -> ApiError {
        match error {
            ChecksError::Catalog(error) => error.into(),
            ChecksError::DecodeRows(error) => error.into(),
            ChecksError::HostNotRegistered => ApiError::timed_out(error.to_string()),
            ChecksError::NoCheck { .. } => ApiError::not_found(error.to_string()),
            ChecksError::CheckIdTaken(_) | ChecksError::DefinedByFile(_) => ApiError::conflict(error.to_string()),
            ChecksError::NoService { .. }
            | ChecksError::ReservedId { .. }
            | ChecksError::NotTtlCheck { .. }
            | ChecksError::AliasOnOtherHost { .. }
            | ChecksError::ScriptsDisabled => ApiError::refused_with_500(error.to_string()),
        }
    }
}
