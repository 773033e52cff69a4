//! One view of the state, from which the same response is written for one or more clients.

use super::document::{Document, DocumentPosition};
use bytes::Bytes;
use konsul_api::sync::lock;
use konsul_state::{StateError, View};
use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The number of pieces that are kept for other readers of the same view. Clients that are woken together read at about the same speed.
const CACHED_PIECES: usize = 4;
/// How long a query is throttled, as a multiple of the time that its responses take. So a large list that changes all the time
/// uses a fifth of one thread, regardless of the number of waiting clients.
const THROTTLE_FACTOR: u32 = 4;
/// The longest throttling delay.
const THROTTLE_DELAY_MAX: Duration = Duration::from_secs(60);

/// A view, and the document that is written from it.
pub(crate) struct SharedView {
    view: Mutex<View>,
    document: Document,
    opened: Instant,
    recent: Mutex<VecDeque<Piece>>,
    cost: Arc<Cost>,
}

/// A written piece, and the position after it.
#[derive(Clone)]
struct Piece {
    bytes: Bytes,
    next: DocumentPosition,
}

/// The cost of the responses to one query, which determines how long the query is throttled.
#[derive(Debug)]
pub(crate) struct Cost {
    base: Instant,
    /// Nanoseconds since `base`.
    throttled_until: AtomicU64,
}

impl Default for Cost {
    fn default() -> Cost {
        Cost { base: Instant::now(), throttled_until: AtomicU64::new(0) }
    }
}

impl Cost {
    /// Adds time that was just spent on a response.
    pub(crate) fn add(&self, spent: Duration) {
        let now = self.base.elapsed();
        let later = |until| {
            let rest = Duration::from_nanos(until).max(now) + spent.saturating_mul(THROTTLE_FACTOR);
            Some(nanos(rest.min(now + THROTTLE_DELAY_MAX)))
        };
        let _before = self.throttled_until.fetch_update(Ordering::Relaxed, Ordering::Relaxed, later);
    }

    /// Returns the time before which no waiting client gets another response.
    pub(crate) fn throttled_until(&self) -> Instant {
        self.base + Duration::from_nanos(self.throttled_until.load(Ordering::Relaxed))
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

impl fmt::Debug for SharedView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SharedView")
    }
}

impl SharedView {
    /// Creates a shared view. The time that is spent on writing the document is added to `cost`.
    pub(crate) fn new(view: View, document: Document, cost: Arc<Cost>) -> SharedView {
        SharedView { view: Mutex::new(view), document, opened: Instant::now(), recent: Mutex::default(), cost }
    }

    /// Returns whether elements may be missing because the client lacks permissions. This follows from the permissions alone, because
    /// sending begins before everything is read.
    pub(crate) fn may_be_filtered(&self) -> bool {
        !self.document.is_unfiltered()
    }

    /// Returns how long the view has been open. Meanwhile, LMDB cannot reuse the pages that the view sees.
    pub(super) fn age(&self) -> Duration {
        self.opened.elapsed()
    }

    /// Returns the piece at this position and advances the position. Returns `None` after the last piece.
    pub(super) fn next(&self, position: &mut DocumentPosition) -> Result<Option<Bytes>, StateError> {
        let known = lock(&self.recent).iter().find(|piece| piece.next.piece == position.piece + 1).cloned();
        if let Some(piece) = known {
            *position = piece.next;
            return Ok(Some(piece.bytes));
        }
        let began = Instant::now();
        let written = self.document.next(&lock(&self.view), position)?;
        self.cost.add(began.elapsed());
        let Some(bytes) = written.map(Bytes::from) else { return Ok(None) };
        let mut recent = lock(&self.recent);
        if recent.len() == CACHED_PIECES {
            recent.pop_front();
        }
        recent.push_back(Piece { bytes: bytes.clone(), next: position.clone() });
        Ok(Some(bytes))
    }
}
