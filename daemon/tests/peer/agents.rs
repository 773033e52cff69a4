//! Agents. They have a key of their own, and no certificate of the cluster.

use crate::peer::cluster_ca::{material, new_ca, transport};
use crate::peer::fake::{CLUSTER, Server};
use crate::peer::refused::CLOSE_TIMEOUT;
use konsuld::peer::{Limits, Transport};
use konsuld::tasks::TaskTracker;
use konsuld::tls::{AgentProtocol, AgentTls, PeerTls, TlsCredentials, TlsVersion};
use konsuld::upstream::{self, Upstream, channel_failure};
use rcgen::{KeyPair, PublicKeyData as _};
use rustls::server::Acceptor;
use rustls::{NamedGroup, ServerConfig};
use sha2::{Digest as _, Sha256};
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::client::TlsStream;

async fn connect(server: &Server, host: &AgentTls, pin: [u8; 32]) -> io::Result<TlsStream<TcpStream>> {
    let stream = TcpStream::connect(server.address).await?;
    host.connect(server.address.ip(), stream, pin, AgentProtocol::Http2).await
}

#[tokio::test]
async fn an_agent_is_identified_by_its_key_and_uses_no_connection_slot_of_members() {
    let ca = new_ca();
    let one = Limits { connections_max: 1 };
    let mut server =
        Server::with_limits("127.0.0.1:0", transport(&material(&ca, 1, "alpha")), Some(CLUSTER), one).await;
    let key = KeyPair::generate().unwrap();
    let host = AgentTls::new(&key.serialize_pem(), "web7").unwrap();
    let mut first = connect(&server, &host, ca.public_key_pin()).await.unwrap();
    let mut accepted = server.agents.recv().await.unwrap();
    let spki: [u8; 32] = Sha256::digest(key.subject_public_key_info()).into();
    assert_eq!((accepted.name.as_str(), accepted.spki_sha256), ("web7", spki));
    assert_eq!(accepted.address, first.get_ref().0.local_addr().unwrap());
    let again = async { while connect(&server, &host, ca.public_key_pin()).await.is_err() {} };
    timeout(CLOSE_TIMEOUT, again).await.expect("the first connection still keeps the only place");
    first.write_all(b"ask").await.unwrap();
    let mut heard = [0; 3];
    accepted.stream.read_exact(&mut heard).await.unwrap();
    assert_eq!(&heard, b"ask");
}

#[tokio::test]
async fn members_connect_while_many_hosts_wait_for_their_handshakes() {
    const PER_ADDRESS_MAX: usize = 128;
    let ca = new_ca();
    let one = Limits { connections_max: 1 };
    let server = Server::with_limits("127.0.0.1:0", transport(&material(&ca, 1, "alpha")), Some(CLUSTER), one).await;
    // Nothing drives this runtime yet, as if it were overloaded.
    let busy = Builder::new_current_thread().build().unwrap();
    *server.handler.agent_runtime.lock().unwrap() = busy.handle().clone();
    let host = AgentTls::new(&KeyPair::generate().unwrap().serialize_pem(), "web7").unwrap();
    let mut hosts = JoinSet::new();
    for _ in 0..PER_ADDRESS_MAX {
        let (host, address, pin) = (host.clone(), server.address, ca.public_key_pin());
        hosts.spawn(async move {
            host.connect(address.ip(), TcpStream::connect(address).await?, pin, AgentProtocol::Http1).await
        });
        timeout(CLOSE_TIMEOUT, server.handler.agent_handshakes.acquire())
            .await
            .expect("a host was refused")
            .unwrap()
            .forget();
    }
    assert!(connect(&server, &host, ca.public_key_pin()).await.is_err(), "one address has no more places");

    let member = PeerTls::from_credentials(&material(&ca, 2, "beta"), TlsVersion::V1_3).unwrap();
    member.connect(server.address.ip(), TcpStream::connect(server.address).await.unwrap()).await.unwrap();
    assert!(hosts.try_join_next().is_none(), "a handshake was computed on the runtime of consensus");

    let (end, ended) = oneshot::channel::<()>();
    let driving = thread::spawn(move || busy.block_on(ended));
    for connected in hosts.join_all().await {
        let group = connected.unwrap().get_ref().1.negotiated_key_exchange_group().unwrap().name();
        assert_eq!(group, NamedGroup::X25519, "other groups take several times as long");
    }
    end.send(()).unwrap();
    driving.join().unwrap().unwrap();
}

#[tokio::test]
async fn an_agent_trusts_only_its_pinned_ca() {
    let (ca, other) = (new_ca(), new_ca());
    let host = AgentTls::new(&KeyPair::generate().unwrap().serialize_pem(), "web7").unwrap();
    let newcomer = Transport::Tls(PeerTls::without_certificate(TlsVersion::V1_3).unwrap());
    for transport in [transport(&material(&other, 1, "alpha")), newcomer] {
        let server = Server::start(transport).await;
        assert!(connect(&server, &host, ca.public_key_pin()).await.is_err());
    }
}

#[test]
fn an_unreadable_agent_key_is_an_error() {
    assert!(AgentTls::new("no key", "web7").is_err());
}

#[tokio::test]
async fn an_agent_names_a_server_that_does_not_know_the_protocol_of_its_link() {
    let ca = new_ca();
    let TlsCredentials { chain, key, roots, .. } = material(&ca, 1, "alpha");
    let config = |chain, protocols| {
        let config = ServerConfig::builder_with_provider(konsuld::tls::crypto_provider());
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let mut config = config.with_single_cert(chain, key.clone_key()).unwrap();
        config.alpn_protocols = protocols;
        Arc::new(config)
    };
    let heartbeats = AgentProtocol::Http1.name();
    let for_members = config(chain.clone(), Vec::new());
    let for_agents = config([chain, roots].concat(), vec![heartbeats.to_vec()]);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = listener.local_addr().unwrap().to_string();
    let serve = async {
        loop {
            let stream = listener.accept().await.unwrap().0;
            let Ok(start) = LazyConfigAcceptor::new(Acceptor::default(), stream).await else { continue };
            // Like a server of 0.4.0, it takes a client with any other protocol for a member.
            let is_agent = start.client_hello().alpn().is_some_and(|mut names| names.any(|name| name == heartbeats));
            drop(start.into_stream(Arc::clone(if is_agent { &for_agents } else { &for_members })).await);
        }
    };
    let host = AgentTls::new(&KeyPair::generate().unwrap().serialize_pem(), "web7").unwrap();
    let upstream =
        Upstream::new(host, ca.public_key_pin(), vec![server.clone()], TaskTracker::new(), Handle::current());
    let find = async {
        // On a busy machine, a handshake may time out instead.
        loop {
            let request = upstream::build_request(hyper::Method::GET, "/v1/kv/a", "").unwrap();
            upstream.send_own_request(request).await.unwrap_err();
            if let Some(outdated) = channel_failure::find_outdated_server(&upstream).await {
                return outdated;
            }
        }
    };
    tokio::select! {
        () = serve => {}
        found = timeout(Duration::from_secs(60), find) => assert_eq!(found.as_ref(), Ok(&server)),
    }
}
