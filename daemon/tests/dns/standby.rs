//! A node beside a Consul that is in charge.

use crate::dns::recording::{DnsTransport, query};
use crate::dns::server::{Server, ask};
use crate::wire::client::{self, Request};
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::rdata::opt::EdnsOption;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpStream, UdpSocket};

fn with_secret(name: &str, secret: &str) -> Vec<u8> {
    let mut message = Message::from_vec(&query(name, "SOA", Some(512))).unwrap();
    message.edns.as_mut().unwrap().options_mut().insert(EdnsOption::Unknown(65_001, secret.into()));
    message.to_vec().unwrap()
}

/// Returns whether HTTP, DNS over UDP and DNS over TCP serve a client with this secret.
fn served(server: &Server, secret: &str) -> [bool; 3] {
    let headers = [("X-Konsul-Comparison".to_owned(), secret.to_owned())].into();
    let request =
        Request { method: "GET".to_owned(), path: "/v1/catalog/nodes".to_owned(), headers, ..Request::default() };
    let query = with_secret("consul", secret);
    let mut stream = TcpStream::connect(server.dns).unwrap();
    stream.write_all(&[&u16::try_from(query.len()).unwrap().to_be_bytes(), &query[..]].concat()).unwrap();
    [
        client::send(server.http, &request).unwrap().status == 200,
        !Message::from_vec(&ask(server.dns, &query, DnsTransport::Udp)).unwrap().answers.is_empty(),
        stream.read(&mut [0]).unwrap() > 0,
    ]
}

#[test]
fn standby_serves_only_the_migration_comparison_while_consul_runs() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name| dir.path().join(name);
    fs::write(file("konsul-serves"), "").unwrap();
    fs::write(file("consul-is-replaced"), "1").unwrap();
    let recursor = UdpSocket::bind("127.0.0.1:0").unwrap();
    let recursors = format!("dns.recursors={}", recursor.local_addr().unwrap());
    let server = Server::start_with(&[&recursors], &[("KONSULD_STANDBY_UNLESS", &file("konsul-serves"))]);
    assert_eq!(served(&server, "none"), [true; 3]);
    fs::remove_file(file("konsul-serves")).unwrap();
    assert_eq!(served(&server, "none"), [false, true, true]);
    fs::remove_file(file("consul-is-replaced")).unwrap();
    assert_eq!(served(&server, "none"), [false; 3]);
    let foreign = Message::from_vec(&ask(server.dns, &query("other.test", "A", None), DnsTransport::Udp)).unwrap();
    assert_eq!(foreign.metadata.response_code, ResponseCode::Refused);

    fs::write(file("comparison-http.secret"), "first").unwrap();
    fs::write(file("comparison-dns.secret"), "second").unwrap();
    assert_eq!(served(&server, "first"), [true, false, false]);
    assert_eq!(served(&server, "second"), [false, true, true]);
    assert_eq!(served(&server, "t"), [false; 3]);
    fs::write(file("comparison-http.secret"), "").unwrap();
    fs::remove_file(file("comparison-dns.secret")).unwrap();
    assert_eq!(served(&server, "second"), [false; 3]);
}
