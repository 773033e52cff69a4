//! Lets servers send large responses as differences, and rebuilds them for the clients.

use crate::http::limits::LiveLimits;
use crate::http::protocol::body::Body;
use crate::http::protocol::gzip;
use crate::http::protocol::headers::value;
use crate::http::proxy::forwarded_read::ForwardedRead;
use crate::http::workers::Workers;
use crate::telemetry::chain;
use crate::upstream::difference::{DifferenceError, DifferenceReceiver, Exchange, RequestKey};
use crate::upstream::{self, clone_if_buffered};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONTENT_ENCODING, HeaderMap};
use hyper::{Method, Request};
use std::time::Duration;
use tokio::time::timeout;

/// A client gets nothing before the difference is complete, and may expect data much sooner than that of a blocking query. So on a slow
/// link, its read is repeated after this time, and streamed.
const NON_BLOCKING_WAIT_MAX: Duration = Duration::from_secs(2);

/// Rebuilds responses. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Rebuilder {
    pub(crate) receiver: DifferenceReceiver,
    pub(crate) workers: Workers,
    pub(crate) limits: LiveLimits,
}

/// A read that has offered to accept a difference.
pub(super) struct OfferedRead {
    exchange: Exchange,
    /// The same read without the offer. It does not wait, because the server has already responded once.
    fallback: Request<upstream::Body>,
    /// The time limit for receiving the difference.
    wait_max: Duration,
}

impl Rebuilder {
    /// Adds an offer to a request, if that is a read.
    pub(super) fn offer(&self, request: &mut Request<upstream::Body>) -> Option<OfferedRead> {
        if request.method() != Method::GET {
            return None;
        }
        let mut fallback = clone_if_buffered(request)?;
        let read = ForwardedRead::from_request(request.uri(), request.headers());
        let wait_max = if read.is_blocking() { Duration::MAX } else { NON_BLOCKING_WAIT_MAX };
        let read = read.non_blocking();
        fallback.uri_mut().clone_from(read.target());
        let key = RequestKey::of(&read.digest());
        let exchange = self.receiver.offer(key, self.limits.difference_budget(), request.headers_mut());
        Some(OfferedRead { exchange, fallback, wait_max })
    }

    /// Returns the body for the client, and sets its coding in `headers`. If the difference is incomplete, late or damaged, or if there is no
    /// memory for the body, returns the request that has to be sent instead.
    pub(super) async fn rebuild(
        &self,
        read: OfferedRead,
        headers: &mut HeaderMap,
        difference: Incoming,
    ) -> Result<Body, Box<Request<upstream::Body>>> {
        let accepts_gzip = gzip::is_accepted_by(read.fallback.headers());
        let Some(body) = self.receive(read.exchange, difference, read.wait_max, accepts_gzip).await else {
            return Err(Box::new(read.fallback));
        };
        if accepts_gzip {
            headers.insert(CONTENT_ENCODING, value::ENCODING_GZIP);
        } else {
            headers.remove(CONTENT_ENCODING);
        }
        Ok(Body::from(body))
    }

    async fn receive(
        &self,
        exchange: Exchange,
        encoded: Incoming,
        wait_max: Duration,
        accepts_gzip: bool,
    ) -> Option<Vec<u8>> {
        let encoded_bytes = usize::try_from(encoded.size_hint().exact()?).ok()?;
        let _for_difference = self.limits.reserve_spare(encoded_bytes)?;
        let encoded = timeout(wait_max, Limited::new(encoded, encoded_bytes).collect()).await.ok()?.ok()?.to_bytes();
        let difference = exchange.parse(&encoded).inspect_err(log_damage).ok()?;
        let body_bytes = difference.body_bytes;
        let _for_body = self.limits.reserve_spare(body_bytes)?;
        let apply =
            move || exchange.apply(difference, |body| if accepts_gzip { body.to_gzip() } else { body.to_vec() });
        self.workers.run_unless_small(body_bytes, apply).await?.inspect_err(log_damage).ok()
    }
}

/// Logs at a low level, because the metric counts it, and a damaged server would cause a line for each response.
fn log_damage(error: &DifferenceError) {
    tracing::debug!(error = chain(error), "a difference is damaged, so the whole response is requested");
}
