//! Encrypted and unencrypted connections, and the transition between them.

use crate::peer::cluster_ca::{material, member, new_ca, tls};
use crate::peer::fake::{Server, connect_as};
use crate::peer::refused::refusal;
use bytes::Bytes;
use konsul_replication::peer::{ConnectError, Encryption, Transport};
use std::sync::atomic::Ordering;
use std::time::Duration;

const LONG_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn a_permissive_node_accepts_plaintext_and_tls_and_prefers_tls() {
    let ca = new_ca();
    let (alpha, beta) = (tls(&material(&ca, 1, "alpha")), tls(&material(&ca, 2, "beta")));
    let off = || Transport::Plain;
    let permissive = [Transport::OptionalTls(alpha.clone()), Transport::OptionalTls(beta.clone())];
    let required = [Transport::Tls(alpha), Transport::Tls(beta)];
    // (server, client, encryption of the connection): every pair that occurs in a rolling restart from off to required.
    let table = [
        (off(), off(), Encryption::Plain),
        (off(), permissive[1].clone(), Encryption::Plain),
        (permissive[0].clone(), off(), Encryption::Plain),
        (permissive[0].clone(), permissive[1].clone(), Encryption::Tls13),
        (permissive[0].clone(), required[1].clone(), Encryption::Tls13),
        (required[0].clone(), permissive[1].clone(), Encryption::Tls13),
        (required[0].clone(), required[1].clone(), Encryption::Tls13),
    ];
    for (server, client, expected) in table {
        let pair = format!("{server:.0?} and {client:.0?}");
        let server = Server::start(server).await;
        let pool = connect_as(client, member(2, "beta"));
        pool.call(1, &server.info, Bytes::from_static(b"hi"), LONG_TIMEOUT)
            .await
            .unwrap_or_else(|e| panic!("{pair}: {e:?}"));
        assert_eq!(server.handler.encryptions.lock().unwrap().last(), Some(&expected), "{pair}");
        assert_eq!(pool.encryption(1), Some(expected), "{pair}");
    }
}

#[tokio::test]
async fn a_node_that_requires_tls_accepts_no_plaintext_from_a_permissive_node() {
    let (ca, other) = (new_ca(), new_ca());
    let server = Server::start(Transport::Tls(tls(&material(&ca, 1, "alpha")))).await;
    // A rejected certificate must not lead to an unencrypted connection, because that would hide the problem.
    let stranger = Transport::OptionalTls(tls(&material(&other, 2, "beta")));
    let pool = connect_as(stranger, member(2, "beta"));
    let error = refusal(&pool, &server.info, 1).await;
    assert!(matches!(*error, ConnectError::Tls { .. }), "{error:?}");
    assert_eq!(server.handler.handshakes.load(Ordering::SeqCst), 0);
    let pool = connect_as(Transport::Plain, member(2, "beta"));
    assert!(matches!(*refusal(&pool, &server.info, 1).await, ConnectError::Handshake { .. }));
}
