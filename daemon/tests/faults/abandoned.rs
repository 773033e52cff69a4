//! Requests that wait in the kernel while the daemon is away.

use crate::support::Node;
use crate::support::agents::agents;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// Longer than the age from which a request counts as having waited.
const ABSENCE: Duration = Duration::from_secs(1);
/// More than the kernel of the daemon's host accepts without the daemon.
const LARGE_BYTES: usize = 400 << 10;

fn put(key: &str, bytes: usize) -> Vec<u8> {
    format!("PUT /v1/kv/{key} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {bytes}\r\n\r\n{}", "v".repeat(bytes))
        .into()
}

fn send<S: Write>(mut stream: S, request: &[u8]) -> S {
    stream.write_all(request).unwrap();
    stream
}

fn connect(host: &Node) -> TcpStream {
    let stream = TcpStream::connect(host.http).unwrap();
    rustix::net::sockopt::set_socket_send_buffer_size(&stream, 4 * LARGE_BYTES).unwrap();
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

#[test]
fn a_write_is_started_only_if_its_client_still_waits() {
    let cluster = agents(1, 1);
    let server = &cluster.nodes[0];
    for host in [&cluster.spare[0], server] {
        let admin = || UnixStream::connect(host.data_dir.join("admin.sock")).unwrap();
        let mut kept_alive = send(connect(host), &put("kept/key", 1));
        assert_served(&mut kept_alive);
        host.pause();
        drop(send(kept_alive, &put("gone/kept-alive", 1)));
        drop(send(connect(host), &put("gone/small", 1)));
        drop(send(connect(host), &put("gone/large", LARGE_BYTES)));
        drop(send(connect(host), b"DELETE /v1/kv/kept/?recurse HTTP/1.1\r\nHost: localhost\r\n\r\n"));
        drop(send(admin(), &put("gone/admin", 1)));
        let mut waiting: Vec<Box<dyn Read>> = vec![Box::new(send(admin(), &put("waits/admin", 1)))];
        for bytes in [1, LARGE_BYTES] {
            waiting.push(Box::new(send(connect(host), &put("waits/open", bytes))));
            let half_closed = send(connect(host), &put("waits/half-closed", bytes));
            half_closed.shutdown(Shutdown::Write).unwrap();
            waiting.push(Box::new(half_closed));
        }
        let half_closed = send(admin(), &put("waits/admin", 1));
        half_closed.shutdown(Shutdown::Write).unwrap();
        waiting.push(Box::new(half_closed));
        std::thread::sleep(ABSENCE);
        host.resume();
        waiting.iter_mut().for_each(|stream| assert_served(stream));
        // A stop completes all requests that have begun.
        host.terminate();
        host.start();
        crate::support::agents::wait_ready(host);
        let gone = server.get("/v1/kv/gone/?keys").unwrap();
        assert_eq!(gone.status, 404, "{}: {gone}", host.name);
        assert_eq!(server.get("/v1/kv/kept/key").unwrap().status, 200, "{}", host.name);
    }
}
