//! Sends many requests at once over one connection to one node. If a request fails, the caller learns whether it can have arrived.
//!
//! A request is queued, then written, then answered. Once it is written, its outcome is unknown until the response arrives. An
//! atomic flag decides whether the writer or a caller that gives up comes first: a request given up while it is queued is never sent.

use super::frame::{self, FrameError};
use super::handshake::{ConnectError, DialTarget, Dialer};
use super::protocol::{ConnectionPurpose, FRAME_BYTES_MAX, FrameKind};
use super::serial_connection::TaskSpawner;
use super::stream::{FrameReader, MaybeTlsStream};
use crate::metrics::{GaugeGuard, PeerMetrics};
use crate::telemetry::chain;
use bytes::Bytes;
use konsul_api::sync::lock;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::io::{AsyncWriteExt, WriteHalf};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{debug, info};

/// Longest request: the longest frame without its kind and the longest id.
const REQUEST_BYTES_MAX: usize = FRAME_BYTES_MAX - 11;
/// Number of requests that wait for the writer. When the queue is full, callers wait.
const QUEUED_REQUESTS_MAX: usize = 4096;
/// Requests are collected into one write up to this size.
const COALESCED_WRITE_BYTES: usize = 256 << 10;
/// An unused connection is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A connection that has brought no response for this time takes no further requests, which then open a new one. TCP does not notice
/// a connection that a proxy has forgotten.
const SILENCE_THRESHOLD: Duration = Duration::from_secs(2);
/// How often a connection that takes no more requests is checked for unanswered ones.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The reason why a request got no response.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    /// The request never reached the peer. It may be sent again, also to another node.
    #[error("request to {peer} was not sent")]
    NotSent {
        peer: String,
        #[source]
        reason: NotSentReason,
    },
    /// The request was sent and may have been carried out. Its outcome is unknown.
    #[error("request to {peer} was sent but not answered; its outcome is unknown")]
    NoResponse {
        peer: String,
        #[source]
        reason: NoResponseReason,
    },
}

impl CallError {
    /// Returns whether the peer has answered, and runs a release to which this one does not talk.
    pub fn is_peer_too_old(&self) -> bool {
        let CallError::NotSent { reason: NotSentReason::Connect(cause), .. } = self else { return false };
        matches!(**cause, ConnectError::PeerTooOld { .. })
    }
}

/// The reason why a request was not sent.
#[derive(Debug, Clone, thiserror::Error)]
pub enum NotSentReason {
    #[error(transparent)]
    Connect(Arc<ConnectError>),
    #[error("not sent within {waited_ms} ms")]
    TimedOut { waited_ms: u128 },
    #[error("it has {bytes} bytes, more than a message may have")]
    RequestTooLong { bytes: usize },
    #[error("the connection was closed before its turn came")]
    ConnectionClosed,
}

/// The reason why a request that was sent got no response.
#[derive(Debug, Clone, thiserror::Error)]
pub enum NoResponseReason {
    #[error("{0}")]
    ConnectionBroken(String),
    #[error("no response within {waited_ms} ms")]
    TimedOut { waited_ms: u128 },
    #[error("the peer failed: {0}")]
    PeerFailed(String),
}

#[derive(Debug)]
enum CallFailure {
    NotSent(NotSentReason),
    NoResponse(NoResponseReason),
}

type ReplySender = oneshot::Sender<Result<Bytes, CallFailure>>;

/// A queued request.
struct QueuedCall {
    id: u64,
    request: Bytes,
    /// Set by the writer, or by the caller when it gives up, whichever comes first.
    is_sent_or_cancelled: Arc<AtomicBool>,
    reply: ReplySender,
}

/// Requests that were written and not answered yet.
#[derive(Debug, Clone, Default)]
struct PendingCalls {
    replies: Arc<Mutex<HashMap<u64, ReplySender>>>,
    /// The time since which a response is due and none has arrived. It also counts requests whose callers have given up.
    silent_since: Arc<Mutex<Option<Instant>>>,
}

impl PendingCalls {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, ReplySender>> {
        lock(&self.replies)
    }

    fn is_silent(&self) -> bool {
        lock(&self.silent_since).is_some_and(|since| since.elapsed() >= SILENCE_THRESHOLD)
    }

    fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    fn fail_all(&self, text: &str) {
        let all = std::mem::take(&mut *self.lock());
        for (_, reply) in all {
            reply_to(reply, Err(CallFailure::NoResponse(NoResponseReason::ConnectionBroken(text.to_owned()))));
        }
    }
}

/// Sends the result to the caller. If the caller has given up, the result is dropped.
fn reply_to(reply: ReplySender, response: Result<Bytes, CallFailure>) {
    if reply.send(response).is_err() {
        debug!("a response arrived after its timeout");
    }
}

/// One shared connection. Its own task opens it, and ends after this is dropped and all requests are answered.
#[derive(Debug)]
pub(super) struct Mux {
    target: DialTarget,
    queue: mpsc::Sender<QueuedCall>,
    pending: PendingCalls,
    last_request_id: AtomicU64,
    metrics: PeerMetrics,
}

impl Mux {
    /// Starts the task that connects.
    pub(super) fn start(dialer: Dialer, target: DialTarget, tasks: &TaskSpawner) -> Mux {
        let (queue, calls) = mpsc::channel(QUEUED_REQUESTS_MAX);
        let pending = PendingCalls::default();
        let metrics = dialer.metrics.clone();
        let driver = ConnectionDriver { dialer, target: target.clone(), calls, pending: pending.clone() };
        let stop = tasks.stop.clone();
        tasks.tracker.spawn_on(async move { driver.run(stop.cancelled_owned()).await }, &tasks.request_runtime);
        Mux { target, queue, pending, last_request_id: AtomicU64::new(0), metrics }
    }

    /// Returns whether this connection is still usable and leads to that node.
    pub(super) fn is_usable_for(&self, target: &DialTarget) -> bool {
        self.target == *target && !self.queue.is_closed() && !self.pending.is_silent()
    }

    /// Sends the request and waits for its response. If the future is dropped, the request may still be sent, and its response is
    /// discarded.
    pub(super) async fn call(&self, request: Bytes, start: Instant, deadline: Instant) -> Result<Bytes, CallError> {
        if request.len() > REQUEST_BYTES_MAX {
            return Err(self.call_error(CallFailure::NotSent(NotSentReason::RequestTooLong { bytes: request.len() })));
        }
        let _counted = GaugeGuard::new(&self.metrics.outgoing_in_flight);
        let id = self.last_request_id.fetch_add(1, Ordering::Relaxed) + 1;
        let (reply, response) = oneshot::channel();
        let is_sent_or_cancelled = Arc::new(AtomicBool::new(false));
        let guard = CallGuard { id, is_sent_or_cancelled: Arc::clone(&is_sent_or_cancelled), pending: &self.pending };
        let call = QueuedCall { id, request, is_sent_or_cancelled, reply };
        let waited_ms = || start.elapsed().as_millis();
        match timeout_at(deadline, self.queue.send(call)).await {
            Ok(Ok(())) => {}
            Ok(Err(_closed)) => return Err(self.call_error(CallFailure::NotSent(NotSentReason::ConnectionClosed))),
            Err(_elapsed) => {
                return Err(self.call_error(CallFailure::NotSent(NotSentReason::TimedOut { waited_ms: waited_ms() })));
            }
        }
        // Without a response, the request is cancelled if it is still queued. Only then may the error say that it was not sent.
        let response = match timeout_at(deadline, response).await {
            Ok(Ok(response)) => response,
            Ok(Err(_closed)) if guard.cancel_if_unsent() => Err(CallFailure::NotSent(NotSentReason::ConnectionClosed)),
            Ok(Err(_closed)) => {
                Err(CallFailure::NoResponse(NoResponseReason::ConnectionBroken("this node is stopping".to_owned())))
            }
            Err(_elapsed) if guard.cancel_if_unsent() => {
                Err(CallFailure::NotSent(NotSentReason::TimedOut { waited_ms: waited_ms() }))
            }
            Err(_elapsed) => Err(CallFailure::NoResponse(NoResponseReason::TimedOut { waited_ms: waited_ms() })),
        };
        response.map_err(|failure| self.call_error(failure))
    }

    fn call_error(&self, failure: CallFailure) -> CallError {
        let peer = self.target.display_name();
        match failure {
            CallFailure::NotSent(reason) => CallError::NotSent { peer, reason },
            CallFailure::NoResponse(reason) => CallError::NoResponse { peer, reason },
        }
    }
}

/// A caller that waits for a response. Dropping this removes its request from the pending ones.
struct CallGuard<'a> {
    id: u64,
    is_sent_or_cancelled: Arc<AtomicBool>,
    pending: &'a PendingCalls,
}

impl CallGuard<'_> {
    /// Gives up the request. Returns true if it was not sent and will never be.
    fn cancel_if_unsent(&self) -> bool {
        !self.is_sent_or_cancelled.swap(true, Ordering::AcqRel)
    }
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        // An answered request is no longer in the table. One that was not written is not in the table either, and will never be.
        if !self.cancel_if_unsent() {
            self.pending.lock().remove(&self.id);
        }
    }
}

/// The task that runs the connection of a `Mux`.
struct ConnectionDriver {
    dialer: Dialer,
    target: DialTarget,
    calls: mpsc::Receiver<QueuedCall>,
    pending: PendingCalls,
}

impl ConnectionDriver {
    /// Connects, and passes requests and responses until the connection ends. Then it fails the requests that are pending or queued.
    async fn run(mut self, stopped: impl Future<Output = ()>) {
        let mut stopped = std::pin::pin!(stopped);
        let dialed = tokio::select! {
            () = &mut stopped => return self.refuse_queued(&NotSentReason::ConnectionClosed).await,
            dialed = self.dialer.dial(&self.target, ConnectionPurpose::Forward) => dialed,
        };
        let (mut read, write) = match dialed {
            Ok((wire, _)) => wire.split(),
            Err(error) => {
                let peer = self.target.display_name();
                let why = chain(&error);
                if self.dialer.log_throttle.should_log(&peer, &why, Instant::now().into_std()) {
                    info!(peer, error = why, "peer not reached");
                }
                return self.refuse_queued(&NotSentReason::Connect(Arc::new(error))).await;
            }
        };
        let ended = tokio::select! {
            () = &mut stopped => "this node is stopping".to_owned(),
            ended = write_calls(write, &mut self.calls, &self.pending) => ended,
            ended = read_responses(&mut read, &self.pending) => ended,
        };
        debug!(peer = self.target.display_name(), reason = ended, "forward connection ended");
        self.calls.close();
        self.pending.fail_all(&ended);
        self.refuse_queued(&NotSentReason::ConnectionClosed).await;
    }

    async fn refuse_queued(&mut self, reason: &NotSentReason) {
        self.calls.close();
        while let Some(call) = self.calls.recv().await {
            reply_to(call.reply, Err(CallFailure::NotSent(reason.clone())));
        }
    }
}

/// Writes requests as they arrive. Returns the reason why it ended.
async fn write_calls(
    mut write: WriteHalf<MaybeTlsStream>,
    calls: &mut mpsc::Receiver<QueuedCall>,
    pending: &PendingCalls,
) -> String {
    let mut out = Vec::new();
    loop {
        let call = match timeout(IDLE_TIMEOUT, calls.recv()).await {
            Ok(Some(call)) => call,
            Ok(None) => {
                // The pool dropped this connection. Requests that were sent are still answered; each caller has its own time limit.
                while !pending.is_empty() {
                    sleep(DRAIN_POLL_INTERVAL).await;
                }
                return "the connection is no longer needed".to_owned();
            }
            Err(_) if pending.is_empty() => return "the connection was idle".to_owned(),
            Err(_) => continue,
        };
        frame::clear_and_shrink(&mut out);
        register_and_encode_call(&mut out, call, pending);
        while out.len() < COALESCED_WRITE_BYTES
            && let Ok(call) = calls.try_recv()
        {
            register_and_encode_call(&mut out, call, pending);
        }
        let written = async {
            write.write_all(&out).await?;
            write.flush().await
        };
        if let Err(error) = written.await {
            return format!("the connection broke while sending: {error}");
        }
    }
}

/// Adds the call to `pending` and appends its frame to `out`, unless the caller has given up. The call is added before it is marked as
/// sent, so that a caller that gives up afterwards finds it there.
fn register_and_encode_call(out: &mut Vec<u8>, call: QueuedCall, pending: &PendingCalls) {
    pending.lock().insert(call.id, call.reply);
    let was_cancelled = call.is_sent_or_cancelled.swap(true, Ordering::AcqRel);
    if was_cancelled {
        pending.lock().remove(&call.id);
        return;
    }
    lock(&pending.silent_since).get_or_insert_with(Instant::now);
    let put = frame::encode_into(out, FrameKind::Forward, call.id, |out| out.extend_from_slice(&call.request));
    put.expect("its length was checked before it was queued");
}

/// Passes responses to their callers. Returns the reason why it ended.
async fn read_responses(read: &mut FrameReader, pending: &PendingCalls) -> String {
    loop {
        let frame = match read.next().await {
            Ok(frame) => frame,
            Err(error @ FrameError::Closed) => return error.to_string(),
            Err(error) => return chain(&error),
        };
        let response = match frame.kind {
            FrameKind::Response => Ok(frame.payload),
            FrameKind::Failed => {
                let text = String::from_utf8_lossy(&frame.payload).into_owned();
                Err(CallFailure::NoResponse(NoResponseReason::PeerFailed(text)))
            }
            other => return format!("the peer sent {other:?} on a forward connection"),
        };
        // `None` means that the caller gave up.
        let reply = pending.lock().remove(&frame.id);
        *lock(&pending.silent_since) = (!pending.is_empty()).then(Instant::now);
        if let Some(reply) = reply {
            reply_to(reply, response);
        }
    }
}
