//! `/v1/coordinate/*`: valid responses without coordinates. Consul estimates distances between hosts by gossip, which Konsul does not have.

use crate::acl::AclGuard;
use crate::go_format::object::{self, FieldVisitor, Object};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::limits::LiveLimits;
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiError, ApiResult, status};
use crate::http::protocol::headers;
use crate::http::protocol::upload::{self, Upload};
use crate::http::read::query::{Query, QueryResponse, ReadResult};
use crate::http::route::{
    DC, Handler, Method, PRETTY, Param, ReadParamSupport, RequestBody, RequiredPermission, Route, RouteBuilder,
    ready_future,
};
use hyper::Response;
use konsul_replication::watch::Topic;
use konsul_state::{Index, Level, Resource, View};
use serde_json::json;
use std::sync::Arc;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::get("/v1/coordinate/datacenters", "Read the datacenter, which has no coordinates")
        .params(&[PRETTY])
        .handler(Handler::OnMember(|_, request, _| ready_future(Ok(list_datacenters(request))))),
    RouteBuilder::get("/v1/coordinate/nodes", "Always an empty list, because hosts have no coordinates")
        .permission(RequiredPermission::CatalogRead)
        .read_params(ReadParamSupport::Blocking)
        .params(&[DC, PRETTY])
        .handler(Handler::StateQuery(|request| Ok(Arc::new(NoCoordinatesQuery { pretty: request.wants_pretty() })))),
    RouteBuilder::get("/v1/coordinate/node/{node}", "Always 404, because hosts have no coordinates")
        .permission(RequiredPermission::CatalogRead)
        .params(&[NODE, DC])
        .handler(Handler::OnMember(|_, _, _| ready_future(Ok(headers::response(status::STATUS_ABSENT, Body::EMPTY))))),
    RouteBuilder::new(Method::Put, "/v1/coordinate/update", "Accepted for Consul's clients, without effect")
        .permission(RequiredPermission::CatalogWrite)
        .params(&[DC, PRETTY])
        .body(RequestBody::json::<UpdateBody>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(update(context, request, body)))),
];

const NODE: Param = Param::new("node", "Name of the host.");

fn list_datacenters(request: &ApiRequest<'_>) -> Response<Body> {
    request.respond_json(&json!([{ "Datacenter": request.datacenter, "AreaID": "wan", "Coordinates": [] }]))
}

async fn update(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let text = upload::read(body, context.txn_limit()).await?;
    let UpdateBody { node } = object::parse_body(&text)?;
    context.fresh_acl_guard(request).await?.require(Resource::Node, node.as_bytes(), Level::Write)?;
    Ok(request.respond_encoded_json(b"true".to_vec()))
}

/// The body of an update, without the coordinates.
#[derive(Debug, Default)]
struct UpdateBody {
    node: String,
}

impl Object<'_> for UpdateBody {
    const GO_NAME: &'static str = "CoordinateUpdateRequest";
    const IGNORES_UNKNOWN: bool = true;

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("Node", &mut self.node, "The name of the host.");
    }
}

/// An empty list that never changes.
#[derive(Debug, PartialEq, Eq, Hash)]
struct NoCoordinatesQuery {
    pretty: bool,
}

impl Query for NoCoordinatesQuery {
    fn topics(&self) -> Vec<Topic> {
        Vec::new()
    }

    fn read_inline(
        &self,
        _: &View,
        _: &AclGuard,
        seen: u64,
        limits: &LiveLimits,
    ) -> Result<Option<ReadResult>, ApiError> {
        ReadResult::encode_if_newer(Index::new(1), seen, || QueryResponse::json(b"[]".to_vec(), self.pretty, limits))
            .map(Some)
    }
}
