//! Ensures that exactly one of the nodes without a cluster forms one.
//!
//! Each node promises to one other node at a time that it will not form a cluster itself. A node with the promises of a majority forms
//! the cluster. Nodes that start at the same time see different parts of each other, so each may get one promise and lack the next.
//! All nodes but the one with the lowest address release their promises as soon as they see it.

use crate::clock::{Clock, Timestamp};
use konsul_api::number::majority;
use konsul_api::sync::lock;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

/// A node must form the cluster within this time after it asked for the promises. Otherwise it asks again.
pub(super) const FORM_WINDOW: Duration = Duration::from_secs(5);
/// How long a promise to a static peer holds: far longer than that node needs from its first promise to its first entry. Only one of the
/// static peers ever asks.
const PEER_PROMISE_TTL: Duration = Duration::from_secs(10);
/// How long a promise to a node with a bootstrap token holds. Any such node may ask. If the first one is cut off right after it formed
/// the cluster, the others must not form a second one meanwhile.
const NEWCOMER_PROMISE_TTL: Duration = Duration::from_secs(600);

/// This node's promise to let another node form the cluster. It is given to one node at a time.
#[derive(Debug)]
pub struct FoundingPromise {
    clock: Clock,
    ttl: Duration,
    /// The node with the promise, and when it asked last.
    holder: Mutex<Option<(String, Timestamp)>>,
}

impl FoundingPromise {
    /// Creates a promise for static peers.
    pub fn new(clock: Clock) -> FoundingPromise {
        FoundingPromise { clock, ttl: PEER_PROMISE_TTL, holder: Mutex::new(None) }
    }

    /// Creates a promise for nodes that find each other with a bootstrap token.
    pub fn among_newcomers(clock: Clock) -> FoundingPromise {
        FoundingPromise { ttl: NEWCOMER_PROMISE_TTL, ..FoundingPromise::new(clock) }
    }

    /// Promises `name` that it may form the cluster. Returns false if the promise to another node still holds.
    pub fn give(&self, name: &str) -> bool {
        self.give_at(name, self.clock.now())
    }

    /// Releases the promise to `name`, which no longer wants to form the cluster.
    pub fn release(&self, name: &str) {
        self.release_at(name, self.clock.now());
    }

    fn give_at(&self, name: &str, now: Timestamp) -> bool {
        let mut to = lock(&self.holder);
        if to.as_ref().is_some_and(|(other, requested)| other != name && now < requested.plus(self.ttl)) {
            return false;
        }
        *to = Some((name.to_owned(), now));
        true
    }

    /// Releases only a promise that was given a while ago. This message may arrive late, when `name` has asked again and forms the cluster.
    fn release_at(&self, name: &str, now: Timestamp) {
        let mut to = lock(&self.holder);
        to.take_if(|(other, requested)| other == name && now >= requested.plus(FORM_WINDOW));
    }
}

/// The nodes that answered in one round that they are in no cluster, and whether they promised to let the asking node
/// form one.
#[derive(Debug, Default)]
pub(super) struct Newcomers(BTreeMap<SocketAddr, bool>);

impl Newcomers {
    pub(super) fn add(&mut self, address: SocketAddr, promised: bool) {
        self.0.insert(address, promised);
    }

    /// Returns whether the node at `own` should ask for promises: it has the lowest address of a majority. A node that sees fewer
    /// nodes is the lowest of them only by chance, and promises to it would block another node.
    pub(super) fn is_founder(&self, own: SocketAddr, nodes: usize) -> bool {
        self.0.len() + 1 >= majority(nodes) && self.0.keys().all(|other| own < *other)
    }

    /// Returns whether a majority, including the node that asked, lets that node form the cluster.
    pub(super) fn have_promised(&self, nodes: usize) -> bool {
        self.0.values().filter(|promised| **promised).count() + 1 >= majority(nodes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn at(millis: u64) -> Timestamp {
        Timestamp::from_start(Duration::from_millis(millis))
    }

    #[test]
    fn a_promise_is_given_to_one_node_at_a_time() {
        let promise = FoundingPromise::new(Clock::start());
        assert!(promise.give("a"));
        assert!(!promise.give("b"));
        assert!(promise.give("a"));
    }

    #[test]
    fn a_release_ends_a_promise_unless_the_message_is_late() {
        let promise = FoundingPromise::among_newcomers(Clock::start());
        assert!(promise.give_at("a", at(0)));
        promise.release_at("b", at(9_000));
        assert!(!promise.give_at("b", at(9_000)), "it is not b's to give back");
        assert!(promise.give_at("a", at(9_000)));
        promise.release_at("a", at(9_100));
        assert!(!promise.give_at("b", at(9_100)), "a asked again just now");
        promise.release_at("a", at(14_000));
        assert!(promise.give_at("b", at(14_000)));
    }

    #[test]
    fn a_node_that_sees_no_other_is_not_the_lowest() {
        let [low, high]: [SocketAddr; 2] = ["10.0.0.1:8300", "10.0.0.2:8300"].map(|address| address.parse().unwrap());
        let mut seen = Newcomers::default();
        assert!(seen.is_founder(low, 1));
        assert!(!seen.is_founder(low, 3));
        seen.add(high, false);
        assert!(seen.is_founder(low, 3) && !seen.is_founder(low, 4));
        assert!(!seen.have_promised(3));
        seen.add(high, true);
        assert!(seen.have_promised(3));
        seen.add(low, true);
        assert!(!seen.is_founder(high, 3));
    }

    /// A node that acts like `entry::by_token`, one request at a time.
    struct Node {
        address: SocketAddr,
        promise: FoundingPromise,
        wants_to_form: bool,
        began: u64,
        asked: usize,
        seen: Newcomers,
        in_cluster: bool,
    }

    impl Node {
        fn new(n: usize) -> Node {
            let address = SocketAddr::from(([10, 0, 0, u8::try_from(n).unwrap()], 8300));
            let promise = FoundingPromise::among_newcomers(Clock::start());
            let seen = Newcomers::default();
            Node { address, promise, wants_to_form: false, began: 0, asked: 0, seen, in_cluster: false }
        }
    }

    /// Runs one step of node `n`: its next request, or the evaluation of the responses. Returns whether it forms a cluster.
    fn step(nodes: &mut [Node], n: usize, reached: bool, now: u64) -> bool {
        if nodes[n].in_cluster {
            return false;
        }
        let (count, name, former) = (nodes.len(), n.to_string(), nodes[n].wants_to_form);
        if nodes[n].asked < count {
            let other = nodes[n].asked;
            nodes[n].asked += 1;
            if other == n || !reached {
                return false;
            }
            if nodes[other].in_cluster {
                nodes[n].in_cluster = true;
                return false;
            }
            let promised = former && nodes[other].promise.give_at(&name, at(now));
            if !former {
                nodes[other].promise.release_at(&name, at(now));
            }
            let address = nodes[other].address;
            nodes[n].seen.add(address, promised);
            return false;
        }
        let me = &mut nodes[n];
        let fresh = at(now).since(at(me.began)) < FORM_WINDOW;
        if former && fresh && me.seen.have_promised(count) && me.promise.give_at(&name, at(now)) {
            me.in_cluster = true;
            return true;
        }
        me.wants_to_form = me.seen.is_founder(me.address, count);
        (me.seen, me.asked, me.began) = (Newcomers::default(), 0, now);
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
            let mut nodes: Vec<Node> = (0..count).map(Node::new).collect();
            let (mut now, mut formed) = (0, 0);
            for (n, reached, took) in start {
                now += took;
                formed += usize::from(step(&mut nodes, n % count, reached, now));
            }
            let end = now + 60_000;
            while now < end {
                now += 50;
                for n in 0..count {
                    formed += usize::from(step(&mut nodes, n, true, now));
                }
            }
            prop_assert_eq!(formed, 1);
            prop_assert!(nodes.iter().all(|node| node.in_cluster));
        }
    }
}
