//! The leader runs the checks of external hosts, through changes of the leader and partitions.

use crate::support::net::Net;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, net, send_as, skip, wait_until};
use serde_json::{Value, json};
use std::net::TcpListener;

const CHECKS: usize = 1_000;

/// Returns the number of checks of the service that pass, and the index of their last change.
fn passing(node: &Node) -> Result<(usize, u64), String> {
    let reply = node.get("/v1/health/checks/db").map_err(|error| error.to_string())?;
    ensure(reply.status == 200, reply.to_string())?;
    let checks: Vec<Value> = reply.json();
    let index = checks.iter().filter_map(|check| check["ModifyIndex"].as_u64()).max().unwrap_or(0);
    Ok((checks.iter().filter(|check| check["Status"] == "passing").count(), index))
}

/// Waits until this node has had so many further results.
fn wait_results(node: &Node, result: &str, more: u32) {
    let runs = || node.metric("konsul_agent_check_runs_total", result);
    let before = runs().unwrap();
    wait_until("the checks have run", || ensure(runs()? >= before + f64::from(more), format!("{:?}", runs())));
}

#[test]
fn a_thousand_external_checks_cause_no_write_and_no_election_and_outlast_a_leader_that_is_cut_off() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::with(Options { nodes: 3, net: true, ..Options::default() });
    let database = TcpListener::bind((Net::test_address(), 0)).unwrap();
    rustix::net::listen(&database, 4_096).unwrap();
    let address = database.local_addr().unwrap();
    std::thread::spawn(move || database.incoming().for_each(drop));
    let at = cluster.leader();
    let leader = &cluster.nodes[at];
    let term = leader.status().unwrap().node.term;
    for n in 0..CHECKS {
        let host = json!({ "Node": format!("db{n}"), "Address": "10.7.7.7", "NodeMeta": { "konsul-checked": "true" },
            "Service": { "Service": "db" },
            "Check": { "Name": "c", "ServiceID": "db", "Definition": { "TCP": address, "Interval": "10s" } } });
        assert_eq!(send_as(leader, "", "PUT /v1/catalog/register", &host.to_string()).status, 200);
    }
    let settled = wait_until("all checks pass", || {
        passing(leader).and_then(|found| ensure(found.0 == CHECKS, format!("{found:?}")).map(|()| found))
    });
    let entries = || leader.status().unwrap().node.last_log_index;
    let entries_before = entries();
    wait_results(leader, "passing", 2_000);
    assert_eq!((passing(leader), leader.status().unwrap().node.term), (Ok(settled), term));
    assert!(entries() - entries_before < 5, "only the leader's other duties write");

    // The leader sees its checks fail at once, and believes for some seconds that it still leads.
    cluster.net().isolate(&[at + 1]);
    cluster.net().add_host_rule(
        at + 1,
        "filter hook output",
        &format!("tcp dport {} reject with tcp reset", address.port()),
    );
    wait_results(leader, "critical", 1);
    let others: Vec<&Node> = cluster.nodes.iter().filter(|node| node.name != leader.name).collect();
    let next = &cluster.nodes[cluster.leader_among(&others)];
    cluster.net().heal();
    cluster.wait_healthy();
    wait_results(next, "passing", 1_000);
    assert_eq!(passing(next), Ok(settled));
}
