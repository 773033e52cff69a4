//! The address of a host in the catalog, which may differ from the one that other nodes connect to.
//!
//! The leader asks each member for it. A member does not write it itself, because a leader up to 0.4.0 would undo each such write.

use super::local_address;
use crate::raft::{Consensus, LocalFault, local_faults};
use bytes::Bytes;
use ipnet::IpNet;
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
        // Only the number of a VLAN or an alias may follow the name, so that a domain is not taken for an interface.
        let (name, number) = text.split_once(['.', ':']).unwrap_or((text, "0"));
        let is_name = name.starts_with(|first: char| first.is_ascii_alphabetic())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        let is_interface = is_name && number.parse::<u16>().is_ok() && text.len() <= INTERFACE_NAME_BYTES_MAX;
        is_interface.then(|| AddressSelector::Interface(text.to_owned()))
    }

    /// Selects among the addresses of a host: the first that matches, and IPv4 before IPv6. Addresses on `lo` and on bridges for
    /// containers come last, because other hosts usually have them, too.
    pub fn select(&self, own: &[(String, IpAddr)]) -> Option<IpAddr> {
        let first = |matches: &dyn Fn(&str, &IpAddr) -> bool| {
            let is_shared = |name: &str| name == "lo" || local_address::is_container_bridge(name);
            let matching = own.iter().filter(|(name, ip)| matches(name, ip));
            matching.min_by_key(|(name, ip)| (is_shared(name), ip.is_ipv6())).map(|(_, ip)| *ip)
        };
        match self {
            AddressSelector::Fixed(ip) => Some(*ip),
            AddressSelector::Network(network) => {
                first(&|_, ip| network.contains(ip) && ip.is_loopback() == network.addr().is_loopback())
            }
            AddressSelector::Interface(wanted) => first(&|name, _| name == wanted),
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

    /// Reads a response. Those of versions up to 0.4.0 have no mark.
    fn decode(response: &[u8]) -> DesiredCatalogAddress {
        let Some(text) = response.strip_prefix(&[MESSAGE_TAG]) else { return DesiredCatalogAddress::SameAsPeerAddress };
        String::from_utf8_lossy(text).parse().map_or(DesiredCatalogAddress::Unknown, DesiredCatalogAddress::Specific)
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

    /// Returns the address that this member wants.
    pub async fn desired_address(&self) -> DesiredCatalogAddress {
        let advertised = self.consensus.status().node.info.peer_or_client_address().to_owned();
        if self.selector.is_none() && advertised.parse::<SocketAddr>().is_ok() {
            local_faults(&self.consensus).set(FAULT_SUBJECT, None);
            return DesiredCatalogAddress::SameAsPeerAddress;
        }
        let Ok(turn) = Arc::clone(&self.lookup_lock).try_lock_owned() else {
            return DesiredCatalogAddress::Unknown;
        };
        let CatalogAddressResolver { selector, peer_listen, .. } = self.clone();
        let faults = local_faults(&self.consensus).clone();
        let lookup = spawn_blocking(move || {
            let _turn = turn;
            let found = match &selector {
                Some(selector) => selector.select(&local_address::permanent_addresses()),
                None => resolve(&advertised, peer_listen),
            };
            let sought = selector.map_or(advertised, |selector| selector.to_string());
            let fault = found.is_none().then(|| LocalFault {
                text: "finds no address for the catalog".to_owned(),
                cause: format!("nothing matches {sought}, so DNS returns its former address; check node.address"),
                prevents_serving: false,
            });
            if faults.set(FAULT_SUBJECT, fault) && found.is_none() {
                tracing::warn!(
                    sought,
                    "this host finds no IP address for the catalog, and keeps its present one; check node.address"
                );
            }
            found
        });
        let found = timeout(LOOKUP_TIMEOUT, lookup).await.ok().and_then(Result::ok).flatten();
        found.map_or(DesiredCatalogAddress::Unknown, DesiredCatalogAddress::Specific)
    }

    /// Returns the address that the member with this id wants.
    pub async fn query_member(&self, id: u64) -> DesiredCatalogAddress {
        if id == self.consensus.identity().node_id {
            return self.desired_address().await;
        }
        let Some(peer) = self.consensus.member(id) else { return DesiredCatalogAddress::Unknown };
        let response = self.consensus.call_member(&peer, &[MESSAGE_TAG], RESPONSE_TIMEOUT).await;
        response.map_or(DesiredCatalogAddress::Unknown, |response| DesiredCatalogAddress::decode(&response))
    }
}

/// Resolves the `name:port` of this host. The result does not depend on the order of the records.
fn resolve(advertised: &str, listen: SocketAddr) -> Option<IpAddr> {
    let name = advertised.rsplit_once(':').map_or(advertised, |(name, _port)| name);
    let found = (name, 0).to_socket_addrs().ok()?.map(|address| address.ip());
    let ip = found.min_by_key(|ip| (ip.is_loopback(), *ip != listen.ip(), *ip))?;
    if !ip.is_loopback() || name == "localhost" {
        return Some(ip);
    }
    // Debian's /etc/hosts gives the name of the host the address 127.0.1.1, which other hosts cannot use.
    local_address::advertised_address(None, listen, None).ok()?.parse().ok().as_ref().map(SocketAddr::ip)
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
    fn the_catalog_address_of_a_member_of_an_earlier_version_defaults_to_its_peer_address() {
        for wanted in [
            DesiredCatalogAddress::SameAsPeerAddress,
            DesiredCatalogAddress::Unknown,
            DesiredCatalogAddress::Specific([10, 0, 0, 7].into()),
        ] {
            assert_eq!(DesiredCatalogAddress::decode(&wanted.encode()), wanted);
        }
        assert_eq!(DesiredCatalogAddress::decode(b"\x01\x07unknown request"), DesiredCatalogAddress::SameAsPeerAddress);
    }
}
