//! Certificates that are valid for seconds, in a cluster that continues without interruption.

use crate::identity::node::{Node, NodeOptions, can_write, now_ms, port, wait_for};
use konsuld::cluster::identity::IdentityFiles;
use std::time::Duration;

const CERT_LIFETIME: Duration = Duration::from_secs(10);

fn cert_expiry_ms(node: &Node) -> u64 {
    node.authority.tls().own_cert().unwrap().validity.not_after_ms
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_of_ten_seconds_are_renewed_on_all_nodes_without_a_lost_write() {
    let n1 = Node::bootstrap("n1", CERT_LIFETIME).await;
    let token = n1.token(2, Duration::from_secs(3600)).await;
    let n2 = n1.admit("n2", &token, CERT_LIFETIME).await;
    let n3 = n1.admit("n3", &token, CERT_LIFETIME).await;
    wait_for("all vote", || n1.voters() == 3).await;
    let nodes = [&n1, &n2, &n3];
    let (first, term) = (nodes.map(cert_expiry_ms), n1.consensus.status().term);
    // Twice the lifetime of the first certificates: a node that missed a renewal would have been disconnected long before.
    let end = now_ms() + 20_000;
    let mut written = 0u32;
    while now_ms() < end {
        for node in nodes {
            assert!(can_write(node, &written.to_be_bytes()).await, "write {written} on {}", node.id());
            written += 1;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(written > 100, "{written}");
    for (node, first) in nodes.into_iter().zip(first) {
        assert!(cert_expiry_ms(node) > first + 10_000, "node {} renewed more than once", node.id());
        assert!(cert_expiry_ms(node) > now_ms(), "and is valid now");
        // The certificate may be renewed between the two reads.
        wait_for("what is used is what is kept", || {
            let kept = IdentityFiles::in_data_dir(node.dir.path()).load().unwrap().unwrap();
            kept.chain == node.authority.tls().credentials().unwrap().chain
        })
        .await;
        let text = node.metrics.encode();
        assert!(text.contains("konsul_tls_cert_not_after_timestamp_seconds{cluster=\"dc1\",node="), "{text}");
        assert!(text.contains("cert=\"authority\""), "{text}");
    }
    assert_eq!(n1.consensus.status().term, term, "there was no election");
    for node in [n3, n2, n1] {
        node.end().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_was_off_until_every_certificate_expired_recovers_by_itself() {
    let cert_lifetime = Duration::from_secs(3);
    let n1 = Node::bootstrap("n1", cert_lifetime).await;
    let n2 = n1.admit("n2", &n1.token(1, Duration::from_secs(3600)).await, cert_lifetime).await;
    wait_for("n2 votes", || n1.voters() == 2).await;
    wait_for("n2 can sign", || n2.authority.sign(&konsuld::cluster::ca::new_csr().unwrap().1, 1, "n1").is_ok()).await;
    assert!(can_write(&n1, b"before").await);
    let (ids, rpcs) = ([n1.id(), n2.id()], [n1.rpc.clone(), n2.rpc.clone()]);
    let last = cert_expiry_ms(&n1).max(cert_expiry_ms(&n2));
    let dirs = [n2.end().await, n1.end().await];
    wait_for("both certificates have expired", || now_ms() > last + 1_000).await;
    let [dir2, dir1] = dirs;
    let mut back = Vec::new();
    for (at, dir) in [dir1, dir2].into_iter().enumerate() {
        let material = IdentityFiles::in_data_dir(dir.path()).load().unwrap().unwrap();
        let listener = tokio::net::TcpListener::bind(&rpcs[at]).await.unwrap();
        let (name, node_id) = (format!("n{}", at + 1), ids[at]);
        let port = (listener, rpcs[at].clone());
        back.push(
            Node::start(NodeOptions { dir, name, node_id, is_founder: at == 0, material, cert_lifetime, port }).await,
        );
    }
    assert!(can_write(&back[0], b"after").await, "they elected a leader: each signed for itself");
    for node in back {
        node.end().await;
    }
    drop(port().await);
}
