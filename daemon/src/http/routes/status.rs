//! `/v1/status/*`: the leader and the voters, as far as this node knows them. Never waits.

use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::body::Body;
use crate::http::route::{DC, Handler, PRETTY, Route, RouteBuilder, ready_future};
use hyper::Response;
use konsul_replication::raft;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::get("/v1/status/leader", "Read the peer address of the leader")
        .params(&[DC, PRETTY])
        .handler(Handler::OnMember(|context, request, _| ready_future(Ok(read_leader(context, request))))),
    RouteBuilder::get("/v1/status/peers", "List the peer addresses of the voters")
        .params(&[DC, PRETTY])
        .handler(Handler::OnMember(|context, request, _| ready_future(Ok(list_peers(context, request))))),
];

/// Returns the leader's peer address as `"ip:port"`, or `""`.
fn read_leader(context: &MemberContext, request: &ApiRequest<'_>) -> Response<Body> {
    let consensus = &context.cluster.consensus;
    let address = match consensus.leader() {
        // Agents choose their server by this response, so a server that is outpaced reports no leader to them.
        Some(_) if request.client.is_proxy() && raft::is_outpaced(consensus) => String::new(),
        Some(leader) => leader.info.peer_or_client_address().to_owned(),
        None => String::new(),
    };
    request.respond_json(&address)
}

/// Returns the peer addresses of the voters, also while no leader is known, as Consul does.
fn list_peers(context: &MemberContext, request: &ApiRequest<'_>) -> Response<Body> {
    let status = context.cluster.consensus.status();
    let voters = status.members.iter().filter(|member| member.is_voter);
    request.respond_json(&voters.map(|member| member.peer.info.peer_or_client_address()).collect::<Vec<_>>())
}
