//! The only thread that writes the Raft log: votes, entries, truncations, purges and the identity of this node, in order.
//!
//! The thread takes the operations that wait in its queue, writes them with one flush, and then answers all of them. There is no timer: a
//! batch forms while the previous one is flushed.  Knows nothing about: what an entry means, who leads, how the log lies on disk.

use super::change::LogChange;
use super::disk::DiskLog;
use super::shared::SharedLog;
use super::tail::memory_bytes;
use crate::raft_types::{Entry, IOFlushed, LogId};
use crate::telemetry::events;
use std::io;
use std::sync::{Arc, mpsc};
use std::time::Instant;
use tokio::sync::oneshot;

/// An operation for the thread.
pub(super) enum WriterOp {
    Append {
        entries: Vec<Entry>,
        on_flushed: IOFlushed,
    },
    /// A change whose caller waits for the flush.
    Write {
        change: LogChange,
        reply: oneshot::Sender<io::Result<()>>,
    },
    /// A change whose caller does not wait.
    WriteNoWait(LogChange),
    /// No change. The supervisor checks that the thread answers.
    LivenessProbe,
}

/// Upper bounds of one write, so that the first caller of a long queue does not wait for the last.
const BATCH_ENTRIES_MAX: usize = 4096;
const BATCH_BYTES_MAX: usize = 4 << 20;

pub(super) struct LogWriter {
    log: DiskLog,
    shared: Arc<SharedLog>,
    queue: mpsc::Receiver<WriterOp>,
    /// The end of the log on disk, including the changes that are being written.
    last_log_id: Option<LogId>,
    last_purged: Option<LogId>,
}

enum Completion {
    Flushed(IOFlushed),
    Reply(oneshot::Sender<io::Result<()>>),
}

/// The operations that one write combines.
#[derive(Default)]
struct WriteBatch {
    changes: Vec<LogChange>,
    completions: Vec<Completion>,
    op_count: u64,
    entry_count: usize,
    bytes: usize,
    last_index: Option<u64>,
    closes_log: bool,
}

impl WriteBatch {
    fn is_full(&self) -> bool {
        self.entry_count >= BATCH_ENTRIES_MAX || self.bytes >= BATCH_BYTES_MAX || self.closes_log
    }
}

impl LogWriter {
    pub(super) fn new(log: DiskLog, shared: Arc<SharedLog>, queue: mpsc::Receiver<WriterOp>) -> LogWriter {
        let (last_purged, last_log_id) = {
            let inner = shared.lock();
            (inner.last_purged, inner.last)
        };
        LogWriter { log, shared, queue, last_log_id, last_purged }
    }

    /// Runs until the log is closed or a write fails. After a failure nothing more is acknowledged: the content of the page cache
    /// cannot be trusted after a failed flush, so the process must end.
    pub(super) fn run(self) {
        let progress = Arc::clone(&self.shared.writer_status.progress);
        progress.bind_thread();
        self.write_until_closed();
        // The log was closed, or the node is about to stop.
        progress.mark_exited();
    }

    fn write_until_closed(mut self) {
        loop {
            let Ok(first) = self.queue.recv() else { return };
            if matches!(first, WriterOp::LivenessProbe) {
                self.shared.writer_status.progress.count_completed(1);
                continue;
            }
            let collected = self.collect_batch(first);
            let started = Instant::now();
            if let Err(error) = self.write(&collected.changes) {
                return self.fail(&error, collected.completions);
            }
            let metrics = &self.shared.writer_status.metrics;
            metrics.log_fsync_seconds.observe(started.elapsed().as_secs_f64());
            if let Some(last) = collected.last_index {
                metrics
                    .log
                    .entries_per_batch
                    .observe(f64::from(u32::try_from(collected.entry_count).unwrap_or(u32::MAX)));
                self.shared.set_durable(last);
            }
            complete_all(collected.completions);
            self.shared.writer_status.progress.count_completed(collected.op_count);
            if collected.closes_log {
                return;
            }
        }
    }

    fn write(&mut self, changes: &[LogChange]) -> io::Result<()> {
        if let Some(reader) = self.log.write(changes, &self.shared.writer_status)? {
            self.shared.set_reader(reader);
        }
        Ok(())
    }

    /// Takes the operations that wait, up to the limits of one write.
    fn collect_batch(&mut self, first: WriterOp) -> WriteBatch {
        let mut collected = WriteBatch::default();
        let mut next = Some(first);
        while let Some(op) = next.take() {
            self.add_to_batch(op, &mut collected);
            next = if collected.is_full() { None } else { self.queue.try_recv().ok() };
        }
        // The commit index costs nothing, because it is added to a write that happens anyway. It is never ahead of the entries: those of a
        // long queue may be written later, or not at all if the machine stops.
        if let Some(committed) = self.shared.take_unwritten_commit(self.last_log_id) {
            debug_assert!(
                self.last_log_id.is_some_and(|last| committed.index <= last.index),
                "the stored commit index is never ahead of the stored entries"
            );
            collected.changes.push(LogChange::Committed(committed));
        }
        if collected.closes_log {
            collected.changes.push(LogChange::Close);
        }
        collected
    }

    /// Adds the change of `op` and its completion to the batch, and tracks where the log begins and ends after that change.
    fn add_to_batch(&mut self, op: WriterOp, collected: &mut WriteBatch) {
        collected.op_count += 1;
        let mut change = match op {
            WriterOp::Append { entries, on_flushed } => {
                collected.completions.push(Completion::Flushed(on_flushed));
                collected.entry_count += entries.len();
                collected.bytes += entries.iter().map(memory_bytes).sum::<usize>();
                LogChange::Append(entries)
            }
            WriterOp::Write { change, reply } => {
                collected.completions.push(Completion::Reply(reply));
                change
            }
            WriterOp::WriteNoWait(change) => change,
            WriterOp::LivenessProbe => return,
        };
        match &mut change {
            LogChange::Append(entries) => {
                if let Some(last) = entries.last() {
                    collected.last_index = Some(last.log_id.index);
                    self.last_log_id = Some(last.log_id);
                }
            }
            LogChange::Truncate(after) => {
                // A truncation never reaches into the purged part of the log.
                *after = (*after).max(self.last_purged);
                self.last_log_id = *after;
            }
            LogChange::Purge(upto) => {
                self.last_purged = self.last_purged.max(Some(*upto));
                self.last_log_id = self.last_log_id.max(Some(*upto));
            }
            LogChange::Close => {
                // Closing is written last, after the commit index.
                collected.closes_log = true;
                return;
            }
            LogChange::Vote(_) | LogChange::Committed(_) | LogChange::Identity(_) => {}
        }
        collected.changes.push(change);
    }

    fn fail(self, error: &io::Error, done: Vec<Completion>) {
        let message_id = events::LOG_FAILED;
        tracing::error!(message_id, %error, "cannot write the raft log; the node stops and acknowledges no more \
                                             writes");
        self.shared.fail(error);
        for done in done {
            let reported = io::Error::other(error.to_string());
            match done {
                Completion::Flushed(callback) => callback.io_completed(Err(reported)),
                // The caller may be gone; the node stops anyway.
                Completion::Reply(to) => drop(to.send(Err(reported))),
            }
        }
    }
}

fn complete_all(done: Vec<Completion>) {
    for done in done {
        match done {
            Completion::Flushed(callback) => callback.io_completed(Ok(())),
            // The caller may be gone; its change is durable anyway.
            Completion::Reply(to) => drop(to.send(Ok(()))),
        }
    }
}
