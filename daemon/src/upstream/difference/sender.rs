//! The side that responds: it remembers the last bodies for each request, and computes each difference once for all receivers.

use super::chunks::{Charge, ChunkPool, ChunkedBody, Digest};
use super::format;
use super::offer::Offer;
use super::store::{Budget, RequestKey, Store};
use crate::metrics::DifferenceMetrics;
use bytes::Bytes;
use konsul_api::number::to_u64;
use konsul_api::sync::lock;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, OnceLock};

/// The former bodies of a request may take this many times the memory of its newest one. Beyond that, most chunks have changed, and a
/// difference saves little.
const FORMER_BODIES_FACTOR: usize = 2;
/// A longer difference is kept for other receivers only while half of the budget is free. Otherwise the whole responses for many tokens
/// would evict each other's bodies, and the next responses would be whole again.
const SMALL_DIFFERENCE_BYTES_MAX: usize = 16 << 10;

/// Whether a request is likely to be repeated after the next change.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ReadKind {
    Watch,
    Single,
}

impl ReadKind {
    /// Returns the size from which on a body is worth remembering. A client that reads many values once must not evict the watched ones.
    fn body_bytes_min(self) -> usize {
        match self {
            ReadKind::Watch => 4 << 10,
            ReadKind::Single => 64 << 10,
        }
    }
}

/// The digest of a body that several receivers get. With it, only the first one has to compare the body with the previous one.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedDigest(Arc<OnceLock<Digest>>);

/// Encodes responses as differences. Cheap to clone.
#[derive(Clone)]
pub(crate) struct DifferenceSender {
    histories: Arc<Store<Mutex<History>>>,
    metrics: DifferenceMetrics,
}

/// The last responses to one request.
#[derive(Default)]
struct History {
    newest: Option<Arc<ChunkedBody>>,
    /// The oldest first.
    former: VecDeque<FormerBody>,
    /// The body that was sent last.
    differences_to: Digest,
    /// The differences to that body.
    differences_by_base: HashMap<Option<Digest>, (Bytes, Charge)>,
}

struct FormerBody {
    body: Arc<ChunkedBody>,
    /// The memory that it does not share with its successor.
    own_bytes: usize,
}

impl Offer {
    /// Returns whether a body of this length is sent as a difference.
    pub(crate) fn applies_to(self, body_bytes: usize, kind: ReadKind, budget: Budget) -> bool {
        (kind.body_bytes_min()..=self.body_bytes_max.min(budget.body_bytes_max())).contains(&body_bytes)
    }
}

impl DifferenceSender {
    pub(crate) fn new(metrics: DifferenceMetrics) -> DifferenceSender {
        DifferenceSender { histories: Arc::new(Store::new(metrics.memory_bytes.clone())), metrics }
    }

    /// Returns the difference to the body that the offer names, or to nothing if that was no recent response for this key. So the result
    /// reveals nothing about the responses for other keys.
    ///
    /// A body without a predecessor takes about as long as its compression with gzip.
    pub(crate) fn encode(
        &self,
        key: RequestKey,
        offer: Offer,
        body: &[u8],
        digest: &SharedDigest,
        budget: Budget,
    ) -> Bytes {
        let pool = &self.histories.pool;
        let history = self.histories.get_or_default(key);
        // Held during the work, so that other threads wait for its result instead of repeating it.
        let mut history = lock(&history);
        let base = offer.base.and_then(|base| history.find(&base));
        let SharedDigest(digest) = digest;
        let chunked = match digest.get().and_then(|digest| history.find(digest)) {
            Some(known) => known,
            // The first receiver of this body splits it, and records it for the others.
            None => {
                let new = Arc::new(pool.split(body, history.newest.as_deref()));
                digest.get_or_init(|| new.digest);
                history.push(Arc::clone(&new), budget);
                new
            }
        };
        let difference = history.difference(base.as_deref(), &chunked, pool, budget);
        drop(history);
        self.histories.evict_to(budget);
        self.metrics.count(base.is_some(), chunked.length.saturating_sub(difference.len()));
        difference
    }

    /// Forgets unused requests from time to time.
    pub(crate) async fn evict_unused(self) {
        self.histories.evict_unused().await;
    }
}

impl History {
    fn find(&self, digest: &Digest) -> Option<Arc<ChunkedBody>> {
        let former = self.former.iter().rev().map(|former| &former.body);
        self.newest.iter().chain(former).find(|body| body.digest == *digest).cloned()
    }

    /// Makes `body` the newest one. If the previous one differs, it becomes a former body, and the oldest ones beyond the limit are
    /// dropped.
    fn push(&mut self, body: Arc<ChunkedBody>, budget: Budget) {
        let previous = self.newest.replace(Arc::clone(&body));
        let Some(previous) = previous.filter(|previous| previous.digest != body.digest) else { return };
        let kept = body.positions();
        let replaced = previous.chunks.iter().filter(|chunk| !kept.contains_key(&chunk.digest));
        let own_bytes = size_of_val(&*previous.chunks) + replaced.map(|chunk| chunk.bytes.len()).sum::<usize>();
        self.former.push_back(FormerBody { body: previous, own_bytes });
        let bytes_max = (FORMER_BODIES_FACTOR * body.length).min(budget.bytes_max / 4);
        let mut bytes: usize = self.former.iter().map(|former| former.own_bytes).sum();
        // The previous body stays in any case, because nearly all receivers have it.
        while bytes > bytes_max
            && self.former.len() > 1
            && let Some(oldest) = self.former.pop_front()
        {
            bytes -= oldest.own_bytes;
        }
    }

    /// Returns the difference from `base` to `body`. Differences to the body that was sent last are cached, as far as the budget allows.
    fn difference(
        &mut self,
        base: Option<&ChunkedBody>,
        body: &ChunkedBody,
        pool: &ChunkPool,
        budget: Budget,
    ) -> Bytes {
        if self.differences_to != body.digest {
            self.differences_to = body.digest;
            self.differences_by_base.clear();
        }
        let base_digest = base.map(|base| base.digest);
        if let Some((known, _charge)) = self.differences_by_base.get(&base_digest) {
            return known.clone();
        }
        let difference = Bytes::from(format::encode(base, body).into_boxed_slice());
        let has_space = pool.used_bytes() + to_u64(difference.len()) <= to_u64(budget.bytes_max / 2);
        if has_space || difference.len() <= SMALL_DIFFERENCE_BYTES_MAX {
            self.differences_by_base.insert(base_digest, (difference.clone(), pool.charge(difference.len())));
        }
        difference
    }
}
