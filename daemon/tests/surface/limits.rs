//! Clients that send too many or too slow requests are rejected, without affecting others.

use crate::support::{Cluster, Node, Options, wait_until};
use rustix::net::{AddressFamily, SocketType, bind, connect, socket, sockopt};
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Opens a connection from this loopback address, with a small receive buffer.
fn connect_from(source: &str, node: &Node) -> TcpStream {
    let socket = socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
    sockopt::set_socket_recv_buffer_size(&socket, 8192).unwrap();
    bind(&socket, &SocketAddr::new(source.parse::<IpAddr>().unwrap(), 0)).unwrap();
    connect(&socket, &node.http).unwrap();
    let stream = TcpStream::from(socket);
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream
}

/// Returns everything that the node sends before it closes the connection, or `None` if it sends nothing.
fn read_until_close(mut stream: TcpStream) -> Option<String> {
    let mut response = Vec::new();
    // After a reset, the bytes that were received before remain available.
    let _end = stream.read_to_end(&mut response);
    (!response.is_empty()).then(|| String::from_utf8_lossy(&response).into_owned())
}

/// Returns the responses to several requests on one connection.
fn send_requests(source: &str, node: &Node, times: usize) -> Vec<String> {
    let mut stream = connect_from(source, node);
    let request = "GET /v1/kv/absent?stale HTTP/1.1\r\nHost: n\r\n\r\n".repeat(times - 1);
    let last = "GET /v1/kv/absent?stale HTTP/1.1\r\nHost: n\r\nConnection: close\r\n\r\n";
    stream.write_all(format!("{request}{last}").as_bytes()).unwrap();
    let all = read_until_close(stream).unwrap();
    let responses: Vec<String> = all.split("HTTP/1.1 ").skip(1).map(str::to_owned).collect();
    assert_eq!(responses.len(), times, "{all}");
    responses
}

fn refused(node: &Node, reason: &str) -> f64 {
    node.metric("konsul_http_refused_total", &format!("reason=\"{reason}\"")).unwrap()
}

fn wait_refused(node: &Node, reason: &str) {
    wait_until(&format!("a request is refused for {reason}"), || {
        let count = refused(node, reason);
        if count > 0.0 { Ok(()) } else { Err(format!("{count}")) }
    });
}

fn single_node(http: &'static str) -> Cluster {
    Cluster::with(Options { nodes: 1, http, ..Options::default() })
}

#[test]
fn a_client_with_too_many_requests_has_to_wait_and_others_are_served() {
    // One request per second hardly matters in the short time of this test, compared to the burst.
    let cluster =
        single_node("rate_per_client = 1\nrate_burst = 20\nrate_exempt = [\"127.0.0.1\", \"127.9.0.0/16\"]\n");
    let node = &cluster.nodes[0];
    let responses = send_requests("127.7.0.1", node, 60);
    let late = responses.iter().filter(|response| response.starts_with("429")).count();
    assert!((30..=40).contains(&late), "20 at once, and one more for each second: {late} of 60 refused");
    assert!(responses[..20].iter().all(|response| response.starts_with("404")), "{responses:?}");
    let last = responses[59].to_ascii_lowercase();
    assert!(last.starts_with("429") && last.contains("retry-after: ") && last.contains("`http.rate_exempt`"), "{last}");
    assert_eq!(refused(node, "rate"), f64::from(u32::try_from(late).unwrap()));
    assert!(send_requests("127.7.0.2", node, 20).iter().all(|response| response.starts_with("404")), "another address");
    assert!(send_requests("127.9.0.1", node, 60).iter().all(|response| response.starts_with("404")), "exempt");
    // The limit is removed while the node runs.
    node.replace_in_config("rate_per_client = 1", "rate_per_client = 0");
    node.sighup();
    node.wait_log(&["configuration reloaded", "http.rate_per_client"]);
    assert!(send_requests("127.7.0.1", node, 60).iter().all(|response| response.starts_with("404")));
}

#[test]
fn a_client_that_is_too_slow_is_cut_off_and_others_are_served() {
    let cluster = single_node("header_timeout = \"300ms\"\ntransfer_timeout = \"500ms\"\n");
    let node = &cluster.nodes[0];
    // The head of this request never ends.
    let mut stream = connect_from("127.7.0.1", node);
    stream.write_all(b"GET /v1/kv/k HTTP/1.1\r\nHost: n\r\n").unwrap();
    assert_eq!(read_until_close(stream), None);
    wait_refused(node, "slow_head");
    // The body of this request never arrives.
    let mut stream = connect_from("127.7.0.1", node);
    stream.write_all(b"PUT /v1/kv/k HTTP/1.1\r\nHost: n\r\nContent-Length: 100\r\n\r\nhalf").unwrap();
    let response = read_until_close(stream).unwrap();
    assert!(response.starts_with("HTTP/1.1 408") && response.contains("`http.transfer_timeout`"), "{response}");
    wait_refused(node, "slow_body");
    // The client does not read this response, which is larger than the kernel's buffers.
    for key in 0..24 {
        let put = node.client().put(&format!("large/{key}"), "", &[b'v'; 500_000]).unwrap();
        assert!(put.is_true(), "{put}");
    }
    let mut stream = connect_from("127.7.0.1", node);
    stream.write_all(b"GET /v1/kv/large/?recurse HTTP/1.1\r\nHost: n\r\n\r\n").unwrap();
    wait_refused(node, "slow_reader");
    let got = read_until_close(stream).unwrap().len();
    assert!(got < 16_000_000, "{got} of 16 MB in base64 came");
    // A client that reads receives the complete response.
    let whole = node.client().get("/v1/kv/large/?recurse").unwrap();
    assert!(whole.status == 200 && whole.body.len() > 16_000_000, "{}", whole.body.len());
}

#[test]
fn request_head_size_body_size_and_connection_count_are_limited() {
    let cluster = single_node("connections_per_client_max = 4\n");
    let node = &cluster.nodes[0];
    let mut stream = connect_from("127.7.0.2", node);
    let long = "v".repeat(70 * 1024);
    stream.write_all(format!("GET /v1/kv/k HTTP/1.1\r\nHost: n\r\nX-Long: {long}\r\n\r\n").as_bytes()).unwrap();
    let response = read_until_close(stream).unwrap();
    assert!(response.starts_with("HTTP/1.1 431"), "{response}");
    let mut stream = connect_from("127.7.0.2", node);
    stream.write_all(b"PUT /v1/kv/k HTTP/1.1\r\nHost: n\r\nContent-Length: 600000\r\n\r\n").unwrap();
    let mut response = [0; 12];
    stream.read_exact(&mut response).unwrap();
    assert_eq!(&response, b"HTTP/1.1 413", "refused by its length, before it comes");
    // One connection too many is closed without a response, and the others stay open.
    let mut there: Vec<TcpStream> = (0..4).map(|_| connect_from("127.7.0.1", node)).collect();
    let mut serves = |stream: &mut TcpStream| {
        stream.write_all(b"GET /health/live HTTP/1.1\r\nHost: n\r\n\r\n").unwrap();
        let mut response = [0; 12];
        stream.read_exact(&mut response).unwrap();
        assert_eq!(&response, b"HTTP/1.1 200");
    };
    there.iter_mut().for_each(&mut serves);
    assert_eq!(read_until_close(connect_from("127.7.0.1", node)), None);
    assert_eq!(refused(node, "connections_per_client"), 1.0);
    drop(there);
    let mut again = connect_from("127.7.0.3", node);
    serves(&mut again);
}
