//! The consistency gate, which decides when a read is allowed.
//!
//! Waiting readers share requests: one round, which asks a quorum or the leader, answers every reader that arrived before it began. A later
//! reader joins the next round, so no reader receives an index older than its request.

mod confirm;

use super::batch_window::BatchWindow;
use super::consistency::Consistency;
use super::messages::Request;
use super::replica::{RETRY_BACKOFF_MIN, Replica};
use crate::raft_types::LeaderId;
use crate::telemetry::trace;
use confirm::confirm;
use konsul_api::sync::lock;
use konsul_api::time::millis;
use konsul_state::{Index, StateError, View};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Interval at which a read that waits for entries checks whether this node can store them.
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A round does not wait for more readers than this. They share its cost well, and a larger round would save little.
const AWAITED_MAX: usize = 32;

/// Proves that the gate allowed a read. Only this module creates permits.
#[derive(Debug)]
pub struct ReadPermit {
    _gate: (),
}

/// The reason why a read is not allowed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// For this long, no leader was found, or the leader had no quorum.
    #[error("no cluster leader for {waited_ms} ms")]
    NoLeader { waited_ms: u64 },
    /// This node did not catch up with the leader in time.
    #[error("this node is at index {applied}, the read needs {needed}; waited {waited_ms} ms")]
    Behind { applied: u64, needed: u64, waited_ms: u64 },
    /// This node cannot store the entries that the read needs.
    #[error("this node lacks entries that the read needs, and cannot store them: {why}")]
    Full { why: String },
    /// Other servers have a clearly newer state, so an agent does not wait for this one.
    #[error("this node does not keep up with the cluster; send the request to another one")]
    Outpaced,
    /// This node was away for so long that its leader replaces its state. Since then, clients may have lost permissions.
    #[error(
        "this node was away for long and receives the current state from its leader; send the request to another one"
    )]
    Outdated,
    /// The state could not be read.
    #[error("read the state")]
    State {
        #[source]
        source: StateError,
    },
    /// This node is stopping.
    #[error("this node is stopping; send the request to another one")]
    Stopping,
    /// The state of this node differs from that of the other members.
    #[error("this node is fenced: {why}; send the request to another one")]
    Fenced { why: String },
}

/// Readers that wait for the next round of one kind.
#[derive(Debug, Default)]
struct Rounds {
    state: Mutex<RoundState>,
    window: BatchWindow,
}

#[derive(Debug, Default)]
struct RoundState {
    running: bool,
    waiting: Vec<oneshot::Sender<Option<Index>>>,
}

impl Rounds {
    /// Joins the next round. Returns `true` if the caller has to start it.
    fn join(&self) -> (oneshot::Receiver<Option<Index>>, bool) {
        let (tell, reported) = oneshot::channel();
        let mut state = lock(&self.state);
        state.waiting.push(tell);
        self.window.record_waiting(state.waiting.len());
        let start = !state.running;
        state.running = true;
        (reported, start)
    }

    fn waiting(&self) -> usize {
        lock(&self.state).waiting.len()
    }

    /// Returns the readers of the round that begins now. `None` ends the rounds.
    fn next(&self) -> Option<Vec<oneshot::Sender<Option<Index>>>> {
        let mut state = lock(&self.state);
        state.running = !state.waiting.is_empty();
        state.running.then(|| std::mem::take(&mut state.waiting))
    }
}

/// Decides whether a read is allowed, and when. Cheap to clone.
#[derive(Clone)]
pub(super) struct ReadGate {
    replica: Arc<Replica>,
    rounds: Arc<SharedRounds>,
}

/// The rounds that readers share, by the kind of request.
#[derive(Default)]
struct SharedRounds {
    leader: Rounds,
    strong: Rounds,
}

impl ReadGate {
    pub(super) fn new(replica: Arc<Replica>) -> ReadGate {
        ReadGate { replica, rounds: Arc::default() }
    }

    /// Returns a permit to read. Waits until this node may answer with this consistency. Without a leader, it waits as long as `raft.hold`
    /// allows.
    pub(super) async fn permit(&self, consistency: Consistency) -> Result<ReadPermit, ReadError> {
        let reads = &self.replica.metrics.raft.reads;
        match consistency {
            Consistency::Stale => reads.stale.inc(),
            Consistency::Leader => reads.leader.inc(),
            Consistency::Strong => reads.strong.inc(),
        };
        trace::set_attribute("konsul.consistency", consistency.word());
        self.check_unfenced()?;
        if consistency == Consistency::Stale {
            self.replica.watches().until_acked_applied().await;
            return self.check_not_outdated().map(|()| ReadPermit { _gate: () });
        }
        tokio::select! {
            // The permit is polled first: with a lease it costs only a few atomics, and the departure is never polled.
            biased;
            permit = self.fresh_permit(consistency) => permit,
            // A node that departs receives no more entries, so the read would wait forever.
            _ = self.replica.participation.departure() => Err(ReadError::Stopping),
        }
    }

    async fn fresh_permit(&self, consistency: Consistency) -> Result<ReadPermit, ReadError> {
        let started = Instant::now();
        let needed = match consistency {
            Consistency::Stale => return Ok(ReadPermit { _gate: () }),
            Consistency::Leader if self.replica.leadership.has_lease() => self.known_committed(),
            Consistency::Leader | Consistency::Strong => self.agreed_index(consistency, started).await?,
        };
        self.catch_up(needed, started).await?;
        Ok(ReadPermit { _gate: () })
    }

    /// Waits until this node has applied the log up to `needed`.
    async fn catch_up(&self, needed: Index, started: Instant) -> Result<(), ReadError> {
        let watches = self.replica.watches();
        if watches.applied() >= needed {
            return Ok(());
        }
        // A raft core that waits for the disk receives no further heartbeats.
        self.replica.meter().learn_committed(needed.get());
        let left = self.replica.settings.leader_wait.saturating_sub(started.elapsed());
        let is_applied = tokio::select! {
            biased;
            waited = tokio::time::timeout(left, watches.applied_at_least(needed)) => waited.is_ok(),
            why = self.until_disk_exhausted(needed) => return Err(ReadError::Full { why }),
        };
        if is_applied {
            return Ok(());
        }
        let applied = watches.applied().get();
        Err(ReadError::Behind { applied, needed: needed.get(), waited_ms: millis(started.elapsed()) })
    }

    /// Waits until this node knows that its full disk keeps it from storing or applying the log up to `needed`. Returns the reason.
    async fn until_disk_exhausted(&self, needed: Index) -> String {
        loop {
            // Most reads wait for less than this.
            tokio::time::sleep(SPACE_POLL_INTERVAL).await;
            let is_stored = self.replica.storage.log.durable_index() >= needed.get();
            if let Some(why) = self.replica.space.exhausted()
                && (!is_stored || self.replica.state().waits_for_space())
            {
                return why;
            }
        }
    }

    /// Returns the highest index that any node may have shown, for a leader with a lease. The applied index of this node does not suffice:
    /// a follower that applies faster may show a newer state to a reader, which would then see an older one here.
    fn known_committed(&self) -> Index {
        Index::new(self.replica.pool.sent_commit().max(self.replica.storage.log.committed_index()))
    }

    /// Asks the leader or the quorum for an index. Without a leader, it repeats the request for as long as `raft.hold` allows.
    async fn agreed_index(&self, consistency: Consistency, started: Instant) -> Result<Index, ReadError> {
        let mut backoff = RETRY_BACKOFF_MIN;
        loop {
            if let Some(index) = self.shared_read_index(consistency).await {
                return Ok(index);
            }
            let waited = started.elapsed();
            if waited >= self.replica.leader_wait() {
                return Err(ReadError::NoLeader { waited_ms: millis(waited) });
            }
            self.replica.leadership.back_off(&mut backoff).await;
        }
    }

    /// Returns an error if this node is fenced, because its state must not be shown then.
    fn check_unfenced(&self) -> Result<(), ReadError> {
        self.replica.fenced().map_or(Ok(()), |why| Err(ReadError::Fenced { why }))
    }

    /// Returns an error if this node needs a snapshot from a leader that it hears. Its permissions are older than those of the leader then.
    /// A node that is cut off has no newer permissions, and answers.
    fn check_not_outdated(&self) -> Result<(), ReadError> {
        let needed = self.replica.pool.disks().needs_snapshot_to();
        let is_recent = self.replica.watches().applied().get() >= needed || self.replica.is_leaderless();
        if is_recent { Ok(()) } else { Err(ReadError::Outdated) }
    }

    /// Returns a consistent view of the state, which the permit allows.
    pub(super) fn view(&self, permit: &ReadPermit) -> Result<View, ReadError> {
        let () = permit._gate;
        // This is checked again, because a query may have waited since it was permitted.
        self.check_unfenced()?;
        self.check_not_outdated()?;
        self.replica.state().view().map_err(|source| ReadError::State { source })
    }

    /// Returns the index from the next shared round, or `None` if it is not available at present.
    async fn shared_read_index(&self, consistency: Consistency) -> Option<Index> {
        let rounds = match consistency {
            Consistency::Stale | Consistency::Leader => &self.rounds.leader,
            Consistency::Strong => &self.rounds.strong,
        };
        let (reported, start) = rounds.join();
        if start {
            let this = self.clone();
            self.replica.tasks.spawn_for_clients(async move { this.run_rounds(consistency).await });
        }
        // The task answers every reader, unless the runtime stops.
        reported.await.unwrap_or(None)
    }

    async fn run_rounds(self, consistency: Consistency) {
        let rounds = match consistency {
            Consistency::Stale | Consistency::Leader => &self.rounds.leader,
            Consistency::Strong => &self.rounds.strong,
        };
        loop {
            // The tasks that are ready now may have further readers.
            tokio::task::yield_now().await;
            rounds.window.wait(|| rounds.waiting(), tokio::time::sleep_until).await;
            let Some(waiting) = rounds.next() else { return };
            let began = Instant::now();
            let index = self.read_index(consistency).await;
            rounds.window.end_round((waiting.len() + rounds.waiting()).min(AWAITED_MAX), began);
            for reader in waiting {
                // A reader that disconnected needs no response.
                let _ = reader.send(index);
            }
        }
    }

    async fn read_index(&self, consistency: Consistency) -> Option<Index> {
        if self.replica.leads() {
            self.read_index_as_leader(consistency, None).await
        } else {
            self.read_index_via_leader(consistency).await
        }
    }

    /// Returns the read index as the leader, based on the lease or on the votes of a majority. `asker` is the same as in [`confirm`].
    pub(super) async fn read_index_as_leader(
        &self,
        consistency: Consistency,
        asker: Option<(u64, LeaderId)>,
    ) -> Option<Index> {
        if consistency != Consistency::Strong && self.replica.leadership.has_lease() {
            return Some(self.known_committed());
        }
        confirm(&self.replica, asker).await.then(|| self.known_committed())
    }

    /// Returns the index of the newest revocation of permissions as the leader, or `None` if this node does not lead.
    pub(super) async fn leader_revocation_index(&self) -> Option<Index> {
        if !self.replica.leads() {
            return None;
        }
        let permit = self.permit(Consistency::Leader).await.ok()?;
        self.view(&permit).ok()?.revocation_index().ok()
    }

    async fn read_index_via_leader(&self, consistency: Consistency) -> Option<Index> {
        let leader = self.replica.claimed_leader()?;
        // The vote is read after the readers asked, because it has to prove that no other node had been elected by then.
        let voted = self.replica.voted().filter(|_| consistency == Consistency::Strong);
        let request = Request::ReadIndex { consistency, voted };
        self.replica.call(&leader, &request, self.replica.settings.lease * 2).await.ok()
    }
}
