//! An attacker on the network of a real cluster, who has everything except a valid token. The cluster refuses and records every attempt,
//! and clients do not notice it.

use crate::faults::forged::{unknown_token, with_wrong_secret};
use crate::faults::old_tls::tls_1_1_hello;
use crate::support::cluster::Formation;
use crate::support::konsulctl;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, Outcome, Writers, check_writes, net, skip, wait_until};
use bytes::Bytes;
use konsul_api::audit::AuditRow;
use konsul_replication::clock::Clock;
use konsul_replication::peer::{LocalIdentity, Pool, Transport, enrol};
use konsul_replication::raft_types::NodeInfo;
use konsul_replication::tls::{JoinTrust, MemberId, PeerTls, TlsCredentials, TlsVersion};
use konsuld::cluster::ca::{Ca, IssueTimeAndLifetime, Subject, new_csr};
use konsuld::cluster::datacenter::ReportedDatacenter;
use konsuld::cluster::enrol::{EnrolRequest, JoinOutcome, JoiningNode, RefusalCode, TokenProofEnvelope, request_join};
use konsuld::cluster::identity::IdentityFiles;
use konsuld::cluster::token::{Purpose, Token};
use konsuld::metrics::PeerMetrics;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;

const LONG_TIMEOUT: Duration = Duration::from_secs(10);
/// The minimum number of guesses, made as fast as possible.
const GUESSES: u64 = 1000;
const GUESSERS: usize = 8;

/// The attacker, who can read the network and has a machine on it.
struct Attacker {
    runtime: tokio::runtime::Runtime,
    dir: tempfile::TempDir,
    /// The address of the target, which is the leader.
    rpc: String,
    id: u64,
    name: String,
    cluster_id: [u8; 16],
}

impl Attacker {
    fn of(node: &Node) -> Attacker {
        let status = node.status().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let cluster_id = *uuid::Uuid::parse_str(&status.cluster_id).unwrap().as_bytes();
        let (rpc, id, name) = (format!("{}:8300", node.http.ip()), status.node.id, node.name.clone());
        Attacker { runtime, dir: tempfile::tempdir().unwrap(), rpc, id, name, cluster_id }
    }

    fn applicant(&self) -> JoiningNode {
        let key = IdentityFiles::in_data_dir(self.dir.path()).load_or_create_joining_key().unwrap();
        JoiningNode {
            link: None,
            files: None,
            name: "evil".to_owned(),
            rpc_address: "10.77.0.254:8300".to_owned(),
            http_url: String::new(),
            versions: konsul_replication::raft::SupportedVersions::THIS_BINARY,
            datacenter: ReportedDatacenter(None),
            key,
        }
    }

    fn try_join(&self, token: &Token) -> RefusalCode {
        // On a busy machine the leader may lose its lease for a moment.
        wait_until("a leader answers", || {
            match self.runtime.block_on(request_join(token, &self.rpc, &self.applicant())) {
                Ok(JoinOutcome::Refused { code, .. }) => Ok(code),
                Ok(JoinOutcome::Admitted(_) | JoinOutcome::AgentAdmitted { .. }) => panic!("let in"),
                Ok(JoinOutcome::NotLeader { .. } | JoinOutcome::NotMember) => Err("it does not lead".to_owned()),
                Err(error) => panic!("{error:?}"),
            }
        })
    }

    /// Sends a request to join without a proof of the token.
    fn joins_without_token(&self, pin: [u8; 32]) {
        let body = EnrolRequest {
            link: konsuld::cluster::enrol::ReportedLinkOrigin(None),
            token_id: *b"aaaaaaaa",
            name: "evil".to_owned(),
            rpc_address: "10.77.0.254:8300".to_owned(),
            http_url: String::new(),
            wants_to_form_cluster: false,
            csr: new_csr().unwrap().1,
            versions: konsul_replication::raft::SupportedVersions::THIS_BINARY,
            datacenter: ReportedDatacenter(None),
        };
        let request = TokenProofEnvelope { body: &body.encode(), proof: None }.encode();
        let trust = JoinTrust::Pinned(pin);
        self.runtime.block_on(enrol(&self.rpc, &trust, move |_| request, LONG_TIMEOUT)).unwrap();
    }

    /// Connects as a member with this certificate. The call must fail.
    fn call_as_member(&self, transport: Transport, node_id: u64, name: &str) {
        let local = LocalIdentity { cluster_id: Some(self.cluster_id), node_id, name: name.to_owned(), epoch: 0 };
        let info = NodeInfo { name: self.name.clone(), peer_address: self.rpc.clone(), http_url: String::new() };
        // The call is never sent, because one of the two sides refuses the connection.
        let called = self.runtime.block_on(async {
            let pool = Pool::new(transport, local, PeerMetrics::default(), &Handle::current());
            let called = pool.call(self.id, &info, Bytes::from_static(b"let me in"), LONG_TIMEOUT).await;
            pool.close().await;
            called
        });
        assert!(called.is_err(), "{called:?}");
    }

    /// Sends raw bytes, and waits until the other side closes the connection.
    fn send_raw(&self, bytes: &[u8]) {
        let mut stream = TcpStream::connect(&self.rpc).unwrap();
        stream.set_read_timeout(Some(LONG_TIMEOUT)).unwrap();
        stream.write_all(bytes).unwrap();
        let mut heard = Vec::new();
        // The way in which the connection ends does not matter, only the bytes received before.
        drop(stream.read_to_end(&mut heard));
        assert!(heard.len() < 16, "an alert at most: {heard:02x?}");
    }

    /// Returns a certificate for a member's id and name, signed by the attacker's own CA. `roots` are the CAs that the
    /// attacker claims to trust.
    fn forged_transport(&self, roots: Vec<rustls::pki_types::CertificateDer<'static>>) -> Transport {
        let now_ms = Clock::start().wall().as_millis();
        let ca = Ca::create(self.cluster_id, now_ms).unwrap();
        let (key, csr) = new_csr().unwrap();
        let subject = Subject {
            member: MemberId { cluster_id: self.cluster_id, node_id: 2 },
            name: "n2".to_owned(),
            extra_host_names: Vec::new(),
        };
        let certificate =
            ca.issue(&csr, &subject, IssueTimeAndLifetime { now_ms, lifetime: LONG_TIMEOUT * 100 }).unwrap();
        let material = TlsCredentials { chain: vec![certificate], key: key.into(), roots, cross_signed: Vec::new() };
        Transport::Tls(PeerTls::from_credentials(&material, TlsVersion::V1_3).unwrap())
    }

    /// Tries tokens with wrong secrets as fast as possible, until there were enough guesses and the other threads are done. Returns the
    /// number of guesses.
    fn guess_tokens(&self, real: &Token, others_are_done: &AtomicBool) -> u64 {
        let tried = AtomicU64::new(0);
        let is_over = || others_are_done.load(Ordering::Relaxed) && tried.load(Ordering::Relaxed) >= GUESSES;
        std::thread::scope(|scope| {
            for _ in 0..GUESSERS {
                scope.spawn(|| {
                    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                    let (me, guess) = (self.applicant(), with_wrong_secret(real));
                    while !is_over() {
                        if let Ok(JoinOutcome::Admitted(_)) = runtime.block_on(request_join(&guess, &self.rpc, &me)) {
                            panic!("let in by a guess");
                        }
                        tried.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
        });
        tried.into_inner()
    }
}

/// Sets the flag when this value is dropped.
struct SetOnDrop<'f>(&'f AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn audit_rows(node: &Node) -> Vec<AuditRow> {
    serde_json::from_str(&konsulctl::run_ok(node, "audit --limit 10000 --json")).unwrap()
}

/// Waits until the audit has a row of this event with the attacker's address and this outcome.
fn wait_audited(node: &Node, event: &str, outcome: &str) {
    wait_until(&format!("the audit contains {event}: {outcome}"), || {
        let rows = audit_rows(node);
        let reported = rows.iter().any(|row| {
            row.event == event
                && row.from == "10.77.0.254"
                && row.outcome.starts_with("refused: ")
                && row.outcome.contains(outcome)
        });
        ensure(reported, format!("{rows:#?}"))
    });
}

fn token(node: &Node) -> Token {
    Token::parse(&konsulctl::run_ok(node, "cluster generate-token")).unwrap()
}

/// Tries to join with no token, an unknown one, a wrong secret, a revoked token, and a token of another cluster.
fn tries_tokens(evil: &Attacker, leader: &Node, good: &Token) {
    let Purpose::Join { ca_pin } = good.purpose() else { panic!("a join token") };
    evil.joins_without_token(ca_pin);
    wait_audited(leader, "join", "unknown");
    assert_eq!(evil.try_join(&unknown_token(Purpose::Join { ca_pin })), RefusalCode::InvalidToken);
    assert_eq!(evil.try_join(&with_wrong_secret(good)), RefusalCode::InvalidToken);
    wait_audited(leader, "join", "bad_proof");
    let revoked = token(leader);
    konsulctl::run_ok(leader, &format!("cluster revoke-token {}", revoked.id()));
    assert_eq!(evil.try_join(&revoked), RefusalCode::TokenNoLongerValid);
    wait_audited(leader, "join", "revoked");
    let of_another_cluster = unknown_token(Purpose::Join { ca_pin: [9; 32] });
    assert!(evil.runtime.block_on(request_join(&of_another_cluster, &evil.rpc, &evil.applicant())).is_err());
    wait_audited(leader, "peer.refused", "alert");
}

/// Tries a certificate from another CA of the same name, and a stolen one of another node.
fn tries_certificates(evil: &Attacker, leader: &Node, cluster: &Cluster) {
    let real = IdentityFiles::in_data_dir(&cluster.nodes[1].data_dir).load().unwrap().unwrap();
    evil.call_as_member(evil.forged_transport(real.roots.clone()), 2, "n2");
    wait_audited(leader, "peer.refused", "certificate");
    let (stolen, victim) =
        (cluster.nodes[cluster.followers()[0]].data_dir.clone(), &cluster.nodes[cluster.followers()[1]]);
    let stolen = IdentityFiles::in_data_dir(&stolen).load().unwrap().unwrap();
    let other = victim.status().unwrap().node.id;
    evil.call_as_member(
        Transport::Tls(PeerTls::from_credentials(&stolen, TlsVersion::V1_3).unwrap()),
        other,
        &victim.name,
    );
    wait_audited(leader, "peer.refused", "handshake");
}

/// Sends bytes that are not TLS, and an outdated version of TLS.
fn tries_other_protocols(evil: &Attacker, leader: &Node) {
    evil.call_as_member(Transport::Plain, 2, "n2");
    evil.send_raw(b"GET / HTTP/1.1\r\n\r\n");
    wait_audited(leader, "peer.refused", "corrupt message");
    evil.send_raw(&tls_1_1_hello());
    wait_audited(leader, "peer.refused", "incompatible");
}

#[test]
fn without_a_valid_token_or_certificate_a_client_is_refused_and_audited_and_harms_no_other() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let own = Formation::Custom("form = \"init\"".to_owned());
    let cluster = Cluster::prepare(Options { nodes: 3, spare: 1, net: true, formation: own, ..Options::default() });
    for node in &cluster.nodes {
        node.start();
        node.wait_joinable();
    }
    konsulctl::form_and_join(&cluster.nodes);
    let before = cluster.wait_healthy();
    let leader = &cluster.nodes[cluster.leader()];
    let storm = Writers::start(&cluster.addresses(), 3, "w");
    storm.wait_progress(50);
    let evil = Attacker::of(leader);
    let good = token(leader);
    tries_tokens(&evil, leader, &good);
    tries_certificates(&evil, leader, &cluster);
    tries_other_protocols(&evil, leader);

    // The attacker guesses as fast as possible, while a node with a valid token joins from another address.
    let fourth = &cluster.spare[0];
    fourth.start();
    fourth.wait_joinable();
    let is_joined = AtomicBool::new(false);
    let tried = std::thread::scope(|scope| {
        let guessing = scope.spawn(|| evil.guess_tokens(&good, &is_joined));
        // The flag is also set if one of these calls fails, so that the guesses end.
        let joined = SetOnDrop(&is_joined);
        wait_audited(leader, "join", "too_many");
        konsulctl::run_ok(fourth, &format!("cluster join {}", good.render()));
        drop(joined);
        guessing.join().unwrap()
    });
    let rows = audit_rows(leader);
    assert!(rows.len() < 100, "{} rows for {tried} guesses", rows.len());

    let all: Vec<&Node> = cluster.nodes.iter().chain(&cluster.spare).collect();
    let after = cluster.wait_healthy_of(&all);
    assert_eq!((&after.leader, after.node.term), (&before.leader, before.node.term), "it changed the leader");
    let written = storm.finish();
    let failed: Vec<_> = written.iter().filter(|w| w.outcome != Outcome::Acknowledged).collect();
    assert!(failed.is_empty(), "{} writes failed, such as {:?}", failed.len(), failed[0]);
    check_writes(&all, "w", &written);
    cluster.assert_digests_equal();
}
