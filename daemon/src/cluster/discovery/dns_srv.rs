//! Finds contact points in DNS: the SRV records of `_konsul._tcp.<domain>`, in the order that RFC 2782 defines.
//!
//! Records that cannot be used are skipped and logged. A domain without SRV records may have address records instead, if the
//! configuration sets the port for them.

use super::method_state::DiscoveryResult;
use super::resolver::{Resolver, shortest_ttl};
use futures_util::future::join_all;
use hickory_resolver::net::NetError;
use hickory_resolver::proto::rr::RData;
use rand::RngExt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// The DNS records to look up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsConfig {
    /// The domain that contains the records.
    pub domain: String,
    /// The labels in front of the domain.
    pub service: String,
    /// Port for the addresses of the domain itself, which are used if it has no SRV records.
    pub port: Option<u16>,
}

/// The error for a failed DNS query.
#[derive(Debug, thiserror::Error)]
#[error("query DNS for {name}")]
pub(super) struct DnsError {
    name: String,
    source: Box<NetError>,
}

/// One SRV record.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Srv {
    priority: u16,
    weight: u16,
    port: u16,
    target: String,
}

/// Number of records that are used at most; more than any cluster has nodes.
const RECORDS_MAX: usize = 64;

/// Queries the SRV records and the addresses of their targets.
pub(super) async fn discover(config: &DnsConfig, resolver: &Resolver) -> Result<DiscoveryResult, DnsError> {
    // The trailing dot makes the name absolute, so that the search domains of this host are not added.
    let domain = format!("{}.", config.domain.trim_end_matches('.'));
    let name = format!("{}.{domain}", config.service);
    let records = match resolver.lookup_srv(&name).await {
        Ok(found) => found,
        Err(error) if error.is_no_records_found() => {
            let answer = if error.is_nx_domain() { "NXDOMAIN" } else { "empty answer" };
            let no_srv = format!("no SRV records for {} ({answer})", name.trim_end_matches('.'));
            return domain_addresses(config, resolver, &domain, no_srv).await;
        }
        Err(source) => return Err(DnsError { name, source: Box::new(source) }),
    };
    let holds = shortest_ttl(records.answers());
    let services = records.answers().iter().filter_map(|record| match &record.data {
        RData::SRV(srv) => {
            Some(Srv { priority: srv.priority, weight: srv.weight, port: srv.port, target: srv.target.to_ascii() })
        }
        // CNAME records that led to the SRV records.
        _ => None,
    });
    let (usable, mut wrong) = partition_usable(&name, services.take(RECORDS_MAX));
    let ordered = order_by_priority_weight(usable, &mut rand::rng());
    let resolved = join_all(ordered.iter().map(|srv| resolver.lookup_addresses(&srv.target))).await;
    let mut answer = DiscoveryResult::new(holds);
    let mut failed = None;
    for (srv, found) in ordered.iter().zip(resolved) {
        match found {
            Ok(Some((addresses, holds))) => {
                answer.ttl = answer.ttl.min(holds);
                answer.contact_points.extend(contact_points(&addresses, srv.port));
            }
            Ok(None) => wrong.push(format!("{name} names {}, which has no address", srv.target)),
            Err(source) => {
                wrong.push(format!("{name} names {}, whose address could not be resolved", srv.target));
                failed = Some(DnsError { name: srv.target.clone(), source: Box::new(source) });
            }
        }
    }
    answer.warnings = wrong;
    match failed {
        // An error, not an empty answer: the contact points that were found before stay in use.
        Some(error) if answer.contact_points.is_empty() => Err(error),
        Some(_) | None => Ok(answer),
    }
}

/// Returns the addresses of the domain itself, if a port is configured for them. `no_srv` describes the query that found nothing.
async fn domain_addresses(
    config: &DnsConfig,
    resolver: &Resolver,
    domain: &str,
    no_srv: String,
) -> Result<DiscoveryResult, DnsError> {
    let nothing = |why| DiscoveryResult { no_records: Some(why), ..DiscoveryResult::new(Duration::ZERO) };
    let Some(port) = config.port else {
        return Ok(nothing(no_srv));
    };
    let found = resolver.lookup_addresses(domain).await;
    Ok(match found.map_err(|source| DnsError { name: domain.to_owned(), source: Box::new(source) })? {
        Some((addresses, ttl)) => {
            DiscoveryResult { contact_points: contact_points(&addresses, port), ..DiscoveryResult::new(ttl) }
        }
        None => nothing(format!("{no_srv}, and {} has no address", config.domain)),
    })
}

fn contact_points(addresses: &[IpAddr], port: u16) -> Vec<String> {
    addresses.iter().map(|address| SocketAddr::new(*address, port).to_string()).collect()
}

/// Separates usable records from those that lead nowhere.
fn partition_usable(name: &str, records: impl Iterator<Item = Srv>) -> (Vec<Srv>, Vec<String>) {
    let mut usable = Vec::new();
    let mut wrong = Vec::new();
    for srv in records {
        if srv.target == "." {
            wrong.push(format!("{name} reports that the service does not exist (its target is the root)"));
        } else if srv.port == 0 {
            wrong.push(format!("{name} names {} with port 0", srv.target));
        } else {
            usable.push(srv);
        }
    }
    (usable, wrong)
}

/// Orders records by priority value, lowest first, and randomly by weight within one priority: a record of weight 20 comes before
/// one of weight 10 twice as often as after it, and one of weight 0 is almost always last (RFC 2782).
fn order_by_priority_weight(mut records: Vec<Srv>, chance: &mut impl RngExt) -> Vec<Srv> {
    // Weight 0 comes first, as the RFC requires. Sorting by target as well makes the result depend on `chance` alone.
    records.sort_by(|a, b| (a.priority, a.weight, &a.target, a.port).cmp(&(b.priority, b.weight, &b.target, b.port)));
    records.dedup();
    let mut ordered = Vec::with_capacity(records.len());
    while let Some(first) = records.first() {
        let priority = first.priority;
        let group = records.iter().take_while(|srv| srv.priority == priority);
        let total: u64 = group.clone().map(|srv| u64::from(srv.weight)).sum();
        let drawn = chance.random_range(0..=total);
        let sums = group.scan(0, |sum, srv| {
            *sum += u64::from(srv.weight);
            Some(*sum)
        });
        let at = sums.take_while(|sum| *sum < drawn).count();
        ordered.push(records.remove(at));
    }
    ordered
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;
    use rand::rngs::StdRng;
    use std::collections::BTreeMap;

    fn srv(priority: u16, weight: u16, target: &str) -> Srv {
        Srv { priority, weight, port: 8300, target: target.into() }
    }

    fn targets(records: &[Srv]) -> String {
        records.iter().map(|srv| srv.target.as_str()).collect::<Vec<_>>().join(" ")
    }

    /// Returns how often each order results in 10,000 draws.
    fn count_random_orderings(records: &[Srv]) -> BTreeMap<String, u32> {
        let mut chance = StdRng::seed_from_u64(7);
        let mut found = BTreeMap::new();
        for _ in 0..10_000 {
            *found.entry(targets(&order_by_priority_weight(records.to_vec(), &mut chance))).or_default() += 1;
        }
        found
    }

    #[test]
    fn srv_records_are_ordered_by_priority_regardless_of_weight() {
        let table: [(&[Srv], &[&str]); 4] = [
            (&[], &[""]),
            (&[srv(20, 900, "c"), srv(10, 0, "b"), srv(5, 1, "a")], &["a b c"]),
            (&[srv(1, 5, "a"), srv(1, 5, "a")], &["a"]),
            (&[srv(2, 1, "x"), srv(1, 1, "b"), srv(1, 1, "a")], &["a b x", "b a x"]),
        ];
        for (records, expected) in table {
            let found = count_random_orderings(records);
            assert_eq!(found.keys().map(String::as_str).collect::<Vec<_>>(), expected, "{records:?}");
        }
    }

    #[test]
    fn records_come_first_in_proportion_to_their_weight() {
        let found = count_random_orderings(&[srv(1, 30, "a"), srv(1, 10, "b")]);
        // The draw is from 0..=40. Record a comes first for 11..=40, which is 30 of 41 cases.
        let share = f64::from(found["a b"]) / 10_000.0;
        assert!((0.70..0.77).contains(&share), "{found:?}");
        let found = count_random_orderings(&[srv(1, 99, "a"), srv(1, 0, "b")]);
        assert!((50..200).contains(&found["b a"]), "weight 0 is seldom first, but not never: {found:?}");
    }

    #[test]
    fn srv_records_that_all_have_weight_zero_are_returned_in_a_fixed_order() {
        let found = count_random_orderings(&[srv(1, 0, "a"), srv(1, 0, "b")]);
        // With a sum of 0 the order is fixed, and both records are present.
        assert_eq!(found.keys().map(String::as_str).collect::<Vec<_>>(), ["a b"]);
    }

    #[test]
    fn unusable_records_are_skipped() {
        let records = [srv(1, 1, "a."), Srv { port: 0, ..srv(1, 1, "b.") }, srv(0, 0, ".")];
        let (usable, wrong) = partition_usable("_konsul._tcp.x.", records.into_iter());
        assert_eq!(usable, [srv(1, 1, "a.")]);
        assert_eq!(
            wrong,
            [
                "_konsul._tcp.x. names b. with port 0",
                "_konsul._tcp.x. reports that the service does not exist (its target is the root)"
            ]
        );
    }

    #[test]
    fn addresses_of_both_families_make_contact_points() {
        let found = contact_points(&["127.0.0.1".parse().unwrap(), "::1".parse().unwrap()], 8300);
        assert_eq!(found, ["127.0.0.1:8300", "[::1]:8300"]);
    }
}
