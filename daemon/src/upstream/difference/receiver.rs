//! The side that requests: it remembers the last body for each request, and verifies each result.

use super::chunks::ChunkedBody;
use super::format::{BodyDecoder, Difference, DifferenceError};
use super::offer::Offer;
use super::store::{Budget, RequestKey, Store};
use crate::metrics::DifferenceMetrics;
use bytes::Bytes;
use hyper::header::HeaderMap;
use konsul_api::sync::lock;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::sleep;

/// The watchers of one change get their responses within this time. Afterwards, only the chunks of the body stay in memory.
const NEWEST_BODY_TTL: Duration = Duration::from_secs(1);

/// Rebuilds responses from differences. Cheap to clone.
#[derive(Clone)]
pub(crate) struct DifferenceReceiver {
    bodies: Arc<Store<ChunkedBody>>,
    /// The body that was verified last. The watchers of one change get it one after the other, each with its own token.
    newest: Arc<Mutex<Option<Arc<VerifiedBody>>>>,
    has_newest: Arc<Notify>,
    metrics: DifferenceMetrics,
}

/// A body with the digest that its sender has computed. It is joined once for all requests that receive this digest.
pub(crate) struct VerifiedBody {
    chunks: Arc<ChunkedBody>,
    plain: OnceLock<Bytes>,
    gzip: OnceLock<Bytes>,
}

/// The form in which a client gets a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Coding {
    Plain,
    Gzip,
}

impl VerifiedBody {
    /// Returns a copy that is not kept for other requests.
    pub(crate) fn to_vec(&self) -> Vec<u8> {
        self.chunks.to_vec()
    }

    pub(crate) fn bytes(&self, coding: Coding) -> Bytes {
        let join = || match coding {
            Coding::Plain => self.chunks.to_vec(),
            Coding::Gzip => self.chunks.to_gzip(),
        };
        self.joined(coding).get_or_init(|| join().into()).clone()
    }

    fn joined(&self, coding: Coding) -> &OnceLock<Bytes> {
        match coding {
            Coding::Plain => &self.plain,
            Coding::Gzip => &self.gzip,
        }
    }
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
            has_newest: Arc::default(),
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

    /// Forgets unused requests from time to time, and the newest body soon.
    pub(crate) async fn evict_unused(self) {
        let forget_newest = async {
            loop {
                self.has_newest.notified().await;
                sleep(NEWEST_BODY_TTL).await;
                lock(&self.newest).take();
            }
        };
        tokio::join!(self.bodies.evict_unused(), forget_newest);
    }

    fn newest_for(&self, difference: &Difference) -> Option<Arc<VerifiedBody>> {
        lock(&self.newest).clone().filter(|known| known.chunks.digest == difference.digest)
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

    /// Returns the body if another request has just joined it in this coding, so that [`Exchange::accept`] is all that is left to do.
    pub(crate) fn joined_body(&self, difference: &Difference, coding: Coding) -> Option<Arc<VerifiedBody>> {
        self.receiver.newest_for(difference).filter(|known| known.joined(coding).get().is_some())
    }

    /// Returns what `read` makes of the verified body, and remembers the body for the next request. After an error, the caller has to
    /// repeat its request without an offer.
    pub(crate) fn apply<T>(
        self,
        difference: Difference,
        read: impl FnOnce(&VerifiedBody) -> T,
    ) -> Result<T, DifferenceError> {
        let body = match self.receiver.newest_for(&difference) {
            Some(known) => known,
            None => {
                let chunks = difference.apply(&self.receiver.bodies.pool).inspect_err(|_| self.reject())?;
                let body =
                    Arc::new(VerifiedBody { chunks: chunks.into(), plain: OnceLock::new(), gzip: OnceLock::new() });
                *lock(&self.receiver.newest) = Some(Arc::clone(&body));
                self.receiver.has_newest.notify_one();
                body
            }
        };
        let result = read(&body);
        self.accept(difference, &body);
        Ok(result)
    }

    /// Remembers the result of this difference for the next request.
    pub(crate) fn accept(self, difference: Difference, body: &VerifiedBody) {
        let DifferenceReceiver { bodies, metrics, .. } = &self.receiver;
        metrics.count(difference.has_base(), body.chunks.length.saturating_sub(difference.encoded_bytes));
        bodies.replace(self.key, Some(Arc::clone(&body.chunks)));
        // Both refer to the base, which would still count.
        drop((difference, self.base));
        bodies.evict_to(self.budget);
    }

    /// Forgets the base, which may be the damaged part.
    fn reject(&self) {
        self.receiver.metrics.damaged.inc();
        self.receiver.bodies.replace(self.key, None);
    }
}
