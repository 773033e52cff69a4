//! Replaces the CA of a running cluster.

use crate::identity::node::{Node, can_write, wait_for};
use konsuld::cluster::ca::RotationStage;
use std::time::Duration;

const CERT_LIFETIME: Duration = Duration::from_secs(3600);
const HOUR: Duration = Duration::from_secs(3600);

fn stages(node: &Node) -> Vec<(u64, RotationStage)> {
    let record = node.authority.read_record().unwrap().unwrap().record;
    record.generations().iter().map(|generation| (generation.number, generation.stage)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_ca_is_replaced_twice_under_writes_and_an_old_token_still_finds_the_cluster() {
    let n1 = Node::bootstrap("n1", CERT_LIFETIME).await;
    let token = n1.token(2, HOUR).await;
    let n2 = n1.admit("n2", &token, CERT_LIFETIME).await;
    wait_for("n2 votes", || n1.voters() == 2).await;
    let (old_pin, term) = (n1.authority.active_ca_pin().unwrap().unwrap(), n1.consensus.status().term);
    for number in [2, 3] {
        // The request goes to a follower, and the leader performs it.
        assert_eq!(n2.authority.request_rotation().await.unwrap(), number);
        assert!(n1.authority.request_rotation().await.is_err(), "one at a time");
        let mut writing = 0u32;
        while stages(&n1) != [(number, RotationStage::Active)] {
            for node in [&n1, &n2] {
                assert!(can_write(node, &writing.to_be_bytes()).await);
                writing += 1;
            }
            assert!(writing < 100_000, "{:?} waits for {:?}", stages(&n1), n1.authority.rotation_blockers().await);
        }
        wait_for("both forget the old CA", || [&n1, &n2].iter().all(|node| node.authority.tls().roots().len() == 1))
            .await;
    }
    assert_ne!(n1.authority.active_ca_pin().unwrap().unwrap(), old_pin);
    assert_eq!(n1.consensus.status().term, term, "there was no election");
    // The token contains the pin of the first CA.
    let n3 = n1.admit("n3", &token, CERT_LIFETIME).await;
    wait_for("n3 votes", || n1.voters() == 3).await;
    assert!(can_write(&n3, b"after").await);
    for node in [n3, n2, n1] {
        node.end().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rotation_waits_for_an_absent_member_and_names_it() {
    let n1 = Node::bootstrap("n1", CERT_LIFETIME).await;
    let token = n1.token(2, HOUR).await;
    let n2 = n1.admit("n2", &token, CERT_LIFETIME).await;
    let n3 = n1.admit("n3", &token, CERT_LIFETIME).await;
    wait_for("all vote", || n1.voters() == 3).await;
    n3.end().await;
    n1.authority.request_rotation().await.unwrap();
    let mut waiting = Vec::new();
    while waiting.len() != 1 {
        waiting = n2.authority.rotation_blockers().await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(waiting[0].name, "n3");
    assert!(waiting[0].why.contains("does not answer"), "{waiting:?}");
    assert_eq!(stages(&n1), [(1, RotationStage::Active), (2, RotationStage::Next)]);
    n2.end().await;
    n1.end().await;
}
