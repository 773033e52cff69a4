//! Writes that wait while the daemon, its leader or its server is away.

use crate::support::agents::{agents, join, token_of, wait_ready, with_agent};
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, Timing, joined_cluster, konsulctl, net, own_address, skip, wait_until};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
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
    connect_to(host.http)
}

fn connect_to(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    rustix::net::sockopt::set_socket_send_buffer_size(&stream, 4 * LARGE_BYTES).unwrap();
    stream
}

fn connect_as_admin(host: &Node) -> UnixStream {
    UnixStream::connect(host.data_dir.join("admin.sock")).unwrap()
}

fn half_closed(stream: TcpStream) -> TcpStream {
    stream.shutdown(Shutdown::Write).unwrap();
    stream
}

type TlsStream = StreamOwned<ClientConnection, TcpStream>;

/// The HTTPS port of a server.
struct TlsPort {
    address: SocketAddr,
    config: Arc<ClientConfig>,
}

impl TlsPort {
    fn open(cluster: &Cluster, server: &Node) -> TlsPort {
        let address = own_address();
        server.replace_in_config("[http]\n", &format!("[https]\nlisten = [\"{address}\"]\n[http]\n"));
        server.terminate();
        server.start();
        cluster.wait_healthy();
        let exported = konsulctl::run_ok(server, "ca export");
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(exported.as_bytes()).map(Result::unwrap));
        let config = ClientConfig::builder_with_provider(konsul_replication::tls::crypto_provider());
        let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        TlsPort { address, config: Arc::new(config.with_no_client_auth()) }
    }

    /// Returns a connection that has completed a write.
    fn connect(&self) -> TlsStream {
        let session = ClientConnection::new(self.config.clone(), "localhost".try_into().unwrap()).unwrap();
        let mut stream = send(StreamOwned::new(session, connect_to(self.address)), &put("kept/key", 1));
        assert_served(&mut stream);
        stream
    }
}

/// Ends the input as Python's asyncio does, which keeps TCP open.
fn with_close_notify(mut stream: TlsStream) -> TlsStream {
    stream.conn.send_close_notify();
    stream.flush().unwrap();
    stream
}

#[track_caller]
fn assert_status(stream: &mut dyn Read, expected: &[u16]) {
    let mut start = [0; 12];
    stream.read_exact(&mut start).unwrap();
    let start = String::from_utf8_lossy(&start);
    assert!(expected.iter().any(|status| start == format!("HTTP/1.1 {status}")), "{start}");
}

fn wait_no_leader(host: &Node) {
    wait_until("no leader is known", || {
        let leader = host.get("/v1/status/leader").map_err(|error| error.to_string())?;
        ensure(leader.text().trim() == "\"\"", leader.to_string())
    });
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
fn a_write_that_has_waited_in_the_kernel_is_started_only_if_its_input_is_open() {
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
        }
        let [mut small, mut large] =
            [1, LARGE_BYTES].map(|bytes| half_closed(send(connect(host), &put("gone/half-closed", bytes))));
        waiting.push(Box::new(send(connect(host), &chunked_put("waits/chunked"))));
        let mut half_closed_admin = send(admin(), &put("waits/admin", 1));
        half_closed_admin.shutdown(Shutdown::Write).unwrap();
        std::thread::sleep(ABSENCE);
        host.resume();
        waiting.iter_mut().for_each(|stream| assert_served(stream));
        assert_status(&mut small, &[503]);
        // A Unix socket does not show that it has waited. A busy agent may still give up after it has forwarded the write.
        assert_status(&mut half_closed_admin, &[200, 504]);
        // An agent has begun to forward a large body, so it does not know the outcome.
        assert_status(&mut large, &[503, 504]);
        assert_nothing_was_started(host, server);
    }
}

#[test]
fn close_notify_ends_the_input_of_a_write_that_has_waited() {
    let cluster = joined_cluster(Options { nodes: 3, raft: LONG_HOLD, ..Options::default() });
    let port = TlsPort::open(&cluster, &cluster.nodes[0]);
    let server = &cluster.nodes[0];
    if cluster.leader() == 0 {
        konsulctl::run_ok(server, "cluster transfer-leadership");
    }
    // The second body is larger than what TLS reads ahead.
    let requests =
        [put("gone/small", 1), put("gone/medium", 30 << 10), put("gone/large", LARGE_BYTES), DELETE_TREE.to_vec()];
    let connect_all = || requests.iter().map(|request| (port.connect(), request)).collect::<Vec<_>>();

    let connections = connect_all();
    let open = port.connect();
    server.pause();
    let mut gone: Vec<_> =
        connections.into_iter().map(|(stream, request)| with_close_notify(send(stream, request))).collect();
    let mut open = send(open, &put("waits/open", 1));
    std::thread::sleep(ABSENCE);
    server.resume();
    gone.iter_mut().for_each(|stream| assert_status(stream, &[503]));
    assert_served(&mut open);

    let connections = connect_all();
    cluster.nodes[1..].iter().for_each(Node::kill9);
    wait_no_leader(server);
    let gone: Vec<_> = connections.into_iter().map(|(stream, request)| send(stream, request)).collect();
    let mut open = send(open, &put("waits/open", 1));
    std::thread::sleep(ABSENCE);
    gone.into_iter().for_each(|stream| assert_status(&mut with_close_notify(stream), &[500]));
    cluster.nodes[1..].iter().for_each(Node::start);
    assert_served(&mut open);
    assert_nothing_was_started(server, server);
}

#[test]
fn a_host_that_does_not_hear_the_cluster_forwards_no_write() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let options = Options { nodes: 3, spare: 1, net: true, timing: Timing::Lan, raft: LONG_HOLD, ..Options::default() };
    let cluster = joined_cluster(options);
    let agent = &cluster.spare[0];
    join(agent, &token_of(&cluster.nodes[0]));
    let follower = cluster.followers()[0];
    // The network counts its hosts from 1.
    for (host, number) in [(agent, 4), (&cluster.nodes[follower], follower + 1)] {
        wait_ready(host);
        assert_served(&mut send(connect(host), &put("kept/key", 1)));
        let others = (1..=4).filter(|other| *other != number);
        cluster.net().cut(&others.flat_map(|other| [(number, other), (other, number)]).collect::<Vec<_>>());
        // The cut ends before TCP or a heartbeat closes the connection, which would then deliver what it holds.
        std::thread::sleep(ABSENCE);
        let gone = [&put("gone/small", 1), DELETE_TREE].map(|request| half_closed(send(connect(host), request)));
        let mut waiting = send(connect(host), &put("waits/open", 1));
        gone.into_iter().for_each(|mut stream| assert_status(&mut stream, &[500]));
        cluster.net().heal();
        assert_served(&mut waiting);
        assert_nothing_was_started(host, host);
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
        wait_no_leader(host);
        for request in [&put("gone/small", 1), &put("gone/large", LARGE_BYTES), DELETE_TREE] {
            gone.push(Box::new(send(connect(host), request)));
        }
        // An agent has forwarded the write, so it does not know the outcome.
        let refusal = if host.name == server.name { 500 } else { 504 };
        assert_status(&mut half_closed(send(connect(host), &put("gone/half-closed", 1))), &[refusal]);
        let mut admin = send(connect_as_admin(host), &put("gone/half-closed", 1));
        admin.shutdown(Shutdown::Write).unwrap();
        assert_status(&mut admin, &[refusal]);
        gone.push(Box::new(send(connect_as_admin(host), &put("gone/admin", 1))));
        waiting.push(send(connect(host), &put("waits/open", 1)));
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
    assert_status(&mut half_closed(send(connect(agent), &put("gone/half-closed", 1))), &[500]);
    std::thread::sleep(ABSENCE);
    drop(gone);
    std::thread::sleep(2 * ABSENCE);
    server.start();
    assert_served(&mut waiting);
    assert_nothing_was_started(server, server);
}
