//! Large lists, uploads and transactions: complete for their clients, and with bounded memory.

use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, wait_until};
use crate::surface::client::{self, Address, RawResponse, Request};
use flate2::read::GzDecoder;
use konsul_api::batch::{BatchOp, BatchRequest};
use konsul_api::kv::KvEntry;
use konsul_api::txn::TxnResponse;
use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::thread;

fn single_node(http: &'static str) -> Cluster {
    Cluster::with(Options { nodes: 1, http, ..Options::default() })
}

fn send_request(node: &Node, method: &str, path: &str, body: &[u8]) -> RawResponse {
    let (method, path, body) = (method.to_owned(), path.to_owned(), (!body.is_empty()).then(|| body.to_vec()));
    client::send(Address(node.http), &Request { method, path, body, ..Request::default() }).unwrap()
}

/// Writes the keys `PREFIX0000`, `PREFIX0001`, and so on.
fn fill(node: &Node, prefix: &str, count: usize) {
    for from in (0..count).step_by(4_000) {
        let key = |n: usize| format!("{prefix}{n:05}");
        let set = |n| BatchOp::Set { key: key(n), value: format!("value {n}").into_bytes(), flags: 0 };
        let ops = (from..count.min(from + 4_000)).map(set).collect();
        let request = serde_json::to_vec(&BatchRequest { atomic: false, ops }).unwrap();
        assert_eq!(send_request(node, "PUT", "/v1/batch", &request).status, 200);
    }
}

fn text(response: &RawResponse) -> String {
    String::from_utf8_lossy(&response.body).into_owned()
}

fn txn(node: &Node, ops: &str) -> (u16, TxnResponse) {
    let response = send_request(node, "PUT", "/v1/txn", ops.as_bytes());
    (response.status, serde_json::from_slice(&response.body).unwrap_or_else(|e| panic!("{e}: {}", text(&response))))
}

#[test]
fn a_large_list_is_complete_and_the_same_for_every_client() {
    let cluster = single_node("");
    let node = &cluster.nodes[0];
    fill(node, "l/", 3_000);
    assert_eq!(send_request(node, "PUT", "/v1/kv/l/long", &[b'x'; 300_000]).body, b"true");
    let ask_as = |path: &str, close, gzip| {
        let headers = if gzip { vec![("Accept-Encoding".to_owned(), "gzip".to_owned())] } else { Vec::new() };
        let (method, path) = ("GET".to_owned(), format!("/v1/kv/{path}"));
        let response = client::send(Address(node.http), &Request { method, path, headers, body: None, close }).unwrap();
        assert_eq!(response.header("Transfer-Encoding"), Some("chunked"));
        response
    };
    let direct = ask_as("l/?recurse", false, false);
    let list: Vec<KvEntry> = serde_json::from_slice(&direct.body).unwrap();
    assert_eq!((list.len(), list[7].value.as_slice(), list[3_000].value.len()), (3_001, &b"value 7"[..], 300_000));
    let newest = list.iter().map(|entry| entry.modify_index).max().unwrap();
    assert_eq!(direct.header("X-Consul-Index"), Some(newest.to_string().as_str()));
    assert_eq!(ask_as("l/?recurse", true, false).body, direct.body);
    for close in [false, true] {
        let (packed, mut body) = (ask_as("l/?recurse", close, true), Vec::new());
        assert_eq!(packed.header("Content-Encoding"), Some("gzip"));
        GzDecoder::new(&packed.body[..]).read_to_end(&mut body).unwrap();
        assert!(body == direct.body);
    }
    let pretty: Vec<KvEntry> = serde_json::from_slice(&ask_as("l/?recurse&pretty", false, false).body).unwrap();
    assert!(pretty == list);
    let keys: Vec<String> = serde_json::from_slice(&ask_as("l/?keys", false, false).body).unwrap();
    assert!(keys.iter().eq(list.iter().map(|entry| &entry.key)));
    assert_eq!(text(&send_request(node, "GET", "/v1/kv/?keys&separator=/", b"")), r#"["l/"]"#);

    // A blocking query on the list is answered when the list changes, and not before.
    let (address, path) = (node.http, format!("/v1/kv/l/?recurse&index={newest}&wait=60s"));
    let waiting = thread::spawn(move || client::get(Address(address), &path).unwrap());
    wait_until("the watcher waits", || match node.metric("konsul_blocking_queries", "")? {
        1.0 => Ok(()),
        other => Err(format!("{other} wait")),
    });
    assert_eq!(send_request(node, "PUT", "/v1/kv/l/new", b"v").body, b"true");
    let woken: Vec<KvEntry> = serde_json::from_slice(&waiting.join().unwrap().body).unwrap();
    assert_eq!(woken.len(), 3_002);

    // A transaction that reads twice as much returns all entries too, in its own format.
    let tree = r#"{"KV":{"Verb":"get-tree","Key":"l/"}}"#;
    let nothing = r#"{"KV":{"Verb":"get-or-empty","Key":"none"}}"#;
    let (status, response) = txn(node, &format!("[{tree},{nothing},{tree}]"));
    let results = response.results.unwrap();
    assert_eq!((status, results.len(), results[3_002].kv.key.as_str()), (200, 2 * 3_002 + 1, "none"));
    assert!(results[..3_002].iter().map(|result| &result.kv).eq(&woken));
}

#[test]
fn a_large_tree_is_deleted_at_one_index_and_its_watchers_are_woken() {
    let cluster = single_node("");
    let node = &cluster.nodes[0];
    fill(node, "t/", 12_000);
    assert_eq!(send_request(node, "PUT", "/v1/kv/t", b"beside").body, b"true");
    let address = node.http;
    let index = send_request(node, "GET", "/v1/kv/t/?keys", b"").header("X-Consul-Index").unwrap().to_owned();
    let path = format!("/v1/kv/t/?keys&index={index}&wait=60s");
    let waiting_for_tree = thread::spawn(move || client::get(Address(address), &path).unwrap().status);
    let batches = || node.metric("konsul_raft_apply_total", "batch").unwrap();
    let batches_before = batches();
    let index = send_request(node, "GET", "/v1/kv/t/05000", b"").header("X-Consul-Index").unwrap().to_owned();
    let path = format!("/v1/kv/t/05000?index={index}&wait=60s");
    let waiting = thread::spawn(move || client::get(Address(address), &path).unwrap().status);
    assert_eq!(send_request(node, "DELETE", "/v1/kv/t/?recurse", b"").body, b"true");
    assert_eq!((batches(), node.metric("konsul_raft_apply_total", "kv_delete_tree").unwrap()), (batches_before, 1.0));
    assert_eq!(waiting_for_tree.join().unwrap(), 404, "no watcher sees a part of the tree");
    assert_eq!(waiting.join().unwrap(), 404);
    assert_eq!(text(&send_request(node, "GET", "/v1/kv/?keys", b"")), r#"["t"]"#);
}

#[test]
fn a_transaction_supports_get_or_empty_and_only_the_default_namespace() {
    let cluster = single_node("");
    let node = &cluster.nodes[0];
    let get =
        |key: &str| format!(r#"{{"KV":{{"Verb":"get-or-empty","Key":"{key}","Namespace":"default","Partition":""}}}}"#);
    let set = r#"{"KV":{"Verb":"set","Key":"a","Value":"dg=="}}"#;
    // The transaction writes, so it goes through the log: one read sees the state before the write, the other the state after it.
    let (status, response) = txn(node, &format!("[{},{set},{}]", get("a"), get("a")));
    let results = response.results.unwrap();
    let found: Vec<_> = results.iter().map(|result| (result.kv.value.as_slice(), result.kv.modify_index > 0)).collect();
    assert_eq!((status, found), (200, vec![(&b""[..], false), (&b""[..], true), (&b"v"[..], true)]));
    // This transaction only reads, so it does not use the log.
    let (status, response) = txn(node, &format!("[{},{}]", get("a"), get("b")));
    let results = response.results.unwrap();
    assert_eq!((status, results[0].kv.value.as_slice(), results[1].kv.create_index), (200, &b"v"[..], 0));
    // `get-or-empty` does not fail for a missing key, so the response names only the failed `get`.
    let (status, response) = txn(node, &format!(r#"[{set},{},{{"KV":{{"Verb":"get","Key":"b"}}}}]"#, get("b")));
    let failed: Vec<u32> = response.errors.unwrap().iter().map(|error| error.op_index).collect();
    assert_eq!((status, failed), (409, vec![2]));
    let refused = send_request(node, "PUT", "/v1/txn", br#"[{"KV":{"Verb":"get","Key":"a","Partition":"p"}}]"#);
    assert!(refused.status == 400 && text(&refused).contains("unknown partition \"p\""), "{}", text(&refused));
}

/// Begins requests that stay incomplete until the returned connections are dropped, and waits until they have `count` quarters of the memory.
/// Metrics also reserve some, so a request that comes at the same time may be refused.
fn start_uploads(node: &Node, count: u32, head: &str) -> Vec<TcpStream> {
    let mut begun = Vec::new();
    wait_until(&format!("{count} requests have their memory"), || {
        let reserved = node.metric("konsul_http_buffer_bytes", "")?;
        let missing = (1..=count).filter(|n| reserved < f64::from(n << 18)).count();
        for _ in 0..missing {
            let mut stream = TcpStream::connect(node.http).unwrap();
            stream.write_all(head.as_bytes()).unwrap();
            begun.push(stream);
        }
        ensure(missing == 0, format!("{reserved} bytes are reserved"))
    });
    begun
}

#[test]
fn long_request_heads_count_towards_the_http_memory_limit() {
    let cluster = single_node("buffer_bytes_max = \"1MiB\"\n");
    let node = &cluster.nodes[0];
    let padding = format!("Host: n\r\nX-Padding: {}\r\n", "p".repeat(60_000));
    let unfinished = format!("GET /v1/kv/a HTTP/1.1\r\n{padding}");
    let blocking = format!("GET /v1/kv/a?index=1000000 HTTP/1.1\r\n{padding}\r\n");
    // Also waits until the server has closed the connection, which frees the buffer of the head.
    let response_to_long_head = || {
        let mut stream = TcpStream::connect(node.http).unwrap();
        stream.write_all(format!("{unfinished}\r\n").as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    };
    for head in [&unfinished, &blocking] {
        let begun = start_uploads(node, 3, head);
        let response = response_to_long_head();
        assert!(response.starts_with("HTTP/1.1 429") && response.ends_with("`http.buffer_bytes_max`"), "{response}");
        assert_eq!(send_request(node, "PUT", "/v1/kv/small", &[b'v'; 20_000]).body, b"true");
        drop(begun);
        wait_until("the memory is free again", || {
            let reserved = node.metric("konsul_http_buffer_bytes", "")?;
            ensure(reserved == 0.0, format!("{reserved} bytes are reserved"))
        });
    }
    let response = response_to_long_head();
    assert!(response.starts_with("HTTP/1.1 404"), "{response}");
}

#[test]
fn at_the_http_memory_limit_large_requests_are_refused_and_small_ones_served() {
    let cluster = single_node("buffer_bytes_max = \"1MiB\"\n");
    let node = &cluster.nodes[0];
    // This is more than the kernel buffers for a client that does not read.
    for key in 0..17 {
        assert_eq!(send_request(node, "PUT", &format!("/v1/kv/v/{key}"), &[b'v'; 500_000]).body, b"true");
    }
    let refused = |response: RawResponse| {
        assert_eq!((response.status, response.header("Retry-After")), (429, Some("1")), "{}", text(&response));
        assert!(text(&response).contains("`http.buffer_bytes_max`"), "{}", text(&response));
    };
    let upload = "PUT /v1/batch HTTP/1.1\r\nHost: n\r\nContent-Length: 1000000\r\n\r\n{";
    let read = "GET /v1/kv/v/?recurse HTTP/1.1\r\nHost: n\r\n\r\n";
    // Each request counts for at most a quarter of the memory, and large requests may use three quarters.
    for head in [upload, read] {
        let begun = start_uploads(node, 3, head);
        refused(send_request(node, "PUT", "/v1/batch", &[b' '; 1_000_000]));
        refused(send_request(node, "GET", "/v1/kv/v/?recurse", b""));
        assert_eq!(send_request(node, "PUT", "/v1/kv/small", b"v").body, b"true");
        assert_eq!(send_request(node, "GET", "/v1/kv/small?raw", b"").body, b"v");
        drop(begun);
        wait_until("the memory is free again", || {
            let reserved = node.metric("konsul_http_buffer_bytes", "")?;
            ensure(reserved == 0.0, format!("{reserved} bytes are reserved"))
        });
    }
    assert_eq!(send_request(node, "GET", "/v1/kv/v/?recurse", b"").status, 200);

    // Every node that answers holds the complete results of a writing transaction in memory.
    let term = || node.status().unwrap().node.term;
    let (before, set) = (term(), r#"{"KV":{"Verb":"set","Key":"not/written","Value":"dg=="}}"#);
    let trees = [r#"{"KV":{"Verb":"get-tree","Key":"v/"}}"#; 8].join(",");
    let response = send_request(node, "PUT", "/v1/txn", format!("[{trees},{set}]").as_bytes());
    assert!(response.status == 413 && text(&response).contains("writes nothing"), "{}", text(&response));
    let response = send_request(node, "PUT", "/v1/txn", format!("[{trees}]").as_bytes());
    let results: TxnResponse = serde_json::from_slice(&response.body).unwrap();
    assert_eq!(results.results.unwrap().iter().map(|result| result.kv.key.clone()).collect::<BTreeSet<_>>().len(), 17);
    assert_eq!((send_request(node, "GET", "/v1/kv/not/written", b"").status, term()), (404, before));
}
