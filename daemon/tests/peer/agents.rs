//! Agents. They have a key of their own, and no certificate of the cluster.

use crate::peer::cluster_ca::{material, new_ca, transport};
use crate::peer::fake::{CLUSTER, Server};
use crate::peer::refused::CLOSE_TIMEOUT;
use konsul_replication::peer::{Limits, Transport};
use konsul_replication::tls::{AgentProtocol, AgentTls, PeerTls, TlsVersion};
use rcgen::{KeyPair, PublicKeyData as _};
use rustls::NamedGroup;
use sha2::{Digest as _, Sha256};
use std::{io, thread};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;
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
    let (of_member, _) =
        member.connect(server.address.ip(), TcpStream::connect(server.address).await.unwrap()).await.unwrap();
    assert!(hosts.try_join_next().is_none(), "a handshake was computed on the runtime of consensus");

    let (end, ended) = oneshot::channel::<()>();
    let driving = thread::spawn(move || busy.block_on(ended));
    for stream in hosts.join_all().await.into_iter().map(Result::unwrap).chain([of_member]) {
        let group = stream.get_ref().1.negotiated_key_exchange_group().unwrap().name();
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
