//! The catalog after a restore. No instance returns that was retired, and none is lost that still runs.

use crate::support::agents::{agents, register, token_of, wait_ready, wait_status};
use crate::support::archives::{self, archive, assert_registered, restore};
use crate::support::members::wait_audited;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, konsulctl, send_as, wait_until};
use serde_json::{Value, json};
use std::net::TcpListener;

#[track_caller]
fn send_ok(node: &Node, line: &str, body: &str) {
    let reply = send_as(node, "", line, body);
    assert_eq!(reply.status, 200, "{line}: {reply}");
}

/// Returns the error of a command whose precondition is not met.
#[track_caller]
fn refusal(node: &Node, line: &str) -> String {
    let output = konsulctl::run(node, line);
    assert_eq!(output.status.code(), Some(3), "{line}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// Returns the ids of the instances at this path below `/v1/health/service/`.
fn instances(node: &Node, path: &str) -> Vec<String> {
    let rows: Vec<Value> = node.get(&format!("/v1/health/service/{path}")).unwrap().json();
    let mut ids: Vec<String> = rows.iter().map(|row| row["Service"]["ID"].as_str().unwrap().to_owned()).collect();
    ids.sort();
    ids
}

fn worker(id: &str) -> Value {
    json!({ "Name": "worker", "ID": id, "Check": { "CheckID": format!("{id}-alive"), "TTL": "1h", "Status": "passing" } })
}

#[test]
fn a_restore_into_its_own_cluster_brings_back_only_the_named_services_and_queries() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    archives::register(node);
    ["w1", "w2"].iter().for_each(|id| register(node, &worker(id)));
    send_ok(node, "PUT /v1/agent/maintenance?enable=true", "");
    let file = cluster.dir.join("backup.kbs").display().to_string();
    konsulctl::run_ok(node, &format!("snapshot save {file}"));
    let queries: Value = node.get("/v1/query").unwrap().json();
    send_ok(node, &format!("DELETE /v1/query/{}", queries[0]["ID"].as_str().unwrap()), "");
    send_ok(node, "PUT /v1/catalog/deregister", r#"{"Node":"outside"}"#);
    for path in ["maintenance?enable=false", "service/deregister/web", "service/deregister/w1"] {
        send_ok(node, &format!("PUT /v1/agent/{path}"), "");
    }

    let catalog = || {
        ["catalog/nodes", "catalog/services", "health/state/any", "query"]
            .map(|path| node.get(&format!("/v1/{path}")).unwrap().text())
    };
    let before = catalog();
    let line = format!("snapshot restore {file} --yes");
    let summary = konsulctl::run_ok(node, &line);
    for object in ["service:db", "service:web", "query:near-db"] {
        assert!(summary.contains(&format!("{object} (deleted)")), "{summary}");
    }
    assert!(summary.contains("service:worker (deleted) 1 of 2 instances"), "{summary}");
    let only = format!("{line} --only service:DB --only service:web --only query:near-db");
    assert!(konsulctl::run_ok(node, &format!("{only} --dry-run")).contains("service:db (deleted) db on outside"));
    for absent in ["service:absent", "service:consul", "query:absent"] {
        let refused = refusal(node, &format!("{only} --only {absent}"));
        assert!(refused.contains(&format!("the archive has no {absent}")), "{refused}");
    }
    assert_eq!(catalog(), before);

    konsulctl::run_ok(node, &only);
    assert_registered(node);
    wait_audited(node, "catalog.restore", &["query:near-db"]);
    assert!(konsulctl::run_ok(node, &only).contains("Nothing was changed"));
    assert_eq!(instances(node, "worker"), ["w2"]);

    // An instance never returns without its check, and is critical until that has a result.
    let workers = format!("{line} --only service:worker");
    send_ok(node, "PUT /v1/agent/check/register", r#"{"Name":"w1-alive","ServiceID":"web","TTL":"1h"}"#);
    assert!(refusal(node, &workers).contains("now belongs to another service"));
    send_ok(node, "PUT /v1/agent/check/deregister/w1-alive", "");
    konsulctl::run_ok(node, &workers);
    assert_eq!(instances(node, "worker"), ["w1", "w2"]);
    assert_eq!(instances(node, "worker?passing"), ["w2"]);
    send_ok(node, "PUT /v1/agent/check/pass/w1-alive", "");
    assert_eq!(instances(node, "worker?passing"), ["w1", "w2"]);
}

#[test]
fn an_agent_that_joins_a_restored_cluster_registers_what_it_was_running() {
    let cluster = agents(1, 2);
    let (server, [running, restarted]) = (&cluster.nodes[0], cluster.spare.as_slice()) else { panic!("two agents") };
    let application = TcpListener::bind((server.http.ip(), 0)).unwrap();
    let probe = json!({ "TCP": application.local_addr().unwrap().to_string(), "Interval": "1s" });
    for agent in [running, restarted] {
        ["kept", "late", "retired"].iter().for_each(|id| register(agent, &worker(id)));
    }
    let (_, backup) = archive(server, "");
    for agent in [running, restarted] {
        send_ok(agent, "PUT /v1/agent/service/deregister/retired", "");
        send_ok(agent, "PUT /v1/agent/check/deregister/kept-alive", "");
        register(agent, &json!({ "Name": "worker", "ID": "new", "Check": probe }));
        register(agent, &worker("paused"));
        send_ok(agent, "PUT /v1/agent/service/maintenance/paused?enable=true", "");
    }
    wait_until("the last change is on the agent's disk", || {
        let stored = std::fs::read(restarted.data_dir.join("last-registrations")).map_err(|error| error.to_string())?;
        ensure(String::from_utf8_lossy(&stored).contains("_service_maintenance:paused"), "it is not")
    });
    server.kill9();
    for stop in [Node::kill9, Node::terminate] {
        stop(restarted);
        restarted.start();
        wait_until("it answers", || restarted.ready());
    }
    // These changes wait on the agents.
    for agent in [running, restarted] {
        send_ok(agent, "PUT /v1/agent/service/deregister/late", "");
        register(agent, &worker("queued"));
    }

    server.wipe();
    cluster.init_and_join();
    restore(server, "?allow-cluster-change", &backup);
    for agent in [running, restarted] {
        konsulctl::run_ok(agent, &format!("cluster join {}", token_of(server)));
    }
    let passing = ["kept", "kept", "new", "new", "queued", "queued"];
    wait_until("the instances that run are healthy", || {
        let found = instances(server, "worker?passing");
        ensure(found == passing, format!("{found:?}"))
    });
    for agent in [running, restarted] {
        wait_ready(agent);
        wait_status(server, agent, "paused-alive", "passing");
    }
    assert!(!server.get("/v1/health/state/any").unwrap().text().contains("kept-alive"));

    // A repeated restore does not overrule the agents.
    assert_eq!(restore(server, "?allow-cluster-change", &backup).services, 0);
    assert_eq!(instances(server, "worker").len(), passing.len() + 2);
}

#[test]
fn a_new_server_inherits_the_services_of_its_namesake_only_at_the_same_address() {
    let cluster = Cluster::prepare(Options { nodes: 3, ..Options::default() });
    let [first, same, moved] = cluster.nodes.as_slice() else { panic!("three servers") };
    let services_dir = cluster.dir.join("services.d");
    std::fs::create_dir(&services_dir).unwrap();
    std::fs::write(services_dir.join("a.json"), r#"{"service":{"name":"worker","id":"file"}}"#).unwrap();
    first.replace_in_config("[node]\n", &format!("[agent]\nservices_dir = {services_dir:?}\n[node]\n"));
    cluster.init_and_join();
    let wait_instances = |expected: &[&str]| {
        wait_until(&format!("the instances are {expected:?}"), || {
            let found = instances(first, "worker");
            ensure(found == expected, format!("{found:?}"))
        });
    };
    register(same, &worker("same"));
    register(moved, &worker("moved"));
    let by_catalog =
        json!({ "Node": moved.name, "SkipNodeUpdate": true, "Service": { "ID": "by-catalog", "Service": "worker" } });
    send_ok(first, "PUT /v1/catalog/register", &by_catalog.to_string());
    wait_instances(&["by-catalog", "file", "moved", "same"]);
    let (_, backup) = archive(first, "");
    moved.replace_in_config(&format!("{}:8300", moved.http.ip()), &format!("{}:8300", cluster.other_address(3)));

    let join = format!("cluster join {}", konsulctl::run_ok(first, "cluster generate-token --uses 2"));
    for server in [same, moved] {
        server.kill9();
        server.wipe();
        server.start();
        server.wait_joinable();
        wait_until("the old server is silent, and the new one joins", || {
            let output = konsulctl::run(server, &join);
            ensure(output.status.success(), format!("{output:?}"))
        });
        register(server, &worker("new"));
        cluster.wait_healthy();
    }
    wait_instances(&["file", "new", "new", "same"]);

    cluster.nodes.iter().for_each(Node::kill9);
    cluster.nodes.iter().for_each(Node::wipe);
    std::fs::remove_file(services_dir.join("a.json")).unwrap();
    cluster.init_and_join();
    restore(first, "?allow-cluster-change", &backup);
    cluster.wait_healthy();
    wait_instances(&["same"]);
}
