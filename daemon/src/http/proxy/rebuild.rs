//! Lets servers send large responses as differences, and rebuilds them for the clients.

use crate::http::limits::{LiveLimits, Reservation};
use crate::http::protocol::body::Body;
use crate::http::protocol::gzip;
use crate::http::protocol::headers::value;
use crate::http::proxy::forwarded_read::ForwardedRead;
use crate::http::workers::Workers;
use crate::upstream::difference::{BodyDecoder, Coding, DifferenceError, DifferenceReceiver, Exchange, RequestKey};
use crate::upstream::{self, clone_if_buffered};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONTENT_ENCODING, HeaderMap};
use hyper::{Method, Request};
use konsul_replication::tasks::TaskTracker;
use konsul_replication::telemetry::chain;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc};

/// The client of a non-blocking read may expect data soon. So a response without a base that is not complete after this time is streamed.
const STREAM_DELAY: Duration = Duration::from_millis(500);
/// The responses that are rebuilt at the same time. The others wait, because repeating their reads would cost the server far more.
const REBUILDS_MAX: usize = 4;
/// A smaller response does not wait behind large ones.
const UNQUEUED_BYTES_MAX: usize = 64 << 10;

/// Rebuilds responses. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Rebuilder {
    pub(super) receiver: DifferenceReceiver,
    workers: Workers,
    pub(super) limits: LiveLimits,
    slots: Arc<Semaphore>,
}

/// A read that has offered to accept a difference.
pub(super) struct OfferedRead {
    exchange: Exchange,
    /// The same read without the offer. It does not wait, because the server has already responded once.
    fallback: Request<upstream::Body>,
    is_blocking: bool,
}

/// A difference on its way.
struct Download {
    body: Incoming,
    received: Vec<u8>,
    _memory: Reservation,
}

impl Download {
    /// Returns whether more may follow; `None`: the connection has failed.
    async fn receive_more(&mut self) -> Option<bool> {
        let Some(frame) = self.body.frame().await else { return Some(false) };
        self.received.extend_from_slice(frame.ok()?.data_ref()?);
        Some(true)
    }
}

impl Rebuilder {
    pub(crate) fn new(receiver: DifferenceReceiver, workers: Workers, limits: LiveLimits) -> Rebuilder {
        Rebuilder { receiver, workers, limits, slots: Arc::new(Semaphore::new(REBUILDS_MAX)) }
    }

    /// Adds the headers with which a read offers to accept a difference. Returns what is needed to rebuild the response, or `None` if the
    /// request is not a read or cannot be repeated.
    pub(super) fn offer(&self, request: &mut Request<upstream::Body>) -> Option<OfferedRead> {
        if request.method() != Method::GET {
            return None;
        }
        let mut fallback = clone_if_buffered(request)?;
        let read = ForwardedRead::from_request(request.uri(), request.headers());
        let is_blocking = read.is_blocking();
        let read = read.non_blocking();
        fallback.uri_mut().clone_from(read.target());
        let key = RequestKey::of(&read.digest());
        let exchange = self.receiver.offer(key, self.limits.difference_budget(), request.headers_mut());
        Some(OfferedRead { exchange, fallback, is_blocking })
    }

    /// Returns the body for the client, and sets its coding in `headers`. A body of at most `whole_max` bytes is never streamed. If the
    /// difference is incomplete or damaged, or if there is no memory for the body, returns the request that has to be sent instead.
    pub(super) async fn rebuild(
        &self,
        read: OfferedRead,
        headers: &mut HeaderMap,
        difference: Incoming,
        whole_max: usize,
        tasks: &TaskTracker,
    ) -> Result<Body, Box<Request<upstream::Body>>> {
        let OfferedRead { exchange, fallback, is_blocking } = read;
        let coding = if gzip::is_accepted_by(fallback.headers()) { Coding::Gzip } else { Coding::Plain };
        headers.remove(CONTENT_ENCODING);
        // Each `?` in this block leads to the fallback request.
        let rebuilt = async {
            let length = usize::try_from(difference.size_hint().exact()?).ok()?;
            let memory = self.limits.reserve_spare(length)?;
            let mut download = Download { body: difference, received: Vec::with_capacity(length), _memory: memory };
            let began = Instant::now();
            while download.receive_more().await? {
                if !is_blocking
                    && began.elapsed() > STREAM_DELAY
                    && let Some((body_bytes, decoder)) = exchange.begin_stream(&download.received)
                    && body_bytes > whole_max
                {
                    // The download is slow and needs no base, so the client gets the body while it arrives.
                    let (pieces, body) = mpsc::channel(1);
                    tasks.spawn(self.clone().stream(exchange, download, decoder, pieces));
                    return Some(Body::Stream(body));
                }
            }
            let body = self.apply(exchange, download, coding).await?;
            if coding == Coding::Gzip {
                headers.insert(CONTENT_ENCODING, value::ENCODING_GZIP);
            }
            Some(Body::FullUnbudgeted(body))
        };
        rebuilt.await.ok_or_else(|| Box::new(fallback))
    }

    /// Sends the body while it arrives, and keeps it as the next base. The response ends only after its digest was verified.
    async fn stream(
        self,
        exchange: Exchange,
        mut download: Download,
        mut decoder: BodyDecoder,
        pieces: mpsc::Sender<io::Result<Bytes>>,
    ) {
        let sent = async {
            let mut has_more = true;
            loop {
                let position_before = decoder.position();
                let piece = decoder.next_piece(&download.received).inspect_err(log_damage).ok()?;
                if !piece.is_empty() {
                    pieces.send(Ok(piece.into())).await.ok()?;
                } else if decoder.position() > position_before {
                    // The decoder has advanced without output, and may have more to decode.
                    continue;
                } else if has_more {
                    has_more = download.receive_more().await?;
                } else {
                    // Everything is sent. Applying the whole difference verifies its digest and stores the next base.
                    return self.apply(exchange, download, Coding::Plain).await;
                }
            }
        };
        let is_complete = tokio::select! {
            sent = sent => sent.is_some(),
            () = pieces.closed() => return,
        };
        if !is_complete {
            drop(pieces.send(Err(io::Error::other("the response of the server is incomplete or damaged"))).await);
        }
    }

    /// Rebuilds the body from a complete difference, and keeps it as the next base. Returns `None` if the difference is damaged, if memory
    /// is short, or if the node stops.
    async fn apply(&self, exchange: Exchange, download: Download, coding: Coding) -> Option<Bytes> {
        let difference = exchange.parse(&download.received.into()).inspect_err(log_damage).ok()?;
        // Another request may have just rebuilt the same body.
        if let Some(body) = exchange.joined_body(&difference, coding) {
            exchange.accept(difference, &body);
            return Some(body.bytes(coding));
        }
        let body_bytes = difference.body_bytes;
        let _slot = if body_bytes > UNQUEUED_BYTES_MAX { self.slots.acquire().await.ok() } else { None };
        let _reservation = self.limits.reserve_spare(body_bytes)?;
        let apply = move || exchange.apply(difference, |body| body.bytes(coding));
        self.workers.run_unless_small(body_bytes, apply).await?.inspect_err(log_damage).ok()
    }
}

/// Logs at a low level, because the metric counts it, and a damaged server would cause a line for each response.
fn log_damage(error: &DifferenceError) {
    tracing::debug!(error = chain(error), "a difference is damaged, so the whole response is requested");
}
