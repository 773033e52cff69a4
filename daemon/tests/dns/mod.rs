//! DNS over real sockets: the answers of Consul 1.8.7, changes, limits and restarts.

mod recording;
mod server;
mod standby;

use hickory_proto::op::{Message, ResponseCode};
use recording::{DnsTransport, differences, line, many_instances, query, registrations};
use serde_json::json;
use server::{NAME, Server, ask};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

#[test]
fn recorded_queries_are_answered_as_consul_answered_them() {
    let server = Server::start(&["dns.reverse=true"]);
    registrations().iter().for_each(|registration| server.register(registration));
    let wrong = differences(NAME, |query, over| ask(server.dns, query, over));
    assert!(wrong.is_empty(), "{} answers differ:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn an_answer_changes_with_its_service_and_with_nothing_else() {
    let server = Server::start(&[]);
    let answers = |name: &str| {
        let reply = ask(server.dns, &query(name, "A", None), DnsTransport::Udp);
        let reply = Message::from_vec(&reply).unwrap();
        let mut lines: Vec<String> = reply.answers.iter().map(line).collect();
        lines.sort();
        lines
    };
    let web = |node: &str, address: &str, status: &str| {
        server.register(&json!({
            "Node": node, "Address": address, "Service": { "ID": "web", "Service": "web", "Port": 80 },
            "Checks": [{ "CheckID": "up", "Name": "up", "Status": status, "ServiceID": "web" }],
        }));
    };
    // Answers change soon after the catalog, but not immediately.
    let becomes = |name: &str, expected: &[&str]| {
        server.wait_until(&format!("answered {expected:?} for {name}"), || answers(name) == expected);
    };
    becomes("web.service.consul", &[]);
    web("w1", "10.0.0.1", "passing");
    becomes("web.service.consul", &["web.service.consul. 0 A 10.0.0.1"]);
    web("w2", "10.0.0.2", "passing");
    becomes("web.service.consul", &["web.service.consul. 0 A 10.0.0.1", "web.service.consul. 0 A 10.0.0.2"]);
    web("w1", "10.0.0.1", "critical");
    becomes("web.service.consul", &["web.service.consul. 0 A 10.0.0.2"]);
    // The address of the host changes.
    web("w2", "10.0.0.3", "passing");
    becomes("WEB.service.consul", &["WEB.service.consul. 0 A 10.0.0.3"]);
    becomes("w2.node.consul", &["w2.node.consul. 0 A 10.0.0.3"]);
    let reverse =
        Message::from_vec(&ask(server.dns, &query("3.0.0.10.in-addr.arpa", "PTR", None), DnsTransport::Udp)).unwrap();
    assert_eq!(reverse.metadata.response_code, ResponseCode::Refused, "reverse lookups are for other servers");
    server.put("/v1/catalog/deregister", &json!({ "Node": "w2" }));
    becomes("web.service.consul", &[]);
    becomes("w2.node.consul", &[]);
}

#[test]
fn a_network_over_the_udp_rate_limit_is_directed_to_tcp() {
    let limits = ["dns.rate_per_network=1", "dns.rate_burst=20", "dns.rate_exempt="];
    let server = Server::start(&limits);
    many_instances("m", 2).for_each(|registration| server.register(&registration));
    let query = query("m.service.consul", "A", None);
    let replies: Vec<Message> =
        (0..30).map(|_| Message::from_vec(&ask(server.dns, &query, DnsTransport::Udp)).unwrap()).collect();
    let whole = replies.iter().filter(|reply| reply.answers.len() == 2).count();
    // The start of the test used some of the limit.
    assert!((5..30).contains(&whole), "{whole} whole replies");
    let last = replies.last().unwrap();
    assert!(last.metadata.truncation && last.answers.is_empty());
    assert_eq!(Message::from_vec(&ask(server.dns, &query, DnsTransport::Tcp)).unwrap().answers.len(), 2);
}

#[test]
fn a_tcp_connection_serves_several_queries_and_a_connection_over_the_limit_is_closed() {
    let server = Server::start(&["dns.tcp_connections_per_client_max=2"]);
    let converse = |stream: &mut TcpStream| {
        let query = query("consul", "SOA", None);
        let mut message = u16::try_from(query.len()).unwrap().to_be_bytes().to_vec();
        message.extend(&query);
        // Two queries are sent at once.
        stream.write_all(&message.repeat(2)).unwrap();
        for _ in 0..2 {
            let mut length = [0; 2];
            stream.read_exact(&mut length).unwrap();
            let mut reply = vec![0; usize::from(u16::from_be_bytes(length))];
            stream.read_exact(&mut reply).unwrap();
            assert_eq!(Message::from_vec(&reply).unwrap().metadata.response_code, ResponseCode::NoError);
        }
    };
    let connect = || {
        let stream = TcpStream::connect(server.dns).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        stream
    };
    let mut open = [connect(), connect()];
    open.iter_mut().for_each(converse);
    assert!(matches!(connect().read(&mut [0]), Ok(0) | Err(_)), "the third connection is closed");
    open.iter_mut().for_each(converse);
}

#[test]
fn a_node_without_a_cluster_refuses_queries_at_once() {
    let server = Server::start_without_cluster();
    let reply =
        Message::from_vec(&ask(server.dns, &query("web.service.consul", "A", None), DnsTransport::Udp)).unwrap();
    assert_eq!(reply.metadata.response_code, ResponseCode::ServFail);
    let foreign = Message::from_vec(&ask(server.dns, &query("example.com", "A", None), DnsTransport::Udp)).unwrap();
    assert_eq!(foreign.metadata.response_code, ResponseCode::Refused);
}
