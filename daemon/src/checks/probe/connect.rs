//! Connects to an address as Go does: host names and service names are resolved, and IPv4 is tried if IPv6 does not answer.

use crate::checks::target::Address;
use nix::net::if_::if_nametoindex;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, ToSocketAddrs};
use std::pin::pin;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;

/// Maximum number of concurrent name lookups. The resolver of the system blocks a thread for each and cannot be cancelled: without
/// a limit, names whose servers do not answer would occupy the threads that read the state.
const CONCURRENT_LOOKUPS_MAX: usize = 64;
static LOOKUP_PERMITS: Semaphore = Semaphore::const_new(CONCURRENT_LOOKUPS_MAX);
/// Delay before the second address family is tried (RFC 8305 recommends 250 ms, Go waits 300 ms).
const HAPPY_EYEBALLS_DELAY: Duration = Duration::from_millis(300);

/// Returns the addresses of a host, in the order of the system's resolver.
pub(super) async fn resolve(address: &Address) -> io::Result<Vec<SocketAddr>> {
    let (host, port) = (address.host.clone(), address.port.clone());
    let here = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
    if let Ok(port) = port.parse() {
        if let Ok(ip) = host.parse::<IpAddr>() {
            // A service that reports `[::]` as its address may listen on IPv4 only.
            let ipv4 = (ip == Ipv6Addr::UNSPECIFIED).then_some(Ipv4Addr::LOCALHOST.into());
            return Ok([ip].into_iter().chain(ipv4).map(|ip| SocketAddr::new(ip, port)).collect());
        }
        // The resolver of the system accepts the name of an interface only with link-local addresses.
        if let Some((ip, zone)) = host.split_once('%')
            && let Ok(ip) = ip.parse()
        {
            let zone = zone.parse().or_else(|_not_a_number| if_nametoindex(zone))?;
            return Ok(vec![SocketAddrV6::new(ip, port, 0, zone).into()]);
        }
        if host.is_empty() || host.eq_ignore_ascii_case("localhost") {
            return Ok(here.map(|ip| SocketAddr::new(ip, port)).into());
        }
    }
    let place = LOOKUP_PERMITS.acquire().await.map_err(io::Error::other)?;
    let looked = tokio::task::spawn_blocking(move || {
        // Held until the thread is free, even if the check has given up.
        let _place = place;
        let port = port.parse().map_or_else(|_not_a_number| port_of_service(&port), Ok)?;
        let host = if host.is_empty() { "localhost" } else { &host };
        (host, port).to_socket_addrs().map(Iterator::collect::<Vec<_>>)
    });
    let found = looked.await.map_err(io::Error::other)??;
    if found.is_empty() { Err(io::Error::other("the name has no address")) } else { Ok(found) }
}

fn port_of_service(name: &str) -> io::Result<u16> {
    let services = std::fs::read_to_string("/etc/services").unwrap_or_default();
    let port_in = |line: &str| {
        let mut words = line.split('#').next()?.split_whitespace();
        let (first, port) = (words.next()?, words.next()?.split('/').next()?);
        std::iter::once(first).chain(words).any(|known| known.eq_ignore_ascii_case(name)).then_some(port)?.parse().ok()
    };
    let usual = match name.to_ascii_lowercase().as_str() {
        "http" => Some(80),
        "https" => Some(443),
        _other => None,
    };
    let port = services.lines().find_map(port_in).or(usual);
    port.ok_or_else(|| io::Error::other(format!("port {name:?} is not in /etc/services")))
}

/// Opens a connection to the first address that accepts one.
pub(super) async fn connect(address: &Address) -> io::Result<TcpStream> {
    let found = resolve(address).await?;
    let is_first_family = |found_address: &SocketAddr| found_address.is_ipv4() == found[0].is_ipv4();
    let (preferred, others): (Vec<_>, Vec<_>) = found.iter().copied().partition(is_first_family);
    if others.is_empty() {
        return TcpStream::connect(&preferred[..]).await;
    }
    let refused = Notify::new();
    let mut first = pin!(TcpStream::connect(&preferred[..]));
    let mut second = pin!(async {
        let _refused_or_over = timeout(HAPPY_EYEBALLS_DELAY, refused.notified()).await;
        TcpStream::connect(&others[..]).await
    });
    tokio::select! {
        connected = &mut first => match connected {
            Ok(stream) => Ok(stream),
            Err(error) => {
                refused.notify_one();
                second.await.map_err(|_other| error)
            }
        },
        connected = &mut second => match connected {
            Ok(stream) => Ok(stream),
            Err(_other) => first.await,
        },
    }
}
