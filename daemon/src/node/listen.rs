//! Opens the listeners of this node, or takes over the sockets that the service manager passed.

use super::NodeError;
use crate::config::{Config, DEFAULT_HTTP_ADDR, is_ipv6_only};
use crate::dns::{self, DnsConfig};
use crate::http::{self, AdminSocketError, ListenSocket, Listeners};
use konsul_replication::raft::LocalFault;
use konsul_replication::systemd::{PassedSockets, SocketsError, is_enabled, open_port};
use konsul_replication::telemetry::chain;
use rustix::fs::{Access, access};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind as bind_socket, socket_with, sockopt};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::{TcpListener, UnixListener};

/// Names of the passed sockets (`FileDescriptorName=`).
const HTTP_FD_NAME: &str = "http";
pub(super) const RPC_FD_NAME: &str = "rpc";
const DNS_FD_NAME: &str = "dns";
const HTTPS_FD_NAME: &str = "https";
const ISSUERS_FD_NAME: &str = "issuers";
const ADMIN_FD_NAME: &str = "admin";
/// The passed directory of the state, which the service manager keeps open for the next process. It is not a socket.
pub(super) const STATE_DIR_FD_NAME: &str = "state";
/// The first path at which konsulctl looks for the admin socket.
const ADMIN_SOCKET_PATH: &str = "/run/konsul/admin.sock";
/// The name of the admin socket in a data directory.
const ADMIN_SOCKET_FILE: &str = "admin.sock";
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Open sockets, on which connections are not accepted yet.
pub(super) struct BoundSockets {
    pub(super) http: Listeners,
    /// For clients that use TLS.
    pub(super) https: Vec<TcpListener>,
    /// For clients that use TLS, but only with the routes of tenants.
    pub(super) issuer_https: Vec<TcpListener>,
    pub(super) dns: dns::Sockets,
    pub(super) rpc: Vec<TcpListener>,
    /// The socket for other nodes that was passed to a cluster of one.
    pub(super) unused_rpc_socket: Option<TcpListener>,
    /// All addresses, for display.
    pub(super) listen_addresses: Vec<ListenSocket>,
    /// The file of an admin socket that this process created and has to remove.
    pub(super) admin_socket_file: Option<SocketFileGuard>,
}

/// A file that is removed when this value is dropped.
pub(super) struct SocketFileGuard {
    path: PathBuf,
}

impl Drop for SocketFileGuard {
    fn drop(&mut self) {
        // Another process may have removed or replaced the file. If it remains, the next start handles it.
        drop(std::fs::remove_file(&self.path));
    }
}

/// Takes the sockets that were passed to this process. Unknown names are an error.
pub(super) fn take_passed_sockets() -> Result<PassedSockets, SocketsError> {
    let passed = PassedSockets::take()?;
    passed.check_names(&[HTTP_FD_NAME, HTTPS_FD_NAME, RPC_FD_NAME, DNS_FD_NAME, ADMIN_FD_NAME, STATE_DIR_FD_NAME])?;
    Ok(passed)
}

impl BoundSockets {
    /// Opens the sockets of each kind. It uses those that were passed, and binds the configured addresses if there are none.
    pub(super) fn open(config: &Config, mut passed: PassedSockets) -> Result<BoundSockets, NodeError> {
        let passed_admin = passed.take_unix(ADMIN_FD_NAME)?;
        let has_socket_units = !passed_admin.is_empty();
        BoundSockets::open_each(config, passed, passed_admin).map_err(|error| {
            if has_socket_units { attribute_to_socket_unit(error, &config.http.https.issuer_listen) } else { error }
        })
    }

    fn open_each(
        config: &Config,
        mut passed: PassedSockets,
        passed_admin: Vec<std::os::unix::net::UnixListener>,
    ) -> Result<BoundSockets, NodeError> {
        let mut listen_addresses = Vec::new();
        let rpc = passed.take_tcp(RPC_FD_NAME)?;
        let (rpc, unused_rpc_socket) = match config.peer.listen {
            Some(wanted) => (peer_listeners(wanted, rpc, &mut listen_addresses)?, None),
            None => (Vec::new(), adopt_unused_rpc_socket(rpc)?),
        };
        if config.http.listen.is_empty() && passed.close(HTTP_FD_NAME) > 0 {
            tracing::warn!("a socket for plain HTTP was passed, but http.listen is empty: stop konsul-http.socket");
        }
        let tcp =
            adopt_or_bind(HTTP_FD_NAME, &config.http.listen, passed.take_tcp(HTTP_FD_NAME)?, &mut listen_addresses)?;
        let https = adopt_or_bind(
            HTTPS_FD_NAME,
            &config.http.https.listen,
            passed.take_tcp(HTTPS_FD_NAME)?,
            &mut listen_addresses,
        )?;
        let issuer_https =
            adopt_or_bind(ISSUERS_FD_NAME, &config.http.https.issuer_listen, Vec::new(), &mut listen_addresses)?;
        let dns = dns_sockets(&config.dns, &mut passed, &mut listen_addresses)?;
        let (admin, admin_socket_file) = adopt_or_bind_admin(config, passed_admin, &mut listen_addresses)?;
        let http = Listeners { tcp, admin, ..Listeners::default() };
        Ok(BoundSockets { http, https, issuer_https, dns, rpc, unused_rpc_socket, listen_addresses, admin_socket_file })
    }
}

/// Returns the real cause if a node with socket units may not bind a port. It only tried because the unit passed no socket, and the kernel
/// checks the permission before it checks whether the port is in use. The `issuer_addresses` have no unit.
fn attribute_to_socket_unit(error: NodeError, issuer_addresses: &[SocketAddr]) -> NodeError {
    if let NodeError::Listen { address, source } = &error
        && source.kind() == io::ErrorKind::PermissionDenied
        && !issuer_addresses.contains(address)
    {
        return NodeError::SocketUnitNotStarted { address: *address };
    }
    error
}

/// Returns whether the service manager holds the ports of the API, so that they stay open during a restart.
pub(super) fn are_api_ports_passed(sockets: &[ListenSocket]) -> bool {
    let mut api_sockets = sockets.iter().filter(|socket| [HTTP_FD_NAME, HTTPS_FD_NAME].contains(&socket.name));
    api_sockets.all(|socket| socket.is_from_systemd)
}

/// Takes the socket for other nodes that was passed to a cluster of one.
fn adopt_unused_rpc_socket(passed: Vec<std::net::TcpListener>) -> Result<Option<TcpListener>, NodeError> {
    let Some(first) = passed.into_iter().next() else { return Ok(None) };
    tracing::info!("this node has no other nodes, and serves the passed socket for them after its first join token");
    TcpListener::from_std(first).map(Some).map_err(|source| NodeError::AdoptSocket { name: RPC_FD_NAME, source })
}

/// Returns the listeners for other nodes, and adds them to `list`. The node publishes the address of the first one.
///
/// On a host that is reached by IPv6, a configured `0.0.0.0` has become `[::]` in `wanted`. The service manager still passes a socket for
/// `0.0.0.0`, so this function binds `[::]` in addition.
fn peer_listeners(
    wanted: SocketAddr,
    passed: Vec<std::net::TcpListener>,
    list: &mut Vec<ListenSocket>,
) -> Result<Vec<TcpListener>, NodeError> {
    let ipv4 = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), wanted.port());
    let wants_ipv6 = wanted == SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), wanted.port());
    let has_only_ipv4 =
        !passed.is_empty() && passed.iter().all(|listener| listener.local_addr().is_ok_and(|address| address == ipv4));
    let needs_ipv6_socket = wants_ipv6 && has_only_ipv4;
    if !needs_ipv6_socket {
        return adopt_or_bind(RPC_FD_NAME, &[wanted], passed, list);
    }
    let bound = bind(wanted, &[ipv4, wanted]).map_err(|source| NodeError::Listen { address: wanted, source })?;
    tracing::info!(socket = RPC_FD_NAME, address = %wanted, "opened another socket, because the passed one accepts only IPv4");
    list.push(ListenSocket { name: RPC_FD_NAME, address: wanted.to_string(), is_from_systemd: false });
    let mut listeners = vec![bound];
    listeners.extend(adopt_or_bind(RPC_FD_NAME, &[ipv4], passed, list)?);
    Ok(listeners)
}

/// Closes each connection at once. Closing the listener would let clients wait for ever, if the service manager holds it too.
pub(super) async fn close_connections(listener: TcpListener) {
    loop {
        if listener.accept().await.is_err() {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
        }
    }
}

/// Returns advice for an address that cannot be bound.
pub(super) fn bind_error_advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrNotAvailable => "this host does not have this address",
        io::ErrorKind::PermissionDenied => "ports below 1024 need root, or the capability CAP_NET_BIND_SERVICE",
        _in_use => "another process, such as Consul, uses this port: stop it, or configure another port for Konsul",
    }
}

fn bind(address: SocketAddr, configured: &[SocketAddr]) -> io::Result<TcpListener> {
    open_port(address, is_ipv6_only(address, configured))
}

/// Returns the passed sockets if there are any, and otherwise binds all configured addresses.
fn adopt_or_bind(
    name: &'static str,
    configured: &[SocketAddr],
    passed: Vec<std::net::TcpListener>,
    list: &mut Vec<ListenSocket>,
) -> Result<Vec<TcpListener>, NodeError> {
    let is_from_systemd = !passed.is_empty();
    let mut listeners = Vec::new();
    for listener in passed {
        let adopted = TcpListener::from_std(listener);
        listeners.push(adopted.map_err(|source| NodeError::AdoptSocket { name, source })?);
    }
    if !is_from_systemd {
        for address in configured {
            let bound = bind(*address, configured);
            listeners.push(bound.map_err(|source| NodeError::Listen { address: *address, source })?);
        }
    }
    for listener in &listeners {
        let address = listener.local_addr().map_err(|source| NodeError::AdoptSocket { name, source })?;
        tracing::info!(socket = name, %address, passed = is_from_systemd, "listening");
        list.push(ListenSocket { name, address: address.to_string(), is_from_systemd });
    }
    Ok(listeners)
}

fn is_dns_left_to_consul(config: &DnsConfig) -> bool {
    config.is_listen_default && is_enabled(Path::new("/"), "consul.service")
}

/// Returns the fault of a node that has started without DNS because its default port was taken. That is no fault if the node runs beside
/// Consul or another node. Consul is recognized by its enabled service, and either one by having the default HTTP address too.
pub(super) fn dns_port_fault(config: &Config, sockets: &[ListenSocket]) -> Option<LocalFault> {
    let address = config.dns.listen.first()?;
    let has_dns = sockets.iter().any(|socket| socket.name == DNS_FD_NAME);
    let has_default_http = sockets.iter().any(is_default_for_http);
    let is_dns_missing = !has_dns && has_default_http && !is_dns_left_to_consul(&config.dns);
    is_dns_missing.then(|| LocalFault {
        text: "serves no DNS".to_owned(),
        cause: format!(
            "another process used {address} at its start; free the port or set dns.listen, and restart the node"
        ),
        prevents_serving: false,
    })
}

/// Returns the fault of a node whose socket units lack a configured address, because another program has it or an administrator has
/// replaced it there.
pub(super) fn closed_address_fault(config: &Config, sockets: &[ListenSocket]) -> Option<LocalFault> {
    let configured = [
        (HTTP_FD_NAME, config.http.listen.as_slice()),
        (HTTPS_FD_NAME, &config.http.https.listen),
        (RPC_FD_NAME, config.peer.listen.as_slice()),
        (DNS_FD_NAME, &config.dns.listen),
    ];
    let mut closed = Vec::new();
    for (name, wanted) in configured {
        let of_name = sockets.iter().filter(|socket| socket.name == name);
        let has_socket_unit = of_name.clone().any(|socket| socket.is_from_systemd);
        if !has_socket_unit {
            continue;
        }
        let open: Vec<SocketAddr> = of_name.filter_map(|socket| socket.address.parse().ok()).collect();
        for address in wanted {
            let is_served = address.port() == 0 || open.iter().any(|bound| accepts(*bound, *address));
            if !is_served {
                closed.push(address.to_string());
            }
        }
    }
    if closed.is_empty() {
        return None;
    }
    let addresses = closed.join(", ");
    tracing::warn!(addresses, "the socket units lack configured addresses; the units take precedence");
    Some(LocalFault {
        text: format!("does not listen on {addresses}"),
        cause: "its socket units have other addresses than its configuration; `konsulctl doctor` shows them".to_owned(),
        prevents_serving: false,
    })
}

/// Returns whether the clients of this host reach the socket unless they are configured otherwise.
fn is_default_for_http(socket: &ListenSocket) -> bool {
    socket.name == HTTP_FD_NAME && socket.address.parse().is_ok_and(|bound| accepts(bound, DEFAULT_HTTP_ADDR))
}

/// Returns whether a socket that is bound to `bound` gets the connections to `address`.
fn accepts(bound: SocketAddr, address: SocketAddr) -> bool {
    bound == address || (bound.ip().is_unspecified() && bound.port() == address.port())
}

/// Returns a UDP and a TCP socket for each address: those that were passed, or new ones.
fn dns_sockets(
    config: &DnsConfig,
    passed: &mut PassedSockets,
    list: &mut Vec<ListenSocket>,
) -> Result<dns::Sockets, NodeError> {
    if config.listen.is_empty() {
        if passed.close(DNS_FD_NAME) > 0 {
            tracing::warn!("a socket for DNS was passed, but dns.listen is empty: stop konsul-dns.socket");
        }
        return Ok(dns::Sockets::default());
    }
    if is_dns_left_to_consul(config) {
        passed.close(DNS_FD_NAME);
        tracing::info!(
            "this node serves no DNS, because Consul is enabled on this host and uses the port; see dns.listen"
        );
        return Ok(dns::Sockets::default());
    }
    let udp = passed.take_udp(DNS_FD_NAME)?;
    let tcp = passed.take_tcp(DNS_FD_NAME)?;
    let is_from_systemd = !udp.is_empty() || !tcp.is_empty();
    let sockets = if is_from_systemd { dns::Sockets { udp, tcp } } else { bind_configured_dns_sockets(config)? };
    let addresses = sockets.udp.iter().map(UdpSocket::local_addr);
    let addresses: io::Result<Vec<SocketAddr>> =
        addresses.chain(sockets.tcp.iter().map(std::net::TcpListener::local_addr)).collect();
    let mut addresses = addresses.map_err(|source| NodeError::AdoptSocket { name: DNS_FD_NAME, source })?;
    addresses.sort();
    addresses.dedup();
    for address in addresses {
        tracing::info!(socket = DNS_FD_NAME, %address, passed = is_from_systemd, "listening");
        list.push(ListenSocket { name: DNS_FD_NAME, address: address.to_string(), is_from_systemd });
    }
    Ok(sockets)
}

fn bind_configured_dns_sockets(config: &DnsConfig) -> Result<dns::Sockets, NodeError> {
    let mut sockets = dns::Sockets::default();
    for address in &config.listen {
        match bind_dns_sockets(*address, &config.listen) {
            Ok((udp, tcp)) => {
                sockets.udp.push(udp);
                sockets.tcp.push(tcp);
            }
            // Another program on this host, such as Consul or a second node, may use the default address.
            Err(error) if config.is_listen_default && error.kind() == io::ErrorKind::AddrInUse => {
                tracing::info!(%address, "this node serves no DNS, because another process uses the address; see \
                    dns.listen");
            }
            Err(source) => return Err(NodeError::Listen { address: *address, source }),
        }
    }
    Ok(sockets)
}

/// Binds TCP first: the kernel gives a TCP port to only one socket, but may share a UDP port.
fn bind_dns_sockets(address: SocketAddr, configured: &[SocketAddr]) -> io::Result<(UdpSocket, std::net::TcpListener)> {
    let tcp = bind(address, configured)?.into_std()?;
    let address = tcp.local_addr()?;
    if !is_ipv6_only(address, configured) {
        return Ok((UdpSocket::bind(address)?, tcp));
    }
    let udp = socket_with(AddressFamily::INET6, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_ipv6_v6only(&udp, true)?;
    bind_socket(&udp, &address)?;
    Ok((udp.into(), tcp))
}

/// Returns the passed admin sockets, or a new one if there is a place for it.
fn adopt_or_bind_admin(
    config: &Config,
    passed: Vec<std::os::unix::net::UnixListener>,
    list: &mut Vec<ListenSocket>,
) -> Result<(Vec<UnixListener>, Option<SocketFileGuard>), NodeError> {
    let is_from_systemd = !passed.is_empty();
    let (bound, created_file) = if is_from_systemd { (passed, None) } else { create_admin_socket(config)? };
    let mut listeners = Vec::new();
    for listener in bound {
        let adopt_error = |source| NodeError::AdoptSocket { name: ADMIN_FD_NAME, source };
        let local_address = listener.local_addr().map_err(adopt_error)?;
        let path = match &created_file {
            Some(file) => Some(file.path.as_path()),
            None => local_address.as_pathname(),
        };
        let address = match path {
            Some(path) => path.display().to_string(),
            None => "without a name".to_owned(),
        };
        tracing::info!(socket = ADMIN_FD_NAME, %address, passed = is_from_systemd, "listening");
        list.push(ListenSocket { name: ADMIN_FD_NAME, address, is_from_systemd });
        listeners.push(UnixListener::from_std(listener).map_err(adopt_error)?);
    }
    Ok((listeners, created_file))
}

fn bind_admin_file(path: &Path) -> Result<AdminSockets, AdminSocketError> {
    let listener = http::bind_admin_socket(path)?;
    Ok((vec![listener], Some(SocketFileGuard { path: path.to_owned() })))
}

type AdminSockets = (Vec<std::os::unix::net::UnixListener>, Option<SocketFileGuard>);

/// Opens the configured admin socket. Without one it tries the socket of the host, then one in the data directory if the host has
/// no place for it or another node uses it. Each node needs its own, because nothing else proves that a client administers its
/// host.
fn create_admin_socket(config: &Config) -> Result<AdminSockets, NodeError> {
    if let Some(path) = &config.http.admin_socket {
        return Ok(bind_admin_file(path)?);
    }
    let host_path = Path::new(ADMIN_SOCKET_PATH);
    let mut paths = Vec::new();
    if host_path.parent().is_some_and(|dir| access(dir, Access::WRITE_OK).is_ok()) {
        paths.push(host_path.to_owned());
    }
    paths.push(config.storage.data_dir.join(ADMIN_SOCKET_FILE));
    for path in &paths {
        match bind_admin_file(path) {
            Ok(bound) => return Ok(bound),
            Err(error) => tracing::info!(error = %chain(&error), "cannot create the admin socket at this path"),
        }
    }
    tracing::warn!(
        "this node has no admin socket, so it cannot be administered without a token; see http.admin_socket"
    );
    Ok((Vec::new(), None))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_privileged_port_that_its_socket_unit_did_not_open_is_reported_as_in_use() {
        let address: SocketAddr = "10.0.0.1:53".parse().unwrap();
        let denied = || NodeError::Listen { address, source: io::ErrorKind::PermissionDenied.into() };
        let error = attribute_to_socket_unit(denied(), &[]);
        assert!(error.is_port_taken() && error.to_string().contains("in use"), "{error}");
        let error = attribute_to_socket_unit(denied(), &[address]);
        assert!(error.to_string().contains("CAP_NET_BIND_SERVICE"), "{error}");
    }
}
