//! Clients that have no certificate yet, and members that pretend to have none.

use crate::peer::cluster_ca::{material, member, new_ca, tls, transport};
use crate::peer::fake::{Server, connect_as, echo_response};
use crate::peer::refused::{CLOSE_TIMEOUT, assert_only_welcome, hello};
use bytes::Bytes;
use konsul_replication::peer::{EnrolError, Transport, enrol};
use konsul_replication::tls::{JoinTrust, MemberId, PeerTls, TlsVersion, connect_to_join};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

const LONG_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn a_joining_node_that_pinned_the_ca_shares_a_per_connection_tls_exporter_with_the_server() {
    let ca = new_ca();
    let server = Server::start(transport(&material(&ca, 1, "alpha"))).await;
    let trust = JoinTrust::Pinned(ca.public_key_pin());
    let mut seen = Vec::new();
    for _ in 0..2 {
        let mut exporter = None;
        let request = |bytes: &[u8; 32]| {
            exporter = Some(*bytes);
            b"let me in".to_vec()
        };
        let enrolled = enrol(&server.info.peer_address, &trust, request, LONG_TIMEOUT).await.unwrap();
        assert_eq!(enrolled.payload, echo_response("127.0.0.1", b"let me in"));
        assert_eq!(Some(enrolled.tls_exporter), exporter);
        let shown = enrolled.server_identity.unwrap();
        let alpha = MemberId { cluster_id: [7; 16], node_id: 1 };
        assert_eq!((shown.name.as_str(), shown.member), ("alpha", Some(alpha)));
        seen.push(enrolled.tls_exporter);
    }
    let heard: Vec<[u8; 32]> =
        server.handler.enrolments.lock().unwrap().iter().map(|(exporter, _)| *exporter).collect();
    assert_eq!(heard, seen, "both ends know the same");
    assert_ne!(seen[0], seen[1], "what is proven on one connection proves nothing on the next");
}

#[tokio::test]
async fn a_server_of_another_ca_than_the_pinned_one_receives_nothing() {
    let (ca, other) = (new_ca(), new_ca());
    let requested = |_: &[u8; 32]| -> Vec<u8> { panic!("nothing is sent to a server that proves nothing") };
    // Four cases: a wrong pin; a man in the middle with another CA; a server that presents the right CA beside its own
    // certificate; and a node that is in no cluster.
    let mut beside = material(&other, 1, "alpha");
    beside.roots.push(ca.certificate().clone());
    let newcomer = Transport::Tls(PeerTls::without_certificate(TlsVersion::V1_3).unwrap());
    for transport in [transport(&material(&other, 1, "alpha")), transport(&beside), newcomer] {
        let server = Server::start(transport).await;
        let error = enrol(&server.info.peer_address, &JoinTrust::Pinned(ca.public_key_pin()), requested, LONG_TIMEOUT)
            .await
            .unwrap_err();
        assert!(matches!(error, EnrolError::UntrustedServer { .. }), "{error:?}");
        assert!(server.handler.enrolments.lock().unwrap().is_empty());
    }
}

#[tokio::test]
async fn a_pin_of_the_old_ca_is_verified_through_the_bridge_certificate() {
    use konsuld::cluster::ca::{CaRecord, RotationStage, SealingKey};
    let (old, new) = (new_ca(), new_ca());
    let key = SealingKey::create().unwrap();
    let first = CaRecord::for_new_cluster(old.seal([7; 16], (1, RotationStage::Active), &key, None).unwrap());
    let next = new.seal([7; 16], (2, RotationStage::Next), &key, Some(&old)).unwrap();
    let rotated = first.with_next(next).unwrap().with_next_active().unwrap().with_active_only();
    let mut alpha = material(&new, 1, "alpha");
    alpha.cross_signed = rotated.cross_cert_chain();
    let server = Server::start(transport(&alpha)).await;
    for pin in [old.public_key_pin(), new.public_key_pin()] {
        enrol(&server.info.peer_address, &JoinTrust::Pinned(pin), |_| b"hi".to_vec(), LONG_TIMEOUT).await.unwrap();
    }
    // Members do not use the cross-certificate, because they trust only the CAs in the cluster's record.
    let pool = connect_as(transport(&material(&old, 2, "beta")), member(2, "beta"));
    assert!(pool.call(1, &server.info, Bytes::from_static(b"hi"), LONG_TIMEOUT).await.is_err());
}

#[tokio::test]
async fn two_nodes_without_a_cluster_exchange_only_join_messages() {
    let newcomer = PeerTls::without_certificate(TlsVersion::V1_3).unwrap();
    let server = Server::start_at("127.0.0.1:0", Transport::Tls(newcomer.clone()), None).await;
    let enrolled =
        enrol(&server.info.peer_address, &JoinTrust::BootstrapSecret, |_| b"who forms?".to_vec(), LONG_TIMEOUT)
            .await
            .unwrap();
    assert_eq!((enrolled.payload, enrolled.server_identity), (echo_response("127.0.0.1", b"who forms?"), None));
    let ca = new_ca();
    let pool = connect_as(transport(&material(&ca, 2, "beta")), member(2, "beta"));
    assert!(pool.call(1, &server.info, Bytes::from_static(b"hi"), LONG_TIMEOUT).await.is_err());
    assert_eq!(newcomer.name(), None);
    newcomer.replace_credentials(&material(&ca, 1, "alpha")).unwrap();
    assert_eq!(newcomer.name().as_deref(), Some("alpha"), "it joined, on the port that was open all the time");
    enrol(&server.info.peer_address, &JoinTrust::Pinned(ca.public_key_pin()), |_| b"hi".to_vec(), LONG_TIMEOUT)
        .await
        .unwrap();
}

/// Opens a connection without a client certificate.
async fn connect_anonymously(server: &Server) -> TlsStream<TcpStream> {
    let stream = TcpStream::connect(server.address).await.unwrap();
    connect_to_join(server.address.ip(), stream, &JoinTrust::BootstrapSecret, None).await.unwrap().stream
}

/// Sends bytes, and returns everything that the server sends before it closes the connection.
async fn exchange(mut stream: impl AsyncReadExt + AsyncWriteExt + Unpin, bytes: &[u8]) -> Vec<u8> {
    let mut heard = Vec::new();
    let talk = async {
        stream.write_all(bytes).await?;
        stream.flush().await?;
        stream.read_to_end(&mut heard).await
    };
    // The way in which the connection ends does not matter, only the bytes received before.
    drop(tokio::time::timeout(CLOSE_TIMEOUT, talk).await.expect("the server hangs up"));
    heard
}

#[tokio::test]
async fn a_joining_node_that_uses_the_member_protocol_is_refused() {
    let ca = new_ca();
    let server = Server::start(transport(&material(&ca, 1, "alpha"))).await;
    let frames: [&[u8]; 5] = [
        &hello(),
        // Frames to join, forward and append, and one that exceeds the size limit for clients without a certificate.
        &[2, 0, 0, 0, 0x15, 1],
        &[2, 0, 0, 0, 0x14, 1],
        &[2, 0, 0, 0, 0x10, 1],
        &[0, 0, 1, 0, 0x16, 1],
    ];
    for frame in frames {
        assert_eq!(exchange(connect_anonymously(&server).await, frame).await, b"", "{frame:02x?}");
    }
    // Only one request per connection is allowed.
    let twice = exchange(
        connect_anonymously(&server).await,
        &[4, 0, 0, 0, 0x16, 1, b'h', b'i', 4, 0, 0, 0, 0x16, 2, b'h', b'o'],
    )
    .await;
    assert_eq!(&twice[4..], [&[0x80, 1], &echo_response("127.0.0.1", b"hi")[..]].concat());
    assert_eq!(server.handler.enrolments.lock().unwrap().len(), 1);
    assert_eq!(server.handler.handshakes.load(std::sync::atomic::Ordering::SeqCst), 0, "no handshake of members");
}

#[tokio::test]
async fn a_member_that_uses_the_enrolment_protocol_is_refused() {
    let ca = new_ca();
    let server = Server::start(transport(&material(&ca, 1, "alpha"))).await;
    let beta = tls(&material(&ca, 2, "beta"));
    let connected = || async {
        let stream = TcpStream::connect(server.address).await.unwrap();
        beta.connect(server.address.ip(), stream).await.unwrap().0
    };
    let request = [4, 0, 0, 0, 0x16, 1, b'h', b'i'];
    let first = exchange(connected().await, &request).await;
    assert_eq!((first[4], first[6]), (0x03, 7), "Refused, malformed: {first:02x?}");
    assert_only_welcome(&exchange(connected().await, &[hello().as_slice(), &request].concat()).await);
    assert!(server.handler.enrolments.lock().unwrap().is_empty());
}

#[tokio::test]
async fn an_address_with_too_many_failures_is_dropped_early_except_for_member_connections() {
    let ca = new_ca();
    let server = Server::start(transport(&material(&ca, 1, "alpha"))).await;
    server.handler.blocked_addresses.lock().unwrap().push("127.0.0.1".parse().unwrap());
    let requested = |_: &[u8; 32]| -> Vec<u8> { panic!("TLS never stood") };
    let error = enrol(&server.info.peer_address, &JoinTrust::Pinned(ca.public_key_pin()), requested, LONG_TIMEOUT)
        .await
        .unwrap_err();
    assert!(matches!(error, EnrolError::UntrustedServer { .. }), "{error:?}");
    let pool = connect_as(transport(&material(&ca, 2, "beta")), member(2, "beta"));
    pool.call(1, &server.info, Bytes::from_static(b"hi"), LONG_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn silent_connections_do_not_keep_members_out() {
    let ca = new_ca();
    let server = Server::start(transport(&material(&ca, 1, "alpha"))).await;
    let mut silent = Vec::new();
    for _ in 0..64 {
        let stream = TcpStream::connect(server.address).await.unwrap();
        // After the first few, the server does not even answer.
        silent.push(connect_to_join(server.address.ip(), stream, &JoinTrust::BootstrapSecret, None).await.ok());
    }
    assert_eq!(silent.iter().flatten().count(), 16);
    let pool = connect_as(transport(&material(&ca, 2, "beta")), member(2, "beta"));
    pool.call(1, &server.info, Bytes::from_static(b"hi"), LONG_TIMEOUT).await.unwrap();
}
