//! The votes move to the members of another site and back. The runbook `second-site` tests the loss of a site.

use crate::support::ctl::konsulctl as program;
use crate::support::joined_cluster;
use crate::support::konsulctl;
use crate::support::wait::ensure;
use crate::support::workload::longest_gap;
use crate::support::{Node, Options, Outcome, Writers, check_writes, wait_until};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Instant;

fn voters(node: &Node) -> Result<Vec<String>, String> {
    let members = node.status()?.members;
    Ok(members.into_iter().filter(|member| member.voter).map(|member| member.name).collect())
}

#[test]
fn votes_move_to_another_site_and_back_without_a_failed_write_although_the_command_is_killed() {
    let cluster = joined_cluster(Options { nodes: 3, spare: 3, ..Options::default() });
    let first = &cluster.nodes[0];
    for standby in &cluster.spare {
        standby.start();
        standby.wait_joinable();
        let token = konsulctl::run_ok(first, "cluster generate-token --role learner");
        konsulctl::run_ok(standby, &format!("cluster join {token}"));
    }
    let all: Vec<&Node> = cluster.nodes.iter().chain(&cluster.spare).collect();
    let addresses: Vec<_> = all.iter().map(|node| node.http).collect();
    let storm = Writers::start(&addresses, 4, "w");
    storm.wait_progress(50);
    let from = Instant::now();
    for site in [&cluster.spare, &cluster.nodes, &cluster.spare] {
        let names: Vec<&str> = site.iter().map(|node| node.name.as_str()).collect();
        let mut command = Command::new(program());
        command.args(["--server", &konsulctl::admin_socket(first), "cluster", "move"]).args(&names);
        let mut killed = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        wait_until("the first of them votes", || {
            let voters = voters(first)?;
            ensure(voters.iter().any(|name| names.contains(&name.as_str())), format!("{voters:?}"))
        });
        killed.kill().unwrap();
        killed.wait().unwrap();
        konsulctl::run_ok(first, &format!("cluster move {}", names.join(" ")));
        assert_eq!(voters(first).unwrap(), names);
        storm.wait_progress(50);
    }
    let again = konsulctl::run_ok(first, &format!("cluster move {}", voters(first).unwrap().join(" ")));
    assert!(again.contains("vote already"), "{again}");
    let written = storm.finish();
    let gap = longest_gap(&written, from, Instant::now());
    println!("{} writes; at most {} ms between two acknowledgements", written.len(), gap.as_millis());
    let failed: Vec<_> = written.iter().filter(|write| write.outcome != Outcome::Acknowledged).collect();
    assert!(failed.is_empty(), "{failed:?}");
    check_writes(&all, "w", &written);
    let refused = konsulctl::run(first, "cluster move n1");
    let why = String::from_utf8(refused.stderr).unwrap();
    assert!(refused.status.code() == Some(3) && why.contains("no failure"), "{why}");
    two_moves_at_once(&all);
    konsulctl::run_ok(first, "autopilot set --min-quorum 5");
    let moved = konsulctl::run(first, "cluster move n1 n2 n4");
    assert!(moved.status.success() && String::from_utf8_lossy(&moved.stderr).contains("MinQuorum, 5"), "{moved:?}");
    assert_eq!(voters(first).unwrap(), ["n1", "n2", "n4"]);
}

/// Checks that two moves with different voters stop each other, and that a repeated move ends right.
fn two_moves_at_once(all: &[&Node]) {
    let moves = [(all[0], "cluster move n1 n2 n3"), (all[3], "cluster move n2 n4 n5")];
    thread::scope(|scope| {
        for running in moves.map(|(node, line)| scope.spawn(move || konsulctl::run(node, line))) {
            let output = running.join().unwrap();
            let why = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success() || why.contains("repeat this command"), "{output:?}");
        }
    });
    let left = voters(all[0]).unwrap();
    assert!(left.len() >= 3, "{left:?}");
    konsulctl::run_ok(all[0], moves[0].1);
    assert_eq!(voters(all[0]).unwrap(), ["n1", "n2", "n3"]);
}
