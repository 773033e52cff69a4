//! Reads of keys are served without the HTTP library. Clients notice only the higher speed.

use crate::support::{Node, wait_until};
use crate::surface::client::{self, Address, RawResponse, Request};
use crate::surface::three_voters;
use serde_json::{Value, json};
use std::io::{BufReader, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::ops::RangeInclusive;
use std::time::Duration;

/// Longer than any request takes.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

struct Connection {
    reader: BufReader<TcpStream>,
}

impl Connection {
    fn connect(node: SocketAddr) -> Connection {
        let stream = TcpStream::connect(node).unwrap();
        stream.set_read_timeout(Some(READ_TIMEOUT)).unwrap();
        Connection { reader: BufReader::new(stream) }
    }

    fn send(&mut self, text: &str) {
        self.reader.get_mut().write_all(text.as_bytes()).unwrap();
    }

    fn response(&mut self) -> RawResponse {
        client::receive(&mut self.reader, false).unwrap()
    }
}

fn get(path: &str) -> String {
    format!("GET /v1/kv/{path} HTTP/1.1\r\nHost: x\r\n\r\n")
}

fn put(key: &str, value: &str) -> String {
    format!("PUT /v1/kv/{key} HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{value}", value.len())
}

fn wait_for_waiters(node: &Node, wanted: u32) {
    wait_until(&format!("{wanted} queries wait"), || {
        let waiting = node.metric("konsul_blocking_queries", "")?;
        if waiting == f64::from(wanted) { Ok(()) } else { Err(format!("{waiting} wait")) }
    });
}

/// Returns the parts of a response that must be the same for both implementations: everything except the time, and whether the connection
/// stays open.
fn comparable_parts(response: RawResponse) -> (u16, Vec<(String, String)>, Vec<u8>) {
    let mut headers = response.headers;
    headers.retain(|(name, _)| !matches!(name.as_str(), "Date" | "Connection" | "X-Consul-Lastcontact"));
    headers.sort();
    (response.status, headers, response.body)
}

#[test]
fn the_direct_path_and_hyper_return_equal_responses() {
    let cluster = three_voters("");
    let node = &cluster.nodes[cluster.leader()];
    let large = "v".repeat(100_000);
    for (key, value) in [("same/a", "1"), ("same/b%20c", ""), ("same/large", large.as_str())] {
        assert!(node.client().put(key, "", value.as_bytes()).unwrap().is_true());
    }
    let gzip = vec![("Accept-Encoding".to_owned(), "gzip".to_owned())];
    let paths = [
        "same/a",
        "same/a?raw",
        "same/a?pretty",
        "same/b%20c",
        "same/large",
        "same/large?raw",
        "same/?recurse",
        "same/?keys",
        "same/none",
        "same/?recurse&index=1&wait=1ms",
        "same/a?index=x",
        "same/a?stale&consistent",
        "",
        "?keys",
        "same//a",
        "same/a?%zz",
        "same/%zz",
        "same/a?dc=elsewhere",
    ];
    for path in paths {
        for headers in [Vec::new(), gzip.clone()] {
            let ask = |close| {
                let (method, path) = ("GET".to_owned(), format!("/v1/kv/{path}"));
                client::send(Address(node.http), &Request { method, path, headers: headers.clone(), body: None, close })
            };
            let (direct, library) = (ask(false).unwrap(), ask(true).unwrap());
            assert!(direct.header("Date").is_some(), "{path}");
            assert_eq!(comparable_parts(direct), comparable_parts(library), "{path}");
        }
    }
}

#[test]
fn reads_and_writes_on_one_connection_get_their_responses_in_order() {
    let cluster = three_voters("");
    let mut connection = Connection::connect(cluster.nodes[0].http);
    connection.send(&put("order/a", "0"));
    assert_eq!(connection.response().body, b"true");
    // A new connection is used from here on, because the library keeps serving a connection after a write.
    let mut connection = Connection::connect(cluster.nodes[0].http);
    let all = [get("order/a?raw"), get("order/none"), put("order/a", "1"), get("order/a?raw"), get("order/a?keys")];
    connection.send(&all.concat());
    let reported: Vec<(u16, Vec<u8>)> = all.iter().map(|_| connection.response()).map(|a| (a.status, a.body)).collect();
    let body = |text: &str| text.as_bytes().to_vec();
    assert_eq!(
        reported,
        [(200, body("0")), (404, body("")), (200, body("true")), (200, body("1")), (200, body("[\"order/a\"]"))]
    );
}

#[test]
fn a_request_pipelined_behind_a_blocking_query_is_served_after_it() {
    let cluster = three_voters("");
    let node = &cluster.nodes[cluster.leader()];
    assert!(node.client().put("ahead/a", "", b"0").unwrap().is_true());
    let mut connection = Connection::connect(node.http);
    connection.send(&get("ahead/a"));
    let index = connection.response().header("X-Consul-Index").unwrap().to_owned();
    connection.send(&get(&format!("ahead/a?raw&index={index}&wait=60s")));
    wait_for_waiters(node, 1);
    connection.send(&[get("ahead/a?keys"), put("ahead/b", "2")].concat());
    assert!(node.client().put("ahead/a", "", b"1").unwrap().is_true());
    assert_eq!(connection.response().body, b"1");
    assert_eq!(connection.response().body, b"[\"ahead/a\"]");
    assert_eq!(connection.response().body, b"true");
}

#[test]
fn a_client_that_disconnects_during_a_blocking_query_frees_its_slot() {
    let cluster = three_voters("");
    let node = &cluster.nodes[0];
    assert!(node.client().put("gone/a", "", b"0").unwrap().is_true());
    let mut waiting: Vec<Connection> = (0..50).map(|_| Connection::connect(node.http)).collect();
    for connection in &mut waiting {
        connection.send(&get("gone/a?index=1000000000&wait=10m"));
    }
    wait_for_waiters(node, 50);
    for connection in &waiting[..25] {
        connection.reader.get_ref().shutdown(Shutdown::Both).unwrap();
    }
    wait_for_waiters(node, 25);
    drop(waiting);
    wait_for_waiters(node, 0);
}

#[test]
fn a_stale_read_on_the_leader_sees_the_preceding_write() {
    let cluster = three_voters("");
    let mut client = Connection::connect(cluster.nodes[cluster.leader()].http);
    for round in 0..300 {
        let value = round.to_string();
        client.send(&(put("own/key", &value) + &get("own/key?stale&raw")));
        assert_eq!(client.response().status, 200);
        assert_eq!(client.response().body, value.as_bytes());
    }
}

/// Gives many keys these flags, in transactions that follow each other so closely that a server does not commit each of them.
fn flood(client: &mut Connection, flags: RangeInclusive<u32>) {
    for flags in flags {
        let set = |key| json!({ "KV": { "Verb": "set", "Key": format!("flood/{key}"), "Flags": flags } });
        let body = Value::from_iter((0..20).map(set)).to_string();
        client.send(&format!("PUT /v1/txn HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}", body.len()));
        assert_eq!(client.response().status, 200);
    }
}

#[test]
fn readers_and_watchers_get_the_last_of_many_writes() {
    let cluster = three_voters("");
    let (leader, follower) = (&cluster.nodes[cluster.leader()], &cluster.nodes[cluster.followers()[0]]);
    let mut writer = Connection::connect(leader.http);
    let flags = |response: &RawResponse| serde_json::from_slice::<Value>(&response.body).unwrap()[0]["Flags"].clone();
    let reads = [(leader, "stale"), (leader, ""), (leader, "consistent"), (follower, ""), (follower, "consistent")];
    for (last, (node, mode)) in (4..).step_by(4).zip(reads.iter().cycle().take(50)) {
        let mut reader = Connection::connect(node.http);
        flood(&mut writer, last - 3..=last);
        reader.send(&get(&format!("flood/0?{mode}")));
        assert_eq!(flags(&reader.response()), last, "{} ?{mode}", node.name);
    }
    // No read makes the server commit this write.
    let mut watcher = Connection::connect(follower.http);
    watcher.send(&get("flood/end"));
    let index = watcher.response().header("X-Consul-Index").unwrap().to_owned();
    watcher.send(&get(&format!("flood/end?raw&index={index}&wait=10m")));
    wait_for_waiters(follower, 1);
    flood(&mut writer, 1..=4);
    writer.send(&put("flood/end", "last"));
    assert_eq!(watcher.response().body, b"last");
}
