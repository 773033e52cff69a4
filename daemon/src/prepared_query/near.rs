//! Determines the order of instances in a response. There are no network coordinates, so only instances on the client's own host are
//! known to be near. The order of the others varies, so that clients that use the first instance are spread over all of them.

use rand::seq::SliceRandom as _;
use siphasher::sip::SipHasher13;
use std::net::IpAddr;

/// Selects the host that answers the query.
const NEAR_AGENT_KEYWORD: &str = "_agent";
/// Selects the host with the address of the client.
const NEAR_CLIENT_IP_KEYWORD: &str = "_ip";

/// The location of a client.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ClientLocation {
    /// The host that answers the query.
    pub(crate) agent_name: Box<str>,
    /// The address of the client, if it has one.
    pub(crate) ip: Option<IpAddr>,
}

impl ClientLocation {
    /// Returns the position of a host in this client's stable order. Every server and release has to return the same number, or watchers
    /// would see a change whenever another server answers. So the hashed bytes are spelled out, and not left to `Hash`.
    fn rank_of(&self, host_name: &str) -> u64 {
        const END_OF_TEXT: &[u8] = &[0xff];
        let address = match self.ip {
            None => 0_u64.to_le_bytes().to_vec(),
            Some(IpAddr::V4(ip)) => [&1_u64.to_le_bytes()[..], &0_u64.to_le_bytes(), &ip.octets()].concat(),
            Some(IpAddr::V6(ip)) => [&1_u64.to_le_bytes()[..], &1_u64.to_le_bytes(), &ip.octets()].concat(),
        };
        let parts = [self.agent_name.as_bytes(), END_OF_TEXT, &address, host_name.as_bytes(), END_OF_TEXT];
        SipHasher13::new().hash(&parts.concat())
    }
}

/// The host whose instances come first.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Near {
    /// The host with this name.
    Host(Box<str>),
    /// The host with this address.
    Address(IpAddr),
    /// No host is preferred.
    NoPreference,
}

impl Near {
    /// Parses the value that a client sends: the name of a host, `_agent` or `_ip`.
    pub(crate) fn parse(text: &str, from: &ClientLocation) -> Near {
        match text {
            "" => Near::NoPreference,
            NEAR_AGENT_KEYWORD => Near::Host(from.agent_name.clone()),
            NEAR_CLIENT_IP_KEYWORD => from.ip.map_or(Near::NoPreference, |client| Near::Address(client.to_canonical())),
            name => Near::Host(name.into()),
        }
    }

    /// Shuffles the elements, then moves those on the near host to the front. `host` returns the name and the address of an
    /// element's host.
    pub(crate) fn shuffle_near_first<T>(&self, elements: &mut [T], host: impl Fn(&T) -> (&str, &str)) {
        elements.shuffle(&mut rand::rng());
        self.move_to_front(elements, host);
    }

    fn move_to_front<T>(&self, elements: &mut [T], host: impl Fn(&T) -> (&str, &str)) {
        elements.sort_by_key(|element| {
            let (name, address) = host(element);
            !self.is_host(name, address)
        });
    }

    fn is_host(&self, name: &str, address: &str) -> bool {
        match self {
            Near::Host(near) => near.eq_ignore_ascii_case(name),
            Near::Address(near) => address.parse() == Ok(*near),
            Near::NoPreference => false,
        }
    }
}

/// The order of the elements in a response of the API.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Order {
    near: Near,
    /// The client that always gets the same order; `None`: each response has another one.
    stable_for: Option<ClientLocation>,
}

impl Order {
    /// Returns the order for programs that watch the catalog. They restart a service whenever the order changes.
    pub(crate) fn stable(near: &str, client: ClientLocation) -> Order {
        Order { near: Near::parse(near, &client), stable_for: Some(client) }
    }

    pub(crate) fn random(near: &str, client: &ClientLocation) -> Order {
        Order { near: Near::parse(near, client), stable_for: None }
    }

    /// Shuffles the elements, and puts the near ones first. A stable order shuffles by a hash of the client and the host, so it repeats.
    /// `host` returns the name and the address of an element's host.
    pub(crate) fn arrange<T>(&self, elements: &mut [T], host: impl Fn(&T) -> (&str, &str)) {
        let Some(client) = &self.stable_for else { return self.near.shuffle_near_first(elements, host) };
        elements.sort_by_cached_key(|element| client.rank_of(host(element).0));
        self.near.move_to_front(elements, host);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_stable_order_is_the_same_in_every_release() {
        let rank = |ip: &str| ClientLocation { agent_name: "n1".into(), ip: ip.parse().ok() }.rank_of("web1");
        let released = [0x9b67_235b_ec61_33c3, 0x92ec_2ed0_84a5_2dc0, 0x3380_2bbf_b8f4_92ef];
        assert_eq!(["", "10.0.0.7", "fd00::7"].map(rank), released);
    }

    #[test]
    fn instances_on_the_near_host_come_first_and_the_others_are_shuffled() {
        let from = ClientLocation { agent_name: "n3".into(), ip: Some([10, 0, 0, 2].into()) };
        let hosts = [("n1", "10.0.0.1"), ("n2", "10.0.0.2"), ("N3", "10.0.0.3"), ("n4", "n4.example")];
        let orders = |near: &str| -> BTreeSet<Vec<&str>> {
            let near = Near::parse(near, &from);
            let arranged = |_| {
                let mut elements = hosts;
                near.shuffle_near_first(&mut elements, |host| *host);
                elements.iter().map(|(name, _)| *name).collect()
            };
            (0..300).map(arranged).collect()
        };
        for (near, first) in [("_agent", "N3"), ("_ip", "n2"), ("n1", "n1")] {
            let found = orders(near);
            assert!(found.len() == 6 && found.iter().all(|order| order[0] == first), "{near}: {found:?}");
        }
        assert_eq!((orders("").len(), orders("unknown").len()), (24, 24));
    }

    #[test]
    fn a_client_of_the_catalog_keeps_its_order_and_other_clients_get_other_ones() {
        let order = |client: u8, mut hosts: Vec<&'static str>| {
            let from = ClientLocation { agent_name: "n3".into(), ip: Some([10, 0, 0, client].into()) };
            Order::stable("_agent", from).arrange(&mut hosts, |name| (name, ""));
            hosts
        };
        let all = || vec!["n1", "n2", "n3", "n4"];
        let mut remaining = order(1, all());
        remaining.retain(|name| *name != "n2");
        assert_eq!(order(1, vec!["n4", "n3", "n1"]), remaining);
        let orders: BTreeSet<_> = (0..=255).map(|client| order(client, all())).collect();
        assert!(orders.len() == 6 && orders.iter().all(|order| order[0] == "n3"), "{orders:?}");
    }
}
