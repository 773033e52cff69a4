//! Implements openraft's log storage: appends go to the writer thread, reads are served from memory or from disk.
//!
//! The values that openraft may read back at once (the vote, the end of the log) are kept in memory. They change before the writer thread
//! receives the change, so a reader never sees less than was submitted.

use super::change::LogChange;
use super::election_grace::ElectionGrace;
use super::segments::SegmentReader;
use super::shared::SharedLog;
use super::tail::memory_bytes;
use super::writer::WriterOp;
use crate::raft_types::{Entry, EntryPayload, IOFlushed, LogId, LogState, TypeConfig, Vote};
use crate::storage::env::FileSpaceUsage;
use crate::storage::identity::Identity;
use crate::systemd::WatchedThread;
use konsul_api::number::to_u64;
use openraft::storage::RaftLogStorage;
use openraft::{OptionalSend, RaftLogReader};
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, ControlFlow, RangeBounds};
use std::sync::{Arc, mpsc};
use std::time::SystemTime;
use tokio::sync::oneshot;

/// The log of this node.
#[derive(Clone)]
pub struct LogStore {
    pub(super) shared: Arc<SharedLog>,
    pub(super) writer_queue: mpsc::SyncSender<WriterOp>,
    pub(super) reader: LogReader,
}

/// Reads the log. It can be cloned and used on any thread.
#[derive(Clone)]
pub struct LogReader {
    pub(super) shared: Arc<SharedLog>,
    /// Upper bound of the entries in one replication message. It is the only limit in bytes that openraft's replication has.
    pub(super) payload_bytes_max: usize,
}

impl LogStore {
    /// Writes the identity of this node durably.
    pub(in crate::storage) async fn put_identity(&self, identity: &Identity) -> io::Result<()> {
        self.write_and_wait(LogChange::Identity(identity.encode())).await
    }

    /// Returns the entries `[start, end)`: at least one, and at most `bytes_max` bytes. Returns `None` if the first entry is no longer in
    /// the log, nor among the last ones before a snapshot replaced it.
    pub fn entries(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Option<Vec<Entry>>> {
        // The end of a log that a snapshot has replaced is tried first.
        let replaced = self.shared.lock().replaced_tail.as_ref().map(|tail| tail.range(start, end, bytes_max));
        if replaced.iter().flatten().next().is_some_and(|entry| entry.log_id.index == start) {
            return Ok(replaced);
        }
        let reader = LogReader { shared: Arc::clone(&self.shared), payload_bytes_max: bytes_max };
        let entries = reader.read(start, end, bytes_max)?;
        let begins_at_start = start >= end || entries.first().is_some_and(|entry| entry.log_id.index == start);
        Ok(begins_at_start.then_some(entries))
    }

    /// Returns the upper bound of the entries in one replication message, in bytes.
    pub fn payload_bytes_max(&self) -> usize {
        self.reader.payload_bytes_max
    }

    /// Returns the last saved vote. A vote is saved before any other node receives it.
    pub fn vote(&self) -> Option<Vote> {
        self.shared.lock().vote
    }

    /// Returns the election grace period of this node, which each flush of a vote renews.
    pub fn election_grace(&self) -> &ElectionGrace {
        &self.shared.election_grace
    }

    pub(in crate::storage) fn is_empty(&self) -> bool {
        self.shared.lock().last.is_none()
    }

    /// Returns the last entry that openraft reported as committed.
    pub fn committed(&self) -> Option<LogId> {
        self.shared.lock().committed
    }

    /// Returns the last commit index that openraft reported. It reports the index before it applies the entries.
    pub fn committed_index(&self) -> u64 {
        self.shared.committed_index()
    }

    /// Returns the index of the last entry that was flushed. Entries that a snapshot replaced do not count.
    pub fn durable_index(&self) -> u64 {
        self.shared.lock().durable_index
    }

    /// Returns the approximate bytes of the entries after `index`.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.shared.lock().sizes.bytes_after(index)
    }

    /// Returns the last index that must be purged so that the entries after it take at most `bytes_max`.
    pub fn purge_index_to_fit(&self, bytes_max: u64) -> u64 {
        self.shared.lock().sizes.purge_index_to_fit(bytes_max)
    }

    /// Returns the time at which openraft reported this entry as committed, if it is known.
    pub fn committed_at(&self, index: u64) -> Option<SystemTime> {
        self.shared.commit_times.period_of(index).map(|(_, ended)| ended)
    }

    /// Returns how much of the log's files is in use. Space that was written ahead of use counts as free.
    pub fn file_use(&self) -> FileSpaceUsage {
        self.shared.disk_reader.get().map_or_else(FileSpaceUsage::default, SegmentReader::file_use)
    }

    /// Returns whether a write waits for space on the disk.
    pub fn waits_for_space(&self) -> bool {
        self.shared.writer_status.waits_for_space()
    }

    /// Makes writes fail that wait for space on the disk, because the node stops.
    pub fn stop_waiting_for_space(&self) {
        self.shared.writer_status.set_closing();
    }

    /// Writes everything that is still only in memory, then ends the writer thread.
    pub async fn close(&self) -> io::Result<()> {
        self.stop_waiting_for_space();
        self.write_and_wait(LogChange::Close).await
    }

    pub(super) async fn write_and_wait(&self, change: LogChange) -> io::Result<()> {
        let (reply, response) = oneshot::channel();
        self.send(WriterOp::Write { change, reply })?;
        response.await.map_err(|_| self.writer_stopped_error())?
    }

    /// Returns a handle with which the supervisor checks that the writer thread makes progress.
    pub fn watched_thread(&self) -> WatchedThread {
        let progress = Arc::clone(&self.shared.writer_status.progress);
        let queue = self.writer_queue.clone();
        let counters = Arc::clone(&progress);
        let send_probe = move || {
            counters.count_request();
            if queue.try_send(WriterOp::LivenessProbe).is_err() {
                counters.count_completed(1);
            }
        };
        WatchedThread { progress, send_probe: Box::new(send_probe) }
    }

    fn send(&self, op: WriterOp) -> io::Result<()> {
        self.shared.writer_status.progress.count_request();
        self.writer_queue.send(op).map_err(|_| self.writer_stopped_error())
    }

    fn writer_stopped_error(&self) -> io::Error {
        let failed = self.shared.lock().failure_reason.clone();
        io::Error::other(failed.unwrap_or_else(|| "the log writer was closed".to_owned()))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> Result<LogState, io::Error> {
        let inner = self.shared.lock();
        Ok(LogState { last_purged_log_id: inner.last_purged, last_log_id: inner.last })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        self.reader.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let vote = *vote;
        debug_assert!(self.vote().is_none_or(|saved| saved.leader_id <= vote.leader_id), "a vote never goes back");
        self.shared.election_grace.flush_vote(vote.leader_id.term, self.write_and_wait(LogChange::Vote(vote))).await?;
        self.shared.lock().vote = Some(vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.shared.set_committed(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.committed())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        {
            let mut inner = self.shared.lock();
            for entry in &entries {
                inner.tail.push(entry.clone());
                inner.sizes.push(entry.log_id.index, record_bytes(entry));
                inner.last = Some(entry.log_id);
            }
            if let Some(last) = entries.last() {
                self.shared.start_commit_timer(&mut inner, last.log_id.index);
            }
        }
        self.send(WriterOp::Append { entries, on_flushed: callback })
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        {
            let mut inner = self.shared.lock();
            inner.tail.truncate_after(last_log_id.map(|id| id.index));
            inner.sizes.truncate_after(last_log_id.map(|id| id.index));
            inner.append_times.clear();
            inner.last = last_log_id.min(inner.last).max(inner.last_purged);
        }
        self.write_and_wait(LogChange::Truncate(last_log_id)).await?;
        // The durable index changes only now: until the flush, the writer may still report older entries as durable.
        let mut inner = self.shared.lock();
        inner.durable_index = inner.durable_index.min(last_log_id.map_or(0, |id| id.index));
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        {
            let mut inner = self.shared.lock();
            let is_replaced_by_snapshot = inner.last.is_some_and(|last| last.index < log_id.index);
            if is_replaced_by_snapshot {
                // The committed end of the log stays readable until the next purge, because it may not be archived yet.
                let mut tail = inner.tail.take();
                tail.truncate_after(Some(inner.last_committed_entry));
                inner.replaced_tail = Some(tail);
            } else if inner.last_purged < Some(log_id) {
                inner.replaced_tail = None;
            }
            inner.last_purged = inner.last_purged.max(Some(log_id));
            inner.last = inner.last.max(inner.last_purged);
            inner.tail.purge(log_id.index);
            inner.sizes.purge(log_id.index);
        }
        self.send(WriterOp::WriteNoWait(LogChange::Purge(log_id)))
    }
}

/// Returns the approximate length of an entry's record.
fn record_bytes(entry: &Entry) -> u64 {
    const OVERHEAD_BYTES: usize = 24;
    let payload = match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.0.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 256,
    };
    to_u64(OVERHEAD_BYTES + payload)
}

impl LogReader {
    /// Returns the entries `[start, end)` up to `bytes_max` bytes (at least one, if there is one). The newest entries come from the tail
    /// cache, and older ones from the disk.
    fn read(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        if start >= end {
            return Ok(Vec::new());
        }
        let (disk_end, mut cached) = {
            let inner = self.shared.lock();
            let first = inner.tail.first_index();
            match first {
                Some(first) if first <= start => return Ok(inner.tail.range(start, end, bytes_max)),
                Some(first) if first < end => (first, inner.tail.range(first, end, bytes_max)),
                Some(_) | None => (end, Vec::new()),
            }
        };
        let (mut entries, has_budget_left) = self.read_disk(start, disk_end.min(end), bytes_max)?;
        if has_budget_left {
            let mut bytes: usize = entries.iter().map(memory_bytes).sum();
            cached.retain(|entry| {
                bytes += memory_bytes(entry);
                bytes <= bytes_max
            });
            entries.append(&mut cached);
        }
        Ok(entries)
    }

    /// Reads from disk like [`LogReader::read`]. Also returns `false` if `bytes_max` cut the entries short.
    fn read_disk(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<(Vec<Entry>, bool)> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut has_budget_left = true;
        let Some(disk) = self.shared.disk_reader.get() else { return Ok((entries, has_budget_left)) };
        let mut next = None;
        disk.read(start, end, &mut |entry: Entry| {
            let index = entry.log_id.index;
            assert!(next.is_none_or(|next| next == index), "log has a hole: {next:?} is missing before {index}");
            if bytes > 0 && bytes + memory_bytes(&entry) > bytes_max {
                has_budget_left = false;
                return ControlFlow::Break(());
            }
            bytes += memory_bytes(&entry);
            next = Some(index + 1);
            entries.push(entry);
            ControlFlow::Continue(())
        })?;
        Ok((entries, has_budget_left))
    }
}

impl RaftLogReader<TypeConfig> for LogReader {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(before) => before + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(last) => last + 1,
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        self.read(start, end, usize::MAX)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read(start, end, self.payload_bytes_max)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.shared.lock().vote)
    }
}
