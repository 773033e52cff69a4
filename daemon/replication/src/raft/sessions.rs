//! Renews sessions: the leader restarts their time, without an entry in the log.
//!
//! Only a leader with a valid lease answers. Another leader is elected after the lease at the earliest, and gives every session its full
//! time again. So a renewed session lasts at least as long as its client was promised.

use super::messages::{Request, SessionRenewed, SessionTimes};
use super::reads::ReadError;
use super::replica::{PAUSE, Replica};
use konsul_api::time::millis;
use konsul_state::Index;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Upper bound of the sessions in one request for remaining times.
const ASKED_MAX: usize = 4_096;
/// Interval at which a renewal that waits for entries checks the progress of this node.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Renews sessions, and returns their remaining times. Cheap to clone.
#[derive(Clone)]
pub struct SessionRenewal {
    pub(super) replica: Arc<Replica>,
}

impl SessionRenewal {
    /// Restarts the time of a session that has a TTL, on the node that leads. Returns whether the session exists. Without a leader, it
    /// waits as long as `raft.hold` allows.
    pub async fn renew(&self, session: [u8; 16]) -> Result<bool, ReadError> {
        let mut patience = LeaderWait::new();
        loop {
            let answer = match self.replica.claimed_leader() {
                None => self.renew_here(session),
                Some(leader) => {
                    let request = Request::RenewSession { session };
                    let answer = self.replica.ask(&leader, &request, self.replica.settings.lease * 2).await;
                    answer.ok().map(|SessionRenewed(is_there)| is_there)
                }
            };
            match answer {
                Some(is_there) => return Ok(is_there),
                None => patience.pause(&self.replica).await?,
            }
        }
    }

    /// Waits until an entry is overdue on this node, and then asks the leader for the index of the newest revocation of permissions. Such a
    /// node cannot catch up with the leader, but it can still check a renewal if it knows that revocation.
    pub async fn rights_taken_if_behind(&self) -> Index {
        loop {
            tokio::time::sleep(PROGRESS_POLL_INTERVAL).await;
            if self.replica.overdue_entry().is_some()
                && let Some(leader) = self.replica.claimed_leader()
                && let Ok(index) =
                    self.replica.ask(&leader, &Request::RightsTaken, self.replica.settings.lease * 2).await
            {
                return index;
            }
        }
    }

    /// Returns the remaining time of each session if it is not renewed; `None` if it has no TTL or has ended meanwhile.
    pub async fn left(&self, sessions: &[[u8; 16]]) -> Result<Vec<Option<Duration>>, ReadError> {
        let mut all = Vec::with_capacity(sessions.len());
        for asked in sessions.chunks(ASKED_MAX) {
            all.extend(self.left_of(asked).await?);
        }
        Ok(all)
    }

    async fn left_of(&self, asked: &[[u8; 16]]) -> Result<Vec<Option<Duration>>, ReadError> {
        let mut patience = LeaderWait::new();
        loop {
            let answer = match self.replica.claimed_leader() {
                None => self.left_here(asked),
                Some(leader) => {
                    let request = Request::SessionTimes { sessions: asked.to_vec() };
                    let answer = self.replica.ask(&leader, &request, self.replica.settings.lease * 2).await;
                    answer.ok().map(|SessionTimes(left)| left).filter(|left| left.len() == asked.len())
                }
            };
            match answer {
                Some(left) => return Ok(left),
                None => patience.pause(&self.replica).await?,
            }
        }
    }

    /// Renews a session as the leader. Returns `None` if this node does not lead, or is not certain of it.
    pub(super) fn renew_here(&self, session: [u8; 16]) -> Option<bool> {
        if !self.answers() {
            return None;
        }
        self.replica.state().session_times().renew(session)
    }

    /// Returns the remaining times as the leader, or `None` as above.
    pub(super) fn left_here(&self, sessions: &[[u8; 16]]) -> Option<Vec<Option<Duration>>> {
        if !self.answers() {
            return None;
        }
        self.replica.state().session_times().left(sessions)
    }

    fn answers(&self) -> bool {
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
        LeaderWait { started: Instant::now(), backoff: PAUSE }
    }

    /// Waits before the next attempt, or returns an error if the time is used up.
    async fn pause(&mut self, replica: &Replica) -> Result<(), ReadError> {
        let waited = self.started.elapsed();
        if waited >= replica.hold() {
            return Err(ReadError::NoLeader { waited_ms: millis(waited) });
        }
        replica.leadership.pause(&mut self.backoff).await;
        Ok(())
    }
}
