//! Signals, limits and the user of the process.

use crate::support::cluster::Formation;
use crate::support::{Cluster, Options, konsulctl, skip, wait_until};
use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process, prlimit};
use std::io::Write as _;
use std::net::TcpStream;

#[test]
fn blocking_queries_cannot_exhaust_the_file_descriptors_that_the_log_needs() {
    let cluster = Cluster::with(Options { nodes: 1, http: "connections_per_client_max = 0", ..Options::default() });
    let node = &cluster.nodes[0];
    let pid = Pid::from_raw(node.process_id().try_into().unwrap());
    prlimit(pid, Resource::Nofile, Rlimit { current: Some(256), maximum: Some(256) }).unwrap();
    let watch = |_| {
        let mut stream = TcpStream::connect(node.http).unwrap();
        // The node may have refused the connection already.
        drop(stream.write_all(b"GET /v1/kv/quiet?index=1&wait=5m HTTP/1.1\r\nHost: localhost\r\n\r\n"));
        stream
    };
    let watchers: Vec<TcpStream> = (0..300).map(watch).collect();
    // Several new segments, through the admin socket.
    for _ in 0..30 {
        konsulctl::run_ok(node, &format!("kv put large {}", "x".repeat(100_000)));
    }
    konsulctl::run_ok(node, "cluster snapshot");
    drop(watchers);
    wait_until("the node serves again", || node.status());
    assert!(!node.log_text().contains("Too many open files"));
}

#[test]
fn a_node_that_is_about_to_restart_itself_stops_on_sigterm() {
    let formation = Formation::Custom("form = \"init\"".to_owned());
    let cluster = Cluster::prepare(Options { nodes: 2, formation, ..Options::default() });
    for node in &cluster.nodes {
        node.start();
        node.wait_joinable();
        konsulctl::form(node);
    }
    let node = &cluster.nodes[1];
    let token = konsulctl::run_ok(&cluster.nodes[0], "cluster generate-token");
    // The restart waits for this request, whose body never comes.
    let mut unfinished = TcpStream::connect(node.http).unwrap();
    unfinished.write_all(b"PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100000\r\n\r\n").unwrap();
    let body = serde_json::json!({ "token": token.trim() }).to_string();
    let reply = node.client().request("POST", "/v1/cluster/join", body.as_bytes()).unwrap();
    assert!(reply.status < 300, "{reply}");
    node.wait_log(&["this node restarts to join a cluster"]);
    kill_process(Pid::from_raw(node.process_id().try_into().unwrap()).unwrap(), Signal::TERM).unwrap();
    node.wait_log(&["stopping; a second signal"]);
    drop(unfinished);
    assert!(node.wait_exit().success());
}

#[test]
fn the_data_directory_of_another_user_is_refused_and_stays_as_it_is() {
    if !rustix::process::geteuid().is_root() {
        return skip("only root can give a directory to another user");
    }
    let cluster = Cluster::prepare(Options { nodes: 1, ..Options::default() });
    let node = &cluster.nodes[0];
    std::fs::create_dir(&node.data_dir).unwrap();
    std::os::unix::fs::chown(&node.data_dir, Some(65534), None).unwrap();
    node.start();
    assert_eq!(node.wait_exit().code(), Some(2));
    node.wait_log(&["belongs to user 65534, but this process runs as user 0"]);
    assert_eq!(std::fs::read_dir(&node.data_dir).unwrap().count(), 0);
}
