//! The datacenters that a prepared query asks if it finds no local instance, and which response counts. The API and DNS share these rules.
//!
//! All candidates are asked at once, so several silent ones take no longer than one. The first in the query's order
//! that has instances wins. Drained instances rank behind all others. These responses are never cached, and a blocking
//! execution notices only local changes.

use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use hyper::header::HeaderName;
use konsul_api::link::LinkState;
use konsul_api::prepared_query::Failover;
use std::time::Duration;

/// Marks a response whose instances are all being drained.
pub const ONLY_DRAINED_HEADER: HeaderName = HeaderName::from_static("x-konsul-drained");

pub(super) struct FailoverCandidate {
    pub(super) datacenter: String,
    pub(super) round_trip: Option<Duration>,
    pub(super) state: LinkState,
}

/// Returns the nearest datacenters, and then the named ones. A lost datacenter does not count as one of the nearest, but stays in the
/// list, because it may have the only instances. One without a leader comes last, because it no longer notices that instances fail.
pub(super) fn failover_order(mut linked: Vec<FailoverCandidate>, failover: &Failover) -> Vec<String> {
    linked.sort_by_key(|candidate| candidate.round_trip.unwrap_or(Duration::MAX));
    let mut order = Vec::new();
    let mut nearest_left = failover.nearest_n;
    for candidate in &linked {
        if nearest_left == 0 {
            break;
        }
        order.push(candidate.datacenter.clone());
        if !candidate.state.is_down() {
            nearest_left -= 1;
        }
    }
    for named in failover.datacenters.iter().flatten() {
        let mut names = linked.iter().map(|candidate| &candidate.datacenter);
        if let Some(name) = names.find(|name| name.eq_ignore_ascii_case(named) && !order.contains(name)) {
            order.push(name.clone());
        }
    }
    let lacks_leader = |name: &String| {
        linked.iter().any(|candidate| candidate.datacenter == *name && candidate.state == LinkState::NoLeader)
    };
    order.sort_by_key(lacks_leader);
    order
}

/// The response of one datacenter to a query that fails over.
#[derive(Debug, PartialEq, Eq)]
pub enum FailoverOutcome<T> {
    Found(T),
    /// All instances there are about to stop.
    OnlyDrained(T),
    NoInstances(T),
    /// The datacenter with this name has not answered.
    Unknown(String),
}

/// Returns the best outcome, in this order: the first `Found`, the first `OnlyDrained`, the first `Unknown`, the last `NoInstances`. So the
/// result is `NoInstances` only if every datacenter has said so, and `None` only without attempts.
///
/// All datacenters are asked at once, so that several silent ones take no longer than one.
pub async fn first_with_instances<T>(
    mut attempts: FuturesOrdered<impl Future<Output = FailoverOutcome<T>>>,
) -> Option<FailoverOutcome<T>> {
    use FailoverOutcome::{Found, NoInstances, OnlyDrained, Unknown};
    let mut best: Option<FailoverOutcome<T>> = None;
    while let Some(outcome) = attempts.next().await {
        if matches!(outcome, Found(_)) {
            return Some(outcome);
        }
        let replaces_best = match &best {
            None | Some(NoInstances(_)) => true,
            Some(Unknown(_)) => matches!(outcome, OnlyDrained(_)),
            Some(OnlyDrained(_) | Found(_)) => false,
        };
        if replaces_best {
            best = Some(outcome);
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use super::*;
    use FailoverOutcome::{Found, NoInstances, OnlyDrained, Unknown};

    #[tokio::test]
    async fn a_silent_datacenter_is_skipped_but_never_counts_as_one_without_instances() {
        let first =
            async |outcomes: Vec<_>| first_with_instances(outcomes.into_iter().map(std::future::ready).collect()).await;
        let silent = || Unknown("dc2".to_owned());
        assert_eq!(first(vec![]).await, None);
        assert_eq!(first(vec![silent(), NoInstances(1), Found(2), Found(3)]).await, Some(Found(2)));
        assert_eq!(first(vec![NoInstances(1), NoInstances(2)]).await, Some(NoInstances(2)));
        assert_eq!(first(vec![silent(), NoInstances(2)]).await, Some(silent()));
        assert_eq!(first(vec![NoInstances(1), silent()]).await, Some(silent()));
        assert_eq!(first(vec![OnlyDrained(1), Found(2)]).await, Some(Found(2)));
        assert_eq!(first(vec![silent(), OnlyDrained(2), OnlyDrained(3), silent()]).await, Some(OnlyDrained(2)));
    }

    #[test]
    fn a_query_fails_over_to_the_nearest_datacenters_and_then_to_the_named_ones() {
        let order = |state_of_near, nearest_n, named: &[&str]| {
            let linked = [("far", Some(150)), ("near", Some(10)), ("new", None)].map(|(name, ms)| FailoverCandidate {
                datacenter: name.to_owned(),
                round_trip: ms.map(Duration::from_millis),
                state: if name == "near" { state_of_near } else { LinkState::Up },
            });
            let datacenters = Some(named.iter().map(|name| (*name).to_owned()).collect());
            failover_order(linked.into(), &Failover { nearest_n, datacenters }).join(" ")
        };
        assert_eq!(order(LinkState::Up, 0, &[]), "");
        assert_eq!(order(LinkState::Up, 1, &[]), "near");
        assert_eq!(order(LinkState::Up, 9, &[]), "near far new");
        assert_eq!(order(LinkState::Up, 0, &["nope", "far", "NEAR", "far", "near"]), "far near");
        assert_eq!(order(LinkState::Up, 1, &["new", "near"]), "near new");
        assert_eq!(order(LinkState::Unreachable, 1, &[]), "near far");
        assert_eq!(order(LinkState::NoLeader, 1, &["new"]), "far new near");
    }
}
