//! Validates the section `dns`.

use super::super::listen::have_bind_conflict;
use super::super::settings::Origin;
use super::{TypedKey, Validator, keys};
use crate::dns::{DnsConfig, DnsOverrides, RecordRules, Recursion, TcpLimits, UdpLimits};
use crate::http::HttpConfig;
use konsul_api::time::millis;
use std::net::SocketAddr;
use std::time::Duration;

impl Validator<'_> {
    pub(super) fn dns_section(&mut self, http: &HttpConfig, peer: Option<SocketAddr>, node: &str) -> DnsConfig {
        let is_listen_default = self.settings.origin(&keys::DNS_LISTEN) == Origin::Default;
        let taken: Vec<SocketAddr> = http.listen.iter().copied().chain(peer).collect();
        let listen = self.dns_addresses(&taken, is_listen_default);
        let domains = [self.get(&keys::DNS_DOMAIN)].into_iter().chain(self.get(&keys::DNS_ALT_DOMAIN)).collect();
        let recursion = self.recursion(&listen);
        DnsConfig {
            listen,
            is_listen_default,
            domains,
            node: node.to_owned(),
            answers_reverse: self.get(&keys::DNS_REVERSE),
            datacenter: http.datacenter.clone(),
            records: RecordRules {
                node_ttl: self.whole_seconds(&keys::DNS_NODE_TTL),
                service_ttl: self.whole_seconds(&keys::DNS_SERVICE_TTL),
                soa_minimum: self.whole_seconds(&keys::DNS_SOA_MINIMUM),
                only_passing: self.get(&keys::DNS_ONLY_PASSING),
                addresses_max: self.explicit_value(&keys::DNS_ADDRESSES_MAX),
            },
            max_stale: Some(self.get(&keys::DNS_MAX_STALE)).filter(|max| !max.is_zero()),
            udp: UdpLimits {
                answers_max: self.get(&keys::DNS_UDP_ANSWERS_MAX),
                bytes_max: self.get(&keys::DNS_UDP_BYTES_MAX),
                marks_truncated: self.get(&keys::DNS_MARK_TRUNCATED),
                rate: self.rate_per_second(&keys::DNS_RATE_PER_NETWORK, &keys::DNS_RATE_BURST, &keys::DNS_RATE_EXEMPT),
            },
            tcp: TcpLimits {
                connections_max: self.get(&keys::DNS_TCP_CONNECTIONS_MAX),
                connections_per_client_max: self.get(&keys::DNS_TCP_CONNECTIONS_PER_CLIENT_MAX),
            },
            overrides: self.overrides(recursion.is_some()),
            recursion,
        }
    }

    /// Returns the addresses to listen on. `taken`: those of HTTP and of the peer port. A conflict with these is a problem, unless
    /// `dns.listen` has its default value (`is_default`).
    fn dns_addresses(&mut self, taken: &[SocketAddr], is_default: bool) -> Vec<SocketAddr> {
        let mut listen = self.get(&keys::DNS_LISTEN);
        let is_taken = |address: &SocketAddr| taken.iter().any(|other| have_bind_conflict(*address, *other));
        if is_default {
            // An older configuration may use the default DNS port for something else. The node then starts without DNS there.
            listen.retain(|address| !is_taken(address));
        } else if let Some(address) = listen.iter().find(|address| is_taken(address)) {
            let text = format!(
                "`dns.listen` and `http.listen` or `peer.listen` contain the same address {address}; choose another \
                 port"
            );
            self.report_problem(&keys::DNS_LISTEN, text);
        }
        listen
    }

    fn recursion(&mut self, listen: &[SocketAddr]) -> Option<Recursion> {
        let servers = self.get(&keys::DNS_RECURSORS);
        if let Some(server) = servers.iter().find(|server| is_own_listener(**server, listen)) {
            let text =
                format!("`dns.recursors` contains {server}, where this node listens itself; name another server");
            self.report_problem(&keys::DNS_RECURSORS, text);
        }
        (!servers.is_empty()).then(|| Recursion { servers, clients: self.get(&keys::DNS_RECURSOR_CLIENTS) })
    }

    /// An agent with recursors has to know its own names during an outage, so it does not inherit them.
    fn overrides(&self, has_recursors: bool) -> DnsOverrides {
        let explicit_seconds = |key| self.explicit_value(key).map(|_| self.whole_seconds(key));
        let mut overrides = DnsOverrides {
            domain: self.explicit_value(&keys::DNS_DOMAIN),
            alt_domain: self.explicit_value(&keys::DNS_ALT_DOMAIN),
            answers_reverse: self.explicit_value(&keys::DNS_REVERSE),
            node_ttl: explicit_seconds(&keys::DNS_NODE_TTL),
            service_ttl: explicit_seconds(&keys::DNS_SERVICE_TTL),
            soa_minimum: explicit_seconds(&keys::DNS_SOA_MINIMUM),
            only_passing: self.explicit_value(&keys::DNS_ONLY_PASSING),
            max_stale_ms: self.explicit_value(&keys::DNS_MAX_STALE).map(millis),
            udp_answers_max: self.explicit_value(&keys::DNS_UDP_ANSWERS_MAX),
            udp_bytes_max: self.explicit_value(&keys::DNS_UDP_BYTES_MAX),
            marks_truncated: self.explicit_value(&keys::DNS_MARK_TRUNCATED),
        };
        if has_recursors {
            overrides.domain = Some(self.get(&keys::DNS_DOMAIN));
            overrides.alt_domain = Some(self.get(&keys::DNS_ALT_DOMAIN));
            overrides.answers_reverse = Some(self.get(&keys::DNS_REVERSE));
        }
        overrides
    }

    /// Returns a duration in whole seconds, the unit of DNS records.
    fn whole_seconds(&self, key: &TypedKey<Duration>) -> u32 {
        u32::try_from(self.get(key).as_secs()).expect("the table bounds it")
    }
}

/// Returns whether queries to this server would reach one of the addresses on which this node listens.
fn is_own_listener(server: SocketAddr, listen: &[SocketAddr]) -> bool {
    listen.iter().any(|own| *own == server || (server.ip().is_loopback() && have_bind_conflict(*own, server)))
}
