//! This node's state of forming with bootstrap tokens, and its responses to other nodes. The peer port and the election share it.

use super::election::{Decision, Election, Participant, Vote};
use super::inquiry::{InquiryResponse, is_inquiry};
use super::token_file::{Founding, TokenFile, TokenFileError, TokenState};
use crate::cluster::enrol::{EnrolRequest, EnrolResponse, ReceivedRequest, RefusalCode};
use crate::cluster::origin::Origin;
use crate::cluster::token::{Token, TokenId};
use bytes::Bytes;
use konsul_api::sync::lock;
use konsul_replication::durable::DurableError;
use konsul_replication::peer::Joiner;
use konsul_replication::raft::Consensus;
use konsul_state::encoded;
use std::path::Path;
use std::sync::{Arc, Mutex};

/// This node's part in forming a cluster with a bootstrap token. Cheap to clone.
#[derive(Clone)]
pub struct BootstrapState(Arc<Mutex<Inner>>);

struct Inner {
    file: TokenFile,
    /// The last election in which this process has taken part.
    election: Option<(Token, Election)>,
}

/// A node that has a cluster, whether or not it has started yet.
#[derive(Clone, Copy)]
pub struct Member<'a> {
    pub consensus: Option<&'a Consensus>,
    /// The token in its configuration.
    pub token: Option<&'a Token>,
}

impl BootstrapState {
    pub fn load(data_dir: &Path) -> Result<BootstrapState, TokenFileError> {
        let file = TokenFile::load(data_dir)?;
        Ok(BootstrapState(Arc::new(Mutex::new(Inner { file, election: None }))))
    }

    /// Returns the incomplete cluster with this id, if this node is its founder.
    pub fn founding(&self, cluster_id: [u8; 16]) -> Option<Founding> {
        lock(&self.0).file.foundings().find(|founding| founding.cluster_id == cluster_id).cloned()
    }

    pub(super) fn token_state(&self, id: TokenId) -> Option<TokenState> {
        lock(&self.0).file.state(id).cloned()
    }

    pub(super) fn mark_used(&self, id: TokenId) -> Result<(), DurableError> {
        lock(&self.0).file.store(id, TokenState::Used { contacts: Vec::new() })
    }

    pub(super) fn begin_election(&self, token: &Token, me: Participant, vote: Vote, contacts: Vec<String>) {
        lock(&self.0).election = Some((token.clone(), Election::resume(me, vote, contacts)));
    }

    pub(super) fn with_election<T>(&self, action: impl FnOnce(&mut Election) -> T) -> T {
        let mut inner = lock(&self.0);
        let (_token, election) = inner.election.as_mut().expect("the election has begun");
        action(election)
    }

    /// Takes the next step of the election, and returns the new state. Other nodes learn of a step only when it is on disk.
    pub(super) fn advance_election(&self) -> Result<TokenState, DurableError> {
        let Inner { file, election } = &mut *lock(&self.0);
        let (token, election) = election.as_mut().expect("the election has begun");
        let contacts = election.learned_addresses();
        let state = match election.decide() {
            // An unchanged vote is not stored again.
            Decision::Vote(vote) if vote == election.vote() => return Ok(TokenState::Voting { vote, contacts }),
            Decision::Vote(vote) => TokenState::Voting { vote, contacts },
            Decision::Join => TokenState::Used { contacts },
            Decision::Found { cluster_version } => TokenState::Founding(Founding {
                cluster_id: uuid::Uuid::new_v4().into_bytes(),
                cluster_version,
                rpc_address: election.report().address,
                token: token.clone(),
            }),
        };
        file.store(token.id(), state.clone())?;
        if let TokenState::Voting { vote, .. } = state {
            election.set_vote(vote);
        }
        Ok(state)
    }

    /// Answers an inquiry as a member. Returns `None` for any other request.
    pub fn respond_as_member(&self, member: Member<'_>, joiner: &Joiner, request: &[u8]) -> Option<Bytes> {
        let received = ReceivedRequest::decode(joiner, request).ok()?;
        if !is_inquiry(&received.request) {
            return None;
        }
        let id = received.token_id()?;
        let origin = member.consensus.and_then(find_origin);
        let is_recorded_as_used = lock(&self.0).file.is_used(id);
        let response = match origin {
            _ if is_recorded_as_used => InquiryResponse::TokenUsed,
            Some(origin) if origin.is_token(id) => InquiryResponse::TokenUsed,
            Some(_) => InquiryResponse::OtherCluster,
            // Without a known origin, the token in the configuration counts as the one that has formed the cluster.
            None if member.token.is_some_and(|own| own.id() == id) => InquiryResponse::TokenUsed,
            None => InquiryResponse::UnknownCluster,
        };
        Some(received.respond(&encoded(&response), None))
    }

    /// Answers any request while this node cannot admit other nodes. `own_token`: the token with which it joins, or has joined.
    pub fn respond_without_cluster(&self, own_token: Option<&Token>, joiner: &Joiner, request: &[u8]) -> Bytes {
        let received = match ReceivedRequest::decode_and_check_certificate(joiner, request) {
            Ok(received) => received,
            Err(refusal) => return refusal,
        };
        let EnrolRequest { rpc_address, .. } = &received.request;
        let Inner { file, election } = &mut *lock(&self.0);
        let is_token_used = received.token_id().is_some_and(|id| file.is_used(id));
        if is_token_used {
            if is_inquiry(&received.request) {
                return received.respond(&encoded(&InquiryResponse::TokenUsed), None);
            }
            // The proof shows the client that the token has formed a cluster.
            let proven_token = own_token.filter(|token| received.proves(token));
            return received.respond(&try_later("this node cannot admit other nodes yet"), proven_token);
        }
        let Some((token, election)) = election.as_mut().filter(|(token, _)| received.proves(token)) else {
            let why = "this node is not in a cluster yet, and does not know the token";
            return received.respond(&try_later(why), None);
        };
        if is_inquiry(&received.request) {
            election.learn_address(rpc_address);
            return received.respond(&encoded(&InquiryResponse::Waiting(election.report())), Some(token));
        }
        received.respond(&try_later("this node is not in a cluster yet"), None)
    }
}

/// Returns how the cluster was formed; `None`: that is unknown, or cannot be read.
fn find_origin(consensus: &Consensus) -> Option<Origin> {
    match consensus.state().view().and_then(|view| Origin::find(&view)) {
        Ok(origin) => origin,
        Err(error) => {
            tracing::warn!(%error, "cannot read how the cluster was formed");
            None
        }
    }
}

fn try_later(why: &str) -> Vec<u8> {
    EnrolResponse::Refused { code: RefusalCode::TryLater, why: why.to_owned() }.encode()
}

#[cfg(test)]
mod tests {
    use super::super::election::NodeKey;
    use super::*;
    use crate::cluster::datacenter::ReportedDatacenter;
    use crate::cluster::enrol::{ReportedLinkOrigin, TokenProofEnvelope};
    use crate::cluster::token::{self, ProofBinding, Purpose, SignerRole};
    use konsul_api::token::RANDOM_BYTES;
    use konsul_replication::raft::SupportedVersions;
    use konsul_replication::tls::JoinerCertificate;

    const TLS_EXPORTER: [u8; 32] = [1; 32];

    fn token(byte: u8) -> Token {
        Token::from_random(Purpose::Bootstrap { node_count: 3 }, Vec::new(), &[byte; RANDOM_BYTES])
    }

    fn request(token: &Token, tls_keying_material: &[u8; 32], csr: &[u8]) -> Vec<u8> {
        let request = EnrolRequest {
            token_id: token.id().bytes(),
            name: "n2".to_owned(),
            rpc_address: "h:1".to_owned(),
            http_url: String::new(),
            wants_to_form_cluster: false,
            csr: csr.to_vec(),
            versions: SupportedVersions::THIS_BINARY,
            datacenter: ReportedDatacenter(None),
            link: ReportedLinkOrigin(None),
        };
        let body = request.encode();
        let proof =
            token::sign_proof(token, SignerRole::Requester, ProofBinding { tls_keying_material, request: &body });
        TokenProofEnvelope { body: &body, proof: Some(proof) }.encode()
    }

    /// Returns the number of the response, and whether it proves the token.
    fn respond(state: &BootstrapState, request: &[u8]) -> (u8, bool) {
        let certificate = JoinerCertificate::NotRequired;
        let joiner = Joiner { address: ([127, 0, 0, 1], 1).into(), tls_exporter: TLS_EXPORTER, certificate };
        let bytes = state.respond_without_cluster(Some(&token(1)), &joiner, request);
        let envelope = TokenProofEnvelope::decode(&bytes).unwrap();
        (
            envelope.body[0],
            envelope.has_valid_proof(&token::public_key(&token(1)), SignerRole::Responder, &TLS_EXPORTER),
        )
    }

    #[test]
    fn only_an_inquiry_that_proves_the_token_gets_a_report() {
        let [refused, waiting, used] = [4, 6, 7];
        let dir = tempfile::tempdir().unwrap();
        let state = BootstrapState::load(dir.path()).unwrap();
        let ours = token(1);
        let me = Participant { key: NodeKey([1; 16]), name: "n1".to_owned(), node_count: 3, may_found: true };
        state.begin_election(&ours, me, Vote::default(), Vec::new());
        let inquiry = request(&ours, &TLS_EXPORTER, b"");
        let to_join = request(&ours, &TLS_EXPORTER, b"csr");
        assert_eq!(respond(&state, &inquiry), (waiting, true));
        let recorded = request(&ours, &[2; 32], b"");
        for other in [&request(&token(2), &TLS_EXPORTER, b""), &recorded, &to_join, &b"nonsense".to_vec()] {
            assert_eq!(respond(&state, other), (refused, false));
        }
        state.mark_used(ours.id()).unwrap();
        assert_eq!(respond(&state, &inquiry).0, used);
        assert_eq!(respond(&state, &to_join), (refused, true), "so that it forms no cluster either");
    }
}
