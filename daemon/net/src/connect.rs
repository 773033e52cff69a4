//! Connects to the first address of a name that answers (RFC 8305).

use crate::host_names::{resolve, resolve_peer};
use futures_util::FutureExt as _;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// The head start of an address before the next one is tried, as RFC 8305 recommends.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// The reason why no address accepted a connection. If several failed, it describes the first address, which the resolver prefers.
/// The others often fail only because this host has no route to their family.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error(transparent)]
    Lookup(io::Error),
    #[error("the name has no address")]
    NoAddress,
    #[error("{cause}")]
    Failed { address: SocketAddr, cause: io::Error },
    #[error("no connection within {limit:?}")]
    TimedOut { address: SocketAddr, limit: Duration },
}

impl From<ConnectError> for io::Error {
    fn from(error: ConnectError) -> io::Error {
        match error {
            ConnectError::Lookup(cause) | ConnectError::Failed { cause, .. } => cause,
            ConnectError::NoAddress => io::Error::new(io::ErrorKind::InvalidInput, error),
            ConnectError::TimedOut { .. } => io::Error::new(io::ErrorKind::TimedOut, error),
        }
    }
}

/// Connects to `host:port`. The time limit holds for each of its addresses, and begins after the lookup, because a silent name server says
/// nothing about that host.
pub async fn connect(target: &str, limit: Duration) -> Result<(TcpStream, SocketAddr), ConnectError> {
    connect_after(resolve(target), limit).await
}

/// Like [`connect`], for a server of this or a linked cluster, whose identity the caller verifies. Uses the last known addresses if the
/// lookup is slow or fails.
pub async fn connect_to_peer(target: &str, limit: Duration) -> Result<(TcpStream, SocketAddr), ConnectError> {
    connect_after(resolve_peer(target), limit).await
}

/// Like [`connect`], for a caller with its own lookup.
pub async fn connect_after(
    lookup: impl Future<Output = io::Result<Vec<SocketAddr>>>,
    limit: Duration,
) -> Result<(TcpStream, SocketAddr), ConnectError> {
    // The attempts overlap: the next address is tried after a failure or after `ATTEMPT_DELAY`. The first connection wins.
    let mut untried = alternate_families(lookup.await.map_err(ConnectError::Lookup)?).into_iter().enumerate();
    let mut attempts = FuturesUnordered::new();
    let mut first_failure = ConnectError::NoAddress;
    loop {
        if let Some((rank, address)) = untried.next() {
            attempts.push(connect_to_address(address, limit).map(move |result| (rank, result)));
        }
        tokio::select! {
            biased;
            ended = attempts.next() => match ended {
                Some((_, Ok(connected))) => return Ok(connected),
                Some((0, Err(error))) => first_failure = error,
                Some((_, Err(_))) => {}
                None => return Err(first_failure),
            },
            () = sleep(ATTEMPT_DELAY), if untried.len() > 0 => {}
        }
    }
}

async fn connect_to_address(address: SocketAddr, limit: Duration) -> Result<(TcpStream, SocketAddr), ConnectError> {
    match timeout(limit, TcpStream::connect(address)).await {
        Ok(Ok(stream)) => Ok((stream, address)),
        Ok(Err(cause)) => Err(ConnectError::Failed { address, cause }),
        Err(_elapsed) => Err(ConnectError::TimedOut { address, limit }),
    }
}

/// Keeps the resolver's order within IPv4 and IPv6, so that a family without a route costs one delay, however many addresses it has.
fn alternate_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let prefers_ipv4 = addresses.first().is_some_and(SocketAddr::is_ipv4);
    let (preferred, others): (Vec<SocketAddr>, Vec<SocketAddr>) =
        addresses.iter().partition(|address| address.is_ipv4() == prefers_ipv4);
    let mut alternating = Vec::with_capacity(addresses.len());
    for rank in 0..addresses.len() {
        alternating.extend(preferred.get(rank));
        alternating.extend(others.get(rank));
    }
    alternating
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;
    use tokio::net::TcpSocket;

    fn bound_socket() -> TcpSocket {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        socket
    }

    #[tokio::test]
    async fn a_slow_lookup_does_not_count_for_the_time_limit_of_a_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let limit = Duration::from_secs(60);
        let lookup = async {
            tokio::time::pause();
            sleep(limit * 2).await;
            tokio::time::resume();
            Ok(vec![listener.local_addr()?])
        };
        let (_, address) = connect_after(lookup, limit).await.unwrap();
        assert_eq!(address, listener.local_addr().unwrap());
    }

    #[tokio::test]
    async fn neither_a_silent_nor_a_refusing_address_hides_the_next_one() {
        // A listener with a full queue drops packets, like a firewall.
        let silent = bound_socket().listen(0).unwrap();
        let _queued = TcpStream::connect(silent.local_addr().unwrap()).await.unwrap();
        let refusing = bound_socket();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let lookup = async { Ok(vec![silent.local_addr()?, refusing.local_addr()?, listener.local_addr()?]) };
        let (_, address) = connect_after(lookup, Duration::MAX).await.unwrap();
        assert_eq!(address, listener.local_addr().unwrap());

        let error = connect_after(async { Ok(vec![refusing.local_addr()?]) }, Duration::MAX).await.unwrap_err();
        assert_eq!(io::Error::from(error).kind(), io::ErrorKind::ConnectionRefused);
        let error = connect_after(async { Ok(vec![silent.local_addr()?]) }, ATTEMPT_DELAY).await.unwrap_err();
        assert_eq!(io::Error::from(error).kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn a_failed_connection_reports_its_first_address_whichever_fails_last() {
        let silent_listener = bound_socket().listen(0).unwrap();
        let silent = silent_listener.local_addr().unwrap();
        let _queued = TcpStream::connect(silent).await.unwrap();
        let refusing_socket = bound_socket();
        let refusing = refusing_socket.local_addr().unwrap();
        for (addresses, expected) in
            [([refusing, silent], io::ErrorKind::ConnectionRefused), ([silent, refusing], io::ErrorKind::TimedOut)]
        {
            let error = connect_after(async { Ok(addresses.to_vec()) }, ATTEMPT_DELAY / 2).await.unwrap_err();
            assert_eq!(io::Error::from(error).kind(), expected);
        }
    }

    #[test]
    fn the_address_families_take_turns() {
        let [a, b, c, d] = ["[::1]:1", "[::2]:1", "[::3]:1", "10.0.0.1:1"].map(|text| text.parse().unwrap());
        assert_eq!(alternate_families(vec![a, b, c, d]), [a, d, b, c]);
        assert_eq!(alternate_families(vec![d, a, b]), [d, a, b]);
    }
}
