//! A node that consists only of storage, consensus, the peer port, and the parts that maintain its identity.

use bytes::Bytes;
use konsul_replication::clock::Clock;
use konsul_replication::clock::rate::RateConfig;
use konsul_replication::peer::{
    Greeting, Joiner, LeaderQuorumStatus, Limits, LocalIdentity, NodeIdStatus, PeerHandler, PeerIdentity, Pool,
    Transport, serve,
};
use konsul_replication::raft::{
    AutopilotConfig, Consensus, ConsensusInputs, LocalFaults, RaftConfig, RequestingMember, SupportedVersions,
};
use konsul_replication::raft_types::{
    AppendEntriesRequest, AppendResponse, ElectionCause, NodeInfo, SnapshotMeta, SnapshotResponse,
    TransferLeaderRequest, TransferLeaderResponse, Vote, VoteRequest, VoteResponse,
};
use konsul_replication::storage::{Identity, SnapshotFile, SpaceConfig, SpaceMonitor, Storage, StorageConfig};
use konsul_replication::tls::{CheckTls, MemberId, PeerTls, TlsCredentials, TlsVersion};
use konsul_replication::watch::Watches;
use konsul_state::{CreateJoinToken, JoinRole};
use konsuld::audit::Audit;
use konsuld::checks::ExternalChecks;
use konsuld::cluster::ca::{IssueTimeAndLifetime, SealingKeys, Subject};
use konsuld::cluster::catalog_address::CatalogAddressResolver;
use konsuld::cluster::datacenter::ReportedDatacenter;
use konsuld::cluster::enrol::{self, Enroller, EnrollerDeps, GrantedMembership, JoinOutcome, JoiningNode};
use konsuld::cluster::identity::{self, CertificateRenewer, ClusterCa, IdentityFiles};
use konsuld::cluster::liveness::AgentLiveness;
use konsuld::cluster::token::{self, Purpose, Token};
use konsuld::issuer::Issuer;
use konsuld::leader::{self, LeaderConfig, LeaderDeps};
use konsuld::metrics::Metrics;
use konsuld::node::LocalCatalog;
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub(crate) const CLUSTER: [u8; 16] = [7; 16];
/// A small cluster reaches any state within this time, or never.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn now_ms() -> u64 {
    Clock::start().wall().as_millis()
}

/// Waits until the condition holds.
pub(crate) async fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let end = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < end, "never: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

struct Handler {
    local: LocalIdentity,
    consensus: Consensus,
    authority: ClusterCa,
    enroller: OnceLock<Enroller>,
    snapshots: PathBuf,
}

impl PeerHandler for Handler {
    fn local_identity(&self) -> LocalIdentity {
        self.local.clone()
    }

    fn greeting(&self) -> Greeting {
        Greeting { lease: Some(Duration::from_secs(1)), ..Greeting::default() }
    }

    fn id_status(&self, node_id: u64) -> NodeIdStatus {
        self.consensus
            .member(node_id)
            .map_or(NodeIdStatus::Unknown, |member| NodeIdStatus::Member { name: member.info.name })
    }

    async fn append(
        &self,
        request: AppendEntriesRequest,
        leader: LeaderQuorumStatus,
    ) -> Result<AppendResponse, String> {
        self.consensus.peer_server().append(request, leader).await
    }

    async fn vote(&self, request: VoteRequest, cause: ElectionCause) -> Result<VoteResponse, String> {
        self.consensus.peer_server().vote(request, cause).await
    }

    async fn pre_vote(&self, request: VoteRequest) -> Result<VoteResponse, String> {
        self.consensus.peer_server().pre_vote(request).await
    }

    async fn transfer_leader(&self, request: TransferLeaderRequest) -> Result<TransferLeaderResponse, String> {
        self.consensus.peer_server().take_over_leadership(request).await
    }

    fn snapshot_dir(&self) -> PathBuf {
        self.snapshots.clone()
    }

    async fn install_snapshot(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        file: SnapshotFile,
    ) -> Result<SnapshotResponse, String> {
        self.consensus.peer_server().install_snapshot(vote, meta, file).await
    }

    async fn handle_member_request(&self, from: PeerIdentity, request: Bytes) -> Bytes {
        let caller = RequestingMember { node_id: from.node_id, name: from.name, is_id_certified: from.is_id_certified };
        self.consensus.peer_server().respond(caller, request, Some(&self.authority)).await
    }

    async fn handle_join(&self, _from: PeerIdentity, _request: Bytes) -> Bytes {
        panic!("nodes join this cluster by enrolling");
    }

    fn may_enrol(&self, from: IpAddr) -> bool {
        self.enroller.get().expect("set before the port is served").is_within_rate_limit(from)
    }

    fn on_rejected(&self, from: SocketAddr, why: &str) {
        self.enroller.get().expect("set before the port is served").record_rejection(from, why);
    }

    async fn handle_enrol(&self, joiner: Joiner, request: Bytes) -> Bytes {
        let enroller = self.enroller.get().expect("set before the port is served");
        enroller.respond(&joiner, &request).await
    }
}

pub(crate) struct Node {
    pub(crate) consensus: Consensus,
    pub(crate) authority: ClusterCa,
    pub(crate) metrics: Metrics,
    pub(crate) rpc: String,
    pub(crate) dir: TempDir,
    pool: Pool,
    tasks: JoinSet<()>,
    pub(crate) stop: CancellationToken,
}

/// Binds a free port.
pub(crate) async fn port() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let rpc = listener.local_addr().unwrap().to_string();
    (listener, rpc)
}

fn storage(dir: &TempDir, metrics: &Metrics) -> Storage {
    let config = StorageConfig {
        data_dir: dir.path().to_owned(),
        map_bytes_max: 1 << 28,
        prezero_bytes: 1 << 20,
        tail_bytes_max: 1 << 20,
        payload_bytes_max: 1 << 20,
        held_state_dir_fds: Vec::new(),
    };
    Storage::open(&config, Watches::new(), &metrics.storage).unwrap()
}

fn raft_config() -> RaftConfig {
    RaftConfig {
        // The timeouts are long, because many tests share the processors, and a leader that waits for one must stay the leader.
        heartbeat: Duration::from_millis(100),
        election_min: Duration::from_secs(2),
        election_max: Duration::from_secs(3),
        leader_wait: Duration::from_secs(7),
        propose_timeout: Duration::from_secs(10),
        inflight_bytes_max: 1 << 24,
        command_bytes_max: 1 << 20,
        entries_per_append_max: 512,
        snapshot_entries: 50_000,
        keep_entries: 100_000,
        keep_bytes: 256 << 20,
        address_hints: HashMap::new(),
    }
}

/// The parameters of a node.
pub(crate) struct NodeOptions {
    pub(crate) dir: TempDir,
    pub(crate) name: String,
    pub(crate) node_id: u64,
    pub(crate) is_founder: bool,
    pub(crate) material: TlsCredentials,
    pub(crate) cert_lifetime: Duration,
    pub(crate) port: (TcpListener, String),
}

impl Node {
    /// Starts the first node of a new cluster.
    pub(crate) async fn bootstrap(name: &str, lifetime: Duration) -> Node {
        let dir = TempDir::new().unwrap();
        let files = IdentityFiles::in_data_dir(dir.path());
        let mut keys = SealingKeys::in_data_dir(dir.path()).unwrap();
        let first = Subject {
            member: MemberId { cluster_id: CLUSTER, node_id: 1 },
            name: name.to_owned(),
            extra_host_names: Vec::new(),
        };
        let term = IssueTimeAndLifetime { now_ms: now_ms(), lifetime };
        let material = identity::create_ca(&files, &mut keys, &first, term).unwrap();
        let (name, port) = (name.to_owned(), port().await);
        let node = Node::start(NodeOptions {
            dir,
            name,
            node_id: 1,
            is_founder: true,
            material,
            cert_lifetime: lifetime,
            port,
        })
        .await;
        node.consensus.membership().write_cluster_id(konsul_state::VERSION_MAX).await.unwrap();
        let founder = node.consensus.identity();
        let admission = konsul_state::AdmitMember { requested_id: founder.node_id, name: &founder.name };
        node.consensus.propose(&admission).await.unwrap();
        let ca = node.authority.clone();
        // A new member becomes a voter without having been healthy for ten seconds.
        let before = node.consensus.membership().autopilot_config().unwrap();
        let policy = AutopilotConfig { server_stabilization: Duration::from_millis(100), ..before.config.clone() };
        assert!(node.consensus.membership().set_autopilot_config(&before, &policy).await.unwrap());
        wait_for("the CA is in the state", || ca.read_record().unwrap().is_some()).await;
        node
    }

    pub(crate) async fn start(options: NodeOptions) -> Node {
        let NodeOptions { dir, name, node_id, is_founder, material, cert_lifetime, port: (listener, rpc) } = options;
        let (metrics, clock, stop) = (Metrics::new(&name, "dc1"), Clock::start(), CancellationToken::new());
        let mut storage = storage(&dir, &metrics);
        let identity = Identity { cluster_id: CLUSTER, node_id, name: name.clone(), is_founder, epoch: 0 };
        let fresh = storage.identity.is_none();
        if fresh {
            storage.become_member(identity.clone()).await.unwrap();
        }
        let tls = PeerTls::from_credentials(&material, TlsVersion::V1_3).unwrap();
        let local = LocalIdentity { cluster_id: Some(CLUSTER), node_id, name: name.clone(), epoch: 0 };
        let pool = Pool::new(Transport::Tls(tls.clone()), local.clone(), metrics.peer.clone(), &Handle::current());
        let space = SpaceConfig { data_dir: dir.path().to_owned(), reserve_bytes: 0, ballast_bytes: 0 };
        let snapshots = storage.state.store().snapshots().path().to_owned();
        let parts = ConsensusInputs {
            config: raft_config(),
            storage,
            identity,
            info: NodeInfo { name, peer_address: rpc.clone(), http_url: String::new() },
            pool: pool.clone(),
            space: Arc::new(SpaceMonitor::open(space, metrics.storage.clone()).unwrap()),
            metrics: metrics.for_replication(),
            clock,
            local_faults: LocalFaults::default(),
        };
        let consensus = Consensus::start(parts, is_founder && fresh).await.unwrap();
        let keys = SealingKeys::in_data_dir(dir.path()).unwrap();
        let ca = ClusterCa::new(consensus.clone(), tls.clone(), keys, cert_lifetime, clock);
        let audit = Audit::new(clock, metrics.cluster.clone());
        let enroller = Enroller::new(EnrollerDeps {
            consensus: consensus.clone(),
            ca: Some(ca.clone()),
            audit: audit.clone(),
            clock,
            bootstrap_token: None,
            rate_limit: RateConfig {
                times: 0,
                per: Duration::from_secs(60),
                burst: NonZeroU32::MIN,
                exempt: Vec::new(),
            },
            epoch: 0,
            static_peers: Vec::new(),
            agent_liveness: AgentLiveness::new(clock),
            datacenter: "dc1".to_owned(),
        });
        let handler = Handler {
            local,
            consensus: consensus.clone(),
            authority: ca.clone(),
            enroller: enroller.into(),
            snapshots,
        };
        let mut tasks = JoinSet::new();
        let peers = serve(
            listener,
            Transport::Tls(tls),
            Arc::new(handler),
            Limits::default(),
            metrics.peer.clone(),
            stop.clone(),
        );
        tasks.spawn(peers);
        let files = IdentityFiles::in_data_dir(dir.path());
        tasks.spawn(CertificateRenewer::new(ca.clone(), files, metrics.identity.clone()).run(stop.clone()));
        tasks.spawn(audit.clone().run(consensus.clone(), stop.clone()));
        let issuer = Issuer::new(consensus.clone(), Some(&ca), audit.clone(), clock, metrics.issuer.clone());
        let catalog = Arc::new(LocalCatalog::of_leader(consensus.clone()));
        let duties = LeaderDeps {
            datacenter: "dc1".to_owned(),
            consensus: consensus.clone(),
            metrics: metrics.clone(),
            audit,
            issuer,
            clock,
            config: LeaderConfig {
                comparison_interval: None,
                configured_voters: 0,
                critical_after: Duration::from_secs(8),
                audit_retention: None,
            },
            external_checks: ExternalChecks::new(catalog, metrics.agent.clone(), CheckTls::default(), true),
            ca: Some(ca.clone()),
            address_resolver: CatalogAddressResolver::new(consensus.clone(), None, ([127, 0, 0, 1], 0).into()),
            agent_liveness: AgentLiveness::new(clock),
            resignations: leader::Resignations::new(consensus.clone(), clock),
        };
        tasks.spawn(leader::run(duties, stop.clone()));
        Node { consensus, authority: ca, metrics, rpc, dir, pool, tasks, stop }
    }

    /// Creates a token with which this many nodes may join.
    pub(crate) async fn token(&self, uses_max: u32, ttl: Duration) -> Token {
        let ca_pin = self.authority.active_ca_pin().unwrap().unwrap();
        let random = ring::rand::SystemRandom::new();
        let token = token::generate(Purpose::Join { ca_pin }, Vec::new(), &random).unwrap();
        let (id, public_key, created_ms) = (token.id().bytes(), token::public_key(&token), now_ms());
        let expires_ms = created_ms + u64::try_from(ttl.as_millis()).unwrap();
        let (requested_by, client_address, role) = ("test", "", JoinRole::Voter);
        let made = CreateJoinToken {
            id,
            public_key,
            role,
            apps: "",
            uses_max,
            created_ms,
            expires_ms,
            requested_by,
            client_address,
        };
        self.consensus.propose(&made).await.unwrap();
        token
    }

    /// Starts another node that joins this one's cluster.
    pub(crate) async fn admit(&self, name: &str, token: &Token, cert_lifetime: Duration) -> Node {
        let (dir, port) = (TempDir::new().unwrap(), port().await);
        let files = IdentityFiles::in_data_dir(dir.path());
        let me = applicant(name, &port.1, &files);
        let admitted = match enrol::join(token, &self.rpc, &me).await.unwrap() {
            JoinOutcome::Admitted(admitted) => *admitted,
            other => panic!("{}", response_text(&other)),
        };
        let GrantedMembership { cluster_id, node_id, tls_credentials, .. } = admitted;
        assert_eq!(cluster_id, CLUSTER);
        files.store(&tls_credentials).unwrap();
        files.remove_joining_key().unwrap();
        let name = name.to_owned();
        Node::start(NodeOptions {
            dir,
            name,
            node_id,
            is_founder: false,
            material: tls_credentials,
            cert_lifetime,
            port,
        })
        .await
    }

    pub(crate) fn id(&self) -> u64 {
        self.consensus.identity().node_id
    }

    pub(crate) fn voters(&self) -> usize {
        self.consensus.status().members.iter().filter(|member| member.is_voter).count()
    }

    /// Stops the node in order, and returns the directory with its data.
    pub(crate) async fn end(mut self) -> TempDir {
        self.stop.cancel();
        self.pool.close().await;
        while self.tasks.join_next().await.is_some() {}
        self.consensus.stop().await;
        self.dir
    }
}

pub(crate) fn applicant(name: &str, rpc_address: &str, files: &IdentityFiles) -> JoiningNode {
    let (name, rpc_address, http_url) = (name.to_owned(), rpc_address.to_owned(), String::new());
    JoiningNode {
        link: None,
        files: None,
        name,
        rpc_address,
        http_url,
        versions: SupportedVersions::THIS_BINARY,
        datacenter: ReportedDatacenter(None),
        key: files.load_or_create_joining_key().unwrap(),
    }
}

pub(crate) fn response_text(response: &JoinOutcome) -> String {
    match response {
        JoinOutcome::Admitted(admitted) => format!("admitted as {}", admitted.node_id),
        JoinOutcome::AgentAdmitted { .. } => "admitted as an agent".to_owned(),
        JoinOutcome::NotMember => "not a member".to_owned(),
        JoinOutcome::NotLeader { leader_address } => format!("not the leader, which is at {leader_address:?}"),
        JoinOutcome::Refused { code, why } => format!("refused, {code:?}: {why}"),
    }
}

/// Returns whether a proposal of this node is committed.
pub(crate) async fn can_write(node: &Node, value: &[u8]) -> bool {
    use konsul_state::KvWrite;
    let write = KvWrite::Set { key: b"k", value, flags: 0 };
    node.consensus.propose(&write).await.is_ok()
}
