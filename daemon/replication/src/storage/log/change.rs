//! The changes that the writer thread passes to the log on disk.

use crate::metrics::StorageMetrics;
use crate::raft_types::{Entry, LogId, Vote};
use crate::systemd::ProgressCounters;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// One change of the log. The order of the changes keeps them safe: a vote is durable before an entry of its term.
#[derive(Debug)]
pub(super) enum LogChange {
    Append(Vec<Entry>),
    Vote(Vote),
    /// Removes the entries after this one (`None`: all).
    Truncate(Option<LogId>),
    /// Removes entries up to this one.
    Purge(LogId),
    /// Records that entries up to this one are committed.
    Committed(LogId),
    /// The encoded identity of this node.
    Identity(Vec<u8>),
    /// Closes the log and ends the thread.
    Close,
}

/// The state that the writer thread and other threads share, apart from the log.
pub(super) struct WriterStatus {
    pub(super) progress: Arc<ProgressCounters>,
    pub(super) metrics: StorageMetrics,
    /// Whether the log is being closed. Then a writer that waits for disk space gives up.
    is_closing: AtomicBool,
    /// Whether the writer waits for disk space.
    waits_for_space: AtomicBool,
}

impl WriterStatus {
    pub(super) fn new(metrics: StorageMetrics) -> WriterStatus {
        WriterStatus {
            progress: ProgressCounters::new("log-writer"),
            metrics,
            is_closing: AtomicBool::new(false),
            waits_for_space: AtomicBool::new(false),
        }
    }

    /// Makes the writer return an error when the disk is full, instead of waiting.
    pub(super) fn set_closing(&self) {
        self.is_closing.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Relaxed)
    }

    /// Records whether the writer waits for disk space, which the node reports.
    pub(super) fn set_waits_for_space(&self, waits: bool) {
        self.waits_for_space.store(waits, Ordering::Relaxed);
    }

    pub(super) fn waits_for_space(&self) -> bool {
        self.waits_for_space.load(Ordering::Relaxed)
    }
}
