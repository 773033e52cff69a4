//! The configuration of the DNS interface.

use ipnet::IpNet;
use konsul_api::time::millis;
use konsul_replication::clock::rate::RateConfig;
use std::net::SocketAddr;
use std::time::Duration;

/// Section `dns` of the configuration. The configuration's table of keys has the defaults and bounds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsConfig {
    /// Addresses to listen on, for UDP and TCP; none: DNS is off.
    pub listen: Vec<SocketAddr>,
    /// Whether this is the default address. The node then also starts if another program uses it.
    pub is_listen_default: bool,
    /// The domains that this node answers for, all in the same way.
    pub domains: Vec<String>,
    /// The name of this host, to which prepared queries may refer.
    pub node: String,
    /// Whether reverse lookups are answered.
    pub answers_reverse: bool,
    /// The name of the datacenter, which names may contain.
    pub datacenter: String,
    pub records: RecordRules,
    /// The state is not used if this node has had no contact to a leader for longer than this; `None`: it is always used.
    pub max_stale: Option<Duration>,
    pub udp: UdpLimits,
    pub tcp: TcpLimits,
    pub overrides: DnsOverrides,
    /// `None`: names outside of the domains are refused.
    pub recursion: Option<Recursion>,
}

/// The servers that resolve other names, and the clients that may use them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recursion {
    pub servers: Vec<SocketAddr>,
    pub clients: Vec<IpNet>,
}

/// The keys about the content of answers that the configuration of a host sets itself. A server answers the clients of an agent
/// by these, and by its own values for the others.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct DnsOverrides {
    pub domain: Option<String>,
    pub alt_domain: Option<Option<String>>,
    pub answers_reverse: Option<bool>,
    pub node_ttl: Option<u32>,
    pub service_ttl: Option<u32>,
    pub soa_minimum: Option<u32>,
    pub only_passing: Option<bool>,
    /// 0: no limit.
    pub max_stale_ms: Option<u64>,
    pub udp_answers_max: Option<usize>,
    pub udp_bytes_max: Option<usize>,
    pub marks_truncated: Option<bool>,
}

impl DnsConfig {
    /// Returns the overrides with which another datacenter answers as this host would.
    pub(super) fn as_overrides(&self) -> DnsOverrides {
        DnsOverrides {
            domain: self.domains.first().cloned(),
            alt_domain: Some(self.domains.get(1).cloned()),
            answers_reverse: Some(self.answers_reverse),
            node_ttl: Some(self.records.node_ttl),
            service_ttl: Some(self.records.service_ttl),
            soa_minimum: Some(self.records.soa_minimum),
            only_passing: Some(self.records.only_passing),
            max_stale_ms: Some(self.max_stale.map_or(0, millis)),
            udp_answers_max: Some(self.udp.answers_max),
            udp_bytes_max: Some(self.udp.bytes_max),
            marks_truncated: Some(self.udp.marks_truncated),
        }
    }

    /// Returns the configuration for the clients of a host with these overrides, and with this value of `dns.addresses_max`.
    pub(super) fn with_overrides(&self, host: &DnsOverrides, addresses_max: Option<usize>) -> DnsConfig {
        let domain = host.domain.as_ref().or_else(|| self.domains.first());
        let alt_domain = match &host.alt_domain {
            Some(overridden) => overridden.as_ref(),
            None => self.domains.get(1),
        };
        let max_stale = host.max_stale_ms.map(Duration::from_millis).or(self.max_stale);
        DnsConfig {
            domains: domain.into_iter().chain(alt_domain).cloned().collect(),
            answers_reverse: host.answers_reverse.unwrap_or(self.answers_reverse),
            records: RecordRules {
                node_ttl: host.node_ttl.unwrap_or(self.records.node_ttl),
                service_ttl: host.service_ttl.unwrap_or(self.records.service_ttl),
                soa_minimum: host.soa_minimum.unwrap_or(self.records.soa_minimum),
                only_passing: host.only_passing.unwrap_or(self.records.only_passing),
                addresses_max: addresses_max.or(self.records.addresses_max),
            },
            max_stale: max_stale.filter(|max| !max.is_zero()),
            udp: UdpLimits {
                answers_max: host.udp_answers_max.unwrap_or(self.udp.answers_max),
                bytes_max: host.udp_bytes_max.unwrap_or(self.udp.bytes_max),
                marks_truncated: host.marks_truncated.unwrap_or(self.udp.marks_truncated),
                rate: self.udp.rate.clone(),
            },
            overrides: host.clone(),
            ..self.clone()
        }
    }
}

/// Rules for the content of records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RecordRules {
    /// How many seconds resolvers may cache records of hosts.
    pub node_ttl: u32,
    /// How many seconds resolvers may cache records of services.
    pub service_ttl: u32,
    /// How many seconds resolvers may cache that a name does not exist.
    pub soa_minimum: u32,
    /// Whether instances with a warning are omitted too.
    pub only_passing: bool,
    /// Maximum number of addresses in an answer; 0: no limit; `None`: the key is not set.
    pub addresses_max: Option<usize>,
}

/// Limits for replies over UDP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UdpLimits {
    /// Maximum number of answers for a client without EDNS.
    pub answers_max: usize,
    /// Maximum size for a client with EDNS, even if it accepts more.
    pub bytes_max: usize,
    /// Whether a reply with missing answers sets the flag TC, which makes resolvers ask again over TCP.
    pub marks_truncated: bool,
    /// Rate limit of replies to one network.
    pub rate: RateConfig,
}

/// Limits for open connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TcpLimits {
    pub connections_max: usize,
    /// From one address (for IPv6, from one /64).
    pub connections_per_client_max: usize,
}
