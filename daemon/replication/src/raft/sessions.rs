//! Renews sessions: the leader restarts their time, without an entry in the log.
//!
//! A caller first reads the session with strong consistency, which proves that no other leader had been elected when the client asked. A
//! later leader gives every session its full time again. So a renewed session lasts at least as long as its client was promised, even if the
//! clock of this leader was stopped.

use super::forward::{call_leader, retry_until_answered};
use super::messages::{RemainingTtls, Request, SessionRenewed};
use super::reads::ReadError;
use super::replica::Replica;
use konsul_state::Index;
use std::sync::Arc;
use std::time::Duration;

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
        Ok(retry_until_answered(&self.replica, || self.try_renew(session)).await?)
    }

    async fn try_renew(&self, session: [u8; 16]) -> Option<bool> {
        let Some(leader) = self.replica.claimed_leader() else { return self.renew_as_leader(session) };
        let SessionRenewed(is_there) = call_leader(&self.replica, &leader, &Request::RenewSession { session }).await?;
        Some(is_there)
    }

    /// Waits until an entry is overdue on this node, and then asks the leader for the index of the newest revocation of permissions. Such a
    /// node cannot catch up with the leader, but it can still check a renewal if it knows that revocation.
    pub async fn revocation_index_once_behind(&self) -> Index {
        loop {
            tokio::time::sleep(PROGRESS_POLL_INTERVAL).await;
            if self.replica.overdue_entry_wait().is_some()
                && let Some(leader) = self.replica.claimed_leader()
                && let Some(index) = call_leader(&self.replica, &leader, &Request::RevocationIndex).await
            {
                return index;
            }
        }
    }

    /// Returns the remaining time of each session if it is not renewed; `None` if it has no TTL or has ended meanwhile.
    pub async fn remaining_ttls(&self, sessions: &[[u8; 16]]) -> Result<Vec<Option<Duration>>, ReadError> {
        let mut all = Vec::with_capacity(sessions.len());
        for requested in sessions.chunks(SESSIONS_PER_REQUEST_MAX) {
            all.extend(retry_until_answered(&self.replica, || self.try_remaining_ttls(requested)).await?);
        }
        Ok(all)
    }

    async fn try_remaining_ttls(&self, requested: &[[u8; 16]]) -> Option<Vec<Option<Duration>>> {
        let Some(leader) = self.replica.claimed_leader() else { return self.remaining_ttls_as_leader(requested) };
        let request = Request::RemainingTtls { sessions: requested.to_vec() };
        let RemainingTtls(left) = call_leader(&self.replica, &leader, &request).await?;
        (left.len() == requested.len()).then_some(left)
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
