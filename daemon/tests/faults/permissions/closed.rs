//! Who may use each route of a new cluster, however it was formed.

use super::{Ids, SECRET, sample};
use crate::faults::forming;
use crate::support::cluster::Formation;
use crate::support::wait::ensure;
use crate::support::{Cluster, Http, Node, Options, Reply, agents, konsulctl, net, skip, wait_until};
use konsuld::http::ROUTES;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

/// Each line has a route, and its statuses for the clients of [`statuses`].
const TABLE: &str = include_str!("closed.txt");
/// The output of a check, which none of these clients may see.
const OUTPUT: &str = "fetched-password";
/// A narrow token: it has nothing to do with the sample requests.
const NARROW_TOKEN: &str = "acl token create --policy narrow";

fn options(nodes: usize, formation: Formation) -> Options {
    Options { nodes, formation, spare: 1, net: true, closed: true, ..Options::default() }
}

fn as_admin(node: &Node, line: &str, body: &Value) -> Value {
    let (method, path) = line.split_once(' ').unwrap();
    super::expect_ok(&node.admin_request(method, path, body.to_string().as_bytes()).unwrap())
}

fn also_listen_on_loopback(cluster: &Cluster) {
    for node in cluster.nodes.iter().chain(&cluster.spare) {
        node.replace_in_config("[http]\nlisten = [", "[http]\nlisten = [\"127.0.0.1:8500\", ");
    }
}

/// Sends a request from the host with this number to its own loopback port.
fn on_loopback(cluster: &Cluster, number: usize, token: &str, line: &str, body: &str) -> Reply {
    let send = || {
        cluster.net().enter(number);
        send((Ipv4Addr::LOCALHOST, 8500).into(), token, line, body)
    };
    std::thread::scope(|scope| scope.spawn(send).join().unwrap())
}

fn send(address: SocketAddr, token: &str, line: &str, body: &str) -> Reply {
    let (method, path) = line.split_once(' ').unwrap();
    // A client must not be able to keep an agent from marking it as remote.
    let more = format!("X-Consul-Token: {token}\r\nConnection: x-konsul-not-local\r\n");
    Http::new(address).without_sudo().request_with(method, path, &more, body.as_bytes()).unwrap()
}

/// Returns the statuses of a request: without a token on loopback of a server and of an agent, the same from another host, with a narrow
/// token from another host, and as root on an agent.
fn statuses(cluster: &Cluster, token: &str, line: &str, body: &str) -> String {
    let (server, agent) = (&cluster.nodes[0], &cluster.spare[0]);
    let remote = [(server, ""), (agent, ""), (server, token)].map(|(node, token)| send(node.http, token, line, body));
    for reply in remote.iter().filter(|reply| reply.status == 200 && !line.contains("authorize")) {
        assert!(!reply.text().contains(SECRET), "{line}: {reply}");
    }
    let local = [1, cluster.nodes.len() + 1].map(|number| on_loopback(cluster, number, "", line, body));
    let (method, path) = line.split_once(' ').unwrap();
    // Root may do this, and the host would be gone.
    let ends_host =
        ["/v1/agent/leave", "/v1/cluster/leave"].contains(&path) || path.contains("reboot") && method != "GET";
    let root = (!ends_host).then(|| agent.admin_request(method, path, body.as_bytes()).unwrap());
    let replies = local.iter().chain(&remote).chain(&root);
    let statuses = replies.map(|reply| {
        assert!(!reply.text().contains(OUTPUT) && !reply.text().contains("value-hush"), "{line}: {reply}");
        reply.status.to_string()
    });
    statuses.collect::<Vec<_>>().join(" ")
}

fn fill(server: &Node) -> Ids {
    as_admin(server, "PUT /v1/kv/hush/a", &json!("value-hush"));
    let check = json!({ "Name": "check-hush", "Status": "critical", "Output": OUTPUT, "ServiceID": "web-hush" });
    let host =
        json!({ "Node": "host-hush", "Address": "10.77.0.99", "Service": { "Service": "web-hush" }, "Check": check });
    as_admin(server, "PUT /v1/catalog/register", &host);
    let service = json!({ "Name": "web-hush", "ID": "hush", "Check": { "CheckID": "ttl-hush", "TTL": "1h" } });
    as_admin(server, "PUT /v1/agent/service/register", &service);
    as_admin(server, "PUT /v1/agent/check/update/ttl-hush", &json!({ "Status": "passing", "Output": OUTPUT }));
    let id = |line: &str, body: Value, name: &str| as_admin(server, line, &body)[name].as_str().unwrap().to_owned();
    Ids {
        session: id("PUT /v1/session/create", json!({ "Node": "host-hush", "Name": SECRET, "NodeChecks": [] }), "ID"),
        query: id("POST /v1/query", json!({ "Name": "query-hush", "Service": { "Service": "web-hush" } }), "ID"),
        accessor: id("PUT /v1/acl/token", json!({}), "AccessorID"),
    }
}

/// Lets the spare host join the started cluster as an agent, and compares every route with the table.
fn assert_table(cluster: &Cluster) {
    let server = &cluster.nodes[0];
    cluster.wait_healthy();
    agents::join(&cluster.spare[0], &agents::token_of(server));
    let ids = fill(server);
    as_admin(server, "PUT /v1/acl/policy", &json!({ "Name": "narrow", "Rules": "key \"own\" { policy = \"write\" }" }));
    let token = konsulctl::run_ok(server, NARROW_TOKEN);
    let rows = TABLE.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once(": "));
    let mut expected: BTreeMap<&str, &str> = rows.collect();
    let mut wrong = Vec::new();
    for route in ROUTES.iter() {
        let name = format!("{} {}", route.method.name(), route.template());
        let (line, body) = sample(route, &ids);
        let found = statuses(cluster, &token, &line, &body);
        if expected.remove(name.as_str()) != Some(found.as_str()) {
            wrong.push(format!("{name}: {found}"));
        }
    }
    assert!(
        wrong.is_empty() && expected.is_empty(),
        "not in closed.txt:\n{}\nno route: {expected:?}",
        wrong.join("\n")
    );

    let lookup = |token: &str| on_loopback(cluster, 1, token, "GET /v1/health/service/web-hush", "").text();
    assert!([lookup(""), lookup(&token)].iter().all(|text| text.contains("ttl-hush") && !text.contains(OUTPUT)));
    for number in [1, cluster.nodes.len() + 1] {
        let through_proxy = || {
            cluster.net().enter(number);
            let mut client = Http::new((Ipv4Addr::LOCALHOST, 8500).into()).without_sudo();
            client.request_with("GET", "/v1/catalog/services", "X-Forwarded-For: 192.0.2.1\r\n", b"").unwrap()
        };
        assert_eq!(std::thread::scope(|scope| scope.spawn(through_proxy).join().unwrap()).status, 403);
    }
    let application = konsulctl::run_ok(server, "acl token create --service web-hush");
    assert!(lookup(&application).contains(OUTPUT));
    let probe = json!({ "Name": "web-hush", "ID": "probe", "Check": { "TCP": "localhost:8500", "Interval": "1s" } });
    assert_eq!(send(server.http, &application, "PUT /v1/agent/service/register", &probe.to_string()).status, 200);
    wait_until("the check of another host is refused", || {
        let text = lookup(&application);
        ensure(text.contains("may not probe loopback"), text)
    });
}

#[test]
fn a_cluster_from_init_is_closed() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::prepare(options(1, Formation::InitAndJoin));
    also_listen_on_loopback(&cluster);
    cluster.init_and_join();
    assert_table(&cluster);
}

#[test]
fn a_cluster_from_a_bootstrap_token_is_closed() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = forming::prepare(options(3, Formation::InitAndJoin));
    cluster.spare[0].remove_credential("join-token");
    also_listen_on_loopback(&cluster);
    cluster.nodes.iter().for_each(Node::start);
    assert_table(&cluster);
}

#[test]
fn a_cluster_from_a_list_of_peers_is_closed() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::prepare(options(2, Formation::StaticPeers));
    let agent = &cluster.spare[0];
    let config = std::fs::read_to_string(&agent.config).unwrap();
    agent.replace_in_config(config.lines().find(|line| line.starts_with("peers = ")).unwrap(), "");
    also_listen_on_loopback(&cluster);
    cluster.nodes.iter().for_each(Node::start);
    assert_table(&cluster);
}

#[test]
fn the_cluster_of_a_bare_daemon_is_closed() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::prepare(options(1, Formation::InitAndJoin));
    cluster.nodes[0].replace_in_config("form = \"init\"\n", "");
    also_listen_on_loopback(&cluster);
    cluster.nodes[0].start();
    assert_table(&cluster);
}
