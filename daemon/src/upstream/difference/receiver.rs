//! The side that requests: it remembers the last body for each request, and verifies each result.

use super::chunks::ChunkedBody;
use super::format::{BodyDecoder, Difference, DifferenceError};
use super::offer::Offer;
use super::store::{Budget, RequestKey, Store};
use crate::metrics::DifferenceMetrics;
use bytes::Bytes;
use hyper::header::HeaderMap;
use konsul_api::sync::lock;
use std::sync::{Arc, Mutex, Weak};

/// Rebuilds responses from differences. Cheap to clone.
#[derive(Clone)]
pub(crate) struct DifferenceReceiver {
    bodies: Arc<Store<ChunkedBody>>,
    /// The body that was verified last. The watchers of one change get it one after the other, each with its own token.
    newest: Arc<Mutex<Weak<ChunkedBody>>>,
    metrics: DifferenceMetrics,
}

/// A request that has offered to accept a difference.
pub(crate) struct Exchange {
    receiver: DifferenceReceiver,
    key: RequestKey,
    /// Kept until the response arrives, because an equal request may replace it in the store meanwhile.
    base: Option<Arc<ChunkedBody>>,
    budget: Budget,
}

impl DifferenceReceiver {
    pub(crate) fn new(metrics: DifferenceMetrics) -> DifferenceReceiver {
        DifferenceReceiver {
            bodies: Arc::new(Store::new(metrics.memory_bytes.clone())),
            newest: Arc::default(),
            metrics,
        }
    }

    /// Adds an offer to the headers of a request. It names the last body for this key.
    pub(crate) fn offer(&self, key: RequestKey, budget: Budget, request: &mut HeaderMap) -> Exchange {
        let base = self.bodies.get(key);
        let offer = Offer { base: base.as_ref().map(|base| base.digest), body_bytes_max: budget.body_bytes_max() };
        offer.write_headers(request);
        Exchange { receiver: self.clone(), key, base, budget }
    }

    /// Forgets unused requests from time to time.
    pub(crate) async fn evict_unused(self) {
        self.bodies.evict_unused().await;
    }
}

impl Exchange {
    /// Reads a difference. This is cheap, and shows what [`Exchange::apply`] will cost.
    pub(crate) fn parse(&self, encoded: &Bytes) -> Result<Difference, DifferenceError> {
        Difference::parse(encoded, self.base.as_ref(), self.budget.body_bytes_max()).inspect_err(|_| self.reject())
    }

    /// Returns the length of the body and a decoder for it, if `received` begins a difference without a base.
    pub(crate) fn begin_stream(&self, received: &[u8]) -> Option<(usize, BodyDecoder)> {
        let difference =
            Difference::parse(&Bytes::copy_from_slice(received), None, self.budget.body_bytes_max()).ok()?;
        Some((difference.body_bytes, BodyDecoder::new(&difference)))
    }

    /// Returns what `read` makes of the verified body, and remembers the body for the next request. After an error, the caller has to
    /// repeat its request without an offer.
    pub(crate) fn apply<T>(
        self,
        difference: Difference,
        read: impl FnOnce(&ChunkedBody) -> T,
    ) -> Result<T, DifferenceError> {
        let DifferenceReceiver { bodies, newest, metrics } = &self.receiver;
        let known = lock(newest).upgrade().filter(|known| known.digest == difference.digest);
        let body = match known {
            Some(known) => known,
            None => Arc::new(difference.apply(&bodies.pool).inspect_err(|_| self.reject())?),
        };
        *lock(newest) = Arc::downgrade(&body);
        metrics.count(difference.has_base(), body.length.saturating_sub(difference.encoded_bytes));
        let result = read(&body);
        bodies.replace(self.key, Some(body));
        // Both refer to the base, which would still count.
        drop((difference, self.base));
        bodies.evict_to(self.budget);
        Ok(result)
    }

    /// Forgets the base, which may be the damaged part.
    fn reject(&self) {
        self.receiver.metrics.damaged.inc();
        self.receiver.bodies.replace(self.key, None);
    }
}
