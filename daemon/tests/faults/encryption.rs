//! A cluster with unencrypted connections becomes encrypted when its nodes restart one after the other.

use crate::support::wait::ensure;
use crate::support::workload::WriteRecord;
use crate::support::{Cluster, Options, Outcome, Writers, check_writes, wait_until};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

/// Returns the encryption of the leader's connections to the other nodes, from the leader's status.
fn peer_encryption(cluster: &Cluster) -> Result<Vec<String>, String> {
    let status = cluster.nodes[cluster.leader()].status()?;
    let others = status.members.iter().filter(|member| member.id != status.node.id);
    others.map(|member| member.encryption.clone().ok_or_else(|| format!("no connection to {}", member.name))).collect()
}

fn wait_encryption(cluster: &Cluster, wanted: &str) {
    wait_until(&format!("all connections of the leader are protected by {wanted:?}"), || {
        let found = peer_encryption(cluster)?;
        ensure(found.len() == 2 && found.iter().all(|encryption| encryption == wanted), format!("{found:?}"))
    });
}

/// Restarts one node after the other with a changed mode, and waits for a healthy cluster each time.
fn restart_with(cluster: &Cluster, from: &str, to: &str, between: impl Fn(&Cluster)) {
    for node in &cluster.nodes {
        node.replace_in_config(&format!("mode = \"{from}\""), &format!("mode = \"{to}\""));
        node.terminate();
        node.start();
        cluster.wait_healthy();
        between(cluster);
    }
}

/// Returns the failed requests: those that a node received and did not perform. Requests to a stopped node do not count, because the client
/// continues with the next node.
fn failed(written: &[WriteRecord]) -> Vec<String> {
    let failed = |w: &&WriteRecord| w.outcome != Outcome::Acknowledged && !w.response.starts_with("not sent");
    written.iter().filter(failed).map(|w| format!("{}: {}", w.key, w.response)).collect()
}

/// Returns whether the node answers a client without encryption.
fn accepts_plaintext(address: SocketAddr) -> bool {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(std::time::Duration::from_secs(30))).unwrap();
    // The length of a short frame, with which an unencrypted member begins.
    stream.write_all(&[0, 0, 0, 1, 0]).unwrap();
    let mut response = Vec::new();
    // A reset is a refusal as well.
    let _end = stream.read_to_end(&mut response);
    // No response or a TLS alert is a refusal, because it is not a frame.
    !(response.is_empty() || response[0] == 21)
}

#[test]
fn a_plaintext_cluster_becomes_encrypted_by_rolling_restarts_without_a_failed_request() {
    let cluster = Cluster::with(Options { nodes: 3, tls: "mode = \"off\"\n", ..Options::static_peers() });
    wait_encryption(&cluster, "none");
    let storm = Writers::start(&cluster.addresses(), 4, "w");
    storm.wait_progress(100);
    restart_with(&cluster, "off", "permissive", |_| storm.wait_progress(20));
    wait_encryption(&cluster, "TLS 1.3");
    let rpc = |at: usize| SocketAddr::new(cluster.nodes[at].http.ip(), 8300);
    restart_with(&cluster, "permissive", "required", |cluster| {
        storm.wait_progress(20);
        wait_encryption(cluster, "TLS 1.3");
    });
    for (at, node) in cluster.nodes.iter().enumerate().take(3) {
        assert!(!accepts_plaintext(rpc(at)), "{} requires encryption", node.name);
    }
    storm.wait_progress(100);
    let written = storm.finish();
    check_writes(&cluster.nodes.iter().collect::<Vec<_>>(), "w", &written);
    assert_eq!(failed(&written), Vec::<String>::new());
    cluster.assert_digests_equal();
}
