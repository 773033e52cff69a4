//! `/v1/catalog/*`: hosts and the services on them.

pub(crate) mod body;
pub(crate) mod checks;
pub(crate) mod host_protection;
pub(crate) mod json;
pub(crate) mod lookup;
pub(crate) mod own_node;
pub(crate) mod owner;
pub(crate) mod permissions;
pub(crate) mod query;
mod register;
pub(crate) mod secrets;
pub(crate) mod selection;

use crate::http::context::{ApiRequest, MemberContext};
use crate::http::filter::{CATALOG_SERVICE_FIELDS, Field, Filter, NODE_FIELDS, SERVICE_FIELDS};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::read::Query;
use crate::http::route::{
    CACHED, DC, Handler, LINKED_DC, Method, PRETTY, Param, RequestBody, RequiredPermission, Route, RouteBuilder,
    ready_future,
};
use konsul_state::Resource;
use lookup::LookupQuery;
use query::{CatalogLookup, LookupKind};
use selection::{CatalogSelector, FILTER, NEAR, NODE_META, TAG};
use std::sync::Arc;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::catalog_read("/v1/catalog/service/{service}", "List the instances of a service with their hosts")
        .params(&[SERVICE_NAME, TAG, NODE_META, NEAR, FILTER, CACHED, LINKED_DC, PRETTY])
        .crosses_links_naming(Resource::Service)
        .handler(Handler::StateQuery(service_query)),
    RouteBuilder::catalog_read("/v1/catalog/services", "List the names of all services with their tags")
        .params(&[NODE_META, INSTANCE_FILTER, LINKED_DC, PRETTY])
        .crosses_links()
        .handler(Handler::StateQuery(services_query)),
    RouteBuilder::catalog_read("/v1/catalog/nodes", "List all hosts")
        .params(&[NODE_META, NEAR, FILTER, LINKED_DC, PRETTY])
        .crosses_links()
        .handler(Handler::StateQuery(nodes_query)),
    RouteBuilder::catalog_read("/v1/catalog/node/{node}", "Read a host and its services, by id")
        .params(&[NODE_NAME, FILTER, LINKED_DC, PRETTY])
        .crosses_links_naming(Resource::Node)
        .handler(Handler::StateQuery(node_query)),
    RouteBuilder::catalog_read("/v1/catalog/node-services/{node}", "Read a host and a list of its services")
        .params(&[NODE_NAME, FILTER, LINKED_DC, PRETTY])
        .crosses_links_naming(Resource::Node)
        .handler(Handler::StateQuery(node_services_query)),
    RouteBuilder::get("/v1/catalog/datacenters", "List this datacenter, and then the linked ones")
        .params(&[PRETTY])
        .handler(Handler::OnMember(|context, request, _| ready_future(list_datacenters(context, request)))),
    write_route("/v1/catalog/register", "Register a host, a service on it, and checks")
        .body(RequestBody::json::<register::RegisterBody>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(register::register(context, request, body)))),
    write_route("/v1/catalog/deregister", "Deregister a service, a check, or a host with everything on it")
        .body(RequestBody::json::<register::DeregisterBody>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(register::deregister(context, request, body)))),
    RouteBuilder::new(Method::Post, "/v1/internal/validate/registration", "Check a registration without storing it")
        .permission(RequiredPermission::OwnToken)
        .params(&[register::COMPARE_URLS])
        .body(RequestBody::json::<register::RegisterBody>())
        .with_json_errors()
        .handler(Handler::OnMember(|context, request, body| Box::pin(register::validate(context, request, body)))),
];

/// As in Consul, the filter is applied to instances, because only they have fields.
const INSTANCE_FILTER: Param = Param::new(
    "filter",
    "Only services with an instance that satisfies this expression, with the tags of such instances.",
);
const SERVICE_NAME: Param = Param::new("service", "Name of the service.");
const NODE_NAME: Param = Param::new("node", "Name or id of the host.");

const fn write_route(template: &'static str, summary: &'static str) -> RouteBuilder {
    RouteBuilder::write(Method::Put, template, summary)
        .permission(RequiredPermission::CatalogWrite)
        .params(&[DC, PRETTY])
}

/// Needs no leader and no token, as in Consul. The order does not follow the distance, so that it changes only with the links.
fn list_datacenters(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let mut names = context.cluster.consensus.state().view()?.linked_datacenters()?;
    names.retain(|name| name != request.datacenter);
    names.insert(0, request.datacenter.to_owned());
    Ok(request.respond_json(&names))
}

fn nodes_query(request: &ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError> {
    catalog_query(request, LookupKind::Nodes, NODE_FIELDS)
}

fn services_query(request: &ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError> {
    catalog_query(request, LookupKind::Services, CATALOG_SERVICE_FIELDS)
}

fn service_query(request: &ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError> {
    catalog_query(
        request,
        LookupKind::Service { name: request.name_in_path("Missing service name")? },
        CATALOG_SERVICE_FIELDS,
    )
}

fn node_query(request: &ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError> {
    catalog_query(request, LookupKind::Node { name: request.name_in_path("Missing node name")? }, SERVICE_FIELDS)
}

fn node_services_query(request: &ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError> {
    catalog_query(
        request,
        LookupKind::NodeServices { name: request.name_in_path("Missing node name")? },
        SERVICE_FIELDS,
    )
}

/// Returns the query for this part of the catalog. `fields`: those of its elements.
pub(crate) fn catalog_query(
    request: &ApiRequest<'_>,
    kind: LookupKind,
    fields: &'static [Field],
) -> Result<Arc<dyn Query>, ApiError> {
    let filter = Filter::from_request(request, fields)?;
    let lookup = CatalogLookup {
        kind,
        selection: CatalogSelector::from_request(request),
        filter,
        datacenter: request.datacenter.into(),
    };
    Ok(Arc::new(LookupQuery { lookup, pretty: request.wants_pretty() }))
}
