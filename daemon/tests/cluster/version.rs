//! Nodes that are too old for their cluster, and clusters whose upgrade was not finalized.

use crate::support::ctl::konsulctl;
use crate::support::node::tail;
use crate::support::workload::read_all;
use crate::support::{Cluster, Node};
use konsul_api::upgrade::UpgradeStatus;
use std::process::Command;

/// Exit code of a binary that is too old for its cluster. A restart does not help.
const EXIT_TOO_OLD: i32 = 5;

fn upgrade_status(node: &Node) -> UpgradeStatus {
    let reply = node.get("/v1/cluster/upgrade").unwrap();
    assert_eq!(reply.status, 200, "{reply}");
    reply.json()
}

#[test]
fn an_unknown_command_stops_the_node_before_it_is_applied_and_a_restart_does_not_skip_it() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    (0..20).for_each(|n| assert!(node.client().put(&format!("k/{n}"), "", b"v").unwrap().is_true()));
    let before = read_all(node, "k/");
    node.terminate();
    // The kind of this command is not known to any binary.
    node.append_to_log(&[1, 99, 7]);
    for _ in 0..2 {
        node.start();
        let status = node.wait_exit();
        let log = node.log_text();
        assert_eq!(status.code(), Some(EXIT_TOO_OLD), "{}", tail(&log, 5));
        assert!(log.contains("this binary is too old for its cluster") && log.contains("99"), "{}", tail(&log, 5));
    }
    // Nothing of the command was applied: the data is unchanged, so a binary that knows the command can continue.
    let state = node.state_dir.join("gen-1");
    let bytes = std::fs::read(state.join("data.mdb")).unwrap();
    assert!(before.keys().all(|key| bytes.windows(key.len()).any(|window| window == key.as_bytes())));
}

#[test]
fn a_cluster_begins_at_the_newest_version_and_has_nothing_to_finalize() {
    let cluster = Cluster::start(3);
    for node in &cluster.nodes {
        let status = upgrade_status(node);
        assert_eq!((status.cluster_version, status.newest), (konsul_state::VERSION_MAX, konsul_state::VERSION_MAX));
        assert!(status.blocked.is_empty() && status.brings.is_empty(), "{status:?}");
        assert!(status.members.iter().all(|member| member.version.is_some()), "{status:?}");
        assert_eq!(node.metric("konsul_cluster_version", ""), Ok(f64::from(konsul_state::VERSION_MAX)));
    }
    let server = crate::support::konsulctl::admin_socket(&cluster.nodes[cluster.followers()[0]]);
    let output = Command::new(konsulctl()).args(["--server", &server, "upgrade", "finalize"]).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success() && text.contains("nothing to finalize"), "{text}");
    // A stopped node does not block an upgrade that is already finalized.
    let away = &cluster.nodes[cluster.followers()[1]];
    away.kill9();
    let status = upgrade_status(&cluster.nodes[cluster.leader()]);
    let reported = status.members.iter().find(|member| member.name == away.name).unwrap();
    assert!(reported.version.is_none() && reported.why.is_some() && status.blocked.is_empty(), "{status:?}");
}
