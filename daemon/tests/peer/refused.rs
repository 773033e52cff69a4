//! A client with a wrong identity is refused, and learns the reason if that helps it.

use crate::peer::certs::TestCa;
use crate::peer::fake::{CLUSTER, Server, client_identity, connect_as, pair};
use bytes::Bytes;
use konsul_replication::peer::{
    CallError, ConnectError, HandshakeError, LocalIdentity, NodeIdStatus, NotSentReason, Pool, RefusedCode, Transport,
};
use konsul_replication::raft_types::NodeInfo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

const LONG_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the reason why the call was not sent.
pub(crate) async fn refusal(pool: &Pool, info: &NodeInfo, node_id: u64) -> Arc<ConnectError> {
    match pool.call(node_id, info, Bytes::from_static(b"hi"), LONG_TIMEOUT).await {
        Err(CallError::NotSent { reason: NotSentReason::Connect(error), .. }) => error,
        other => panic!("{other:?}"),
    }
}

/// Returns the reason that the server sent.
pub(crate) fn code(error: &ConnectError) -> RefusedCode {
    match error {
        ConnectError::Handshake { source: HandshakeError::RefusedByPeer { code, text }, .. } => {
            assert!(!text.is_empty());
            *code
        }
        other => panic!("{other:?}"),
    }
}

pub(crate) fn identity(cluster_id: Option<[u8; 16]>, node_id: u64, name: &str) -> LocalIdentity {
    LocalIdentity { cluster_id, node_id, name: name.to_owned(), epoch: 3 }
}

#[tokio::test]
async fn a_node_of_another_ca_is_refused() {
    let (_ca, server, _) = pair().await;
    let stranger = TestCa::new();
    let pool = connect_as(Transport::Tls(stranger.tls("beta")), client_identity());
    assert!(matches!(*refusal(&pool, &server.info, 1).await, ConnectError::Tls { .. }), "we do not trust the server");
    // Now the client trusts the server, but the server does not trust the client.
    let mut config = stranger.config("beta");
    config.ca_file = _ca.path("ca.pem");
    let pool = connect_as(Transport::Tls(konsul_replication::tls::PeerTls::open(config).unwrap()), client_identity());
    let error = refusal(&pool, &server.info, 1).await;
    assert!(matches!(*error, ConnectError::Tls { .. } | ConnectError::Handshake { .. }), "{error:?}");
    assert_eq!(server.handler.handshakes.load(std::sync::atomic::Ordering::SeqCst), 0, "it never came to a handshake");
}

#[tokio::test]
async fn a_node_of_another_cluster_is_refused() {
    let (ca, server, _) = pair().await;
    let pool = connect_as(Transport::Tls(ca.tls("beta")), identity(Some([8; 16]), 2, "beta"));
    assert_eq!(code(&*refusal(&pool, &server.info, 1).await), RefusedCode::WrongCluster);
    let join = pool.send_join_request(&server.info.peer_address, Bytes::new(), LONG_TIMEOUT).await;
    assert!(matches!(join, Err(CallError::NotSent { .. })), "a member of another cluster cannot join either");
}

#[tokio::test]
async fn a_call_meant_for_another_node_is_refused() {
    let (_ca, server, pool) = pair().await;
    assert_eq!(code(&*refusal(&pool, &server.info, 5).await), RefusedCode::WrongNodeId);
    let info = NodeInfo { name: "gamma".to_owned(), ..server.info.clone() };
    let error = refusal(&pool, &info, 1).await;
    let ours = matches!(
        &*error,
        ConnectError::Handshake { source: HandshakeError::RefusedLocally { code: RefusedCode::WrongName, .. }, .. }
    );
    assert!(ours, "{error:?}");
}

#[tokio::test]
async fn a_node_with_the_certificate_of_another_is_refused() {
    let (ca, server, _) = pair().await;
    let pool = connect_as(Transport::Tls(ca.tls("beta")), identity(Some(CLUSTER), 2, "gamma"));
    assert_eq!(code(&*refusal(&pool, &server.info, 1).await), RefusedCode::WrongName);
}

#[tokio::test]
async fn a_node_that_claims_the_id_of_another_member_without_proof_is_refused() {
    let (ca, server, _) = pair().await;
    server.handler.known_nodes.lock().unwrap().insert(2, NodeIdStatus::Member { name: "gamma".to_owned() });
    let pool = connect_as(Transport::Tls(ca.tls("beta")), client_identity());
    assert_eq!(code(&*refusal(&pool, &server.info, 1).await), RefusedCode::WrongName);
}

#[tokio::test]
async fn a_node_that_dials_itself_is_refused() {
    let (ca, server, pool) = pair().await;
    assert!(matches!(*refusal(&pool, &server.info, 2).await, ConnectError::SelfConnect { node_id: 2 }));
    let pool = connect_as(Transport::Tls(ca.tls("alpha")), identity(None, 0, "alpha"));
    match pool.send_join_request(&server.info.peer_address, Bytes::new(), LONG_TIMEOUT).await {
        Err(CallError::NotSent { reason: NotSentReason::Connect(error), .. }) => {
            assert_eq!(code(&error), RefusedCode::SameIdentity);
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_node_without_a_cluster_refuses_every_member() {
    let ca = TestCa::new();
    let server = Server::start_at("127.0.0.1:0", Transport::Tls(ca.tls("alpha")), None).await;
    let pool = connect_as(Transport::Tls(ca.tls("beta")), client_identity());
    assert_eq!(code(&*refusal(&pool, &server.info, 1).await), RefusedCode::ServerNotMember);
}

#[tokio::test]
async fn a_plaintext_connection_to_a_tls_node_is_refused() {
    let (_ca, server, _) = pair().await;
    let pool = connect_as(Transport::Plain, client_identity());
    assert!(matches!(*refusal(&pool, &server.info, 1).await, ConnectError::Handshake { .. }));
}

/// Opens a TLS connection without the client code of nodes. With `None`, it has no certificate.
pub(crate) async fn connect_raw(
    ca: &TestCa,
    server: &Server,
    name: Option<&str>,
    versions: &[&'static SupportedProtocolVersion],
) -> io::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca.path("ca.pem")).unwrap()).unwrap();
    let provider = konsul_replication::tls::crypto_provider();
    let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(versions).unwrap();
    let builder = builder.with_root_certificates(roots);
    let config = match name {
        None => builder.with_no_client_auth(),
        Some(name) => {
            let files = ca.config(name);
            let chain = vec![CertificateDer::from_pem_file(files.cert_file).unwrap()];
            builder.with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(files.key_file).unwrap()).unwrap()
        }
    };
    let stream = TcpStream::connect(server.address).await?;
    TlsConnector::from(Arc::new(config)).connect(ServerName::try_from("localhost").unwrap(), stream).await
}

pub(crate) const TLS13: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];

/// Shorter than the server's timeout of a handshake, so a connection that closes earlier was refused for a reason.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(4);

/// Sends bytes, and returns everything that was received until the server closed the connection, and how it ended.
pub(crate) async fn exchange(mut stream: TlsStream<TcpStream>, bytes: &[u8]) -> (Vec<u8>, io::Result<()>) {
    let mut heard = Vec::new();
    let talk = async {
        stream.write_all(bytes).await?;
        stream.flush().await?;
        while stream.read_buf(&mut heard).await? > 0 {}
        Ok(())
    };
    let end = tokio::time::timeout(CLOSE_TIMEOUT, talk).await.expect("the server hangs up");
    (heard, end)
}

/// Checks that the server sent only a welcome, or nothing if a reset arrived first.
pub(crate) fn assert_only_welcome(heard: &[u8]) {
    let length = heard.first().map_or(0, |length| 4 + usize::from(*length));
    assert!(heard.is_empty() || heard[4] == 0x02 && heard.len() == length, "{heard:02x?}");
}

/// Returns the first frame of node 2, "beta", which wants to forward a request to node 1.
pub(crate) fn hello() -> Vec<u8> {
    let mut hello = vec![0, 0, 0, 0, 0x01, 0];
    hello.extend_from_slice(b"KNSL\x01\x01\x04");
    hello.extend_from_slice(&CLUSTER);
    // Node 2 calls node 1, and both are in epoch 3.
    hello.extend_from_slice(b"\x02\x04beta\x01\x03");
    let length = u32::try_from(hello.len() - 4).unwrap();
    hello[..4].copy_from_slice(&length.to_le_bytes());
    hello
}

#[tokio::test]
async fn a_client_without_a_certificate_is_refused() {
    let (ca, server, _) = pair().await;
    let refused = match connect_raw(&ca, &server, None, TLS13).await {
        Ok(stream) => exchange(stream, &hello()).await.1.unwrap_err(),
        Err(error) => error,
    };
    assert!(refused.to_string().contains("ertificate"), "{refused}");
    assert_eq!(server.handler.handshakes.load(std::sync::atomic::Ordering::SeqCst), 0);
}

#[tokio::test]
async fn tls_1_2_is_refused_where_1_3_is_the_minimum() {
    let (ca, server, _) = pair().await;
    let old = connect_raw(&ca, &server, Some("beta"), &[&rustls::version::TLS12]).await;
    assert!(old.is_err());
}

#[tokio::test]
async fn tls_1_2_is_accepted_where_it_is_permitted() {
    let ca = TestCa::new();
    let mut config = ca.config("alpha");
    config.min_version = konsul_replication::tls::TlsVersion::V1_2;
    let server = Server::start(Transport::Tls(konsul_replication::tls::PeerTls::open(config).unwrap())).await;
    let old = connect_raw(&ca, &server, Some("beta"), &[&rustls::version::TLS12]).await.unwrap();
    drop(old);
    let pool = connect_as(Transport::Tls(ca.tls("gamma")), identity(Some(CLUSTER), 3, "gamma"));
    pool.call(1, &server.info, Bytes::from_static(b"hi"), LONG_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_malformed_message_is_refused() {
    let (ca, server, pool) = pair().await;
    let beta = || connect_raw(&ca, &server, Some("beta"), TLS13);

    let (heard, _) = exchange(beta().await.unwrap(), b"GET / HTTP/1.1\r\n\r\n").await;
    assert!(heard.is_empty(), "a length beyond the handshake's bound: {heard:02x?}");

    let mut no_magic = hello();
    no_magic[6] = b'X';
    let (heard, _) = exchange(beta().await.unwrap(), &no_magic).await;
    assert_eq!((heard[4], heard[6]), (0x03, 7), "Refused, malformed");

    let after_welcome: [&[u8]; 4] = [
        &u32::MAX.to_le_bytes(),
        // A frame of an unknown kind, an append on a forward connection, and a frame without an id.
        &[2, 0, 0, 0, 0x7f, 1],
        &[2, 0, 0, 0, 0x10, 1],
        &[1, 0, 0, 0, 0x14],
    ];
    for more in after_welcome {
        let (heard, _) = exchange(beta().await.unwrap(), &[hello().as_slice(), more].concat()).await;
        assert_only_welcome(&heard);
    }

    let mut truncated = beta().await.unwrap();
    truncated.write_all(&[hello().as_slice(), &[200, 0, 0, 0, 0x14, 1]].concat()).await.unwrap();
    truncated.shutdown().await.unwrap();
    assert_only_welcome(&exchange(truncated, b"").await.0);

    let mut raw = TcpStream::connect(server.address).await.unwrap();
    raw.write_all(&[0xff; 64]).await.unwrap();
    let mut heard = Vec::new();
    let end = tokio::time::timeout(CLOSE_TIMEOUT, raw.read_to_end(&mut heard)).await.expect("the server hangs up");
    assert!(heard.len() < 16, "a TLS alert at most: {heard:02x?} {end:?}");

    pool.call(1, &server.info, Bytes::from_static(b"hi"), LONG_TIMEOUT).await.unwrap();
}
