//! `/v1/agent/*`: the services and checks of this host, and the other requests that a Consul agent accepts.

pub(crate) mod change;
mod consul_files;
mod control;
mod health;
mod host;
mod metrics;
mod service;

pub(super) use service::to_api;

use crate::acl::Guard;
use crate::checks::{CheckDefinition, ChecksError, OwnRows, ServiceDefinition};
use crate::http::change::Report;
use crate::http::context::ApiRequest;
use crate::http::filter::{Budget, Field, Filter, MATCH_TIME_MAX};
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers;
use crate::http::protocol::json;
use crate::http::protocol::query::{parse_bool, quoted};
use crate::http::route::{
    Acl, DC, Handler, Method, PRETTY, Param, ReadParams, RequestBody, Route, RouteBuilder, ready_future,
};
use crate::http::servers::AgentContext;
use hyper::Response;
use konsul_state::Resource;

/// The first matching pattern wins, so the general patterns are last.
pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::get("/v1/agent/self", "Describe this node")
        .acl(Acl::Read(Resource::Agent))
        .params(&[PRETTY])
        .handler(Handler::Agent(|context, request, _| Box::pin(control::describe(context, request)))),
    RouteBuilder::get("/v1/agent/members", "List the members of the cluster")
        .acl(Acl::CatalogRead)
        .params(&[WAN, FILTER, PRETTY])
        .handler(Handler::Agent(|context, request, _| Box::pin(control::members(context, request)))),
    RouteBuilder::get("/v1/agent/services", "List the services that are registered on this host")
        .acl(Acl::CatalogRead)
        .params(&[FILTER, PRETTY])
        .handler(Handler::Agent(|context, request, _| Box::pin(service::list(context, request)))),
    RouteBuilder::get("/v1/agent/checks", "List the checks that are registered on this host, with their newest output")
        .acl(Acl::CatalogRead)
        .params(&[FILTER, PRETTY])
        .handler(Handler::Agent(|context, request, _| Box::pin(service::checks(context, request)))),
    RouteBuilder::get(
        "/v1/agent/health/service/id/{id}",
        "Read the health of a service of this host: 200, 429, 503 or 404",
    )
    .acl(Acl::CatalogRead)
    .params(&[ID, FORMAT, PRETTY])
    .handler(Handler::Agent(|context, request, _| Box::pin(health::by_id(context, request)))),
    RouteBuilder::get(
        "/v1/agent/health/service/name/{name}",
        "Read the health of all services of this host with this name",
    )
    .acl(Acl::CatalogRead)
    .params(&[NAME, FORMAT, PRETTY])
    .handler(Handler::Agent(|context, request, _| Box::pin(health::by_name(context, request)))),
    RouteBuilder::get("/v1/agent/metrics", "Metrics in Consul's form, or in that of Prometheus")
        .acl(Acl::Read(Resource::Agent))
        .params(&[METRICS_FORMAT, PRETTY])
        .handler(Handler::Agent(|context, request, _| ready_future(metrics::show(context, request)))),
    RouteBuilder::get("/v1/agent/host", "Memory, processors and disk of this host")
        .acl(Acl::Read(Resource::Operator))
        .params(&[PRETTY])
        .handler(Handler::Agent(|context, request, _| ready_future(host::show(context, request)))),
    put("/v1/agent/service/register", "Register a service on this host, with its checks")
        .params(&[REPLACE, FILE_FORMAT])
        .body(RequestBody::Json { schema: ServiceDefinition::schema, is_required: true })
        .handler(Handler::Change),
    put("/v1/agent/service/deregister/{id}", "Deregister a service of this host, with its checks")
        .params(&[ID])
        .handler(Handler::Change),
    put("/v1/agent/service/maintenance/{id}", "Start or end the maintenance of a service of this host")
        .params(&[ID, ENABLE, REASON])
        .handler(Handler::Agent(|context, request, _| Box::pin(service::service_maintenance(context, request)))),
    put("/v1/agent/maintenance", "Start or end the maintenance of this host")
        .params(&[ENABLE, REASON])
        .handler(Handler::Agent(|context, request, _| Box::pin(service::node_maintenance(context, request)))),
    put("/v1/agent/check/register", "Register a check of this host, or of a service on it")
        .body(RequestBody::Json { schema: CheckDefinition::schema, is_required: true })
        .handler(Handler::Change),
    put("/v1/agent/check/deregister/{id}", "Deregister a check of this host").params(&[ID]).handler(Handler::Change),
    put("/v1/agent/check/pass/{id}", "Report that a TTL check passes").params(&[ID, NOTE]).handler(Handler::Change),
    put("/v1/agent/check/warn/{id}", "Report that a TTL check warns").params(&[ID, NOTE]).handler(Handler::Change),
    put("/v1/agent/check/fail/{id}", "Report that a TTL check fails").params(&[ID, NOTE]).handler(Handler::Change),
    put("/v1/agent/check/update/{id}", "Report the status and the output of a TTL check")
        .params(&[ID])
        .body(RequestBody::json::<Report>())
        .handler(Handler::Change),
    put("/v1/agent/reload", "Read the configuration and the definitions of this host again")
        .acl(Acl::Write(Resource::Agent))
        .handler(Handler::Agent(|context, _, _| Box::pin(control::reload(context)))),
    put("/v1/agent/leave", "Remove this node from the cluster")
        .acl(Acl::Write(Resource::Agent))
        .handler(Handler::Agent(|context, request, _| Box::pin(control::leave(context, request)))),
    put("/v1/agent/join/{address}", "Confirm that a node is a member; a new one joins with a token")
        .acl(Acl::Write(Resource::Agent))
        .params(&[ADDRESS])
        .handler(Handler::Agent(|context, request, _| Box::pin(control::join(context, request)))),
    put("/v1/agent/force-leave/{node}", "Remove a failed member")
        .acl(Acl::Write(Resource::Operator))
        .params(&[NODE, PRUNE, ONLY_WAN])
        .handler(Handler::Agent(|context, request, _| Box::pin(control::force_leave(context, request)))),
    put(
        "/v1/agent/token/{kind}",
        "Accepted without effect for tokens of agents, which nodes do not need; others are refused",
    )
    .acl(Acl::Write(Resource::Agent))
    .params(&[KIND])
    .handler(Handler::Agent(|context, request, _| Box::pin(control::token(context, request)))),
    RouteBuilder::get("/v1/agent/service/{id}", "Read a service of this host")
        .acl(Acl::CatalogRead)
        .reads(ReadParams::ValidatedOnly)
        .params(&[ID, HASH, DC, PRETTY])
        .handler(Handler::Agent(|context, request, _| Box::pin(service::read_service(context, request)))),
];

const ID: Param = Param::new("id", "The id, not the name.");
const NAME: Param = Param::new("name", "The name of the service.");
const NODE: Param = Param::new("node", "The name of the node.");
const KIND: Param = Param::new("kind", "The purpose of the token.");
const ADDRESS: Param = Param::new("address", "The address of the node.");
const FILTER: Param = Param::new("filter", "Return only elements that match this expression.");
const FORMAT: Param = Param::new("format", "`text`: return only the status.");
const METRICS_FORMAT: Param =
    Param::new("format", "`prometheus`: as text for Prometheus. Its header `Accept` has the same effect.");
const WAN: Param = Param::new("wan", "Return names with the datacenter.");
const REPLACE: Param = Param::new("replace-existing-checks", "Remove the checks that the body does not contain.");
const FILE_FORMAT: Param = Param::new("format", "The body is a file with definitions: `json`, `toml` or `hcl`.");
const ENABLE: Param = Param::new("enable", "`true` begins the maintenance, `false` ends it.");
const REASON: Param = Param::new("reason", "Shown in the notes of the check.");
const NOTE: Param = Param::new("note", "The output of the check.");
const PRUNE: Param = Param::new("prune", "Accepted without effect, because removed nodes are not listed.");
const ONLY_WAN: Param = Param::new("wan", "Refused, because Konsul has no pool of several datacenters.");
const HASH: Param = Param::new("hash", "Wait until the content has another hash than this.");

/// A route that changes something on this node. Such a request is never forwarded to the leader, because it is about this host.
const fn put(template: &'static str, summary: &'static str) -> RouteBuilder {
    RouteBuilder::new(Method::Put, template, summary).acl(Acl::CatalogWrite)
}

/// Elements as JSON, each with its id.
type Elements = Vec<(String, Vec<u8>)>;

/// Returns an object of the services or checks of this host that the request selects, with their ids as keys.
async fn by_id(
    context: AgentContext<'_>,
    request: &ApiRequest<'_>,
    fields: &'static [Field],
    elements: impl FnOnce(&OwnRows, &Guard) -> Result<Elements, ChecksError> + Send + 'static,
) -> ApiResult {
    // Read before the permissions: access control that is switched on together with new data must not miss any of it.
    let own = context.agent.own_rows().await?;
    let guard = context.servers.permissions(request).await?;
    let filter = Filter::from_request(request, fields)?;
    let judge = guard.clone();
    let write = move || {
        let mut out = vec![b'{'];
        let mut budget = Budget::new(MATCH_TIME_MAX);
        for (id, element) in elements(&own, &judge)? {
            if let Some(filter) = &filter
                && !filter.accepts(&element, &mut budget)?
            {
                continue;
            }
            if out.len() > 1 {
                out.push(b',');
            }
            json::string(&mut out, id.as_bytes());
            out.push(b':');
            out.extend_from_slice(&element);
        }
        out.push(b'}');
        Ok::<_, ApiError>(out)
    };
    Ok(mark_if_filtered(request.large_json(context.workers, write).await?, &guard))
}

/// Returns the list, and marks it if the guard has hidden some of its elements.
fn mark_if_filtered(list: Response<Body>, guard: &Guard) -> Response<Body> {
    if guard.has_hidden() { headers::mark_filtered(list) } else { list }
}

/// Encodes a response as JSON.
fn encoded(response: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(response).expect("wire types have string keys only and no failing serializer")
}

/// Returns whether the request begins or ends maintenance.
fn enable_param(request: &ApiRequest<'_>) -> Result<bool, ApiError> {
    let text = request.query.first("enable").ok_or_else(|| ApiError::bad_request("Missing value for enable"))?;
    parse_bool(text).ok_or_else(|| ApiError::bad_request(format!("Invalid value for enable: {}", quoted(text))))
}

impl From<ChecksError> for ApiError {
    fn from(error: ChecksError) -> ApiError {
        match error {
            ChecksError::Catalog(error) => error.into(),
            ChecksError::Rows(error) => error.into(),
            ChecksError::NoHost => ApiError::timed_out(error.to_string()),
            ChecksError::NoCheck { .. } => ApiError::not_found(error.to_string()),
            ChecksError::NoService { .. }
            | ChecksError::Reserved { .. }
            | ChecksError::NoTtl { .. }
            | ChecksError::OtherHost { .. }
            | ChecksError::ScriptsDisabled => ApiError::refused(error.to_string()),
        }
    }
}
