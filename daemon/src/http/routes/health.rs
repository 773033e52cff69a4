//! `/v1/health/*`: checks, and services with their checks.

use crate::http::context::ApiRequest;
use crate::http::filter::{CHECK_FIELDS, SERVICE_HEALTH_FIELDS};
use crate::http::protocol::error::ApiError;
use crate::http::read::Query;
use crate::http::route::{CACHED, Handler, LINKED_DC, PRETTY, Param, Route, RouteBuilder};
use crate::http::routes::catalog::catalog_query;
use crate::http::routes::catalog::query::LookupKind;
use crate::http::routes::catalog::selection::{FILTER, NEAR, NODE_META, TAG};
use konsul_state::{CheckStatus, Resource};
use std::sync::Arc;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::catalog_read("/v1/health/service/{service}", "List the instances of a service with their checks")
        .params(&[SERVICE, PASSING, WITH_STATE, TAG, NODE_META, NEAR, FILTER, CACHED, LINKED_DC, PRETTY])
        .crosses_links_naming(Resource::Service)
        .handler(Handler::StateQuery(service_health_query)),
    RouteBuilder::catalog_read("/v1/health/checks/{service}", "List the checks of a service")
        .params(&[SERVICE, NODE_META, NEAR, FILTER, LINKED_DC, PRETTY])
        .crosses_links_naming(Resource::Service)
        .handler(Handler::StateQuery(service_checks_query)),
    RouteBuilder::catalog_read("/v1/health/node/{node}", "List the checks of a host")
        .params(&[NODE, FILTER, LINKED_DC, PRETTY])
        .crosses_links_naming(Resource::Node)
        .handler(Handler::StateQuery(node_checks_query)),
    RouteBuilder::catalog_read("/v1/health/state/{state}", "List the checks with a status")
        .params(&[STATE, NODE_META, NEAR, FILTER, LINKED_DC, PRETTY])
        .crosses_links()
        .handler(Handler::StateQuery(checks_in_state_query)),
];

const SERVICE: Param = Param::new("service", "Name of the service.");
const NODE: Param = Param::new("node", "Name or id of the host.");
const STATE: Param = Param::new("state", "any, passing, warning or critical.");
const WITH_STATE: Param = Param::flag(
    "with-state",
    "Add `State` to each instance: active, standby, failed, maintenance or stopped. If a check fails or warns, also \
     `FailingSince`, in milliseconds since 1970. Consul does not have this.",
);
pub(crate) const PASSING: Param =
    Param::flag("passing", "Only instances whose checks all pass, including those of their hosts.");

fn service_health_query(request: &ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError> {
    let name = request.name_in_path("Missing service name")?;
    catalog_query(
        request,
        LookupKind::ServiceHealth {
            name,
            only_passing: request.query.has(PASSING.name),
            with_state: request.query.has(WITH_STATE.name),
        },
        SERVICE_HEALTH_FIELDS,
    )
}

fn service_checks_query(request: &ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError> {
    catalog_query(
        request,
        LookupKind::ChecksOfService { name: request.name_in_path("Missing service name")? },
        CHECK_FIELDS,
    )
}

fn node_checks_query(request: &ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError> {
    catalog_query(request, LookupKind::ChecksOfNode { name: request.name_in_path("Missing node name")? }, CHECK_FIELDS)
}

fn checks_in_state_query(request: &ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError> {
    let state = request.name_in_path("Missing check state")?.to_ascii_lowercase();
    let status = CheckStatus::from_api_name(&state);
    // An empty list would say that all is well. Older clients know the state `unknown`, which no check has.
    if status.is_none() && !matches!(state.as_str(), "any" | "unknown") {
        return Err(ApiError::bad_request(format!(
            "Invalid check state {state:?}: use any, passing, warning or critical"
        )));
    }
    catalog_query(request, LookupKind::ChecksInState { status, is_any_status: state == "any" }, CHECK_FIELDS)
}
