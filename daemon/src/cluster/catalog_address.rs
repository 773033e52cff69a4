//! The address of a host in the catalog, which may differ from the one that other nodes connect to.
//!
//! The leader asks each member for it. A member does not write it itself, because the leader owns the rows of all members.

use super::local_address;
use bytes::Bytes;
use ipnet::IpNet;
use konsul_replication::raft::{Consensus, LocalFault, LocalFaults, local_faults};
use std::fmt;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// The request for the address, and the first byte of the response. It differs from that of all other requests between members.
pub const MESSAGE_TAG: u8 = b'h';
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit of the member, which may have to wait for its resolver.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(8);
const FAULT_SUBJECT: &str = "address";
/// The limit of Linux.
const INTERFACE_NAME_BYTES_MAX: usize = 15;

/// The value of `node.address`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddressSelector {
    /// The host need not have it, as behind NAT.
    Fixed(IpAddr),
    Network(IpNet),
    Interface(String),
}

impl AddressSelector {
    pub fn parse(text: &str) -> Option<AddressSelector> {
        if let Ok(ip) = text.parse::<IpAddr>() {
            return is_unicast(ip.to_canonical()).then(|| AddressSelector::Fixed(ip.to_canonical()));
        }
        if let Ok(network) = text.parse() {
            return Some(AddressSelector::Network(network));
        }
        is_interface_name(text).then(|| AddressSelector::Interface(text.to_owned()))
    }

    /// Selects among the addresses of a host: the first that matches, and IPv4 before IPv6. Addresses on `lo` and on bridges for
    /// containers come last, because other hosts usually have them, too.
    pub fn select(&self, host_addresses: &[(String, IpAddr)]) -> Option<IpAddr> {
        if let AddressSelector::Fixed(ip) = self {
            return Some(*ip);
        }
        let matching = host_addresses.iter().filter(|(interface, ip)| self.matches(interface, *ip));
        let (_, best) = matching.min_by_key(|(interface, ip)| (is_host_internal(interface), ip.is_ipv6()))?;
        Some(*best)
    }

    fn matches(&self, interface: &str, ip: IpAddr) -> bool {
        match self {
            AddressSelector::Fixed(wanted) => ip == *wanted,
            AddressSelector::Network(network) => {
                network.contains(&ip) && ip.is_loopback() == network.addr().is_loopback()
            }
            AddressSelector::Interface(wanted) => interface == wanted,
        }
    }
}

impl fmt::Display for AddressSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AddressSelector::Fixed(ip) => ip.fmt(f),
            AddressSelector::Network(network) => network.fmt(f),
            AddressSelector::Interface(name) => name.fmt(f),
        }
    }
}

/// Returns whether clients could connect to this address.
pub fn is_unicast(ip: IpAddr) -> bool {
    !ip.is_unspecified() && !ip.is_multicast()
}

fn is_interface_name(text: &str) -> bool {
    // Only the number of a VLAN or an alias may follow the name, so that a domain is not taken for an interface.
    let (name, number) = text.split_once(['.', ':']).unwrap_or((text, "0"));
    name.starts_with(|first: char| first.is_ascii_alphabetic())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        && number.parse::<u16>().is_ok()
        && text.len() <= INTERFACE_NAME_BYTES_MAX
}

fn is_host_internal(interface: &str) -> bool {
    interface == "lo" || local_address::is_container_bridge(interface)
}

/// The address that a member wants to have in the catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DesiredCatalogAddress {
    /// The one that other nodes connect to.
    SameAsPeerAddress,
    Specific(IpAddr),
    /// The member does not respond, or cannot determine it now. The catalog keeps the present one.
    Unknown,
}

impl DesiredCatalogAddress {
    pub fn encode(self) -> Bytes {
        match self {
            DesiredCatalogAddress::SameAsPeerAddress => Bytes::new(),
            DesiredCatalogAddress::Specific(ip) => [&[MESSAGE_TAG], ip.to_string().as_bytes()].concat().into(),
            DesiredCatalogAddress::Unknown => Bytes::from_static(&[MESSAGE_TAG]),
        }
    }

    /// Reads the result of [`DesiredCatalogAddress::encode`].
    fn decode(response: &[u8]) -> DesiredCatalogAddress {
        if response.is_empty() {
            return DesiredCatalogAddress::SameAsPeerAddress;
        }
        if let Some(text) = response.strip_prefix(&[MESSAGE_TAG])
            && let Ok(ip) = String::from_utf8_lossy(text).parse()
        {
            return DesiredCatalogAddress::Specific(ip);
        }
        DesiredCatalogAddress::Unknown
    }
}

/// Determines the address of this member. Cheap to clone.
#[derive(Clone)]
pub struct CatalogAddressResolver {
    consensus: Consensus,
    selector: Option<AddressSelector>,
    /// The value of `peer.listen`.
    peer_listen: SocketAddr,
    /// Locked during a lookup, so that a resolver that hangs occupies only one thread.
    lookup_lock: Arc<Mutex<()>>,
}

impl CatalogAddressResolver {
    pub fn new(
        consensus: Consensus,
        selector: Option<AddressSelector>,
        peer_listen: SocketAddr,
    ) -> CatalogAddressResolver {
        CatalogAddressResolver { consensus, selector, peer_listen, lookup_lock: Arc::default() }
    }

    /// Returns the address that this member wants, and updates the local fault about it. The result is `Unknown` if the lookup fails, takes
    /// too long, or an earlier one still runs.
    pub async fn desired_address(&self) -> DesiredCatalogAddress {
        let advertised = self.consensus.status().node.info.peer_or_client_address().to_owned();
        if self.selector.is_none() && advertised.parse::<SocketAddr>().is_ok() {
            local_faults(&self.consensus).set(FAULT_SUBJECT, None);
            return DesiredCatalogAddress::SameAsPeerAddress;
        }
        let Ok(lookup_guard) = Arc::clone(&self.lookup_lock).try_lock_owned() else {
            return DesiredCatalogAddress::Unknown;
        };
        let CatalogAddressResolver { selector, peer_listen, .. } = self.clone();
        let faults = local_faults(&self.consensus).clone();
        let lookup = spawn_blocking(move || {
            let _lookup_guard = lookup_guard;
            find_address(selector.as_ref(), &advertised, peer_listen, &faults)
        });
        match timeout(LOOKUP_TIMEOUT, lookup).await {
            Ok(Ok(Some(ip))) => DesiredCatalogAddress::Specific(ip),
            Ok(Ok(None) | Err(_)) | Err(_) => DesiredCatalogAddress::Unknown,
        }
    }

    /// Returns the address that the member with this id wants.
    pub async fn query_member(&self, id: u64) -> DesiredCatalogAddress {
        if id == self.consensus.identity().node_id {
            return self.desired_address().await;
        }
        let Some(peer) = self.consensus.member(id) else { return DesiredCatalogAddress::Unknown };
        match self.consensus.call_member(&peer, &[MESSAGE_TAG], RESPONSE_TIMEOUT).await {
            Ok(response) => DesiredCatalogAddress::decode(&response),
            Err(_) => DesiredCatalogAddress::Unknown,
        }
    }
}

/// Looks up the address of this host, and records a fault if there is none. It blocks.
fn find_address(
    selector: Option<&AddressSelector>,
    advertised: &str,
    peer_listen: SocketAddr,
    faults: &LocalFaults,
) -> Option<IpAddr> {
    let address = match selector {
        Some(selector) => selector.select(&local_address::permanent_addresses()),
        None => resolve(advertised, peer_listen),
    };
    if address.is_some() {
        faults.set(FAULT_SUBJECT, None);
        return address;
    }
    let sought = match selector {
        Some(selector) => selector.to_string(),
        None => advertised.to_owned(),
    };
    let fault = LocalFault {
        text: "finds no address for the catalog".to_owned(),
        cause: format!("nothing matches {sought}, so DNS returns its former address; check node.address"),
        prevents_serving: false,
    };
    let is_new_fault = faults.set(FAULT_SUBJECT, Some(fault));
    if is_new_fault {
        tracing::warn!(
            sought,
            "this host finds no IP address for the catalog, and keeps its present one; check node.address"
        );
    }
    None
}

/// Resolves the `name:port` of this host. The result does not depend on the order of the records.
fn resolve(advertised: &str, listen: SocketAddr) -> Option<IpAddr> {
    let name = advertised.rsplit_once(':').map_or(advertised, |(name, _port)| name);
    let resolved = (name, 0).to_socket_addrs().ok()?.map(|address| address.ip());
    // Prefers an address that is not a loopback address, then the listener's address, then the lowest one.
    let ip = resolved.min_by_key(|ip| (ip.is_loopback(), *ip != listen.ip(), *ip))?;
    if !ip.is_loopback() || name == "localhost" {
        return Some(ip);
    }
    // Debian's /etc/hosts gives the name of the host the address 127.0.1.1, which other hosts cannot use.
    let detected = local_address::advertised_address(None, listen, None).ok()?;
    let detected: SocketAddr = detected.parse().ok()?;
    Some(detected.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_selects_an_address_on_the_loopback_interface_or_a_container_bridge_last() {
        let own = [("lo", 1), ("podman0", 2), ("eth0", 3)]
            .map(|(name, last)| (name.to_owned(), IpAddr::from([10, 0, 0, last])));
        let network = AddressSelector::parse("10.0.0.0/8").unwrap();
        assert_eq!([network.select(&own), network.select(&own[..1])], [Some(own[2].1), Some(own[0].1)]);
    }

    #[test]
    fn an_address_is_given_or_selected_by_interface_or_network() {
        let own = [
            ("lo", "127.0.0.1"),
            ("eth0", "fd00::7"),
            ("eth0", "10.0.0.7"),
            ("eth0", "10.0.0.2"),
            ("eth0.5", "10.5.0.7"),
        ];
        let own = own.map(|(name, ip)| (name.to_owned(), ip.parse().unwrap()));
        for (text, expected) in [
            ("192.0.2.1", Some("192.0.2.1")),
            ("eth0", Some("10.0.0.7")),
            ("eth0.5", Some("10.5.0.7")),
            ("10.5.0.0/16", Some("10.5.0.7")),
            ("0.0.0.0/0", Some("10.0.0.7")),
            ("fd00::/8", Some("fd00::7")),
            ("wg0", None),
            ("172.16.0.0/12", None),
        ] {
            let selected = AddressSelector::parse(text).unwrap().select(&own);
            assert_eq!(selected, expected.map(|ip| ip.parse().unwrap()), "{text}");
        }
        for text in ["", "0.0.0.0", "::", "224.0.0.1", "10.0.0.7:8300", "10.0.0", "10.0.0.0/33", "n1.example.net"] {
            assert_eq!(AddressSelector::parse(text), None, "{text}");
        }
    }

    #[test]
    fn a_desired_address_is_decoded_as_it_was_encoded_and_any_other_response_is_unknown() {
        for wanted in [
            DesiredCatalogAddress::SameAsPeerAddress,
            DesiredCatalogAddress::Unknown,
            DesiredCatalogAddress::Specific([10, 0, 0, 7].into()),
        ] {
            assert_eq!(DesiredCatalogAddress::decode(&wanted.encode()), wanted);
        }
        assert_eq!(DesiredCatalogAddress::decode(b"\x01\x07unknown request"), DesiredCatalogAddress::Unknown);
    }
}
