//! One view of the state, from which the same response is written for one or more clients.

use super::document::{DocumentPosition, ListDocument};
use bytes::Bytes;
use konsul_api::sync::lock;
use konsul_state::{StateError, View};
use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The number of pieces that are kept for other readers of the same view. Clients that are woken together read at about the same speed.
const CACHED_PIECES_MAX: usize = 4;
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
    recent_pieces: Mutex<VecDeque<Piece>>,
    throttle: Arc<QueryThrottle>,
}

/// A written piece, and the position after it.
#[derive(Clone)]
struct Piece {
    bytes: Bytes,
    next_position: DocumentPosition,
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
        let later = |until| {
            let rest = Duration::from_nanos(until).max(now) + spent.saturating_mul(THROTTLE_FACTOR);
            Some(duration_to_ns(rest.min(now + THROTTLE_DELAY_MAX)))
        };
        let _before = self.throttled_until.fetch_update(Ordering::Relaxed, Ordering::Relaxed, later);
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
    /// Creates a shared view. The time that is spent on writing the document is added to `throttle`.
    pub(crate) fn new(view: View, document: ListDocument, throttle: Arc<QueryThrottle>) -> SharedListView {
        SharedListView {
            view: Mutex::new(view),
            document,
            opened_at: Instant::now(),
            recent_pieces: Mutex::default(),
            throttle,
        }
    }

    /// Returns whether elements may be missing because the client lacks permissions. This follows from the permissions alone, because
    /// sending begins before everything is read.
    pub(crate) fn may_be_filtered(&self) -> bool {
        !self.document.is_unfiltered()
    }

    /// Returns how long the view has been open. Meanwhile, LMDB cannot reuse the pages that the view sees.
    pub(super) fn age(&self) -> Duration {
        self.opened_at.elapsed()
    }

    /// Returns the piece at this position and advances the position. Returns `None` after the last piece.
    pub(super) fn next_piece(&self, position: &mut DocumentPosition) -> Result<Option<Bytes>, StateError> {
        let known = lock(&self.recent_pieces)
            .iter()
            .find(|piece| piece.next_position.next_piece_number == position.next_piece_number + 1)
            .cloned();
        if let Some(piece) = known {
            *position = piece.next_position;
            return Ok(Some(piece.bytes));
        }
        let began = Instant::now();
        let written = self.document.next_piece(&lock(&self.view), position)?;
        self.throttle.record_time_spent(began.elapsed());
        let Some(bytes) = written.map(Bytes::from) else { return Ok(None) };
        let mut recent = lock(&self.recent_pieces);
        if recent.len() == CACHED_PIECES_MAX {
            recent.pop_front();
        }
        recent.push_back(Piece { bytes: bytes.clone(), next_position: position.clone() });
        Ok(Some(bytes))
    }
}
