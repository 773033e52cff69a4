//! Probes the connection on which a follower forwards the requests of its clients. Entries and heartbeats arrive on other connections, which
//! the leader opens, so they prove nothing about it.
//!
//! The follower asks twice a second, and allows 2.5 s for the response, as for a forwarded read. After 5 s of failures
//! it is not ready, and counts as outpaced. After a failure it pads its probes to 10 KiB, so that a wrong MTU stays a
//! fault until it is corrected.

use super::super::forward::FORWARD_TIMEOUT;
use super::super::messages::{LocalFault, Request};
use super::super::reachability::{padded_probe, unreachable_reason};
use super::super::replica::{LEADER_PATH, LEADER_PATH_FAILURE_TIME, Peer, Replica};
use crate::clock::ticks::next_tick;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// Probes each leader in turn until the node stops. The fault is cleared when the leader changes or is lost: a new leader has another path,
/// and a node without a leader is not ready anyway.
pub(super) async fn watch_path_to_leader(replica: Arc<Replica>) {
    let rounds = async {
        loop {
            next_tick(PROBE_INTERVAL).await;
            if let Some(leader) = other_leader(&replica) {
                probe_while_leading(&replica, &leader).await;
                report(&replica, &leader, None);
            }
        }
    };
    replica.tasks.stop.run_until_cancelled(rounds).await;
}

/// Probes this leader for as long as it leads. Reports a fault once the probes have failed for [`LEADER_PATH_FAILURE_TIME`] in a row.
async fn probe_while_leading(replica: &Replica, leader: &Peer) {
    let mut failed_for = Duration::ZERO;
    while other_leader(replica).is_some_and(|now| now.id == leader.id) {
        let began = Instant::now();
        let pause = next_tick(PROBE_INTERVAL);
        let is_padded = !failed_for.is_zero();
        let failure = tokio::select! {
            response = probe(replica, leader, is_padded) => response.err(),
            () = replica.leadership.until_leader_changes(leader.id) => return,
        };
        let took = began.elapsed().clamp(PROBE_INTERVAL, FORWARD_TIMEOUT);
        failed_for = if failure.is_some() { failed_for + took } else { Duration::ZERO };
        let lasting_failure = if failed_for >= LEADER_PATH_FAILURE_TIME { failure } else { None };
        report(replica, leader, lasting_failure);
        pause.await;
    }
}

fn other_leader(replica: &Replica) -> Option<Peer> {
    replica.leader().filter(|leader| leader.id != replica.identity.node_id)
}

/// Any response suffices. Probes are padded after a failure, so that a wrong MTU stays a fault.
async fn probe(replica: &Replica, leader: &Peer, is_padded: bool) -> Result<(), String> {
    let request = if is_padded { padded_probe() } else { Bytes::from(Request::ProcessRunId.encode()) };
    let response = replica.pool.call(leader.id, &leader.info, request, FORWARD_TIMEOUT).await;
    response.map(drop).map_err(|error| unreachable_reason(&error, FORWARD_TIMEOUT))
}

/// Sets the fault, or clears it if there is no `failure`. Logs only a change.
fn report(replica: &Replica, leader: &Peer, failure: Option<String>) {
    let name = &leader.info.name;
    let fault = failure.as_ref().map(|why| LocalFault {
        text: format!("cannot send requests to the leader {name}"),
        cause: format!("{why}; check firewalls, name resolution and the MTU toward {}", leader.info.peer_address),
        prevents_serving: true,
    });
    let has_changed = replica.participation.local_faults.set(LEADER_PATH, fault);
    if !has_changed {
        return;
    }
    match failure {
        Some(why) => tracing::warn!(leader = name, why, "the requests of this node do not reach the leader"),
        None => tracing::info!(leader = name, "the fault on the path to the leader has ended"),
    }
}
