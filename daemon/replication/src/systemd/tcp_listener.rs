//! Opens a TCP port like a socket unit does, for a node that was passed no socket.

use rustix::net::sockopt;
use std::io;
use std::net::SocketAddr;
use tokio::net::{TcpListener, TcpSocket};

/// Maximum number of connections that wait to be accepted, as in the socket units. The kernel drops further ones, and their clients try
/// again only after a second. Tokio's 128 are too few for the agents of a server that has restarted.
const BACKLOG: u32 = 4096;

/// Listens on this address. If `is_ipv6_only` is false, the host decides whether `[::]` accepts IPv4, too.
pub fn open_port(address: SocketAddr, is_ipv6_only: bool) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    if is_ipv6_only {
        sockopt::set_ipv6_v6only(&socket, true)?;
    }
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpStream;
    use std::time::Duration;

    #[tokio::test]
    async fn the_listen_backlog_holds_hundreds_of_connections() {
        let of_host: usize = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap().trim().parse().unwrap();
        let listener = open_port("127.0.0.1:0".parse().unwrap(), false).unwrap();
        let address = listener.local_addr().unwrap();
        // A connection keeps its position in the queue after its client has closed it.
        for waiting in 0..of_host.min(500) {
            let connected = TcpStream::connect_timeout(&address, Duration::from_secs(10));
            assert!(connected.is_ok(), "{waiting} connections wait, and the next one fails: {connected:?}");
        }
    }
}
