//! Sends many requests at once over one connection to one node. If a request fails, the caller learns whether it can have arrived.
//!
//! A request is queued, then written, then answered. Once it is written, its outcome is unknown until the response arrives. An
//! atomic flag decides whether the writer or a caller that gives up comes first: a request given up while it is queued is never sent.

use super::frame::{self, FrameError};
use super::handshake::{ConnectError, Dialer, Target};
use super::link::Tasks;
use super::protocol::{FRAME_BYTES_MAX, Kind, Purpose};
use super::stream::{FrameReader, Stream};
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
const QUEUE_MAX: usize = 4096;
/// Requests are collected into one write up to this size.
const COALESCE_BYTES: usize = 256 << 10;
/// An unused connection is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a connection that takes no more requests is checked for unanswered ones.
const DRAIN_INTERVAL: Duration = Duration::from_millis(100);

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
    Lost {
        peer: String,
        #[source]
        reason: LostReason,
    },
}

/// The reason why a request was not sent.
#[derive(Debug, Clone, thiserror::Error)]
pub enum NotSentReason {
    #[error(transparent)]
    Connect(Arc<ConnectError>),
    #[error("not sent within {waited_ms} ms")]
    TimedOut { waited_ms: u128 },
    #[error("it has {bytes} bytes, more than a message may have")]
    TooLong { bytes: usize },
    #[error("the connection was closed before its turn came")]
    Closed,
}

/// The reason why a request that was sent got no response.
#[derive(Debug, Clone, thiserror::Error)]
pub enum LostReason {
    #[error("{0}")]
    Broken(String),
    #[error("no response within {waited_ms} ms")]
    TimedOut { waited_ms: u128 },
    #[error("the peer failed: {0}")]
    Failed(String),
}

#[derive(Debug)]
enum Failure {
    NotSent(NotSentReason),
    Lost(LostReason),
}

type Reply = oneshot::Sender<Result<Bytes, Failure>>;

/// A queued request.
struct Call {
    id: u64,
    request: Bytes,
    /// Set by the writer, or by the caller when it gives up, whichever comes first.
    claimed: Arc<AtomicBool>,
    reply: Reply,
}

/// Requests that were written and not answered yet.
#[derive(Debug, Clone, Default)]
struct Pending(Arc<Mutex<HashMap<u64, Reply>>>);

impl Pending {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Reply>> {
        lock(&self.0)
    }

    fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    fn fail_all(&self, text: &str) {
        let all = std::mem::take(&mut *self.lock());
        for (_, reply) in all {
            reply_to(reply, Err(Failure::Lost(LostReason::Broken(text.to_owned()))));
        }
    }
}

/// Sends the result to the caller. If the caller has given up, the result is dropped.
fn reply_to(reply: Reply, response: Result<Bytes, Failure>) {
    if reply.send(response).is_err() {
        debug!("a response arrived after its timeout");
    }
}

/// One shared connection. Its own task opens it, and ends after this is dropped and all requests are answered.
#[derive(Debug)]
pub(super) struct Mux {
    target: Target,
    queue: mpsc::Sender<Call>,
    pending: Pending,
    last_id: AtomicU64,
    metrics: PeerMetrics,
}

impl Mux {
    /// Starts the task that connects.
    pub(super) fn start(dialer: Dialer, target: Target, tasks: &Tasks) -> Mux {
        let (queue, calls) = mpsc::channel(QUEUE_MAX);
        let (pending, metrics) = (Pending::default(), dialer.metrics.clone());
        let driver = Driver { dialer, target: target.clone(), calls, pending: pending.clone() };
        let stop = tasks.stop.clone();
        tasks.tracker.spawn_on(async move { driver.run(stop.cancelled_owned()).await }, &tasks.requests);
        Mux { target, queue, pending, last_id: AtomicU64::new(0), metrics }
    }

    /// Returns whether this connection is still usable and leads to that node.
    pub(super) fn serves(&self, target: &Target) -> bool {
        self.target == *target && !self.queue.is_closed()
    }

    /// Sends the request and waits for its response. If the future is dropped, the request may still be sent, and its response is
    /// discarded.
    pub(super) async fn call(&self, request: Bytes, start: Instant, deadline: Instant) -> Result<Bytes, CallError> {
        if request.len() > REQUEST_BYTES_MAX {
            return Err(self.failed(Failure::NotSent(NotSentReason::TooLong { bytes: request.len() })));
        }
        let _counted = GaugeGuard::new(&self.metrics.calls_in_flight);
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let (reply, response) = oneshot::channel();
        let claimed = Arc::new(AtomicBool::new(false));
        let waiting = CallGuard { id, claimed: Arc::clone(&claimed), pending: &self.pending };
        let call = Call { id, request, claimed, reply };
        let waited_ms = || start.elapsed().as_millis();
        match timeout_at(deadline, self.queue.send(call)).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(self.failed(Failure::NotSent(NotSentReason::Closed))),
            Err(_) => return Err(self.failed(Failure::NotSent(NotSentReason::TimedOut { waited_ms: waited_ms() }))),
        }
        let response = match timeout_at(deadline, response).await {
            Ok(Ok(response)) => response,
            Ok(Err(_)) if waiting.give_up() => Err(Failure::NotSent(NotSentReason::Closed)),
            Ok(Err(_)) => Err(Failure::Lost(LostReason::Broken("this node is stopping".to_owned()))),
            Err(_) if waiting.give_up() => Err(Failure::NotSent(NotSentReason::TimedOut { waited_ms: waited_ms() })),
            Err(_) => Err(Failure::Lost(LostReason::TimedOut { waited_ms: waited_ms() })),
        };
        response.map_err(|failure| self.failed(failure))
    }

    fn failed(&self, failure: Failure) -> CallError {
        let peer = self.target.label();
        match failure {
            Failure::NotSent(reason) => CallError::NotSent { peer, reason },
            Failure::Lost(reason) => CallError::Lost { peer, reason },
        }
    }
}

/// A caller that waits for a response. Dropping this removes its request from the pending ones.
struct CallGuard<'a> {
    id: u64,
    claimed: Arc<AtomicBool>,
    pending: &'a Pending,
}

impl CallGuard<'_> {
    /// Gives up the request. Returns true if it was not sent and will never be.
    fn give_up(&self) -> bool {
        !self.claimed.swap(true, Ordering::AcqRel)
    }
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        // An answered request is no longer in the table. One that was not written is not in the table either, and will never be.
        if !self.give_up() {
            self.pending.lock().remove(&self.id);
        }
    }
}

/// The task that runs the connection of a `Mux`.
struct Driver {
    dialer: Dialer,
    target: Target,
    calls: mpsc::Receiver<Call>,
    pending: Pending,
}

impl Driver {
    async fn run(mut self, stopped: impl Future<Output = ()>) {
        let mut stopped = std::pin::pin!(stopped);
        let dialed = tokio::select! {
            () = &mut stopped => return self.refuse_queued(&NotSentReason::Closed).await,
            dialed = self.dialer.dial(&self.target, Purpose::Forward) => dialed,
        };
        let (mut read, write) = match dialed {
            Ok((wire, _)) => wire.split(),
            Err(error) => {
                let (peer, why) = (self.target.label(), chain(&error));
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
        debug!(peer = self.target.label(), reason = ended, "forward connection ended");
        self.calls.close();
        self.pending.fail_all(&ended);
        self.refuse_queued(&NotSentReason::Closed).await;
    }

    async fn refuse_queued(&mut self, reason: &NotSentReason) {
        self.calls.close();
        while let Some(call) = self.calls.recv().await {
            reply_to(call.reply, Err(Failure::NotSent(reason.clone())));
        }
    }
}

/// Writes requests as they arrive. Returns the reason why it ended.
async fn write_calls(mut write: WriteHalf<Stream>, calls: &mut mpsc::Receiver<Call>, pending: &Pending) -> String {
    let mut out = Vec::new();
    loop {
        let call = match timeout(IDLE_TIMEOUT, calls.recv()).await {
            Ok(Some(call)) => call,
            Ok(None) => {
                // The pool dropped this connection. Requests that were sent are still answered; each caller has its own time limit.
                while !pending.is_empty() {
                    sleep(DRAIN_INTERVAL).await;
                }
                return "the connection is no longer needed".to_owned();
            }
            Err(_) if pending.is_empty() => return "the connection was idle".to_owned(),
            Err(_) => continue,
        };
        frame::reset(&mut out);
        put_call(&mut out, call, pending);
        while out.len() < COALESCE_BYTES
            && let Ok(call) = calls.try_recv()
        {
            put_call(&mut out, call, pending);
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

/// Enters the request into the table before it is marked as written: a caller that gives up after that finds it in the table.
fn put_call(out: &mut Vec<u8>, call: Call, pending: &Pending) {
    pending.lock().insert(call.id, call.reply);
    if call.claimed.swap(true, Ordering::AcqRel) {
        pending.lock().remove(&call.id);
        return;
    }
    let put = frame::put(out, Kind::Forward, call.id, |out| out.extend_from_slice(&call.request));
    put.expect("its length was checked before it was queued");
}

/// Passes responses to their callers. Returns the reason why it ended.
async fn read_responses(read: &mut FrameReader, pending: &Pending) -> String {
    loop {
        let frame = match read.next().await {
            Ok(frame) => frame,
            Err(error @ FrameError::Closed) => return error.to_string(),
            Err(error) => return chain(&error),
        };
        let response = match frame.kind {
            Kind::Response => Ok(frame.payload),
            Kind::Failed => {
                let text = String::from_utf8_lossy(&frame.payload).into_owned();
                Err(Failure::Lost(LostReason::Failed(text)))
            }
            other => return format!("the peer sent {other:?} on a forward connection"),
        };
        // `None` means that the caller gave up.
        if let Some(reply) = { pending.lock().remove(&frame.id) } {
            reply_to(reply, response);
        }
    }
}
