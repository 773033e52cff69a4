//! A fault that only a follower itself can observe reaches the verdict of the leader.

use crate::progress::{wait_reported, wait_restart_refused};
use crate::support::stopped_threads::StoppedThreads;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, konsulctl, wait_until};
use std::fs;

fn wait_status_begins_with(node: &Node, headline: &str) {
    wait_until(&format!("the status begins with {headline:?}"), || {
        let shown = String::from_utf8(konsulctl::run(node, "status").stdout).unwrap();
        ensure(shown.strip_prefix("Status").is_some_and(|rest| rest.trim_start().starts_with(headline)), &shown)
    });
}

fn assert_is_no_reserve(leader: &Node, follower: &Node, fault: &str) {
    wait_status_begins_with(leader, &format!("{} {fault}", follower.name));
    wait_reported(leader, follower);
    wait_restart_refused(leader, follower);
    let (code, reasons) = follower.ready().unwrap();
    assert!(code == 503 && reasons.iter().any(|reason| reason.contains(fault)), "{reasons:?}");
}

#[test]
fn a_follower_without_its_data_directory_or_its_dns_thread_is_named_and_is_no_reserve() {
    let cluster = Cluster::start(3);
    let leader = &cluster.nodes[cluster.leader()];
    let follower = &cluster.nodes[cluster.followers()[0]];
    let stopped = StoppedThreads::named(follower.process_id(), "dns-agents");
    assert_is_no_reserve(leader, follower, "does not answer the DNS queries of agents");
    drop(stopped);
    wait_status_begins_with(leader, "Everything works");
    fs::rename(&follower.data_dir, cluster.dir.join("moved")).unwrap();
    assert_is_no_reserve(leader, follower, "has lost its data directory");
}

#[test]
fn a_server_whose_address_matches_nothing_is_named_and_stays_a_reserve() {
    let cluster = Cluster::start(3);
    let follower = &cluster.nodes[cluster.followers()[0]];
    follower.terminate();
    follower.replace_in_config("[node]\n", "[node]\naddress = \"absent7\"\n");
    follower.start();
    wait_status_begins_with(
        &cluster.nodes[cluster.leader()],
        &format!("{} finds no address for the catalog", follower.name),
    );
    assert_eq!(cluster.wait_healthy().failure_tolerance, 1);
}
