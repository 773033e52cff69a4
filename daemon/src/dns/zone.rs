//! Parses names to determine the subject of a question.

use crate::cluster::datacenter::LOOKUP_TYPE_LABELS;
use hickory_proto::rr::Name;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The names that this node answers for.
#[derive(Debug, Clone)]
pub(super) struct Zone {
    /// The domains, which all contain the same names.
    domains: Vec<Name>,
    /// The domain for names in replies that do not depend on a question.
    main_domain: Name,
    datacenter: String,
}

/// The category of a name.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NameCategory<'z> {
    /// The name is in this domain of the node.
    InOwnDomain(&'z Name),
    /// The name of an address, for a reverse lookup; `None`: the name of a network, or an invalid one.
    Reverse(Option<IpAddr>),
    /// Another server is responsible for the name.
    Foreign,
}

/// The subject of a name in a domain of this node. Names of services, tags and hosts are in lower case.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NameSubject {
    /// `web.service.consul`, `primary.db.service.consul` or `_web._tcp.service.consul`
    Service { name: String, tag: Option<String> },
    /// `n1.node.consul`
    Node { name: String },
    /// `0a000001.addr.consul`
    Address(IpAddr),
    /// `x.query.consul`, a prepared query
    PreparedQuery { name: String },
    /// `service.consul` or `consul`: a name without records. There may be names below it, so it exists (RFC 8020).
    EmptyNonTerminal,
    /// A name that cannot exist in this datacenter.
    Nonexistent,
}

impl Zone {
    /// Creates a zone whose main domain is the first one. Returns `None` if there is no domain, or one is not a DNS name.
    pub(super) fn new(domains: &[String], datacenter: &str) -> Option<Zone> {
        let parse = |domain: &String| {
            let mut name = Name::from_ascii(domain).ok()?.to_lowercase();
            name.set_fqdn(true);
            Some(name)
        };
        let mut domains: Vec<Name> = domains.iter().map(parse).collect::<Option<_>>()?;
        let main_domain = domains.first()?.clone();
        // Longer domains come first, because one domain may contain another.
        domains.sort_by_key(|domain| std::cmp::Reverse(domain.num_labels()));
        Some(Zone { domains, main_domain, datacenter: datacenter.to_owned() })
    }

    pub(super) fn category(&self, name: &Name) -> NameCategory<'_> {
        if let Some(domain) = self.domains.iter().find(|domain| domain.zone_of(name)) {
            return NameCategory::InOwnDomain(domain);
        }
        if name.iter().next_back().is_some_and(|label| label.eq_ignore_ascii_case(b"arpa")) {
            return match name.parse_arpa_name() {
                Ok(network) if network.prefix_len() == network.max_prefix_len() => {
                    NameCategory::Reverse(Some(network.addr()))
                }
                Ok(_) | Err(_) => NameCategory::Reverse(None),
            };
        }
        NameCategory::Foreign
    }

    /// Returns the same names for another datacenter.
    pub(super) fn of_datacenter(&self, datacenter: &str) -> Zone {
        Zone { datacenter: datacenter.to_owned(), ..self.clone() }
    }

    /// Returns whether a name is known to be that of a service or a host in this datacenter.
    pub(super) fn is_local(&self, name: &Name) -> bool {
        let NameCategory::InOwnDomain(domain) = self.category(name) else { return false };
        matches!(self.parse_subject(name, domain), NameSubject::Service { .. } | NameSubject::Node { .. })
    }

    /// Adds the datacenter to the name of a local service or host, so that it has the same meaning in a linked one.
    pub(super) fn with_datacenter(&self, name: Name) -> Name {
        let NameCategory::InOwnDomain(domain) = self.category(&name) else { return name };
        let labels = name.iter().take(name.iter().len() - domain.iter().len());
        match subdomain(labels.chain([self.datacenter.as_bytes()]), domain) {
            Some(qualified) if self.is_local(&name) && self.is_local(&qualified) => qualified,
            Some(_) | None => name,
        }
    }

    /// Returns the subject of a name below `domain`. In names in the format of RFC 2782, the label `service` is optional.
    pub(super) fn parse_subject(&self, name: &Name, domain: &Name) -> NameSubject {
        let labels: Option<Vec<String>> =
            name.iter().map(|label| std::str::from_utf8(label).ok().map(str::to_ascii_lowercase)).collect();
        let Some(mut labels) = labels else { return NameSubject::Nonexistent };
        labels.truncate(labels.len() - usize::from(domain.num_labels()));
        // The label with the type of the lookup. In RFC 2782, the protocol may take its place, as in `_web._tcp.consul`.
        let type_position =
            labels.iter().rposition(|label| LOOKUP_TYPE_LABELS.contains(&label.as_str()) || label.starts_with('_'));
        let Some(at) = type_position else {
            return if self.is_valid_suffix(&labels) {
                NameSubject::EmptyNonTerminal
            } else {
                NameSubject::Nonexistent
            };
        };
        if !self.is_own_datacenter(&labels[at + 1..]) {
            return NameSubject::Nonexistent;
        }
        let parts = &labels[..at];
        match labels[at].as_str() {
            "service" | "node" | "addr" | "query" if parts.is_empty() => NameSubject::EmptyNonTerminal,
            "service" => service(parts),
            "query" => prepared_query(parts),
            "node" => NameSubject::Node { name: parts.join(".") },
            "addr" => match parts {
                [digits] => parse_hex_address(digits).map_or(NameSubject::Nonexistent, NameSubject::Address),
                _ => NameSubject::Nonexistent,
            },
            label if label.starts_with('_') => service(&labels[..=at]),
            _ => NameSubject::Nonexistent,
        }
    }

    /// Returns whether the labels between the type and the domain refer to this cluster. They may be missing, or be `dc1`, or
    /// `dc1.dc` as in newer versions of Consul. Consul Enterprise also has namespaces and partitions, which are always called
    /// `default` here.
    fn is_own_datacenter(&self, labels: &[String]) -> bool {
        if let [datacenter] = labels {
            return self.datacenter.eq_ignore_ascii_case(datacenter);
        }
        labels.chunks(2).all(|pair| match pair {
            [name, kind] if kind == "dc" => self.datacenter.eq_ignore_ascii_case(name),
            [name, kind] if kind == "ns" || kind == "ap" => name == "default",
            _ => false,
        })
    }

    /// Returns whether names with a type may end with these labels and the domain.
    fn is_valid_suffix(&self, labels: &[String]) -> bool {
        if self.is_own_datacenter(labels) {
            return true;
        }
        // The labels may also begin with the second half of a pair such as `dc1.dc`.
        let [kind, pairs @ ..] = labels else { return false };
        ["dc", "ns", "ap"].contains(&kind.as_str()) && pairs.len() % 2 == 0 && self.is_own_datacenter(pairs)
    }

    /// Returns `<node>.node.<datacenter>.<domain>`, or `None` if the host's name cannot be part of a DNS name.
    pub(super) fn node_name(&self, node: &str, domain: &Name) -> Option<Name> {
        let labels = node.split('.').chain(["node", &self.datacenter]).map(str::as_bytes);
        subdomain(labels, domain)
    }

    /// Returns `<digits>.addr.<datacenter>.<domain>`.
    pub(super) fn address_name(&self, address: IpAddr, domain: &Name) -> Option<Name> {
        let digits = match address {
            IpAddr::V4(address) => format!("{:08x}", address.to_bits()),
            IpAddr::V6(address) => format!("{:032x}", address.to_bits()),
        };
        subdomain([digits.as_str(), "addr", &self.datacenter].map(str::as_bytes), domain)
    }

    /// Returns `<service>.service.<datacenter>.<domain>`.
    pub(super) fn service_name(&self, service: &str, domain: &Name) -> Option<Name> {
        subdomain([service, "service", &self.datacenter].map(str::as_bytes), domain)
    }

    pub(super) fn main_domain(&self) -> &Name {
        &self.main_domain
    }
}

pub(super) fn subdomain<'l>(labels: impl IntoIterator<Item = &'l [u8]>, domain: &Name) -> Option<Name> {
    Name::from_labels(labels).ok()?.append_domain(domain).ok()
}

/// Parses the labels that name a service: `_name._tag` (RFC 2782), `name` or `tag.name`.
fn service(parts: &[String]) -> NameSubject {
    if let [name, tag] = parts
        && let Some(name) = name.strip_prefix('_')
        && let Some(tag) = tag.strip_prefix('_')
    {
        // In names according to RFC 2782, `tcp` is the protocol and not a tag.
        let tag = if tag == "tcp" { None } else { Some(tag.to_owned()) };
        return NameSubject::Service { name: name.to_owned(), tag };
    }
    match parts {
        [] => NameSubject::Nonexistent,
        [name] => NameSubject::Service { name: name.clone(), tag: None },
        // A tag may contain dots.
        [tag @ .., name] => NameSubject::Service { name: name.clone(), tag: Some(tag.join(".")) },
    }
}

/// Parses the labels in front of `query`: the name, or `_name._tcp` according to RFC 2782.
fn prepared_query(parts: &[String]) -> NameSubject {
    if let [name, protocol] = parts
        && protocol == "_tcp"
        && let Some(name) = name.strip_prefix('_')
    {
        return NameSubject::PreparedQuery { name: name.to_owned() };
    }
    NameSubject::PreparedQuery { name: parts.join(".") }
}

fn parse_hex_address(digits: &str) -> Option<IpAddr> {
    if !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    match digits.len() {
        8 => u32::from_str_radix(digits, 16).ok().map(|bits| Ipv4Addr::from_bits(bits).into()),
        32 => u128::from_str_radix(digits, 16).ok().map(|bits| Ipv6Addr::from_bits(bits).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn zone() -> Zone {
        Zone::new(&["consul".to_owned(), "Svc.Example.net".to_owned()], "dc1").unwrap()
    }

    fn subject(name: &str) -> NameSubject {
        let (zone, name) = (zone(), Name::from_ascii(name).unwrap());
        let NameCategory::InOwnDomain(domain) = zone.category(&name) else { panic!("{name} is not ours") };
        zone.parse_subject(&name, domain)
    }

    fn service(name: &str, tag: Option<&str>) -> NameSubject {
        NameSubject::Service { name: name.to_owned(), tag: tag.map(str::to_owned) }
    }

    #[test]
    fn a_dns_name_is_parsed_into_the_object_that_it_refers_to() {
        let node = |name: &str| NameSubject::Node { name: name.to_owned() };
        let table = [
            ("web.service.consul.", service("web", None)),
            ("WEB.Service.Consul.", service("web", None)),
            ("web.service.DC1.consul.", service("web", None)),
            ("web.service.svc.example.net.", service("web", None)),
            ("web.service.dc2.consul.", NameSubject::Nonexistent),
            ("web.service.dc1.more.consul.", NameSubject::Nonexistent),
            ("primary.db.service.consul.", service("db", Some("primary"))),
            ("a.b.db.service.consul.", service("db", Some("a.b"))),
            ("_web._tcp.service.consul.", service("web", None)),
            ("_web._udp.service.consul.", service("web", Some("udp"))),
            ("_web._blue.service.dc1.consul.", service("web", Some("blue"))),
            ("_web._tcp.consul.", service("web", None)),
            ("_web._blue.dc1.consul.", service("web", Some("blue"))),
            ("web.service.dc1.dc.consul.", service("web", None)),
            ("web.service.default.ns.default.ap.dc1.dc.consul.", service("web", None)),
            ("web.service.team.ns.dc1.dc.consul.", NameSubject::Nonexistent),
            ("web.service.dc2.dc.consul.", NameSubject::Nonexistent),
            ("service.consul.", NameSubject::EmptyNonTerminal),
            ("service.dc1.dc.consul.", NameSubject::EmptyNonTerminal),
            ("consul.", NameSubject::EmptyNonTerminal),
            ("dc1.consul.", NameSubject::EmptyNonTerminal),
            ("dc1.dc.consul.", NameSubject::EmptyNonTerminal),
            ("dc.consul.", NameSubject::EmptyNonTerminal),
            ("ap.dc1.dc.consul.", NameSubject::EmptyNonTerminal),
            ("addr.dc1.consul.", NameSubject::EmptyNonTerminal),
            ("dc2.consul.", NameSubject::Nonexistent),
            ("dc2.dc.consul.", NameSubject::Nonexistent),
            ("other.dc1.dc.consul.", NameSubject::Nonexistent),
            ("service.dc2.consul.", NameSubject::Nonexistent),
            ("n1.node.consul.", node("n1")),
            ("n1.example.node.dc1.consul.", node("n1.example")),
            ("node.consul.", NameSubject::EmptyNonTerminal),
            ("0a000001.addr.consul.", NameSubject::Address(Ipv4Addr::new(10, 0, 0, 1).into())),
            ("20010db8000000000000000000000004.addr.dc1.consul.", NameSubject::Address("2001:db8::4".parse().unwrap())),
            ("0a0001.addr.consul.", NameSubject::Nonexistent),
            ("xa000001.addr.consul.", NameSubject::Nonexistent),
            ("x.y.query.consul.", NameSubject::PreparedQuery { name: "x.y".to_owned() }),
            ("_x._tcp.query.consul.", NameSubject::PreparedQuery { name: "x".to_owned() }),
            ("query.consul.", NameSubject::EmptyNonTerminal),
            ("x.connect.consul.", NameSubject::Nonexistent),
        ];
        for (name, expected) in table {
            assert_eq!(subject(name), expected, "{name}");
        }
    }

    #[test]
    fn a_name_of_a_datacenter_is_accepted_exactly_if_it_resolves() {
        for name in ["dc2", "EU-west_1", "dc", "ns", "consul", "eu.west", "Service", "virtual", "addr", "_eu"] {
            let zone = zone().of_datacenter(name);
            let asked = Name::from_ascii(format!("web.service.{name}.consul.")).unwrap();
            let resolves = zone.parse_subject(&asked, zone.main_domain()) == service("web", None);
            assert_eq!(crate::cluster::datacenter::check_name(name).is_ok(), resolves, "{name}");
        }
    }

    #[test]
    fn only_names_of_the_domains_and_of_addresses_are_answered() {
        let zone = zone();
        let place = |name: &str| zone.category(&Name::from_ascii(name).unwrap());
        assert_eq!(place("example.com."), NameCategory::Foreign);
        assert_eq!(place("notconsul."), NameCategory::Foreign);
        assert_eq!(place("."), NameCategory::Foreign);
        assert_eq!(place("2.1.0.10.in-addr.arpa."), NameCategory::Reverse(Some("10.0.1.2".parse().unwrap())));
        assert_eq!(place("10.in-addr.arpa."), NameCategory::Reverse(None));
        let six = format!("4.{}8.b.d.0.1.0.0.2.ip6.arpa.", "0.".repeat(23));
        assert_eq!(place(&six), NameCategory::Reverse(Some("2001:db8::4".parse().unwrap())));
        assert_eq!(zone.main_domain(), &Name::from_ascii("consul.").unwrap());
    }
}
