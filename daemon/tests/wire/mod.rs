//! Replays recorded requests to a Consul 1.8.7 server against konsuld, and compares status, headers, bodies and waiting times.
//!
//! `fixtures/*.json` are the unchanged recordings. `exceptions.rs` lists the steps that this server does not support yet or answers
//! differently on purpose, each with its reason. No other step is skipped.

mod access;
pub(crate) mod client;
mod exceptions;
mod ids;
mod matching;
mod newer;
mod parameters;
mod replay;
mod unrecorded;

use crate::support::Cluster;
use client::Address;
use exceptions::Exception;
use replay::Replay;
use serde_json::Value;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// One server replays all areas. It starts empty, and the areas are in the order of the recording.
const AREAS: [(&str, &str); 7] = [
    ("agent", include_str!("fixtures/agent.json")),
    ("blocking", include_str!("fixtures/blocking.json")),
    ("catalog", include_str!("fixtures/catalog.json")),
    ("kv", include_str!("fixtures/kv.json")),
    ("session", include_str!("fixtures/session.json")),
    ("status", include_str!("fixtures/status.json")),
    ("txn", include_str!("fixtures/txn.json")),
];

/// An election takes a second, and longer on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A running node, killed when dropped.
struct Node {
    process: Child,
    address: Address,
    _data: tempfile::TempDir,
}

impl Node {
    /// Starts a cluster of one node.
    fn start() -> Node {
        Node::start_with(&[])
    }

    /// Starts a cluster of one with these settings.
    fn start_with(settings: &[&str]) -> Node {
        let data = tempfile::tempdir().expect("make a temporary directory");
        let address = Address(crate::support::own_address());
        let mut command = command(data.path(), address.0);
        for setting in settings {
            command.args(["--set", setting]);
        }
        let process = command.spawn().expect("start konsuld");
        let node = Node { process, address, _data: data };
        node.wait_until_ready();
        node
    }

    fn wait_until_ready(&self) {
        let end = Instant::now() + START_TIMEOUT;
        while !client::get(self.address, "/health/ready").is_ok_and(|response| response.status == 200) {
            assert!(Instant::now() < end, "konsuld is not ready after {START_TIMEOUT:?}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Err(error) = self.process.kill().and_then(|()| self.process.wait()) {
            eprintln!("konsuld was not stopped: {error}");
        }
    }
}

/// Returns the command that starts a cluster of one node.
fn command(data: &std::path::Path, http: SocketAddr) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_konsuld"));
    command.arg("--data-dir").arg(data).arg("--http").arg(http.to_string()).arg("--node-name").arg("wire");
    command.args(["--set", "agent.script_checks=all", "--set", "cluster.open=true"]).stdout(Stdio::null());
    command
}

#[test]
fn responses_to_recorded_requests_match_consul() {
    // The tests can run against any other server of this API, to compare its responses.
    let given = std::env::var("KONSUL_WIRE_SERVER").ok();
    let given = given.map(|address| Address(address.parse().expect("KONSUL_WIRE_SERVER is an IP:PORT")));
    let node = given.is_none().then(Node::start);
    let address = given.or_else(|| node.as_ref().map(|node| node.address)).expect("one of both");
    // The recorded checks connect to port 1 of this host. Here they use a port that this test holds, and that refuses connections.
    let closed = tokio::net::TcpSocket::new_v4().expect("make a socket");
    closed.bind((Ipv4Addr::LOCALHOST, 0).into()).expect("bind a free port");
    let server = closed.local_addr().expect("a bound socket has an address").to_string();
    let aimed = |text: &str| {
        ["/", "\""]
            .iter()
            .fold(text.to_owned(), |text, end| text.replace(&format!("127.0.0.1:1{end}"), &format!("{server}{end}")))
    };
    let requested: usize = AREAS.iter().map(|(area, text)| assert_responses(address, area, &aimed(text))).sum();
    assert!(requested > 150, "only {requested} steps were asked");
}

#[test]
fn kv_responses_of_a_follower_match_consul() {
    let cluster = Cluster::start(3);
    // Only one follower is tested. The recording expects keys that were never locked, and a lock index survives the deletion of its key.
    for at in cluster.followers().into_iter().take(1) {
        // The recording begins with an empty store. The keys that it leaves behind are deleted.
        let address = Address(cluster.nodes[at].http);
        let requested =
            assert_responses(address, "kv", AREAS.iter().find(|(area, _)| *area == "kv").expect("an area").1);
        assert!(requested > 80, "only {requested} steps were asked");
        let everything = client::Request {
            method: "DELETE".to_owned(),
            path: "/v1/kv/?recurse".to_owned(),
            ..client::Request::default()
        };
        let deleted = client::send(address, &everything).expect("a node that runs answers");
        assert_eq!((deleted.status, deleted.body.as_slice()), (200, &b"true"[..]));
    }
    cluster.assert_digests_equal();
}

/// Replays every step of an area that is not skipped, and returns the number of these steps.
fn assert_responses(address: Address, area: &str, text: &str) -> usize {
    let recording: Value = serde_json::from_str(text).expect("a recording is JSON");
    let mut replay = Replay::discover(address);
    let (mut failures, mut requested) = (Vec::new(), 0);
    for step in recording["steps"].as_array().expect("a recording has steps") {
        let id = step["id"].as_str().unwrap_or_default();
        if let Some(Exception::Skipped { .. }) = exceptions::of(id) {
            continue;
        }
        requested += usize::from(!id.is_empty());
        failures.extend(replay.step(step));
    }
    assert!(failures.is_empty(), "{} of {requested} steps of {area} differ:\n{}", failures.len(), failures.join("\n"));
    requested
}

#[test]
fn every_exception_refers_to_a_recorded_step_and_has_a_reason() {
    let recorded: Vec<String> = AREAS
        .iter()
        .flat_map(|(_, text)| {
            let recording: Value = serde_json::from_str(text).expect("a recording is JSON");
            recording["steps"].as_array().expect("a recording has steps").clone()
        })
        .filter_map(|step| step["id"].as_str().map(str::to_owned))
        .collect();
    for (first, last, exception) in exceptions::ALL {
        assert!(recorded.iter().any(|id| id == first) && recorded.iter().any(|id| id == last), "{first}..{last}");
        let (Exception::Skipped { why } | Exception::Status { why, .. }) = exception;
        assert!(!why.is_empty(), "{first}");
    }
}
