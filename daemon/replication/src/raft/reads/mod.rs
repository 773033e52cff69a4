//! The consistency gate, which decides when a read is allowed.
//!
//! Waiting readers share requests: one round, which asks a quorum or the leader, answers every reader that arrived before it began. A later
//! reader joins the next round, so no reader receives an index older than its request.
//!
//! By default, a majority first confirms the leader, and a follower then waits until it has applied the log up to the leader's index.

mod confirm;

use super::batch_window::BatchWindow;
use super::consistency::Consistency;
use super::forward::{NoLeaderFor, call_leader, retry_until_answered};
use super::messages::Request;
use super::replica::Replica;
use crate::raft_types::LeaderId;
use crate::telemetry::trace;
use confirm::confirm_leadership;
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
const AWAITED_READERS_MAX: usize = 32;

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
    #[error("this node is at index {applied_index}, the read needs {needed_index}; waited {waited_ms} ms")]
    BehindLeader { applied_index: u64, needed_index: u64, waited_ms: u64 },
    /// This node cannot store the entries that the read needs.
    #[error("this node lacks entries that the read needs, and cannot store them: {why}")]
    DiskFull { why: String },
    /// Other servers have a clearly newer state, so an agent does not wait for this one.
    #[error("this node does not keep up with the cluster; send the request to another one")]
    Outpaced,
    /// This node was away for so long that its leader replaces its state. Since then, clients may have lost permissions.
    #[error(
        "this node was away for long and receives the current state from its leader; send the request to another one"
    )]
    AwaitingSnapshot,
    /// The state could not be read.
    #[error("read the state")]
    StateUnreadable {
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

impl From<NoLeaderFor> for ReadError {
    fn from(NoLeaderFor(waited): NoLeaderFor) -> ReadError {
        ReadError::NoLeader { waited_ms: millis(waited) }
    }
}

/// Readers that wait for the next round of one kind.
#[derive(Debug, Default)]
struct ReadIndexBatcher {
    state: Mutex<BatcherState>,
    window: BatchWindow,
}

#[derive(Debug, Default)]
struct BatcherState {
    is_running: bool,
    waiting_readers: Vec<oneshot::Sender<Option<Index>>>,
}

impl ReadIndexBatcher {
    /// Joins the next round. Returns `true` if the caller has to start it.
    fn join(&self) -> (oneshot::Receiver<Option<Index>>, bool) {
        let (sender, receiver) = oneshot::channel();
        let mut state = lock(&self.state);
        state.waiting_readers.push(sender);
        self.window.record_waiting_count(state.waiting_readers.len());
        let must_start = !state.is_running;
        state.is_running = true;
        (receiver, must_start)
    }

    fn waiting_count(&self) -> usize {
        lock(&self.state).waiting_readers.len()
    }

    /// Returns the readers of the round that begins now. `None` ends the rounds.
    fn take_next_batch(&self) -> Option<Vec<oneshot::Sender<Option<Index>>>> {
        let mut state = lock(&self.state);
        debug_assert!(state.is_running, "only the task that a reader has started runs rounds");
        state.is_running = !state.waiting_readers.is_empty();
        state.is_running.then(|| std::mem::take(&mut state.waiting_readers))
    }
}

/// Decides whether a read is allowed, and when. Cheap to clone.
#[derive(Clone)]
pub(super) struct ReadGate {
    replica: Arc<Replica>,
    batchers: Arc<ReadIndexBatchers>,
}

/// The rounds that readers share, by the kind of request.
#[derive(Default)]
struct ReadIndexBatchers {
    leader_reads: ReadIndexBatcher,
    strong_reads: ReadIndexBatcher,
}

impl ReadGate {
    pub(super) fn new(replica: Arc<Replica>) -> ReadGate {
        ReadGate { replica, batchers: Arc::default() }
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
        trace::set_attribute("konsul.consistency", consistency.as_str());
        self.check_unfenced()?;
        if consistency == Consistency::Stale {
            self.replica.watches().until_acked_writes_visible().await;
            return self.check_not_awaiting_snapshot().map(|()| ReadPermit { _gate: () });
        }
        tokio::select! {
            // The permit is polled first: with a lease it costs only a few atomics, and the departure is never polled.
            biased;
            permit = self.permit_when_caught_up(consistency) => permit,
            // A node that departs receives no more entries, so the read would wait forever.
            _ = self.replica.participation.until_departed() => Err(ReadError::Stopping),
        }
    }

    async fn permit_when_caught_up(&self, consistency: Consistency) -> Result<ReadPermit, ReadError> {
        let started = Instant::now();
        let needed = match consistency {
            Consistency::Stale => return Ok(ReadPermit { _gate: () }),
            Consistency::Leader if self.replica.leadership.has_lease() => self.known_commit_index(),
            Consistency::Leader | Consistency::Strong => {
                retry_until_answered(&self.replica, || self.batched_read_index(consistency)).await?
            }
        };
        self.catch_up(needed, started).await?;
        debug_assert!(
            self.replica.watches().applied_index() >= needed,
            "a read is permitted only after its index is applied"
        );
        Ok(ReadPermit { _gate: () })
    }

    /// Waits until this node has applied the log up to `needed`.
    async fn catch_up(&self, needed: Index, started: Instant) -> Result<(), ReadError> {
        let watches = self.replica.watches();
        if watches.applied_index() >= needed {
            return Ok(());
        }
        // The commit index is recorded here, because a raft core that waits for the disk receives no further heartbeats.
        self.replica.progress_meter().record_commit_index(needed.get());
        let left = self.replica.settings.leader_wait.saturating_sub(started.elapsed());
        let is_applied = tokio::select! {
            biased;
            waited = tokio::time::timeout(left, watches.until_applied(needed)) => waited.is_ok(),
            why = self.until_disk_exhausted(needed) => return Err(ReadError::DiskFull { why }),
        };
        if is_applied {
            return Ok(());
        }
        let applied_index = watches.applied_index().get();
        Err(ReadError::BehindLeader { applied_index, needed_index: needed.get(), waited_ms: millis(started.elapsed()) })
    }

    /// Waits until this node knows that its full disk keeps it from storing or applying the log up to `needed`. Returns the reason.
    async fn until_disk_exhausted(&self, needed: Index) -> String {
        loop {
            // Most reads wait for less than this.
            tokio::time::sleep(SPACE_POLL_INTERVAL).await;
            let is_stored = self.replica.storage.log.durable_index() >= needed.get();
            if let Some(why) = self.replica.space.exhausted_reason()
                && (!is_stored || self.replica.state().waits_for_space())
            {
                return why;
            }
        }
    }

    /// Returns the highest index that any node may have shown, for a leader with a lease. The applied index of this node does not suffice:
    /// a follower that applies faster may show a newer state to a reader, which would then see an older one here.
    fn known_commit_index(&self) -> Index {
        Index::new(self.replica.pool.sent_commit_index().max(self.replica.storage.log.committed_index()))
    }

    /// Returns an error if this node is fenced, because its state must not be shown then.
    fn check_unfenced(&self) -> Result<(), ReadError> {
        match self.replica.fence_reason() {
            Some(why) => Err(ReadError::Fenced { why }),
            None => Ok(()),
        }
    }

    /// Returns an error if this node needs a snapshot from a leader that it hears. Its permissions are older than those of the leader then.
    /// A node that is cut off has no newer permissions, and answers.
    fn check_not_awaiting_snapshot(&self) -> Result<(), ReadError> {
        let needed = self.replica.pool.disk_states().needed_snapshot_index();
        let is_recent = self.replica.watches().applied_index().get() >= needed || self.replica.is_leaderless();
        if is_recent { Ok(()) } else { Err(ReadError::AwaitingSnapshot) }
    }

    /// Returns a consistent view of the state, which the permit allows.
    pub(super) fn view(&self, permit: &ReadPermit) -> Result<View, ReadError> {
        let () = permit._gate;
        // This is checked again, because a query may have waited since it was permitted.
        self.check_unfenced()?;
        self.check_not_awaiting_snapshot()?;
        self.replica.state().view().map_err(|source| ReadError::StateUnreadable { source })
    }

    /// Returns the index from the next shared round, or `None` if it is not available at present.
    async fn batched_read_index(&self, consistency: Consistency) -> Option<Index> {
        let rounds = match consistency {
            Consistency::Stale | Consistency::Leader => &self.batchers.leader_reads,
            Consistency::Strong => &self.batchers.strong_reads,
        };
        let (index, must_start) = rounds.join();
        if must_start {
            let this = self.clone();
            self.replica.tasks.spawn_for_clients(async move { this.run_batches(consistency).await });
        }
        // The task answers every reader, unless the runtime stops.
        index.await.unwrap_or(None)
    }

    /// Fetches one read index for each batch of waiting readers, until no reader waits.
    async fn run_batches(self, consistency: Consistency) {
        let rounds = match consistency {
            Consistency::Stale | Consistency::Leader => &self.batchers.leader_reads,
            Consistency::Strong => &self.batchers.strong_reads,
        };
        loop {
            // The tasks that are ready now may have further readers.
            tokio::task::yield_now().await;
            rounds.window.wait(|| rounds.waiting_count(), tokio::time::sleep_until).await;
            let Some(waiting) = rounds.take_next_batch() else { return };
            let began = Instant::now();
            let index = self.read_index(consistency).await;
            let expected_readers = waiting.len() + rounds.waiting_count();
            rounds.window.end_batch(expected_readers.min(AWAITED_READERS_MAX), began);
            for reader in waiting {
                // A reader that disconnected needs no response.
                let _ = reader.send(index);
            }
        }
    }

    async fn read_index(&self, consistency: Consistency) -> Option<Index> {
        if self.replica.claims_leadership() {
            self.read_index_as_leader(consistency, None).await
        } else {
            self.read_index_via_leader(consistency).await
        }
    }

    /// Returns the read index as the leader, based on the lease or on the votes of a majority. `asker` is the same as in
    /// [`confirm_leadership`].
    pub(super) async fn read_index_as_leader(
        &self,
        consistency: Consistency,
        asker: Option<(u64, LeaderId)>,
    ) -> Option<Index> {
        if consistency != Consistency::Strong && self.replica.leadership.has_lease() {
            return Some(self.known_commit_index());
        }
        confirm_leadership(&self.replica, asker).await.then(|| self.known_commit_index())
    }

    /// Returns the index of the newest revocation of permissions as the leader, or `None` if this node does not lead.
    pub(super) async fn leader_revocation_index(&self) -> Option<Index> {
        if !self.replica.claims_leadership() {
            return None;
        }
        let permit = self.permit(Consistency::Strong).await.ok()?;
        self.view(&permit).ok()?.revocation_index().ok()
    }

    async fn read_index_via_leader(&self, consistency: Consistency) -> Option<Index> {
        debug_assert_ne!(consistency, Consistency::Stale, "a stale read asks no other node");
        let leader = self.replica.claimed_leader()?;
        // The vote is read after the readers asked, because it has to prove that no other node had been elected by then.
        let last_vote = if consistency == Consistency::Strong { self.replica.last_vote() } else { None };
        let request = Request::ReadIndex { consistency, last_vote };
        let index = call_leader(&self.replica, &leader, &request).await?;
        self.replica.participation.log_agreement.is_comparable(index).then_some(index)
    }
}
