//! Clusters with agents, and the requests that tests send to them.

use super::http::Reply;
use super::net::Net;
use super::node::send_as;
use super::wait::{ensure, retry_on_eintr, wait_until};
use super::{Cluster, Node, Options, joined_cluster, konsulctl};
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use serde_json::{Value, json};
use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

/// Exit code of a removed host. A restart would not help.
pub(crate) const EXIT_REMOVED: Option<i32> = Some(3);
/// The port for DNS queries.
const DNS: u16 = 8600;
/// The address of the instance that the tests register.
pub(crate) const WEB: &str = "10.7.7.7";
/// The name of the service in DNS.
pub(crate) const NAME: &str = "web.service.consul.";

/// Starts a cluster of servers, and prepares hosts that are in no cluster yet and have a port for DNS.
pub(crate) fn servers(count: usize, hosts: usize) -> Cluster {
    servers_with(Options { nodes: count, spare: hosts, ..Options::default() })
}

fn servers_with(options: Options) -> Cluster {
    with_dns_on_spare_hosts(joined_cluster(options))
}

pub(crate) fn with_dns_on_spare_hosts(cluster: Cluster) -> Cluster {
    for host in &cluster.spare {
        let dns = SocketAddr::new(host.http.ip(), DNS);
        host.replace_in_config("[http]\n", &format!("[dns]\nlisten = [\"{dns}\"]\n[http]\n"));
    }
    cluster
}

/// Starts a cluster of servers, and hosts that join it as agents.
pub(crate) fn agents(count: usize, hosts: usize) -> Cluster {
    let cluster = servers(count, hosts);
    let token = token_of(&cluster.nodes[0]);
    cluster.spare.iter().for_each(|host| join(host, &token));
    cluster
}

/// Starts a cluster with these options, and one agent.
pub(crate) fn with_agent(options: Options) -> Cluster {
    let cluster = servers_with(Options { spare: 1, ..options });
    join(&cluster.spare[0], &token_of(&cluster.nodes[0]));
    cluster
}

pub(crate) fn token_of(server: &Node) -> String {
    konsulctl::run_ok(server, "cluster generate-token --role agent")
}

/// Starts a host, and lets it join by a request.
pub(crate) fn join(host: &Node, token: &str) {
    host.start();
    host.wait_joinable();
    expect_ok(&send_as(host, "", "POST /v1/cluster/join", &json!({ "token": token }).to_string()));
    wait_ready(host);
}

pub(crate) fn wait_ready(agent: &Node) {
    wait_until(&format!("{} is ready", agent.name), || {
        let (code, reasons) = agent.ready()?;
        ensure(code == 200, format!("{reasons:?}"))
    });
}

#[track_caller]
fn expect_ok(reply: &Reply) {
    assert_eq!(reply.status, 200, "{reply}");
}

pub(crate) fn register(host: &Node, service: &Value) {
    expect_ok(&send_as(host, "", "PUT /v1/agent/service/register", &service.to_string()));
}

/// Waits until a server lists this check of the host with this status.
pub(crate) fn wait_status(server: &Node, host: &Node, check: &str, status: &str) {
    wait_until(&format!("{check} of {} is {status}", host.name), || {
        let reply = server.get(&format!("/v1/health/node/{}", host.name)).map_err(|error| error.to_string())?;
        ensure(reply.status == 200, reply.to_string())?;
        let checks: Vec<Value> = reply.json();
        ensure(checks.iter().any(|row| row["CheckID"] == check && row["Status"] == status), reply.to_string())
    });
}

/// Returns the addresses with which a host answers a DNS query.
pub(crate) fn addresses(host: &Node, name: &str) -> Result<Vec<String>, String> {
    records(host, name, RecordType::A)
}

/// Returns the data of the records with which a host answers a DNS query.
pub(crate) fn records(host: &Node, name: &str, kind: RecordType) -> Result<Vec<String>, String> {
    let mut query = Message::new(4711, MessageType::Query, OpCode::Query);
    query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    let own = if host.netns.is_some() { Net::test_address() } else { host.http.ip() };
    let socket = UdpSocket::bind((own, 0)).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    socket.send_to(&query.to_vec().unwrap(), (host.http.ip(), DNS)).unwrap();
    let mut reply = [0; 512];
    let length = retry_on_eintr(|| socket.recv(&mut reply)).map_err(|error| error.to_string())?;
    let reply = Message::from_vec(&reply[..length]).unwrap();
    ensure(reply.metadata.response_code != ResponseCode::ServFail, "SERVFAIL")?;
    Ok(reply.answers.iter().map(|record| record.data.to_string()).collect())
}

pub(crate) fn wait_addresses(host: &Node, expected: &[&str]) {
    wait_until(&format!("{} answers {expected:?}", host.name), || {
        let found = addresses(host, NAME)?;
        ensure(found == expected, format!("{found:?}"))
    });
}

/// Lets a host join with the token in this file.
pub(crate) fn use_token_file(host: &Node, token: &str, file: &Path) {
    fs::write(file, token).unwrap();
    host.replace_in_config("[cluster]\n", &format!("[cluster]\njoin_token_file = {file:?}\n"));
}
