//! Determines the addresses at which other nodes can reach this host.

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// The error if there is no address that other nodes could connect to, or several are possible.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the address of this node for other nodes is unknown: {found}; set peer.advertise to its host:port, or peer.listen \
     to one address"
)]
pub struct NoAdvertiseAddress {
    found: String,
}

/// Documentation addresses (RFC 5737 and RFC 3849). They stand for any remote host when the kernel selects a route.
const ROUTE_PROBE_ADDRESSES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// The flag of a temporary address, which the kernel replaces every day (RFC 8981).
const IFA_F_TEMPORARY: u8 = 0x01;

/// The beginnings of the names that engines for containers and virtual machines give to their bridges.
const CONTAINER_BRIDGE_PREFIXES: [&str; 7] = ["docker", "podman", "cni", "virbr", "lxcbr", "lxdbr", "incusbr"];

/// An address of this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LocalAddress {
    ip: IpAddr,
    /// Whether the kernel will replace the address within a day.
    is_temporary: bool,
    /// Whether it belongs to a bridge for the containers of this host. Other hosts often have the same address.
    is_on_container_bridge: bool,
}

impl LocalAddress {
    /// Returns whether other hosts can connect to it. They could use an IPv6 link-local address only with the name of an interface.
    fn is_reachable(&self) -> bool {
        !self.ip.is_loopback() && !is_ipv6_link_local(self.ip) && !self.is_on_container_bridge
    }
}

/// A host's addresses, and a function that returns the source address for a destination. Tests use simulated hosts.
struct HostNetwork<R> {
    addresses: Vec<LocalAddress>,
    source_ip_for: R,
}

/// Returns the current addresses of this host.
fn current_host_network() -> HostNetwork<fn(SocketAddr) -> Option<IpAddr>> {
    HostNetwork {
        addresses: interface_addresses().into_iter().map(|(_, own)| own).collect(),
        source_ip_for: kernel_source_ip_for,
    }
}

/// Returns the addresses that can stand for this host in the catalog, each with its interface, in the order of the kernel.
pub fn permanent_addresses() -> Vec<(String, IpAddr)> {
    let permanent =
        interface_addresses().into_iter().filter(|(_, own)| !own.is_temporary && !is_ipv6_link_local(own.ip));
    permanent.map(|(name, own)| (name, own.ip)).collect()
}

fn interface_addresses() -> Vec<(String, LocalAddress)> {
    let temporary =
        std::fs::read_to_string("/proc/net/if_inet6").map(|text| parse_temporary_addresses(&text)).unwrap_or_default();
    let interfaces = getifaddrs().into_iter().flatten();
    let mut addresses = Vec::new();
    for interface in interfaces.filter(|interface| interface.flags.contains(InterfaceFlags::IFF_UP)) {
        let Some(ip) = ip_of(&interface) else { continue };
        let address = LocalAddress {
            ip,
            is_temporary: temporary.contains(&ip),
            is_on_container_bridge: is_container_bridge(&interface.interface_name),
        };
        addresses.push((interface.interface_name, address));
    }
    addresses
}

fn ip_of(interface: &InterfaceAddress) -> Option<IpAddr> {
    let address = interface.address.as_ref()?;
    if let Some(v4) = address.as_sockaddr_in() {
        return Some(IpAddr::V4(v4.ip()));
    }
    address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip()))
}

fn is_ipv6_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local())
}

/// Returns the first 64 bits of an IPv6 address, which name its network.
fn ipv6_network(ip: IpAddr) -> Option<u128> {
    match ip {
        IpAddr::V4(_) => None,
        IpAddr::V6(v6) => Some(v6.to_bits() >> 64),
    }
}

fn format_ips(ips: &[IpAddr]) -> String {
    ips.iter().map(IpAddr::to_string).collect::<Vec<String>>().join(", ")
}

/// Returns whether this is the name of a bridge for containers. Other bridges, such as `br0`, often have the only address of a host.
pub(super) fn is_container_bridge(name: &str) -> bool {
    // Docker names further networks by their id.
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    CONTAINER_BRIDGE_PREFIXES.iter().any(|start| name.starts_with(start)) || name.strip_prefix("br-").is_some_and(is_id)
}

/// Returns the temporary addresses in the kernel's list. Its fields are address, interface, length of the prefix, scope, flags and name.
fn parse_temporary_addresses(list: &str) -> Vec<IpAddr> {
    list.lines().filter_map(temporary_address_in_line).collect()
}

fn temporary_address_in_line(line: &str) -> Option<IpAddr> {
    let mut fields = line.split_ascii_whitespace();
    let ip = u128::from_str_radix(fields.next()?, 16).ok()?;
    let flags = u8::from_str_radix(fields.nth(3)?, 16).ok()?;
    let is_temporary = flags & IFA_F_TEMPORARY != 0;
    is_temporary.then(|| IpAddr::V6(Ipv6Addr::from_bits(ip)))
}

/// Returns whether a listener that is bound to `listen` accepts connections to `ip`.
fn listener_accepts_ip(listen: SocketAddr, ip: IpAddr) -> bool {
    if listen.ip().is_unspecified() { listen.is_ipv6() || ip.is_ipv4() } else { listen.ip() == ip }
}

/// Returns whether this is the address of this node's own peer listener.
pub fn is_own_peer_listener(address: SocketAddr, listen: SocketAddr) -> bool {
    let ip = address.ip();
    if address.port() != listen.port() || !listener_accepts_ip(listen, ip) {
        return false;
    }
    if !listen.ip().is_unspecified() {
        return true;
    }
    // The listener accepts every address that this host has.
    ip.is_loopback() || current_host_network().has_ip(ip)
}

/// Selects one of a node's addresses, the same on all nodes: the first of the kind that a listener like this node's accepts.
pub(super) fn canonical_address(addresses: impl Iterator<Item = SocketAddr>, listen: SocketAddr) -> Option<SocketAddr> {
    let addresses: Vec<SocketAddr> = addresses.collect();
    let same_kind = addresses.iter().find(|address| listen.is_ipv6() || address.is_ipv4());
    same_kind.or_else(|| addresses.first()).copied()
}

/// Returns the address to listen on. `0.0.0.0` means every address of this host. That becomes `[::]` if other hosts can reach it only by
/// IPv6, or if the node has `published` an IPv6 address, which the host may get later.
pub fn effective_listen_address(configured: SocketAddr, published: &str) -> SocketAddr {
    current_host_network().effective_listen_address(configured, published)
}

/// Returns the address that other nodes connect to: the configured one, the listener's, or the source address for connections to `toward`.
pub fn advertised_address(
    configured: Option<&str>,
    listen: SocketAddr,
    toward: Option<SocketAddr>,
) -> Result<String, NoAdvertiseAddress> {
    match configured {
        Some(configured) => Ok(configured.to_owned()),
        None => current_host_network().advertised_address(listen, toward).map(|address| address.to_string()),
    }
}

/// Returns the first of the known addresses that this host has, with the port of `listen`.
pub fn first_local_address(known: &[SocketAddr], listen: SocketAddr) -> Option<SocketAddr> {
    current_host_network().first_local_address(known, listen)
}

/// Returns the current address of an agent, with the port of `listen`. Its IP address is the earlier one while this host still has it,
/// and otherwise the source address for connections to a member or to any host. If there is none, the earlier one is kept, and nodes that
/// cannot reach it report that.
pub fn current_address(before: &str, listen: SocketAddr, members: &[String]) -> String {
    current_host_network().current_address(before, listen, members)
}

impl<R: Fn(SocketAddr) -> Option<IpAddr>> HostNetwork<R> {
    fn has_ip(&self, ip: IpAddr) -> bool {
        self.addresses.iter().any(|own| own.ip == ip)
    }

    fn effective_listen_address(&self, configured: SocketAddr, published: &str) -> SocketAddr {
        if configured.ip() != IpAddr::V4(Ipv4Addr::UNSPECIFIED) {
            return configured;
        }
        let reachable_by_ipv4 = self.addresses.iter().any(|own| own.is_reachable() && own.ip.is_ipv4());
        let reachable_by_ipv6 = self.addresses.iter().any(|own| own.is_reachable() && own.ip.is_ipv6());
        let has_published_ipv6 = published.parse().is_ok_and(|address: SocketAddr| address.is_ipv6());
        // The kernel may run without IPv6.
        let supports_ipv6 = self.addresses.iter().any(|own| own.ip.is_ipv6());
        let is_only_reachable_by_ipv6 = reachable_by_ipv6 && !reachable_by_ipv4;
        if is_only_reachable_by_ipv6 || (has_published_ipv6 && supports_ipv6) {
            return SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), configured.port());
        }
        configured
    }

    /// Returns the address of the listener. For a listener on all addresses, returns the source address of the route to `toward`, or else
    /// of the route to any host, or else the only address of this host.
    fn advertised_address(
        &self,
        listen: SocketAddr,
        toward: Option<SocketAddr>,
    ) -> Result<SocketAddr, NoAdvertiseAddress> {
        if !listen.ip().is_unspecified() {
            return Ok(listen);
        }
        let port = listen.port();
        let anywhere = ROUTE_PROBE_ADDRESSES.map(|ip| SocketAddr::new(ip, port));
        let sources = toward.into_iter().chain(anywhere).filter_map(&self.source_ip_for);
        let source = sources.map(|ip| self.permanent_address_for(ip)).find(|ip| listener_accepts_ip(listen, *ip));
        let ip = match source {
            Some(ip) => ip,
            // Without a route to any host, the address must be the only one that this host has.
            None => self.sole_address(listen)?,
        };
        Ok(SocketAddr::new(ip, port))
    }

    fn first_local_address(&self, known: &[SocketAddr], listen: SocketAddr) -> Option<SocketAddr> {
        let mut accepted = known.iter().map(SocketAddr::ip).filter(|ip| listener_accepts_ip(listen, *ip));
        let ip = accepted.find(|ip| self.addresses.iter().any(|own| own.ip == *ip && !own.is_on_container_bridge))?;
        Some(SocketAddr::new(ip, listen.port()))
    }

    /// Keeps the IP address of `before` while this host has it, and otherwise detects a new one by the route to one of `members` or to any
    /// host. Returns `before` unchanged if it is a name, if the listener has a fixed address, or if the detection fails.
    fn current_address(&self, before: &str, listen: SocketAddr, members: &[String]) -> String {
        let Ok(known) = before.parse::<SocketAddr>() else { return before.to_owned() };
        if !listen.ip().is_unspecified() {
            return before.to_owned();
        }
        if self.has_ip(known.ip()) {
            // The port may have changed since.
            return SocketAddr::new(known.ip(), listen.port()).to_string();
        }
        let mut others = members.iter().filter_map(|member| member.parse().ok()).filter(|member| *member != known);
        let routable_member =
            others.find(|member| (self.source_ip_for)(*member).is_some_and(|ip| listener_accepts_ip(listen, ip)));
        match self.advertised_address(listen, routable_member) {
            Ok(address) => address.to_string(),
            Err(_) => before.to_owned(),
        }
    }

    /// Returns the permanent address of the same network in place of a temporary one.
    fn permanent_address_for(&self, ip: IpAddr) -> IpAddr {
        let is_temporary = self.addresses.iter().any(|own| own.ip == ip && own.is_temporary);
        if !is_temporary {
            return ip;
        }
        let permanent = self.addresses.iter().find(|own| !own.is_temporary && ipv6_network(own.ip) == ipv6_network(ip));
        permanent.map_or(ip, |own| own.ip)
    }

    /// Returns the only address at which this listener can be reached. IPv4 is preferred.
    fn sole_address(&self, listen: SocketAddr) -> Result<IpAddr, NoAdvertiseAddress> {
        let reachable: Vec<IpAddr> =
            self.addresses.iter().filter(|own| own.is_reachable() && !own.is_temporary).map(|own| own.ip).collect();
        let accepted = reachable.iter().copied().filter(|ip| listener_accepts_ip(listen, *ip));
        let (ipv4, ipv6): (Vec<IpAddr>, Vec<IpAddr>) = accepted.partition(IpAddr::is_ipv4);
        let candidates = if ipv4.is_empty() { ipv6 } else { ipv4 };
        let found = match candidates.as_slice() {
            [only] => return Ok(*only),
            [] if reachable.is_empty() => "this host has only loopback addresses or bridges for containers".to_owned(),
            [] => format!("this host has {}, but listens for other nodes only on {listen}", format_ips(&reachable)),
            several => format!("this host has {}", format_ips(several)),
        };
        Err(NoAdvertiseAddress { found })
    }
}

/// Returns the source address that the kernel would use for this destination. Nothing is sent.
fn kernel_source_ip_for(destination: SocketAddr) -> Option<IpAddr> {
    let any: SocketAddr = if destination.is_ipv4() { ([0, 0, 0, 0], 0).into() } else { ([0u16; 8], 0).into() };
    let socket = UdpSocket::bind(any).ok()?;
    socket.connect(destination).ok()?;
    let ip = socket.local_addr().ok()?.ip();
    let is_loopback_for_remote_host = ip.is_loopback() && !destination.ip().is_loopback();
    if ip.is_unspecified() || is_loopback_for_remote_host { None } else { Some(ip) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn socket_addr(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    /// Returns a host with these addresses; `~` marks a temporary one, and `#` that of a bridge. If it has a route to other hosts, its source address is the
    /// first one of the same kind.
    fn simulated_host(addresses: &[&str], way_out: bool) -> HostNetwork<impl Fn(SocketAddr) -> Option<IpAddr>> {
        let own = |text: &&str| LocalAddress {
            ip: text.trim_start_matches(['~', '#']).parse().unwrap(),
            is_temporary: text.starts_with('~'),
            is_on_container_bridge: text.starts_with('#'),
        };
        let addresses: Vec<LocalAddress> = addresses.iter().map(own).collect();
        let reachable: Vec<IpAddr> = addresses.iter().filter(|own| own.is_reachable()).map(|own| own.ip).collect();
        let source_ip_for =
            move |there: SocketAddr| reachable.iter().find(|ip| way_out && ip.is_ipv4() == there.is_ipv4()).copied();
        HostNetwork { addresses, source_ip_for }
    }

    #[test]
    fn the_configured_or_bound_address_is_advertised() {
        let listen = socket_addr("10.1.2.3:8300");
        assert_eq!(advertised_address(Some("n1.example:1"), listen, None).unwrap(), "n1.example:1");
        assert_eq!(advertised_address(None, listen, None).unwrap(), "10.1.2.3:8300");
        assert_eq!(
            advertised_address(None, socket_addr("0.0.0.0:8300"), Some(socket_addr("127.0.0.1:9"))).unwrap(),
            "127.0.0.1:8300"
        );
    }

    #[test]
    fn the_advertised_address_is_the_source_address_of_the_route_for_ipv4_and_ipv6() {
        let (v4, v6) = ("0.0.0.0:8300", "[::]:8300");
        let table = [
            // Columns: addresses, whether there is a route, the listener, and the published address.
            (&["127.0.0.1", "10.0.0.1"][..], true, v4, Ok("10.0.0.1:8300")),
            (&["127.0.0.1", "10.0.0.1"], false, v4, Ok("10.0.0.1:8300")),
            (&["127.0.0.1", "10.0.0.1", "2001:db8:1::1"], true, v6, Ok("10.0.0.1:8300")),
            (&["127.0.0.1", "10.0.0.1", "2001:db8:1::1"], false, v6, Ok("10.0.0.1:8300")),
            (&["::1", "fe80::1", "2001:db8:1::1"], true, v6, Ok("[2001:db8:1::1]:8300")),
            (&["::1", "fe80::1", "2001:db8:1::1"], false, v6, Ok("[2001:db8:1::1]:8300")),
            (&["::1", "~2001:db8:1::99", "2001:db8:1::1"], true, v6, Ok("[2001:db8:1::1]:8300")),
            (&["::1", "~2001:db8:1::99", "2001:db8:1::1"], false, v6, Ok("[2001:db8:1::1]:8300")),
            (&["::1", "~2001:db8:1::99"], true, v6, Ok("[2001:db8:1::99]:8300")),
            (&["127.0.0.1", "::1", "fe80::1"], true, v6, Err("only loopback addresses")),
            (
                &["127.0.0.1", "2001:db8:1::1"],
                true,
                v4,
                Err("has 2001:db8:1::1, but listens for other nodes only on 0.0.0.0:8300"),
            ),
            (&["127.0.0.1", "#172.17.0.1"], false, v4, Err("bridges for containers")),
            (&["#172.17.0.1", "10.0.0.1"], false, v4, Ok("10.0.0.1:8300")),
            (&["#172.17.0.1", "2001:db8:1::1"], false, v6, Ok("[2001:db8:1::1]:8300")),
            (&["10.0.0.1", "10.1.0.1"], false, v4, Err("has 10.0.0.1, 10.1.0.1;")),
        ];
        for (addresses, way_out, listen, expected) in table {
            let reported = simulated_host(addresses, way_out).advertised_address(socket_addr(listen), None);
            match (reported.map(|address| address.to_string()).map_err(|error| error.to_string()), expected) {
                (Ok(reported), Ok(expected)) => assert_eq!(reported, expected, "{addresses:?}"),
                (Err(why), Err(expected)) => assert!(why.contains(expected), "{addresses:?}: {why}"),
                (reported, expected) => panic!("{addresses:?} at {listen}: {reported:?}, not {expected:?}"),
            }
        }
    }

    #[test]
    fn a_wildcard_listener_covers_the_address_families_of_the_host() {
        let table = [
            (&["127.0.0.1", "::1", "2001:db8:1::1"][..], "0.0.0.0:8300", "[::]:8300"),
            (&["127.0.0.1", "10.0.0.1", "2001:db8:1::1"], "0.0.0.0:8300", "0.0.0.0:8300"),
            (&["127.0.0.1", "#172.17.0.1", "2001:db8:1::1"], "0.0.0.0:8300", "[::]:8300"),
            (&["127.0.0.1", "::1", "fe80::1"], "0.0.0.0:8300", "0.0.0.0:8300"),
            (&["127.0.0.1", "2001:db8:1::1"], "127.0.0.1:8300", "127.0.0.1:8300"),
        ];
        for (addresses, configured, expected) in table {
            assert_eq!(
                simulated_host(addresses, true).effective_listen_address(socket_addr(configured), ""),
                socket_addr(expected),
                "{addresses:?}"
            );
        }
    }

    #[test]
    fn a_member_listens_for_its_ipv6_address_before_the_address_is_assigned_to_the_host() {
        let listener = |addresses, published| {
            simulated_host(addresses, false).effective_listen_address(socket_addr("0.0.0.0:8300"), published)
        };
        assert_eq!(listener(&["::1", "10.1.0.1"], "[2001:db8:1::1]:8300"), socket_addr("[::]:8300"));
        assert_eq!(listener(&["::1", "10.1.0.1"], "10.0.0.1:8300"), socket_addr("0.0.0.0:8300"));
        assert_eq!(listener(&["10.1.0.1"], "[2001:db8:1::1]:8300"), socket_addr("0.0.0.0:8300"), "IPv6 is off");
    }

    #[test]
    fn a_member_keeps_the_first_known_address_that_its_host_has() {
        let known = ["172.17.0.1:8300", "10.0.0.1:18300", "10.1.0.1:8300"].map(socket_addr);
        let kept = |addresses| simulated_host(addresses, true).first_local_address(&known, socket_addr("0.0.0.0:8300"));
        assert_eq!(kept(&["#172.17.0.1", "10.1.0.1", "10.0.0.1"]), Some(socket_addr("10.0.0.1:8300")));
        assert_eq!(kept(&["#172.17.0.1", "10.1.0.1"]), Some(socket_addr("10.1.0.1:8300")));
        assert_eq!(kept(&["#172.17.0.1", "10.2.0.1"]), None);
    }

    #[test]
    fn container_bridges_are_recognized_by_interface_name() {
        assert!(["docker0", "br-0123456789ab", "podman1", "virbr0"].into_iter().all(is_container_bridge));
        assert!(!["eth0", "br0", "br-lan", "vmbr0"].into_iter().any(is_container_bridge));
    }

    #[test]
    fn temporary_ipv6_addresses_are_recognized_from_kernel_data() {
        let list = "00000000000000000000000000000001 01 80 10 80       lo\n\
                    20010db8000100000000000000000099 02 40 00 01     eth0\n\
                    20010db8000100000000000000000001 02 40 00 00     eth0\n";
        assert_eq!(parse_temporary_addresses(list), ["2001:db8:1::99".parse::<IpAddr>().unwrap()]);
    }

    #[test]
    fn an_address_that_the_host_has_lost_is_determined_again() {
        let again = |way_out, before: &str, members: &[&str]| {
            let members: Vec<String> = members.iter().map(|member| (*member).to_owned()).collect();
            simulated_host(&["127.0.0.1", "10.0.0.5"], way_out).current_address(
                before,
                socket_addr("0.0.0.0:8300"),
                &members,
            )
        };
        assert_eq!(again(true, "10.0.0.5:8300", &["10.0.0.9:1"]), "10.0.0.5:8300", "it has it");
        assert_eq!(again(true, "10.0.0.5:18300", &["10.0.0.9:1"]), "10.0.0.5:8300", "it listens on another port");
        assert_eq!(again(true, "192.0.2.7:8300", &["192.0.2.7:8300", "10.0.0.9:1"]), "10.0.0.5:8300");
        assert_eq!(
            again(false, "192.0.2.7:8300", &["192.0.2.9:8300"]),
            "10.0.0.5:8300",
            "the others have moved as well"
        );
        assert_eq!(again(true, "n1.example:8300", &["10.0.0.9:1"]), "n1.example:8300", "a name is for people to move");
    }

    #[test]
    fn a_node_recognizes_its_own_peer_address() {
        let (any, one) = (socket_addr("0.0.0.0:8300"), socket_addr("127.0.0.1:8300"));
        assert!(is_own_peer_listener(one, any));
        assert!(is_own_peer_listener(one, one));
        assert!(!is_own_peer_listener(socket_addr("127.0.0.2:8300"), one));
        assert!(!is_own_peer_listener(socket_addr("127.0.0.1:8301"), any));
    }

    #[test]
    fn nodes_agree_on_the_address_of_a_host_that_has_two() {
        let both = || [socket_addr("[2001:db8::1]:8300"), socket_addr("10.0.0.1:8300")].into_iter();
        assert_eq!(canonical_address(both(), socket_addr("0.0.0.0:8300")), Some(socket_addr("10.0.0.1:8300")));
        assert_eq!(canonical_address(both(), socket_addr("[::]:8300")), Some(socket_addr("[2001:db8::1]:8300")));
        assert_eq!(
            canonical_address(both().take(1), socket_addr("0.0.0.0:8300")),
            Some(socket_addr("[2001:db8::1]:8300")),
            "better than none"
        );
    }
}
