//! Forwarded requests and joins.

use crate::peer::certs::TestCa;
use crate::peer::fake::{BARRIER_CALLS, CLUSTER, Server, client_identity, connect_as, echo_response, pair};
use bytes::Bytes;
use konsul_replication::peer::{CallError, LocalIdentity, NoResponseReason, NotSentReason, Transport};
use konsul_replication::raft_types::NodeInfo;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::JoinSet;

const LONG_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_calls_at_once_share_one_connection_and_each_gets_its_own_response() {
    let (_ca, server, pool) = pair().await;
    let mut calls = JoinSet::new();
    for n in 0..BARRIER_CALLS {
        let (pool, info) = (pool.clone(), server.info.clone());
        calls.spawn(async move {
            let request = Bytes::from(format!("barrier {n} {}", "x".repeat(n)));
            let answered = pool.call(1, &info, request.clone(), LONG_TIMEOUT).await.unwrap();
            assert_eq!(answered, echo_response("beta", &request));
        });
    }
    let answered = calls.join_all().await;
    assert_eq!(answered.len(), BARRIER_CALLS);
    assert_eq!(server.handler.handshakes.load(Ordering::SeqCst), 1, "one handshake, hence one connection");
}

#[tokio::test]
async fn a_large_request_and_its_response_arrive_whole() {
    let (_ca, server, pool) = pair().await;
    let request = Bytes::from((0..9_000_000u32).map(|n| n.to_le_bytes()[1]).collect::<Vec<u8>>());
    let answered = pool.call(1, &server.info, request.clone(), LONG_TIMEOUT).await.unwrap();
    assert!(answered == echo_response("beta", &request));
}

#[tokio::test]
async fn calls_work_without_encryption() {
    let server = Server::start(Transport::Plain).await;
    let pool = connect_as(Transport::Plain, client_identity());
    let answered = pool.call(1, &server.info, Bytes::from_static(b"hi"), LONG_TIMEOUT).await.unwrap();
    assert_eq!(answered, echo_response("beta", b"hi"));
}

#[tokio::test]
async fn a_call_is_reported_as_lost_if_the_connection_breaks_after_sending() {
    let (_ca, server, pool) = pair().await;
    let call = {
        let (pool, info) = (pool.clone(), server.info.clone());
        tokio::spawn(async move { pool.call(1, &info, Bytes::from_static(b"hold"), LONG_TIMEOUT).await })
    };
    server.handler.held_requests.acquire().await.unwrap().forget();
    server.kill().await;
    let error = call.await.unwrap().unwrap_err();
    assert!(matches!(error, CallError::NoResponse { reason: NoResponseReason::ConnectionBroken(_), .. }), "{error:?}");
}

#[tokio::test]
async fn a_timed_out_call_is_reported_as_lost_and_the_connection_stays_usable() {
    let (_ca, server, pool) = pair().await;
    let short = Duration::from_millis(300);
    let error = pool.call(1, &server.info, Bytes::from_static(b"hold"), short).await.unwrap_err();
    assert!(matches!(error, CallError::NoResponse { reason: NoResponseReason::TimedOut { .. }, .. }), "{error:?}");
    pool.call(1, &server.info, Bytes::from_static(b"next"), LONG_TIMEOUT).await.unwrap();
    assert_eq!(server.handler.handshakes.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_call_is_reported_as_not_sent_if_the_connection_is_refused() {
    let (_ca, server, pool) = pair().await;
    let info = server.info.clone();
    server.kill().await;
    let error = pool.call(1, &info, Bytes::from_static(b"hi"), LONG_TIMEOUT).await.unwrap_err();
    assert!(matches!(error, CallError::NotSent { reason: NotSentReason::Connect(_), .. }), "{error:?}");
}

#[tokio::test]
async fn a_call_is_reported_as_not_sent_if_the_peer_sends_no_greeting() {
    let ca = TestCa::new();
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let info = NodeInfo { peer_address: silent.local_addr().unwrap().to_string(), ..NodeInfo::default() };
    let pool = connect_as(Transport::Tls(ca.tls("beta")), client_identity());
    let error = pool.call(1, &info, Bytes::from_static(b"hi"), Duration::from_millis(100)).await.unwrap_err();
    assert!(matches!(error, CallError::NotSent { reason: NotSentReason::TimedOut { .. }, .. }), "{error:?}");
}

#[tokio::test]
async fn a_peer_before_1_1_0_gets_no_request_and_is_named() {
    let (_ca, server, pool) = pair().await;
    *server.handler.lease.lock().unwrap() = None;
    let error = pool.call(1, &server.info, Bytes::from_static(b"hi"), LONG_TIMEOUT).await.unwrap_err();
    assert!(error.is_peer_too_old(), "{error:?}");
    assert!(konsul_replication::telemetry::chain(&error).contains("alpha runs a Konsul before 1.1.0"), "{error:?}");
}

#[tokio::test]
async fn a_request_longer_than_a_frame_is_not_sent() {
    let (_ca, server, pool) = pair().await;
    let request = Bytes::from(vec![0; konsul_replication::peer::FRAME_BYTES_MAX]);
    let error = pool.call(1, &server.info, request, LONG_TIMEOUT).await.unwrap_err();
    assert!(matches!(error, CallError::NotSent { reason: NotSentReason::RequestTooLong { .. }, .. }), "{error:?}");
}

#[tokio::test]
async fn a_restarted_peer_is_found_again_by_the_next_call() {
    let (ca, server, pool) = pair().await;
    let info = server.info.clone();
    pool.call(1, &info, Bytes::from_static(b"one"), LONG_TIMEOUT).await.unwrap();
    server.kill().await;
    let _server = Server::start_at(&info.peer_address, Transport::Tls(ca.tls("alpha")), Some(CLUSTER)).await;
    // Possibly only this call detects the broken connection. Then the error reports that the request was sent and its response lost.
    while let Err(error) = pool.call(1, &info, Bytes::from_static(b"two"), LONG_TIMEOUT).await {
        assert!(matches!(error, CallError::NoResponse { .. }), "{error:?}");
    }
}

#[tokio::test]
async fn a_node_that_moved_is_called_at_its_new_address() {
    let (ca, old, pool) = pair().await;
    pool.call(1, &old.info, Bytes::from_static(b"one"), LONG_TIMEOUT).await.unwrap();
    let new = Server::start(Transport::Tls(ca.tls("alpha"))).await;
    pool.update_members([(1, &new.info)]);
    pool.call(1, &new.info, Bytes::from_static(b"two"), LONG_TIMEOUT).await.unwrap();
    assert_eq!(new.handler.handshakes.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_node_without_a_cluster_may_send_only_join_requests() {
    let ca = TestCa::new();
    let server = Server::start(Transport::Tls(ca.tls("alpha"))).await;
    let newcomer = LocalIdentity { cluster_id: None, node_id: 0, name: "gamma".to_owned(), epoch: 3 };
    let pool = connect_as(Transport::Tls(ca.tls("gamma")), newcomer);
    let (peer, answered) = pool
        .send_join_request(&server.info.peer_address, Bytes::from_static(b"let me in"), LONG_TIMEOUT)
        .await
        .unwrap();
    assert_eq!((peer.node_id, peer.name.as_str(), peer.cluster_id), (1, "alpha", CLUSTER));
    assert_eq!(answered, echo_response("gamma", b"let me in"));
    let call = pool.call(1, &server.info, Bytes::from_static(b"hi"), LONG_TIMEOUT).await;
    assert!(matches!(call, Err(CallError::NotSent { .. })));
    pool.set_member_identity(LocalIdentity {
        cluster_id: Some(CLUSTER),
        node_id: 3,
        name: "gamma".to_owned(),
        epoch: 3,
    });
    pool.call(1, &server.info, Bytes::from_static(b"hi"), LONG_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_stopped_server_and_a_closed_pool_leave_no_task() {
    let (_ca, server, pool) = pair().await;
    pool.call(1, &server.info, Bytes::from_static(b"hi"), LONG_TIMEOUT).await.unwrap();
    server.stop.cancel();
    server.task.await.unwrap();
    pool.close().await;
    let error = pool.call(1, &server.info, Bytes::from_static(b"hi"), LONG_TIMEOUT).await.unwrap_err();
    assert!(matches!(error, CallError::NotSent { .. }), "{error:?}");
}
