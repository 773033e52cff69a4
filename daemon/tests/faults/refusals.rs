//! `konsulctl acl refusals` speaks for all servers.

use crate::support::wait::so;
use crate::support::{Cluster, ask, konsulctl, wait_until};
use serde_json::Value;

#[test]
fn the_refusals_of_all_servers_are_listed_and_a_silent_server_is_named() {
    let cluster = Cluster::start(3);
    let leader = &cluster.nodes[cluster.leader()];
    let followers = cluster.followers();
    konsulctl::done(leader, "acl enable --watch");
    let times = |expected: u64| {
        wait_until("all servers answer", || {
            let output = konsulctl::run(leader, "acl refusals --json");
            let listed: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let of_key = listed.iter().filter(|refusal| refusal["name"] == "billing/rate");
            let times: u64 = of_key.filter_map(|refusal| refusal["times"].as_u64()).sum();
            so(output.status.success() && times == expected, format!("{output:?}"))
        });
    };
    for follower in followers.iter().map(|at| &cluster.nodes[*at]) {
        // After this read, the follower knows the mode.
        assert_eq!(ask(follower, "", "GET /v1/acl/mode", "").status, 200);
        assert_eq!(ask(follower, "", "GET /v1/kv/billing/rate", "").status, 404);
    }
    times(2);
    let since = || {
        wait_until("all servers answer", || {
            let output = konsulctl::run(leader, "acl refusals");
            so(output.status.success(), format!("{output:?}"))?;
            let notes = String::from_utf8(output.stderr).unwrap();
            Ok(notes.split_once("the time since ").unwrap().1.split(['(', ',']).next().unwrap().to_owned())
        })
    };
    konsulctl::done(leader, "acl enable --watch");
    times(0);
    // A restart loses the refusals of one server, which shortens the period.
    let cleared = since();
    cluster.nodes[followers[0]].terminate();
    cluster.nodes[followers[0]].start();
    assert!(since() > cleared);
    let silent = &cluster.nodes[followers[0]];
    silent.kill9();
    let output = konsulctl::run(leader, "acl refusals");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(7) && error.contains(&silent.name), "{output:?}");
}
