//! Renews sessions: the leader restarts their time, without an entry in the log.
//!
//! Only a leader with a valid lease answers. Another leader is elected after the lease at the earliest, and gives every session its full
//! time again. So a renewed session lasts at least as long as its client was promised.

use super::messages::{RemainingTtls, Request, SessionRenewed};
use super::reads::ReadError;
use super::replica::{RETRY_BACKOFF_MIN, Replica};
use konsul_api::time::millis;
use konsul_state::Index;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Upper bound of the sessions in one request for remaining times.
const SESSIONS_PER_REQUEST_MAX: usize = 4_096;
/// Interval at which a renewal that waits for entries checks the progress of this node.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Renews sessions, and returns their remaining times. Cheap to clone.
#[derive(Clone)]
pub struct SessionRenewer {
    pub(super) replica: Arc<Replica>,
}

impl SessionRenewer {
    /// Restarts the time of a session that has a TTL, on the node that leads. Returns whether the session exists. Without a leader, it
    /// waits as long as `raft.hold` allows.
    pub async fn renew(&self, session: [u8; 16]) -> Result<bool, ReadError> {
        let mut election_grace = LeaderWait::new();
        loop {
            let response = match self.replica.claimed_leader() {
                None => self.renew_as_leader(session),
                Some(leader) => {
                    let request = Request::RenewSession { session };
                    let response = self.replica.call(&leader, &request, self.replica.settings.lease * 2).await;
                    response.ok().map(|SessionRenewed(is_there)| is_there)
                }
            };
            match response {
                Some(is_there) => return Ok(is_there),
                None => election_grace.back_off(&self.replica).await?,
            }
        }
    }

    /// Waits until an entry is overdue on this node, and then asks the leader for the index of the newest revocation of permissions. Such a
    /// node cannot catch up with the leader, but it can still check a renewal if it knows that revocation.
    pub async fn revocation_index_once_behind(&self) -> Index {
        loop {
            tokio::time::sleep(PROGRESS_POLL_INTERVAL).await;
            if self.replica.overdue_entry_wait().is_some()
                && let Some(leader) = self.replica.claimed_leader()
                && let Ok(index) =
                    self.replica.call(&leader, &Request::RevocationIndex, self.replica.settings.lease * 2).await
            {
                return index;
            }
        }
    }

    /// Returns the remaining time of each session if it is not renewed; `None` if it has no TTL or has ended meanwhile.
    pub async fn remaining_ttls(&self, sessions: &[[u8; 16]]) -> Result<Vec<Option<Duration>>, ReadError> {
        let mut all = Vec::with_capacity(sessions.len());
        for requested in sessions.chunks(SESSIONS_PER_REQUEST_MAX) {
            all.extend(self.remaining_ttls_of_chunk(requested).await?);
        }
        Ok(all)
    }

    async fn remaining_ttls_of_chunk(&self, requested: &[[u8; 16]]) -> Result<Vec<Option<Duration>>, ReadError> {
        let mut election_grace = LeaderWait::new();
        loop {
            let response = match self.replica.claimed_leader() {
                None => self.remaining_ttls_as_leader(requested),
                Some(leader) => {
                    let request = Request::RemainingTtls { sessions: requested.to_vec() };
                    let response = self.replica.call(&leader, &request, self.replica.settings.lease * 2).await;
                    response.ok().map(|RemainingTtls(left)| left).filter(|left| left.len() == requested.len())
                }
            };
            match response {
                Some(left) => return Ok(left),
                None => election_grace.back_off(&self.replica).await?,
            }
        }
    }

    /// Renews a session as the leader. Returns `None` if this node does not lead, or is not certain of it.
    pub(super) fn renew_as_leader(&self, session: [u8; 16]) -> Option<bool> {
        if !self.can_respond_as_leader() {
            return None;
        }
        self.replica.state().session_expiry().renew(session)
    }

    /// Returns the remaining times as the leader, or `None` as above.
    pub(super) fn remaining_ttls_as_leader(&self, sessions: &[[u8; 16]]) -> Option<Vec<Option<Duration>>> {
        if !self.can_respond_as_leader() {
            return None;
        }
        self.replica.state().session_expiry().remaining_ttls(sessions)
    }

    fn can_respond_as_leader(&self) -> bool {
        self.replica.leadership.has_lease() && !self.replica.is_fenced()
    }
}

/// The time spent waiting for a leader that answers.
struct LeaderWait {
    started: Instant,
    backoff: Duration,
}

impl LeaderWait {
    fn new() -> LeaderWait {
        LeaderWait { started: Instant::now(), backoff: RETRY_BACKOFF_MIN }
    }

    /// Waits before the next attempt, or returns an error if the time is used up.
    async fn back_off(&mut self, replica: &Replica) -> Result<(), ReadError> {
        let waited = self.started.elapsed();
        if waited >= replica.leader_wait_max() {
            return Err(ReadError::NoLeader { waited_ms: millis(waited) });
        }
        replica.leadership.back_off(&mut self.backoff).await;
        Ok(())
    }
}
