//! The position of the log, which its writer thread and its readers share.

use super::change::WriterStatus;
use super::election_grace::ElectionGrace;
use super::segments::SegmentReader;
use super::sizes::LogSizes;
use super::summary::{LogSummary, committed_in_log};
use super::tail::TailCache;
use crate::metrics::StorageMetrics;
use crate::raft_types::{LogId, Vote};
use crate::storage::commit_times::EntryTimes;
use konsul_api::sync::lock;
use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::time::Instant;

/// Appends whose time until a majority has them is measured concurrently. A leader without a majority may append more.
const TIMED_APPENDS_MAX: usize = 4096;

/// The state that the writer thread and the readers share.
pub(super) struct SharedLog {
    inner: Mutex<InMemoryLog>,
    /// The index of `committed`, readable without the lock.
    committed_index: AtomicU64,
    /// The times at which entries were committed.
    pub(super) commit_times: EntryTimes,
    /// Reads the log on disk; empty until there is a log.
    pub(super) disk_reader: OnceLock<SegmentReader>,
    pub(super) writer_status: WriterStatus,
    pub(super) election_grace: ElectionGrace,
}

/// The state of the log that is known without reading the disk.
pub(super) struct InMemoryLog {
    pub(super) vote: Option<Vote>,
    /// The commit index that openraft reported last.
    pub(super) committed: Option<LogId>,
    /// Whether it still has to be written.
    is_commit_unwritten: bool,
    pub(super) last_purged: Option<LogId>,
    pub(super) last: Option<LogId>,
    pub(super) durable_index: u64,
    pub(super) tail: TailCache,
    /// The last commit index that was that of an entry of this log, and not of a snapshot.
    pub(super) last_committed_entry: u64,
    /// The committed end of a log that a snapshot has replaced, until the next purge. It may not be archived yet.
    pub(super) replaced_tail: Option<TailCache>,
    pub(super) sizes: LogSizes,
    pub(super) failure_reason: Option<String>,
    /// The last index of each uncommitted append that this node made as the leader, with the time of the append.
    pub(super) append_times: VecDeque<(u64, Instant)>,
}

impl SharedLog {
    pub(super) fn new(opened: LogSummary, tail_bytes_max: usize, metrics: StorageMetrics) -> SharedLog {
        let durable_index = opened.last.map_or(0, |id| id.index);
        let last = opened.last_or_purged_id();
        let committed_index = AtomicU64::new(opened.committed.map_or(0, |id| id.index));
        SharedLog {
            committed_index,
            commit_times: EntryTimes::default(),
            disk_reader: OnceLock::new(),
            inner: Mutex::new(InMemoryLog {
                vote: opened.vote,
                committed: opened.committed,
                is_commit_unwritten: false,
                last_purged: opened.last_purged,
                last,
                durable_index,
                tail: TailCache::new(tail_bytes_max),
                last_committed_entry: 0,
                replaced_tail: None,
                sizes: opened.sizes,
                failure_reason: None,
                append_times: VecDeque::new(),
            }),
            writer_status: WriterStatus::new(metrics),
            election_grace: ElectionGrace::default(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, InMemoryLog> {
        lock(&self.inner)
    }

    /// Records the commit index that openraft reports. The writer writes it with its next transaction.
    pub(super) fn set_committed(&self, committed: Option<LogId>) {
        let index = committed.map_or(0, |id| id.index);
        let mut inner = self.lock();
        inner.committed = committed;
        inner.is_commit_unwritten = true;
        if inner.last.is_some_and(|last| index <= last.index) {
            inner.last_committed_entry = index;
        }
        while inner.append_times.front().is_some_and(|(last, _)| *last <= index)
            && let Some((_, since)) = inner.append_times.pop_front()
        {
            self.writer_status.metrics.commit_latency.observe(since.elapsed());
        }
        drop(inner);
        self.committed_index.fetch_max(index, Ordering::SeqCst);
        self.commit_times.record_period(index, EntryTimes::now_if_tracing());
    }

    /// Starts measuring the time until a majority has these entries, if this node leads.
    pub(super) fn start_commit_timer(&self, inner: &mut InMemoryLog, last: u64) {
        if !self.writer_status.metrics.commit_latency.is_recording() {
            inner.append_times.clear();
        } else if inner.append_times.len() < TIMED_APPENDS_MAX {
            inner.append_times.push_back((last, Instant::now()));
        }
    }

    pub(super) fn committed_index(&self) -> u64 {
        self.committed_index.load(Ordering::SeqCst)
    }

    /// Returns the commit index that the caller must write next, if there is one. It is limited to what a log that ends with `end` on disk
    /// can prove.
    pub(super) fn take_unwritten_commit(&self, end: Option<LogId>) -> Option<LogId> {
        let mut inner = self.lock();
        if !inner.is_commit_unwritten {
            return None;
        }
        let to_write = committed_in_log(inner.committed, end);
        // A commit index beyond `end` stays unwritten until the transaction that writes its entries.
        inner.is_commit_unwritten = to_write != inner.committed;
        to_write
    }

    pub(super) fn set_durable(&self, index: u64) {
        let mut inner = self.lock();
        inner.durable_index = index;
        inner.tail.shrink(index);
    }

    /// Provides the reader of the log on disk.
    pub(super) fn set_reader(&self, disk: SegmentReader) {
        assert!(self.disk_reader.set(disk).is_ok(), "a log is opened once");
    }

    pub(super) fn fail(&self, error: &io::Error) {
        self.lock().failure_reason = Some(error.to_string());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::CommittedLeaderId;

    #[test]
    fn a_committed_index_beyond_the_log_is_written_with_a_later_transaction() {
        let id = |index| Some(LogId::new(CommittedLeaderId { term: 1, node_id: 1 }, index));
        let metrics = StorageMetrics::default();
        let shared = SharedLog::new(LogSummary::default(), 0, metrics);
        shared.set_committed(id(9));
        assert_eq!(shared.take_unwritten_commit(None), None);
        assert_eq!(shared.take_unwritten_commit(id(4)), id(4));
        assert_eq!(shared.take_unwritten_commit(id(9)), id(9));
        assert_eq!(shared.take_unwritten_commit(id(9)), None, "it is written already");
    }
}
