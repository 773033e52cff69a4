//! The durable log of one node: segment files, one write and one flush per batch.
//!
//! A [`Log`] is a stream of batches. A [`Batch`] holds what was asked for while the batch before it was flushed: entries,
//! a vote, a truncation, a purge. Each batch is written and flushed once, into blocks that were written before, so that a
//! flush does not have to commit the journal of the file system. A [`SegmentPreparer`] provides such segments ahead of time.
//! [`Reader`]s read entries from any thread.
//!
//! The order on disk is the order of the calls. A crash leaves a prefix of the stream that contains everything that was
//! flushed. A torn batch at the end is cut off; a damaged batch before the end is an error, never a shorter log.
//!
//! Knows nothing about: what an entry means, Raft, tasks, metrics.

#![warn(missing_docs)]

mod batch;
mod disk;
mod format;
mod index;
mod log;
mod mutant;
mod number;
mod prefill;
mod preparer;
mod reader;
mod recovery;
mod segment;
mod state;

#[cfg(test)]
mod simulated;

pub use batch::Batch;
pub use disk::{Directory, Disk, DiskFile};
pub use log::{DiskUsage, Log, WriteError};
pub use preparer::{NextStep, SegmentPreparer};
pub use reader::{ReadError, Reader};
pub use recovery::{OpenError, OpenedLog, peek_state};
pub use state::{EntryPosition, LogMetadata};

/// How a log is laid out.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Size of a segment file. A batch that is larger gets a larger file.
    pub segment_bytes: u64,
    /// How many purged segments are kept for reuse at most.
    pub recyclable_segments_max: usize,
}

impl Default for Options {
    fn default() -> Options {
        Options { segment_bytes: 32 << 20, recyclable_segments_max: 8 }
    }
}
