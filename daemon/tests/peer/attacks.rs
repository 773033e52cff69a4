//! Attacks on the peer port of a cluster with its own CA.

use crate::peer::cluster_ca::{HOUR, issued, material, member, new_ca, tls, transport};
use crate::peer::fake::{Server, connect_as};
use crate::peer::old_tls::tls_1_1_hello;
use crate::peer::refused::{CLOSE_TIMEOUT, code, identity, refusal};
use bytes::Bytes;
use konsul_replication::peer::{CallError, ConnectError, HandshakeError, NodeIdStatus, NotSentReason, RefusedCode};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const LONG_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn a_member_with_its_own_certificate_is_accepted() {
    let ca = new_ca();
    let server = Server::start(transport(&material(&ca, 1, "alpha"))).await;
    let pool = connect_as(transport(&material(&ca, 2, "beta")), member(2, "beta"));
    pool.call(1, &server.info, Bytes::from_static(b"hi"), LONG_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_certificate_of_another_ca_with_the_same_name_is_refused() {
    let (ca, forger) = (new_ca(), new_ca());
    let server = Server::start(transport(&material(&ca, 1, "alpha"))).await;
    let mut forged = material(&forger, 2, "beta");
    forged.roots = vec![ca.certificate().clone()];
    let pool = connect_as(transport(&forged), member(2, "beta"));
    let error = refusal(&pool, &server.info, 1).await;
    assert!(matches!(*error, ConnectError::Tls { .. } | ConnectError::Handshake { .. }), "{error:?}");
    assert_eq!(server.handler.handshakes.load(Ordering::SeqCst), 0, "it never came to a handshake");
}

#[tokio::test]
async fn an_expired_certificate_at_either_end_is_refused() {
    let ca = new_ca();
    let late = HOUR + Duration::from_secs(5);
    let server = Server::start(transport(&material(&ca, 1, "alpha"))).await;
    let pool = connect_as(transport(&issued(&ca, 2, "beta", late)), member(2, "beta"));
    let error = refusal(&pool, &server.info, 1).await;
    assert!(matches!(*error, ConnectError::Tls { .. } | ConnectError::Handshake { .. }), "{error:?}");
    assert_eq!(server.handler.handshakes.load(Ordering::SeqCst), 0);

    let server = Server::start(transport(&issued(&ca, 1, "alpha", late))).await;
    let pool = connect_as(transport(&material(&ca, 2, "beta")), member(2, "beta"));
    let error = refusal(&pool, &server.info, 1).await;
    let advice = "has expired; check the clocks of both hosts";
    assert!(matches!(&*error, ConnectError::Tls { source, .. } if source.to_string().ends_with(advice)), "{error:?}");
}

#[tokio::test]
async fn a_valid_certificate_with_another_nodes_id_is_refused() {
    let ca = new_ca();
    let server = Server::start(transport(&material(&ca, 1, "alpha"))).await;
    let beta = || transport(&material(&ca, 2, "beta"));
    let pool = connect_as(beta(), member(3, "beta"));
    assert_eq!(code(&*refusal(&pool, &server.info, 1).await), RefusedCode::WrongNodeId);
    let pool = connect_as(beta(), member(2, "gamma"));
    assert_eq!(code(&*refusal(&pool, &server.info, 1).await), RefusedCode::WrongName);
    let pool = connect_as(beta(), identity(Some([8; 16]), 2, "beta"));
    assert_eq!(code(&*refusal(&pool, &server.info, 1).await), RefusedCode::WrongNodeId);
}

#[tokio::test]
async fn a_server_with_a_valid_certificate_and_another_nodes_id_is_refused() {
    let ca = new_ca();
    // The server claims to be node 1, "alpha", but its certificate is for node 5.
    let server = Server::start(transport(&material(&ca, 5, "alpha"))).await;
    let pool = connect_as(transport(&material(&ca, 2, "beta")), member(2, "beta"));
    let error = refusal(&pool, &server.info, 1).await;
    let ours = matches!(
        &*error,
        ConnectError::Handshake { source: HandshakeError::RefusedLocally { code: RefusedCode::WrongNodeId, .. }, .. }
    );
    assert!(ours, "{error:?}");
}

#[tokio::test]
async fn a_join_request_with_a_member_certificate_is_refused() {
    let ca = new_ca();
    let server = Server::start(transport(&material(&ca, 1, "alpha"))).await;
    let pool = connect_as(transport(&material(&ca, 2, "beta")), identity(None, 0, "beta"));
    match pool.send_join_request(&server.info.peer_address, Bytes::from_static(b"let me in"), LONG_TIMEOUT).await {
        Err(CallError::NotSent { reason: NotSentReason::Connect(error), .. }) => {
            assert_eq!(code(&error), RefusedCode::WrongNodeId);
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_retired_or_renamed_node_is_refused() {
    let ca = new_ca();
    let server = Server::start(transport(&material(&ca, 1, "alpha"))).await;
    server.handler.known_nodes.lock().unwrap().insert(2, NodeIdStatus::Retired);
    server.handler.known_nodes.lock().unwrap().insert(3, NodeIdStatus::Member { name: "gamma".to_owned() });
    let pool = connect_as(transport(&material(&ca, 2, "beta")), member(2, "beta"));
    assert_eq!(code(&*refusal(&pool, &server.info, 1).await), RefusedCode::NodeIdRetired);
    // The certificate proves the id, so its name may be newer than that in the membership.
    for name in ["gamma", "delta"] {
        let pool = connect_as(transport(&material(&ca, 3, name)), member(3, name));
        pool.call(1, &server.info, Bytes::from_static(b"hi"), LONG_TIMEOUT).await.unwrap();
    }
}

#[tokio::test]
async fn a_node_that_is_retired_while_it_is_connected_is_cut_off() {
    let ca = new_ca();
    let server = Server::start(transport(&material(&ca, 1, "alpha"))).await;
    let pool = connect_as(transport(&material(&ca, 2, "beta")), member(2, "beta"));
    pool.call(1, &server.info, Bytes::from_static(b"hi"), LONG_TIMEOUT).await.unwrap();
    server.handler.known_nodes.lock().unwrap().insert(2, NodeIdStatus::Retired);
    let error = pool.call(1, &server.info, Bytes::from_static(b"hold"), LONG_TIMEOUT).await.unwrap_err();
    assert!(matches!(error, CallError::NoResponse { .. } | CallError::NotSent { .. }), "{error:?}");
    assert_eq!(code(&*refusal(&pool, &server.info, 1).await), RefusedCode::NodeIdRetired);
}

#[tokio::test]
async fn a_node_of_the_epoch_before_a_recovery_is_refused() {
    let ca = new_ca();
    let server = Server::start(transport(&material(&ca, 1, "alpha"))).await;
    let beta = material(&ca, 2, "beta");
    for (epoch, expected) in [
        (1, RefusedCode::ClientEpochOutdated),
        (7, RefusedCode::ServerEpochOutdated),
        (3_000_001, RefusedCode::ConflictingEpochs),
    ] {
        let pool = connect_as(transport(&beta), konsul_replication::peer::LocalIdentity { epoch, ..member(2, "beta") });
        assert_eq!(code(&*refusal(&pool, &server.info, 1).await), expected);
        let reported = tokio::time::timeout(Duration::from_millis(1), pool.until_epoch_outdated()).await;
        assert_eq!(
            reported.is_ok(),
            expected == RefusedCode::ClientEpochOutdated,
            "only a node that was left behind learns it"
        );
    }
}

#[tokio::test]
async fn tls_1_1_is_refused() {
    let ca = new_ca();
    for min_version in [konsul_replication::tls::TlsVersion::V1_2, konsul_replication::tls::TlsVersion::V1_3] {
        let tls = konsul_replication::tls::PeerTls::from_credentials(&material(&ca, 1, "alpha"), min_version).unwrap();
        let server = Server::start(konsul_replication::peer::Transport::Tls(tls)).await;
        let mut raw = TcpStream::connect(server.address).await.unwrap();
        raw.write_all(&tls_1_1_hello()).await.unwrap();
        let mut heard = Vec::new();
        // The way in which the connection ends does not matter, only the bytes received before.
        drop(tokio::time::timeout(CLOSE_TIMEOUT, raw.read_to_end(&mut heard)).await.expect("the server hangs up"));
        assert!(heard.is_empty() || heard[0] == 21, "a fatal alert, no hello: {heard:02x?}");
        assert_eq!(server.handler.handshakes.load(Ordering::SeqCst), 0);
        let reported = server.handler.refusals.lock().unwrap().clone();
        assert!(reported.len() == 1 && reported[0].starts_with("TLS: "), "{reported:?}");
    }
}

#[tokio::test]
async fn a_connection_that_closes_without_a_request_is_not_reported() {
    let ca = new_ca();
    let server = Server::start(transport(&material(&ca, 1, "alpha"))).await;
    // A load balancer does the same to check whether the port is open.
    for _ in 0..3 {
        drop(TcpStream::connect(server.address).await.unwrap());
    }
    let mut raw = TcpStream::connect(server.address).await.unwrap();
    raw.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let mut heard = Vec::new();
    drop(tokio::time::timeout(CLOSE_TIMEOUT, raw.read_to_end(&mut heard)).await.expect("the server hangs up"));
    let reported = server.handler.refusals.lock().unwrap().clone();
    assert_eq!(reported.len(), 1, "the request alone: {reported:?}");
}

#[tokio::test]
async fn replacing_certificates_keeps_open_connections_and_applies_to_new_ones() {
    let (old, new) = (new_ca(), new_ca());
    let (mut alpha, mut beta) = (material(&old, 1, "alpha"), material(&old, 2, "beta"));
    let server_tls = tls(&alpha);
    let server = Server::start(konsul_replication::peer::Transport::Tls(server_tls.clone())).await;
    let client_tls = tls(&beta);
    let pool = connect_as(konsul_replication::peer::Transport::Tls(client_tls.clone()), member(2, "beta"));
    let say = |text: &'static str| pool.call(1, &server.info, Bytes::from_static(text.as_bytes()), LONG_TIMEOUT);
    say("before").await.unwrap();
    // This is a complete rotation: trust both CAs, sign with the new one, and remove the old one.
    for (node, tls) in [(&mut alpha, &server_tls), (&mut beta, &client_tls)] {
        node.roots.push(new.certificate().clone());
        tls.replace_credentials(node).unwrap();
    }
    say("trusted").await.unwrap();
    for (node, tls, fresh) in
        [(&mut alpha, &server_tls, material(&new, 1, "alpha")), (&mut beta, &client_tls, material(&new, 2, "beta"))]
    {
        *node = fresh;
        tls.replace_credentials(node).unwrap();
    }
    say("exchanged").await.unwrap();
    assert_eq!(server.handler.handshakes.load(Ordering::SeqCst), 1, "one handshake, hence one connection");
    let fresh = connect_as(konsul_replication::peer::Transport::Tls(client_tls), member(2, "beta"));
    fresh.call(1, &server.info, Bytes::from_static(b"new"), LONG_TIMEOUT).await.unwrap();
    let late = connect_as(transport(&material(&old, 3, "gamma")), member(3, "gamma"));
    assert!(late.call(1, &server.info, Bytes::from_static(b"old"), LONG_TIMEOUT).await.is_err());
}
