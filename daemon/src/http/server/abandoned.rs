//! Finds out whether the client of a write still waits for its response.
//!
//! A request stays in the kernel while the daemon is stopped or frozen, and in the daemon while there is no leader. If its client has given
//! up meanwhile, it may have written newer values through another host, which the request must not replace.
//!
//! TCP does not distinguish a client that has closed its connection from one that has only closed its sending side, until data is sent
//! to it: the first resets the connection. So such a client gets one byte of urgent data, which its kernel keeps out of the response.
//! No other client gets it, because curl takes it for an error.

use crate::http::protocol::request_body::ClientCheck;
use crate::requester::Requester;
use hyper::body::Body;
use nix::libc;
use rustix::io::{Errno, ioctl_fionread};
use rustix::net::{SendFlags, send};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::server::TlsStream;

/// A younger request has not waited. It is started even if its client has left at once, as scripts do that need no response.
pub(super) const WAITED_THRESHOLD: Duration = Duration::from_millis(250);
/// How often the connection of an older request is inspected. Reading from it would take the body away from the handler.
const PRESENCE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// For this time after a probe, no other one is sent. It would turn the first into normal data if the client has not read that far.
const PROBE_VALIDITY: Duration = Duration::from_secs(1);
/// A larger body may not fit into the kernel's buffer. The end of the connection then still waits behind it, on the client's host.
const BUFFERED_BODY_BYTES_MAX: u64 = 32 << 10;
/// A client whose host does not acknowledge the probe within this time counts as gone.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Values of `tcpi_state`.
const TCP_CLOSE: u8 = 7;
const TCP_CLOSE_WAIT: u8 = 8;

/// A connection of a client.
pub(super) trait ClientSocket {
    fn socket(&self) -> BorrowedFd<'_>;
}

impl ClientSocket for TcpStream {
    fn socket(&self) -> BorrowedFd<'_> {
        self.as_fd()
    }
}

impl ClientSocket for UnixStream {
    fn socket(&self) -> BorrowedFd<'_> {
        self.as_fd()
    }
}

impl ClientSocket for TlsStream<TcpStream> {
    fn socket(&self) -> BorrowedFd<'_> {
        self.get_ref().0.as_fd()
    }
}

/// A connection whose socket may be behind a lock.
pub(super) trait LendSocket {
    fn with_socket<T>(&self, inspect: impl FnOnce(BorrowedFd<'_>) -> T) -> T;
}

impl LendSocket for BorrowedFd<'_> {
    fn with_socket<T>(&self, inspect: impl FnOnce(BorrowedFd<'_>) -> T) -> T {
        inspect(*self)
    }
}

/// The state of a client, as far as the kernel knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    Waiting,
    Gone,
    Unknown,
}

impl Presence {
    /// Returns the state of a client whose request begins now.
    pub(super) fn at_start(socket: BorrowedFd<'_>) -> Presence {
        let Some(tcp) = TcpInfo::of(socket) else { return Presence::on_unix_socket(socket) };
        if tcp.has_data_waited() { tcp.presence() } else { Presence::Waiting }
    }

    fn while_waiting(socket: BorrowedFd<'_>) -> Presence {
        match TcpInfo::of(socket) {
            Some(tcp) => tcp.presence(),
            None => Presence::on_unix_socket(socket),
        }
    }

    /// A Unix socket knows whether its peer still reads.
    fn on_unix_socket(socket: BorrowedFd<'_>) -> Presence {
        let is_closed = send(socket, &[], SendFlags::NOSIGNAL | SendFlags::DONTWAIT) == Err(Errno::PIPE);
        if is_closed { Presence::Gone } else { Presence::Waiting }
    }

    /// Returns what the client's host has answered to the probe so far.
    fn after_probe(socket: BorrowedFd<'_>) -> Presence {
        match TcpInfo::of(socket) {
            Some(TcpInfo { state: TCP_CLOSE, .. }) | None => Presence::Gone,
            Some(TcpInfo { unacknowledged: 0, .. }) => Presence::Waiting,
            Some(_) => Presence::Unknown,
        }
    }
}

/// Probes the client of one connection.
#[derive(Default)]
pub(super) struct ClientProbe {
    acknowledged_at: Mutex<Option<Instant>>,
}

impl ClientProbe {
    /// Returns whether the client waits for a response. `presence` is what the kernel knows. If it does not know, sends a probe, unless the
    /// client has recently acknowledged one.
    pub(super) async fn is_waiting(&self, client: &impl LendSocket, presence: Presence) -> bool {
        match presence {
            Presence::Waiting => true,
            Presence::Gone => false,
            Presence::Unknown => Box::pin(self.probe(client)).await,
        }
    }

    async fn probe(&self, client: &impl LendSocket) -> bool {
        let mut acknowledged_at = self.acknowledged_at.lock().await;
        if acknowledged_at.is_some_and(|at| at.elapsed() < PROBE_VALIDITY) {
            return true;
        }
        let is_waiting = is_probe_acknowledged(client).await;
        *acknowledged_at = is_waiting.then(Instant::now);
        is_waiting
    }

    /// Returns the check for a write that begins now, if its body is so large that a closed connection may show only at its end.
    pub(super) fn check_at_end_of(
        self: &Arc<Self>,
        body: &impl Body,
        client: &(impl LendSocket + Clone + Send + Sync + 'static),
    ) -> Option<ClientCheck> {
        if body.size_hint().upper().is_some_and(|bytes| bytes <= BUFFERED_BODY_BYTES_MAX) {
            return None;
        }
        let has_waited_in_kernel = client.with_socket(TcpInfo::of).is_some_and(|tcp| tcp.has_data_waited());
        let started = Instant::now();
        let probe = self.clone();
        let client = client.clone();
        Some(Box::pin(async move {
            let has_waited = has_waited_in_kernel || started.elapsed() >= WAITED_THRESHOLD;
            !has_waited || probe.is_waiting(&client, client.with_socket(Presence::while_waiting)).await
        }))
    }

    /// Runs a write to its end. Until the write has started, checks regularly whether its client still waits. If the client is gone, marks
    /// the request as given up, so that the write does not start any more.
    pub(super) async fn watch_write<T>(&self, client: &impl LendSocket, write: Pin<&mut impl Future<Output = T>>) -> T {
        let requester = Requester::waiting();
        let mut write = pin!(requester.clone().scope(write));
        let watching = async {
            sleep(WAITED_THRESHOLD).await;
            while !requester.is_started() {
                let presence = client.with_socket(Presence::while_waiting);
                if !self.is_waiting(client, presence).await {
                    return requester.give_up();
                }
                sleep(PRESENCE_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = watching => write.await,
            response = &mut write => response,
        }
    }
}

/// Sends the probe, and returns whether the client's host acknowledges it in time. The probe is a line break, which is harmless if a
/// firewall turns it into normal data.
async fn is_probe_acknowledged(client: &impl LendSocket) -> bool {
    let flags = SendFlags::OOB | SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
    // After an error, the state of the connection decides.
    client.with_socket(|socket| send(socket, b"\n", flags)).unwrap_or_default();
    // Polls, because the kernel has no event for an acknowledgement.
    let answered = async {
        while client.with_socket(Presence::after_probe) == Presence::Unknown {
            sleep(PROBE_POLL_INTERVAL).await;
        }
    };
    timeout(PROBE_TIMEOUT, answered).await.is_ok() && client.with_socket(Presence::after_probe) == Presence::Waiting
}

/// Returns whether unread data has waited in the kernel. More may then wait on the sender's host.
pub(super) fn has_backlog(socket: BorrowedFd<'_>) -> bool {
    TcpInfo::of(socket).is_some_and(|tcp| tcp.has_data_waited()) && ioctl_fionread(socket).is_ok_and(|bytes| bytes > 0)
}

/// The beginning of Linux's `struct tcp_info`, which only grows at its end.
#[repr(C)]
#[derive(Default)]
struct TcpInfo {
    state: u8,
    _flags: [u8; 7],
    _timers_and_sizes: [u32; 4],
    unacknowledged: u32,
    _losses_and_send_times: [u32; 6],
    last_data_received_ms: u32,
}

impl TcpInfo {
    fn has_data_waited(&self) -> bool {
        Duration::from_millis(self.last_data_received_ms.into()) >= WAITED_THRESHOLD
    }

    fn presence(&self) -> Presence {
        match self.state {
            TCP_CLOSE => Presence::Gone,
            TCP_CLOSE_WAIT => Presence::Unknown,
            _ => Presence::Waiting,
        }
    }

    /// Returns `None` for a socket of another protocol.
    fn of(socket: BorrowedFd<'_>) -> Option<TcpInfo> {
        let mut info = TcpInfo::default();
        let mut length = libc::socklen_t::try_from(size_of::<TcpInfo>()).ok()?;
        #[expect(unsafe_code, reason = "no dependency reads TCP_INFO")]
        // SAFETY: the kernel writes at most `length` bytes, and each of their values is valid for the integers of `info`.
        let result = unsafe {
            libc::getsockopt(
                socket.as_raw_fd(),
                libc::IPPROTO_TCP,
                libc::TCP_INFO,
                (&raw mut info).cast(),
                &raw mut length,
            )
        };
        (result == 0).then_some(info)
    }
}
