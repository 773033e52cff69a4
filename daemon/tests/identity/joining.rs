//! Joining with a token, and the reasons for which it is refused.

use crate::identity::forged::{unknown_token, with_wrong_secret};
use crate::identity::node::{Node, applicant, can_write, now_ms, port, response_text, wait_for};
use konsul_replication::peer::{EnrolError, enrol};
use konsul_replication::raft::SupportedVersions;
use konsul_replication::tls::JoinTrust;
use konsul_state::RevokeJoinToken;
use konsuld::cluster::datacenter::ReportedDatacenter;
use konsuld::cluster::enrol::{
    EnrolRequest, EnrolResponse, JoinCallError, JoinOutcome, JoiningNode, RefusalCode, TokenProofEnvelope, join,
    request_join,
};
use konsuld::cluster::identity::IdentityFiles;
use konsuld::cluster::token::{self, ProofBinding, Purpose, SignerRole, Token};
use std::collections::HashMap;
use std::time::Duration;
use tempfile::TempDir;

const CERT_LIFETIME: Duration = Duration::from_secs(3600);
const HOUR: Duration = Duration::from_secs(3600);

fn new_applicant(name: &str, dir: &TempDir) -> JoiningNode {
    applicant(name, "127.0.0.1:1", &IdentityFiles::in_data_dir(dir.path()))
}

async fn refused(token: &Token, node: &Node, me: &JoiningNode) -> (RefusalCode, String) {
    match request_join(token, &node.rpc, me).await.unwrap() {
        JoinOutcome::Refused { code, why } => (code, why),
        other => panic!("{}", response_text(&other)),
    }
}

/// Returns the outcomes of all audit rows about joining, the oldest first.
fn audit_outcomes(node: &Node) -> Vec<String> {
    let view = node.consensus.state().view().unwrap();
    let rows = view.audit_rows(None, 1_000).unwrap();
    rows.iter().filter(|row| row.event.event == "join").map(|row| row.event.outcome.to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_become_a_cluster_with_one_token_and_no_file_copied() {
    let n1 = Node::bootstrap("n1", CERT_LIFETIME).await;
    let token = n1.token(2, HOUR).await;
    let n2 = n1.admit("n2", &token, CERT_LIFETIME).await;
    wait_for("n2 votes", || n1.voters() == 2).await;
    // The request goes to a follower, which names the leader.
    let n3 = n2.admit("n3", &token, CERT_LIFETIME).await;
    wait_for("n3 votes", || n1.voters() == 3).await;
    for node in [&n1, &n2, &n3] {
        assert!(can_write(node, b"x").await);
        let own = node.authority.tls().own_cert().unwrap().identity.unwrap();
        assert_eq!(own.member.unwrap().node_id, node.id());
    }
    wait_for("every voter can sign", || {
        let can = |node: &Node| node.authority.sign(&konsuld::cluster::ca::new_csr().unwrap().1, 1, "n1").is_ok();
        can(&n2) && can(&n3)
    })
    .await;
    wait_for("both joins are audited", || audit_outcomes(&n1) == ["ok", "ok"]).await;
    let dir = TempDir::new().unwrap();
    let (code, why) = refused(&token, &n1, &new_applicant("n4", &dir)).await;
    assert_eq!(code, RefusalCode::TokenNoLongerValid, "{why}");
    for node in [n3, n2, n1] {
        node.end().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_without_a_valid_token_is_refused_and_audited_and_changes_nothing() {
    let n1 = Node::bootstrap("n1", CERT_LIFETIME).await;
    let dir = TempDir::new().unwrap();
    let me = new_applicant("n2", &dir);
    let good = n1.token(1, HOUR).await;
    let Purpose::Join { ca_pin } = good.purpose() else { panic!("a join token") };

    let (unknown, _) = refused(&unknown_token(Purpose::Join { ca_pin }), &n1, &me).await;
    let (wrong, _) = refused(&with_wrong_secret(&good), &n1, &me).await;
    assert_eq!((unknown, wrong), (RefusalCode::InvalidToken, RefusalCode::InvalidToken), "both get the same answer");

    let expired = n1.token(1, Duration::from_millis(1)).await;
    tokio::time::sleep(Duration::from_millis(5)).await;
    let (code, why) = refused(&expired, &n1, &me).await;
    assert!(code == RefusalCode::TokenNoLongerValid && why.contains("expired"), "{why}");

    let revoked = n1.token(1, HOUR).await;
    let (id, now_ms, requested_by, client_address) = (revoked.id().bytes(), now_ms(), "test", "");
    n1.consensus.propose(&RevokeJoinToken { id, now_ms, requested_by, client_address }).await.unwrap();
    let (code, why) = refused(&revoked, &n1, &me).await;
    assert!(code == RefusalCode::TokenNoLongerValid && why.contains("revoked"), "{why}");

    let of_another_cluster = unknown_token(Purpose::Join { ca_pin: [9; 32] });
    let error = request_join(&of_another_cluster, &n1.rpc, &me).await.err().unwrap();
    assert!(matches!(error, JoinCallError::RpcFailed { source: EnrolError::UntrustedServer { .. }, .. }), "{error:?}");

    let (code, why) = refused(&good, &n1, &new_applicant("n1", &TempDir::new().unwrap())).await;
    assert!(code == RefusalCode::NameInvalidOrTaken && why.contains("is running"), "the leader's own name: {why}");
    let (code, _) = refused(&good, &n1, &new_applicant("no name", &TempDir::new().unwrap())).await;
    assert_eq!(code, RefusalCode::NameInvalidOrTaken);

    wait_for("all are audited", || audit_outcomes(&n1).len() >= 6).await;
    assert!(audit_outcomes(&n1).iter().all(|outcome| outcome.starts_with("refused: ")), "{:?}", audit_outcomes(&n1));
    assert_eq!(n1.consensus.status().members.len(), 1);
    // None of these requests used up the valid token.
    let n2 = n1.admit("n2", &good, CERT_LIFETIME).await;
    wait_for("n2 votes", || n1.voters() == 2).await;
    n2.end().await;
    n1.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_right_token_works_however_many_wrong_ones_came_from_the_same_address() {
    let n1 = Node::bootstrap("n1", CERT_LIFETIME).await;
    let (good, dir) = (n1.token(1, HOUR).await, TempDir::new().unwrap());
    for _ in 0..12 {
        assert_eq!(
            refused(&with_wrong_secret(&good), &n1, &new_applicant("n2", &dir)).await.0,
            RefusalCode::InvalidToken
        );
    }
    let n2 = n1.admit("n2", &good, CERT_LIFETIME).await;
    wait_for("n2 votes", || n1.voters() == 2).await;
    n2.end().await;
    n1.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_too_old_learns_which_version_is_needed_and_its_token_stays_valid() {
    let n1 = Node::bootstrap("n1", CERT_LIFETIME).await;
    wait_for("the newest cluster version", || {
        n1.consensus.cluster_version().unwrap() == SupportedVersions::THIS_BINARY.newest
    })
    .await;
    let token = n1.token(1, HOUR).await;
    let dir = TempDir::new().unwrap();
    let unsupported = JoiningNode { versions: SupportedVersions { oldest: 1, newest: 6 }, ..new_applicant("n2", &dir) };
    let (code, why) = refused(&token, &n1, &unsupported).await;
    assert!(code == RefusalCode::IncompatibleVersion && why.contains("n2 runs a Konsul before 1.1.0"), "{why}");
    let old = JoiningNode { versions: SupportedVersions { oldest: 1, newest: 7 }, ..new_applicant("n2", &dir) };
    let (code, why) = refused(&token, &n1, &old).await;
    let needed = format!("the cluster is at version {}", SupportedVersions::THIS_BINARY.newest);
    assert!(
        code == RefusalCode::IncompatibleVersion && why.contains(&needed) && why.contains("install konsuld"),
        "{why}"
    );
    assert_eq!(n1.consensus.status().members.len(), 1);
    wait_for("the refusal is audited", || audit_outcomes(&n1).iter().any(|outcome| outcome.starts_with("refused: ")))
        .await;
    let n2 = n1.admit("n2", &token, CERT_LIFETIME).await;
    wait_for("n2 votes", || n1.voters() == 2).await;
    for node in [n2, n1] {
        node.end().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_request_replayed_on_another_connection_is_refused() {
    let n1 = Node::bootstrap("n1", CERT_LIFETIME).await;
    let token = n1.token(5, HOUR).await;
    let trust = JoinTrust::Pinned(n1.authority.active_ca_pin().unwrap().unwrap());
    let body = EnrolRequest {
        link: konsuld::cluster::enrol::ReportedLinkOrigin(None),
        token_id: token.id().bytes(),
        name: "n2".to_owned(),
        rpc_address: "127.0.0.1:1".to_owned(),
        http_url: String::new(),
        wants_to_form_cluster: false,
        csr: konsuld::cluster::ca::new_csr().unwrap().1,
        versions: SupportedVersions::THIS_BINARY,
        datacenter: ReportedDatacenter(None),
    };
    let body = body.encode();
    let mut recorded = Vec::new();
    // An eavesdropper could record this request by interrupting a connection before the response.
    let record = |tls_keying_material: &[u8; 32]| {
        let proof =
            token::sign_proof(&token, SignerRole::Requester, ProofBinding { tls_keying_material, request: &body });
        recorded = TokenProofEnvelope { body: &body, proof: Some(proof) }.encode();
        b"something else".to_vec()
    };
    enrol(&n1.rpc, &trust, record, HOUR).await.unwrap();
    let response = |enrolled: konsul_replication::peer::EnrolResponse| {
        let envelope = TokenProofEnvelope::decode(&enrolled.payload).unwrap();
        EnrolResponse::decode(envelope.body).unwrap()
    };
    let replayed = response(enrol(&n1.rpc, &trust, |_| recorded.clone(), HOUR).await.unwrap());
    assert!(matches!(replayed, EnrolResponse::Refused { code: RefusalCode::InvalidToken, .. }), "{replayed:?}");
    // The proof covers the request, so a changed name is refused even on the same connection.
    let altered = |tls_keying_material: &[u8; 32]| {
        let proof =
            token::sign_proof(&token, SignerRole::Requester, ProofBinding { tls_keying_material, request: &body });
        let other = EnrolRequest { name: "evil".to_owned(), ..EnrolRequest::decode(&body).unwrap() }.encode();
        TokenProofEnvelope { body: &other, proof: Some(proof) }.encode()
    };
    let altered = response(enrol(&n1.rpc, &trust, altered, HOUR).await.unwrap());
    assert!(matches!(altered, EnrolResponse::Refused { code: RefusalCode::InvalidToken, .. }), "{altered:?}");
    assert_eq!(n1.consensus.status().members.len(), 1);
    n1.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_that_is_retried_after_a_lost_response_counts_once() {
    let n1 = Node::bootstrap("n1", CERT_LIFETIME).await;
    let token = n1.token(1, HOUR).await;
    let dir = TempDir::new().unwrap();
    let (_listener, rpc) = port().await;
    let me = || applicant("n2", &rpc, &IdentityFiles::in_data_dir(dir.path()));
    let mut ids = Vec::new();
    for _ in 0..3 {
        match join(&token, &n1.rpc, &me()).await.unwrap() {
            JoinOutcome::Admitted(admitted) => ids.push(admitted.node_id),
            other => panic!("{}", response_text(&other)),
        }
    }
    assert!(ids[0] == ids[1] && ids[1] == ids[2], "{ids:?}");
    assert_eq!(n1.consensus.status().members.len(), 2);
    let (code, why) = refused(&token, &n1, &new_applicant("n3", &TempDir::new().unwrap())).await;
    assert_eq!(code, RefusalCode::TokenNoLongerValid, "{why}");
    n1.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_guessed_join_tokens_fail_and_disturb_no_other_client() {
    let n1 = Node::bootstrap("n1", CERT_LIFETIME).await;
    let good = n1.token(1, HOUR).await;
    let n2 = n1.admit("n2", &n1.token(1, HOUR).await, CERT_LIFETIME).await;
    wait_for("n2 votes", || n1.voters() == 2).await;
    let term = n1.consensus.status().term;
    let mut refusals = HashMap::new();
    let mut guesses = tokio::task::JoinSet::new();
    for n in 0..1_000 {
        let (rpc, guess) = (n1.rpc.clone(), with_wrong_secret(&good));
        guesses.spawn(async move {
            let dir = TempDir::new().unwrap();
            match request_join(&guess, &rpc, &new_applicant(&format!("g{n}"), &dir)).await {
                Ok(JoinOutcome::Refused { code, .. }) => Some(code),
                Ok(other) => panic!("{}", response_text(&other)),
                // The port serves only a few connections without a certificate at a time, and rejects the others unread.
                Err(_) => None,
            }
        });
        // The guesses run as fast as possible, sixteen at a time.
        if guesses.len() >= 16 {
            *refusals.entry(guesses.join_next().await.unwrap().unwrap()).or_insert(0) += 1;
        }
        if n % 100 == 0 {
            assert!(can_write(&n2, b"meanwhile").await);
        }
    }
    while let Some(code) = guesses.join_next().await {
        *refusals.entry(code.unwrap()).or_insert(0) += 1;
    }
    let rejected_unread = refusals.remove(&None).unwrap_or(0);
    assert_eq!(refusals, HashMap::from([(Some(RefusalCode::InvalidToken), 1_000 - rejected_unread)]));
    let text = n1.metrics.encode();
    assert!(text.contains("result=\"bad_proof\""), "{text}");
    assert_eq!((n1.consensus.status().term, n1.consensus.status().members.len()), (term, 2));
    let rows = audit_outcomes(&n1).len();
    assert!(rows < 200, "{rows} rows of the audit for a thousand guesses");
    n2.end().await;
    n1.end().await;
}
