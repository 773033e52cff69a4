//! The only thread that writes the Raft log: votes, entries, truncations, purges and the identity of this node, in order.
//!
//! The thread takes the operations that wait in its queue, writes them with one flush, and then answers all of them. There is no timer: a
//! batch forms while the previous one is flushed.  Knows nothing about: what an entry means, who leads, how the log lies on disk.

use super::change::Change;
use super::disk::DiskLog;
use super::shared::Shared;
use super::tail::memory_bytes;
use crate::raft_types::{Entry, IOFlushed, LogId};
use crate::telemetry::events;
use std::io;
use std::sync::{Arc, mpsc};
use std::time::Instant;
use tokio::sync::oneshot;

/// An operation for the thread.
pub(super) enum Op {
    Append {
        entries: Vec<Entry>,
        done: IOFlushed,
    },
    /// A change whose caller waits for the flush.
    Write {
        change: Change,
        done: oneshot::Sender<io::Result<()>>,
    },
    /// A change whose caller does not wait.
    WriteNoWait(Change),
    /// No change. The supervisor checks that the thread answers.
    Poke,
}

/// Upper bounds of one write, so that the first caller of a long queue does not wait for the last.
const BATCH_ENTRIES_MAX: usize = 4096;
const BATCH_BYTES_MAX: usize = 4 << 20;

pub(super) struct LogWriter {
    log: DiskLog,
    shared: Arc<Shared>,
    queue: mpsc::Receiver<Op>,
    /// The end of the log on disk, including the changes that are being written.
    end: Option<LogId>,
    purged: Option<LogId>,
}

enum Completion {
    Flushed(IOFlushed),
    Reply(oneshot::Sender<io::Result<()>>),
}

/// The operations that one write combines.
#[derive(Default)]
struct WriteBatch {
    changes: Vec<Change>,
    done: Vec<Completion>,
    ops: u64,
    entries: usize,
    bytes: usize,
    last: Option<u64>,
    close: bool,
}

impl WriteBatch {
    fn is_full(&self) -> bool {
        self.entries >= BATCH_ENTRIES_MAX || self.bytes >= BATCH_BYTES_MAX || self.close
    }
}

impl LogWriter {
    pub(super) fn new(log: DiskLog, shared: Arc<Shared>, queue: mpsc::Receiver<Op>) -> LogWriter {
        let (purged, end) = {
            let inner = shared.lock();
            (inner.last_purged, inner.last)
        };
        LogWriter { log, shared, queue, end, purged }
    }

    /// Runs until the log is closed or a write fails. After a failure nothing more is acknowledged: the content of the page cache
    /// cannot be trusted after a failed flush, so the process must end.
    pub(super) fn run(self) {
        let pulse = Arc::clone(&self.shared.thread.pulse);
        pulse.bind_thread();
        self.work();
        // The log was closed, or the node is about to stop.
        pulse.retire();
    }

    fn work(mut self) {
        loop {
            let Ok(first) = self.queue.recv() else { return };
            if matches!(first, Op::Poke) {
                self.shared.thread.pulse.done(1);
                continue;
            }
            let collected = self.collect(first);
            let started = Instant::now();
            if let Err(error) = self.write(&collected.changes) {
                return self.fail(&error, collected.done);
            }
            let metrics = &self.shared.thread.metrics;
            metrics.log_fsync_seconds.observe(started.elapsed().as_secs_f64());
            if let Some(last) = collected.last {
                metrics.log.batch_entries.observe(f64::from(u32::try_from(collected.entries).unwrap_or(u32::MAX)));
                self.shared.set_durable(last);
            }
            complete_all(collected.done);
            self.shared.thread.pulse.done(collected.ops);
            if collected.close {
                return;
            }
        }
    }

    fn write(&mut self, changes: &[Change]) -> io::Result<()> {
        if let Some(reader) = self.log.write(changes, &self.shared.thread)? {
            self.shared.set_reader(reader);
        }
        Ok(())
    }

    /// Takes the operations that wait, up to the limits of one write.
    fn collect(&mut self, first: Op) -> WriteBatch {
        let mut collected = WriteBatch::default();
        let mut next = Some(first);
        while let Some(op) = next.take() {
            self.take(op, &mut collected);
            next = if collected.is_full() { None } else { self.queue.try_recv().ok() };
        }
        // The commit index costs nothing, because it is added to a write that happens anyway. It is never ahead of the entries: those of a
        // long queue may be written later, or not at all if the machine stops.
        if let Some(committed) = self.shared.take_committed(self.end) {
            collected.changes.push(Change::Committed(committed));
        }
        if collected.close {
            collected.changes.push(Change::Close);
        }
        collected
    }

    fn take(&mut self, op: Op, collected: &mut WriteBatch) {
        collected.ops += 1;
        let mut change = match op {
            Op::Append { entries, done } => {
                collected.done.push(Completion::Flushed(done));
                collected.entries += entries.len();
                collected.bytes += entries.iter().map(memory_bytes).sum::<usize>();
                Change::Append(entries)
            }
            Op::Write { change, done } => {
                collected.done.push(Completion::Reply(done));
                change
            }
            Op::WriteNoWait(change) => change,
            Op::Poke => return,
        };
        match &mut change {
            Change::Append(entries) => {
                if let Some(last) = entries.last() {
                    collected.last = Some(last.log_id.index);
                    self.end = Some(last.log_id);
                }
            }
            Change::Truncate(after) => {
                *after = (*after).max(self.purged);
                self.end = *after;
            }
            Change::Purge(upto) => {
                self.purged = self.purged.max(Some(*upto));
                self.end = self.end.max(Some(*upto));
            }
            Change::Close => {
                // Closing is written last, after the commit index.
                collected.close = true;
                return;
            }
            Change::Vote(_) | Change::Committed(_) | Change::Identity(_) => {}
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
