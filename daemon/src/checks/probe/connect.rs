//! Resolves the address of a check as Go does, with names of services, and connects to it. No address is remembered between probes, because
//! a check has to fail when its name is gone.

use crate::checks::target::Address;
use crate::tls::CheckTls;
use nix::net::if_::if_nametoindex;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, ToSocketAddrs};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Maximum number of concurrent name lookups. The resolver of the system blocks a thread for each and cannot be cancelled: without
/// a limit, names whose servers do not answer would occupy the threads that read the state.
const CONCURRENT_LOOKUPS_MAX: usize = 64;
static LOOKUP_PERMITS: Semaphore = Semaphore::const_new(CONCURRENT_LOOKUPS_MAX);
/// The system's resolver waits 5 s for each silent name server, and has up to three.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(12);

/// Opens the connections of one probe.
pub(super) struct Dialer<'t> {
    pub(super) tls: &'t CheckTls,
    /// The address of the check, with the result of its lookup.
    looked_up: Option<(Address, io::Result<Vec<SocketAddr>>)>,
}

impl<'t> Dialer<'t> {
    /// Looks up the address before the time of the probe begins, because a silent name server says nothing about the service.
    pub(super) async fn look_up(address: Option<Address>, tls: &'t CheckTls) -> Dialer<'t> {
        let Some(address) = address else { return Dialer { tls, looked_up: None } };
        let found = timeout(LOOKUP_TIMEOUT, resolve(&address)).await;
        let found = found.unwrap_or_else(|_elapsed| Err(io::Error::other("the lookup of the name timed out")));
        Dialer { tls, looked_up: Some((address, found)) }
    }

    pub(super) async fn resolve(&self, address: &Address) -> io::Result<Vec<SocketAddr>> {
        match self.looked_up.as_ref().filter(|(known, _)| known == address) {
            Some((_, Ok(found))) => Ok(found.clone()),
            Some((_, Err(error))) => Err(error
                .raw_os_error()
                .map_or_else(|| io::Error::other(error.to_string()), io::Error::from_raw_os_error)),
            // A redirect leads to another host.
            None => resolve(address).await,
        }
    }

    /// Opens a connection to the first address that accepts one. The probe has the time limit.
    pub(super) async fn connect(&self, address: &Address) -> io::Result<TcpStream> {
        Ok(konsul_net::connect_after(self.resolve(address), Duration::MAX).await?.0)
    }
}

/// Returns the addresses of a host, in the order of the system's resolver.
async fn resolve(address: &Address) -> io::Result<Vec<SocketAddr>> {
    let host = address.host.clone();
    let port = address.port.clone();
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
        let first = words.next()?;
        let port = words.next()?.split('/').next()?;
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
