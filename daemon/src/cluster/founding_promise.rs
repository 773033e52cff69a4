//! Ensures that exactly one of the nodes without a cluster forms one.
//!
//! Each node promises to one other node at a time that it will not form a cluster itself. A node with the promises of a majority forms
//! the cluster. Nodes that start at the same time see different parts of each other, so each may get one promise and lack the next.
//! All nodes but the one with the lowest address release their promises as soon as they see it.
//!
//! A majority that has lost its disks looks like new nodes. So a node withholds its promise once it has met a member of its cluster. A member
//! that cannot prove the bootstrap token may belong to another cluster, or may have deleted the token. Beside it, all nodes have to promise.

use crate::clock::{Clock, Timestamp};
use konsul_api::number::majority;
use konsul_api::sync::lock;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

/// A node must form the cluster within this time after it asked for the promises. Otherwise it asks again.
pub(super) const FORM_CLUSTER_WINDOW: Duration = Duration::from_secs(5);
/// How long a promise to a static peer holds: far longer than that node needs from its first promise to its first entry. Only one of the
/// static peers ever asks.
const STATIC_PEER_PROMISE_TTL: Duration = Duration::from_secs(10);
/// How long a promise to a node with a bootstrap token holds. Any such node may ask. If the first one is cut off right after it formed
/// the cluster, the others must not form a second one meanwhile.
const BOOTSTRAP_PROMISE_TTL: Duration = Duration::from_secs(600);

/// The reason why a node waits while its promise is withheld.
const CLUSTER_EXISTS_MESSAGE: &str = "a server of the cluster has answered, so this node forms no new one until its restart; \
     if the cluster has lost its quorum, run `konsulctl recover run` on that server";
const UNKNOWN_CLUSTER_MESSAGE: &str = "a server of an existing cluster has answered, so this node forms no new one without all nodes \
     of its token; if that cluster has lost its quorum, run `konsulctl recover run` on that server";

/// A member that a node without a cluster has met. Later variants are stronger evidence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MetMember {
    /// It has not proved the bootstrap token.
    OfUnknownCluster,
    OfOwnCluster,
}

/// This node's promise to let another node form the cluster. It is given to one node at a time.
#[derive(Debug)]
pub struct FoundingPromise {
    /// Identifies this process in its responses. Behind NAT, an address does not show which node it leads to.
    pub(super) process_id: [u8; 16],
    clock: Clock,
    ttl: Duration,
    /// The node with the promise, and when it asked last.
    granted_to: Mutex<Option<(String, Timestamp)>>,
    met_member: Mutex<Option<MetMember>>,
}

impl FoundingPromise {
    /// Creates a promise for static peers.
    pub fn new(clock: Clock) -> FoundingPromise {
        FoundingPromise {
            process_id: rand::random(),
            clock,
            ttl: STATIC_PEER_PROMISE_TTL,
            granted_to: Mutex::new(None),
            met_member: Mutex::new(None),
        }
    }

    /// Creates a promise for nodes that find each other with a bootstrap token.
    pub fn for_bootstrap_token(clock: Clock) -> FoundingPromise {
        FoundingPromise { ttl: BOOTSTRAP_PROMISE_TTL, ..FoundingPromise::new(clock) }
    }

    /// Promises `name` that it may form the cluster. Returns false if the promise is withheld, or that to another node still holds.
    pub fn try_grant(&self, name: &str) -> bool {
        *lock(&self.met_member) != Some(MetMember::OfOwnCluster) && self.try_grant_at(name, self.clock.now())
    }

    /// Records that a cluster exists. That lasts until this process ends, because a surviving member stops for its recovery.
    pub fn record_member(&self, member: MetMember) {
        let mut met = lock(&self.met_member);
        *met = Some(member).max(*met);
    }

    /// Returns how many of this number of nodes have to promise, including this one.
    pub(super) fn promises_needed(&self, nodes: usize) -> usize {
        if lock(&self.met_member).is_some() { nodes } else { majority(nodes) }
    }

    /// Returns the reason why a majority does not suffice to form the cluster.
    pub(super) fn describe_met_member(&self) -> Option<&'static str> {
        lock(&self.met_member).map(|member| match member {
            MetMember::OfUnknownCluster => UNKNOWN_CLUSTER_MESSAGE,
            MetMember::OfOwnCluster => CLUSTER_EXISTS_MESSAGE,
        })
    }

    /// Releases the promise to `name`, which no longer wants to form the cluster.
    pub fn release(&self, name: &str) {
        self.release_at(name, self.clock.now());
    }

    fn try_grant_at(&self, name: &str, now: Timestamp) -> bool {
        let mut to = lock(&self.granted_to);
        if to.as_ref().is_some_and(|(other, requested)| other != name && now < requested.plus(self.ttl)) {
            return false;
        }
        *to = Some((name.to_owned(), now));
        true
    }

    /// Releases only a promise that was given a while ago. This message may arrive late, when `name` has asked again and forms the cluster.
    fn release_at(&self, name: &str, now: Timestamp) {
        let mut to = lock(&self.granted_to);
        to.take_if(|(other, requested)| other == name && now >= requested.plus(FORM_CLUSTER_WINDOW));
    }
}

/// The nodes that answered in one round that they are in no cluster, and whether they promised to let the asking node
/// form one. Each is listed once, under its lowest address.
#[derive(Debug, Default)]
pub(super) struct NonMemberResponses(BTreeMap<SocketAddr, NonMember>);

#[derive(Debug, Clone, Copy)]
pub(super) struct NonMember {
    /// `None`: it runs an earlier version.
    pub(super) process_id: Option<[u8; 16]>,
    pub(super) has_promised: bool,
}

impl NonMemberResponses {
    pub(super) fn add(&mut self, address: SocketAddr, node: NonMember) {
        let earlier = node.process_id.and_then(|id| self.take(id));
        self.0.insert(earlier.map_or(address, |earlier| earlier.min(address)), node);
    }

    /// Removes the response of this process, and returns its address.
    pub(super) fn take(&mut self, process_id: [u8; 16]) -> Option<SocketAddr> {
        let (&address, _) = self.0.iter().find(|(_, node)| node.process_id == Some(process_id))?;
        self.0.remove(&address).map(|_| address)
    }

    /// Returns whether the node at `own` should ask for promises: it has the lowest address of a majority. A node that sees fewer
    /// nodes is the lowest of them only by chance, and promises to it would block another node.
    pub(super) fn is_lowest_of_majority(&self, own: SocketAddr, nodes: usize) -> bool {
        self.0.len() + 1 >= majority(nodes) && self.0.keys().all(|other| own < *other)
    }

    /// Returns the number of nodes that let the asking node form the cluster, including itself.
    pub(super) fn promise_count(&self) -> usize {
        self.0.values().filter(|node| node.has_promised).count() + 1
    }

    pub(super) fn has_promised(&self, address: SocketAddr) -> bool {
        self.0.get(&address).is_some_and(|node| node.has_promised)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn at(millis: u64) -> Timestamp {
        Timestamp::from_start(Duration::from_millis(millis))
    }

    fn anonymous(has_promised: bool) -> NonMember {
        NonMember { process_id: None, has_promised }
    }

    #[test]
    fn a_node_counts_once_under_its_lowest_address() {
        let address = |last| SocketAddr::from(([10, 0, 0, last], 8300));
        let mut seen = NonMemberResponses::default();
        for last in [5, 2, 7] {
            seen.add(address(last), NonMember { process_id: Some([1; 16]), has_promised: true });
        }
        assert_eq!(seen.promise_count(), 2);
        assert_eq!(seen.take([1; 16]), Some(address(2)));
        assert_eq!(seen.promise_count(), 1);
    }

    #[test]
    fn a_promise_is_given_to_one_node_at_a_time() {
        let promise = FoundingPromise::new(Clock::start());
        assert!(promise.try_grant("a"));
        assert!(!promise.try_grant("b"));
        assert!(promise.try_grant("a"));
    }

    #[test]
    fn a_withheld_promise_is_not_even_renewed() {
        let promise = FoundingPromise::new(Clock::start());
        assert!(promise.try_grant("a"));
        promise.record_member(MetMember::OfOwnCluster);
        promise.record_member(MetMember::OfUnknownCluster);
        assert!(!promise.try_grant("a"));
    }

    #[test]
    fn a_founding_promise_is_released_only_by_its_holder_and_not_right_after_a_renewal() {
        let promise = FoundingPromise::for_bootstrap_token(Clock::start());
        assert!(promise.try_grant_at("a", at(0)));
        promise.release_at("b", at(9_000));
        assert!(!promise.try_grant_at("b", at(9_000)), "it is not b's to give back");
        assert!(promise.try_grant_at("a", at(9_000)));
        promise.release_at("a", at(9_100));
        assert!(!promise.try_grant_at("b", at(9_100)), "a asked again just now");
        promise.release_at("a", at(14_000));
        assert!(promise.try_grant_at("b", at(14_000)));
    }

    #[test]
    fn a_node_that_sees_no_other_does_not_become_the_founder() {
        let [low, high]: [SocketAddr; 2] = ["10.0.0.1:8300", "10.0.0.2:8300"].map(|address| address.parse().unwrap());
        let mut seen = NonMemberResponses::default();
        assert!(seen.is_lowest_of_majority(low, 1));
        assert!(!seen.is_lowest_of_majority(low, 3));
        seen.add(high, anonymous(false));
        assert!(seen.is_lowest_of_majority(low, 3) && !seen.is_lowest_of_majority(low, 4));
        assert_eq!(seen.promise_count(), 1);
        seen.add(high, anonymous(true));
        assert_eq!(seen.promise_count(), 2);
        seen.add(low, anonymous(true));
        assert!(!seen.is_lowest_of_majority(high, 3));
    }

    /// A node that acts like `entry::join_with_token`, one request at a time.
    struct SimulatedNode {
        address: SocketAddr,
        founding_promise: FoundingPromise,
        wants_to_form: bool,
        round_started_ms: u64,
        asked_count: usize,
        responses: NonMemberResponses,
        in_cluster: bool,
    }

    impl SimulatedNode {
        fn new(n: usize) -> SimulatedNode {
            let address = SocketAddr::from(([10, 0, 0, u8::try_from(n).unwrap()], 8300));
            let founding_promise = FoundingPromise::for_bootstrap_token(Clock::start());
            let responses = NonMemberResponses::default();
            SimulatedNode {
                address,
                founding_promise,
                wants_to_form: false,
                round_started_ms: 0,
                asked_count: 0,
                responses,
                in_cluster: false,
            }
        }
    }

    /// Runs one step of node `n`: its next request, or the evaluation of the responses. Returns whether it forms a cluster.
    fn simulate_node_step(nodes: &mut [SimulatedNode], n: usize, reached: bool, now: u64) -> bool {
        if nodes[n].in_cluster {
            return false;
        }
        let (count, name, former) = (nodes.len(), n.to_string(), nodes[n].wants_to_form);
        if nodes[n].asked_count < count {
            let other = nodes[n].asked_count;
            nodes[n].asked_count += 1;
            if other == n || !reached {
                return false;
            }
            if nodes[other].in_cluster {
                nodes[n].in_cluster = true;
                return false;
            }
            let promised = former && nodes[other].founding_promise.try_grant_at(&name, at(now));
            if !former {
                nodes[other].founding_promise.release_at(&name, at(now));
            }
            let address = nodes[other].address;
            nodes[n].responses.add(address, anonymous(promised));
            return false;
        }
        let me = &mut nodes[n];
        let fresh = at(now).since(at(me.round_started_ms)) < FORM_CLUSTER_WINDOW;
        if former
            && fresh
            && me.responses.promise_count() >= me.founding_promise.promises_needed(count)
            && me.founding_promise.try_grant_at(&name, at(now))
        {
            me.in_cluster = true;
            return true;
        }
        me.wants_to_form = me.responses.is_lowest_of_majority(me.address, count);
        (me.responses, me.asked_count, me.round_started_ms) = (NonMemberResponses::default(), 0, now);
        false
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]
        /// This holds in whatever order the nodes start, and whichever nodes they miss at first.
        #[test]
        fn one_node_forms_and_never_two(
            count in 2usize..=5,
            start in prop::collection::vec((0usize..5, prop::bool::weighted(0.7), 1u64..400), 0..300),
        ) {
            let mut nodes: Vec<SimulatedNode> = (0..count).map(SimulatedNode::new).collect();
            let (mut now, mut formed) = (0, 0);
            for (n, reached, took) in start {
                now += took;
                formed += usize::from(simulate_node_step(&mut nodes, n % count, reached, now));
            }
            let end = now + 60_000;
            while now < end {
                now += 50;
                for n in 0..count {
                    formed += usize::from(simulate_node_step(&mut nodes, n, true, now));
                }
            }
            prop_assert_eq!(formed, 1);
            prop_assert!(nodes.iter().all(|node| node.in_cluster));
        }
    }
}
