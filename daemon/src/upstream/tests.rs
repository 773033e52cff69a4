//! Tests of the connections to servers, over streams in memory.

use super::connection::HeartbeatStream;
use super::*;
use hyper::Method;
use hyper::client::conn::http1;
use hyper::header::HeaderValue;
use hyper_util::rt::TokioIo;
use rcgen::KeyPair;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

const SERVER: &str = "10.0.0.1:8300";
const NEXT: &str = "10.0.0.2:8300";

fn upstream(tasks: &TaskTracker) -> Upstream {
    let tls = AgentTls::new(&KeyPair::generate().unwrap().serialize_pem(), "web7").unwrap();
    Upstream::new(tls, [0; 32], vec![SERVER.to_owned()], tasks.clone(), Handle::current())
}

/// Completes a request on a new connection, and returns the end of the server.
async fn exchange(upstream: &Upstream) -> DuplexStream {
    let (near, mut far) = duplex(1_024);
    let stream = HeartbeatStream::new(near);
    let (mut requests, connection) = http1::handshake::<_, Body>(TokioIo::new(stream.clone())).await.unwrap();
    upstream.shared.tasks.spawn(connection);
    let sent = requests.send_request(build_request(Method::GET, "/", Bytes::new()).unwrap());
    let answered = async {
        assert_ne!(far.read(&mut [0; 1_024]).await.unwrap(), 0);
        far.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.unwrap();
    };
    let (response, ()) = tokio::join!(sent, answered);
    requests.ready().await.unwrap();
    upstream.save_heartbeat_connection(SERVER, Http1Connection { requests, stream }, &response.unwrap());
    far
}

#[tokio::test]
async fn during_shutdown_a_server_connection_closes_after_its_response() {
    let tasks = TaskTracker::new();
    tasks.close();
    let upstream = upstream(&tasks);
    let _server = exchange(&upstream).await;
    timeout(Duration::from_secs(10), tasks.wait()).await.expect("the connection is still open");
}

#[tokio::test]
async fn a_blocking_query_ends_when_the_agent_switches_servers() {
    let tls = AgentTls::new(&KeyPair::generate().unwrap().serialize_pem(), "web7").unwrap();
    let servers = [SERVER, NEXT].map(str::to_owned).to_vec();
    let upstream = Upstream::new(tls, [0; 32], servers, TaskTracker::new(), Handle::current());
    let former = upstream.server_switch_token();
    upstream.switch_to_next_server();
    assert!(former.is_cancelled() && !upstream.server_switch_token().is_cancelled());
}

#[tokio::test]
async fn a_late_failure_of_the_previous_server_does_not_affect_the_current_one() {
    let upstream = upstream(&TaskTracker::new());
    let mut heartbeats = exchange(&upstream).await;
    upstream.add_servers(vec![NEXT.to_owned()]);
    let fails = async move {
        heartbeats.read_u8().await.unwrap();
    };
    let requested = upstream.long_poll(build_request(Method::GET, "/", Bytes::new()).unwrap());
    let (response, (), ()) = tokio::join!(biased; requested, async { upstream.switch_away_from(SERVER) }, fails);
    assert!(matches!(response, Some(Err(UpstreamError::LostAfterSend))), "{response:?}");
    assert_eq!(upstream.current_server().as_deref(), Some(NEXT));
    let mut state = upstream.state();
    let connections =
        [SERVER, NEXT].map(|server| state.stop_tokens_by_server.entry(server.to_owned()).or_default().clone());
    state.abandon_server(SERVER);
    assert_eq!(connections.map(|connections| connections.is_cancelled()), [true, false]);
    assert_eq!(state.servers.current(), Some(NEXT));
}

#[tokio::test]
async fn a_host_stays_with_a_server_that_only_lacks_a_leader() {
    let upstream = upstream(&TaskTracker::new());
    let mut heartbeats = exchange(&upstream).await;
    upstream.add_servers(vec![NEXT.to_owned()]);
    let watches = upstream.server_switch_token();
    let refuses = async {
        assert_ne!(heartbeats.read(&mut [0; 1_024]).await.unwrap(), 0);
        let response = b"HTTP/1.1 500 Internal Server Error\r\nx-konsul-reason: no-leader\r\ncontent-length: 17\r\n\r\nNo cluster leader";
        heartbeats.write_all(response).await.unwrap();
    };
    let requested = upstream.long_poll(build_request(Method::GET, "/", Bytes::new()).unwrap());
    let (reply, ()) = tokio::join!(requested, refuses);
    assert!(is_no_leader_error(&reply.unwrap().unwrap()));
    assert_eq!(upstream.current_server().as_deref(), Some(SERVER));
    assert!(!watches.is_cancelled());
    assert!(upstream.state().last_contact.without_leader.is_some() && upstream.is_leader_unreachable());
}

#[tokio::test]
async fn heartbeats_go_to_the_new_server_after_a_switch() {
    let upstream = upstream(&TaskTracker::new());
    let mut heartbeats = exchange(&upstream).await;
    upstream.add_servers(vec![NEXT.to_owned()]);
    let confirms = async {
        // The request, and the first heartbeat.
        for _ in 0..2 {
            assert_ne!(heartbeats.read(&mut [0; 1_024]).await.unwrap(), 0);
        }
        heartbeats.write_all(b"HTTP/1.1 102 Processing\r\n\r\n").await.unwrap();
        upstream.switch_away_from(SERVER);
    };
    let connections = upstream.state().stop_tokens_by_server.entry(SERVER.to_owned()).or_default().clone();
    let requested = upstream.long_poll(build_request(Method::GET, "/", Bytes::new()).unwrap());
    let (response, ()) = tokio::join!(requested, confirms);
    assert!(response.is_none(), "{response:?}");
    assert!(!connections.is_cancelled(), "the request only ended when the former server was silent");
}

#[test]
fn only_reads_and_session_renewals_are_resent() {
    let is_repeatable = |method, body: &'static [u8]| {
        clone_if_idempotent(&build_request(method, "/v1/kv/a?raw", body).unwrap()).is_some()
    };
    assert!(is_repeatable(Method::GET, b""));
    assert!(!is_repeatable(Method::GET, b"{}"));
    assert!(!is_repeatable(Method::PUT, b""));
    for (path, expected) in [("/v1/session/renew/7", Some(Method::PUT)), ("/v1/session/create", None)] {
        let copy = clone_if_idempotent(&build_request(Method::PUT, path, Bytes::new()).unwrap());
        assert_eq!(copy.map(|copy| copy.method().clone()), expected);
    }
    let mut read = build_request(Method::GET, "/v1/kv/a?raw", Bytes::new()).unwrap();
    read.headers_mut().insert("x-consul-token", HeaderValue::from_static("secret"));
    let copy = clone_if_idempotent(&read).unwrap();
    assert_eq!((copy.uri(), copy.headers()), (read.uri(), read.headers()));
}

#[test]
fn a_path_that_is_too_long_is_an_error() {
    let path = format!("/v1/internal/agent/elsewhere?service={}", "%2D".repeat(22_000));
    assert!(build_request(Method::GET, &path, Bytes::new()).is_err());
}
