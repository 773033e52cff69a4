//! Finds contact points in DNS: the SRV records of `_konsul._tcp.<domain>`, in the order that RFC 2782 defines.
//!
//! Records that cannot be used are skipped and logged. A domain without SRV records may have address records instead, if the
//! configuration sets the port for them.

use super::method_state::DiscoveryResult;
use super::resolver::{Resolver, shortest_ttl};
use futures_util::future::join_all;
use hickory_resolver::net::NetError;
use hickory_resolver::proto::rr::{RData, Record};
use rand::RngExt;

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

/// Queries the SRV records and the addresses of their targets. Without SRV records, it falls back to the addresses of the domain itself.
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
    let srv_records = records.answers().iter().filter_map(as_srv).take(RECORDS_MAX);
    let mut result = DiscoveryResult::new(shortest_ttl(records.answers()));
    let usable = drop_unusable(&name, srv_records, &mut result.warnings);
    let ordered = order_by_priority_weight(usable, &mut rand::rng());
    let lookups = join_all(ordered.iter().map(|srv| resolver.lookup_addresses(&srv.target))).await;
    let mut last_error = None;
    for (srv, lookup) in ordered.iter().zip(lookups) {
        match lookup {
            Ok(Some((addresses, ttl))) => {
                result.ttl = result.ttl.min(ttl);
                result.add_host(&addresses, srv.port);
            }
            Ok(None) => {
                result.warnings.push(format!("{name} names {}, which has no address", srv.target));
            }
            Err(source) => {
                result.warnings.push(format!("{name} names {}, whose address could not be resolved", srv.target));
                last_error = Some(DnsError { name: srv.target.clone(), source: Box::new(source) });
            }
        }
    }
    // An error, not an empty answer: the contact points that were found before stay in use.
    if !result.has_contact_points()
        && let Some(error) = last_error
    {
        return Err(error);
    }
    Ok(result)
}

/// Returns `None` for other records, such as the CNAME records that led to the SRV records.
fn as_srv(record: &Record) -> Option<Srv> {
    let RData::SRV(srv) = &record.data else { return None };
    Some(Srv { priority: srv.priority, weight: srv.weight, port: srv.port, target: srv.target.to_ascii() })
}

/// Returns the addresses of the domain itself, if a port is configured for them. `no_srv` describes the query that found nothing.
async fn domain_addresses(
    config: &DnsConfig,
    resolver: &Resolver,
    domain: &str,
    no_srv: String,
) -> Result<DiscoveryResult, DnsError> {
    let Some(port) = config.port else { return Ok(DiscoveryResult::without_records(no_srv)) };
    match resolver.lookup_addresses(domain).await {
        Ok(Some((addresses, ttl))) => {
            let mut result = DiscoveryResult::new(ttl);
            result.add_host(&addresses, port);
            Ok(result)
        }
        Ok(None) => Ok(DiscoveryResult::without_records(format!("{no_srv}, and {} has no address", config.domain))),
        Err(source) => Err(DnsError { name: domain.to_owned(), source: Box::new(source) }),
    }
}

/// Returns the usable records, and adds a warning for each one that leads nowhere.
fn drop_unusable(name: &str, records: impl Iterator<Item = Srv>, warnings: &mut Vec<String>) -> Vec<Srv> {
    let mut usable = Vec::new();
    for srv in records {
        if srv.target == "." {
            warnings.push(format!("{name} reports that the service does not exist (its target is the root)"));
        } else if srv.port == 0 {
            warnings.push(format!("{name} names {} with port 0", srv.target));
        } else {
            usable.push(srv);
        }
    }
    usable
}

/// Orders records by priority value, lowest first, and randomly by weight within one priority: a record of weight 20 comes before
/// one of weight 10 twice as often as after it, and one of weight 0 is almost always last (RFC 2782).
fn order_by_priority_weight(mut records: Vec<Srv>, chance: &mut impl RngExt) -> Vec<Srv> {
    // Weight 0 comes first, as the RFC requires. Sorting by target as well makes the result depend on `chance` alone.
    records.sort_by(|a, b| (a.priority, a.weight, &a.target, a.port).cmp(&(b.priority, b.weight, &b.target, b.port)));
    records.dedup();
    let mut ordered = Vec::with_capacity(records.len());
    while let Some(first) = records.first() {
        let group_len = records.iter().take_while(|srv| srv.priority == first.priority).count();
        let drawn = draw_by_weight(&records[..group_len], chance);
        ordered.push(records.remove(drawn));
    }
    ordered
}

/// Returns the index of a random record. Its probability is about its share of all weights.
fn draw_by_weight(records: &[Srv], chance: &mut impl RngExt) -> usize {
    let total: u64 = records.iter().map(|srv| u64::from(srv.weight)).sum();
    let threshold = chance.random_range(0..=total);
    let mut running_sum = 0;
    for (index, srv) in records.iter().enumerate() {
        running_sum += u64::from(srv.weight);
        if running_sum >= threshold {
            return index;
        }
    }
    unreachable!("the last running sum is the total")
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
        let mut wrong = Vec::new();
        let usable = drop_unusable("_konsul._tcp.x.", records.into_iter(), &mut wrong);
        assert_eq!(usable, [srv(1, 1, "a.")]);
        assert_eq!(
            wrong,
            [
                "_konsul._tcp.x. names b. with port 0",
                "_konsul._tcp.x. reports that the service does not exist (its target is the root)"
            ]
        );
    }
}
