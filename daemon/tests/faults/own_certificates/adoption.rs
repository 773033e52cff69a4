//! A running cluster changes from its own certificates to files, in the order of own-certificates.md.

use super::{CompanyCa, HostNames, assert_serves, files_of};
use crate::support::agents::{self, wait_ready, wait_status};
use crate::support::cluster::Formation;
use crate::support::konsulctl::run_ok;
use crate::support::wait::ensure;
use crate::support::{Node, Options, send_as, wait_until};
use serde_json::{Value, json};
use std::fs;

/// Registers a service on the host, and takes a lock that depends on the host's health.
fn register_and_lock(host: &Node, server: &Node) {
    agents::register(host, &json!({ "Name": "web", "Port": 80 }));
    wait_status(server, host, "serfHealth", "passing");
    let session: Value = send_as(host, "", "PUT /v1/session/create", "{}").json();
    let acquire = format!("PUT /v1/kv/locks/{}?acquire={}", host.name, session["ID"].as_str().unwrap());
    assert!(send_as(host, "", &acquire, "").is_true());
}

#[test]
fn a_running_cluster_adopts_certificate_files_without_losing_a_server_a_service_or_a_lock() {
    // On a busy machine, any restart may take longer than the default.
    let formation = Formation::Custom("critical_after = \"60s\"".to_owned());
    let cluster = agents::with_agent(Options { nodes: 3, formation, ..Options::default() });
    let (first, agent) = (&cluster.nodes[0], &cluster.spare[0]);
    let hosts = || [agent].into_iter().chain(&cluster.nodes);
    hosts().for_each(|host| register_and_lock(host, first));
    let locks = || send_as(first, "", "GET /v1/kv/locks/?recurse", "").text();
    let locks_before = locks();

    let ca = CompanyCa { names: HostNames::Dns, ..CompanyCa::create(cluster.dir.join("company")) };
    let both = ca.read("root.pem") + &run_ok(first, "ca export");
    for host in hosts() {
        ca.equip(host);
        fs::write(files_of(host).ca_file, &both).unwrap();
        run_ok(host, "cluster can-restart --hand-over --wait 60s");
        host.terminate();
        host.start();
        wait_ready(host);
        cluster.wait_healthy();
        assert_serves(agent, &host.name);
    }
    hosts().for_each(|host| fs::write(files_of(host).ca_file, ca.read("root.pem")).unwrap());
    hosts().for_each(|host| host.wait_log(&["new certificate files are in use"]));

    assert_serves(agent, "adopted");
    let instances: Vec<Value> = send_as(agent, "", "GET /v1/health/service/web?passing", "").json();
    assert_eq!((instances.len(), locks()), (4, locks_before));
}

/// Restarts a host with certificate files, and these CAs in its `tls.ca_file`.
fn restart_with_files(host: &Node, ca: &CompanyCa, roots: &str) {
    ca.equip(host);
    fs::write(files_of(host).ca_file, roots).unwrap();
    host.terminate();
    host.start();
    wait_ready(host);
}

#[test]
fn an_adoption_continues_after_a_rotation_of_the_ca_of_the_cluster() {
    let cluster = agents::servers(3, 0);
    let first = &cluster.nodes[0];
    let ca = CompanyCa { names: HostNames::Dns, ..CompanyCa::create(cluster.dir.join("company")) };
    let both = ca.read("root.pem") + &run_ok(first, "ca export");
    restart_with_files(first, &ca, &both);
    cluster.wait_healthy();
    run_ok(first, "ca rotate --compromised");
    // These servers get the former CA, and the last one presents a certificate of the new CA until its turn.
    for server in &cluster.nodes[1..] {
        restart_with_files(server, &ca, &both);
        cluster.wait_healthy();
    }
}

#[test]
fn an_agent_that_is_forgotten_in_an_adoption_names_the_missing_files() {
    let cluster = agents::agents(1, 1);
    let (server, agent) = (&cluster.nodes[0], &cluster.spare[0]);
    let ca = CompanyCa::create(cluster.dir.join("company"));
    restart_with_files(server, &ca, &ca.read("root.pem"));
    agent.wait_log(&["set tls.cert_file"]);
    wait_until("the agent's errors have that reason", || {
        let reply = send_as(agent, "", "GET /v1/cluster/status", "");
        ensure(reply.text().contains("set tls.cert_file"), reply.to_string())
    });
    restart_with_files(agent, &ca, &ca.read("root.pem"));
    assert_serves(agent, "adopted");
}
