//! `POST /v1/cluster/init` and `POST /v1/cluster/join`: create a cluster with this node, or add this node to one.

use super::invite;
use crate::audit::Requester;
use crate::cluster::datacenter::check_name;
use crate::cluster::init_or_join_requests::{InitOrJoin, InitOrJoinError, InitOrJoinOutcome};
use crate::cluster::token::{Purpose, Token, is_contact_address};
use crate::go_format::object::{self, FieldVisitor, Object};
use crate::http::agent_api::ServerApi as _;
use crate::http::config::{HostContext, WaitingNode};
use crate::http::context::{AgentNode, ApiRequest, MemberContext};
use crate::http::permissions::admin_only_error;
use crate::http::protocol::body::Body;
use crate::http::protocol::client::Client;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use crate::http::route::{
    Handler, Method, PRETTY, Param, RequestBody, RequiredPermission, Route, RouteBuilder, ready_future,
};
use hyper::Response;

use konsul_api::cluster::{JoinClusterRequest, JoinedResponse};
use konsul_api::error_reason::ErrorReason;
use konsul_state::ANONYMOUS_ACCESSOR;
use serde_json::Value;

pub(crate) const ROUTES: &[Route] = &[INIT_ROUTE, JOIN_ROUTE];

const INIT_ROUTE: Route =
    RouteBuilder::cluster_api(Method::Post, "/v1/cluster/init", "Form a new cluster, on a node without a cluster")
        .params(&[DATACENTER, OPEN, PRETTY])
        .permission(RequiredPermission::Administrator)
        .handler(Handler::OnAnyNode {
            on_member: |context, _, _| ready_future(Err(already_member_error(context))),
            before_join: |waiting, request, _| {
                Box::pin(async move {
                    let requested_by = require_administrator(&waiting.host, request)?;
                    init_or_join(waiting, request, requested_by, parse_init(request)?).await
                })
            },
        });

/// Not `datacenter`, which on every route names the datacenter that is to handle the request.
const DATACENTER: Param = Param::new(
    "datacenter_name",
    "The name of the new datacenter. The node restarts once to use it. Default: `http.datacenter`.",
);

const OPEN: Param = Param::flag("open", "Let every client read and write keys and services without a token.");

const JOIN_ROUTE: Route = RouteBuilder::cluster_api(
    Method::Post,
    "/v1/cluster/join",
    "Join a cluster with a token, or add a node that waits with a certificate of your CA",
)
.permission(RequiredPermission::PerOperation)
.body(RequestBody::json::<JoinClusterRequest>())
.handler(Handler::OnAnyNode {
    on_member: |context, request, body| Box::pin(join_or_invite(context, request, body)),
    before_join: |waiting, request, body| {
        Box::pin(async move {
            let requested_by = require_administrator(&waiting.host, request)?;
            init_or_join(waiting, request, requested_by, parse_join(read_body(body).await?)?).await
        })
    },
});

impl Object<'_> for JoinClusterRequest {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("token", &mut self.token, "The join token with which the answering host joins.");
        list.field("via", &mut self.via, "Members to ask first, as `host:port` of their peer listeners.");
        list.field("node_id", &mut self.node_id, "To add another node, at a member: its name.");
        list.field("address", &mut self.address, "To add another node: `host:port` of its peer listener.");
        list.field("join_token", &mut self.join_token, "To add another node: the join token for it.");
    }
}

/// The body has a token and a few addresses.
const JOIN_LIMIT: BodyLimit =
    BodyLimit { bytes_max: 8192, error_advice: "The body consists of a token and a few addresses." };

/// Handles a join request on a member. The body either names another node to add, or has a token with which this node joins.
async fn join_or_invite(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let text = upload::read(body, JOIN_LIMIT).await?;
    let has_invite_token = serde_json::from_slice::<Value>(&text).is_ok_and(|body| body.get("join_token").is_some());
    match parse_body(&text) {
        Ok(body) if body.adds_other_node() => invite::invite(context, request, &body).await,
        Err(_) if has_invite_token => Err(ApiError::bad_request(invite::USAGE)),
        // An invalid body is passed on as well, so that a node that cannot join reports that first.
        parsed => join_from_empty_cluster(context, request, parsed).await,
    }
}

/// Lets a node join that has formed a cluster of its own, as it does without a configuration. Its cluster must have no data.
async fn join_from_empty_cluster(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    body: Result<JoinClusterRequest, ApiError>,
) -> ApiResult {
    let requested_by = require_administrator(&context.host, request)?;
    let consensus = &context.cluster.consensus;
    let view = consensus.state().view()?;
    // The node itself is a service.
    let has_data = view.key_count()? > 0
        || view.session_count()? > 0
        || view.total_instance_count()? > 1
        || !view.acl_policies()?.is_empty()
        || view.acl_tokens()?.iter().any(|row| row.value.accessor != ANONYMOUS_ACCESSOR);
    drop(view);
    if has_data || consensus.status().members.len() != 1 {
        return Err(already_member_error(context));
    }
    let kind = parse_join(body?)?;
    context.cluster.init_or_join.request(kind, requested_by).await.map_err(to_api_error)?;
    let identity = consensus.identity();
    let outcome = InitOrJoinOutcome { cluster_id: identity.cluster_id, node_id: identity.node_id };
    let restarts = true;
    Ok(joined_response(request, &context.host, &outcome, restarts))
}

/// Lets an agent join with a token. To join as a server, it is first removed from its cluster, and restarts afterwards. It may join as an
/// agent only while it cannot reach its leader.
pub(crate) async fn join_from_agent(agent: &AgentNode, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let requested_by = require_administrator(&agent.host, request)?;
    let kind = parse_join(read_body(body).await?)?;
    let joins_as_server =
        matches!(&kind, InitOrJoin::Join { token, .. } if !matches!(token.purpose(), Purpose::Agent { .. }));
    if joins_as_server {
        agent.remove_host(request, None).await?;
    } else if !agent.upstream.is_leader_unreachable() {
        return Err(already_joined_error());
    }
    let outcome = agent.init_or_join.request(kind, requested_by).await.map_err(to_api_error)?;
    let restarts = joins_as_server;
    Ok(joined_response(request, &agent.host, &outcome, restarts))
}

/// The error of an agent that need not join.
pub(crate) fn already_joined_error() -> ApiError {
    let text = "this host already uses a cluster through its agent, and its servers answer. To use another cluster, remove \
                the token from its file, if it has one, run `konsulctl cluster leave` here, start the service again, and \
                join. To make this host a server, join with a token that was created without --role agent";
    ApiError::conflict(text)
}

/// The error of a node that is already a member.
fn already_member_error(context: &MemberContext) -> ApiError {
    let identity = context.cluster.consensus.identity();
    let cluster = uuid::Uuid::from_bytes(identity.cluster_id);
    let text = format!(
        "this node is already node {} of cluster {cluster}. To add a host, run `konsulctl cluster join` on that host. To \
         move this node to another cluster, remove it with `konsulctl cluster remove` if its cluster has other members, \
         stop it, move its data directory away, set cluster.form = \"init\", and start it again",
        identity.node_id
    );
    ApiError::conflict(text)
}

async fn read_body(body: Upload) -> Result<JoinClusterRequest, ApiError> {
    parse_body(&upload::read(body, JOIN_LIMIT).await?)
}

fn parse_body(text: &[u8]) -> Result<JoinClusterRequest, ApiError> {
    // The error may quote the body, which contains the secret.
    if let Ok(request) = object::parse_konsul_body::<JoinClusterRequest>(text)
        && request != JoinClusterRequest::default()
    {
        return Ok(request);
    }
    Err(ApiError::bad_request(
        "join request: send {\"token\": \"konsul-join-v1.…\"}, and \"via\": [\"host:port\"] if needed",
    ))
}

fn parse_init(request: &ApiRequest<'_>) -> Result<InitOrJoin, ApiError> {
    let datacenter = request.query.all_texts(DATACENTER.name).next();
    if let Some(name) = &datacenter {
        check_name(name)
            .map_err(|why| ApiError::bad_request(format!("{name:?} cannot be the name of a datacenter: {why}")))?;
    }
    Ok(InitOrJoin::Init { datacenter })
}

fn parse_join(request: JoinClusterRequest) -> Result<InitOrJoin, ApiError> {
    if request.adds_other_node() {
        return Err(ApiError::conflict("this host is not a server; send the request to a server of the cluster"));
    }
    let token = Token::parse(&request.token).map_err(|error| ApiError::bad_request(error.to_string()))?;
    if let Some(bad) = request.via.iter().find(|via| !is_contact_address(via)) {
        return Err(ApiError::bad_request(format!("join request: `{bad}` is not a host:port, as in 10.0.0.1:8300")));
    }
    Ok(InitOrJoin::Join { token: Box::new(token), preferred_contacts: request.via })
}

/// Returns the client that chooses the cluster of this host. That takes the admin socket, because the host will trust that cluster.
fn require_administrator(host: &HostContext, request: &ApiRequest<'_>) -> Result<Requester, ApiError> {
    if !matches!(request.client, Client::AdminSocket(_)) {
        return Err(admin_only_error(host, "do this", ""));
    }
    Ok(Requester {
        actor: request.with_person(request.client.audit_name()),
        address: request.client.to_string(),
        wants_open_cluster: request.query.has(OPEN.name),
    })
}

fn to_api_error(error: InitOrJoinError) -> ApiError {
    let text = error.to_string();
    match error {
        InitOrJoinError::Starting { .. } => ApiError::conflict(text).with_reason(Some(ErrorReason::Starting)),
        InitOrJoinError::Busy { .. } | InitOrJoinError::Refused { .. } => ApiError::conflict(text),
        InitOrJoinError::Unreachable { .. } => ApiError::timed_out(text),
        InitOrJoinError::Failed { .. } => ApiError::refused_with_500(text),
        InitOrJoinError::Stopping => ApiError::no_cluster(text),
    }
}

async fn init_or_join(
    waiting: &WaitingNode,
    request: &ApiRequest<'_>,
    requested_by: Requester,
    kind: InitOrJoin,
) -> ApiResult {
    let outcome = waiting.init_or_join.request(kind, requested_by).await.map_err(to_api_error)?;
    let restarts = false;
    Ok(joined_response(request, &waiting.host, &outcome, restarts))
}

/// Describes the cluster that this host has entered. `restarts`: whether its process starts again for that.
fn joined_response(
    request: &ApiRequest<'_>,
    host: &HostContext,
    outcome: &InitOrJoinOutcome,
    restarts: bool,
) -> Response<Body> {
    let cluster_id = uuid::Uuid::from_bytes(outcome.cluster_id).to_string();
    let node_id = outcome.node_id;
    let name = host.node_name.clone();
    request.respond_json(&JoinedResponse { cluster_id, node_id, name, restarts })
}
