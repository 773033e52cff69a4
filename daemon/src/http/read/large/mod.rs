//! Large responses: separate threads read and encode them piece by piece, and each piece is sent as soon as it is complete. Does not depend
//! on requests, queries or consistency.

mod document;
mod shared_view;
mod spill;
mod transfer;
mod workers;

pub(crate) use document::{Document, PIECE_BYTES, Part};
pub(crate) use shared_view::{Cost, SharedView};
pub(crate) use workers::Workers;

use crate::http::limits::LiveLimits;
use crate::http::limits::MemoryFull;
use crate::http::protocol::body::Body;
use prometheus_client::metrics::counter::Counter;
use spill::Spills;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_util::task::TaskTracker;
use transfer::Transfer;

#[cfg(test)]
mod tests;

/// The memory that one transfer uses: the current piece, the pieces that are kept for other clients, and what the HTTP library buffers
/// for the client.
const TRANSFER_BYTES: usize = 8 * PIECE_BYTES;
/// If a client makes its response wait for longer, the rest of the response is written to a file.
const SPILL_DELAY: Duration = Duration::from_secs(5);

/// Sends large responses. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LargeResponses {
    pub(crate) workers: Workers,
    limits: LiveLimits,
    spills: Spills,
    /// Owns the tasks that send responses.
    tasks: TaskTracker,
    truncations: Counter,
}

impl LargeResponses {
    /// `dir` holds the files for slow clients. `truncations` counts the clients whose response is cut off.
    pub(crate) fn new(limits: LiveLimits, dir: &Path, tasks: TaskTracker, truncations: Counter) -> LargeResponses {
        LargeResponses { workers: Workers::start(), limits, spills: Spills::in_dir(dir), tasks, truncations }
    }

    /// Returns the body of a response that is produced while it is sent.
    pub(crate) fn send(&self, view: Arc<SharedView>, gzip: bool) -> Result<Body, MemoryFull> {
        let share = self.limits.reserve(TRANSFER_BYTES)?;
        let (workers, spills, truncations) = (self.workers.clone(), self.spills.clone(), self.truncations.clone());
        let transfer = Transfer { workers, spills, wait_max: SPILL_DELAY, _reservation: share, truncations };
        let (sender, receiver) = mpsc::channel(1);
        // The task ends when everything is sent, or when the client has disconnected.
        drop(self.tasks.spawn(transfer.run(view, gzip, sender)));
        Ok(Body::Stream(receiver))
    }
}
