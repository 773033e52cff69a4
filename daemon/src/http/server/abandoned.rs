//! Finds out whether the client of a write still waits for its response.
//!
//! A request stays in the kernel while the daemon is stopped or frozen. If its client has given up meanwhile, it may have written newer
//! values through another host, which the request must not replace.
//!
//! TCP does not distinguish a client that has closed its connection from one that has only closed its sending side, until data is sent
//! to it: the first resets the connection. So such a client gets one byte of urgent data, which its kernel keeps out of the response.

use nix::libc;
use rustix::io::Errno;
use rustix::net::{SendFlags, send};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd};
use std::time::Duration;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{sleep, timeout};
use tokio_rustls::server::TlsStream;

/// A younger request has not waited. It is started even if its client has left at once, as scripts do that need no response.
const WAITED_MS_MIN: u32 = 250;
/// A larger body may not fit into the kernel's buffer. The end of the connection then still waits behind it, on the client's host.
pub(super) const BUFFERED_BODY_BYTES_MAX: u64 = 32 << 10;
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

/// The state of a client, as far as the kernel knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    Waiting,
    Gone,
    Unknown,
}

impl Presence {
    /// `is_body_buffered`: the whole request fits into the kernel's buffer.
    pub(super) fn of(socket: BorrowedFd<'_>, is_body_buffered: bool) -> Presence {
        let Some(tcp) = TcpInfo::of(socket) else {
            // A Unix socket knows whether its peer still reads.
            let is_closed = send(socket, &[], SendFlags::NOSIGNAL | SendFlags::DONTWAIT) == Err(Errno::PIPE);
            return if is_closed { Presence::Gone } else { Presence::Waiting };
        };
        match tcp.state {
            _ if tcp.last_data_received_ms < WAITED_MS_MIN => Presence::Waiting,
            TCP_CLOSE => Presence::Gone,
            TCP_CLOSE_WAIT => Presence::Unknown,
            _ if is_body_buffered => Presence::Waiting,
            _ => Presence::Unknown,
        }
    }
}

/// Sends the probe to a client whose presence is unknown. It is a line break, in case a firewall turns it into normal data.
pub(super) fn send_probe(socket: BorrowedFd<'_>) {
    // After an error, the state of the connection decides.
    send(socket, b"\n", SendFlags::OOB | SendFlags::NOSIGNAL | SendFlags::DONTWAIT).unwrap_or_default();
}

/// Returns what the client's host has answered to the probe so far.
pub(super) fn probe_result(socket: BorrowedFd<'_>) -> Presence {
    match TcpInfo::of(socket) {
        Some(TcpInfo { state: TCP_CLOSE, .. }) | None => Presence::Gone,
        Some(TcpInfo { unacknowledged: 0, .. }) => Presence::Waiting,
        Some(_) => Presence::Unknown,
    }
}

/// Polls [`probe_result`], because the kernel reports no acknowledgement as an event.
pub(super) async fn is_probe_acknowledged(result: impl Fn() -> Presence) -> bool {
    let answered = async {
        while result() == Presence::Unknown {
            sleep(PROBE_POLL_INTERVAL).await;
        }
    };
    timeout(PROBE_TIMEOUT, answered).await.is_ok() && result() == Presence::Waiting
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
