//! A name that discovery lists, and the number of hosts behind it.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// The target of an SRV record, a seed, or an instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedName {
    pub name: String,
    /// Its contact points. Empty if the name does not resolve.
    pub addresses: Vec<String>,
}

impl ListedName {
    pub fn resolved(name: &str, addresses: &[IpAddr], port: u16) -> ListedName {
        let addresses = addresses.iter().map(|address| SocketAddr::new(*address, port).to_string()).collect();
        ListedName { addresses, ..ListedName::unresolved(name) }
    }

    pub fn unresolved(name: &str) -> ListedName {
        ListedName { name: name.trim_end_matches('.').to_owned(), addresses: Vec::new() }
    }

    /// Returns the entry for a contact point that is listed by itself.
    pub fn of_address(address: String) -> ListedName {
        ListedName { name: address.clone(), addresses: vec![address] }
    }

    /// Returns how many hosts with this name do not answer. A name stands for at least one host, and each host may have an IPv4 and an
    /// IPv6 address.
    pub fn silent_host_count(&self, is_silent: impl Fn(&str) -> bool) -> usize {
        let (ipv6, ipv4): (Vec<&String>, Vec<&String>) =
            self.addresses.iter().partition(|address| address.starts_with('['));
        let host_count = ipv4.len().max(ipv6.len()).max(1);
        let answering_count = |family: &[&String]| family.iter().filter(|address| !is_silent(address)).count();
        host_count - answering_count(&ipv4).max(answering_count(&ipv6))
    }
}

/// Removes the addresses, and the names without one, that an earlier entry has. Several methods may list the same host.
pub fn without_repeats(names: Vec<ListedName>) -> Vec<ListedName> {
    let mut seen = BTreeSet::new();
    let mut kept = Vec::new();
    for mut listed in names {
        let is_new = if listed.addresses.is_empty() {
            // A seed has its port in its name, and the target of an SRV record does not.
            let host = listed.name.rsplit_once(':').map_or(listed.name.as_str(), |(host, _)| host);
            seen.insert(host.to_owned())
        } else {
            listed.addresses.retain(|address| seen.insert(address.clone()));
            !listed.addresses.is_empty()
        };
        if is_new {
            kept.push(listed);
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(addresses: &[&str]) -> ListedName {
        let addresses: Vec<IpAddr> = addresses.iter().map(|address| address.parse().unwrap()).collect();
        ListedName::resolved("n1.example.net.", &addresses, 8300)
    }

    #[test]
    fn a_host_counts_once_with_both_address_families_and_also_without_an_address() {
        // The addresses that end with 1 answer.
        let table: [(&[&str], usize); 6] = [
            (&[], 1),
            (&["10.0.0.1"], 0),
            (&["10.0.0.1", "fd00::2"], 0),
            (&["10.0.0.2", "fd00::2"], 1),
            (&["10.0.0.1", "10.0.0.2", "10.0.0.3", "fd00::1", "fd00::2", "fd00::3"], 2),
            (&["10.0.0.1", "10.0.0.2", "10.0.0.3", "fd00::1"], 2),
        ];
        for (addresses, expected) in table {
            let is_silent = |address: &str| !["10.0.0.1:8300", "[fd00::1]:8300"].contains(&address);
            assert_eq!(listed(addresses).silent_host_count(is_silent), expected, "{addresses:?}");
        }
    }

    #[test]
    fn a_host_that_two_methods_list_counts_once() {
        let seed = ListedName::of_address("10.0.0.1:8300".to_owned());
        let missing = ListedName::unresolved("n2.example.net");
        let missing_seed = ListedName::unresolved("n2.example.net:8300");
        let both = listed(&["10.0.0.1", "fd00::1"]);
        let names = vec![both.clone(), missing.clone(), seed, missing_seed, listed(&["10.0.0.1", "10.0.0.3"])];
        assert_eq!(without_repeats(names), [both, missing, listed(&["10.0.0.3"])]);
    }
}
