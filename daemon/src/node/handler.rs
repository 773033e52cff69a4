//! Handles requests of peers. Once the node is a member, it passes them to consensus.

use crate::acl::Refusals;
use crate::backup::restore_check;
use crate::cluster::catalog_address::{self, CatalogAddressResolver};
use crate::cluster::clock_skew;
use crate::cluster::datacenter;
use crate::cluster::enrol::{Enroller, JoinRequest, JoinResponse, has_issued_join_tokens, respond_to_invitation};
use crate::cluster::forming::bootstrap_token::{BootstrapState, Member};
use crate::cluster::forming::static_peers::FoundingPromise;
use crate::cluster::identity::ClusterCa;
use crate::cluster::init_or_join_requests::InitOrJoinHandle;
use crate::cluster::liveness::{self, AgentLiveness};
use crate::cluster::refusals::{self, RecordedRefusals};
use crate::cluster::token::Token;
use crate::issuer::{Issuer, MESSAGE_TAG};
use crate::leader::{RESIGNATION_TAG, Resignations};
use crate::link::{self, Links};
use arc_swap::{ArcSwap, ArcSwapOption};
use bytes::Bytes;
use konsul_replication::clock::Clock;
use konsul_replication::peer::{
    AgentConnection, DiskStateTracker, Greeting, Joiner, LeaderQuorumStatus, LocalIdentity, NodeIdStatus, PeerHandler,
    PeerIdentity,
};
use konsul_replication::raft::{Consensus, MemberRequestHandler, RequestingMember, is_outpaced};
use konsul_replication::raft_types::{
    AppendEntriesRequest, AppendResponse, ElectionCause, SnapshotMeta, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, Vote, VoteRequest, VoteResponse,
};
use konsul_replication::storage::{SnapshotFile, SpaceMonitor};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

/// Services for other members, apart from consensus.
pub(super) struct PeerServices {
    pub(super) consensus: Consensus,
    pub(super) space: Arc<SpaceMonitor>,
    /// `None`: static peers that do not require TLS.
    pub(super) ca: Option<ClusterCa>,
    pub(super) issuer: Issuer,
    pub(super) agent_liveness: AgentLiveness,
    pub(super) acl_refusals: Refusals,
    pub(super) address_resolver: CatalogAddressResolver,
    pub(super) links: Links,
    pub(super) resignations: Resignations,
    pub(super) clock: Clock,
    pub(super) datacenter: String,
}

impl MemberRequestHandler for PeerServices {
    async fn respond(&self, from: RequestingMember, request: Bytes) -> Bytes {
        match request.first() {
            Some(&MESSAGE_TAG) => self.issuer.respond(from, request).await,
            Some(_) if request.starts_with(&liveness::INQUIRY_PREFIX) => self.respond_to_liveness_inquiry(&request),
            Some(&liveness::MESSAGE_TAG) => self.agent_liveness.handle_report(&request),
            Some(&datacenter::MESSAGE_TAG) => datacenter::respond_with_name(&self.datacenter),
            Some(&link::report::MESSAGE_TAG) => link::report::respond(&self.links, &self.consensus),
            Some(&catalog_address::MESSAGE_TAG) => self.address_resolver.desired_address().await.encode(),
            Some(&clock_skew::MESSAGE_TAG) => clock_skew::respond_with_time(self.clock),
            Some(&restore_check::MESSAGE_TAG) => {
                restore_check::respond_with_shortage(&self.consensus, &self.space, &request)
            }
            Some(&RESIGNATION_TAG) => self.resignations.record(from.node_id),
            Some(&refusals::MESSAGE_TAG) => self.respond_with_refusals(&request),
            Some(_) | None => match &self.ca {
                Some(ca) => ca.respond(from, request).await,
                // The sender rejects an empty answer.
                None => Bytes::new(),
            },
        }
    }
}

impl PeerServices {
    fn respond_to_liveness_inquiry(&self, inquiry: &[u8]) -> Bytes {
        // An outpaced server sends its agents away. One that stays may be unable to report its checks.
        if is_outpaced(&self.consensus) {
            return Bytes::new();
        }
        self.agent_liveness.handle_inquiry(inquiry)
    }

    fn respond_with_refusals(&self, request: &[u8]) -> Bytes {
        let recorded = RecordedRefusals {
            refusals: self.acl_refusals.to_api(),
            forgotten: self.acl_refusals.evicted_count(),
            since_ms: self.acl_refusals.cleared_at_ms(),
        };
        refusals::handle_member_request(request, &recorded, || self.acl_refusals.clear(self.clock.wall().as_millis()))
    }
}

/// The parts with which this node answers other nodes until it can admit them.
pub(super) struct FormingState {
    pub(super) bootstrap: BootstrapState,
    pub(super) static_peer_promise: FoundingPromise,
    /// Receives the token of an invitation.
    init_or_join: InitOrJoinHandle,
    /// Whether this node had a cluster when its process started.
    was_member: bool,
}

impl FormingState {
    pub(super) fn new(
        bootstrap: BootstrapState,
        init_or_join: InitOrJoinHandle,
        was_member: bool,
        clock: Clock,
    ) -> FormingState {
        let static_peer_promise = FoundingPromise::new(clock);
        // Until its consensus has started, a member answers static peers like a node without a cluster.
        if was_member {
            static_peer_promise.withhold();
        }
        FormingState { bootstrap, static_peer_promise, init_or_join, was_member }
    }
}

/// Serves peers before and after this node becomes a member.
pub(super) struct PeerRequestHandler {
    local_identity: ArcSwap<LocalIdentity>,
    snapshot_dir: PathBuf,
    /// How long this node refuses its vote to other nodes after it has heard a leader.
    lease: Duration,
    pub(super) forming: FormingState,
    consensus: OnceLock<Consensus>,
    services: OnceLock<PeerServices>,
    enroller: OnceLock<Enroller>,
    /// The token with which this node joins.
    join_token: ArcSwapOption<Token>,
    /// Connections of agents, for the HTTP API.
    agent_connections: mpsc::Sender<AgentConnection>,
    http_runtime: Handle,
}

impl PeerRequestHandler {
    pub(super) fn new(
        local: LocalIdentity,
        lease: Duration,
        snapshot_dir: PathBuf,
        forming: FormingState,
        agent_connections: mpsc::Sender<AgentConnection>,
        http_runtime: Handle,
    ) -> PeerRequestHandler {
        PeerRequestHandler {
            local_identity: ArcSwap::from_pointee(local),
            snapshot_dir,
            lease,
            forming,
            consensus: OnceLock::new(),
            services: OnceLock::new(),
            enroller: OnceLock::new(),
            join_token: ArcSwapOption::empty(),
            agent_connections,
            http_runtime,
        }
    }

    /// Marks this node as a member.
    pub(super) fn mark_as_member(&self, local: LocalIdentity, consensus: Consensus) {
        self.local_identity.store(Arc::new(local));
        assert!(self.consensus.set(consensus).is_ok(), "a node becomes a member once");
    }

    /// Provides the services for other members.
    pub(super) fn start_services(&self, services: PeerServices) {
        assert!(self.services.set(services).is_ok(), "a node becomes a member once");
    }

    pub(super) fn start_admitting_nodes(&self, enroller: Enroller) {
        assert!(self.enroller.set(enroller).is_ok(), "a node becomes a member once");
    }

    /// Sets the token with which this node joins. Other holders of a bootstrap token demand its proof.
    pub(super) fn set_join_token(&self, token: Arc<Token>) {
        self.join_token.store(Some(token));
    }

    /// Returns the token with which this node joined.
    pub(super) fn join_token(&self) -> Option<Arc<Token>> {
        self.join_token.load_full()
    }

    fn consensus_if_member(&self) -> Result<&Consensus, String> {
        self.consensus.get().ok_or_else(|| "this node is not a member of a cluster yet".to_owned())
    }

    async fn admit(&self, from: &PeerIdentity, request: JoinRequest) -> JoinResponse {
        if request.name != from.name {
            let why = format!("the request is from {:?}, but the certificate belongs to {:?}", request.name, from.name);
            return JoinResponse::Refused { why };
        }
        if self.consensus.get().is_none() {
            let allows_founding =
                request.wants_to_form_cluster && self.forming.static_peer_promise.try_grant(&request.name);
            return JoinResponse::NotMember { allows_founding };
        }
        match self.enroller.get() {
            Some(enroller) => enroller.admit_without_token(from, request).await,
            // This node has just become a member. It admits no node before it can record that in the audit.
            None => JoinResponse::NotLeader { leader_address: String::new() },
        }
    }
}

impl PeerHandler for PeerRequestHandler {
    fn local_identity(&self) -> LocalIdentity {
        LocalIdentity::clone(&self.local_identity.load())
    }

    fn greeting(&self) -> Greeting {
        Greeting { lease: Some(self.lease), ..Greeting::default() }
    }

    fn disk_states(&self) -> Option<&DiskStateTracker> {
        self.consensus.get().map(Consensus::peer_disk_states)
    }

    fn id_status(&self, node_id: u64) -> NodeIdStatus {
        let Some(consensus) = self.consensus.get() else { return NodeIdStatus::Unknown };
        match (consensus.member(node_id), consensus.membership().is_removed(node_id)) {
            (Some(member), _) => NodeIdStatus::Member { name: member.info.name },
            (None, Ok(true)) => NodeIdStatus::Retired,
            (None, Ok(false)) => NodeIdStatus::Unknown,
            (None, Err(error)) => {
                tracing::warn!(%error, "cannot read whether a node was removed");
                NodeIdStatus::Unknown
            }
        }
    }

    fn needs_join_token(&self, name: &str) -> bool {
        let is_static_peer = self.enroller.get().is_some_and(|enroller| enroller.is_static_peer(name));
        self.consensus.get().is_some_and(has_issued_join_tokens) && !is_static_peer
    }

    async fn append(
        &self,
        request: AppendEntriesRequest,
        leader: LeaderQuorumStatus,
    ) -> Result<AppendResponse, String> {
        self.consensus_if_member()?.peer_server().append(request, leader).await
    }

    async fn vote(&self, request: VoteRequest, cause: ElectionCause) -> Result<VoteResponse, String> {
        self.consensus_if_member()?.peer_server().vote(request, cause).await
    }

    async fn pre_vote(&self, request: VoteRequest) -> Result<VoteResponse, String> {
        self.consensus_if_member()?.peer_server().pre_vote(request).await
    }

    async fn transfer_leader(&self, request: TransferLeaderRequest) -> Result<TransferLeaderResponse, String> {
        self.consensus_if_member()?.peer_server().take_over_leadership(request).await
    }

    fn snapshot_dir(&self) -> PathBuf {
        self.snapshot_dir.clone()
    }

    async fn install_snapshot(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        file: SnapshotFile,
    ) -> Result<SnapshotResponse, String> {
        self.consensus_if_member()?.peer_server().install_snapshot(vote, meta, file).await
    }

    async fn handle_member_request(&self, from: PeerIdentity, request: Bytes) -> Bytes {
        let Ok(consensus) = self.consensus_if_member() else {
            tracing::debug!(peer = from.node_id, "a member sent a request before this node was a member");
            return Bytes::new();
        };
        let asker = RequestingMember { node_id: from.node_id, name: from.name, is_id_certified: from.is_id_certified };
        consensus.peer_server().respond(asker, request, self.services.get()).await
    }

    async fn handle_join(&self, from: PeerIdentity, request: Bytes) -> Bytes {
        let answer = match JoinRequest::decode(&request) {
            Ok(request) => self.admit(&from, request).await,
            Err(error) => JoinResponse::Refused { why: error.to_string() },
        };
        let outcome = match &answer {
            JoinResponse::Granted { node_id, .. } => format!("admitted as node {node_id}"),
            JoinResponse::NotMember { .. } => "this node is not in a cluster yet".to_owned(),
            JoinResponse::NotLeader { .. } => "this node is not the leader".to_owned(),
            JoinResponse::Refused { why } => format!("refused: {why}"),
        };
        tracing::info!(name = %from.name, from = %from.address, answer = %outcome, "a node requested to join");
        Bytes::from(answer.encode())
    }

    fn may_enrol(&self, from: IpAddr) -> bool {
        self.enroller.get().is_none_or(|enroller| enroller.is_within_rate_limit(from.to_canonical()))
    }

    fn agent_runtime(&self) -> Handle {
        self.http_runtime.clone()
    }

    fn serve_agent(&self, connection: AgentConnection) {
        // Closing the connection makes its host use another server.
        if let Err(error) = self.agent_connections.try_send(connection) {
            tracing::debug!(%error, "agent connection closed");
        }
    }

    fn on_rejected(&self, from: SocketAddr, why: &str) {
        // Before this node is a member there is no audit, and no cluster to join.
        if let Some(enroller) = self.enroller.get() {
            enroller.record_rejection(unmap_ipv4(from), why);
        }
    }

    /// Passes the request to the first responder that applies. A present or former member answers inquiries about a bootstrap token, and
    /// the enroller answers all other requests. A node without an enroller answers invitations, and anything else as a node without a
    /// cluster.
    async fn handle_enrol(&self, joiner: Joiner, request: Bytes) -> Bytes {
        let joiner = Joiner { address: unmap_ipv4(joiner.address), ..joiner };
        let FormingState { bootstrap, init_or_join, was_member, .. } = &self.forming;
        let token = self.join_token();
        let member = Member { consensus: self.consensus.get(), token: token.as_deref() };
        if (*was_member || member.consensus.is_some())
            && let Some(response) = bootstrap.respond_as_member(member, &joiner, &request)
        {
            return response;
        }
        if let Some(enroller) = self.enroller.get() {
            return enroller.respond(&joiner, &request).await;
        }
        match respond_to_invitation(init_or_join, &joiner, &request).await {
            Some(response) => response,
            None => bootstrap.respond_without_cluster(token.as_deref(), &joiner, &request),
        }
    }
}

/// Converts an IPv4 address in IPv6 notation, as a dual-stack listener reports it. Limits and the audit use the IPv4 address.
fn unmap_ipv4(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
