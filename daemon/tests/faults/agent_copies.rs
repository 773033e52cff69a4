//! Agents on hosts that come and go without an operator: copies of a running host, and hosts of an autoscaling group.

use crate::support::agents::use_token_file;
use crate::support::agents::{EXIT_REMOVED, agents, join, register, servers, token_of, wait_ready, wait_status};
use crate::support::send_as;
use crate::support::wait::ensure;
use crate::support::{Node, konsulctl, wait_until};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

/// Copies the data directory of a running host to another one that does not run, as a clone of its virtual machine has it.
fn copy_disk(from: &Node, to: &Node) {
    to.wipe();
    let status = Command::new("cp").arg("-a").args([&from.data_dir, &to.data_dir]).status().unwrap();
    assert!(status.success(), "cp ended with {status}");
}

#[test]
fn a_clone_of_a_running_host_joins_under_its_own_name_without_affecting_the_original() {
    let cluster = servers(3, 2);
    let [server, first, copy] = [&cluster.nodes[0], &cluster.spare[0], &cluster.spare[1]];
    let token = token_of(server);
    join(first, &token);
    wait_status(server, first, "serfHealth", "passing");
    register(first, &json!({ "Name": "web", "Check": { "CheckID": "beat", "TTL": "1h", "Status": "passing" } }));
    let session: Value = send_as(first, "", "PUT /v1/session/create", "{}").json();
    let session = format!("/v1/session/info/{}", session["ID"].as_str().unwrap());

    copy_disk(first, copy);
    use_token_file(copy, &token, &cluster.dir.join("token"));
    let began = Instant::now();
    copy.start();
    wait_status(server, copy, "serfHealth", "passing");
    println!("the copy was a host of its own after {} ms", began.elapsed().as_millis());
    wait_ready(copy);
    let nodes = konsulctl::run_ok(server, "nodes");
    assert!([first, copy].iter().all(|host| nodes.contains(&host.name)), "{nodes}");

    assert!(first.is_running() && !first.log_text().contains("is a copy"));
    for check in ["serfHealth", "beat"] {
        wait_status(server, first, check, "passing");
    }
    assert_eq!(server.get(&session).unwrap().json::<Vec<Value>>().len(), 1, "the session has ended");
    let services = |host: &Node| host.get("/v1/agent/services").unwrap().json::<Value>();
    assert_eq!(services(first)["web"]["Service"], "web");
    assert_eq!(services(copy), json!({}));
}

/// Writes a file that defines this service for a host.
pub(crate) fn define(host: &Node, dir: &Path, service: &str) {
    let services = dir.join(format!("{}.services", host.name));
    fs::create_dir_all(&services).unwrap();
    fs::write(services.join("service.json"), json!({ "service": { "name": service } }).to_string()).unwrap();
    host.replace_in_config("[http]\n", &format!("[agent]\nservices_dir = {services:?}\n[http]\n"));
}

/// Waits until a server lists exactly this service of the host.
fn wait_service(server: &Node, host: &Node, service: &str) {
    wait_until(&format!("{} has only the service {service}", host.name), || {
        let found = services_of(server, host);
        ensure(found == [service], format!("{found:?}"))
    });
}

fn services_of(server: &Node, host: &Node) -> Vec<String> {
    let found: Value = server.get(&format!("/v1/catalog/node/{}", host.name)).unwrap().json();
    found["Services"].as_object().into_iter().flat_map(|services| services.keys().cloned()).collect()
}

#[test]
fn a_clone_with_other_service_files_changes_no_service_of_the_original_host() {
    let cluster = servers(1, 2);
    let [server, first, copy] = [&cluster.nodes[0], &cluster.spare[0], &cluster.spare[1]];
    define(first, &cluster.dir, "db");
    define(copy, &cluster.dir, "cache");
    join(first, &token_of(server));
    wait_service(server, first, "db");
    copy_disk(first, copy);
    copy.start();
    copy.wait_joinable();
    assert_eq!(services_of(server, first), ["db"]);

    // A restarted agent is not a copy.
    first.terminate();
    fs::write(cluster.dir.join(format!("{}.services/service.json", first.name)), r#"{"service":{"name":"db2"}}"#)
        .unwrap();
    first.start();
    wait_service(server, first, "db2");
}

#[test]
fn a_clone_without_a_token_waits_for_one_and_a_clone_with_the_same_name_stops() {
    let cluster = agents(1, 2);
    let [server, first, copy] = [&cluster.nodes[0], &cluster.spare[0], &cluster.spare[1]];
    konsulctl::run_ok(server, &format!("cluster remove {}", copy.name));
    assert_eq!(copy.wait_exit().code(), EXIT_REMOVED);
    copy_disk(first, copy);
    copy.start();
    copy.wait_joinable();
    copy.terminate();
    assert!(!copy.data_dir.join("agent.json").exists(), "it keeps the identity of the other host");

    // It may not take the name of the first host as soon as that one restarts.
    copy_disk(first, copy);
    use_token_file(copy, &token_of(server), &cluster.dir.join("token"));
    copy.replace_in_config(&format!("name = {:?}", copy.name), &format!("name = {:?}", first.name));
    copy.start();
    assert_eq!(copy.wait_exit().code(), EXIT_REMOVED);
    copy.wait_log(&["is a copy", "change its host name"]);
    wait_status(server, first, "serfHealth", "passing");
    wait_ready(first);
}

#[test]
fn a_restarted_agent_is_not_mistaken_for_a_clone() {
    let cluster = agents(3, 1);
    let agent = &cluster.spare[0];
    register(agent, &json!({ "Name": "web" }));
    for _ in 0..3 {
        agent.kill9();
        agent.start();
        wait_ready(agent);
    }
    // The agent changes the catalog when the servers know that it is not a copy.
    register(agent, &json!({ "Name": "db" }));
    wait_until("the servers have the second service", || {
        let found = cluster.nodes[0].get("/v1/catalog/service/db").map_err(|error| error.to_string())?;
        ensure(found.json::<Value>() != json!([]), found.to_string())
    });
    assert!(!agent.log_text().contains("is a copy"));
    assert_eq!(agent.get("/v1/agent/services").unwrap().json::<Value>()["web"]["Service"], "web");
}

#[test]
fn a_host_of_an_autoscaling_group_joins_with_a_token_that_is_valid_until_it_is_revoked() {
    let cluster = servers(1, 1);
    let [server, host] = [&cluster.nodes[0], &cluster.spare[0]];
    join(host, &konsulctl::run_ok(server, "cluster generate-token --role agent --autoscale"));
    let tokens = konsulctl::run_ok(server, "cluster tokens");
    let listed = tokens.lines().find(|line| line.contains("until revoked"));
    assert!(listed.is_some_and(|line| line.contains(&host.name)), "{tokens}");
}
