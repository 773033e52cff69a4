//! Names outside of the domain, on servers and agents.

use crate::support::agents::{join, register, servers, token_of, wait_ready};
use crate::support::wait::{ensure, retry_on_eintr};
use crate::support::{Cluster, Node, own_address, wait_until};
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use konsul_api::problems::Problems;
use serde_json::json;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

const REPLY_TIMEOUT: Option<Duration> = Some(Duration::from_secs(30));
const FOREIGN: &str = "db.service.test.";

fn dns(host: &Node) -> SocketAddr {
    SocketAddr::new(host.http.ip(), 8600)
}

/// Restarts the only server with these lines in the section `dns`.
fn configure(cluster: &Cluster, lines: &str) {
    let server = &cluster.nodes[0];
    server.terminate();
    server.replace_in_config("[http]\n", &format!("[dns]\nlisten = [\"{}\"]\n{lines}\n[http]\n", dns(server)));
    server.start();
    wait_ready(server);
}

fn query(name: &str) -> Vec<u8> {
    let mut query = Message::new(4711, MessageType::Query, OpCode::Query);
    query.metadata.recursion_desired = true;
    let kind = if name.ends_with(".arpa.") { RecordType::PTR } else { RecordType::A };
    query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind)).to_vec().unwrap()
}

fn over_udp(client: &str, host: &Node, names: &[&str]) -> Vec<Message> {
    let socket = UdpSocket::bind((client, 0)).unwrap();
    socket.set_read_timeout(REPLY_TIMEOUT).unwrap();
    for name in names {
        socket.send_to(&query(name), dns(host)).unwrap();
    }
    let receive = |_| {
        let mut reply = [0; 512];
        let length = retry_on_eintr(|| socket.recv(&mut reply)).unwrap();
        Message::from_vec(&reply[..length]).unwrap()
    };
    names.iter().map(receive).collect()
}

fn over_tcp(host: &Node, names: &[&str]) -> Vec<Message> {
    let mut stream = TcpStream::connect(dns(host)).unwrap();
    stream.set_read_timeout(REPLY_TIMEOUT).unwrap();
    for query in names.iter().map(|name| query(name)) {
        stream.write_all(&[&u16::try_from(query.len()).unwrap().to_be_bytes(), &query[..]].concat()).unwrap();
    }
    let receive = |_| {
        let mut length = [0; 2];
        stream.read_exact(&mut length).unwrap();
        let mut reply = vec![0; usize::from(u16::from_be_bytes(length))];
        stream.read_exact(&mut reply).unwrap();
        Message::from_vec(&reply).unwrap()
    };
    names.iter().map(receive).collect()
}

fn wait_answers(host: &Node, name: &str, expected: &[&str]) {
    wait_until(&format!("{} answers {expected:?}", host.name), || {
        let replies = [over_udp("127.0.0.1", host, &[name]), over_tcp(host, &[name])].concat();
        let is_right = |reply: &Message| {
            let found: Vec<_> = reply.answers.iter().map(|record| record.data.to_string()).collect();
            found == expected && reply.metadata.recursion_available && reply.metadata.id == 4711
        };
        ensure(replies.iter().all(is_right), format!("{replies:?}"))
    });
}

#[test]
fn external_names_are_resolved_by_the_first_working_recursor_and_only_for_allowed_clients() {
    // Another cluster with another domain is the recursor.
    let other = servers(1, 0);
    configure(&other, "domain = \"test\"\nreverse = true");
    register(&other.nodes[0], &json!({ "Name": "db", "Address": "10.1.1.1" }));
    for n in 0..80 {
        register(&other.nodes[0], &json!({ "ID": n.to_string(), "Name": "many", "Address": format!("10.2.2.{n}") }));
    }
    let recursors = [own_address(), dns(&other.nodes[0])].map(|address| address.to_string());
    let lines = format!("recursors = {recursors:?}\nrecursor_clients = [\"127.0.0.1\"]\nreverse = true");
    let cluster = servers(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    configure(&cluster, &lines);
    agent.replace_in_config("[dns]\n", &format!("[dns]\n{lines}\n"));
    join(agent, &token_of(server));
    register(server, &json!({ "Name": "alias", "Address": "db.service.test" }));
    register(server, &json!({ "Name": "web", "Address": "10.3.3.3" }));
    for host in [server, agent] {
        wait_answers(host, FOREIGN, &["10.1.1.1"]);
        wait_answers(host, "alias.service.consul.", &[FOREIGN, "10.1.1.1"]);
        wait_answers(host, "1.1.1.10.in-addr.arpa.", &["db.service.dc1.test."]);
        wait_answers(host, "3.3.3.10.in-addr.arpa.", &["web.service.dc1.consul."]);
        assert_eq!(over_tcp(host, &["absent.service.test."])[0].metadata.response_code, ResponseCode::NXDomain);
        let many = &over_udp("127.0.0.1", host, &["many.service.test."])[0];
        assert!(many.metadata.truncation && many.answers.len() == 29, "{many:?}");
        assert_eq!(over_tcp(host, &["many.service.test."])[0].answers.len(), 80);
        let stranger = over_udp("127.0.0.2", host, &[FOREIGN])[0].metadata;
        assert!(stranger.response_code == ResponseCode::Refused && !stranger.recursion_available);
    }
    server.kill9();
    wait_answers(agent, "0a040404.addr.test.", &["10.4.4.4"]);
}

#[test]
fn a_recursor_loop_ends_with_servfail_and_delays_no_query_for_the_consul_domain() {
    let cluster = servers(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    configure(&cluster, &format!("recursors = [\"{}\"]", dns(agent)));
    agent.replace_in_config("[dns]\n", &format!("[dns]\nrecursors = [\"{}\"]\n", dns(server)));
    join(agent, &token_of(server));
    let own = "0a040404.addr.consul.";
    wait_answers(server, own, &["10.4.4.4"]);
    for replies in [over_udp("127.0.0.1", server, &["a.test.", own]), over_tcp(server, &["b.test.", own])] {
        let codes: Vec<_> = replies.iter().map(|reply| reply.metadata.response_code).collect();
        assert_eq!(codes, [ResponseCode::NoError, ResponseCode::ServFail]);
    }
    let failed = server.metric("konsul_dns_queries_total", "recursor_failed").unwrap();
    assert!((2.0..=12.0).contains(&failed), "{failed} queries");
    server.wait_log(&["no recursor answered", &dns(agent).to_string()]);
}

#[test]
fn a_recursor_that_does_not_reply_is_named_and_skipped_until_it_replies_again() {
    // The recursors differ in the address of the same service.
    let recursors = ["10.1.1.1", "10.2.2.2"].map(|address| {
        let other = servers(1, 0);
        configure(&other, "domain = \"test\"");
        register(&other.nodes[0], &json!({ "Name": "db", "Address": address }));
        other
    });
    let [first, second] = recursors.each_ref().map(|other| &other.nodes[0]);
    let cluster = servers(1, 0);
    let host = &cluster.nodes[0];
    configure(&cluster, &format!("recursors = {:?}", [first, second].map(|other| dns(other).to_string())));
    let wait_down_count = |expected: f64| {
        wait_until(&format!("{expected} recursors are down"), || {
            over_udp("127.0.0.1", host, &[FOREIGN]);
            let count = host.metric("konsul_dns_recursors_down", "")?;
            ensure(count.total_cmp(&expected).is_eq(), count.to_string())
        });
    };
    first.kill9();
    let silent = UdpSocket::bind(dns(first)).unwrap();
    wait_down_count(1.0);
    host.wait_log(&["a recursor does not reply", &dns(first).to_string()]);
    let Problems { headline, problems, .. } = host.get("/v1/cluster/problems").unwrap().json();
    assert_eq!(headline, format!("{} has a failing DNS recursor", host.name));
    assert!(problems[0].explanation.cause.contains(&dns(first).to_string()), "{problems:?}");
    silent.set_nonblocking(true).unwrap();
    let mut attempt = 0;
    wait_until("a lookup skips the first recursor", || {
        attempt += 1;
        let name = format!("absent{attempt}.service.test.");
        let code = over_udp("127.0.0.1", host, &[&name])[0].metadata.response_code;
        let mut bytes = [0; 512];
        let received = std::iter::from_fn(|| silent.recv(&mut bytes).ok().map(|length| bytes[..length].to_vec()));
        let asked: Vec<_> =
            received.map(|query| Message::from_vec(&query).unwrap().queries[0].name().to_ascii()).collect();
        ensure(code == ResponseCode::NXDomain && !asked.contains(&name), format!("{code}, {asked:?}"))
    });
    drop(silent);
    first.start();
    wait_down_count(0.0);
    wait_answers(host, FOREIGN, &["10.1.1.1"]);
}

#[test]
fn a_recursor_that_only_refuses_is_named_until_it_answers_a_client() {
    let other = servers(1, 0);
    configure(&other, "domain = \"test\"");
    let cluster = servers(1, 0);
    let host = &cluster.nodes[0];
    configure(&cluster, &format!("recursors = [\"{}\"]", dns(&other.nodes[0])));
    let wait_headline = |name: &str, expected: &str| {
        wait_until(expected, || {
            over_udp("127.0.0.1", host, &[name]);
            let Problems { headline, .. } = host.get("/v1/cluster/problems").unwrap().json();
            ensure(headline.ends_with(expected), headline)
        });
    };
    wait_headline("refused.example.", "has no working DNS recursor");
    wait_headline(FOREIGN, "Everything works");
}
