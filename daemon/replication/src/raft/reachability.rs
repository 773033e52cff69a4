//! Checks which members answer this node, and asks them whether they reach each other.

use super::messages::{EncodedAutopilotReport, IsReached, PeerRefusal, PeerResult, Request};
use super::replica::{CallFailed, Peer, Replica};
use crate::peer::{CallError, NoResponseReason, NotSentReason, PeerIdentity, Pool};
use crate::raft_types::NodeInfo;
use crate::storage::NETWORK_TIME_MAX;
use bytes::Bytes;
use futures_util::future;
use konsul_api::error::root_cause_text;
use std::collections::BTreeMap;
use std::time::Duration;

/// Time limit for the response of a member. It is longer than one attempt to connect, whose error is more informative.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_200);
/// Time limit for a handshake and a request, apart from distance. The shared connection of the member that waits for the result would be
/// replaced after 2 s.
const NEW_CONNECTION_TIMEOUT: Duration = Duration::from_millis(1_500);
/// More than one jumbo frame. Small probes would pass a wrong MTU until the next large write.
const PADDED_PROBE_BYTES: usize = 10 << 10;

/// Returns whether each of the other members answers this node, by node id, with the reason if it does not. Asks all of them concurrently,
/// over the connections between nodes: those prove which node answers, which an address of a member's HTTP API does not.
pub(super) async fn reachability(replica: &Replica) -> BTreeMap<u64, Result<(), String>> {
    let requested = replica.other_members().into_iter().map(|peer| async move {
        // Any response suffices. This request is cheap.
        let request = Bytes::from(Request::AutopilotReport.encode());
        let response = replica.pool.call(peer.id, &peer.info, request, PROBE_TIMEOUT).await;
        (peer.id, response.map(drop).map_err(|error| unreachable_reason(&error, PROBE_TIMEOUT)))
    });
    future::join_all(requested).await.into_iter().collect()
}

/// Returns the name of the member that answers as the leader while this node hears none. Only a leader has a report of autopilot.
pub(super) async fn find_unheard_leader(replica: &Replica) -> Option<String> {
    if replica.leader().is_some() {
        return None;
    }
    let requests = replica.other_members().into_iter().map(async |peer| {
        let report = replica.call::<EncodedAutopilotReport>(&peer, &Request::AutopilotReport, PROBE_TIMEOUT).await;
        report.is_ok().then_some(peer.info.name)
    });
    future::join_all(requests).await.into_iter().flatten().next()
}

/// Returns a request that needs several packets, and that a member answers from memory.
pub(super) fn padded_probe() -> Bytes {
    let mut request = Request::ProcessRunId.encode();
    request.resize(PADDED_PROBE_BYTES, 0);
    Bytes::from(request)
}

/// Asks a member to probe another one over a new connection. A firewall may still pass the established ones, but a new leader needs new ones.
pub(super) async fn probe_via(replica: &Replica, from: &Peer, to: u64) -> Result<bool, CallFailed> {
    // The member uses its own estimate of the distance. That of this node is only as new as its last connections.
    let limit = NEW_CONNECTION_TIMEOUT + NETWORK_TIME_MAX + replica.settings.lease + network_time(replica);
    replica.call(from, &Request::ProbeMember { id: to }, limit).await.map(|IsReached(is_reached)| is_reached)
}

/// Handles that request.
pub(super) async fn probe_for_peer(replica: &Replica, id: u64) -> PeerResult<IsReached> {
    let peer = replica.peer(id).ok_or_else(|| PeerRefusal::UnreadableRequest(format!("there is no member {id}")))?;
    Ok(IsReached(reaches_on_new_connection(replica, peer).await))
}

/// Returns whether a member answers a padded probe of this node over a new connection.
pub(super) async fn reaches_on_new_connection(replica: &Replica, peer: Peer) -> bool {
    let limit = NEW_CONNECTION_TIMEOUT + network_time(replica);
    responds_on_new_connection(replica, peer, padded_probe(), limit).await
}

/// Sends a request to the present address of a member, over a connection of its own.
pub(super) async fn responds_on_new_connection(replica: &Replica, peer: Peer, request: Bytes, limit: Duration) -> bool {
    let info = NodeInfo { peer_address: replica.pool.address_of(peer.id, &peer.info), ..peer.info };
    replica.pool.call_on_new_connection(peer.id, &info, request, limit).await.is_ok()
}

fn network_time(replica: &Replica) -> Duration {
    replica.storage.log.election_grace().network_time_per_step()
}

/// Returns what the member at this address says about itself in a handshake. The caller needs no running consensus, and the member
/// changes nothing.
pub async fn probe_member(pool: &Pool, address: &str, limit: Duration) -> Result<PeerIdentity, CallError> {
    let (peer, _report) = pool.call_address(address, Bytes::from(Request::AutopilotReport.encode()), limit).await?;
    Ok(peer)
}

/// Returns only the innermost cause, without the error number of the operating system. The users who read it know which node is meant.
pub(super) fn unreachable_reason(error: &CallError, limit: Duration) -> String {
    match error {
        CallError::NotSent { reason: NotSentReason::TimedOut { .. }, .. }
        | CallError::NoResponse { reason: NoResponseReason::TimedOut { .. }, .. } => {
            format!("no response within {} ms", limit.as_millis())
        }
        CallError::NotSent { .. } | CallError::NoResponse { .. } => {
            let text = root_cause_text(error);
            text.split_once(" (os error ").map_or_else(|| text.clone(), |(words, _)| words.to_lowercase())
        }
    }
}
