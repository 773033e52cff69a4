//! Writes that wait while the daemon, its leader or its server is away.

use crate::support::agents::{agents, wait_ready, with_agent};
use crate::support::wait::ensure;
use crate::support::{Node, Options, wait_until};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// Longer than the age from which a request counts as having waited.
const ABSENCE: Duration = Duration::from_secs(1);
/// More than the kernel of the daemon's host accepts without the daemon.
const LARGE_BYTES: usize = 400 << 10;
/// A write waits for as long as a test needs.
const LONG_HOLD: &str = "hold = \"60s\"\npropose_timeout = \"60s\"";
const DELETE_TREE: &[u8] = b"DELETE /v1/kv/kept/?recurse HTTP/1.1\r\nHost: localhost\r\n\r\n";

fn put(key: &str, bytes: usize) -> Vec<u8> {
    format!("PUT /v1/kv/{key} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {bytes}\r\n\r\n{}", "v".repeat(bytes))
        .into()
}

fn chunked_put(key: &str) -> Vec<u8> {
    let head = format!("PUT /v1/kv/{key} HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked");
    format!("{head}\r\n\r\n{LARGE_BYTES:x}\r\n{}\r\n0\r\n\r\n", "v".repeat(LARGE_BYTES)).into()
}

fn send<S: Write>(mut stream: S, request: &[u8]) -> S {
    stream.write_all(request).unwrap();
    stream
}

fn connect(host: &Node) -> TcpStream {
    let stream = TcpStream::connect(host.http).unwrap();
    rustix::net::sockopt::set_socket_send_buffer_size(&stream, 4 * LARGE_BYTES).unwrap();
    // Urgent data then spoils the response. curl takes it for an error, too.
    rustix::net::sockopt::set_socket_oobinline(&stream, true).unwrap();
    stream
}

fn connect_as_admin(host: &Node) -> UnixStream {
    UnixStream::connect(host.data_dir.join("admin.sock")).unwrap()
}

fn half_closed(stream: TcpStream) -> TcpStream {
    rustix::net::sockopt::set_socket_oobinline(&stream, false).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    stream
}

fn assert_served(stream: &mut dyn Read) {
    let mut response = Vec::new();
    while !response.ends_with(b"true") && !response.ends_with(b"true\n") {
        let mut piece = [0; 1024];
        let length = stream.read(&mut piece).unwrap();
        assert!(length > 0, "{}", String::from_utf8_lossy(&response));
        response.extend_from_slice(&piece[..length]);
    }
    assert!(response.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(&response));
}

/// Restarts the host first, because a stop completes all requests that have begun.
#[track_caller]
fn assert_nothing_was_started(host: &Node, server: &Node) {
    host.terminate();
    host.start();
    wait_ready(host);
    let gone = server.get("/v1/kv/gone/?keys").unwrap();
    assert_eq!(gone.status, 404, "{}: {gone}", host.name);
    assert_eq!(server.get("/v1/kv/kept/key").unwrap().status, 200, "{}", host.name);
}

#[test]
fn a_write_is_started_only_if_its_client_still_waits() {
    let cluster = agents(1, 1);
    let server = &cluster.nodes[0];
    for host in [&cluster.spare[0], server] {
        let admin = || connect_as_admin(host);
        let mut kept_alive = send(connect(host), &put("kept/key", 1));
        assert_served(&mut kept_alive);
        host.pause();
        drop(send(kept_alive, &put("gone/kept-alive", 1)));
        drop(send(connect(host), &put("gone/small", 1)));
        drop(send(connect(host), &put("gone/large", LARGE_BYTES)));
        drop(send(connect(host), &chunked_put("gone/chunked")));
        drop(send(connect(host), DELETE_TREE));
        drop(send(admin(), &put("gone/admin", 1)));
        let mut waiting: Vec<Box<dyn Read>> = vec![Box::new(send(admin(), &put("waits/admin", 1)))];
        for bytes in [1, LARGE_BYTES] {
            waiting.push(Box::new(send(connect(host), &put("waits/open", bytes))));
            waiting.push(Box::new(half_closed(send(connect(host), &put("waits/half-closed", bytes)))));
        }
        waiting.push(Box::new(send(connect(host), &chunked_put("waits/chunked"))));
        let half_closed_admin = send(admin(), &put("waits/admin", 1));
        half_closed_admin.shutdown(Shutdown::Write).unwrap();
        waiting.push(Box::new(half_closed_admin));
        std::thread::sleep(ABSENCE);
        host.resume();
        waiting.iter_mut().for_each(|stream| assert_served(stream));
        assert_nothing_was_started(host, server);
    }
}

#[test]
fn a_write_that_is_given_up_during_an_election_is_not_started() {
    let cluster = with_agent(Options { nodes: 3, raft: LONG_HOLD, ..Options::default() });
    let server = &cluster.nodes[cluster.followers()[0]];
    let hosts = [server, &cluster.spare[0]];
    assert_served(&mut send(connect(server), &put("kept/key", 1)));
    let others = || cluster.nodes.iter().filter(|node| node.name != server.name);
    others().for_each(Node::kill9);
    let mut gone: Vec<Box<dyn Read>> = Vec::new();
    let mut waiting = Vec::new();
    for host in hosts {
        wait_until("no leader is known", || {
            let leader = host.get("/v1/status/leader").map_err(|error| error.to_string())?;
            ensure(leader.text().trim() == "\"\"", leader.to_string())
        });
        for request in [&put("gone/small", 1), &put("gone/large", LARGE_BYTES), DELETE_TREE] {
            gone.push(Box::new(send(connect(host), request)));
        }
        gone.push(Box::new(half_closed(send(connect(host), &put("gone/half-closed", 1)))));
        gone.push(Box::new(send(connect_as_admin(host), &put("gone/admin", 1))));
        waiting.push(send(connect(host), &put("waits/open", 1)));
        waiting.push(half_closed(send(connect(host), &put("waits/half-closed", 1))));
    }
    std::thread::sleep(ABSENCE);
    drop(gone);
    std::thread::sleep(2 * ABSENCE);
    others().for_each(Node::start);
    waiting.iter_mut().for_each(|stream| assert_served(stream));
    cluster.wait_healthy();
    assert_nothing_was_started(server, server);
}

#[test]
fn a_frozen_server_does_not_start_the_writes_that_clients_of_an_agent_have_given_up() {
    let cluster = agents(1, 1);
    let server = &cluster.nodes[0];
    let agent = &cluster.spare[0];
    let service = r#"{"Name": "gone"}"#;
    let head = "PUT /v1/agent/service/register HTTP/1.1\r\nHost: localhost";
    let register = format!("{head}\r\nContent-Length: {}\r\n\r\n{service}", service.len()).into_bytes();
    // Large writes fill the server's socket, so the resets wait on the agent. After the long absence, the agent has closed its channel.
    for (absence, large_writes) in [(ABSENCE, 0), (ABSENCE, 3), (10 * ABSENCE, 0), (10 * ABSENCE, 3)] {
        wait_ready(agent);
        assert_served(&mut send(connect(agent), &put("kept/key", 1)));
        server.pause();
        let mut requests = vec![put("gone/small", 1), DELETE_TREE.to_vec(), register.clone()];
        requests.extend(vec![put("gone/large", LARGE_BYTES); large_writes]);
        let gone: Vec<_> = requests.iter().map(|request| send(connect(agent), request)).collect();
        std::thread::sleep(ABSENCE / 2);
        drop(gone);
        std::thread::sleep(absence);
        server.resume();
        // A server that stops reads no further requests.
        std::thread::sleep(ABSENCE);
        assert_nothing_was_started(server, server);
    }
    assert_eq!(server.get("/v1/catalog/service/gone").unwrap().text().trim(), "[]");
}

#[test]
fn a_write_that_is_given_up_while_an_agent_has_no_server_is_not_sent() {
    let cluster = with_agent(Options { nodes: 1, raft: LONG_HOLD, ..Options::default() });
    let server = &cluster.nodes[0];
    let agent = &cluster.spare[0];
    assert_served(&mut send(connect(agent), &put("kept/key", 1)));
    server.terminate();
    let gone = [1, LARGE_BYTES].map(|bytes| send(connect(agent), &put(&format!("gone/{bytes}"), bytes)));
    let mut waiting = send(connect(agent), &put("waits/large", LARGE_BYTES));
    std::thread::sleep(ABSENCE);
    drop(gone);
    std::thread::sleep(2 * ABSENCE);
    server.start();
    assert_served(&mut waiting);
    assert_nothing_was_started(server, server);
}
