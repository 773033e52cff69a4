//! This node's access to the cluster's CA: the record in the replicated state, and the key if this node has it.
//!
//! Every member has the sealing key, so each of them can sign, also as the only one that is left. A request over the peer channel is answered
//! according to the identity that the connection proves, not to its content: a certificate for the client's own node id and name, or a
//! sealing key if it is a member.

use super::files::{IdentityError, IdentityFiles};
use super::message::{CaRequest, CaResponse, RotationBlocker, SignedChain, TrustState};
use super::new_ca::{CreateCaError, NewCa, generate};
use crate::cluster::ca::{
    CA_RECORD_KEY, CROSS_CERTS_KEY, Ca, CaError, CaGeneration, CaRecord, IssueTimeAndLifetime, RotationError,
    RotationStage, SealingError, SealingKey, SealingKeyId, SealingKeys, Subject,
};
use bytes::Bytes;
use konsul_api::sync::lock;
use konsul_replication::clock::Clock;
use konsul_replication::raft::{
    Consensus, MemberCallError, MemberRequestHandler, Peer, ProposeError, RequestingMember,
};
use konsul_replication::raft_types::NodeInfo;
use konsul_replication::telemetry::chain;
use konsul_replication::tls::{CertInfo, MemberId, PeerTls, TlsCredentials, TlsError, Validity, fingerprint};
use konsul_state::{DecodeError, StateError, WriteClusterRecord};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Time limit for a request to another member, which answers at once if it is healthy.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The reason why the CA could not do something.
#[derive(Debug, thiserror::Error)]
pub enum ClusterCaError {
    #[error("read the CA record from the state")]
    State(#[from] StateError),
    #[error("the CA record cannot be read")]
    DecodeRecord(#[from] DecodeError),
    #[error(
        "this cluster has no certificate authority of its own: `konsulctl cluster generate-token` creates one, \
         if tls.mode is \"required\""
    )]
    NoCa,
    #[error(
        "this node lacks sealing key {id}, which decrypts the CA key; it requests it from the other \
         members{hint}"
    )]
    NoSealingKey {
        id: SealingKeyId,
        /// Another solution, if there is one.
        hint: String,
    },
    #[error(transparent)]
    Ca(#[from] CaError),
    #[error(transparent)]
    Sealing(#[from] SealingError),
    #[error(transparent)]
    Rotation(#[from] RotationError),
    #[error(transparent)]
    Create(#[from] CreateCaError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("use the certificate of the new CA")]
    Tls(#[from] TlsError),
    #[error("data key {number} is lost, because the secret was encrypted with a lost sealing key")]
    NoDataKey { number: u64 },
    #[error("write the CA record")]
    Propose(#[from] ProposeError),
    #[error("another client changed the CA at the same time; see `konsulctl ca status`")]
    ConcurrentChange,
    #[error("no cluster leader, which is needed for this operation; try again")]
    NoLeader,
    #[error("the leader refused: {why}")]
    Refused { why: String },
    #[error(transparent)]
    Call(#[from] MemberCallError),
    #[error(
        "the first join token needs all servers, with this version and tls.mode = \"required\", but {name} is not ready \
         ({why}); upgrade it, start it, or remove it from the cluster"
    )]
    ServerNotReady { name: String, why: String },
    #[error("{name} sent an unexpected response")]
    BadResponse { name: String },
}

/// The record, and the index of its last change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredCa {
    pub record: CaRecord,
    pub index: u64,
}

/// Signs certificates if this node can, and asks the leader otherwise. Cheap to clone.
#[derive(Clone)]
pub struct ClusterCa {
    inner: Arc<Inner>,
}

struct Inner {
    consensus: Consensus,
    tls: PeerTls,
    cert_lifetime: Duration,
    clock: Clock,
    keys: Mutex<SealingKeys>,
    /// The unsealed active CA, with the fingerprint of its certificate.
    unsealed_ca: Mutex<Option<([u8; 32], Arc<Ca>)>>,
    /// The members that a rotation waits for. Used on the leader.
    rotation_blockers: Mutex<Vec<RotationBlocker>>,
    /// Validity of a certificate that this node replaced before it became valid.
    premature_cert_validity: Mutex<Option<Validity>>,
}

impl ClusterCa {
    /// Creates the access of this node. `tls`: its certificate, and the CAs that it trusts. `cert_lifetime`: how long certificates that it
    /// signs are valid.
    pub fn new(
        consensus: Consensus,
        tls: PeerTls,
        keys: SealingKeys,
        cert_lifetime: Duration,
        clock: Clock,
    ) -> ClusterCa {
        let inner = Inner {
            consensus,
            tls,
            cert_lifetime,
            clock,
            keys: Mutex::new(keys),
            unsealed_ca: Mutex::default(),
            rotation_blockers: Mutex::default(),
            premature_cert_validity: Mutex::default(),
        };
        ClusterCa { inner: Arc::new(inner) }
    }

    pub fn consensus(&self) -> &Consensus {
        &self.inner.consensus
    }

    pub fn tls(&self) -> &PeerTls {
        &self.inner.tls
    }

    /// Returns the validity of a certificate that this node replaced before it became valid. This node's clock may be wrong then. Contact
    /// with a leader ends that suspicion, which must not return at each election.
    pub(super) fn premature_cert_validity(&self) -> Option<Validity> {
        let mut validity = lock(&self.inner.premature_cert_validity);
        if validity.is_some() && self.consensus().leader_contact().is_leader_known {
            *validity = None;
        }
        *validity
    }

    pub(super) fn record_premature_cert(&self, validity: Validity) {
        *lock(&self.inner.premature_cert_validity) = Some(validity);
    }

    pub(super) fn cert_lifetime(&self) -> Duration {
        self.inner.cert_lifetime
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.inner.clock.wall().as_millis()
    }

    /// Returns the record in this node's state; `None`: the cluster has no CA, or not yet.
    pub fn read_record(&self) -> Result<Option<StoredCa>, ClusterCaError> {
        let view = self.inner.consensus.state().view()?;
        let Some((value, index)) = view.cluster_record(CA_RECORD_KEY.as_bytes())? else { return Ok(None) };
        let record = CaRecord::decode(value)?;
        let record = match view.cluster_record(CROSS_CERTS_KEY.as_bytes())? {
            Some((cross_certs, _)) => record.with_cross_certs(cross_certs)?,
            None => record,
        };
        Ok(Some(StoredCa { record, index: index.get() }))
    }

    /// Returns the public key of the active CA, which join tokens pin; `None`: there is no CA.
    pub fn active_ca_pin(&self) -> Result<Option<[u8; 32]>, ClusterCaError> {
        let Some(StoredCa { record, .. }) = self.read_record()? else { return Ok(None) };
        let info = CertInfo::parse(&record.active().certificate).map_err(CaError::InvalidCertificate)?;
        Ok(Some(info.spki_sha256))
    }

    /// Returns the public key by which an agent recognizes every member. During a rotation it is that of the retiring
    /// CA: some members still use its certificates, and those of the new CA lead back to it.
    pub fn pin_valid_for_all_members(&self) -> Result<Option<[u8; 32]>, ClusterCaError> {
        let Some(StoredCa { record, .. }) = self.read_record()? else { return Ok(None) };
        let trusted = record.in_stage(RotationStage::Retiring).unwrap_or_else(|| record.active());
        let info = CertInfo::parse(&trusted.certificate).map_err(CaError::InvalidCertificate)?;
        Ok(Some(info.spki_sha256))
    }

    /// Signs a certificate for this member. This node must have the sealing key.
    pub fn sign(&self, csr: &[u8], node_id: u64, name: &str) -> Result<SignedChain, ClusterCaError> {
        let StoredCa { record, .. } = self.read_record()?.ok_or(ClusterCaError::NoCa)?;
        let ca = self.unseal_cached(record.active())?;
        let member = MemberId { cluster_id: self.cluster_id(), node_id };
        let term = IssueTimeAndLifetime { now_ms: self.now_ms(), lifetime: self.inner.cert_lifetime };
        // Nothing is known yet about a node that is about to become a member. It will request another certificate.
        let mut extra_host_names = Vec::new();
        if let Some(peer) = self.inner.consensus.member(node_id) {
            extra_host_names = host_names_of(&peer.info);
            // A member chooses its addresses anyway, so this name gives it nothing new.
            extra_host_names.extend(crate::cluster::ca::requested_host_name(csr));
        }
        let certificate = ca.issue(csr, &Subject { member, name: name.to_owned(), extra_host_names }, term)?;
        tracing::info!(node = node_id, name, authority = record.active().number, "certificate signed");
        Ok(SignedChain { chain: vec![certificate], roots: record.roots(), cross_certs: record.cross_cert_chain() })
    }

    fn cluster_id(&self) -> [u8; 16] {
        self.inner.consensus.identity().cluster_id
    }

    fn unseal_cached(&self, generation: &CaGeneration) -> Result<Arc<Ca>, ClusterCaError> {
        let wanted_fingerprint = fingerprint(&generation.certificate);
        if let Some((cached_fingerprint, ca)) = lock(&self.inner.unsealed_ca).as_ref()
            && *cached_fingerprint == wanted_fingerprint
        {
            return Ok(Arc::clone(ca));
        }
        let ca = Arc::new(self.unseal(generation)?);
        *lock(&self.inner.unsealed_ca) = Some((wanted_fingerprint, Arc::clone(&ca)));
        Ok(ca)
    }

    fn unseal(&self, generation: &CaGeneration) -> Result<Ca, ClusterCaError> {
        Ok(Ca::unseal(self.cluster_id(), generation, &self.sealing_key(generation.sealing_key_id)?)?)
    }

    /// Returns the sealing key with this id.
    pub(super) fn sealing_key(&self, id: SealingKeyId) -> Result<SealingKey, ClusterCaError> {
        let keys = lock(&self.inner.keys);
        if let Some(key) = keys.find(id) {
            return Ok(key.clone());
        }
        let hint = if keys.is_external() {
            format!(", or add it to {}, which is managed outside of Konsul", keys.path().display())
        } else {
            String::new()
        };
        Err(ClusterCaError::NoSealingKey { id, hint })
    }

    /// Returns the sealing keys that the record or sealed secrets need, and that this node lacks.
    pub(super) fn missing_sealing_keys(&self, record: &CaRecord, of_secrets: Vec<SealingKeyId>) -> Vec<SealingKeyId> {
        let generations = record.generations().iter().filter(|generation| generation.stage != RotationStage::Retiring);
        let mut needed: Vec<_> = generations.map(|generation| generation.sealing_key_id).chain(of_secrets).collect();
        needed.sort_unstable();
        needed.dedup();
        let keys = lock(&self.inner.keys);
        needed.into_iter().filter(|id| keys.find(*id).is_none()).collect()
    }

    /// Returns whether another program provides the sealing keys. They are not requested from other members then.
    pub(super) fn keys_are_external(&self) -> bool {
        lock(&self.inner.keys).is_external()
    }

    /// Returns the path of this node's sealing keys.
    pub(super) fn sealing_key_file(&self) -> PathBuf {
        lock(&self.inner.keys).path().to_owned()
    }

    pub(super) fn add_key(&self, key: SealingKey) -> Result<(), SealingError> {
        lock(&self.inner.keys).add(key)
    }

    /// Returns this node's certificate data, trusted CAs and sealing key ids.
    pub fn trust_state(&self) -> TrustState {
        let own_cert = self.inner.tls.own_cert();
        let keys = lock(&self.inner.keys);
        TrustState {
            issuer_key_id: own_cert.as_ref().and_then(|info| info.issuer_key_id.clone()).unwrap_or_default(),
            not_after_ms: own_cert.map_or(0, |info| info.validity.not_after_ms),
            root_fingerprints: self.inner.tls.roots().iter().map(fingerprint).collect(),
            sealing_key_ids: keys.ids(),
        }
    }

    /// Sends a request to one member, or handles it here if that is this node.
    pub(super) async fn call(&self, peer: &Peer, request: &CaRequest) -> Result<CaResponse, ClusterCaError> {
        if peer.id == self.inner.consensus.identity().node_id {
            let myself = RequestingMember { node_id: peer.id, name: peer.info.name.clone(), is_id_certified: true };
            return Ok(self.serve(&myself, request.clone()).await);
        }
        let response = self.inner.consensus.call_member(peer, &request.encode(), REQUEST_TIMEOUT).await?;
        let response = CaResponse::decode(&response);
        response.map_err(|_| ClusterCaError::BadResponse { name: peer.info.name.clone() })
    }

    /// Sends a request to the leader.
    pub(super) async fn call_leader(&self, request: &CaRequest) -> Result<CaResponse, ClusterCaError> {
        let leader = self.inner.consensus.leader().ok_or(ClusterCaError::NoLeader)?;
        match self.call(&leader, request).await? {
            CaResponse::NotLeader => Err(ClusterCaError::NoLeader),
            CaResponse::Refused { why } => Err(ClusterCaError::Refused { why }),
            response => Ok(response),
        }
    }

    async fn serve(&self, from: &RequestingMember, request: CaRequest) -> CaResponse {
        // The handshake has compared the name in the certificate of a static peer with that of the member.
        let is_static_peer = self.inner.tls.file_config().is_some() && is_member(&self.inner.consensus, from);
        if !from.is_id_certified && !is_static_peer {
            let why = "the node's certificate does not contain its node id, so it was not issued by the cluster's own \
                       CA";
            return CaResponse::Refused { why: why.to_owned() };
        }
        match request {
            CaRequest::GetTrustState => CaResponse::TrustState(self.trust_state()),
            CaRequest::GetSealingKey { id } => self.share_sealing_key(from, id),
            CaRequest::RenewCertificate { .. } | CaRequest::RotateCa | CaRequest::GetRotationProgress
                if !self.inner.consensus.leader_contact().is_leader =>
            {
                CaResponse::NotLeader
            }
            CaRequest::RenewCertificate { csr } => match self.renew_member_certificate(from, &csr) {
                Ok(signed) => CaResponse::Signed(signed),
                Err(error) => self.refusal_response(from, "renew", &error),
            },
            CaRequest::RotateCa => match self.begin_rotation().await {
                Ok(ca_generation) => CaResponse::RotationStarted { ca_generation },
                Err(error) => self.refusal_response(from, "rotate", &error),
            },
            CaRequest::GetRotationProgress => {
                CaResponse::RotationProgress { blockers: lock(&self.inner.rotation_blockers).clone() }
            }
        }
    }

    fn refusal_response(&self, from: &RequestingMember, what: &str, error: &ClusterCaError) -> CaResponse {
        let why = chain(error);
        tracing::warn!(node = from.node_id, name = %from.name, what, %why, "a member's request to the certificate \
                                                                            authority failed");
        CaResponse::Refused { why }
    }

    /// Signs a new certificate for the node id and name that the connection proved, if a member still has them.
    fn renew_member_certificate(&self, from: &RequestingMember, csr: &[u8]) -> Result<SignedChain, ClusterCaError> {
        if !is_member(&self.inner.consensus, from) {
            let why = format!("node {} ({:?}) is not a member of this cluster", from.node_id, from.name);
            return Err(ClusterCaError::Refused { why });
        }
        self.sign(csr, from.node_id, &from.name)
    }

    /// Returns a sealing key, but only to a member.
    fn share_sealing_key(&self, to: &RequestingMember, id: SealingKeyId) -> CaResponse {
        if self.inner.consensus.member(to.node_id).is_none() {
            return CaResponse::Refused { why: "only members receive sealing keys".to_owned() };
        }
        match lock(&self.inner.keys).find(id) {
            Some(key) => {
                tracing::info!(key = %id, node = to.node_id, name = %to.name, "sent the sealing key to a member");
                CaResponse::SealingKey(key.clone())
            }
            None => CaResponse::Refused { why: format!("this node lacks sealing key {id} itself") },
        }
    }
}

impl MemberRequestHandler for ClusterCa {
    async fn respond(&self, from: RequestingMember, request: Bytes) -> Bytes {
        let response = match CaRequest::decode(&request) {
            Ok(request) => self.serve(&from, request).await,
            Err(error) => CaResponse::Refused { why: error.to_string() },
        };
        Bytes::from(response.encode())
    }
}

/// Changes of the CA.
impl ClusterCa {
    /// Writes the record of a new cluster into the replicated state, unless there is one. It is safe to repeat this.
    pub async fn write_record_if_absent(&self, record: &CaRecord) -> Result<(), ClusterCaError> {
        match self.compare_and_set_record(record, 0).await {
            Ok(()) | Err(ClusterCaError::ConcurrentChange) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Creates the CA of a single-node cluster that was formed without one, and this node's certificate. A CA from a
    /// restored state is replaced, because its key was lost with the former cluster.
    pub async fn create_for_single_node(&self, files: &IdentityFiles) -> Result<(), ClusterCaError> {
        // Written before the certificate is stored: after a crash in between, the node has no certificate and starts again.
        let record_index = self.read_record()?.map_or(0, |stored| stored.index);
        let credentials = self.create_record(record_index).await?;
        let files = files.clone();
        let to_store = credentials.clone();
        run_blocking(move || files.store(&to_store)).await?;
        Ok(self.inner.tls.replace_credentials(&credentials)?)
    }

    /// Creates a CA in place of the record with this index. Returns a certificate for this node.
    pub(super) async fn create_record(&self, index: u64) -> Result<TlsCredentials, ClusterCaError> {
        let identity = self.inner.consensus.identity();
        let member = MemberId { cluster_id: identity.cluster_id, node_id: identity.node_id };
        let first_node = Subject { member, name: identity.name.clone(), extra_host_names: Vec::new() };
        let term = IssueTimeAndLifetime { now_ms: self.now_ms(), lifetime: self.inner.cert_lifetime };
        let this = self.clone();
        let generated = run_blocking(move || generate(&mut lock(&this.inner.keys), &first_node, term)).await;
        let NewCa { record, node_tls_credentials } = generated?;
        self.compare_and_set_record(&record, index).await?;
        Ok(node_tls_credentials)
    }

    /// Asks the leader to begin a rotation of the CA. Returns the number of the next one.
    pub async fn request_rotation(&self) -> Result<u64, ClusterCaError> {
        match self.call_leader(&CaRequest::RotateCa).await? {
            CaResponse::RotationStarted { ca_generation } => Ok(ca_generation),
            _other => Err(ClusterCaError::BadResponse { name: "the leader".to_owned() }),
        }
    }

    /// Returns the members that a rotation waits for, as the leader knows them.
    pub async fn rotation_blockers(&self) -> Result<Vec<RotationBlocker>, ClusterCaError> {
        match self.call_leader(&CaRequest::GetRotationProgress).await? {
            CaResponse::RotationProgress { blockers } => Ok(blockers),
            _other => Err(ClusterCaError::BadResponse { name: "the leader".to_owned() }),
        }
    }

    pub(super) fn set_rotation_blockers(&self, waiting: Vec<RotationBlocker>) {
        *lock(&self.inner.rotation_blockers) = waiting;
    }

    /// Creates the next CA on the leader, and returns its number. Unless another program provides the sealing keys, it is sealed with a new
    /// one, so that knowing the old key is of no use.
    async fn begin_rotation(&self) -> Result<u64, ClusterCaError> {
        let StoredCa { record, index } = self.read_record()?.ok_or(ClusterCaError::NoCa)?;
        if let Some(busy) = record.generations().iter().find(|generation| generation.stage != RotationStage::Active) {
            return Err(RotationError::InProgress { number: busy.number, stage: busy.stage }.into());
        }
        let old = self.unseal_cached(record.active())?;
        let next = Ca::create(self.cluster_id(), self.now_ms())?;
        let sealing_key = self.sealing_key_for_next_ca()?;
        self.store_cross_certs(&record).await?;
        let number = record.next_generation_number();
        let generation = next.seal(self.cluster_id(), (number, RotationStage::Next), &sealing_key, Some(&old))?;
        self.compare_and_set_record(&record.with_next(generation)?, index).await?;
        tracing::info!(authority = number, sealing_key = %sealing_key.id(), "the certificate authority is being \
                                                                             replaced");
        Ok(number)
    }

    /// Keeps the way from earlier CAs, which tokens and agents that are off may still know. The next CA replaces the record that
    /// has the newest cross-certificate.
    async fn store_cross_certs(&self, record: &CaRecord) -> Result<(), ClusterCaError> {
        let key = CROSS_CERTS_KEY.as_bytes();
        let value = record.encode_cross_certs();
        let index = self.inner.consensus.state().view()?.cluster_record(key)?.map_or(0, |(_, index)| index.get());
        let written = self.inner.consensus.propose(&WriteClusterRecord { key, value: &value, index }).await?;
        if written.outcome { Ok(()) } else { Err(ClusterCaError::ConcurrentChange) }
    }

    /// Returns a new sealing key, or the newest one if another program provides them.
    fn sealing_key_for_next_ca(&self) -> Result<SealingKey, ClusterCaError> {
        let mut keys = lock(&self.inner.keys);
        if keys.is_external()
            && let Some(newest) = keys.newest()
        {
            return Ok(newest.clone());
        }
        let new_key = SealingKey::create()?;
        keys.add(new_key.clone())?;
        Ok(new_key)
    }

    /// Writes the record, if `index` is still that of its last change.
    pub(super) async fn compare_and_set_record(&self, record: &CaRecord, index: u64) -> Result<(), ClusterCaError> {
        let value = record.encode();
        let written = self
            .inner
            .consensus
            .propose(&WriteClusterRecord { key: CA_RECORD_KEY.as_bytes(), value: &value, index })
            .await?;
        if written.outcome { Ok(()) } else { Err(ClusterCaError::ConcurrentChange) }
    }
}

/// Returns the hosts in a member's addresses, which clients use to reach it.
pub(super) fn host_names_of(info: &NodeInfo) -> Vec<String> {
    let addresses = [&info.peer_address, &info.http_url];
    let mut hosts: Vec<String> = addresses.into_iter().filter_map(|address| host_of(address)).collect();
    hosts.dedup();
    hosts
}

/// Returns the host in a URL or in `host:port`, without the brackets of an IPv6 address.
fn host_of(address: &str) -> Option<String> {
    let without_scheme = address.split_once("://").map_or(address, |(_scheme, rest)| rest);
    let host_and_port = without_scheme.split('/').next()?;
    let host = host_and_port.rsplit_once(':').map_or(host_and_port, |(host, _port)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    if host.is_empty() { None } else { Some(host.to_owned()) }
}

/// Runs work on a blocking thread: it syncs files, which would delay a thread that serves peers.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("it neither panics nor is it cancelled")
}

/// Returns whether a member has both the node id and the name of this client.
fn is_member(consensus: &Consensus, client: &RequestingMember) -> bool {
    consensus.member(client.node_id).is_some_and(|member| member.info.name == client.name)
}
