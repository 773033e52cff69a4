//! Processes that are killed.

use crate::support::crash::kill_leaders;
use crate::support::{Cluster, Node, Writers, check_writes};

const WRITERS: usize = 8;

#[test]
fn a_killed_leader_is_replaced_and_nothing_is_lost() {
    kill_leaders(2);
}

#[test]
fn killing_all_three_servers_at_once_loses_no_write() {
    let cluster = Cluster::start_lan(3);
    let storm = Writers::start(&cluster.addresses(), WRITERS, "w");
    for _ in 0..3 {
        storm.wait_progress(200);
        cluster.nodes.iter().for_each(Node::kill9);
        cluster.nodes.iter().for_each(Node::start);
        cluster.wait_healthy();
    }
    let written = storm.finish();
    check_writes(&cluster.nodes.iter().collect::<Vec<_>>(), "w", &written);
    cluster.assert_digests_equal();
}
