//! A connection that carries one request at a time. It is opened when it is needed, and again after it broke.

use super::frame::{self, Frame, FrameError};
use super::handshake::{ConnectError, Dialer, PeerIdentity, Target};
use super::protocol::{Kind, Purpose};
use super::stream::Wire;
use bytes::Bytes;
use std::io;
use std::ops::Range;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

/// With this many overdue responses the connection is replaced, even if TCP considers it healthy.
const OVERDUE_MAX: u64 = 64;
/// How often a heartbeat is repeated while it has no response. That covers one lease.
const REPEATS_MAX: u64 = 4;

/// The task tracker, stop signal and runtime for the tasks of this module.
#[derive(Debug, Clone)]
pub(super) struct Tasks {
    pub(super) tracker: TaskTracker,
    pub(super) stop: CancellationToken,
    /// The runtime of Raft. Its connections run there, whichever runtime uses them.
    pub(super) runtime: Handle,
    /// The runtime that answers clients. It also sends requests to other members, most of which a client waits for. They are answered on the
    /// runtime of Raft, which is never busy with the reads of other clients.
    pub(super) requests: Handle,
}

type DialResult = Result<(Wire, PeerIdentity), ConnectError>;

/// A connection to one node for one purpose, with one request at a time.
#[derive(Debug)]
pub(super) struct Link {
    dialer: Dialer,
    tasks: Tasks,
    target: Target,
    purpose: Purpose,
    state: State,
}

#[derive(Debug)]
enum State {
    Idle,
    /// A task is connecting. With high latency an attempt takes longer than a heartbeat, so it must outlive the request that began it.
    Connecting(AbortOnDropHandle<DialResult>),
    Open(Box<OpenLink>),
}

#[derive(Debug)]
struct OpenLink {
    wire: Wire,
    out: Vec<u8>,
    last_id: u64,
    answered_id: u64,
    /// Whether a frame is only half written. Remains true after a request was dropped while it was written.
    writing: bool,
}

/// The reason why a request got no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum LinkError {
    #[error("not connected")]
    Connect(#[source] ConnectError),
    #[error("not connected yet after {waited_ms} ms")]
    Connecting { waited_ms: u128 },
    #[error("the task that connects ended early: {0}")]
    Stopped(String),
    #[error("send the request")]
    Send(#[source] io::Error),
    #[error("receive the response")]
    Receive(#[source] FrameError),
    #[error("no response after {waited_ms} ms")]
    TimedOut { waited_ms: u128 },
    #[error("the request does not fit a frame")]
    TooLong(#[source] frame::TooLong),
    #[error("the peer failed: {0}")]
    Failed(String),
    #[error("the peer sent the unexpected response {0}")]
    UnexpectedFrame(String),
}

impl Link {
    pub(super) fn new(dialer: Dialer, tasks: Tasks, target: Target, purpose: Purpose) -> Link {
        Link { dialer, tasks, target, purpose, state: State::Idle }
    }

    pub(super) fn target(&self) -> &Target {
        &self.target
    }

    /// Sends the request and waits for its response. If a reused connection turns out to be dead, it is replaced and the request is sent
    /// once more: Raft's requests may arrive twice. The future may be dropped at any time.
    pub(super) async fn call(
        &mut self,
        kind: Kind,
        payload: impl FnMut(&mut Vec<u8>),
        limit: Duration,
    ) -> Result<Bytes, LinkError> {
        self.call_repeating(kind, payload, limit, limit).await
    }

    /// Like [`Link::call`], but sends the request again after each `interval` without a response, and returns the first response to any of
    /// the copies. TCP notices a lost packet at the next one, and otherwise only after 200 ms or more.
    pub(super) async fn call_repeating(
        &mut self,
        kind: Kind,
        mut payload: impl FnMut(&mut Vec<u8>),
        interval: Duration,
        limit: Duration,
    ) -> Result<Bytes, LinkError> {
        let start = Instant::now();
        let deadline = start + limit;
        loop {
            let kept = self.is_open();
            let open = self.open(start, deadline).await?;
            match open.exchange(kind, &mut payload, interval, start..deadline).await {
                Ok(response) => return response_payload(response),
                // The connection itself is sound: a late response is skipped when it arrives.
                Err(error @ (LinkError::TimedOut { .. } | LinkError::TooLong(_))) => return Err(error),
                Err(error) => {
                    self.state = State::Idle;
                    if !kept {
                        return Err(error);
                    }
                }
            }
        }
    }

    /// Returns whether the connection is open and can be reused.
    fn is_open(&self) -> bool {
        match &self.state {
            State::Open(open) => !open.writing && open.last_id - open.answered_id < OVERDUE_MAX,
            State::Idle | State::Connecting(_) => false,
        }
    }

    async fn open(&mut self, start: Instant, deadline: Instant) -> Result<&mut OpenLink, LinkError> {
        if !self.is_open() {
            self.connect(start, deadline).await?;
        }
        match &mut self.state {
            State::Open(open) => Ok(open),
            State::Idle | State::Connecting(_) => unreachable!("connected just now"),
        }
    }

    async fn connect(&mut self, start: Instant, deadline: Instant) -> Result<(), LinkError> {
        if !matches!(self.state, State::Connecting(_)) {
            self.state = State::Connecting(self.start_connecting());
        }
        let State::Connecting(task) = &mut self.state else { unreachable!("set just now") };
        let dialed = timeout_at(deadline, task).await;
        let dialed = dialed.map_err(|_| LinkError::Connecting { waited_ms: start.elapsed().as_millis() })?;
        self.state = State::Idle;
        let (wire, _) = dialed.map_err(|error| LinkError::Stopped(error.to_string()))?.map_err(LinkError::Connect)?;
        self.state = State::Open(Box::new(OpenLink::new(wire)));
        Ok(())
    }

    fn start_connecting(&self) -> AbortOnDropHandle<DialResult> {
        let (dialer, target, purpose) = (self.dialer.clone(), self.target.clone(), self.purpose);
        let stop = self.tasks.stop.clone();
        let dial = async move {
            tokio::select! {
                () = stop.cancelled() => Err(ConnectError::Stopping),
                dialed = dialer.dial(&target, purpose) => dialed,
            }
        };
        AbortOnDropHandle::new(self.tasks.tracker.spawn_on(dial, &self.tasks.runtime))
    }
}

impl OpenLink {
    fn new(wire: Wire) -> OpenLink {
        OpenLink { wire, out: Vec::new(), last_id: 0, answered_id: 0, writing: false }
    }

    async fn exchange(
        &mut self,
        kind: Kind,
        payload: &mut impl FnMut(&mut Vec<u8>),
        interval: Duration,
        time: Range<Instant>,
    ) -> Result<Frame, LinkError> {
        let timed_out = |_| LinkError::TimedOut { waited_ms: time.start.elapsed().as_millis() };
        let first_id = self.last_id + 1;
        loop {
            frame::reset(&mut self.out);
            frame::put(&mut self.out, kind, self.last_id + 1, &mut *payload).map_err(LinkError::TooLong)?;
            self.last_id += 1;
            self.writing = true;
            let sent = timeout_at(time.end, self.wire.send(&self.out)).await.map_err(timed_out)?;
            sent.map_err(LinkError::Send)?;
            self.writing = false;
            let may_repeat = self.last_id - first_id < REPEATS_MAX;
            let until = if may_repeat { time.end.min(Instant::now() + interval) } else { time.end };
            match timeout_at(until, self.response_from(first_id)).await {
                Ok(response) => return response,
                Err(elapsed) if until == time.end => return Err(timed_out(elapsed)),
                Err(_elapsed) => {}
            }
        }
    }

    /// Returns the first response to a request with this id or a later one. A response to an earlier request proves nothing about the time
    /// since this call began, so it must not extend a lease.
    async fn response_from(&mut self, first_id: u64) -> Result<Frame, LinkError> {
        loop {
            let response = self.wire.next().await.map_err(LinkError::Receive)?;
            if response.id <= self.answered_id || response.id > self.last_id {
                return Err(LinkError::UnexpectedFrame(format!("{:?} {}", response.kind, response.id)));
            }
            self.answered_id = response.id;
            if response.id >= first_id {
                return Ok(response);
            }
        }
    }
}

fn response_payload(frame: Frame) -> Result<Bytes, LinkError> {
    match frame.kind {
        Kind::Response => Ok(frame.payload),
        Kind::Failed => Err(LinkError::Failed(String::from_utf8_lossy(&frame.payload).into_owned())),
        other => Err(LinkError::UnexpectedFrame(format!("{other:?}"))),
    }
}
