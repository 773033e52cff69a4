//! The expiry times of sessions, which the leader keeps.
//!
//! A session lasts for twice its TTL after its creation or last renewal. So a client that renews it once per TTL has the same time again as
//! a reserve for a slow network. Renewals are not written to the log. So a new leader knows of none, and gives every session its full time
//! again. Time in which no client could renew does not count, because the [`LeaderClock`] stands still then.
//!
//! There is one ordered queue and no timer. A renewal only changes the expiry time of the session. Its position in the queue is updated
//! when that position is reached.

use crate::clock::Timestamp;
use crate::clock::leader::LeaderClock;
use crate::metrics::SessionMetrics;
use konsul_api::sync::lock;
use konsul_state::{SessionChange, StateError, View};
use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

type SessionId = [u8; 16];

/// The interval after which the end of an expired session is proposed again, if the session still exists.
const EXPIRY_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The expiry times of all sessions. Only a leader keeps them.
#[derive(Debug)]
pub struct SessionExpiryTracker {
    /// Read by the apply thread without the lock.
    is_tracking: AtomicBool,
    term_sessions: Mutex<Option<TermSessions>>,
}

/// The data that a leader keeps.
#[derive(Debug)]
struct TermSessions {
    clock: LeaderClock,
    /// Whether every session that existed at the beginning of the term is in the queue.
    has_all_sessions: bool,
    queue: SessionExpiryQueue,
    metrics: SessionMetrics,
}

impl SessionExpiryTracker {
    pub(super) fn start() -> SessionExpiryTracker {
        SessionExpiryTracker { is_tracking: AtomicBool::new(false), term_sessions: Mutex::new(None) }
    }

    /// Gives every session its full time, at the beginning of a term that this node leads.
    pub fn track_term(
        &self,
        clock: LeaderClock,
        metrics: &SessionMetrics,
        view: impl FnOnce() -> Result<View, StateError>,
    ) -> Result<(), StateError> {
        *self.term_sessions() = Some(TermSessions {
            clock,
            has_all_sessions: false,
            queue: SessionExpiryQueue::default(),
            metrics: metrics.clone(),
        });
        // From here on the apply thread reports created and ended sessions. The view contains what it applied before.
        self.is_tracking.store(true, Ordering::SeqCst);
        let view = view()?;
        let mut found = Vec::new();
        for session in view.sessions_after(None)? {
            let session = session?.value;
            found.push((session.id, session.ttl_ms));
        }
        if let Some(sessions) = self.term_sessions().as_mut() {
            let now = sessions.clock.now();
            found.into_iter().for_each(|(id, ttl_ms)| sessions.queue.add(id, ttl_ms, now));
            sessions.has_all_sessions = true;
        }
        Ok(())
    }

    /// Discards the times, because the term has ended.
    pub fn clear(&self) {
        self.is_tracking.store(false, Ordering::SeqCst);
        *self.term_sessions() = None;
    }

    /// Adds and removes sessions. Only the apply thread calls this.
    pub(super) fn apply_changes(&self, changes: &[SessionChange]) {
        if changes.is_empty() || !self.is_tracking.load(Ordering::SeqCst) {
            return;
        }
        let mut sessions = self.term_sessions();
        let Some(sessions) = sessions.as_mut() else { return };
        let now = sessions.clock.now();
        for change in changes {
            match *change {
                SessionChange::Created { id, ttl_ms } => sessions.queue.add(id, ttl_ms, now),
                SessionChange::Ended { id, why } => {
                    sessions.queue.remove(id);
                    sessions.metrics.count_session_end(why);
                }
            }
        }
    }

    /// Restarts the time of a session. Returns whether a session with this id and a TTL exists, or `None` if this node does not know.
    pub fn renew(&self, id: SessionId) -> Option<bool> {
        let mut sessions = self.term_sessions();
        let sessions = sessions.as_mut().filter(|sessions| sessions.has_all_sessions)?;
        Some(sessions.queue.renew(id, sessions.clock.now()))
    }

    /// Returns the remaining time of each of these sessions if it is not renewed. An inner `None` means that the session has no TTL or has
    /// ended.
    pub fn remaining_ttls(&self, ids: &[SessionId]) -> Option<Vec<Option<Duration>>> {
        let sessions = self.term_sessions();
        let sessions = sessions.as_ref().filter(|sessions| sessions.has_all_sessions)?;
        let now = sessions.clock.now();
        Some(ids.iter().map(|id| sessions.queue.remaining_ttl(*id, now)).collect())
    }

    /// Returns up to `sessions_max` expired sessions. From then on they cannot be renewed.
    pub fn take_expired(&self, sessions_max: usize) -> Vec<SessionId> {
        let mut sessions = self.term_sessions();
        let sessions = sessions.as_mut().filter(|sessions| sessions.has_all_sessions);
        sessions.map(|sessions| sessions.queue.take_expired(sessions.clock.now(), sessions_max)).unwrap_or_default()
    }

    /// Removes sessions that have ended or did not exist.
    pub fn remove_ended(&self, ids: &[SessionId]) {
        if let Some(sessions) = self.term_sessions().as_mut() {
            ids.iter().for_each(|id| sessions.queue.remove(*id));
        }
    }

    /// Returns the time until the next session may expire, or `None` if there is none.
    pub fn time_to_next_expiry(&self) -> Option<Duration> {
        self.term_sessions().as_ref().and_then(|sessions| sessions.queue.time_to_next_expiry(sessions.clock.now()))
    }

    fn term_sessions(&self) -> MutexGuard<'_, Option<TermSessions>> {
        lock(&self.term_sessions)
    }
}

/// Sessions ordered by expiry time.
#[derive(Debug, Default)]
pub struct SessionExpiryQueue {
    expiries: HashMap<SessionId, Expiry>,
    by_expiry: BTreeSet<(Timestamp, SessionId)>,
}

#[derive(Debug, Clone, Copy)]
struct Expiry {
    /// The duration of the session without a renewal.
    lifetime: Duration,
    expires_at: Timestamp,
    /// The session's position in the order, which is never after its end.
    sort_key: Timestamp,
    /// Whether the end of the session was proposed.
    is_end_proposed: bool,
}

impl SessionExpiryQueue {
    /// Adds a session. A session that is in the queue already keeps its time.
    pub fn add(&mut self, id: SessionId, ttl_ms: u64, now: Timestamp) {
        if ttl_ms == 0 || self.expiries.contains_key(&id) {
            return;
        }
        let lifetime = Duration::from_millis(ttl_ms.saturating_mul(2));
        let expires_at = now.plus(lifetime);
        self.expiries.insert(id, Expiry { lifetime, expires_at, sort_key: expires_at, is_end_proposed: false });
        self.by_expiry.insert((expires_at, id));
    }

    /// Removes a session that has ended.
    pub fn remove(&mut self, id: SessionId) {
        if let Some(expiry) = self.expiries.remove(&id) {
            self.by_expiry.remove(&(expiry.sort_key, id));
        }
    }

    /// Restarts the time of a session. Returns whether the session exists and can still be renewed.
    pub fn renew(&mut self, id: SessionId, now: Timestamp) -> bool {
        let Some(expiry) = self.expiries.get_mut(&id).filter(|expiry| !expiry.is_end_proposed) else { return false };
        expiry.expires_at = expiry.expires_at.max(now.plus(expiry.lifetime));
        true
    }

    fn remaining_ttl(&self, id: SessionId, now: Timestamp) -> Option<Duration> {
        self.expiries.get(&id).map(|expiry| expiry.expires_at.since(now))
    }

    /// Returns up to `sessions_max` expired sessions. From then on they cannot be renewed. They stay in the queue, and are returned again
    /// after `EXPIRY_RETRY_INTERVAL` unless they were removed.
    pub fn take_expired(&mut self, now: Timestamp, sessions_max: usize) -> Vec<SessionId> {
        debug_assert_eq!(self.expiries.len(), self.by_expiry.len(), "each session has one position in the order");
        let mut expired = Vec::new();
        while expired.len() < sessions_max
            && let Some((sort_key, id)) = self.by_expiry.first().copied().filter(|(sort_key, _)| *sort_key <= now)
        {
            self.by_expiry.remove(&(sort_key, id));
            let Some(expiry) = self.expiries.get_mut(&id) else { continue };
            if expiry.expires_at <= now {
                expiry.is_end_proposed = true;
                expiry.sort_key = now.plus(EXPIRY_RETRY_INTERVAL);
                expired.push(id);
            } else {
                // The session was renewed, which does not update its position in the order.
                expiry.sort_key = expiry.expires_at;
            }
            self.by_expiry.insert((expiry.sort_key, id));
        }
        expired
    }

    fn time_to_next_expiry(&self, now: Timestamp) -> Option<Duration> {
        self.by_expiry.first().map(|(sort_key, _)| sort_key.since(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SESSION_A: SessionId = [0xa; 16];
    const SESSION_B: SessionId = [0xb; 16];

    fn at_second(seconds: u64) -> Timestamp {
        Timestamp::from_start(Duration::from_secs(seconds))
    }

    /// Returns a queue in which A lasts until 20 s and B until 40 s.
    fn queue() -> SessionExpiryQueue {
        let mut queue = SessionExpiryQueue::default();
        queue.add(SESSION_A, 10_000, at_second(0));
        queue.add(SESSION_B, 20_000, at_second(0));
        queue.add([0xc; 16], 0, at_second(0));
        queue
    }

    #[test]
    fn a_session_ends_at_twice_its_ttl_after_its_last_renewal() {
        let mut queue = queue();
        assert!(queue.take_expired(at_second(19), 9).is_empty());
        assert!(queue.renew(SESSION_A, at_second(19)), "it can be renewed until it ends");
        assert!(queue.take_expired(at_second(38), 9).is_empty());
        assert_eq!(queue.time_to_next_expiry(at_second(38)), Some(Duration::from_secs(1)));
        assert_eq!(queue.take_expired(at_second(39), 9), [SESSION_A]);
        assert_eq!(queue.take_expired(at_second(40), 9), [SESSION_B]);
    }

    #[test]
    fn an_expired_session_cannot_be_renewed_and_its_removal_is_proposed_until_it_is_gone() {
        let mut queue = queue();
        assert_eq!(queue.take_expired(at_second(20), 9), [SESSION_A]);
        assert!(!queue.renew(SESSION_A, at_second(20)));
        assert!(queue.take_expired(at_second(24), 9).is_empty());
        assert_eq!(queue.take_expired(at_second(25), 9), [SESSION_A]);
        queue.remove(SESSION_A);
        assert!(queue.take_expired(at_second(39), 9).is_empty());
        assert_eq!((queue.expiries.len(), queue.by_expiry.len()), (1, 1));
    }

    #[test]
    fn no_expiry_data_remains_after_250000_sessions_are_renewed_and_end() {
        let mut queue = SessionExpiryQueue::default();
        let id = |n: u32| {
            let mut id = [0; 16];
            id[..4].copy_from_slice(&n.wrapping_mul(0x9e37_79b9).to_le_bytes());
            id
        };
        const SESSIONS: u32 = 250_000;
        (0..SESSIONS).for_each(|n| queue.add(id(n), 10_000, at_second(0)));
        for round in 1..=4 {
            assert!((0..SESSIONS).all(|n| queue.renew(id(n), at_second(round * 10))));
            assert!(queue.take_expired(at_second(round * 10), usize::MAX).is_empty());
            assert_eq!(queue.by_expiry.len(), queue.expiries.len(), "one place each");
        }
        let mut ended = 0;
        while let batch = queue.take_expired(at_second(60), 512)
            && !batch.is_empty()
        {
            ended += batch.len();
            batch.into_iter().for_each(|id| queue.remove(id));
        }
        assert_eq!((ended, queue.expiries.len(), queue.by_expiry.len()), (usize::try_from(SESSIONS).unwrap(), 0, 0));
    }
}
