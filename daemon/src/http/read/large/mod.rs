//! Large responses: separate threads read and encode them piece by piece, and each piece is sent as soon as it is complete. Does not depend
//! on requests, queries or consistency.

mod document;
mod shared_view;
mod spill;
mod transfer;
mod workers;

pub(crate) use document::{DocumentPart, ListDocument, PIECE_BYTES};
pub(crate) use shared_view::{QueryThrottle, SharedListView};
pub(crate) use workers::Workers;

use crate::http::limits::LiveLimits;
use crate::http::limits::MemoryFull;
use crate::http::protocol::body::Body;
use crate::tasks::TaskTracker;
use prometheus_client::metrics::counter::Counter;
use spill::SpillDir;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use transfer::ResponseTransfer;

#[cfg(test)]
mod tests;

/// The memory that one transfer uses: the current piece, the pieces that are kept for other clients, and what the HTTP library buffers
/// for the client.
const MEMORY_PER_TRANSFER_BYTES: usize = 8 * PIECE_BYTES;
/// If a client makes its response wait for longer, the rest of the response is written to a file.
const SPILL_DELAY: Duration = Duration::from_secs(5);

/// Sends large responses. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LargeResponseSender {
    pub(crate) workers: Workers,
    limits: LiveLimits,
    spill_dir: SpillDir,
    /// Owns the tasks that send responses.
    tasks: TaskTracker,
    truncations: Counter,
}

impl LargeResponseSender {
    /// `dir` holds the files for slow clients. `truncations` counts the clients whose response is cut off.
    pub(crate) fn new(limits: LiveLimits, dir: &Path, tasks: TaskTracker, truncations: Counter) -> LargeResponseSender {
        LargeResponseSender { workers: Workers::start(), limits, spill_dir: SpillDir::in_dir(dir), tasks, truncations }
    }

    /// Returns the body of a response that is produced while it is sent.
    pub(crate) fn stream_body(&self, view: Arc<SharedListView>, gzip: bool) -> Result<Body, MemoryFull> {
        let share = self.limits.reserve(MEMORY_PER_TRANSFER_BYTES)?;
        view.add_reader();
        let (workers, spill_dir, truncations) =
            (self.workers.clone(), self.spill_dir.clone(), self.truncations.clone());
        let transfer = ResponseTransfer {
            workers,
            spill_dir,
            wait_before_spill_max: SPILL_DELAY,
            _reservation: share,
            truncations,
        };
        let (sender, receiver) = mpsc::channel(1);
        // The task ends when everything is sent, or when the client has disconnected.
        drop(self.tasks.spawn(transfer.run(view, gzip, sender)));
        Ok(Body::Stream(receiver))
    }
}
