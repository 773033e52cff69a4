//! One view of the state, from which the same response is written for one or more clients.

use super::document::{DocumentPosition, ListDocument, PIECE_BYTES};
use crate::deflate::compress_piece;
use crate::upstream::difference::SharedDigest;
use bytes::Bytes;
use flate2::Crc;
use konsul_api::sync::lock;
use konsul_state::{StateError, View};
use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{OnceCell, OwnedSemaphorePermit};

/// The bytes that are kept for other readers of the same view, for each reader. The oldest job of the workers goes first, so the first of
/// many readers may be at the end before the last one begins.
const CACHED_BYTES_PER_READER: usize = 4 * PIECE_BYTES;
const CACHED_BYTES_MAX: usize = 16 << 20;
/// How long a query is throttled, as a multiple of the time that its responses take. So a large list that changes all the time
/// uses a fifth of one thread, regardless of the number of waiting clients.
const THROTTLE_FACTOR: u32 = 4;
/// The longest throttling delay.
const THROTTLE_DELAY_MAX: Duration = Duration::from_secs(60);

/// A view, and the document that is written from it.
pub(crate) struct SharedListView {
    view: Mutex<View>,
    document: ListDocument,
    opened_at: Instant,
    recent_pieces: Mutex<PieceCache>,
    /// The number of readers that have begun.
    reader_count: AtomicUsize,
    throttle: Arc<QueryThrottle>,
    /// Does not keep the list, because a view stays open for late readers.
    collection: Mutex<Weak<Collection>>,
}

/// The whole document for the readers that need it at present. `None`: it has to be streamed.
#[derive(Default)]
pub(crate) struct Collection(pub(super) OnceCell<Option<CollectedList>>);

impl Collection {
    pub(crate) fn list(&self) -> Option<&CollectedList> {
        self.0.get()?.as_ref()
    }
}

/// A whole document in memory.
pub(crate) struct CollectedList {
    pub(crate) json: Bytes,
    pub(crate) digest: SharedDigest,
    pub(super) _slot: OwnedSemaphorePermit,
}

/// A written piece.
pub(super) struct Piece {
    pub(super) bytes: Bytes,
    /// If `bytes` is compressed, the checksum of the plain text.
    pub(super) crc: Option<Crc>,
    next_position: DocumentPosition,
}

/// The pieces that were written last, the oldest first.
#[derive(Default)]
struct PieceCache {
    pieces: VecDeque<Arc<Piece>>,
    bytes: usize,
}

impl PieceCache {
    fn find(&self, position: &DocumentPosition, gzip: bool) -> Option<Arc<Piece>> {
        let follows = |piece: &Piece| piece.next_position.next_piece_number == position.next_piece_number + 1;
        self.pieces.iter().find(|piece| follows(piece) && piece.crc.is_some() == gzip).cloned()
    }

    fn insert(&mut self, piece: Arc<Piece>, bytes_max: usize) {
        self.bytes += piece.bytes.len();
        self.pieces.push_back(piece);
        while self.bytes > bytes_max
            && let Some(oldest) = self.pieces.pop_front()
        {
            self.bytes -= oldest.bytes.len();
        }
    }
}

/// The cost of the responses to one query, which determines how long the query is throttled.
#[derive(Debug)]
pub(crate) struct QueryThrottle {
    time_origin: Instant,
    /// Nanoseconds since `time_origin`.
    throttled_until: AtomicU64,
}

impl Default for QueryThrottle {
    fn default() -> QueryThrottle {
        QueryThrottle { time_origin: Instant::now(), throttled_until: AtomicU64::new(0) }
    }
}

impl QueryThrottle {
    /// Adds time that was just spent on a response.
    pub(crate) fn record_time_spent(&self, spent: Duration) {
        let now = self.time_origin.elapsed();
        let extend = |end_ns| {
            let end = Duration::from_nanos(end_ns).max(now) + spent.saturating_mul(THROTTLE_FACTOR);
            Some(duration_to_ns(end.min(now + THROTTLE_DELAY_MAX)))
        };
        let _before = self.throttled_until.try_update(Ordering::Relaxed, Ordering::Relaxed, extend);
    }

    /// Returns the time before which no waiting client gets another response.
    pub(crate) fn throttled_until(&self) -> Instant {
        self.time_origin + Duration::from_nanos(self.throttled_until.load(Ordering::Relaxed))
    }
}

fn duration_to_ns(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

impl fmt::Debug for SharedListView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SharedView")
    }
}

impl SharedListView {
    /// Creates a shared view. The time that is spent on writing and compressing the document is added to `throttle`.
    pub(crate) fn new(view: View, document: ListDocument, throttle: Arc<QueryThrottle>) -> SharedListView {
        SharedListView {
            view: Mutex::new(view),
            document,
            opened_at: Instant::now(),
            recent_pieces: Mutex::default(),
            reader_count: AtomicUsize::new(0),
            throttle,
            collection: Mutex::default(),
        }
    }

    /// Returns whether elements may be missing because the client lacks permissions. This follows from the permissions alone, because
    /// sending begins before everything is read.
    pub(crate) fn may_be_filtered(&self) -> bool {
        !self.document.is_unfiltered()
    }

    /// Returns the collection that other readers use, or else an empty one.
    pub(super) fn collection(&self) -> Arc<Collection> {
        let mut shared = lock(&self.collection);
        let collection = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&collection);
        collection
    }

    /// Returns how long the view has been open. Meanwhile, LMDB cannot reuse the pages that the view sees.
    pub(super) fn age(&self) -> Duration {
        self.opened_at.elapsed()
    }

    /// Counts a reader, which has reserved its part of the memory for the cached pieces.
    pub(super) fn add_reader(&self) {
        self.reader_count.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the piece at this position and advances the position. Returns `None` after the last piece.
    pub(super) fn next_piece(
        &self,
        position: &mut DocumentPosition,
        gzip: bool,
    ) -> Result<Option<Arc<Piece>>, StateError> {
        let cached = lock(&self.recent_pieces).find(position, gzip);
        let piece = match cached {
            Some(piece) => Some(piece),
            None => self.write_piece(position.clone(), gzip)?,
        };
        if let Some(piece) = &piece {
            position.clone_from(&piece.next_position);
        }
        Ok(piece)
    }

    fn write_piece(&self, mut position: DocumentPosition, gzip: bool) -> Result<Option<Arc<Piece>>, StateError> {
        // Locked until the piece is in the cache, so that a second thread waits for it instead of writing it again.
        let view = lock(&self.view);
        if let Some(piece) = lock(&self.recent_pieces).find(&position, gzip) {
            return Ok(Some(piece));
        }
        let began = Instant::now();
        let Some(plain) = self.document.next_piece(&view, &mut position)? else { return Ok(None) };
        let piece = Arc::new(if gzip {
            let (blocks, crc) = compress_piece(&plain);
            Piece { bytes: blocks.into(), crc: Some(crc), next_position: position }
        } else {
            Piece { bytes: plain.into(), crc: None, next_position: position }
        });
        self.throttle.record_time_spent(began.elapsed());
        let bytes_max = self.reader_count.load(Ordering::Relaxed).saturating_mul(CACHED_BYTES_PER_READER);
        lock(&self.recent_pieces).insert(Arc::clone(&piece), bytes_max.min(CACHED_BYTES_MAX));
        Ok(Some(piece))
    }
}
