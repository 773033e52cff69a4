//! Reads the body of a request up to a limit.

use crate::http::limits::LiveLimits;
use crate::http::limits::Reservation;
use crate::http::protocol::error::ApiError;
use crate::http::protocol::request_body::RequestBody;
use crate::upstream;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Either, Full};
use hyper::body::Body as _;
use konsul_api::number::to_u64;
use konsul_api::sync::lock;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// A body up to this size does not count in the memory for request bodies.
const UNBUDGETED_BYTES_MAX: u64 = 4 << 10;
/// A body is in memory twice: as received, and as parsed.
const BODY_COPIES_IN_MEMORY: u64 = 2;

/// The largest rest of a body that is read after the request was handled, and the longest time for it.
const DRAIN_BYTES_MAX: u64 = 64 << 10;
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Takes back the rest of a body that the handler of a request has not read. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct UnreadBody(Arc<Mutex<Option<RequestBody>>>);

impl UnreadBody {
    /// Returns the rest. There is none before the upload is dropped, or if the whole body was read.
    pub(crate) fn take(&self) -> Option<RequestBody> {
        lock(&self.0).take()
    }
}

/// Reads and discards the rest of a body, so that the connection can be used for another request. Returns `false` if the rest is too large
/// or does not arrive in time.
pub(crate) async fn drain_body(mut rest: RequestBody) -> bool {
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
pub(crate) struct BodyLimit {
    pub(crate) bytes_max: u64,
    /// The advice that the error text gives after the sizes.
    pub(crate) error_advice: &'static str,
}

impl BodyLimit {
    pub(crate) fn too_large_error(&self, bytes: u64) -> ApiError {
        ApiError::too_large(format!(
            "Request body({bytes} bytes) too large, max size: {} bytes. {}",
            self.bytes_max, self.error_advice
        ))
    }
}

/// The body of a request, and the time that the client may take to send it: a fixed time, plus one second per KiB, so that a client
/// cannot occupy a connection by sending a byte now and then.
#[derive(Debug)]
pub(crate) struct Upload {
    /// `None` if the request has no body.
    body: Option<RequestBody>,
    /// A body that was read before.
    buffered_body: Option<Bytes>,
    /// The memory budget in which the body is counted.
    limits: Option<LiveLimits>,
    timeout: Duration,
    started_at: Instant,
    received_bytes: u64,
    /// Receives the part of the body that was not read.
    unread_body: Option<UnreadBody>,
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let (Some(body), Some(rest)) = (self.body.take(), &self.unread_body)
            && !body.is_end_stream()
        {
            *lock(&rest.0) = Some(body);
        }
    }
}

impl Upload {
    /// Creates an upload whose time begins now. `unread_body`: receives the part of the body that is not read.
    pub(crate) fn new(body: RequestBody, limits: &LiveLimits, unread_body: Option<UnreadBody>) -> Upload {
        let timeout = limits.current().transfer_timeout;
        let body = Some(body);
        let limits = Some(limits.clone());
        let started_at = Instant::now();
        Upload { body, buffered_body: None, limits, timeout, started_at, received_bytes: 0, unread_body }
    }

    /// Creates the upload of a request without a body.
    pub(crate) fn empty() -> Upload {
        let timeout = Duration::ZERO;
        let started_at = Instant::now();
        Upload {
            body: None,
            buffered_body: None,
            limits: None,
            timeout,
            started_at,
            received_bytes: 0,
            unread_body: None,
        }
    }

    /// Creates the upload of a body that was read before.
    pub(crate) fn from_bytes(whole: Bytes) -> Upload {
        let mut upload = Upload::empty();
        upload.buffered_body = Some(whole);
        upload
    }

    /// Returns the body, to be forwarded.
    pub(crate) fn into_body(mut self) -> upstream::Body {
        match self.body.take() {
            Some(unread) => Either::Right(unread.map_err(std::io::Error::other).boxed()),
            None => Either::Left(Full::new(self.buffered_body.take().unwrap_or_default())),
        }
    }

    /// Returns the length, if the client has announced it.
    fn content_length(&self) -> Option<u64> {
        self.body.as_ref().map_or(Some(0), |body| body.size_hint().exact())
    }

    /// Returns whether the client has announced a length within the limit.
    pub(crate) fn is_known_to_fit(&self, limit: BodyLimit) -> bool {
        self.content_length().is_some_and(|bytes| bytes <= limit.bytes_max)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(|body| body.is_end_stream())
    }

    /// Refuses a body whose announced length exceeds the limit, before anything is read.
    pub(crate) fn check_content_length(&self, limit: BodyLimit) -> Result<(), ApiError> {
        match self.content_length() {
            Some(bytes) if bytes > limit.bytes_max => Err(limit.too_large_error(bytes)),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the next piece of data. Trailers are skipped.
    pub(crate) async fn next_chunk(&mut self) -> Result<Option<Bytes>, ApiError> {
        if let Some(whole) = self.buffered_body.take() {
            return Ok(Some(whole));
        }
        loop {
            // Each KiB that has arrived extends the deadline by one second.
            let until = self.started_at + self.timeout + Duration::from_secs(self.received_bytes >> 10);
            let Some(body) = &mut self.body else { return Ok(None) };
            // Needs no timer for data that is already there.
            let Ok(frame) = tokio::time::timeout_at(until, body.frame()).await else {
                return Err(ApiError::SlowBody {
                    received_bytes: self.received_bytes,
                    waited_s: self.started_at.elapsed().as_secs(),
                });
            };
            let Some(frame) = frame else {
                self.body = None;
                return Ok(None);
            };
            if let Ok(data) = frame?.into_data() {
                self.received_bytes += to_u64(data.len());
                return Ok(Some(data));
            }
        }
    }
}

/// Reserves memory for a body whose length may not be known yet.
struct BodyMemory {
    limits: Option<LiveLimits>,
    reserved_bytes: u64,
    reservation: Option<Reservation>,
}

impl BodyMemory {
    /// Reserves memory for this many bytes in total. At least doubles the reservation, so that a chunked body rarely needs another one.
    fn grow_to(&mut self, bytes: u64) -> Result<(), ApiError> {
        if bytes <= self.reserved_bytes.max(UNBUDGETED_BYTES_MAX) {
            return Ok(());
        }
        let Some(limits) = &self.limits else { return Ok(()) };
        let wanted = bytes.max(self.reserved_bytes * 2);
        // Released first, because the previous reservation is part of the new one.
        self.reservation = None;
        let reserved = usize::try_from(wanted * BODY_COPIES_IN_MEMORY).unwrap_or(usize::MAX);
        self.reservation = Some(limits.reserve(reserved)?);
        self.reserved_bytes = wanted;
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
pub(crate) async fn read(mut body: Upload, limit: BodyLimit) -> Result<Bytes, ApiError> {
    body.check_content_length(limit)?;
    let announced = body.content_length().unwrap_or(0);
    let mut memory = BodyMemory { limits: body.limits.take(), reserved_bytes: 0, reservation: None };
    memory.grow_to(announced)?;
    let Some(first) = body.next_chunk().await? else {
        return Ok(Bytes::new());
    };
    let mut bytes = to_u64(first.len());
    if bytes > limit.bytes_max {
        return Err(limit.too_large_error(bytes));
    }
    memory.grow_to(bytes)?;
    if body.is_end_stream() {
        return Ok(memory.attach(first));
    }
    let mut whole = Vec::with_capacity(usize::try_from(announced).unwrap_or(0).max(first.len()));
    whole.extend_from_slice(&first);
    while let Some(chunk) = body.next_chunk().await? {
        bytes += to_u64(chunk.len());
        if bytes > limit.bytes_max {
            return Err(limit.too_large_error(bytes));
        }
        memory.grow_to(bytes)?;
        whole.extend_from_slice(&chunk);
    }
    Ok(memory.attach(Bytes::from(whole)))
}
