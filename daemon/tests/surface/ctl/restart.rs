//! The question whether a node may restart now.

use super::{Ctl, text};
use crate::support::{Cluster, wait_until};

#[test]
fn a_node_may_restart_only_while_a_majority_is_healthy_without_it() {
    let (cluster, ctl) = (Cluster::start(3), Ctl::new());
    let leader = &cluster.nodes[cluster.leader()];
    let requested = ctl.json(leader.http, "cluster can-restart --wait 20s");
    assert_eq!(
        (requested["can_restart"].clone(), requested["leads_others"].clone()),
        (true.into(), true.into()),
        "{requested}"
    );
    let moved = ctl.json(leader.http, "cluster can-restart --hand-over --wait 20s");
    assert_eq!((moved["can_restart"].clone(), moved["leads_others"].clone()), (true.into(), false.into()), "{moved}");
    let new_leader = &cluster.nodes[cluster.leader()];
    assert_ne!(new_leader.name, leader.name);
    let third = cluster.nodes.iter().find(|node| node.name != leader.name && node.name != new_leader.name).unwrap();
    third.kill9();
    // The leader may not have noticed the failure yet.
    let output = ctl.run(leader.http, "cluster can-restart");
    let reported = text(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{reported}");
    assert!(reported.contains(&format!("not healthy: {}", third.name)), "{reported}");
    third.start();
    ctl.run_ok(leader.http, "cluster can-restart --wait 30s");
}

#[test]
fn a_second_node_may_restart_only_after_the_first_is_back() {
    let (cluster, ctl) = (Cluster::start(3), Ctl::new());
    let [first, second] = [0, 1].map(|at| &cluster.nodes[cluster.followers()[at]]);
    ctl.run_ok(first.http, "cluster can-restart --hand-over --wait 20s");
    // A repeated request succeeds, because it is still this node's turn.
    ctl.run_ok(first.http, "cluster can-restart --hand-over");
    let output = ctl.run(second.http, "cluster can-restart --hand-over");
    let reported = text(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{reported}");
    assert!(reported.contains(&format!("{} is restarting", first.name)), "{reported}");
    // A request without --hand-over is not blocked, and takes no turn.
    ctl.run_ok(second.http, "cluster can-restart --wait 20s");
    first.terminate();
    first.start();
    wait_until("it gives its turn back when it is well again", || {
        let output = ctl.run(second.http, "cluster can-restart --hand-over");
        if output.status.success() { Ok(()) } else { Err(text(&output.stdout)) }
    });
    let output = ctl.run(first.http, "cluster can-restart --hand-over");
    let reported = text(&output.stdout);
    assert!(reported.contains(&format!("{} is restarting", second.name)), "{reported}");
}
