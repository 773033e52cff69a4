//! Checks which members answer this node.

use super::messages::{EncodedAutopilotReport, Request};
use super::replica::Replica;
use crate::peer::{CallError, NoResponseReason, NotSentReason, PeerIdentity, Pool};
use bytes::Bytes;
use futures_util::future;
use konsul_api::error::root_cause_text;
use std::collections::BTreeMap;
use std::time::Duration;

/// Time limit for the response of a member. It is longer than one attempt to connect, whose error is more informative.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_200);

/// Returns whether each of the other members answers this node, by node id, with the reason if it does not. Asks all of them concurrently,
/// over the connections between nodes: those prove which node answers, which an address of a member's HTTP API does not.
pub(super) async fn reachability(replica: &Replica) -> BTreeMap<u64, Result<(), String>> {
    let requested = replica.other_members().into_iter().map(|peer| async move {
        // Any response suffices. This request is cheap, and every released version supports it.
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
