//! Sends the reads and session renewals of clients to the leader, and repeats them until one answers.

use super::messages::{PeerResponse, Request};
use super::replica::{Peer, RETRY_BACKOFF_MIN, Replica};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Time limit for a request to the leader, which may queue behind large writes. The probe of this connection has the same limit, so a delay
/// that fails requests is also reported. It exceeds the time after which a silent connection is replaced, so the next attempt uses a new one.
pub(super) const FORWARD_TIMEOUT: Duration = Duration::from_millis(2_500);

/// No leader has answered for this time.
#[derive(Debug, Clone, Copy)]
pub(super) struct NoLeaderFor(pub(super) Duration);

/// The leader itself may need a lease to confirm its leadership, which is long with the timing `wan`.
fn attempt_timeout(replica: &Replica) -> Duration {
    FORWARD_TIMEOUT.max(replica.settings.lease * 2)
}

/// Sends a request that may be repeated. Returns `None` if it fails, and as soon as this node follows another leader.
pub(super) async fn call_leader<A: PeerResponse>(replica: &Replica, leader: &Peer, request: &Request<'_>) -> Option<A> {
    tokio::select! {
        biased;
        response = replica.call(leader, request, attempt_timeout(replica)) => response.ok(),
        () = replica.leadership.until_leader_changes(leader.id) => None,
    }
}

/// Repeats an attempt until it has a result, for as long as `raft.hold` allows. There is always time for one attempt. A draining node
/// without a leader gives up after a failed attempt.
pub(super) async fn retry_until_answered<T, F: Future<Output = Option<T>>>(
    replica: &Replica,
    mut attempt: impl FnMut() -> F,
) -> Result<T, NoLeaderFor> {
    let started = Instant::now();
    let deadline = started + replica.settings.leader_wait.max(attempt_timeout(replica));
    let mut backoff = RETRY_BACKOFF_MIN;
    loop {
        if let Ok(Some(result)) = timeout_at(deadline, attempt()).await {
            return Ok(result);
        }
        let waited = started.elapsed();
        if waited >= replica.leader_wait_max() {
            return Err(NoLeaderFor(waited));
        }
        replica.leadership.back_off(&mut backoff).await;
    }
}
