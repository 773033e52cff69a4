//! Refuses a write that has waited, if the input of its client has ended.
//!
//! A request stays in the kernel while the daemon is stopped or frozen, and in the daemon while there is no leader. If its client has given
//! up meanwhile, it may have written newer values through another host, which the request must not replace.
//!
//! A client that has left looks like one that has only closed its sending side, especially behind a relay. Both are refused: the second
//! one reads the refusal, and can retry.

use super::shared_stream::SharedStream;
use crate::http::protocol::request_body::GiveUpCheck;
use konsul_replication::requester::Requester;
use nix::libc;
use rustix::io::{Errno, ioctl_fionread};
use rustix::net::{RecvFlags, SendFlags, recv, send};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd};
use std::pin::{Pin, pin};
use std::time::Duration;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{Instant, sleep};
use tokio_rustls::server::TlsStream;

/// A younger request has not waited. It is started even if its client has left at once, as scripts do that need no response.
pub(super) const WAITED_THRESHOLD: Duration = Duration::from_millis(250);
/// How often the connection of an older request is inspected. Reading from it would take the body away from the handler.
const INPUT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Values of `tcpi_state`.
const TCP_CLOSE: u8 = 7;
const TCP_CLOSE_WAIT: u8 = 8;

/// A connection of a client.
pub(super) trait ClientSocket {
    fn socket(&self) -> BorrowedFd<'_>;

    /// Returns whether the client has closed its side, or the connection has failed. Unread data stays readable.
    fn has_input_ended(&mut self) -> bool;

    /// Returns whether the request that begins now has waited in the kernel.
    fn has_request_waited(&self) -> bool {
        TcpInfo::of(self.socket()).is_some_and(|tcp| tcp.has_data_waited())
    }
}

impl ClientSocket for TcpStream {
    fn socket(&self) -> BorrowedFd<'_> {
        self.as_fd()
    }

    fn has_input_ended(&mut self) -> bool {
        TcpInfo::of(self.socket()).is_some_and(|tcp| matches!(tcp.state, TCP_CLOSE | TCP_CLOSE_WAIT))
    }
}

impl ClientSocket for UnixStream {
    fn socket(&self) -> BorrowedFd<'_> {
        self.as_fd()
    }

    fn has_input_ended(&mut self) -> bool {
        is_peer_closed(self) || matches!(recv(&*self, &mut [0], RecvFlags::PEEK | RecvFlags::DONTWAIT), Ok((0, _)))
    }

    /// A Unix socket does not report the age of its data, so a request counts as old if its client has closed the whole connection.
    fn has_request_waited(&self) -> bool {
        is_peer_closed(self)
    }
}

fn is_peer_closed(socket: &UnixStream) -> bool {
    send(socket, &[], SendFlags::NOSIGNAL | SendFlags::DONTWAIT) == Err(Errno::PIPE)
}

impl ClientSocket for TlsStream<TcpStream> {
    fn socket(&self) -> BorrowedFd<'_> {
        self.get_ref().0.as_fd()
    }

    /// Python's asyncio sends `close_notify` and keeps TCP open. To find that alert, this passes the records that have arrived to the
    /// session, which keeps their data for the next read, up to its own limit.
    fn has_input_ended(&mut self) -> bool {
        let (tcp, session) = self.get_mut();
        loop {
            // After an error, every later read fails, too.
            let Ok(state) = session.process_new_packets() else { return true };
            if state.peer_has_closed() {
                return true;
            }
            if !matches!(session.read_tls(&mut ArrivedBytes(tcp)), Ok(1..)) {
                return tcp.has_input_ended();
            }
        }
    }
}

/// Reads without waiting. It only takes bytes that the runtime has announced, so a task that waits for them is still woken.
struct ArrivedBytes<'t>(&'t TcpStream);

impl io::Read for ArrivedBytes<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.try_read(buffer)
    }
}

/// Returns the check for the end of a body that begins now. The end of the input may wait behind the body, on the client's host.
pub(super) fn check_at_end_of_body<S: ClientSocket + Send + 'static>(
    stream: SharedStream<S>,
    has_waited_in_kernel: bool,
) -> GiveUpCheck {
    let started = Instant::now();
    Box::new(move || {
        let has_waited = has_waited_in_kernel || started.elapsed() >= WAITED_THRESHOLD;
        has_waited && stream.inspect(S::has_input_ended)
    })
}

/// Runs a write to its end. If the input of its client ends while the write waits, marks the request as given up, so that the write does
/// not start any more.
pub(super) async fn watch_write<T>(
    mut has_input_ended: impl FnMut() -> bool,
    write: Pin<&mut impl Future<Output = T>>,
) -> T {
    let requester = Requester::waiting();
    let mut write = pin!(requester.clone().scope(write));
    let watching = async {
        sleep(WAITED_THRESHOLD).await;
        while !requester.is_started() {
            if has_input_ended() {
                return requester.give_up();
            }
            sleep(INPUT_POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = watching => write.await,
        response = &mut write => response,
    }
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
    _timers_sizes_and_counters: [u32; 11],
    last_data_received_ms: u32,
}

impl TcpInfo {
    fn has_data_waited(&self) -> bool {
        Duration::from_millis(self.last_data_received_ms.into()) >= WAITED_THRESHOLD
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
