//! The disk of one node. Writes reach it in order and after some time. A power cut loses the writes that have not reached it.

use crate::mutant::Mutant;
use crate::runtime::SimInstant;
use crate::types::{ElectionGrace, Entry, LogId, Records, SimTypes, SnapshotMeta, Vote, now, sleep, spawn};
use konsul_replication::peer::DiskState;
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// The duration of a synchronous write.
const SYNC_DURATION: Duration = Duration::from_micros(700);
/// With [`Mutant::TellsBeforeSync`], a write reaches the disk this long after its acknowledgement.
const LATE_SYNC_DELAY: Duration = Duration::from_millis(400);

/// The content of a log.
#[derive(Debug, Clone, Default)]
struct LogContent {
    entries: BTreeMap<u64, Entry>,
    vote: Option<Vote>,
    purged: Option<LogId>,
}

/// A copy of a disk at some time.
pub(crate) struct DiskImage {
    log: LogContent,
    snapshot: Option<(SnapshotMeta, Arc<Records>)>,
}

/// A write that has not reached the disk yet.
#[derive(Debug)]
enum PendingWrite {
    Append(Vec<Entry>),
    Vote(Vote),
    TruncateAfter(Option<LogId>),
    Purge(LogId),
}

impl LogContent {
    fn apply(&mut self, write: PendingWrite) {
        match write {
            PendingWrite::Append(entries) => {
                self.entries.extend(entries.into_iter().map(|entry| (entry.log_id.index, entry)))
            }
            PendingWrite::Vote(vote) => self.vote = Some(vote),
            PendingWrite::TruncateAfter(last) => {
                let from = last.map_or(0, |id| id.index + 1);
                self.entries.split_off(&from);
            }
            PendingWrite::Purge(upto) => {
                self.entries = self.entries.split_off(&(upto.index + 1));
                self.purged = Some(upto);
            }
        }
    }
}

#[derive(Debug)]
struct Inner {
    /// The content that openraft sees.
    visible_to_raft: LogContent,
    /// The content on the disk.
    on_disk: LogContent,
    snapshot: Option<(SnapshotMeta, Arc<Records>)>,
    /// How often the node was started. Earlier incarnations of the node can no longer write.
    incarnation: u64,
    /// The beginning of the last flush, and the time at which its last write reaches the disk.
    last_flush_period: Option<(SimInstant, SimInstant)>,
    slowdown_factor: u32,
}

/// A disk, which outlives the node that uses it.
#[derive(Debug, Clone)]
pub(crate) struct Disk {
    inner: Arc<Mutex<Inner>>,
    mutant: Mutant,
}

impl Disk {
    pub(crate) fn new(mutant: Mutant) -> Disk {
        let inner = Inner {
            visible_to_raft: LogContent::default(),
            on_disk: LogContent::default(),
            snapshot: None,
            incarnation: 0,
            last_flush_period: None,
            slowdown_factor: 1,
        };
        Disk { inner: Arc::new(Mutex::new(inner)), mutant }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("nothing panics while it holds the lock")
    }

    /// Simulates a power cut: only the content on the disk remains. Returns the log for the next incarnation of the node, and the number
    /// of that incarnation.
    pub(crate) fn power_cycle(&self) -> (SimLogStore, u64) {
        let mut inner = self.lock();
        inner.incarnation += 1;
        inner.visible_to_raft = inner.on_disk.clone();
        inner.last_flush_period = None;
        (
            SimLogStore {
                disk: self.clone(),
                incarnation: inner.incarnation,
                election_grace: ElectionGrace::default(),
            },
            inner.incarnation,
        )
    }

    /// Returns a copy of the present content.
    pub(crate) fn image(&self) -> DiskImage {
        let inner = self.lock();
        DiskImage { log: inner.on_disk.clone(), snapshot: inner.snapshot.clone() }
    }

    /// Resets the disk to an older state. The node must not be running.
    pub(crate) fn roll_back(&self, image: DiskImage) {
        let mut inner = self.lock();
        inner.on_disk = image.log;
        inner.snapshot = image.snapshot;
    }

    /// Returns the vote and the end of the log. The node compares them with what other nodes remember.
    pub(crate) fn state(&self) -> DiskState {
        let inner = self.lock();
        let last = inner
            .visible_to_raft
            .entries
            .values()
            .next_back()
            .map(|entry| entry.log_id)
            .max(inner.visible_to_raft.purged);
        let snapshot = inner.snapshot.as_ref().and_then(|(meta, _)| meta.last_log_id);
        DiskState { vote: inner.visible_to_raft.vote.map(|vote| vote.leader_id), last_log_id: last.max(snapshot) }
    }

    /// Makes writes take this many times as long.
    pub(crate) fn slow_down(&self, times: u32) {
        self.lock().slowdown_factor = times;
    }

    /// Returns how long a flush takes.
    pub(crate) fn flush_time(&self) -> Duration {
        SYNC_DURATION * self.lock().slowdown_factor
    }

    /// Returns the time at which all writes that have begun are on the disk.
    pub(crate) fn last_flush_end(&self) -> Option<SimInstant> {
        self.lock().last_flush_period.map(|(_, end)| end)
    }

    pub(crate) fn snapshot(&self) -> Option<(SnapshotMeta, Arc<Records>)> {
        self.lock().snapshot.clone()
    }

    /// Stores a snapshot. Snapshots are either complete or absent.
    pub(crate) fn put_snapshot(&self, meta: SnapshotMeta, records: Arc<Records>) {
        self.lock().snapshot = Some((meta, records));
    }
}

/// The log of one incarnation of a node.
#[derive(Debug, Clone)]
pub(crate) struct SimLogStore {
    disk: Disk,
    incarnation: u64,
    pub(crate) election_grace: ElectionGrace,
}

impl SimLogStore {
    fn lock_if_alive(&self) -> io::Result<MutexGuard<'_, Inner>> {
        let inner = self.disk.lock();
        if inner.incarnation == self.incarnation { Ok(inner) } else { Err(io::Error::other("the power is gone")) }
    }

    /// Starts a write. Returns the time at which it reaches the disk. As in konsuld, the writes that wait share the next flush.
    fn begin_write(&self, late: Duration) -> io::Result<SimInstant> {
        let mut inner = self.lock_if_alive()?;
        let (begin, done) = match inner.last_flush_period {
            // A moment later, so that the writes stay in order.
            Some((begin, done)) if begin > now() && late.is_zero() => (begin, done + Duration::from_nanos(1)),
            last => {
                let begin = last.map_or_else(now, |(_, done)| done.max(now()));
                (begin, begin + SYNC_DURATION * inner.slowdown_factor + late)
            }
        };
        inner.last_flush_period = Some((begin, done));
        Ok(done)
    }

    async fn finish_write(&self, done: SimInstant, write: PendingWrite) -> io::Result<()> {
        sleep(done - now()).await;
        self.lock_if_alive()?.on_disk.apply(write);
        Ok(())
    }

    async fn write(&self, write: PendingWrite) -> io::Result<()> {
        let done = self.begin_write(Duration::ZERO)?;
        self.finish_write(done, write).await
    }
}

impl RaftLogStorage<SimTypes> for SimLogStore {
    type LogReader = SimLogStore;

    async fn get_log_state(&mut self) -> Result<LogState<SimTypes>, io::Error> {
        let inner = self.lock_if_alive()?;
        let last = inner.visible_to_raft.entries.values().next_back().map(|entry| entry.log_id);
        Ok(LogState {
            last_purged_log_id: inner.visible_to_raft.purged,
            last_log_id: last.or(inner.visible_to_raft.purged),
        })
    }

    async fn get_log_reader(&mut self) -> SimLogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.lock_if_alive()?.visible_to_raft.vote = Some(*vote);
        if self.disk.mutant == Mutant::ForgetsVotes {
            return Ok(());
        }
        if self.disk.mutant == Mutant::Impatient {
            return self.write(PendingWrite::Vote(*vote)).await;
        }
        self.election_grace.flush_vote(vote.leader_id.term, self.write(PendingWrite::Vote(*vote))).await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<SimTypes>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        self.lock_if_alive()?.visible_to_raft.apply(PendingWrite::Append(entries.clone()));
        let early = self.disk.mutant == Mutant::TellsBeforeSync;
        let done = self.begin_write(if early { LATE_SYNC_DELAY } else { Duration::ZERO })?;
        let log = self.clone();
        let callback = if early {
            callback.io_completed(Ok(()));
            None
        } else {
            Some(callback)
        };
        spawn(async move {
            let ended = log.finish_write(done, PendingWrite::Append(entries)).await;
            if let Some(callback) = callback {
                callback.io_completed(ended);
            }
        });
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        self.lock_if_alive()?.visible_to_raft.apply(PendingWrite::TruncateAfter(last));
        self.write(PendingWrite::TruncateAfter(last)).await
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        self.lock_if_alive()?.visible_to_raft.apply(PendingWrite::Purge(upto));
        self.write(PendingWrite::Purge(upto)).await
    }
}

impl RaftLogReader<SimTypes> for SimLogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        Ok(self.lock_if_alive()?.visible_to_raft.entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.lock_if_alive()?.visible_to_raft.vote)
    }
}
