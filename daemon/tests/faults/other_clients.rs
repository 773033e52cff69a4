//! What one client does to its own tokens, policies and other objects causes no error for another one.

use crate::support::agents::agents;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Reply, konsulctl, send_as, wait_until};
use konsul_api::problems::{ProblemReason, Problems, Severity};
use konsul_state::RowLimit;
use serde_json::{Value, json};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

const CONNECTIONS: usize = 16;
const APP_RULES: &str = r#"key_prefix "app/" { policy = "write" }"#;

#[track_caller]
fn expect_ok(reply: &Reply) -> Value {
    assert_eq!(reply.status, 200, "{reply}");
    reply.json()
}

/// Calls `each` for the numbers below `count`, on several threads.
fn in_parallel<T: Send>(count: usize, each: impl Fn(usize) -> T + Sync) -> Vec<T> {
    thread::scope(|scope| {
        let each = &each;
        let part = |first| scope.spawn(move || (first..count).step_by(CONNECTIONS).map(each).collect::<Vec<_>>());
        let parts: Vec<_> = (0..CONNECTIONS).map(part).collect();
        parts.into_iter().flat_map(|part| part.join().unwrap()).collect()
    })
}

#[test]
fn deleting_800_tokens_and_200_policies_fails_no_request_and_a_deleted_token_writes_nothing() {
    let cluster = agents(3, 1);
    let leader = &cluster.nodes[cluster.leader()];
    let hosts = [&cluster.nodes[cluster.followers()[0]], &cluster.spare[0], leader];
    let root = konsulctl::enable_acl(leader, "");
    let create =
        |kind: &str, body: Value| expect_ok(&send_as(leader, &root, &format!("PUT /v1/acl/{kind}"), &body.to_string()));
    let create_token = || create("token", json!({ "Policies": [{ "Name": "app" }] }));
    let text = |object: &Value, field: &str| object[field].as_str().unwrap().to_owned();
    create("policy", json!({ "Name": "app", "Rules": APP_RULES }));
    let app = text(&create_token(), "SecretID");
    let tokens = in_parallel(800, |_| create_token());
    let policies = in_parallel(200, |number| create("policy", json!({ "Name": format!("unused-{number}") })));

    let write = |host: &Node, secret: &str, key: &str| send_as(host, secret, &format!("PUT /v1/kv/app/{key}"), "1");
    let delete_all = || {
        in_parallel(tokens.len(), |number| {
            let (token, host) = (&tokens[number], hosts[number % hosts.len()]);
            expect_ok(&send_as(leader, &root, &format!("DELETE /v1/acl/token/{}", text(token, "AccessorID")), ""));
            assert_eq!(write(host, &text(token, "SecretID"), "revoked").status, 403);
        });
        in_parallel(policies.len(), |number| {
            let (policy, host) = (&policies[number], hosts[number % hosts.len()]);
            let path = format!("/v1/acl/policy/{}", text(policy, "ID"));
            let changed = json!({ "Name": policy["Name"], "Rules": APP_RULES });
            expect_ok(&send_as(host, &root, &format!("PUT {path}"), &changed.to_string()));
            expect_ok(&send_as(host, &root, &format!("DELETE {path}"), ""));
        });
    };
    let is_done = AtomicBool::new(false);
    let keep_writing = |host: &Node| {
        while !is_done.load(Ordering::Relaxed) {
            expect_ok(&write(host, &app, &host.name));
        }
    };
    thread::scope(|scope| {
        for host in hosts {
            scope.spawn(|| keep_writing(host));
        }
        let deleted = scope.spawn(delete_all).join();
        is_done.store(true, Ordering::Relaxed);
        deleted.unwrap();
    });
    assert_eq!(send_as(leader, &root, "GET /v1/kv/app/revoked", "").status, 404);
}

#[test]
fn a_limit_has_a_gauge_and_is_a_problem_before_it_is_reached() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let limit = RowLimit::HistoryExclusions;
    let exclude = |number: u64| send_as(node, "", &format!("DELETE /v1/cluster/history/{number}?always"), "");
    let mut count = 0;
    for (percent, severity) in [(79, None), (80, Some(Severity::Warning)), (100, Some(Severity::Critical))] {
        while count < limit.rows_max() * percent / 100 {
            expect_ok(&exclude(count));
            count += 1;
        }
        wait_until(&format!("the gauge shows {count}"), || {
            let shown = node.metric("konsul_state_objects", limit.label())?;
            ensure(shown.to_string() == count.to_string(), shown.to_string())
        });
        let Problems { problems, .. } = node.get("/v1/cluster/problems").unwrap().json();
        let found = problems.iter().find(|problem| problem.reason == Some(ProblemReason::ObjectLimit));
        assert_eq!(found.map(|problem| problem.severity), severity, "{problems:?}");
    }
    assert!(exclude(count).text().contains("which is the limit"));
}
