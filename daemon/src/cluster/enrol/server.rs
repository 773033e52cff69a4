//! Admits nodes to the cluster. A client that proves a token's secret over its connection becomes a member, or, with a token for agents,
//! a host that the cluster serves. With a token for a datacenter, its cluster gets a link.
//!
//! Before the proof, a client learns nothing: the refusal is the same for an unknown token and a wrong secret. After it, every
//! refusal contains the reason.

use super::agent_names::{self, AgentNameArbiter, NameDecision, RENAME_ADVICE};
use super::link::LinkApplicant;
use super::message::{EnrolRequest, EnrolResponse, JoinGrant, RefusalCode, TokenProofEnvelope};
use crate::audit::{Audit, JoinRefusalReason, describe_token, format_origin};
use crate::cluster::ca::VerifiedCsrKey;
use crate::cluster::datacenter::ReportedDatacenter;
use crate::cluster::identity::{ClusterCa, SignedChain};
use crate::cluster::link_row::LinkChangeError;
use crate::cluster::liveness::AgentLiveness;
use crate::cluster::origin;
use crate::cluster::quorum_loss_recovery::ReportedRetainedEntry;
use crate::cluster::token::{ProofBinding, Purpose, SignerRole, Token, TokenId, public_key, sign_proof};
use bytes::Bytes;
use konsul_api::upgrade::TOO_OLD_TEXT;
use konsul_replication::clock::Clock;
use konsul_replication::clock::rate::{RateConfig, RateLimit};
use konsul_replication::peer::Joiner;
use konsul_replication::raft::{AdmitError, Consensus, Consistency, MemberStatus};
use konsul_replication::raft_types::NodeInfo;
use konsul_replication::telemetry::chain;
use konsul_replication::tls::{JoinerCertificate, is_node_name};
use konsul_state::{
    CatalogWrite, DecodeError, Deregistration, JoinRole, JoinToken, JoinTokenRefusal, UseJoinToken, VERSION_SERVED_MIN,
};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// A member that answered within this time is considered alive, and no other node may take its name.
const LIVENESS_WINDOW: Duration = Duration::from_secs(2);
/// Time limit for a connection to a new node. The first packet may be lost.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Components that a member needs to admit nodes.
pub struct EnrollerDeps {
    pub consensus: Consensus,
    /// The certificate authority; `None`: static peers that do not require TLS.
    pub ca: Option<ClusterCa>,
    pub audit: Audit,
    pub clock: Clock,
    /// Rate limit for each address.
    pub rate_limit: RateConfig,
    /// The bootstrap token that this node was started with, if any. Nodes that join with it require a proof of it in the response.
    pub bootstrap_token: Option<Token>,
    /// The epoch of the cluster.
    pub epoch: u32,
    /// When each agent was heard last.
    pub agent_liveness: AgentLiveness,
    /// The name of the datacenter that this member uses.
    pub datacenter: String,
    /// The names in `cluster.peers`.
    pub static_peers: Vec<String>,
}

/// Admits nodes to this cluster.
pub struct Enroller {
    pub(super) deps: EnrollerDeps,
    /// The only limit. Wrong tokens do not keep other nodes at the same address from joining, and a secret is too long to be guessed.
    rate_limit: RateLimit,
    agent_names: AgentNameArbiter,
}

/// A refusal, with the parts for the client and for the audit.
pub(super) struct JoinDenial {
    code: RefusalCode,
    pub(super) why: String,
    audit_reason: JoinRefusalReason,
}

/// The use of a token by a server.
struct TokenUse {
    /// SHA-256 of the server's public key.
    spki: [u8; 32],
    now_ms: u64,
    /// Whether this key has used the token before, so that the request is a repeated one.
    has_joined: bool,
}

/// The reason why a request was not granted.
enum GrantFailure {
    Denied(JoinDenial),
    NotLeader,
}

impl From<JoinDenial> for GrantFailure {
    fn from(denied: JoinDenial) -> GrantFailure {
        GrantFailure::Denied(denied)
    }
}

fn denied(code: RefusalCode, audit_reason: JoinRefusalReason, why: impl Into<String>) -> JoinDenial {
    JoinDenial { code, why: why.into(), audit_reason }
}

fn try_later(why: impl Into<String>) -> JoinDenial {
    denied(RefusalCode::TryLater, JoinRefusalReason::NodeIdNotAllowed, why)
}

/// Returns the refusal for a failure of this node or its cluster, which may be temporary.
fn temporary_failure(error: impl std::error::Error + 'static) -> JoinDenial {
    try_later(chain(&error))
}

fn name_denial(why: String) -> JoinDenial {
    denied(RefusalCode::NameInvalidOrTaken, JoinRefusalReason::NodeIdNotAllowed, why)
}

fn link_denial(error: LinkChangeError) -> JoinDenial {
    match error {
        LinkChangeError::Refused(why) => {
            denied(RefusalCode::DatacenterMismatch, JoinRefusalReason::NodeIdNotAllowed, why)
        }
        LinkChangeError::Read(_) | LinkChangeError::State(_) | LinkChangeError::Propose(_) => temporary_failure(error),
    }
}

fn is_running(member: &MemberStatus) -> bool {
    member.is_leader || member.last_contact.is_some_and(|silence| silence < LIVENESS_WINDOW)
}

/// Returns the refusal for an unknown token, which is the same as that for an invalid proof.
fn invalid_token_denial(audited: JoinRefusalReason) -> JoinDenial {
    let why = "this cluster does not know the token, or it was damaged on the way; copy it again, or create one with \
               `konsulctl cluster generate-token`";
    denied(RefusalCode::InvalidToken, audited, why)
}

impl Enroller {
    pub fn new(deps: EnrollerDeps) -> Enroller {
        let agent_names = AgentNameArbiter::new(deps.agent_liveness.clone(), deps.clock);
        Enroller { rate_limit: RateLimit::new(deps.rate_limit.clone()), agent_names, deps }
    }

    /// Returns whether a client at this address may try to join. Called before any costly step.
    pub fn is_within_rate_limit(&self, from: IpAddr) -> bool {
        let is_allowed = self.rate_limit.check(from).is_ok();
        if !is_allowed {
            self.deps.audit.join_refused(&from.to_string(), "", None, JoinRefusalReason::TooManyAttempts);
        }
        is_allowed
    }

    /// Records that a client was refused at the peer port before it could send a request.
    pub fn record_rejection(&self, from: SocketAddr, why: &str) {
        self.deps.audit.peer_rejected(&from.ip().to_string(), why);
    }

    /// Answers the request of a host that wants to join.
    pub async fn respond(&self, joiner: &Joiner, request: &[u8]) -> Bytes {
        let received = match ReceivedRequest::decode(joiner, request) {
            Ok(received) => received,
            Err(refusal) => {
                self.deps.audit.join_refused(&joiner.address.ip().to_string(), "", None, JoinRefusalReason::Malformed);
                return refusal;
            }
        };
        let response = self.decide(joiner, &received.envelope, &received.request).await;
        // If the request names the bootstrap token of this node, the response proves that this node holds it too.
        let bootstrap_token =
            self.deps.bootstrap_token.as_ref().filter(|token| Some(token.id()) == received.token_id());
        received.respond(&response.encode(), bootstrap_token)
    }

    /// Admits, refuses or redirects a request to join. Records refusals, and admissions of hosts, in the audit log.
    async fn decide(
        &self,
        joiner: &Joiner,
        envelope: &TokenProofEnvelope<'_>,
        request: &EnrolRequest,
    ) -> EnrolResponse {
        let from = joiner.address;
        let token = token_id(request);
        match self.verify_and_admit(joiner, envelope, request).await {
            Ok(granted) => {
                // The command that creates a link has its own row.
                if granted.role != JoinRole::Datacenter {
                    let by = describe_token(token);
                    self.deps.audit.join_granted(&from.ip().to_string(), &request.name, &by, granted.node_id);
                }
                EnrolResponse::Granted(granted)
            }
            Err(GrantFailure::NotLeader) => {
                let leader = self.deps.consensus.leader();
                EnrolResponse::NotLeader {
                    leader_address: leader.map(|leader| leader.info.peer_address).unwrap_or_default(),
                }
            }
            Err(GrantFailure::Denied(JoinDenial { code, why, audit_reason })) => {
                self.deps.audit.join_refused(&from.ip().to_string(), &request.name, token, audit_reason);
                EnrolResponse::Refused { code, why }
            }
        }
    }

    /// Verifies the certificate, the proof of the token and the key. Then admits a linked datacenter, an agent or a member, as the role of
    /// the token says.
    async fn verify_and_admit(
        &self,
        joiner: &Joiner,
        envelope: &TokenProofEnvelope<'_>,
        request: &EnrolRequest,
    ) -> Result<JoinGrant, GrantFailure> {
        let consensus = &self.deps.consensus;
        let from = joiner.address;
        let is_for_link = request.link.0.is_some();
        // Another datacenter has its own CA, and may reach only some of the servers. Its request never admits a host.
        if !is_for_link {
            check_certificate(&joiner.certificate, &request.name)?;
            if !consensus.leader_contact().is_leader {
                return Err(GrantFailure::NotLeader);
            }
        }
        let Some(ca) = &self.deps.ca else {
            let why = "the leader admits no host with a token, because its tls.mode is not \"required\"";
            return Err(denied(RefusalCode::NoCa, JoinRefusalReason::NodeIdNotAllowed, why).into());
        };
        let token = self.verify_token_proof(&joiner.tls_exporter, envelope, request).await?;
        let key = VerifiedCsrKey::of_csr(&request.csr);
        let key =
            key.map_err(|error| denied(RefusalCode::InvalidCsr, JoinRefusalReason::Malformed, error.to_string()))?;
        let spki = key.spki_sha256();
        if request.versions.newest < VERSION_SERVED_MIN {
            let why = format!("{} {TOO_OLD_TEXT}", request.name);
            return Err(denied(RefusalCode::IncompatibleVersion, JoinRefusalReason::NodeIdNotAllowed, why).into());
        }
        if token.role == JoinRole::Datacenter || is_for_link {
            return self.admit_link(from, request, &token, spki).await;
        }
        let has_joined = token.uses.iter().any(|used| used.spki_hash == spki);
        let now_ms = self.time_of_use_ms(&token);
        // The token is checked before any write, because a host with an old token tries again and again, which must not fill the log. Only
        // the state machine knows which agents have joined.
        let may_have_joined = has_joined || token.role == JoinRole::Agent;
        token.authorize_join(now_ms, may_have_joined).map_err(unusable_token_denial)?;
        self.check_name(request)?;
        if token.role == JoinRole::Agent {
            return self.admit_agent(from, request, spki, now_ms).await;
        }
        self.admit_member(ca, from, request, TokenUse { spki, now_ms, has_joined }).await
    }

    /// Admits a server whose token is valid, and signs its certificate.
    async fn admit_member(
        &self,
        ca: &ClusterCa,
        from: SocketAddr,
        request: &EnrolRequest,
        TokenUse { spki, now_ms, has_joined }: TokenUse,
    ) -> Result<JoinGrant, GrantFailure> {
        self.check_member_name_free(&request.name)?;
        self.check_versions(request)?;
        if let Some(why) = request.datacenter.describe_mismatch(&self.deps.datacenter) {
            return Err(denied(RefusalCode::DatacenterMismatch, JoinRefusalReason::NodeIdNotAllowed, why).into());
        }
        let role = self.use_token(from, request, spki, now_ms).await?;
        let node_id = if has_joined && let Some(node_id) = self.previously_admitted_id(request) {
            node_id
        } else {
            self.admit(request, role).await?
        };
        let signed = ca.sign(&request.csr, node_id, &request.name).map_err(temporary_failure)?;
        Ok(self.build_grant(node_id, role, signed)?)
    }

    /// Returns the present time, except that the bootstrap token of an incomplete cluster does not expire. Such a cluster serves no client, so
    /// an operator could not create another token.
    fn time_of_use_ms(&self, token: &JoinToken) -> u64 {
        let now_ms = self.deps.clock.wall().as_millis();
        if origin::is_incomplete(&self.deps.consensus) { now_ms.min(token.expires_ms - 1) } else { now_ms }
    }

    /// Returns the response for an admitted node.
    fn build_grant(&self, node_id: u64, role: JoinRole, certificates: SignedChain) -> Result<JoinGrant, JoinDenial> {
        let consensus = &self.deps.consensus;
        let member_addresses =
            consensus.status().members.into_iter().map(|member| member.peer.info.peer_address).collect();
        let cluster_id = consensus.identity().cluster_id;
        let epoch = self.deps.epoch;
        let cluster_version = consensus.cluster_version().map_err(temporary_failure)?;
        let datacenter = ReportedDatacenter(Some(self.deps.datacenter.clone()));
        let last_retained_entry =
            consensus.state().view().and_then(|view| ReportedRetainedEntry::read_for_epoch(&view, epoch));
        let last_retained_entry = last_retained_entry.map_err(temporary_failure)?;
        Ok(JoinGrant {
            cluster_id,
            epoch,
            node_id,
            role,
            certificates,
            member_addresses,
            cluster_version,
            datacenter,
            last_retained_entry,
        })
    }

    /// Verifies that the client holds the token's secret. Returns the token as it was before this request.
    async fn verify_token_proof(
        &self,
        exporter: &[u8; 32],
        envelope: &TokenProofEnvelope<'_>,
        request: &EnrolRequest,
    ) -> Result<JoinToken, GrantFailure> {
        let consensus = &self.deps.consensus;
        // This node first applies what earlier leaders wrote, so that no existing token is reported as unknown.
        let permit = consensus.permit(Consistency::Strong).await.map_err(temporary_failure)?;
        let view = consensus.view(&permit).map_err(temporary_failure)?;
        let token = view.join_token(&request.token_id).map_err(temporary_failure)?;
        let Some(token) = token else {
            return Err(invalid_token_denial(JoinRefusalReason::Token(JoinTokenRefusal::Unknown)).into());
        };
        if !envelope.has_valid_proof(&token.public_key, SignerRole::Requester, exporter) {
            return Err(invalid_token_denial(JoinRefusalReason::BadProof).into());
        }
        Ok(token)
    }

    fn check_name(&self, request: &EnrolRequest) -> Result<(), JoinDenial> {
        let name = &request.name;
        if !is_node_name(name) {
            let why = format!("{name:?} is not a valid node name, which has 1 to 63 letters, digits, '-', '_' and '.'");
            return Err(name_denial(why));
        }
        Ok(())
    }

    /// Checks whether a new member may have this name. It may replace a member that is silent.
    fn check_member_name_free(&self, name: &str) -> Result<(), JoinDenial> {
        let members = self.deps.consensus.status().members;
        let mut namesakes = members.iter().filter(|member| member.peer.info.name.eq_ignore_ascii_case(name));
        if let Some(running) = namesakes.find(|member| is_running(member)) {
            let name = &running.peer.info.name;
            let why = format!(
                "a member named {name:?} is running; {RENAME_ADVICE}, or, if it is the same host, wait \
                 until the old process has stopped"
            );
            return Err(name_denial(why));
        }
        self.check_no_agent(name)
    }

    pub(super) fn check_no_agent(&self, name: &str) -> Result<(), JoinDenial> {
        let is_agent = self.deps.consensus.state().view().and_then(|view| Ok(view.agent_host(name)?.is_some()));
        if is_agent.map_err(temporary_failure)? {
            let why = format!(
                "an agent is named {name:?}; {RENAME_ADVICE}, or, if it is the same host, remove \
                 the agent with `konsulctl cluster remove {name}`"
            );
            return Err(name_denial(why));
        }
        Ok(())
    }

    /// Admits an agent. The cluster then knows its key, so it needs no certificate.
    async fn admit_agent(
        &self,
        from: SocketAddr,
        request: &EnrolRequest,
        spki: [u8; 32],
        now_ms: u64,
    ) -> Result<JoinGrant, GrantFailure> {
        let consensus = &self.deps.consensus;
        let name = request.name.as_str();
        let host = agent_names::NameRequest { name, spki_sha256: &spki, address: from.ip() };
        let decision = self.agent_names.decide(consensus, host).map_err(temporary_failure)?;
        if let NameDecision::Refused(why) = decision {
            return Err(name_denial(why).into());
        }
        let role = self.use_token(from, request, spki, now_ms).await?;
        if decision == NameDecision::ReplacesExternalHost {
            let former = CatalogWrite::Deregister(Deregistration { node: name, service_id: "", check_id: "" });
            consensus.propose(&former).await.map_err(|error| try_later(error.to_string()))?;
        }
        let no_node_id = 0;
        Ok(self.build_grant(no_node_id, role, SignedChain::default())?)
    }

    /// Admits a link from another cluster. A dry run makes the checks, but neither uses the token nor stores the link.
    async fn admit_link(
        &self,
        from: SocketAddr,
        request: &EnrolRequest,
        token: &JoinToken,
        spki: [u8; 32],
    ) -> Result<JoinGrant, GrantFailure> {
        let EnrollerDeps { consensus, clock, datacenter, .. } = &self.deps;
        let now_ms = clock.wall().as_millis();
        // A link that was removed needs a new token, even with the same key. So an earlier use with this key does not count.
        let has_joined = false;
        token.authorize_join(now_ms, has_joined).map_err(unusable_token_denial)?;
        let applicant =
            LinkApplicant::new(request, token.role).map_err(|why| link_denial(LinkChangeError::Refused(why)))?;
        applicant.check(consensus, datacenter).map_err(link_denial)?;
        if !applicant.origin.is_dry_run {
            self.use_token(from, request, spki, now_ms).await?;
            applicant.store(consensus, spki, from, now_ms).await.map_err(link_denial)?;
        }
        let no_node_id = 0;
        Ok(self.build_grant(no_node_id, JoinRole::Datacenter, SignedChain::default())?)
    }

    /// Checks the cluster versions that the node supports. Called before the token is used, so that it stays valid for another attempt.
    fn check_versions(&self, request: &EnrolRequest) -> Result<(), JoinDenial> {
        let version = self.deps.consensus.cluster_version().map_err(temporary_failure)?;
        match request.versions.incompatibility_reason(version) {
            None => Ok(()),
            Some(why) => Err(denied(RefusalCode::IncompatibleVersion, JoinRefusalReason::NodeIdNotAllowed, why)),
        }
    }

    async fn use_token(
        &self,
        from: SocketAddr,
        request: &EnrolRequest,
        spki_hash: [u8; 32],
        now_ms: u64,
    ) -> Result<JoinRole, GrantFailure> {
        let id = request.token_id;
        let name = request.name.as_str();
        let address = format_origin(&from.ip().to_string(), &self.deps.consensus.identity().name);
        let used = UseJoinToken { id, now_ms, name, spki_hash, node_address: &address };
        let committed = self.deps.consensus.propose(&used).await.map_err(|error| try_later(error.to_string()))?;
        Ok(committed.outcome.map_err(unusable_token_denial)?)
    }

    /// Returns the id of a node that was admitted before but did not receive the response.
    fn previously_admitted_id(&self, request: &EnrolRequest) -> Option<u64> {
        let members = self.deps.consensus.status().members;
        let learner = members.iter().find(|member| {
            let info = &member.peer.info;
            !member.is_voter && info.name == request.name && info.peer_address == request.rpc_address
        })?;
        Some(learner.peer.id)
    }

    async fn admit(&self, request: &EnrolRequest, role: JoinRole) -> Result<u64, GrantFailure> {
        check_peer_reachable(&request.rpc_address).await?;
        let info = NodeInfo {
            name: request.name.clone(),
            peer_address: request.rpc_address.clone(),
            http_url: request.http_url.clone(),
        };
        let any_node_id = 0;
        match self.deps.consensus.membership().admit(any_node_id, info, role).await {
            Ok(node_id) => Ok(node_id),
            Err(AdmitError::NotLeader) => Err(GrantFailure::NotLeader),
            Err(error) => Err(try_later(chain(&error)).into()),
        }
    }
}

/// Checks that a joining host has shown a valid certificate for `name`. This is required in addition to the token if the hosts bring their
/// own certificates.
fn check_certificate(certificate: &JoinerCertificate, name: &str) -> Result<(), JoinDenial> {
    let why = match certificate {
        JoinerCertificate::NotRequired => return Ok(()),
        JoinerCertificate::Valid { name: certified } if certified == name => return Ok(()),
        JoinerCertificate::Valid { name: certified } => format!("its certificate is for {certified:?}, not {name:?}"),
        JoinerCertificate::ValidForHosts { names } if names.iter().any(|host| host == name) => return Ok(()),
        JoinerCertificate::ValidForHosts { names } => format!("its certificate is for {names:?}, not {name:?}"),
        JoinerCertificate::Missing => "each host needs a certificate of your CA besides the token: set tls.cert_file, \
                                       tls.key_file and tls.ca_file, and restart konsuld"
            .to_owned(),
        JoinerCertificate::Invalid { why } => {
            format!("its certificate is not valid for the CAs in tls.ca_file of the servers ({why})")
        }
    };
    Err(denied(RefusalCode::InvalidCertificate, JoinRefusalReason::NodeIdNotAllowed, why))
}

/// Checks that this leader can connect to a new node, which would receive no data otherwise.
async fn check_peer_reachable(rpc: &str) -> Result<(), JoinDenial> {
    let Err(cause) = konsul_net::connect_to_peer(rpc, CONNECT_TIMEOUT).await else { return Ok(()) };
    let why = format!(
        "the leader cannot connect to {rpc}, the address of this node for the other members ({cause}); open this port in \
         the firewalls, or set peer.advertise to an address that the members reach"
    );
    Err(denied(RefusalCode::PeerPortUnreachable, JoinRefusalReason::NodeIdNotAllowed, why))
}

fn unusable_token_denial(refusal: JoinTokenRefusal) -> JoinDenial {
    denied(RefusalCode::TokenNoLongerValid, JoinRefusalReason::Token(refusal), refusal.to_string())
}

/// Returns the id of the token; `None`: the bytes are not a valid id.
fn token_id(request: &EnrolRequest) -> Option<TokenId> {
    TokenId::parse(std::str::from_utf8(&request.token_id).ok()?)
}

/// A decoded request, and the connection on which it has arrived.
pub struct ReceivedRequest<'a> {
    pub request: EnrolRequest,
    envelope: TokenProofEnvelope<'a>,
    joiner: &'a Joiner,
}

impl<'a> ReceivedRequest<'a> {
    /// Decodes a request. The error is the response to a malformed one.
    pub fn decode(joiner: &'a Joiner, bytes: &'a [u8]) -> Result<ReceivedRequest<'a>, Bytes> {
        let malformed = |error: DecodeError| encode_refusal(RefusalCode::Malformed, error.to_string());
        let envelope = TokenProofEnvelope::decode(bytes).map_err(malformed)?;
        let request = EnrolRequest::decode(envelope.body).map_err(malformed)?;
        Ok(ReceivedRequest { request, envelope, joiner })
    }

    /// Like [`ReceivedRequest::decode`], but also refuses a client that lacks the certificate which this host demands.
    pub fn decode_and_check_certificate(joiner: &'a Joiner, bytes: &'a [u8]) -> Result<ReceivedRequest<'a>, Bytes> {
        let received = ReceivedRequest::decode(joiner, bytes)?;
        match check_certificate(&joiner.certificate, &received.request.name) {
            Ok(()) => Ok(received),
            Err(JoinDenial { code, why, .. }) => Err(encode_refusal(code, why)),
        }
    }

    pub fn token_id(&self) -> Option<TokenId> {
        token_id(&self.request)
    }

    /// Returns whether the client holds the secret of this token.
    pub fn proves(&self, token: &Token) -> bool {
        self.token_id() == Some(token.id())
            && self.envelope.has_valid_proof(&public_key(token), SignerRole::Requester, &self.joiner.tls_exporter)
    }

    /// Encodes a response. With a bootstrap token it contains a proof, because the client cannot verify a certificate.
    pub fn respond(&self, body: &[u8], token: Option<&Token>) -> Bytes {
        let bound = ProofBinding { tls_keying_material: &self.joiner.tls_exporter, request: body };
        let bootstrap_token = token.filter(|token| matches!(token.purpose(), Purpose::Bootstrap { .. }));
        let proof = bootstrap_token.map(|token| sign_proof(token, SignerRole::Responder, bound));
        Bytes::from(TokenProofEnvelope { body, proof }.encode())
    }
}

fn encode_refusal(code: RefusalCode, why: String) -> Bytes {
    Bytes::from(TokenProofEnvelope { body: &EnrolResponse::Refused { code, why }.encode(), proof: None }.encode())
}
