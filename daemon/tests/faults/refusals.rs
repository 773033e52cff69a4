//! Requests that a policy refuses, and their list, which covers all servers.

use crate::support::wait::ensure;
use crate::support::{Cluster, konsulctl, send_as, wait_until};
use serde_json::Value;

#[test]
fn a_comment_hides_no_rule_of_a_policy_file_whatever_its_line_ends_are() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    konsulctl::run_ok(node, "acl enable");
    let file = cluster.dir.join("rules.hcl");
    let lines = [r#"key_prefix "" { policy = "read" }"#, "# except", r#"key "secret" { policy = "deny" }"#];
    for (between, last) in [("\r", "\r"), ("\r", "\n"), ("\r\n", "\r\n")] {
        std::fs::write(&file, lines.join(between) + last).unwrap();
        konsulctl::run_ok(node, &format!("acl policy write app {}", file.display()));
        let token: Value =
            serde_json::from_str(&konsulctl::run_ok(node, "acl token create --policy app --json")).unwrap();
        let status = |key| send_as(node, token["SecretID"].as_str().unwrap(), &format!("GET /v1/kv/{key}"), "").status;
        assert_eq!(["other", "secret"].map(status), [404, 403], "{between:?} {last:?}");
    }
}

#[test]
fn the_refusals_of_all_servers_are_listed_and_a_silent_server_is_named() {
    let cluster = Cluster::start(3);
    let leader = &cluster.nodes[cluster.leader()];
    let followers = cluster.followers();
    konsulctl::run_ok(leader, "acl enable --watch");
    let times = |expected: u64| {
        wait_until("all servers answer", || {
            let output = konsulctl::run(leader, "acl refusals --json");
            let listed: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let of_key = listed.iter().filter(|refusal| refusal["name"] == "billing/rate");
            let times: u64 = of_key.filter_map(|refusal| refusal["times"].as_u64()).sum();
            ensure(output.status.success() && times == expected, format!("{output:?}"))
        });
    };
    for follower in followers.iter().map(|at| &cluster.nodes[*at]) {
        // After this read, the follower knows the mode.
        assert_eq!(send_as(follower, "", "GET /v1/acl/mode", "").status, 200);
        assert_eq!(send_as(follower, "", "GET /v1/kv/billing/rate", "").status, 404);
    }
    times(2);
    let since = || {
        wait_until("all servers answer", || {
            let output = konsulctl::run(leader, "acl refusals");
            ensure(output.status.success(), format!("{output:?}"))?;
            let notes = String::from_utf8(output.stderr).unwrap();
            Ok(notes.split_once("the time since ").unwrap().1.split(['(', ',']).next().unwrap().to_owned())
        })
    };
    konsulctl::run_ok(leader, "acl enable --watch");
    times(0);
    let covered: Value = serde_json::from_str(&konsulctl::run_ok(leader, "acl refusals --json --with-period")).unwrap();
    assert!(covered["since"] == since().trim_end() && covered["refusals"].is_array(), "{covered}");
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
