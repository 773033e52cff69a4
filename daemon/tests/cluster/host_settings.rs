//! Settings and habits that hosts bring along from Consul.

use crate::support::agents::{agents, join, register, servers, token_of, wait_ready};
use crate::support::wait::ensure;
use crate::support::{Cluster, Options, konsulctl, own_address, send_as, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::fs;
use std::net::TcpStream;
use std::process::Command;

#[test]
fn an_agent_leaves_only_if_it_is_configured_to_and_its_host_is_powered_off() {
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    let instances = || server.get("/v1/catalog/service/web").unwrap().json::<Vec<Value>>().len();
    let mark = agent.runtime_dir().join("power-off");
    register(agent, &json!({ "Name": "web" }));
    fs::create_dir_all(&mark).unwrap();
    agent.terminate();
    fs::remove_dir(&mark).unwrap();
    agent.replace_in_config("[cluster]\n", "[cluster]\nleave_on_shutdown = true\n");
    for (is_power_off, expected) in [(false, 1), (true, 0)] {
        agent.start();
        wait_ready(agent);
        if is_power_off {
            fs::create_dir(&mark).unwrap();
        }
        agent.terminate();
        assert_eq!(instances(), expected);
    }
    join(agent, &token_of(server));
}

#[test]
fn a_session_with_a_lowered_ttl_is_created_and_expires() {
    let cluster = servers(1, 0);
    let server = &cluster.nodes[0];
    server.replace_in_config("[cluster]\n", "[cluster]\nsession_ttl_min = \"1s\"\n");
    server.terminate();
    server.start();
    wait_ready(server);
    let create = |ttl| send_as(server, "", "PUT /v1/session/create", &json!({ "TTL": ttl, "Checks": [] }).to_string());
    assert!(create("999ms").text().contains("must be between [1s=24h0m0s]"));
    assert_eq!(create("1s").status, 200);
    wait_until("the session has expired", || {
        let sessions = server.get("/v1/session/list").unwrap();
        ensure(sessions.json::<Vec<Value>>().is_empty(), sessions.text())
    });
}

#[test]
fn sigusr1_and_sigusr2_are_ignored_and_urls_may_contain_unescaped_quotes() {
    let cluster = agents(1, 1);
    for host in [&cluster.nodes[0], &cluster.spare[0]] {
        host.signal(Signal::USR1);
        host.signal(Signal::USR2);
        register(host, &json!({ "Name": "web-shop" }));
        let mut connection = host.client();
        let value = b"\r\n\r\nGET /<?\" HTTP/1.1\r\n\r\n".repeat(1_000);
        assert!(connection.request("PUT", "/v1/kv/<a>", &value).unwrap().is_true());
        assert!(connection.get("/v1/kv/%3Ca%3E?raw").unwrap().body == value);
        let found = connection.get("/v1/agent/services?filter=Service==\"web-shop\"").unwrap();
        assert!(found.status == 200 && found.text().contains("web-shop"), "{found}");
    }
}

#[test]
fn a_single_node_serves_https_without_any_command() {
    let cluster = Cluster::prepare(Options { nodes: 1, ..Options::static_peers() });
    let (node, https) = (&cluster.nodes[0], own_address());
    node.replace_in_config("[http]\n", &format!("[https]\nlisten = [\"{https}\"]\n[http]\n"));
    node.start();
    wait_until("the node has a certificate, although this client does not trust it", || {
        let mut command = Command::new(crate::support::ctl::konsulctl());
        let output = command.args(["--server", &format!("https://{https}"), "cluster", "status"]).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure(error.contains("UnknownIssuer"), error)
    });
}

#[test]
fn a_server_without_plain_http_serves_https_and_logs_a_refused_client() {
    let cluster = servers(1, 0);
    let server = &cluster.nodes[0];
    let https = own_address();
    let ca = cluster.dir.join("exported.pem");
    fs::write(&ca, konsulctl::run_ok(server, "ca export")).unwrap();
    let status = || {
        let mut command = Command::new(crate::support::ctl::konsulctl());
        command.args(["--server", &format!("https://{https}"), "cluster", "status", "--json"]);
        let output = command.env("KONSUL_CACERT", &ca).env("CONSUL_TLS_SERVER_NAME", "consul.service.consul").output();
        format!("{:?}", output.unwrap())
    };
    server.terminate();
    server.replace_in_config(&format!("listen = [\"{}\"]", server.http), "listen = []");
    server.replace_in_config("[http]\n", &format!("[https]\nlisten = [\"{https}\"]\n[http]\n"));
    server.start();
    wait_until("the server announces its port for HTTPS", || {
        let status = status();
        ensure(status.contains(&format!("\\\"https://{https}\\\"")) && status.contains("members"), status)
    });
    assert!(TcpStream::connect(server.http).is_err());
    server.terminate();
    server.replace_in_config("[https]\n", &format!("[https]\nclient_ca_file = {ca:?}\n"));
    server.start();
    wait_until("the refusal is logged", || {
        let status = status();
        ensure(server.log_text().contains("the TLS handshake of a client was refused"), status)
    });
}
