//! Sockets that the service manager passes to the daemon.

use crate::support::own_address;
use crate::support::wait::retry_on_eintr;
use crate::support::{Http, net, skip};
use crate::systemd::launch::{Manager, Service, listener, status};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

#[test]
fn passed_sockets_are_matched_by_name_and_override_the_configured_addresses() {
    let manager = Manager::new();
    let ((first, a), (second, b), (rpc, _)) = (listener(), listener(), listener());
    let configured = own_address();
    let dns = UdpSocket::bind("127.0.0.1:0").unwrap();
    let (kept, address) = (dns.try_clone().unwrap(), dns.local_addr().unwrap());
    let resolver = UdpSocket::bind("127.0.0.1:0").unwrap();
    resolver.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    // A query for the name server of the zone `consul`.
    let ask = || resolver.send_to(b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\x06consul\0\0\x06\0\x01", address).unwrap();
    let result = || {
        let mut reply = [0; 512];
        retry_on_eintr(|| resolver.recv(&mut reply)).expect("each query is answered");
        reply[3] & 0xf
    };
    ask();
    let sockets = vec![("dns", dns.into()), ("http", first.into()), ("rpc", rpc.into()), ("http", second.into())];
    let mut daemon =
        manager.start(Service { args: manager.single_node_args(configured), sockets, ..Service::default() });
    manager.messages_until(|message| message == "READY=1");
    for address in [a, b] {
        let status = status(address);
        let listening: Vec<(&str, String, &str)> = status
            .node
            .listening
            .iter()
            .map(|l| (l.name.as_str(), l.address.clone(), l.held_by.as_str()))
            .filter(|(name, ..)| *name == "http")
            .collect();
        let held = "service manager";
        assert_eq!(listening, [("http", a.to_string(), held), ("http", b.to_string(), held)]);
    }
    assert!(TcpStream::connect(configured).is_err(), "the configured address is not bound");
    let log = daemon.log_text();
    assert!(log.contains("the units take precedence"), "{log}");
    assert_eq!(result(), 2, "a node that has no state yet says so at once");
    daemon.stop();
    // No process runs at this moment.
    ask();
    let sockets = vec![("dns", kept.into())];
    let mut daemon =
        manager.start(Service { args: manager.single_node_args(configured), sockets, ..Service::default() });
    assert_eq!(result(), 0, "a query that waited in the socket is answered");
    daemon.stop();
}

#[test]
fn without_passed_sockets_the_daemon_binds_its_own() {
    let manager = Manager::new();
    let configured = own_address();
    let mut daemon = manager.start(Service { args: manager.single_node_args(configured), ..Service::default() });
    manager.messages_until(|message| message == "READY=1");
    let listening = status(configured).node.listening;
    assert!(listening.iter().any(|l| l.name == "http" && l.held_by == "konsuld"), "{listening:?}");
    daemon.stop();
}

#[test]
fn clients_connect_by_ipv4_and_ipv6_where_both_wildcards_are_configured() {
    let Ok(six) = TcpListener::bind("[::1]:0") else { return skip("this host has no IPv6") };
    let port = six.local_addr().unwrap().port();
    drop(six);
    let manager = Manager::new();
    let mut args = manager.single_node_args(SocketAddr::from(([0, 0, 0, 0], port)));
    args.extend(["--http".to_owned(), format!("[::]:{port}")]);
    let mut daemon = manager.start(Service { args, ..Service::default() });
    manager.messages_until(|message| message == "READY=1");
    for address in [format!("127.0.0.1:{port}"), format!("[::1]:{port}")] {
        status(address.parse().unwrap());
    }
    daemon.stop();
}

#[test]
fn a_host_without_an_ipv4_address_is_reached_although_its_socket_unit_listens_on_0_0_0_0() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let manager = Manager::new();
    let (http, address) = listener();
    let rpc = TcpListener::bind("0.0.0.0:0").unwrap();
    let port = rpc.local_addr().unwrap().port();
    let mut args = manager.single_node_args(own_address());
    args.extend(["--rpc".to_owned(), format!("0.0.0.0:{port}"), "--set".to_owned(), "cluster.form=init".to_owned()]);
    let sockets = vec![("http", http.into()), ("rpc", rpc.into())];
    let only_address = Some("2001:db8::1/128");
    let mut daemon = manager.start(Service { args, sockets, only_address, ..Service::default() });
    manager.messages_until(|message| message == "READY=1");
    let formed = Http::new(address).request("POST", "/v1/cluster/init", b"").unwrap();
    assert_eq!(formed.status, 200, "{formed}");
    let status = status(address);
    assert_eq!(status.members[0].rpc, format!("[2001:db8::1]:{port}"));
    let open = status.node.listening.iter().any(|l| l.name == "rpc" && l.address == format!("[::]:{port}"));
    assert!(open, "{:?}", status.node.listening);
    daemon.stop();
}

#[test]
fn a_passed_socket_with_an_unknown_name_or_wrong_type_fails_startup_with_a_reason() {
    let manager = Manager::new();
    let udp = || UdpSocket::bind("127.0.0.1:0").unwrap().into();
    for (name, socket, reason) in [
        ("konsul-http.socket", listener().0.into(), "set FileDescriptorName= in its unit"),
        ("http", udp(), "is a UDP socket, but has to be a listening TCP socket"),
    ] {
        let args = manager.single_node_args(own_address());
        let mut daemon = manager.start(Service { args, sockets: vec![(name, socket)], ..Service::default() });
        assert_eq!(daemon.wait_exit().code(), Some(1));
        assert!(daemon.log_text().contains(reason), "{}", daemon.log_text());
    }
}

/// Sends one request on a new connection, and returns the response.
fn send(address: SocketAddr, head: &str) -> String {
    let mut stream = TcpStream::connect(address).expect("nothing is refused");
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream.write_all(head.as_bytes()).unwrap();
    let mut reply = String::new();
    stream.read_to_string(&mut reply).expect("nothing is reset");
    reply
}

/// systemd keeps the socket open, so clients that connect during a restart wait. The node answers their reads and writes after it has
/// become a member again.
#[test]
fn a_restart_fails_no_request() {
    let manager = Manager::new();
    let (held, address) = listener();
    let start = || {
        let sockets = vec![("http", held.try_clone().unwrap().into())];
        let daemon = manager.start(Service { args: manager.single_node_args(address), sockets, ..Service::default() });
        manager.messages_until(|message| message == "READY=1");
        daemon
    };
    let mut daemon = start();
    assert!(Http::new(address).put("b", "", b"1").unwrap().is_true());
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let client = |request: &'static str| {
            let over = &over;
            move || {
                let mut answered = 0;
                while !over.load(Ordering::Relaxed) {
                    let reply = send(address, &format!("{request}Host: a\r\nConnection: close\r\n\r\n"));
                    assert!(reply.starts_with("HTTP/1.1 200"), "{request:?}: {reply:?}");
                    answered += 1;
                }
                answered
            }
        };
        let requests = [
            "GET /health/live HTTP/1.1\r\n",
            "PUT /v1/kv/a HTTP/1.1\r\nContent-Length: 0\r\n",
            "GET /v1/kv/b HTTP/1.1\r\n",
            "GET /v1/kv/b?consistent HTTP/1.1\r\n",
            "GET /v1/kv/b?stale HTTP/1.1\r\n",
        ];
        let clients: Vec<_> = requests.into_iter().map(|request| scope.spawn(client(request))).collect();
        for _ in 0..3 {
            daemon.stop();
            daemon = start();
        }
        over.store(true, Ordering::Relaxed);
        let answered: u32 = clients.into_iter().map(|client| client.join().unwrap()).sum();
        println!("{answered} requests over three restarts");
        assert!(answered > 3);
    });
    let reply = Http::new(address).get("/health/ready").unwrap();
    assert_eq!(reply.status, 200, "{reply}");
    daemon.stop();
}
