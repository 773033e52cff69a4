//! Tests of the connections to servers, over streams in memory.

use super::*;
use rcgen::KeyPair;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

const SERVER: &str = "10.0.0.1:8300";
const NEXT: &str = "10.0.0.2:8300";

fn upstream(tasks: &TaskTracker) -> Upstream {
    let tls = AgentTls::new(&KeyPair::generate().unwrap().serialize_pem(), "web7").unwrap();
    Upstream::new(tls, [0; 32], vec![SERVER.to_owned()], tasks.clone())
}

/// Completes a request on a new connection, and returns the end of the server.
async fn exchange(upstream: &Upstream, purpose: Purpose) -> DuplexStream {
    let (near, mut far) = duplex(1_024);
    let line = Line::new(near);
    let (mut requests, connection) = http1::handshake::<_, Body>(TokioIo::new(line.clone())).await.unwrap();
    upstream.shared.tasks.spawn(connection);
    let sent = requests.send_request(request(Method::GET, "/", Bytes::new()).unwrap());
    let answered = async {
        assert_ne!(far.read(&mut [0; 1_024]).await.unwrap(), 0);
        far.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.unwrap();
    };
    let (response, ()) = tokio::join!(sent, answered);
    requests.ready().await.unwrap();
    upstream.keep(SERVER, Connection { requests, line, purpose }, &response.unwrap());
    far
}

#[tokio::test]
async fn a_connection_of_a_host_that_stops_ends_after_its_response() {
    let tasks = TaskTracker::new();
    tasks.close();
    let upstream = upstream(&tasks);
    let _server = exchange(&upstream, Purpose::Others).await;
    timeout(Duration::from_secs(10), tasks.wait()).await.expect("the connection is still open");
}

#[tokio::test]
async fn a_connection_that_no_request_needs_is_closed() {
    let upstream = upstream(&TaskTracker::new());
    let mut server = exchange(&upstream, Purpose::Others).await;
    upstream.confirm();
    assert_eq!(upstream.pool().kept.len(), 1);
    upstream.pool().confirm(since_boot() + IDLE_MAX);
    let closed = timeout(Duration::from_secs(10), server.read_to_end(&mut Vec::new())).await;
    closed.expect("the connection is still open").unwrap();
}

#[tokio::test]
async fn heartbeats_use_no_connection_of_other_requests() {
    let upstream = upstream(&TaskTracker::new());
    let _server = exchange(&upstream, Purpose::Others).await;
    assert!(upstream.kept(Purpose::Heartbeats).is_none());
    assert!(upstream.kept(Purpose::Others).is_some());
}

#[tokio::test]
async fn a_request_that_waits_for_a_change_ends_when_another_server_is_used() {
    let tls = AgentTls::new(&KeyPair::generate().unwrap().serialize_pem(), "web7").unwrap();
    let servers = [SERVER, NEXT].map(str::to_owned).to_vec();
    let upstream = Upstream::new(tls, [0; 32], servers, TaskTracker::new());
    let day = Duration::from_secs(86_400);
    assert_eq!(upstream.watch(day, async { 7 }).await, Some(7));
    let left = async { upstream.leave_server() };
    let (answered, ()) = tokio::join!(upstream.watch(day, std::future::pending::<u32>()), left);
    assert_eq!(answered, None);
}

#[tokio::test]
async fn a_server_that_fails_after_this_host_has_left_it_does_not_affect_the_next_one() {
    let upstream = upstream(&TaskTracker::new());
    let mut heartbeats = exchange(&upstream, Purpose::Heartbeats).await;
    upstream.add_servers(vec![NEXT.to_owned()]);
    let fails = async move {
        heartbeats.read_u8().await.unwrap();
    };
    let asked = upstream.ask_for_change(request(Method::GET, "/", Bytes::new()).unwrap());
    let (answer, (), ()) = tokio::join!(biased; asked, async { upstream.pass_over(SERVER) }, fails);
    assert!(matches!(answer, Some(Err(UpstreamError::Lost))), "{answer:?}");
    assert_eq!(upstream.server().as_deref(), Some(NEXT));
    let mut pool = upstream.pool();
    let connections = [SERVER, NEXT].map(|server| pool.given_up.entry(server.to_owned()).or_default().clone());
    pool.give_up(SERVER);
    assert_eq!(connections.map(|connections| connections.is_cancelled()), [true, false]);
    assert_eq!(pool.servers.current(), Some(NEXT));
}

#[tokio::test]
async fn a_host_stays_with_a_server_that_only_lacks_a_leader() {
    let upstream = upstream(&TaskTracker::new());
    let mut heartbeats = exchange(&upstream, Purpose::Heartbeats).await;
    upstream.add_servers(vec![NEXT.to_owned()]);
    let watches = upstream.pool().watches.ended.clone();
    let refuses = async {
        assert_ne!(heartbeats.read(&mut [0; 1_024]).await.unwrap(), 0);
        let response = b"HTTP/1.1 500 Internal Server Error\r\ncontent-length: 17\r\n\r\nNo cluster leader";
        heartbeats.write_all(response).await.unwrap();
    };
    let asked = upstream.ask_for_change(request(Method::GET, "/", Bytes::new()).unwrap());
    let (answer, ()) = tokio::join!(asked, refuses);
    assert!(lacks_leader(&answer.unwrap().unwrap()));
    assert_eq!(upstream.server().as_deref(), Some(SERVER));
    assert!(!watches.is_cancelled());
    assert!(upstream.pool().heard.without_leader.is_some() && upstream.is_cut_off());
}

#[tokio::test]
async fn heartbeats_follow_this_host_to_the_next_server() {
    let upstream = upstream(&TaskTracker::new());
    let mut heartbeats = exchange(&upstream, Purpose::Heartbeats).await;
    upstream.add_servers(vec![NEXT.to_owned()]);
    let confirms = async {
        // The request, and the first heartbeat.
        for _ in 0..2 {
            assert_ne!(heartbeats.read(&mut [0; 1_024]).await.unwrap(), 0);
        }
        heartbeats.write_all(b"HTTP/1.1 102 Processing\r\n\r\n").await.unwrap();
        upstream.pass_over(SERVER);
    };
    let connections = upstream.pool().given_up.entry(SERVER.to_owned()).or_default().clone();
    let asked = upstream.ask_for_change(request(Method::GET, "/", Bytes::new()).unwrap());
    let (answer, ()) = tokio::join!(asked, confirms);
    assert!(answer.is_none(), "{answer:?}");
    assert!(!connections.is_cancelled(), "the request only ended when the former server was silent");
}

#[test]
fn only_a_read_is_sent_twice() {
    let is_repeatable =
        |method, body: &'static [u8]| repeatable(&request(method, "/v1/kv/a?raw", body).unwrap()).is_some();
    assert!(is_repeatable(Method::GET, b""));
    assert!(!is_repeatable(Method::GET, b"{}"));
    assert!(!is_repeatable(Method::PUT, b""));
    let mut read = request(Method::GET, "/v1/kv/a?raw", Bytes::new()).unwrap();
    read.headers_mut().insert("x-consul-token", HeaderValue::from_static("secret"));
    let copy = repeatable(&read).unwrap();
    assert_eq!((copy.uri(), copy.headers()), (read.uri(), read.headers()));
}

#[test]
fn a_path_that_is_too_long_is_an_error() {
    let path = format!("/v1/internal/agent/elsewhere?service={}", "%2D".repeat(22_000));
    assert!(request(Method::GET, &path, Bytes::new()).is_err());
}
