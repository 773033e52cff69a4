//! Lets new connections wait in the kernel until they send something. See `TCP_DEFER_ACCEPT` in tcp(7).

use nix::sys::socket::setsockopt;
use tokio::net::TcpListener;

mod option {
    use nix::{libc, setsockopt_impl, sockopt_impl};

    sockopt_impl!(DeferAccept, SetOnly, libc::IPPROTO_TCP, libc::TCP_DEFER_ACCEPT, usize);
}

/// Accepts a connection only when its first bytes have arrived, or after about this time.
pub(super) fn defer_accept(listener: &TcpListener, seconds: usize) {
    if let Err(error) = setsockopt(listener, option::DeferAccept, &seconds) {
        tracing::warn!(%error, "silent connections count as unfinished handshakes at once");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpStream;

    #[tokio::test]
    async fn a_client_that_sends_is_accepted_before_a_silent_one() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        defer_accept(&listener, 60);
        let _silent = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut sending = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        sending.write_all(b"hello").await.unwrap();
        assert_eq!(listener.accept().await.unwrap().1, sending.local_addr().unwrap());
    }
}
