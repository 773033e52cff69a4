//! A connection that carries one request at a time. It is opened when it is needed, and again after it broke.

use super::frame::{self, Frame, FrameError};
use super::handshake::{ConnectError, DialTarget, Dialer, PeerIdentity};
use super::protocol::{ConnectionPurpose, FrameKind};
use super::stream::FramedConnection;
use crate::raft_types::FLUSH_TIME_MAX;
use crate::tasks::TaskTracker;
use bytes::Bytes;
use std::io;
use std::ops::Range;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// A connection that has brought no response for this time is replaced. TCP does not notice one that a proxy has forgotten.
const SILENCE_THRESHOLD: Duration = FLUSH_TIME_MAX;
/// How often a heartbeat is repeated while it has no response. That covers one lease.
const HEARTBEAT_REPEATS_MAX: u64 = 4;

/// The task tracker, stop signal and runtime for the tasks of this module.
#[derive(Debug, Clone)]
pub(super) struct TaskSpawner {
    pub(super) tracker: TaskTracker,
    pub(super) stop: CancellationToken,
    /// The runtime of Raft. Its connections run there, whichever runtime uses them.
    pub(super) raft_runtime: Handle,
    /// The runtime that answers clients. It also sends requests to other members, most of which a client waits for. They are answered on the
    /// runtime of Raft, which is never busy with the reads of other clients.
    pub(super) request_runtime: Handle,
}

type DialResult = Result<(FramedConnection, PeerIdentity), ConnectError>;

/// A connection to one node for one purpose, with one request at a time.
#[derive(Debug)]
pub(super) struct SerialConnection {
    dialer: Dialer,
    spawner: TaskSpawner,
    target: DialTarget,
    purpose: ConnectionPurpose,
    state: ConnectionState,
}

#[derive(Debug)]
enum ConnectionState {
    Idle,
    /// A task is connecting. With high latency an attempt takes longer than a heartbeat, so it must outlive the request that began it.
    Connecting(AbortOnDropHandle<DialResult>),
    Open(Box<OpenConnection>),
}

#[derive(Debug)]
struct OpenConnection {
    wire: FramedConnection,
    send_buffer: Vec<u8>,
    last_request_id: u64,
    last_response_id: u64,
    /// The time since which a response is due and none has arrived.
    silent_since: Option<Instant>,
    /// Whether a frame is only half written. Remains true after a request was dropped while it was written.
    is_frame_half_written: bool,
}

/// The reason why a request got no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum SerialCallError {
    #[error("not connected")]
    Connect(#[source] ConnectError),
    #[error("not connected yet after {waited_ms} ms")]
    StillConnecting { waited_ms: u128 },
    #[error("the task that connects ended early: {0}")]
    ConnectTaskEnded(String),
    #[error("send the request")]
    Send(#[source] io::Error),
    #[error("receive the response")]
    Receive(#[source] FrameError),
    #[error("no response after {waited_ms} ms")]
    TimedOut { waited_ms: u128 },
    #[error("the request does not fit a frame")]
    RequestTooLong(#[source] frame::MessageTooLong),
    #[error("the peer failed: {0}")]
    PeerFailed(String),
    #[error("the peer sent the unexpected response {0}")]
    UnexpectedFrame(String),
}

impl SerialConnection {
    pub(super) fn new(
        dialer: Dialer,
        spawner: TaskSpawner,
        target: DialTarget,
        purpose: ConnectionPurpose,
    ) -> SerialConnection {
        SerialConnection { dialer, spawner, target, purpose, state: ConnectionState::Idle }
    }

    pub(super) fn target(&self) -> &DialTarget {
        &self.target
    }

    /// Sends the request and waits for its response. If a reused connection turns out to be dead, it is replaced and the request is sent
    /// once more: Raft's requests may arrive twice. The future may be dropped at any time.
    pub(super) async fn call(
        &mut self,
        kind: FrameKind,
        payload: impl FnMut(&mut Vec<u8>),
        limit: Duration,
    ) -> Result<Bytes, SerialCallError> {
        self.call_with_resends(kind, payload, limit, limit).await
    }

    /// Like [`SerialConnection::call`], but sends the request again after each `interval` without a response, and returns the first response to any of
    /// the copies. TCP notices a lost packet at the next one, and otherwise only after 200 ms or more.
    pub(super) async fn call_with_resends(
        &mut self,
        kind: FrameKind,
        mut payload: impl FnMut(&mut Vec<u8>),
        interval: Duration,
        limit: Duration,
    ) -> Result<Bytes, SerialCallError> {
        let start = Instant::now();
        let deadline = start + limit;
        loop {
            let is_reused = self.is_open();
            let open = self.ensure_open(start, deadline).await?;
            match open.exchange(kind, &mut payload, interval, start..deadline).await {
                Ok(response) => return response_payload(response),
                // The connection may be sound: a late response is skipped when it arrives.
                Err(error @ (SerialCallError::TimedOut { .. } | SerialCallError::RequestTooLong(_))) => {
                    return Err(error);
                }
                Err(error) => {
                    self.state = ConnectionState::Idle;
                    // A reused connection may have died while it was idle, so the loop tries once more with a new one.
                    if !is_reused {
                        return Err(error);
                    }
                }
            }
        }
    }

    /// Returns whether the connection is open and can be reused.
    fn is_open(&self) -> bool {
        match &self.state {
            ConnectionState::Open(open) => {
                !open.is_frame_half_written && open.silent_since.is_none_or(|since| since.elapsed() < SILENCE_THRESHOLD)
            }
            ConnectionState::Idle | ConnectionState::Connecting(_) => false,
        }
    }

    async fn ensure_open(&mut self, start: Instant, deadline: Instant) -> Result<&mut OpenConnection, SerialCallError> {
        if !self.is_open() {
            self.connect(start, deadline).await?;
        }
        match &mut self.state {
            ConnectionState::Open(open) => Ok(open),
            ConnectionState::Idle | ConnectionState::Connecting(_) => unreachable!("connected just now"),
        }
    }

    /// Opens the connection, or goes on waiting for an attempt that an earlier call began. After the deadline, the attempt continues for
    /// the next call.
    async fn connect(&mut self, start: Instant, deadline: Instant) -> Result<(), SerialCallError> {
        if !matches!(self.state, ConnectionState::Connecting(_)) {
            self.state = ConnectionState::Connecting(self.start_connecting());
        }
        let ConnectionState::Connecting(task) = &mut self.state else { unreachable!("set just now") };
        let dialed = timeout_at(deadline, task).await;
        let dialed = dialed.map_err(|_| SerialCallError::StillConnecting { waited_ms: start.elapsed().as_millis() })?;
        self.state = ConnectionState::Idle;
        let (wire, _) = dialed
            .map_err(|error| SerialCallError::ConnectTaskEnded(error.to_string()))?
            .map_err(SerialCallError::Connect)?;
        self.state = ConnectionState::Open(Box::new(OpenConnection::new(wire)));
        Ok(())
    }

    fn start_connecting(&self) -> AbortOnDropHandle<DialResult> {
        let dialer = self.dialer.clone();
        let target = self.target.clone();
        let purpose = self.purpose;
        let stop = self.spawner.stop.clone();
        let dial = async move {
            tokio::select! {
                () = stop.cancelled() => Err(ConnectError::Stopping),
                dialed = dialer.dial(&target, purpose) => dialed,
            }
        };
        AbortOnDropHandle::new(self.spawner.tracker.spawn_on(dial, &self.spawner.raft_runtime))
    }
}

impl OpenConnection {
    fn new(wire: FramedConnection) -> OpenConnection {
        OpenConnection {
            wire,
            send_buffer: Vec::new(),
            last_request_id: 0,
            last_response_id: 0,
            silent_since: None,
            is_frame_half_written: false,
        }
    }

    /// Sends the request, and repeats it with a new id after each `interval`, at most `HEARTBEAT_REPEATS_MAX` times. Returns the first
    /// response to any of the copies. `time` reaches from the start of the call to its deadline.
    async fn exchange(
        &mut self,
        kind: FrameKind,
        payload: &mut impl FnMut(&mut Vec<u8>),
        interval: Duration,
        time: Range<Instant>,
    ) -> Result<Frame, SerialCallError> {
        let timed_out = |_| SerialCallError::TimedOut { waited_ms: time.start.elapsed().as_millis() };
        let first_id = self.last_request_id + 1;
        loop {
            frame::clear_and_shrink(&mut self.send_buffer);
            frame::encode_into(&mut self.send_buffer, kind, self.last_request_id + 1, &mut *payload)
                .map_err(SerialCallError::RequestTooLong)?;
            self.last_request_id += 1;
            self.silent_since.get_or_insert(time.start);
            self.is_frame_half_written = true;
            let sent = timeout_at(time.end, self.wire.send(&self.send_buffer)).await.map_err(timed_out)?;
            sent.map_err(SerialCallError::Send)?;
            self.is_frame_half_written = false;
            let may_repeat = self.last_request_id - first_id < HEARTBEAT_REPEATS_MAX;
            let until = if may_repeat { time.end.min(Instant::now() + interval) } else { time.end };
            match timeout_at(until, self.read_response_since_id(first_id)).await {
                Ok(response) => return response,
                Err(elapsed) if until == time.end => return Err(timed_out(elapsed)),
                Err(_elapsed) => {}
            }
        }
    }

    /// Returns the first response to a request with this id or a later one. A response to an earlier request proves nothing about the time
    /// since this call began, so it must not extend a lease.
    async fn read_response_since_id(&mut self, first_id: u64) -> Result<Frame, SerialCallError> {
        loop {
            let response = self.wire.next().await.map_err(SerialCallError::Receive)?;
            if response.id <= self.last_response_id || response.id > self.last_request_id {
                return Err(SerialCallError::UnexpectedFrame(format!("{:?} {}", response.kind, response.id)));
            }
            self.last_response_id = response.id;
            // After the response to an earlier request, another one is still due, so the silence counts from now.
            self.silent_since = (response.id < first_id).then(Instant::now);
            if response.id >= first_id {
                return Ok(response);
            }
        }
    }
}

fn response_payload(frame: Frame) -> Result<Bytes, SerialCallError> {
    match frame.kind {
        FrameKind::Response => Ok(frame.payload),
        FrameKind::Failed => Err(SerialCallError::PeerFailed(String::from_utf8_lossy(&frame.payload).into_owned())),
        other => Err(SerialCallError::UnexpectedFrame(format!("{other:?}"))),
    }
}
