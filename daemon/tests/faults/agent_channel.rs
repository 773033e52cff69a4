//! All requests of an agent share one connection: many blocking queries, slow clients, and servers that stop or have another version.

use crate::faults::agent_reads::wait_blocking_queries;
use crate::support::agents::{
    WEB, agents, join, register, token_of, wait_addresses, wait_ready, wait_status, with_dns_on_spare_hosts,
};
use crate::support::node::own_binary;
use crate::support::wait::ensure;
use crate::support::{Cluster, Http, Node, Options, konsulctl, send_as, wait_until};
use serde_json::{Value, json};
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

const WATCHERS: u32 = 150;
const WATCH_TIMEOUT: Duration = Duration::from_secs(120);

fn send_request(host: &Node, line: &str, headers: &str) -> TcpStream {
    let mut client = TcpStream::connect(host.http).unwrap();
    client.set_read_timeout(Some(WATCH_TIMEOUT)).unwrap();
    client.write_all(format!("{line} HTTP/1.1\r\nHost: x\r\n{headers}\r\n").as_bytes()).unwrap();
    client
}

fn status(mut client: &TcpStream) -> String {
    let mut line = [0; 12];
    client.read_exact(&mut line).unwrap();
    String::from_utf8_lossy(&line[9..]).into_owned()
}

fn start_watchers(host: &Node, count: u32, mode: &str) -> Vec<TcpStream> {
    (0..count).map(|n| send_request(host, &format!("GET /v1/kv/job{n}?index=1000000&wait=10m{mode}"), "")).collect()
}

fn open_files(host: &Node) -> usize {
    fs::read_dir(format!("/proc/{}/fd", host.process_id())).unwrap().count()
}

fn server_of_watchers(cluster: &Cluster) -> &Node {
    wait_until("all queries wait on one server", || {
        let has_all = |server: &&Node| server.metric("konsul_blocking_queries", "") == Ok(f64::from(WATCHERS));
        cluster.running().find(has_all).ok_or_else(|| "on none".to_owned())
    })
}

/// Lets clients of the agent wait for a new key during `meanwhile`. None may get an error, and all must get the key.
fn while_watched(cluster: &Cluster, key: &str, meanwhile: impl FnOnce()) {
    // They begin with a blocking query, because the agent would queue so many other reads, and refuse them on a slow machine.
    let missing = cluster.spare[0].get(&format!("/v1/kv/{key}")).unwrap();
    assert_eq!(missing.status, 404, "{missing}");
    let watchers = (0..WATCHERS).map(|n| {
        let mut reply = missing.clone();
        // Each query differs from the others by its `wait`.
        let (mut client, path) =
            (Http::with_timeout(cluster.spare[0].http, WATCH_TIMEOUT), format!("/v1/kv/{key}?wait={}s", 300 + n));
        thread::spawn(move || {
            while reply.status == 404 {
                reply = client.get(&format!("{path}&index={}", reply.header("X-Consul-Index").unwrap())).unwrap();
            }
            assert_eq!(reply.status, 200, "{reply}");
        })
    });
    let watchers: Vec<_> = watchers.collect();
    server_of_watchers(cluster);
    meanwhile();
    server_of_watchers(cluster);
    assert!(cluster.spare[0].client().put(key, "", b"new").unwrap().is_true());
    watchers.into_iter().for_each(|watcher| watcher.join().unwrap());
}

fn rolling_restart(cluster: &Cluster, program: &Path) {
    for server in &cluster.nodes {
        server.terminate();
        server.install(program);
        server.start();
        cluster.wait_healthy();
    }
}

fn wait_few_connections(cluster: &Cluster) {
    wait_until("the queries share a connection", || {
        let files = open_files(server_of_watchers(cluster));
        ensure(files < WATCHERS as usize, format!("{files} open files"))
    });
}

#[test]
fn blocking_queries_share_a_connection_and_none_fails_while_servers_restart_or_are_killed() {
    let cluster = agents(3, 1);
    while_watched(&cluster, "key", || {
        wait_few_connections(&cluster);
        rolling_restart(&cluster, &own_binary());
        server_of_watchers(&cluster).kill9();
        wait_few_connections(&cluster);
    });
}

#[test]
fn clients_that_stop_reading_or_sending_affect_no_other_client() {
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    let value = vec![b'x'; 500_000];
    (0..30).for_each(|n| assert!(agent.client().put(&format!("big/{n}"), "", &value).unwrap().is_true()));
    let session: Value = send_as(agent, "", "PUT /v1/session/create", r#"{"TTL":"10m","Checks":[]}"#).json();
    let _watchers = start_watchers(agent, 3, "");
    wait_blocking_queries(server, 3);
    // Together, they hold more than the library's default window of a connection.
    let readers = [(); 12].map(|()| send_request(agent, "GET /v1/kv/big?recurse", ""));
    assert!(readers.iter().all(|reader| status(reader) == "200"));
    let upload = |_| send_request(agent, "PUT /v1/kv/never", "User-Agent: stuck\r\nContent-Length: 70000\r\n");
    let uploads: Vec<_> = (0..130).map(upload).collect();
    let others_are_served = || {
        let renewal = format!("PUT /v1/session/renew/{}", session["ID"].as_str().unwrap());
        assert_eq!(status(&send_request(agent, &renewal, "User-Agent: stuck\r\n")), "200");
        assert!(agent.client().put("a", "", &value).unwrap().is_true());
        assert!(agent.get("/v1/kv/a?raw").unwrap().body == value);
    };
    others_are_served();
    drop((readers, uploads));
    assert_eq!(agent.client().put("a", "", &vec![0; 2 << 20]).unwrap().status, 413);
    assert_eq!(status(&send_request(agent, "GET /v1/kv/never", &format!("Cookie: {}\r\n", "~".repeat(60_000)))), "404");
    others_are_served();
    // A change of the connection would have ended them.
    wait_blocking_queries(server, 3);
}

#[test]
fn no_blocking_query_delays_a_stop_even_if_the_other_side_is_paused() {
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    for (stopped, paused, expected) in
        [(agent, None, Some("503")), (agent, Some(server), Some("503")), (server, Some(agent), None)]
    {
        wait_blocking_queries(server, 0);
        let clients = ["", "&consistent"].map(|mode| start_watchers(agent, 2, mode));
        wait_blocking_queries(server, 4);
        paused.into_iter().for_each(Node::pause);
        let began = Instant::now();
        stopped.terminate();
        println!("{} stopped in {:?}", stopped.name, began.elapsed());
        assert!(!stopped.log_text().contains("within the grace period"), "{}", stopped.name);
        if let Some(expected) = expected {
            assert!(clients.iter().flatten().map(status).all(|status| status == expected));
        }
        paused.into_iter().for_each(Node::resume);
        stopped.start();
        wait_ready(agent);
    }
}

#[test]
fn writes_that_were_sent_to_a_paused_agent_succeed() {
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    wait_status(server, agent, "serfHealth", "passing");
    agent.pause();
    wait_status(server, agent, "serfHealth", "critical");
    let writes = [(); 20].map(|()| send_request(agent, "PUT /v1/kv/a", ""));
    agent.resume();
    assert_eq!(writes.each_ref().map(status), ["200"; 20]);
}

#[test]
#[ignore = "needs PREVIOUS_KONSULD, the konsuld of the version before; scripts/test upgrade builds it"]
fn agents_of_both_versions_serve_while_their_servers_are_rolled_back_and_upgraded() {
    let before = PathBuf::from(std::env::var_os("PREVIOUS_KONSULD").expect("PREVIOUS_KONSULD names a program"));
    // A cluster that this version forms has a cluster version that the previous one does not support.
    let options = Options { nodes: 3, spare: 1, ..Options::default() };
    let cluster = with_dns_on_spare_hosts(konsulctl::joined_cluster_of(&before, options));
    rolling_restart(&cluster, &own_binary());
    let agent = &cluster.spare[0];
    join(agent, &token_of(&cluster.nodes[0]));
    let is_discovered = |address: &str| {
        register(agent, &json!({ "Name": "web", "Address": address }));
        wait_addresses(agent, &[address]);
    };
    while_watched(&cluster, "back", || rolling_restart(&cluster, &before));
    is_discovered(WEB);
    while_watched(&cluster, "forward", || {
        rolling_restart(&cluster, &own_binary());
        wait_few_connections(&cluster);
    });
    agent.terminate();
    agent.install(&before);
    agent.start();
    wait_ready(agent);
    while_watched(&cluster, "old", || is_discovered("10.7.7.8"));
}
