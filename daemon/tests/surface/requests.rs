//! Unusual requests of real clients: each one gets a response, and every key can be addressed. Web pages of other origins cannot use the
//! API.

use crate::support::wait::retry_on_eintr;
use crate::support::{Cluster, Node, Options, wait_until};
use crate::surface::client::{self, Address, RawResponse, Request};
use crate::surface::three_voters;
use konsul_api::operator::RaftConfiguration;
use std::io::{BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

/// Longer than any response takes.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

fn single_node(http: &'static str) -> Cluster {
    Cluster::with(Options { nodes: 1, http, ..Options::default() })
}

fn send_request(node: &Node, method: &str, path: &str, body: Option<&[u8]>) -> RawResponse {
    let (method, path, body) = (method.to_owned(), path.to_owned(), body.map(<[u8]>::to_vec));
    client::send(Address(node.http), &Request { method, path, body, ..Request::default() }).unwrap()
}

fn escaped(key: &[u8]) -> String {
    key.iter().map(|byte| format!("%{byte:02X}")).collect()
}

#[test]
fn every_key_can_be_written_read_and_deleted_by_its_name() {
    let cluster = single_node("");
    let node = &cluster.nodes[0];
    let clean = ["routes/v9", "etc/motd", "down"];
    for key in clean {
        assert_eq!(send_request(node, "PUT", &format!("/v1/kv/{key}"), Some(b"clean")).body, b"true");
    }
    let names: [&[u8]; 8] = [
        b"routes//v9",
        b"/etc/motd",
        b"up/../down",
        b"..",
        b"a/.",
        "non\u{a0}breaking".as_bytes(),
        b"line\nbreak",
        b"\xff",
    ];
    for name in names {
        let path = format!("/v1/kv/{}?literal", escaped(name));
        assert_eq!(send_request(node, "PUT", &path, Some(name)).body, b"true", "{path}");
        assert_eq!(send_request(node, "GET", &format!("{path}&raw"), None).body, name, "{path}");
        assert_eq!(send_request(node, "GET", &format!("{path}&recurse&keys"), None).status, 200, "{path}");
        assert_eq!(send_request(node, "DELETE", &path, None).body, b"true", "{path}");
        assert_eq!(send_request(node, "GET", &path, None).status, 404, "{path}");
    }
    // The literal path with its slashes works too. Without the parameter, the path is cleaned as in Consul.
    assert_eq!(send_request(node, "PUT", "/v1/kv/routes//v9?literal", Some(b"v")).body, b"true");
    let moved = send_request(node, "GET", "/v1/kv/routes%2F%2Fv9?raw", None);
    assert_eq!((moved.status, moved.header("Location")), (301, Some("/v1/kv/routes/v9?raw")));
    let left = send_request(node, "GET", "/v1/kv/?keys", None).body;
    assert_eq!(String::from_utf8(left).unwrap(), r#"["down","etc/motd","routes//v9","routes/v9"]"#);
}

/// Opens a connection and sends this text.
fn send(node: &Node, text: &str) -> BufReader<TcpStream> {
    let mut stream = TcpStream::connect(node.http).unwrap();
    stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
    stream.write_all(text.as_bytes()).unwrap();
    BufReader::new(stream)
}

/// Returns the response to a request after which the client closed its sending side.
fn half_closed(node: &Node, text: &str) -> RawResponse {
    let mut stream = send(node, text);
    stream.get_ref().shutdown(Shutdown::Write).unwrap();
    let response = client::receive(&mut stream, false).unwrap();
    assert_eq!(retry_on_eintr(|| stream.read(&mut [0])).unwrap(), 0, "the server closes the connection, too");
    response
}

fn put(key: &str, value: &str) -> String {
    format!("PUT /v1/kv/{key} HTTP/1.1\r\nHost: n\r\nContent-Length: {}\r\n\r\n{value}", value.len())
}

fn get(path: &str) -> String {
    format!("GET /v1/kv/{path} HTTP/1.1\r\nHost: n\r\n\r\n")
}

#[test]
fn every_request_gets_a_response_whatever_the_client_sends_after_it() {
    let cluster = single_node("");
    let node = &cluster.nodes[0];
    // Old clients send a line break after the body.
    let mut stream = send(node, &format!("{}\r\n", put("a", "1")));
    assert_eq!(client::receive(&mut stream, false).unwrap().body, b"true");
    // The rest of the next request arrives after the first response.
    let next = get("a?raw");
    let (first, rest) = next.split_at(9);
    stream.get_mut().write_all(format!("{}{first}", put("a", "2")).as_bytes()).unwrap();
    assert_eq!(client::receive(&mut stream, false).unwrap().body, b"true");
    stream.get_mut().write_all(rest.as_bytes()).unwrap();
    assert_eq!(client::receive(&mut stream, false).unwrap().body, b"2");
    // `nc -N` closes its sending side immediately.
    assert_eq!(half_closed(node, &put("a", "3")).body, b"true");
    assert_eq!(half_closed(node, &get("a?raw")).body, b"3");
    assert_eq!(half_closed(node, &get("a?raw&index=1")).body, b"3");
    // A blocking query that would wait for minutes ends when the client closes its side, with and without the HTTP library.
    for waiting in [get("a?index=1000000"), format!("{}{}", put("a", "4"), get("a?index=1000000"))] {
        let mut stream = send(node, &waiting);
        stream.get_ref().shutdown(Shutdown::Write).unwrap();
        if waiting.starts_with("PUT") {
            assert_eq!(client::receive(&mut stream, false).unwrap().body, b"true");
        }
        let ended = client::receive(&mut stream, false).unwrap();
        assert!(ended.status == 400 && String::from_utf8_lossy(&ended.body).contains("without `index`"), "{ended:?}");
    }
    // Invalid requests and too long heads are answered too, even if the client sends everything before it reads.
    let long = format!("GET /v1/kv/a HTTP/1.1\r\nHost: n\r\nX-Long: {}\r\n\r\n", "v".repeat(4 << 20));
    for (text, status) in [("nonsense\r\n\r\n", 400), (long.as_str(), 431)] {
        assert_eq!(client::receive(&mut send(node, text), false).unwrap().status, status);
    }
}

#[test]
fn the_error_for_an_oversized_value_names_the_limit_and_its_setting_even_after_a_full_upload() {
    let cluster = single_node("value_bytes_max = \"100KiB\"\n");
    let node = &cluster.nodes[0];
    let value = "v".repeat(8 << 20);
    let chunked = format!(
        "PUT /v1/kv/a HTTP/1.1\r\nHost: n\r\nTransfer-Encoding: chunked\r\n\r\n{:x}\r\n{value}\r\n0\r\n\r\n",
        value.len()
    );
    for request in [put("a", &value), chunked] {
        let refused = client::receive(&mut send(node, &request), false).unwrap();
        let text = String::from_utf8(refused.body).unwrap();
        assert!(
            refused.status == 413 && text.contains("102400 bytes") && text.contains("`http.value_bytes_max`"),
            "{text}"
        );
    }
    assert_eq!(send_request(node, "GET", "/v1/kv/a", None).status, 404);
}

#[test]
fn a_connection_stays_usable_after_a_refusal_unless_the_response_says_connection_close() {
    let cluster = single_node("");
    let node = &cluster.nodes[0];
    // Refused before the body is read, because it needs the admin socket.
    let head = |bytes: usize| format!("PUT /v1/acl/policy HTTP/1.1\r\nHost: n\r\nContent-Length: {bytes}\r\n\r\n");
    let mut stream = send(node, &head(2));
    // The body comes in a packet of its own.
    std::thread::sleep(Duration::from_millis(50));
    stream.get_mut().write_all(b"{}").unwrap();
    let refused = client::receive(&mut stream, false).unwrap();
    assert_eq!((refused.status, refused.header("Connection")), (403, None), "{refused:?}");
    stream.get_mut().write_all(get("absent").as_bytes()).unwrap();
    assert_eq!(client::receive(&mut stream, false).unwrap().status, 404);
    // The body is too large to be discarded, or never comes.
    for bytes in [1 << 20, 2] {
        let refused = client::receive(&mut send(node, &head(bytes)), false).unwrap();
        assert_eq!((refused.status, refused.header("Connection")), (403, Some("close")), "{refused:?}");
    }
}

#[test]
fn a_wildcard_allows_every_host_name_but_no_other_origin() {
    let cluster = single_node("allowed_hosts = [\"*\"]\n");
    for (origin, status) in [("proxy.example", 200), ("other.example", 403)] {
        let headers = format!("Host: proxy.example\r\nOrigin: http://{origin}\r\nContent-Length: 0");
        let mut stream = send(&cluster.nodes[0], &format!("PUT /v1/kv/a HTTP/1.1\r\n{headers}\r\n\r\n"));
        assert_eq!(client::receive(&mut stream, false).unwrap().status, status);
    }
}

#[test]
fn cross_origin_pages_can_neither_write_nor_read() {
    let cluster = single_node("allowed_hosts = [\"konsul.example.net\"]\n");
    let node = &cluster.nodes[0];
    let from = |method: &str, path: &str, headers: &[(&str, &str)]| {
        let headers = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect::<String>();
        let body = "{\"ops\":[{\"op\":\"set\",\"key\":\"a\",\"value\":\"\"}]}";
        let length = if method == "GET" { 0 } else { body.len() };
        let request =
            format!("{method} {path} HTTP/1.1\r\n{headers}Content-Length: {length}\r\n\r\n{}", &body[..length]);
        client::receive(&mut send(node, &request), false).unwrap()
    };
    let here = node.http.to_string();
    let own = format!("http://{here}");
    let refused = |response: &RawResponse| {
        let text = String::from_utf8_lossy(&response.body);
        assert!(response.status == 403 && text.contains("`http.allowed_hosts`"), "{response:?}");
    };
    for path in ["/v1/batch", "/v1/cluster/join-token", "/v1/cluster/init"] {
        refused(&from(
            "POST",
            path,
            &[("Host", &here), ("Origin", "https://evil.example"), ("Content-Type", "text/plain")],
        ));
        refused(&from("POST", path, &[("Host", &here), ("Sec-Fetch-Site", "cross-site")]));
    }
    // An attacker's domain resolves to this node (DNS rebinding), so the page and its requests have the same origin.
    let rebound = [("Host", "evil.example:8500"), ("Origin", "http://evil.example:8500")];
    refused(&from("GET", "/v1/kv/?recurse", &rebound[..1]));
    refused(&from("GET", "/v1/cluster/status", &rebound[..1]));
    refused(&from("PUT", "/v1/kv/a", &rebound));
    assert_eq!(send_request(node, "GET", "/v1/kv/a", None).status, 404, "nothing was written");
    assert_eq!(node.metric("konsul_http_refused_total", "reason=\"unknown_host\"").unwrap(), 3.0);
    // Allowed are pages of this node, pages of a configured host, and programs.
    for headers in [
        vec![("Host", here.as_str()), ("Origin", own.as_str()), ("Sec-Fetch-Site", "same-origin")],
        vec![("Host", "konsul.example.net"), ("Origin", "https://konsul.example.net")],
        vec![("Host", "localhost:8500")],
        vec![],
    ] {
        assert_eq!(from("POST", "/v1/batch", &headers).status, 200, "{headers:?}");
    }
}

#[test]
fn idle_connections_are_closed_for_new_ones() {
    let cluster = single_node("connections_max = 16\nconnections_per_client_max = 0\n");
    let node = &cluster.nodes[0];
    let mut idle: Vec<_> = (0..32).map(|_| send(node, "")).collect();
    // This request uses a new connection.
    let closed = node.metric("konsul_http_refused_total", "reason=\"idle\"").unwrap();
    assert!(closed >= 16.0, "{closed} were closed");
    assert_eq!(retry_on_eintr(|| idle[0].read(&mut [0])).unwrap(), 0, "the oldest");
    let newest = idle.last_mut().unwrap();
    newest.get_mut().write_all(get("a").as_bytes()).unwrap();
    assert_eq!(client::receive(newest, false).unwrap().status, 404);
}

#[test]
fn every_node_reports_the_log_position_of_each_server() {
    let cluster = three_voters("");
    assert!(cluster.nodes[0].client().put("a", "", b"1").unwrap().is_true());
    for node in &cluster.nodes {
        wait_until(&format!("{} knows the last index of every server", node.name), || {
            let path = "/v1/operator/raft/configuration";
            let reported: RaftConfiguration = node.get(path).map_err(|e| e.to_string())?.json();
            let is_known = reported.servers.len() == 3 && reported.servers.iter().all(|server| server.last_index > 1);
            if is_known { Ok(()) } else { Err(format!("{:?}", reported.servers)) }
        });
    }
}
