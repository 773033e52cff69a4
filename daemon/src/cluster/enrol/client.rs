//! Joins a cluster with a token: proves the token's secret, and trusts only a node that the token identifies.

use super::message::{
    EnrolRequest, EnrolResponse, JoinGrant, LinkOrigin, RefusalCode, ReportedLinkOrigin, TokenProofEnvelope,
};
use crate::cluster::ca::{self, CaError};
use crate::cluster::datacenter::ReportedDatacenter;
use crate::cluster::identity::SignedChain;
use crate::cluster::quorum_loss_recovery::ReportedRetainedEntry;
use crate::cluster::token::{ProofBinding, Purpose, SignerRole, Token, public_key, sign_proof};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use konsul_replication::peer::{self, EnrolError, EnrolParties};
use konsul_replication::raft::SupportedVersions;
use konsul_replication::tls::{CertIdentity, CertInfo, JoinTrust, MemberId, TlsCredentials, verify_chain};
use konsul_state::{DecodeError, JoinRole};
use rcgen::KeyPair;
use rustls::pki_types::CertificateDer;
use std::net::SocketAddr;
use std::time::Duration;

/// Time limit for one request. The leader writes log entries and changes the membership for it.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for a member to show its certificate. The first packet may be lost.
const IDENTITY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of requests in a row: the first one, and those that follow a redirection to a leader.
const JOIN_REQUESTS_MAX: usize = 3;

pub const UNREACHABLE_SERVER_ADVICE: &str = "open that port in the firewalls, or set peer.advertise on that server to an address \
                                             that this host reaches, and restart it";

/// The node that wants to join.
pub struct JoiningNode {
    pub name: String,
    /// Address of its peer listener, `host:port`.
    pub rpc_address: String,
    /// URL of its HTTP API.
    pub http_url: String,
    /// The cluster versions that its binary supports.
    pub versions: SupportedVersions,
    /// The name of the datacenter in its configuration.
    pub datacenter: ReportedDatacenter,
    /// Set if the node does not join, but asks for a link for its cluster.
    pub link: Option<LinkOrigin>,
    /// Its key, which is the same in every attempt, so that a token that was used with it can be used with it again.
    pub key: KeyPair,
    /// Its certificate of the operator's CA, if it brings one.
    pub files: Option<TlsCredentials>,
}

/// The verified response of a node.
pub enum JoinOutcome {
    /// This node is a member.
    Admitted(Box<GrantedMembership>),
    /// The cluster knows the key of this agent or of this link, and serves its requests.
    AgentAdmitted {
        cluster_id: [u8; 16],
        /// Addresses of the members, `host:port`.
        member_addresses: Vec<String>,
        datacenter: ReportedDatacenter,
    },
    /// The node is in no cluster itself.
    NotMember,
    /// The node is a member, but not the leader. `leader_address` is the leader's address, if it is known.
    NotLeader { leader_address: Option<String> },
    /// This node or host is not admitted, for this reason.
    Refused { code: RefusalCode, why: String },
}

/// The new membership of this node.
pub struct GrantedMembership {
    pub cluster_id: [u8; 16],
    pub epoch: u32,
    pub node_id: u64,
    /// The certificate and key, which must be stored and used from now on.
    pub tls_credentials: TlsCredentials,
    pub datacenter: ReportedDatacenter,
    pub last_retained_entry: ReportedRetainedEntry,
}

/// The reason why there is no valid response.
#[derive(Debug, thiserror::Error)]
pub enum JoinCallError {
    #[error("make a certificate signing request")]
    CreateCsr(#[source] CaError),
    #[error("ask {address} for admission")]
    RpcFailed { address: String, source: EnrolError },
    #[error("the response from {address} is malformed")]
    Malformed { address: SocketAddr, source: DecodeError },
    #[error("{address} does not know the token of this node, so its response is ignored")]
    TokenNotProven { address: SocketAddr },
    #[error("{address} did not grant the request, but returned {what}")]
    BadGrant { address: SocketAddr, what: &'static str },
    #[error(
        "the certificate from {address} was not issued by the CA in the token; is the clock of this host \
         correct?"
    )]
    InvalidCertChain { address: SocketAddr, source: rustls::Error },
}

impl JoiningNode {
    fn enrol_request(&self, token: &Token) -> Result<EnrolRequest, JoinCallError> {
        let csr = ca::csr_for(&self.key).map_err(JoinCallError::CreateCsr)?;
        Ok(EnrolRequest {
            token_id: token.id().bytes(),
            name: self.name.clone(),
            rpc_address: self.rpc_address.clone(),
            http_url: self.http_url.clone(),
            wants_to_form_cluster: false,
            csr,
            versions: self.versions,
            datacenter: self.datacenter.clone(),
            link: ReportedLinkOrigin(self.link),
        })
    }
}

/// Sends a request to join to the node at `address`, and then to the leader that it names.
pub async fn join(token: &Token, address: &str, me: &JoiningNode) -> Result<JoinOutcome, JoinCallError> {
    let mut address = address.to_owned();
    for _ in 1..JOIN_REQUESTS_MAX {
        match request_join(token, &address, me).await? {
            JoinOutcome::NotLeader { leader_address: Some(rpc) } if rpc != address => address = rpc,
            response => return Ok(response),
        }
    }
    // The last response is returned even if it names yet another leader.
    request_join(token, &address, me).await
}

/// A response that is not decoded yet.
pub struct Response {
    pub body: Vec<u8>,
    /// Whether the server has the CA that the token pins, or has proved the secret of a bootstrap token.
    pub is_proven: bool,
    /// The owner of the server's certificate. With a bootstrap token, that is only a claim.
    pub server_identity: Option<CertIdentity>,
    pub address: SocketAddr,
}

fn trust_of(token: &Token) -> JoinTrust {
    match token.purpose() {
        Purpose::Join { ca_pin } | Purpose::Agent { ca_pin } | Purpose::Link { ca_pin } => JoinTrust::Pinned(ca_pin),
        Purpose::Bootstrap { .. } => JoinTrust::BootstrapSecret,
    }
}

/// Sends an encoded [`EnrolRequest`] with a proof of the token. `files`: the certificate of this host, if it brings one.
pub async fn send(
    token: &Token,
    address: &str,
    body: &[u8],
    files: Option<&TlsCredentials>,
    limit: Duration,
) -> Result<Response, JoinCallError> {
    let trust = trust_of(token);
    let request = |tls_keying_material: &[u8; 32]| {
        let proof = sign_proof(token, SignerRole::Requester, ProofBinding { tls_keying_material, request: body });
        TokenProofEnvelope { body, proof: Some(proof) }.encode()
    };
    let enrolled = peer::enrol(address, EnrolParties { trust: &trust, files, server_name: None }, request, limit).await;
    let enrolled = enrolled.map_err(|source| JoinCallError::RpcFailed { address: address.to_owned(), source })?;
    let address = enrolled.address;
    let envelope = TokenProofEnvelope::decode(&enrolled.payload);
    let envelope = envelope.map_err(|source| JoinCallError::Malformed { address, source })?;
    let is_proven = match trust {
        JoinTrust::Pinned(_) => true,
        JoinTrust::BootstrapSecret => {
            envelope.has_valid_proof(&public_key(token), SignerRole::Responder, &enrolled.tls_exporter)
        }
    };
    Ok(Response { body: envelope.body.to_vec(), is_proven, server_identity: enrolled.server_identity, address })
}

/// Sends a request to join to the node at `address`.
pub async fn request_join(token: &Token, address: &str, me: &JoiningNode) -> Result<JoinOutcome, JoinCallError> {
    let body = me.enrol_request(token)?.encode();
    let response = match send(token, address, &body, me.files.as_ref(), JOIN_TIMEOUT).await {
        Err(JoinCallError::RpcFailed { source: error @ EnrolError::WrongServer { .. }, .. }) => {
            return Ok(JoinOutcome::Refused { code: RefusalCode::InvalidCertificate, why: error.to_string() });
        }
        response => response?,
    };
    // The node has answered both at the given name and at the socket address, which `address` means from here on.
    let reached = [address.to_owned(), response.address.to_string()];
    let Response { body, is_proven, server_identity, address } = response;
    match EnrolResponse::decode(&body).map_err(|source| JoinCallError::Malformed { address, source })? {
        // A redirection is only a hint: the next node has to prove itself as well. A refusal grants nothing.
        EnrolResponse::NotLeader { leader_address } => {
            let leader_address = if leader_address.is_empty() { None } else { Some(leader_address) };
            Ok(JoinOutcome::NotLeader { leader_address })
        }
        EnrolResponse::Refused { code, why } => Ok(JoinOutcome::Refused { code, why }),
        EnrolResponse::Joined { .. } => Err(JoinCallError::BadGrant { address, what: "the response to an invitation" }),
        EnrolResponse::Granted(_) | EnrolResponse::NotMember if !is_proven => {
            Err(JoinCallError::TokenNotProven { address })
        }
        EnrolResponse::NotMember => Ok(JoinOutcome::NotMember),
        EnrolResponse::Granted(granted) if matches!(granted.role, JoinRole::Agent | JoinRole::Datacenter) => {
            let JoinGrant { cluster_id, member_addresses, datacenter, .. } = granted;
            Ok(JoinOutcome::AgentAdmitted { cluster_id, member_addresses, datacenter })
        }
        EnrolResponse::Granted(granted) => {
            match why_leader_unreachable(&granted, server_identity.as_ref(), me, &reached).await {
                Some(why) => Ok(JoinOutcome::Refused { code: RefusalCode::PeerPortUnreachable, why }),
                None => verify_grant(granted, &trust_of(token), me, address),
            }
        }
    }
}

/// Returns an error message if the `leader` answers at no address that a member advertises. The node would vote, but could neither forward a
/// write nor fetch the sealing key. `reached`: addresses at which the leader has just answered.
async fn why_leader_unreachable(
    granted: &JoinGrant,
    leader: Option<&CertIdentity>,
    me: &JoiningNode,
    reached: &[String],
) -> Option<String> {
    let advertised: Vec<&str> =
        granted.member_addresses.iter().map(String::as_str).filter(|address| *address != me.rpc_address).collect();
    if reached.iter().any(|address| advertised.contains(&address.as_str())) {
        return None;
    }
    // An open port proves nothing: it may belong to this host, or to another one that waits to join.
    let mut attempts: FuturesUnordered<_> =
        advertised.iter().map(|address| peer::fetch_server_identity(address, IDENTITY_TIMEOUT)).collect();
    while let Some(presented) = attempts.next().await {
        if presented.is_ok_and(|presented| presented.as_ref() == leader) {
            return None;
        }
    }
    let name = leader.map_or("the leader", |leader| &leader.name);
    let addresses = advertised.join(", ");
    Some(format!(
        "it does not reach {name} at an advertised address ({addresses}); {UNREACHABLE_SERVER_ADVICE}. \
         The cluster lists this node as a learner until it joins again, or until `konsulctl cluster remove`"
    ))
}

/// Checks the granted membership and certificate against the request and the token.
fn verify_grant(
    granted: JoinGrant,
    trust: &JoinTrust,
    me: &JoiningNode,
    address: SocketAddr,
) -> Result<JoinOutcome, JoinCallError> {
    let JoinGrant {
        cluster_id,
        epoch,
        node_id,
        certificates: SignedChain { chain, roots, cross_certs: cross_signed },
        datacenter,
        last_retained_entry,
        ..
    } = granted;
    let leaf = check_granted_certificate(&chain, MemberId { cluster_id, node_id }, me, address)?;
    let anchors: Vec<CertificateDer<'static>> = match trust {
        JoinTrust::Pinned(pin) => {
            roots.iter().chain(&cross_signed).filter(|ca| has_public_key(ca, pin)).cloned().collect()
        }
        JoinTrust::BootstrapSecret => roots.clone(),
    };
    verify_chain(leaf, &cross_signed, &anchors)
        .map_err(|source| JoinCallError::InvalidCertChain { address, source })?;
    let key = rustls::pki_types::PrivateKeyDer::Pkcs8(me.key.serialize_der().into());
    let tls_credentials = TlsCredentials { chain, key, roots, cross_signed };
    Ok(JoinOutcome::Admitted(Box::new(GrantedMembership {
        cluster_id,
        epoch,
        node_id,
        tls_credentials,
        datacenter,
        last_retained_entry,
    })))
}

/// Returns the first certificate of the chain, if it is for the key, the name and the membership of this node.
fn check_granted_certificate<'c>(
    chain: &'c [CertificateDer<'static>],
    member: MemberId,
    me: &JoiningNode,
    address: SocketAddr,
) -> Result<&'c CertificateDer<'static>, JoinCallError> {
    let Some(leaf) = chain.first() else { return Err(JoinCallError::BadGrant { address, what: "no certificate" }) };
    let Ok(info) = CertInfo::parse(leaf) else {
        return Err(JoinCallError::BadGrant { address, what: "something that is not a certificate" });
    };
    if info.spki_sha256 != ca::spki_sha256(&me.key) {
        return Err(JoinCallError::BadGrant { address, what: "a certificate for another key" });
    }
    if info.identity != Some(CertIdentity { name: me.name.clone(), member: Some(member) }) {
        return Err(JoinCallError::BadGrant { address, what: "a certificate for another node" });
    }
    Ok(leaf)
}

fn has_public_key(certificate: &CertificateDer<'_>, spki_sha256: &[u8; 32]) -> bool {
    CertInfo::parse(certificate).is_ok_and(|info| info.spki_sha256 == *spki_sha256)
}
