//! Resolves the address of a check as Go does, with names of services, and connects to it. No address is remembered between probes, because
//! a check has to fail when its name is gone.

use crate::checks::target::Address;
use konsul_replication::tls::CheckTls;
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
    is_from_other_host: bool,
}

impl<'t> Dialer<'t> {
    /// Looks up the address before the time of the probe begins, because a silent name server says nothing about the service.
    pub(super) async fn look_up(address: Option<Address>, is_from_other_host: bool, tls: &'t CheckTls) -> Dialer<'t> {
        let Some(address) = address else { return Dialer { tls, looked_up: None, is_from_other_host } };
        let addresses = timeout(LOOKUP_TIMEOUT, resolve(&address)).await;
        let addresses = addresses.unwrap_or_else(|_elapsed| Err(io::Error::other("the lookup of the name timed out")));
        Dialer { tls, looked_up: Some((address, addresses)), is_from_other_host }
    }

    /// Returns the result of the earlier lookup if that was for this address. Any other address is looked up now.
    async fn all_addresses(&self, address: &Address) -> io::Result<Vec<SocketAddr>> {
        match &self.looked_up {
            Some((known, lookup)) if known == address => match lookup {
                Ok(addresses) => Ok(addresses.clone()),
                Err(error) => Err(copy_error(error)),
            },
            // A redirect leads to another host.
            Some(_) | None => resolve(address).await,
        }
    }

    /// Returns the addresses that the check may probe. Every connection passes here, also that after a redirect.
    pub(super) async fn resolve(&self, address: &Address) -> io::Result<Vec<SocketAddr>> {
        let mut addresses = self.all_addresses(address).await?;
        if self.is_from_other_host {
            addresses.retain(|address| !is_only_for_this_host(address.ip()));
            if addresses.is_empty() {
                return Err(io::Error::other(
                    "a check that was registered from another host may not probe loopback or link-local addresses",
                ));
            }
        }
        Ok(addresses)
    }

    /// Opens a connection to the first address that accepts one. The probe has the time limit.
    pub(super) async fn connect(&self, address: &Address) -> io::Result<TcpStream> {
        let (stream, _) = konsul_net::connect_after(self.resolve(address), Duration::MAX).await?;
        Ok(stream)
    }
}

/// Returns whether services at this address may assume that their client is this host. The unspecified address leads to loopback.
pub(super) fn is_only_for_this_host(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => address.is_loopback() || address.is_unspecified() || address.is_link_local(),
        IpAddr::V6(address) => address.is_loopback() || address.is_unspecified() || address.is_unicast_link_local(),
    }
}

/// Keeps the code of the operating system, which shows whether this host has run out of resources.
fn copy_error(error: &io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(code) => io::Error::from_raw_os_error(code),
        None => io::Error::other(error.to_string()),
    }
}

/// Returns the addresses of an IP address or of `localhost` with a numeric port. Returns `None` if the system's resolver is needed.
fn addresses_without_lookup(host: &str, port: &str) -> io::Result<Option<Vec<SocketAddr>>> {
    let Ok(port) = port.parse::<u16>() else { return Ok(None) };
    if let Ok(ip) = host.parse::<IpAddr>() {
        let mut addresses = vec![SocketAddr::new(ip, port)];
        // A service that reports `[::]` as its address may listen on IPv4 only.
        if ip == Ipv6Addr::UNSPECIFIED {
            addresses.push(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port));
        }
        return Ok(Some(addresses));
    }
    // The resolver of the system accepts the name of an interface only with link-local addresses.
    if let Some((ip, zone)) = host.split_once('%')
        && let Ok(ip) = ip.parse()
    {
        let zone = zone.parse().or_else(|_not_a_number| if_nametoindex(zone))?;
        return Ok(Some(vec![SocketAddrV6::new(ip, port, 0, zone).into()]));
    }
    if host.is_empty() || host.eq_ignore_ascii_case("localhost") {
        let loopback = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
        return Ok(Some(loopback.map(|ip| SocketAddr::new(ip, port)).into()));
    }
    Ok(None)
}

/// Returns the addresses of a host, in the order of the system's resolver.
async fn resolve(address: &Address) -> io::Result<Vec<SocketAddr>> {
    let host = address.host.clone();
    let port = address.port.clone();
    if let Some(addresses) = addresses_without_lookup(&host, &port)? {
        return Ok(addresses);
    }
    let permit = LOOKUP_PERMITS.acquire().await.map_err(io::Error::other)?;
    let lookup = tokio::task::spawn_blocking(move || {
        // Held until the thread is free, even if the check has given up.
        let _permit = permit;
        let port = port.parse().or_else(|_not_a_number| port_of_service(&port))?;
        let host = if host.is_empty() { "localhost" } else { &host };
        (host, port).to_socket_addrs().map(Iterator::collect::<Vec<_>>)
    });
    let addresses = lookup.await.map_err(io::Error::other)??;
    if addresses.is_empty() { Err(io::Error::other("the name has no address")) } else { Ok(addresses) }
}

fn port_of_service(name: &str) -> io::Result<u16> {
    let services = std::fs::read_to_string("/etc/services").unwrap_or_default();
    if let Some(port) = services.lines().find_map(|line| port_in_line(line, name)) {
        return Ok(port);
    }
    match name.to_ascii_lowercase().as_str() {
        "http" => Ok(80),
        "https" => Ok(443),
        _other => Err(io::Error::other(format!("port {name:?} is not in /etc/services"))),
    }
}

/// Returns the port in a line such as `http 80/tcp www # comment`, if the line has this name or alias.
fn port_in_line(line: &str, name: &str) -> Option<u16> {
    let mut words = line.split('#').next()?.split_whitespace();
    let official_name = words.next()?;
    let port = words.next()?.split('/').next()?;
    let has_name = official_name.eq_ignore_ascii_case(name) || words.any(|alias| alias.eq_ignore_ascii_case(name));
    if has_name { port.parse().ok() } else { None }
}
