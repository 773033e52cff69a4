//! `/v1/coordinate/*`: valid responses without coordinates. Consul estimates distances between hosts by gossip, which Konsul does not have.

use crate::acl::Guard;
use crate::go_format::object::{self, FieldList, Object};
use crate::http::context::{ApiRequest, Context};
use crate::http::limits::LiveLimits;
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiError, ApiResult, status};
use crate::http::protocol::headers;
use crate::http::protocol::upload::{self, Upload};
use crate::http::read::query::{Query, QueryResponse, ReadResult};
use crate::http::route::{
    Acl, DC, Handler, Method, PRETTY, Param, ReadParams, RequestBody, Route, RouteBuilder, ready_future,
};
use crate::watch::Topic;
use hyper::Response;
use konsul_state::{Index, Level, Resource, View};
use serde_json::json;
use std::sync::Arc;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::get("/v1/coordinate/datacenters", "Read the datacenter, which has no coordinates")
        .params(&[PRETTY])
        .handler(Handler::Member(|_, request, _| ready_future(Ok(datacenters(request))))),
    RouteBuilder::get("/v1/coordinate/nodes", "Always an empty list, because hosts have no coordinates")
        .acl(Acl::CatalogRead)
        .reads(ReadParams::Blocking)
        .params(&[DC, PRETTY])
        .handler(Handler::Query(|request| Ok(Arc::new(NoCoordinates { pretty: request.pretty() })))),
    RouteBuilder::get("/v1/coordinate/node/{node}", "Always 404, because hosts have no coordinates")
        .acl(Acl::CatalogRead)
        .params(&[NODE, DC])
        .handler(Handler::Member(|_, _, _| ready_future(Ok(headers::response(status::ABSENT, Body::EMPTY))))),
    RouteBuilder::new(Method::Put, "/v1/coordinate/update", "Accepted for Consul's clients, without effect")
        .acl(Acl::CatalogWrite)
        .params(&[DC, PRETTY])
        .body(RequestBody::json::<Update>())
        .handler(Handler::Member(|context, request, body| Box::pin(update(context, request, body)))),
];

const NODE: Param = Param::new("node", "Name of the host.");

fn datacenters(request: &ApiRequest<'_>) -> Response<Body> {
    request.respond_json(&json!([{ "Datacenter": request.datacenter, "AreaID": "wan", "Coordinates": [] }]))
}

async fn update(context: &Context, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let text = upload::read(body, context.txn_limit()).await?;
    let Update { node } = object::read(&text)?;
    context.fresh_guard(request).await?.require(Resource::Node, node.as_bytes(), Level::Write)?;
    Ok(request.json(b"true".to_vec()))
}

/// The body of an update, without the coordinates.
#[derive(Debug, Default)]
struct Update {
    node: String,
}

impl Object<'_> for Update {
    const NAME: &'static str = "CoordinateUpdateRequest";
    const IGNORES_UNKNOWN: bool = true;

    fn fields(&mut self, list: &mut FieldList<'_>) {
        list.field("Node", &mut self.node, "The name of the host.");
    }
}

/// An empty list that never changes.
#[derive(Debug, PartialEq, Eq, Hash)]
struct NoCoordinates {
    pretty: bool,
}

impl Query for NoCoordinates {
    fn topics(&self) -> Vec<Topic> {
        Vec::new()
    }

    fn read_inline(&self, _: &View, _: &Guard, seen: u64, limits: &LiveLimits) -> Result<Option<ReadResult>, ApiError> {
        ReadResult::of(Index::new(1), seen, || QueryResponse::json(b"[]".to_vec(), self.pretty, limits)).map(Some)
    }
}
