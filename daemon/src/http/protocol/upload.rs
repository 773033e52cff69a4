//! Reads the body of a request up to a limit.

use crate::http::limits::LiveLimits;
use crate::http::limits::Reservation;
use crate::http::protocol::error::ApiError;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Either, Full};
use hyper::body::{Body as _, Incoming};
use konsul_api::number::to_u64;
use konsul_api::sync::lock;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// A body up to this size does not count in the memory for request bodies.
const UNCOUNTED_BYTES: u64 = 4 << 10;
/// A body is in memory twice: as received, and as parsed.
const BODY_COPIES: u64 = 2;

/// The largest rest of a body that is read after the request was handled, and the longest time for it.
const DRAIN_BYTES_MAX: u64 = 64 << 10;
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Takes back the rest of a body that the handler of a request has not read. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct UnreadBody(Arc<Mutex<Option<Incoming>>>);

impl UnreadBody {
    /// Returns the rest. There is none before the upload is dropped, or if the whole body was read.
    pub(crate) fn take(&self) -> Option<Incoming> {
        lock(&self.0).take()
    }
}

/// Reads and discards the rest of a body, so that the connection can be used for another request. Returns `false` if the rest is too large
/// or does not arrive in time.
pub(crate) async fn discard(mut rest: Incoming) -> bool {
    if rest.size_hint().lower() > DRAIN_BYTES_MAX {
        return false;
    }
    let read = async {
        let mut bytes = 0;
        while let Some(frame) = rest.frame().await {
            let Ok(frame) = frame else { return false };
            bytes += frame.data_ref().map_or(0, |data| to_u64(data.len()));
            if bytes > DRAIN_BYTES_MAX {
                return false;
            }
        }
        true
    };
    tokio::time::timeout(DRAIN_TIMEOUT, read).await.unwrap_or(false)
}

/// A limit on a request body.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limit {
    pub(crate) bytes_max: u64,
    /// The advice that the error text gives after the sizes.
    pub(crate) advice: &'static str,
}

impl Limit {
    pub(crate) fn refusal(&self, bytes: u64) -> ApiError {
        ApiError::too_large(format!(
            "Request body({bytes} bytes) too large, max size: {} bytes. {}",
            self.bytes_max, self.advice
        ))
    }
}

/// The body of a request, and the time that the client may take to send it: a fixed time, plus one second per KiB, so that a client
/// cannot occupy a connection by sending a byte now and then.
#[derive(Debug)]
pub(crate) struct Upload {
    /// `None` if the request has no body.
    body: Option<Incoming>,
    /// A body that was read before.
    buffered: Option<Bytes>,
    /// The memory budget in which the body is counted.
    limits: Option<LiveLimits>,
    timeout: Duration,
    began: Instant,
    bytes: u64,
    /// Receives the part of the body that was not read.
    unread: Option<UnreadBody>,
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let (Some(body), Some(rest)) = (self.body.take(), &self.unread)
            && !body.is_end_stream()
        {
            *lock(&rest.0) = Some(body);
        }
    }
}

impl Upload {
    /// Creates an upload whose time begins now. `unread`: receives the part of the body that is not read.
    pub(crate) fn new(body: Incoming, limits: &LiveLimits, unread: Option<UnreadBody>) -> Upload {
        let timeout = limits.current().transfer_timeout;
        let (body, limits, began) = (Some(body), Some(limits.clone()), Instant::now());
        Upload { body, buffered: None, limits, timeout, began, bytes: 0, unread }
    }

    /// Creates the upload of a request without a body.
    pub(crate) fn none() -> Upload {
        let (timeout, began) = (Duration::ZERO, Instant::now());
        Upload { body: None, buffered: None, limits: None, timeout, began, bytes: 0, unread: None }
    }

    /// Creates the upload of a body that was read before.
    pub(crate) fn from_bytes(whole: Bytes) -> Upload {
        let mut upload = Upload::none();
        upload.buffered = Some(whole);
        upload
    }

    /// Returns the body, to be forwarded.
    pub(crate) fn into_body(mut self) -> Either<Full<Bytes>, Incoming> {
        match self.body.take() {
            Some(unread) => Either::Right(unread),
            None => Either::Left(Full::new(self.buffered.take().unwrap_or_default())),
        }
    }

    /// Returns the length, if the client has announced it.
    fn content_length(&self) -> Option<u64> {
        self.body.as_ref().map_or(Some(0), |body| body.size_hint().exact())
    }

    /// Returns whether the client has announced a length within the limit.
    pub(crate) fn is_short(&self, limit: Limit) -> bool {
        self.content_length().is_some_and(|bytes| bytes <= limit.bytes_max)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(|body| body.is_end_stream())
    }

    /// Refuses a body whose announced length exceeds the limit, before anything is read.
    pub(crate) fn check(&self, limit: Limit) -> Result<(), ApiError> {
        match self.content_length() {
            Some(bytes) if bytes > limit.bytes_max => Err(limit.refusal(bytes)),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the next piece of data. Trailers are skipped.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, ApiError> {
        if let Some(whole) = self.buffered.take() {
            return Ok(Some(whole));
        }
        loop {
            let until = self.began + self.timeout + Duration::from_secs(self.bytes >> 10);
            let Some(body) = &mut self.body else { return Ok(None) };
            // Needs no timer for data that is already there.
            let Ok(frame) = tokio::time::timeout_at(until, body.frame()).await else {
                return Err(ApiError::SlowBody { bytes: self.bytes, waited_s: self.began.elapsed().as_secs() });
            };
            let Some(frame) = frame else {
                self.body = None;
                return Ok(None);
            };
            if let Ok(data) = frame.map_err(|source| ApiError::Body { source })?.into_data() {
                self.bytes += to_u64(data.len());
                return Ok(Some(data));
            }
        }
    }
}

/// Reserves memory for a body whose length may not be known yet.
struct BodyMemory {
    limits: Option<LiveLimits>,
    bytes: u64,
    reservation: Option<Reservation>,
}

impl BodyMemory {
    /// Reserves memory for this many bytes in total. At least doubles the reservation, so that a chunked body rarely needs another one.
    fn grow_to(&mut self, bytes: u64) -> Result<(), ApiError> {
        let Some(limits) = self.limits.as_ref().filter(|_| bytes > self.bytes.max(UNCOUNTED_BYTES)) else {
            return Ok(());
        };
        let wanted = bytes.max(self.bytes * 2);
        // Released first, because the previous reservation is part of the new one.
        self.reservation = None;
        let reserved = usize::try_from(wanted * BODY_COPIES).unwrap_or(usize::MAX);
        self.reservation = Some(limits.reserve(reserved)?);
        self.bytes = wanted;
        Ok(())
    }

    fn attach(self, body: Bytes) -> Bytes {
        match self.reservation {
            Some(reservation) => reservation.attach(body),
            None => body,
        }
    }
}

/// Reads the whole body. A body that arrives in one piece is not copied. A chunked body is counted while it arrives.
pub(crate) async fn read(mut body: Upload, limit: Limit) -> Result<Bytes, ApiError> {
    body.check(limit)?;
    let announced = body.content_length().unwrap_or(0);
    let mut memory = BodyMemory { limits: body.limits.take(), bytes: 0, reservation: None };
    memory.grow_to(announced)?;
    let Some(first) = body.next().await? else {
        return Ok(Bytes::new());
    };
    let mut bytes = to_u64(first.len());
    if bytes > limit.bytes_max {
        return Err(limit.refusal(bytes));
    }
    memory.grow_to(bytes)?;
    if body.is_end_stream() {
        return Ok(memory.attach(first));
    }
    let mut whole = Vec::with_capacity(usize::try_from(announced).unwrap_or(0).max(first.len()));
    whole.extend_from_slice(&first);
    while let Some(chunk) = body.next().await? {
        bytes += to_u64(chunk.len());
        if bytes > limit.bytes_max {
            return Err(limit.refusal(bytes));
        }
        memory.grow_to(bytes)?;
        whole.extend_from_slice(&chunk);
    }
    Ok(memory.attach(Bytes::from(whole)))
}
