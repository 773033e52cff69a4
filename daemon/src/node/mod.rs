//! Assembles a node from its parts, and defines the order in which they start and stop. The logic is in the parts.

mod agent_faults;
mod agent_host;
mod build;
mod ca_setup;
mod catalog;
mod check_config;
mod check_host;
mod client_gate;
mod damaged_log;
mod data_dir;
mod datacenter;
mod ended_processes;
mod enter;
mod formation;
mod former_members;
mod handler;
mod host_address;
mod last_registrations;
mod listen;
mod member_address;
mod member_file;
mod member_probe;
mod member_tasks;
pub mod offline;
mod own_state;
mod power_off;
mod recovered;
mod rejoin;
mod reload;
mod remote_catalog;
mod self_check;
mod server_search;
mod start;
mod supervise;
mod trace_collector;

pub use agent_host::{AdmittedAgent, RunningAgent};
pub use catalog::LocalCatalog;
pub use check_config::check_files;
pub use data_dir::{ForeignDataDir, ensure_own_data_dir};
pub use remote_catalog::RemoteCatalog;
pub use trace_collector::{TraceCollector, TraceCollectorError};

use crate::cluster::ca::SealingError;
use crate::cluster::forming::{bootstrap_token, static_peers};
use crate::cluster::identity::{IdentityFiles, watch_https_files};
use crate::cluster::init_or_join_requests::{InitOrJoinError, InitOrJoinHandle};
use crate::cluster::local_address;
use crate::cluster::token::{BadToken, Purpose, Token};
use crate::config::{Config, LoadedConfig};
use crate::http::{AdminSocketError, HostContext, PortKind, TlsPort};
use crate::leader::Resignations;
use crate::metrics::Metrics;
use handler::PeerRequestHandler;
use konsul_replication::clock::Clock;
use konsul_replication::peer::{Pool, Transport};
use konsul_replication::raft::{Consensus, StartError, begin_drain};
use konsul_replication::storage::{self, Identity, OpenError, SpaceConfig, SpaceMonitor, Storage, StorageConfig};
use konsul_replication::systemd::{PassedSockets, SocketsError, Supervisor};
use konsul_replication::tasks::TaskTracker;
use konsul_replication::telemetry::{chain, events};
use konsul_replication::text_file;
use konsul_replication::tls::{ApiServerTls, PeerTls, TlsError, warn_if_exposed};
use konsul_replication::watch::Watches;
use listen::SocketFileGuard;
use rejoin::RejoinMonitor;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use supervise::{ReadyConditions, StatusSources};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Maximum number of concurrent peer connections: a few for each member, and some for joining nodes.
const PEER_CONNECTIONS_MAX: usize = 1024;

/// A node with open storage, whose ports are still closed.
pub struct Node {
    config: Config,
    loaded_config: LoadedConfig,
    clock: Clock,
    metrics: Metrics,
    storage: Storage,
    disk_space: Arc<SpaceMonitor>,
    transport: Transport,
    passed_sockets: PassedSockets,
    supervisor: Supervisor,
    /// Taken when the node starts.
    ready_conditions: Option<ReadyConditions>,
    status_sources: StatusSources,
}

/// A node that serves.
pub struct RunningNode {
    consensus: Consensus,
    peer_pool: Pool,
    tasks: TaskTracker,
    http: HttpServer,
    stop_peers: CancellationToken,
    supervisor: Supervisor,
    admin_socket: Option<SocketFileGuard>,
    rejoin: RejoinMonitor,
    resignations: Resignations,
    /// The name that `cluster init` has given to the datacenter, if this process has started with another one.
    new_name: Option<String>,
}

/// The HTTP server, which runs until `stop`.
struct HttpServer {
    task: JoinHandle<()>,
    stop: CancellationToken,
    host: HostContext,
}

impl HttpServer {
    /// Stops the server, and waits for the requests in progress. First records whether the ports close. They stay open if the service
    /// manager holds them and may start another process.
    async fn close(&mut self, end: ExitReason) {
        let may_restart = match end {
            ExitReason::Requested => !power_off::is_stop_without_restart(),
            ExitReason::RestartToJoin | ExitReason::Failed => true,
            ExitReason::LeftCluster | ExitReason::Removed | ExitReason::Excluded | ExitReason::BinaryTooOld => false,
        };
        let ports_stay_open = may_restart && listen::are_api_ports_passed(&self.host.sockets);
        self.host.are_ports_closing.store(!ports_stay_open, Ordering::Relaxed);
        self.stop.cancel();
        if let Err(error) = (&mut self.task).await {
            tracing::error!(%error, "the HTTP server ended with an error");
        }
    }
}

/// The end of a process that ran a node or an agent. The log already contains the reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitReason {
    /// The operator or the service manager requested it.
    Requested,
    /// The next process joins a cluster, or uses the name of the one that was just formed.
    RestartToJoin,
    /// The node or host left its cluster at the request of one of its clients.
    LeftCluster,
    /// The node or host was removed from its cluster.
    Removed,
    /// The cluster was recovered without this node, which must not answer further requests. Or another process with the same identity
    /// was there first: messages of this one in the name of the member would harm that member.
    Excluded,
    /// The log or a snapshot contains something that only a newer version understands. This node cannot proceed beyond it.
    BinaryTooOld,
    /// After a failed flush or a panic in consensus, no part of this process can be trusted.
    Failed,
}

impl ExitReason {
    /// Returns whether the process completes requests and transfers leadership first.
    pub fn needs_drain(self) -> bool {
        match self {
            ExitReason::Requested | ExitReason::RestartToJoin | ExitReason::LeftCluster | ExitReason::Removed => true,
            ExitReason::Excluded | ExitReason::BinaryTooOld | ExitReason::Failed => false,
        }
    }
}

/// The node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error("open the storage in {data_dir}{}", data_dir::open_error_advice(.data_dir, .source))]
    OpenStorage { data_dir: PathBuf, source: OpenError },
    #[error("monitor the free space of the data directory")]
    MonitorFreeSpace { source: io::Error },
    #[error("open the directory of the state")]
    OpenStateDir { source: io::Error },
    #[error("open the data directory {data_dir}{}", data_dir::open_error_advice(.data_dir, .source))]
    AccessDataDir { data_dir: PathBuf, source: io::Error },
    #[error(transparent)]
    DefaultToken(#[from] crate::http::DefaultTokenError),
    #[error("read the certificates for clients")]
    ClientTls { source: TlsError },
    #[error("read the certificates of this node")]
    PeerTls(#[from] build::TransportError),
    #[error(
        "this data directory belongs to node {found:?}, but node.name is {configured:?}; correct node.name or \
         storage.data_dir, or rename the node with `konsuld data rename {configured}`"
    )]
    NameMismatch { found: String, configured: String },
    #[error("listen on {address}; {}", listen::bind_error_advice(.source))]
    Listen { address: SocketAddr, source: io::Error },
    #[error(
        "listen on {address}; its socket unit has not started, probably because one of its addresses is in use: free \
         that port or configure another one; see `journalctl -u 'konsul-*.socket'`"
    )]
    SocketUnitNotStarted { address: SocketAddr },
    #[error(
        "the cluster continued without this node: {why}. Its data is kept in {data_dir}; to join again, run `konsulctl \
         recover rejoin -` with a token of the cluster"
    )]
    ExcludedFromCluster { data_dir: PathBuf, why: String },
    #[error(
        "{data_dir} has the keys of a node, but not its log: put its directory `raft` back in place of the empty one, or move all of \
         {data_dir} away"
    )]
    LogMissing { data_dir: PathBuf },
    #[error("start the thread that monitors the other threads")]
    StartSupervisor { source: io::Error },
    #[error("start the thread for DNS")]
    StartDnsThread { source: io::Error },
    #[error("use the sockets of the service manager")]
    PassedSockets(#[from] SocketsError),
    #[error("create the admin socket")]
    AdminSocket(#[from] AdminSocketError),
    #[error("use the socket {name}")]
    AdoptSocket { name: &'static str, source: io::Error },
    #[error("write this node's identity")]
    WriteIdentity { source: io::Error },
    #[error("start consensus")]
    StartConsensus(#[from] StartError),
    #[error("read the join token {path}")]
    ReadJoinToken { path: PathBuf, source: TokenFileError },
    #[error(transparent)]
    BootstrapTokens(#[from] bootstrap_token::TokenFileError),
    #[error("read the sealing keys")]
    ReadSealingKeys(#[from] SealingError),
    #[error("read or write the identity of this host")]
    AgentIdentity { source: Box<dyn Error + Send + Sync> },
    #[error("join the cluster")]
    Join(#[from] InitOrJoinError),
    /// This host has joined a cluster without becoming a member, which needs another start.
    #[error("this host uses a cluster without being a member, and has to start again")]
    JoinedAsAgent,
    /// Metrics, DNS and access control have started with another name of the datacenter.
    #[error("this node has joined the datacenter {name}, and starts again with this name")]
    JoinedOtherDatacenter { name: String },
    #[error("read the name of the datacenter in {path}")]
    ReadDatacenterFile { path: PathBuf, source: io::Error },
    #[error("stopped before the node was a member")]
    StoppedBeforeJoin,
}

/// A file with a token cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum TokenFileError {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error(transparent)]
    InvalidToken(#[from] BadToken),
}

impl NodeError {
    /// Returns whether the only problem is that this version is too old for the data. A restart does not help then.
    pub fn needs_newer_binary(&self) -> bool {
        storage::newer_version_reason(self).is_some()
    }

    /// Returns whether another program uses a port of this node. That program probably keeps it until it is restarted.
    pub fn is_port_taken(&self) -> bool {
        matches!(self, NodeError::Listen { source, .. } if source.kind() == io::ErrorKind::AddrInUse)
            || matches!(self, NodeError::SocketUnitNotStarted { .. })
    }

    fn agent_identity(source: impl Error + Send + Sync + 'static) -> NodeError {
        NodeError::AgentIdentity { source: Box::new(source) }
    }
}

impl Node {
    /// Opens the storage, verifies it and recovers it. No port is opened yet.
    pub async fn open(loaded_config: LoadedConfig, stop: &CancellationToken) -> Result<Node, NodeError> {
        let mut passed_sockets = listen::take_passed_sockets()?;
        let started = supervise::start();
        let (supervisor, conditions) = started.map_err(|source| NodeError::StartSupervisor { source })?;
        let mut config = loaded_config.config().clone();
        let data_dir = config.storage.data_dir.clone();
        storage::settle_interrupted_draft(&data_dir).map_err(|source| NodeError::OpenStorage { data_dir, source })?;
        config.learn_datacenter(datacenter::load_unless_configured(&config)?);
        let clock = Clock::start();
        let status_sources = StatusSources::default();
        let metrics = Metrics::new(&config.node.name, &config.http.datacenter);
        status_sources.attach_to_supervisor(&supervisor, &metrics);
        let storage_settings = storage_config(&config, &mut passed_sockets)?;
        ensure_not_excluded(&storage_settings.data_dir)?;
        rejoin::quarantine_data_if_marked(&storage_settings)?;
        let space_config = SpaceConfig {
            data_dir: storage_settings.data_dir.clone(),
            reserve_bytes: config.storage.free_reserve_bytes,
            ballast_bytes: config.storage.ballast_bytes,
        };
        let storage = open_storage(&config, &storage_settings, &metrics, stop).await?;
        if let Some(dir) = storage.open_state_dir_for_fd_store() {
            supervisor.store_fd(listen::STATE_DIR_FD_NAME, dir.map_err(|source| NodeError::OpenStateDir { source })?);
        }
        let member_name = storage.identity.as_ref().map(|identity| identity.name.as_str());
        if let Err(mismatch) = ensure_same_name(&config, member_name) {
            // `data rename` needs the state, which is only kept after a clean stop.
            if let Err(error) = storage.close().await {
                tracing::warn!(error = chain(&error), "the storage was not closed");
            }
            return Err(mismatch);
        }
        let config = effective_config(config, storage.identity.is_some())?;
        let disk_space = SpaceMonitor::open(space_config, metrics.storage.clone());
        let disk_space = Arc::new(disk_space.map_err(|source| NodeError::MonitorFreeSpace { source })?);
        let transport = build::peer_transport(&config, storage.identity.is_some())?;
        Ok(Node {
            config,
            loaded_config,
            clock,
            metrics,
            storage,
            disk_space,
            transport,
            passed_sockets,
            supervisor,
            ready_conditions: Some(conditions),
            status_sources,
        })
    }

    /// Joins the cluster of the static peers or forms it, then stores the name of the datacenter and the identity of this node.
    async fn join_or_form_static_cluster(
        &mut self,
        pool: &Pool,
        handler: &PeerRequestHandler,
        init_or_join_handle: &InitOrJoinHandle,
        stop: &CancellationToken,
    ) -> Result<Identity, NodeError> {
        let me = build::static_peer_node(&self.config);
        if self.config.cluster.peers.is_empty() && !self.config.discovery.is_off() {
            tracing::warn!("this node forms a cluster of its own{}", enter::DISCOVERY_LACKS_TOKEN);
        }
        init_or_join_handle.set_busy("joining the cluster of its static peers, or forming it with them");
        let joining =
            Box::pin(static_peers::join_or_form(&me, pool, &handler.forming.static_peer_promise, init_or_join_handle));
        let (identity, reported_datacenter) = tokio::select! {
            joined = self.report_ready_if_slow(joining, supervise::LEADER_TIMEOUT) => joined,
            () = stop.cancelled() => return Err(NodeError::StoppedBeforeJoin),
        };
        let stored = datacenter::store_name(&self.config, &reported_datacenter);
        stored.map_err(|error| NodeError::WriteIdentity { source: io::Error::other(error) })?;
        let written = self.storage.become_member(identity.clone()).await;
        written.map_err(|source| NodeError::WriteIdentity { source })?;
        Ok(identity)
    }
}

impl RunningNode {
    /// Waits until there is a reason to stop, and logs it.
    pub async fn wait_for_exit_reason(&self, stop: &CancellationToken) -> ExitReason {
        if let Some(name) = &self.new_name {
            tracing::info!("this node has formed the datacenter {name}, and starts again with this name");
            return ExitReason::RestartToJoin;
        }
        let restart_to_join = |reason: String| {
            tracing::warn!(%reason, "this node restarts to join a cluster");
            ExitReason::RestartToJoin
        };
        tokio::select! {
            () = stop.cancelled() => ExitReason::Requested,
            reason = self.consensus.until_failed() => match self.consensus.state().newer_version_error() {
                Some(reason) => {
                    let message_id = events::NEWER_NEEDED;
                    tracing::error!(message_id, %reason, "this binary is too old for its cluster and stops; install \
                                                          the version of the other nodes");
                    ExitReason::BinaryTooOld
                }
                None => {
                    tracing::error!(message_id = events::NODE_FAILED, %reason, "the node cannot continue");
                    ExitReason::Failed
                }
            },
            reason = self.rejoin.wait_for_disk_rollback() => restart_to_join(reason),
            reason = self.rejoin.wait_for_join_request() => restart_to_join(reason),
            reason = self.consensus.until_departed() => self.handle_lost_membership(&reason),
        }
    }

    /// Logs why this node is no longer a member. A node that a recovery has excluded marks its data so that it does not start again,
    /// because it could serve while it cannot reach the recovered cluster.
    fn handle_lost_membership(&self, reason: &str) -> ExitReason {
        if self.consensus.is_excluded_by_recovery() {
            if let Err(error) = storage::mark_excluded_by_recovery(&self.rejoin.data_dir, reason) {
                tracing::error!(%error, "cannot record that the cluster continued without this node");
            }
            tracing::error!(%reason, "the cluster continued without this node, which stops; to join again, run `konsulctl \
                                      recover rejoin -` with a token of the cluster");
            return ExitReason::Excluded;
        }
        if self.consensus.announcer().is_duplicate_process() {
            let message_id = events::DUPLICATE_PROCESS;
            tracing::error!(
                message_id,
                %reason,
                "this process stops: if this host is a copy, empty its data directory and join the cluster again; if \
                 the other host is the copy, stop that one and start this one again"
            );
            return ExitReason::Excluded;
        }
        if self.consensus.is_leaving() {
            tracing::info!(%reason, "this node has left its cluster and stops; to join again, start it with an empty data directory");
            return ExitReason::LeftCluster;
        }
        let message_id = events::NODE_REMOVED;
        tracing::warn!(message_id, %reason, "this node was removed from the cluster and stops; to join again, \
                                             start it with an empty data directory");
        ExitReason::Removed
    }

    /// Stops the parts of the node in order.
    pub async fn drain(mut self, end: ExitReason) {
        self.supervisor.report_stopping();
        if end == ExitReason::Requested && self.resignations.may_be_surplus() {
            supervise::report_shutdown_step(&self.supervisor, "giving up its vote");
            self.resignations.give_up_vote().await;
            let announcing = self.resignations.clone().keep_announcing();
            self.tasks.spawn(self.stop_peers.clone().run_until_cancelled_owned(announcing));
        }
        supervise::report_shutdown_step(&self.supervisor, "transferring leadership");
        // First, while everything still works: pending writes are then forwarded to the new leader and not lost.
        begin_drain(&self.consensus).await;
        // Blocking queries end, and other requests are completed.
        supervise::report_shutdown_step(&self.supervisor, "completing the requests in progress");
        self.http.close(end).await;
        drop(self.admin_socket);
        // Before consensus stops, so that no peer gets a response from a core that is shutting down.
        supervise::report_shutdown_step(&self.supervisor, "closing the storage");
        self.stop_peers.cancel();
        self.peer_pool.close().await;
        self.tasks.close();
        self.tasks.wait().await;
        // Last: closing the storage when no other part writes to it.
        self.consensus.stop().await;
    }
}

/// Returns the configured ports for clients that use TLS: `https` for the whole API, and `issuers` for the routes of tenants. `node`:
/// the certificate of a member, which clients see if the configuration names none.
fn tls_ports(
    host: &HostContext,
    node: Option<&PeerTls>,
    https: Vec<TcpListener>,
    issuers: Vec<TcpListener>,
    tasks: &TaskTracker,
    stop: &CancellationToken,
) -> Result<Vec<TlsPort>, NodeError> {
    let mut ports = Vec::new();
    for (listeners, kind) in [(https, PortKind::Api), (issuers, PortKind::TokenIssuers)] {
        if listeners.is_empty() {
            continue;
        }
        let mut config = host.config.https.tls.clone();
        if kind == PortKind::TokenIssuers {
            // On this port, clients authenticate with a secret, and the keys are public. So no client certificates are required.
            config.client_ca_file = None;
        }
        let tls = ApiServerTls::open(config, node.cloned()).map_err(|source| NodeError::ClientTls { source })?;
        ports.push(TlsPort { listeners, tls, kind });
    }
    let files = ports.iter().map(|port| port.tls.clone()).collect();
    let watching = watch_https_files(files, host.metrics.clone(), host.faults.clone(), host.clock);
    tasks.spawn(stop.clone().run_until_cancelled_owned(watching));
    Ok(ports)
}

/// Returns the token with which this node enters a cluster. A member no longer needs one, so a missing file is no error for it.
fn read_join_token(config: &Config, is_member: bool) -> Result<Option<Arc<Token>>, NodeError> {
    if let Some(token) = rejoin::load_token(&config.storage.data_dir)? {
        return Ok(Some(token));
    }
    let Some(path) = &config.cluster.join_token_file else { return Ok(None) };
    if is_member {
        // Members that formed a cluster with a bootstrap token prove their identity with it to nodes that are still joining.
        let token = read_token_file(path).filter(|token| matches!(token.purpose(), Purpose::Bootstrap { .. }));
        return Ok(token.map(Arc::new));
    }
    let failed = |source| NodeError::ReadJoinToken { path: path.clone(), source };
    let text = text_file::read(path).map_err(|error| failed(error.into()))?;
    warn_if_exposed("the join token", path);
    let token = Token::parse(&text).map_err(|error| failed(error.into()))?;
    Ok(Some(Arc::new(token)))
}

/// Checks that the data directory, if it has a member of this name, belongs to the configured node.
fn ensure_same_name(config: &Config, member_name: Option<&str>) -> Result<(), NodeError> {
    match member_name.filter(|name| *name != config.node.name) {
        Some(found) => Err(NodeError::NameMismatch { found: found.to_owned(), configured: config.node.name.clone() }),
        None => Ok(()),
    }
}

/// Returns the token in a file. Reading from a pipe could block forever, so only regular files are read.
fn read_token_file(path: &Path) -> Option<Token> {
    if !path.is_file() {
        return None;
    }
    let text = text_file::read(path).ok()?;
    Token::parse(&text).ok()
}

/// Returns the configuration of a node that has entered a cluster earlier. It remains a member, whatever the configuration says
/// now.
fn member_config(config: Config, is_member: bool) -> Result<Config, NodeError> {
    if !is_member || !config.cluster.peers.is_empty() {
        return Ok(config);
    }
    let credentials =
        IdentityFiles::in_data_dir(&config.storage.data_dir).load().map_err(build::TransportError::from)?;
    Ok(if credentials.is_some() { config.for_joined_node() } else { config })
}

/// Adapts the configuration to the cluster that this node has entered or is about to join again, and to the addresses of the host.
fn effective_config(config: Config, is_member: bool) -> Result<Config, NodeError> {
    let mut config = member_config(config, is_member)?;
    if rejoin::load_token(&config.storage.data_dir)?.is_some() {
        config = config.for_joined_node();
    }
    if let Some(listen) = config.peer.listen {
        let published = build::node_info(&config).peer_address;
        config.peer.listen = Some(local_address::effective_listen_address(listen, &published));
    }
    Ok(config)
}

/// Returns an error if the cluster was recovered without the node in this directory.
fn ensure_not_excluded(data_dir: &Path) -> Result<(), NodeError> {
    match storage::recovery_exclusion_reason(data_dir) {
        Ok(None) => Ok(()),
        Ok(Some(why)) => Err(NodeError::ExcludedFromCluster { data_dir: data_dir.to_owned(), why }),
        Err(source) => Err(NodeError::AccessDataDir { data_dir: data_dir.to_owned(), source }),
    }
}

/// Returns the storage configuration, with the directory that the service manager has kept open since an earlier process of this
/// node.
fn storage_config(config: &Config, passed: &mut PassedSockets) -> Result<StorageConfig, NodeError> {
    let held_fds = passed.take_stored_fds(listen::STATE_DIR_FD_NAME)?;
    Ok(StorageConfig { held_state_dir_fds: held_fds.into_iter().map(Arc::new).collect(), ..config.storage() })
}

/// Opens the storage. If it is damaged beyond repair and a majority has the data, it is moved aside.
async fn open_storage(
    config: &Config,
    storage_settings: &StorageConfig,
    metrics: &Metrics,
    stop: &CancellationToken,
) -> Result<Storage, NodeError> {
    storage::distrust_after_memory_fault(&storage_settings.state_dir());
    let open = || Storage::open(storage_settings, Watches::new(), &metrics.storage);
    let failed = |source| NodeError::OpenStorage { data_dir: storage_settings.data_dir.clone(), source };
    let storage = match open() {
        Err(damage) if damage.is_damage() => {
            move_damaged_storage_aside(config, storage_settings, damage, stop).await?;
            open().map_err(failed)?
        }
        opened => opened.map_err(failed)?,
    };
    if storage.has_data_without_log() {
        return Err(NodeError::LogMissing { data_dir: storage_settings.data_dir.clone() });
    }
    if let Some(why) = &storage.startup_report.rebuild_reason {
        tracing::info!(%why, "the state is rebuilt from the newest snapshot and the log");
    }
    tracing::info!(log_entries = storage.startup_report.verified_log_entries, "storage verified");
    Ok(storage)
}

/// Moves the damaged data aside, so that this node can join its cluster again. Returns `damage` as the error if the data has to stay.
async fn move_damaged_storage_aside(
    config: &Config,
    storage_settings: &StorageConfig,
    damage: OpenError,
    stop: &CancellationToken,
) -> Result<(), NodeError> {
    let data_dir = storage_settings.data_dir.clone();
    let moved =
        stop.run_until_cancelled(Box::pin(damaged_log::quarantine_damaged_data(config, storage_settings))).await;
    match moved.ok_or(NodeError::StoppedBeforeJoin)? {
        Ok(aside) => {
            tracing::error!(
                message_id = events::STORAGE_DAMAGED,
                error = %damage,
                moved_to = %aside.display(),
                "the damaged storage was moved aside; this node joins the cluster again, under another id"
            );
            Ok(())
        }
        Err(error @ damaged_log::QuarantineError::OriginalRuns { .. }) => {
            Err(NodeError::ExcludedFromCluster { data_dir, why: error.to_string() })
        }
        Err(error) => {
            tracing::warn!(why = chain(&error), "this node cannot join its cluster again by itself");
            Err(NodeError::OpenStorage { data_dir, source: damage })
        }
    }
}
