//! `POST /v1/cluster/{leave,remove,promote,demote}`: changes the members and the voters of the cluster, and removes agents.
//! Every node accepts these requests.

use crate::acl::without_secrets;
use crate::audit::{self, event};
use crate::cluster::identity::needs_sealing_key_of;
use crate::go_format::object::{self, FieldVisitor, Object};
use crate::http::audited::{self, AuditedOperation};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use crate::http::route::{Handler, Method, RequestBody, Route, RouteBuilder};
use konsul_api::cluster as api;
use konsul_replication::raft::{Completion, MembershipError, MembershipOp, MembershipOutcome, MembershipRequest};
use konsul_state::RemoveAgent;
use std::time::Duration;

const SEALING_KEY_WAIT: Duration = Duration::from_secs(2);

pub(crate) const ROUTES: &[Route] = &[
    route("/v1/cluster/leave", "Remove a running node from the cluster: the named one, or the answering one").handler(
        Handler::OnMember(|context, request, body| {
            Box::pin(handle_change(context, request, MembershipOp::Leave, body))
        }),
    ),
    route("/v1/cluster/remove", "Remove a member or an agent permanently, whether it runs or not").handler(
        Handler::OnMember(|context, request, body| {
            Box::pin(handle_change(context, request, MembershipOp::Remove, body))
        }),
    ),
    route("/v1/cluster/promote", "Make a learner a voter").handler(Handler::OnMember(|context, request, body| {
        Box::pin(handle_change(context, request, MembershipOp::Promote, body))
    })),
    route("/v1/cluster/demote", "Make a voter a learner").handler(Handler::OnMember(|context, request, body| {
        Box::pin(handle_change(context, request, MembershipOp::Demote, body))
    })),
];

const fn route(template: &'static str, summary: &'static str) -> RouteBuilder {
    let body = RequestBody::optional_json::<api::MembershipRequest>();
    RouteBuilder::cluster_api(Method::Post, template, summary).body(body)
}

impl Object<'_> for api::MembershipRequest {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("node", &mut self.node, "The id or name of the node. Without it, the answering node leaves.");
        list.field("force", &mut self.force, "Allow that the cluster survives fewer failures afterwards.");
    }
}

/// For a body that only names a node.
pub(crate) const NODE_BODY_LIMIT: BodyLimit =
    BodyLimit { bytes_max: 4096, error_advice: "The body consists of the name of a node." };

/// Applies `op` to the node that the body names. `Leave` defaults to this node, and `Remove` also accepts the name of an agent.
async fn handle_change(
    context: &MemberContext,
    api_request: &ApiRequest<'_>,
    op: MembershipOp,
    body: Upload,
) -> ApiResult {
    let text = upload::read(body, NODE_BODY_LIMIT).await?;
    let request: api::MembershipRequest = object::parse_konsul_body(&text).map_err(|why| {
        ApiError::bad_request(format!("membership request: {why}; send {{\"node\": \"<id or name>\"}}"))
    })?;
    let node_id_or_name = match (request.node, op) {
        (Some(node_id_or_name), _) => node_id_or_name,
        (None, MembershipOp::Leave) => context.cluster.consensus.identity().node_id.to_string(),
        (None, MembershipOp::Remove | MembershipOp::Promote | MembershipOp::Demote) => {
            return Err(ApiError::bad_request(
                "membership request: no node is specified; send {\"node\": \"<id or name>\"}",
            ));
        }
    };
    if op == MembershipOp::Remove && context.cluster.consensus.state().view()?.agent_host(&node_id_or_name)?.is_some() {
        remove_agent(context, api_request, &node_id_or_name).await?;
        return Ok(api_request.respond_json(&removed_agent_response(node_id_or_name)));
    }
    let is_in_catalog = context.cluster.consensus.state().view()?.node(&node_id_or_name)?.is_some();
    match apply_change(context, api_request, MembershipRequest { op, node_id_or_name, force: request.force }).await {
        Ok(done) => Ok(api_request.respond_json(&to_api(done))),
        // A recovery or a restore leaves the lost servers in the catalog.
        Err(MembershipError::NoSuchMember { node, members }) if is_in_catalog && op == MembershipOp::Remove => {
            let members =
                format!("{members}. The catalog still lists that host; `konsulctl nodes remove {node}` removes it");
            Err(MembershipError::NoSuchMember { node, members }.into())
        }
        Err(error) => Err(error.into()),
    }
}

/// Removes an agent. The state machine writes the row of the audit.
pub(crate) async fn remove_agent(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    name: &str,
) -> Result<(), ApiError> {
    let actor = context.audit_name(request);
    let client_address = request.client.to_string();
    let origin = audit::format_origin(&client_address, &context.host.node_name);
    let remove = RemoveAgent {
        name,
        now_ms: context.host.clock.wall().as_millis(),
        requested_by: &actor,
        client_address: &origin,
    };
    context.cluster.consensus.propose(&remove).await.map_err(ApiError::conflict_if_refused)?;
    audited::log_without_audit_row(context, request, event::AGENT_REMOVE, format!("agent {name}"));
    Ok(())
}

/// Changes the membership, and records the client in the audit.
pub(crate) async fn apply_change(
    context: &MemberContext,
    api_request: &ApiRequest<'_>,
    request: MembershipRequest,
) -> Result<MembershipOutcome, MembershipError> {
    let consensus = &context.cluster.consensus;
    // The leader logs a name that it does not know.
    let node_id_or_name = without_secrets(consensus.state().view(), &request.node_id_or_name);
    let request = MembershipRequest { node_id_or_name, ..request };
    let event_name = audit_event_name(request.op);
    let forced = if request.force { " by force" } else { "" };
    let myself = consensus.identity().node_id.to_string();
    if request.node_id_or_name == myself {
        // Recorded before the change, because a node that has left the cluster cannot write to the audit.
        let asked = AuditedOperation::begin(context, api_request, event_name, format!("node {myself} asked{forced}"));
        asked.record_result(&Ok::<(), MembershipError>(()));
    }
    let description = format!("node {}{forced}", request.node_id_or_name);
    let mut attempt = AuditedOperation::begin(context, api_request, event_name, description);
    let outcome = match check_sealing_key(context, &request).await {
        Ok(()) => consensus.membership().change_membership(request).await,
        Err(refusal) => Err(refusal),
    };
    if let Ok(outcome) = &outcome {
        attempt.set_description(format!("{} (node {}){forced}", outcome.name, outcome.id));
    }
    attempt.record_result(&outcome);
    outcome
}

/// Refuses to remove the only member that has the sealing key, unless that is forced.
async fn check_sealing_key(context: &MemberContext, request: &MembershipRequest) -> Result<(), MembershipError> {
    let removes = matches!(request.op, MembershipOp::Leave | MembershipOp::Remove);
    if !removes || request.force {
        return Ok(());
    }
    let Some(ca) = &context.cluster.certificates.ca else { return Ok(()) };
    let named = &request.node_id_or_name;
    let mut members = context.cluster.consensus.status().members.into_iter().map(|member| member.peer);
    let leaving = members.find(|peer| peer.id.to_string() == *named || peer.info.name.eq_ignore_ascii_case(named));
    let Some(leaving) = leaving else { return Ok(()) };
    if !needs_sealing_key_of(ca, leaving.id).await {
        return Ok(());
    }
    // A member that has just joined is about to fetch the key.
    tokio::time::sleep(SEALING_KEY_WAIT).await;
    if !needs_sealing_key_of(ca, leaving.id).await {
        return Ok(());
    }
    let why = format!(
        "no member other than {} has shown the sealing key, without which the cluster can neither admit hosts nor renew \
         certificates. Copy secrets/sealing.key from its data directory to another server and restart that one, or use --force",
        leaving.info.name
    );
    Err(MembershipError::Refused { why, force_helps: true })
}

fn audit_event_name(op: MembershipOp) -> &'static str {
    match op {
        MembershipOp::Leave => event::MEMBER_LEAVE,
        MembershipOp::Remove => event::MEMBER_REMOVE,
        MembershipOp::Promote => event::MEMBER_PROMOTE,
        MembershipOp::Demote => event::MEMBER_DEMOTE,
    }
}

/// Returns the response after the removal of an agent.
pub(crate) fn removed_agent_response(name: String) -> api::MembershipResponse {
    to_api(MembershipOutcome { id: 0, name, completion: Completion::Now, voter_count: 0, failure_tolerance: 0 })
}

fn to_api(outcome: MembershipOutcome) -> api::MembershipResponse {
    let MembershipOutcome { id, name, completion, voter_count, failure_tolerance } = outcome;
    let (already, pending) = match completion {
        Completion::Now => (false, None),
        Completion::Already => (true, None),
        Completion::Later(why) => (false, Some(why)),
    };
    api::MembershipResponse {
        id,
        name,
        done: pending.is_none(),
        already,
        pending,
        voters: voter_count,
        failure_tolerance,
    }
}
