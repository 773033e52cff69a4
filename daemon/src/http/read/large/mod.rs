//! Large responses: separate threads read and encode them piece by piece, and each piece is sent as soon as it is complete. Does not depend
//! on requests, queries or consistency.

mod document;
mod shared_view;
mod spill;
mod transfer;

pub(crate) use document::{DocumentPart, ListDocument, PIECE_BYTES};
pub(crate) use shared_view::{CollectedList, QueryThrottle, SharedListView};

use crate::http::limits::LiveLimits;
use crate::http::limits::MemoryFull;
use crate::http::protocol::body::Body;
use crate::http::workers::Workers;
use crate::upstream::difference::{ReadKind, SharedDigest};
use document::DocumentPosition;
use konsul_replication::tasks::TaskTracker;
use prometheus_client::metrics::counter::Counter;
use shared_view::Collection;
use spill::SpillDir;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use transfer::ResponseTransfer;

#[cfg(test)]
mod tests;

/// The memory that one transfer uses: the current piece, the pieces that are kept for other clients, and what the HTTP library buffers
/// for the client.
const MEMORY_PER_TRANSFER_BYTES: usize = 8 * PIECE_BYTES;
/// If a client makes its response wait for longer, the rest of the response is written to a file.
const SPILL_DELAY: Duration = Duration::from_secs(5);
/// The lists of each [`ReadKind`] that are in memory at the same time. One change, or the loss of a server, ends the queries of all tokens. If
/// all their lists were begun together, the memory would be full before the first one is complete.
const COLLECTED_LISTS_MAX: usize = 8;

/// Sends large responses. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LargeResponseSender {
    pub(crate) workers: Workers,
    limits: LiveLimits,
    spill_dir: SpillDir,
    /// By [`ReadKind`], so that a single read does not wait for the watchers of a change.
    collection_slots: [Arc<Semaphore>; 2],
    /// Owns the tasks that send responses.
    tasks: TaskTracker,
    truncations: Counter,
}

/// A list that is being collected in memory.
#[derive(Default)]
struct PartialList {
    position: DocumentPosition,
    json: Vec<u8>,
    is_complete: bool,
}

impl PartialList {
    /// Appends the next piece. Returns `None` after an error, or if the list becomes longer than `bytes_max`.
    fn with_next_piece(mut self, view: &SharedListView, bytes_max: usize) -> Option<PartialList> {
        let gzip = false;
        match view.next_piece(&mut self.position, gzip).ok()? {
            Some(piece) => self.json.extend_from_slice(&piece.bytes),
            None => self.is_complete = true,
        }
        if self.json.len() <= bytes_max { Some(self) } else { None }
    }
}

impl LargeResponseSender {
    /// `dir` holds the files for slow clients. `truncations` counts the clients whose response is cut off.
    pub(crate) fn new(limits: LiveLimits, dir: &Path, tasks: TaskTracker, truncations: Counter) -> LargeResponseSender {
        let spill_dir = SpillDir::in_dir(dir);
        let collection_slots = std::array::from_fn(|_| Arc::new(Semaphore::new(COLLECTED_LISTS_MAX)));
        LargeResponseSender { workers: Workers::start(), limits, spill_dir, collection_slots, tasks, truncations }
    }

    /// Writes the complete response, once for all clients that need it meanwhile. The result has no list if that is longer than `bytes_max`,
    /// if memory is short, or after an error, which [`LargeResponseSender::stream_body`] then reports.
    pub(crate) async fn collect(
        &self,
        view: &Arc<SharedListView>,
        bytes_max: usize,
        kind: ReadKind,
    ) -> Arc<Collection> {
        let collection = view.collection();
        collection.0.get_or_init(|| self.write_all_pieces(view, bytes_max, kind)).await;
        collection
    }

    /// Collects the whole list in memory, with one step on a worker for each piece. Returns `None` if the list is longer than `bytes_max`,
    /// if memory is short, or after an error.
    async fn write_all_pieces(
        &self,
        view: &Arc<SharedListView>,
        bytes_max: usize,
        kind: ReadKind,
    ) -> Option<CollectedList> {
        let slot = Arc::clone(&self.collection_slots[kind as usize]).acquire_owned().await.ok()?;
        let mut job = self.workers.begin_job();
        let mut list = PartialList::default();
        loop {
            // Each step reserves the whole list so far and one more piece, and releases that at its end.
            let _reservation = self.limits.reserve_spare(list.json.len() + PIECE_BYTES)?;
            let view = Arc::clone(view);
            list = self.workers.run_step(&mut job, move || list.with_next_piece(&view, bytes_max)).await??;
            if list.is_complete {
                let json = self.limits.force_reserve_response(list.json.into());
                return Some(CollectedList { json, digest: SharedDigest::default(), _slot: slot });
            }
        }
    }

    /// Returns the body of a response that is produced while it is sent.
    pub(crate) fn stream_body(&self, view: Arc<SharedListView>, gzip: bool) -> Result<Body, MemoryFull> {
        let share = self.limits.reserve(MEMORY_PER_TRANSFER_BYTES)?;
        view.add_reader();
        let workers = self.workers.clone();
        let spill_dir = self.spill_dir.clone();
        let truncations = self.truncations.clone();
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
