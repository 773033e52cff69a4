//! Five nodes with partial network failures, in which some nodes can only receive and others can only send. Only one leader at a time
//! acknowledges writes, isolated nodes refuse requests within a lease, and the cluster recovers by itself.

use crate::faults::linearizability::Recording;
use crate::support::wait::ensure;
use crate::support::workload::{WriteRecord, check_order};
use crate::support::{Cluster, Node, Options, Outcome, Timing, Writers, agents, check_writes, net, skip, wait_until};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::time::{Duration, Instant};

/// Nodes without a leader answer sooner than by default, which keeps the tests short.
const SHORT_TIMEOUTS: &str = "hold = \"1s\"\npropose_timeout = \"1s\"";

fn five_nodes() -> Option<Cluster> {
    if let Some(why) = net::skip_reason() {
        skip(&why);
        return None;
    }
    Some(agents::with_agent(Options {
        nodes: 5,
        raft: SHORT_TIMEOUTS,
        net: true,
        timing: Timing::Lan,
        ..Options::default()
    }))
}

impl Cluster {
    /// Heals the network, and checks that all nodes follow one leader and have every acknowledged write and the same state.
    fn heal_and_verify(&self, storms: Vec<(&'static str, Writers)>, recording: Recording) {
        self.net().heal();
        self.wait_healthy();
        for (_, storm) in &storms {
            storm.wait_progress(20);
        }
        recording.wait_progress(100);
        let all: Vec<&Node> = self.nodes.iter().collect();
        for (prefix, storm) in storms {
            let written = storm.finish();
            check_writes(&all, prefix, &written);
            check_order(all[0], prefix, &written);
        }
        recording.assert_linearizable(300);
        self.assert_digests_equal();
    }
}

/// Waits until a former leader reports that it has no followers, and refuses requests.
fn wait_refuses(node: &Node, cut: Instant) {
    wait_until(&format!("{} notices that it has no followers", node.name), || {
        let status = node.status()?;
        ensure(!status.has_quorum && status.leader.is_none(), format!("{status:?}"))
    });
    println!("{} noticed after {} ms", node.name, cut.elapsed().as_millis());
    let mut client = node.client();
    for query in ["", "?consistent"] {
        let reply = client.get(&format!("/v1/kv/a{query}")).unwrap();
        assert_eq!((reply.status, reply.text().as_str()), (500, "No cluster leader"), "{query:?} at {}", node.name);
    }
}

#[test]
fn an_old_leader_in_a_minority_of_two_and_the_new_leader_never_both_acknowledge_writes() {
    let Some(cluster) = five_nodes() else { return };
    let (old, with) = (cluster.leader(), cluster.followers()[0]);
    let minority = [old, with];
    let majority = cluster.nodes_except(&minority);
    let recording = Recording::start(&cluster.addresses());
    let here = Writers::start(&minority.map(|at| cluster.nodes[at].http), 4, "minority");
    let there = Writers::start(&majority.iter().map(|node| node.http).collect::<Vec<_>>(), 2, "majority");
    here.wait_progress(20);
    there.wait_progress(20);
    recording.wait_progress(100);

    cluster.net().isolate(&minority.map(|at| at + 1));
    let cut = Instant::now();
    wait_refuses(&cluster.nodes[old], cut);
    let new = cluster.leader_among(&majority);
    assert!(!minority.contains(&new));
    cluster.assert_invariants(&minority);
    there.wait_progress(100);
    here.wait_failures(12);
    assert_eq!(cluster.nodes[old].ready().unwrap().0, 503);
    wait_until("who hears only a leader that is cut off says that it has none", || {
        let (code, reasons) = cluster.nodes[with].ready()?;
        let status = cluster.nodes[with].status()?;
        ensure(code == 503 && !status.has_quorum, format!("{code} {reasons:?} {}", status.has_quorum))
    });
    recording.wait_progress(50);
    let healed = Instant::now();
    cluster.net().heal();
    cluster.wait_healthy();
    here.wait_progress(20);
    let here = here.finish();
    let tried = |w: &&WriteRecord| w.sent > cut && w.finished < healed;
    let wrong: Vec<&WriteRecord> = here.iter().filter(tried).filter(|w| w.outcome == Outcome::Acknowledged).collect();
    assert!(wrong.is_empty(), "the minority acknowledged {} writes, such as {:?}", wrong.len(), wrong[0]);
    assert!(here.iter().any(|w| tried(&w)), "nothing was tried on the minority's side");
    check_writes(&cluster.nodes.iter().collect::<Vec<_>>(), "minority", &here);
    check_order(&cluster.nodes[0], "minority", &here);
    cluster.heal_and_verify(vec![("majority", there)], recording);
}

#[test]
fn a_leader_that_cannot_send_or_cannot_receive_is_replaced() {
    let Some(cluster) = five_nodes() else { return };
    let recording = Recording::start(&cluster.addresses());
    let storm = Writers::start(&cluster.addresses(), 4, "w");
    // First the leader can send but not receive, then the reverse.
    for deaf in [true, false] {
        recording.wait_progress(100);
        let old = cluster.leader();
        let ways: Vec<(usize, usize)> = (1..=5)
            .filter(|other| *other != old + 1)
            .map(|other| if deaf { (other, old + 1) } else { (old + 1, other) })
            .collect();
        cluster.net().cut(&ways);
        let cut = Instant::now();
        wait_refuses(&cluster.nodes[old], cut);
        let new = cluster.leader_among(&cluster.nodes_except(&[old]));
        assert_ne!(new, old);
        cluster.assert_invariants(&[old]);
        storm.wait_progress(50);
        recording.wait_progress(50);
        cluster.net().heal();
        cluster.wait_healthy();
    }
    cluster.heal_and_verify(vec![("w", storm)], recording);
}

#[test]
fn a_follower_cut_off_from_the_leader_in_one_direction_deposes_no_leader() {
    let Some(cluster) = five_nodes() else { return };
    let (leader, away) = (cluster.leader(), cluster.followers()[0]);
    let before = cluster.wait_healthy();
    let recording = Recording::start(&cluster.addresses());
    let storm = Writers::start(&[cluster.nodes[leader].http], 4, "w");
    for way in [(leader + 1, away + 1), (away + 1, leader + 1)] {
        recording.wait_progress(100);
        cluster.net().cut(&[way]);
        // This time is enough for ten elections. The node hears from all others that there is a leader, and asks them for their votes.
        wait_until(&format!("{} misses the leader for long", cluster.nodes[away].name), || {
            let status = cluster.nodes[away].status()?;
            ensure(status.node.last_contact_ms.is_some_and(|ms| ms > 3_500), format!("{:?}", status.node))
        });
        storm.wait_progress(50);
        let now = cluster.nodes[leader].status().unwrap();
        assert_eq!((&now.leader, now.node.term), (&before.leader, before.node.term), "{way:?} deposed the leader");
        cluster.net().heal();
        let after = cluster.wait_healthy();
        assert_eq!((&after.leader, after.node.term), (&before.leader, before.node.term), "the return of {way:?} did");
    }
    cluster.heal_and_verify(vec![("w", storm)], recording);
}

#[test]
fn a_flapping_link_loses_no_write_and_preserves_linearizability() {
    let Some(cluster) = five_nodes() else { return };
    let recording = Recording::start(&cluster.addresses());
    let storm = Writers::start(&cluster.addresses(), 4, "w");
    recording.wait_progress(100);
    let seed: u64 = rand::rng().random();
    println!("seed of the flapping {seed}");
    let mut rng = SmallRng::seed_from_u64(seed);
    // Isolates the current leader for about the duration of a lease: long enough to start an election, and short enough to return in the
    // middle of it.
    for _ in 0..12 {
        let status = cluster.nodes.iter().filter_map(|node| node.status().ok());
        let leader = status.filter_map(|status| status.leader).map(|leader| leader.name).next();
        let at = leader.map_or_else(|| rng.random_range(0..5), |name| cluster.position(&name));
        cluster.net().isolate(&[at + 1]);
        std::thread::sleep(Duration::from_millis(rng.random_range(100..900)));
        cluster.net().heal();
        std::thread::sleep(Duration::from_millis(rng.random_range(50..600)));
    }
    cluster.heal_and_verify(vec![("w", storm)], recording);
}
