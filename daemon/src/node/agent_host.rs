//! The process of an agent. It has no storage: it runs the checks of the host, answers requests about the host, and forwards
//! all others.
//!
//! The phases of its start, in their order: join the cluster, open the ports, connect to a server, answer requests.
//!
//! Invariants:
//!
//! - Heartbeats have a connection of their own, so no client delays them. When the host changes to another member, at most one more
//!   heartbeat goes to the former member, so the host notices if the new member hangs.
//! - The process changes the rows of its host only after a server has confirmed that the host is not a copy of another one. Check results
//!   may be written earlier, provided that the host's address matches the catalog.
//! - A client gets the permissions of its token. An administrator of the host gets access to the host's services and checks, the cluster's
//!   status, and the applications that the host was granted.

use super::last_registrations::LastRegistrations;
use super::listen::{BoundSockets, SocketFileGuard};
use super::power_off;
use super::reload::{ReloadHandle, Reloader};
use super::remote_catalog::RemoteCatalog;
use super::server_search::ServerSearch;
use super::supervise::AGENT_LAG_PROBE_INTERVAL;
use super::{
    ExitReason, HttpServer, NodeError, agent_faults, build, host_address, listen, read_token_file, rejoin, self_check,
    supervise, tls_ports,
};
use crate::cluster::agent_entry::{self, AgentIdentity};
use crate::cluster::datacenter::Datacenter;
use crate::cluster::identity::CertificateFiles;
use crate::cluster::init_or_join_requests::{self, InitOrJoinReceiver};
use crate::cluster::token::{Purpose, Token};
use crate::config::{Config, LoadedConfig};
use crate::dns::{self, forwarder, forwarder::ForwarderResources};
use crate::http::{self, AgentResources, HostContext, Listeners, PendingChanges};
use crate::metrics::Metrics;
use crate::shutdown::ReloadSignals;
use crate::upstream::{Connectivity, Upstream};
use konsul_api::catalog::VERSION_META_KEY;
use konsul_replication::clock::Clock;
use konsul_replication::durable::DurableError;
use konsul_replication::raft::{LocalFault, LocalFaults};
use konsul_replication::storage;
use konsul_replication::systemd::{ReadyCondition, Supervisor, UnitStatus};
use konsul_replication::tasks::TaskTracker;
use konsul_replication::telemetry::{chain, events};
use konsul_replication::tls::{AgentTls, warn_if_exposed};
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// The service manager waits this long for a server that answers.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

/// If its cluster admits a new host within this time, the host starts as an agent at once. Otherwise it waits as a node without a cluster,
/// which answers requests and accepts another token.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);

/// An agent, which has joined its cluster.
pub struct AdmittedAgent {
    identity: AgentIdentity,
    /// Held while the process lives, because each data directory belongs to one process.
    data_dir_lock: File,
}

/// An agent that serves.
pub struct RunningAgent {
    upstream: Upstream,
    catalog: Arc<RemoteCatalog>,
    pending_changes: PendingChanges,
    last_registrations: LastRegistrations,
    /// `None` until the host has lost its place in the cluster.
    departure_handler: watch::Receiver<Option<DepartureHandler>>,
    tasks: TaskTracker,
    stop: CancellationToken,
    http: HttpServer,
    /// The configuration of this host. Its name may differ from the one with which the host joined.
    config: Box<Config>,
    supervisor: Supervisor,
    admin_socket: Option<SocketFileGuard>,
    /// Held while the process lives, because each data directory belongs to one process.
    _data_dir_lock: File,
}

/// Logs why a host has lost its place in the cluster, and deletes what belonged to it.
type DepartureHandler = fn(&RunningAgent) -> ExitReason;

/// A host that has joined its cluster.
struct StartingAgent {
    config: Config,
    loaded_config: LoadedConfig,
    clock: Clock,
    metrics: Metrics,
    supervisor: Supervisor,
    identity: AgentIdentity,
    /// Whether this is the first process with this identity, so that no copy of the host can exist.
    is_new_identity: bool,
    data_dir_lock: File,
}

impl AdmittedAgent {
    /// Returns this host as an agent: with its stored identity, or by joining now with a configured token for agents. Returns `None` if it
    /// has neither, if it is a member, if an operator has stored a token for this start, or if the cluster does not admit it in time.
    pub async fn load_or_join(config: &Config) -> Result<Option<AdmittedAgent>, NodeError> {
        let data_dir = &config.storage.data_dir;
        if let Some(identity) = AgentIdentity::load(data_dir).map_err(NodeError::agent_identity)? {
            let data_dir_lock = lock_data_dir(config)?;
            rejoin::remove_token(data_dir);
            return Ok(Some(AdmittedAgent { identity, data_dir_lock }));
        }
        let Some(token) = configured_agent_token(config)? else { return Ok(None) };
        let data_dir_lock = lock_data_dir(config)?;
        let files = build::host_certificate(config, &config.node.name)?.and_then(|tls| tls.file_credentials());
        let joining = agent_entry::try_join(&token, &config.node.name, files, data_dir);
        let Ok(Ok(identity)) = timeout(ADMISSION_TIMEOUT, joining).await else { return Ok(None) };
        identity.store(data_dir).map_err(NodeError::agent_identity)?;
        Ok(Some(AdmittedAgent { identity, data_dir_lock }))
    }

    /// Connects to a server, and serves. HTTP and the checks run on `http_runtime`, so that a flood of requests cannot delay the request that
    /// shows the cluster that this host is alive.
    pub async fn start(
        self,
        loaded_config: LoadedConfig,
        http_runtime: &Handle,
        hangups: ReloadSignals,
    ) -> Result<RunningAgent, NodeError> {
        let AdmittedAgent { mut identity, data_dir_lock } = self;
        let mut config = loaded_config.config().clone();
        config.node.name.clone_from(&identity.name);
        config.learn_datacenter(identity.datacenter.clone());
        // The service manager may listen on the port for other nodes, which this host does not serve.
        config.peer.listen = None;
        // `konsulctl nodes` shows the version.
        config.agent.host_meta.push((VERSION_META_KEY.to_owned(), env!("CARGO_PKG_VERSION").to_owned()));
        let mut passed = listen::take_passed_sockets()?;
        if passed.close(listen::RPC_FD_NAME) > 0 {
            power_off::mark_as_agent();
        }
        let started = Supervisor::start(["listening", "connected to a server"]);
        let (supervisor, [listening, connected]) = started.map_err(|source| NodeError::StartSupervisor { source })?;
        let ports = BoundSockets::open(&config, passed)?;
        listening.mark_met();
        let clock = Clock::start();
        let metrics = Metrics::for_agent(&config.node.name, &config.http.datacenter);
        let is_new_identity = std::mem::take(&mut identity.is_unused);
        if is_new_identity {
            identity.store(&config.storage.data_dir).map_err(NodeError::agent_identity)?;
        }
        metrics.set_cluster_id(identity.cluster_id);
        let host = StartingAgent {
            config,
            loaded_config,
            clock,
            metrics,
            supervisor,
            identity,
            is_new_identity,
            data_dir_lock,
        };
        host.serve(ports, connected, http_runtime, hangups)
    }
}

/// Locks the data directory of an agent, and deletes the storage that the host had while it waited for a cluster.
fn lock_data_dir(config: &Config) -> Result<File, NodeError> {
    storage::discard_unused_storage(&config.storage())
        .map_err(|source| NodeError::OpenStorage { data_dir: config.storage.data_dir.clone(), source })
}

/// Returns the token in `cluster.join_token_file`, if this host is to join with it as an agent.
fn configured_agent_token(config: &Config) -> Result<Option<Token>, NodeError> {
    let data_dir = &config.storage.data_dir;
    // A member does not need its token any more, whatever it is for. A token that an operator has given takes precedence.
    if storage::member_name(data_dir).is_some() || rejoin::load_token(data_dir)?.is_some() {
        return Ok(None);
    }
    if let Some(path) = &config.cluster.join_token_file
        && let Some(token) = read_token_file(path)
        && matches!(token.purpose(), Purpose::Agent { .. })
    {
        warn_if_exposed("the join token", path);
        return Ok(Some(token));
    }
    Ok(None)
}

/// Lets the service manager show the status of this host. Its start waits for servers.
fn report_status(supervisor: &Supervisor, upstream: Upstream, pending_changes: PendingChanges) {
    supervisor.set_status_provider(move || UnitStatus {
        text: status_line(&upstream, &pending_changes),
        startup_progress: 0,
        waits_for_other_nodes: true,
    });
}

impl StartingAgent {
    /// Connects to a server, and starts to answer requests.
    fn serve(
        self,
        ports: BoundSockets,
        connected: ReadyCondition,
        http_runtime: &Handle,
        hangups: ReloadSignals,
    ) -> Result<RunningAgent, NodeError> {
        let Self { config, loaded_config, clock, metrics, supervisor, identity, is_new_identity, data_dir_lock } = self;
        let configured = Box::new(loaded_config.config().clone());
        let tasks = TaskTracker::new();
        let stop = CancellationToken::new();
        let stop_http = CancellationToken::new();
        supervise::monitor_runtimes(&tasks, http_runtime, &metrics.supervision, AGENT_LAG_PROBE_INTERVAL, &stop);
        let host = build::http_host_context(&config, &metrics, clock, ports.listen_addresses)?;
        let agent_tls = build::agent_tls(&config, &identity)?;
        let reload = spawn_file_reloaders(loaded_config, &agent_tls, &host, &supervisor, hangups, &tasks, &stop);
        // The connection to the servers, and the catalog and the checks that use it.
        let servers = identity.servers.clone();
        let upstream = Upstream::new(agent_tls.clone(), identity.pin, servers, tasks.clone(), http_runtime.clone());
        let catalog = RemoteCatalog::new(&identity.name, clock, upstream.clone(), config.raft.hold);
        let catalog = Arc::new(catalog.skip_clone_check_if_new(is_new_identity).resume_in(&config.storage.data_dir));
        let (host_checks, checks) = build::host_checks(&config, catalog.clone(), &metrics, &reload);

        // The HTTP API.
        let https = usable_https_listeners(&host, &config, ports.https, &tasks, &stop);
        let issuer_https = usable_https_listeners(&host, &config, ports.issuer_https, &tasks, &stop);
        let tls = tls_ports(&host, agent_tls.files(), https, issuer_https, &tasks, &stop)?;
        let has_rebooted = host_checks.has_rebooted();
        let pending_changes = build::load_pending_changes(&config, &host_checks);
        let is_leaving = Arc::default();
        let (init_or_join, join_requests) = init_or_join_requests::init_or_join_channel();
        init_or_join.set_available("using a cluster through its agent");
        let parts = AgentResources {
            host: host.clone(),
            host_checks,
            catalog: catalog.clone(),
            upstream: upstream.with_server_wait_timeout(config.raft.hold),
            pending_changes: pending_changes.clone(),
            is_leaving: Arc::clone(&is_leaving),
            init_or_join,
            tasks: tasks.clone(),
        };
        let task = http_runtime.spawn(http::serve_agent(Listeners { tls, ..ports.http }, parts, stop_http.clone()));

        // DNS and the background tasks.
        tasks.spawn(start_dns(ports.dns, &config, &host, &upstream, http_runtime, &stop)?);
        tasks.spawn_on(checks.run(stop_http.clone()), http_runtime);
        report_status(&supervisor, upstream.clone(), pending_changes.clone());
        tasks.spawn(self_check::watch_host(&host, http_runtime, &config.storage.data_dir, &stop));
        tasks.spawn(stop.clone().run_until_cancelled_owned(report_ready(catalog.clone(), connected)));
        spawn_background_tasks(&config, &catalog, &upstream, &host.faults, &tasks, &stop);
        let last_registrations = LastRegistrations::new(&config.storage.data_dir, &identity);
        let server_search = ServerSearch::new(&config, &host, identity, agent_tls.files().cloned(), upstream.clone());
        let watcher = DepartureWatcher { server_search, join_requests, is_leaving, has_rebooted };
        let datacenter = host.datacenter.clone();
        Ok(RunningAgent {
            departure_handler: watcher.spawn(catalog.clone(), last_registrations.clone(), datacenter, &tasks, &stop),
            upstream,
            catalog,
            pending_changes,
            last_registrations,
            tasks,
            stop,
            http: HttpServer { task, stop: stop_http, host },
            config: configured,
            supervisor,
            admin_socket: ports.admin_socket_file,
            _data_dir_lock: data_dir_lock,
        })
    }
}

/// Starts the tasks that read the configuration and the certificate files again.
fn spawn_file_reloaders(
    loaded_config: LoadedConfig,
    tls: &AgentTls,
    host: &HostContext,
    supervisor: &Supervisor,
    hangups: ReloadSignals,
    tasks: &TaskTracker,
    stop: &CancellationToken,
) -> ReloadHandle {
    let cert_files = watch_certificate_files(tls, host, tasks, stop);
    let metrics = host.metrics.supervision.reload.clone();
    let reloader = Reloader::new(loaded_config, host, cert_files, metrics, supervisor.clone());
    let handle = reloader.create_handle(&hangups);
    tasks.spawn(reloader.run(hangups, stop.clone()));
    handle
}

/// Starts the tasks that reload the certificate files of this host, if it has some, and report that they are unfit or missing.
fn watch_certificate_files(
    tls: &AgentTls,
    host: &HostContext,
    tasks: &TaskTracker,
    stop: &CancellationToken,
) -> Option<CertificateFiles> {
    let files = tls.files().and_then(|files| CertificateFiles::if_configured(files, &host.metrics));
    if let Some(files) = &files {
        tasks.spawn(files.clone().run(stop.clone()));
    }
    let watching = self_check::watch_agent_certificate(host.faults.clone(), files.clone(), tls.clone(), host.clock);
    tasks.spawn(stop.clone().run_until_cancelled_owned(watching));
    files
}

/// Starts the DNS thread. The returned future completes when it has ended.
fn start_dns(
    sockets: dns::Sockets,
    config: &Config,
    host: &HostContext,
    upstream: &Upstream,
    http_runtime: &Handle,
    stop: &CancellationToken,
) -> Result<impl Future<Output = ()> + Send + use<>, NodeError> {
    let metrics = host.metrics.dns.clone();
    let faults = host.faults.clone();
    let parts = ForwarderResources { sockets, config: config.dns.clone(), metrics, faults, upstream: upstream.clone() };
    forwarder::start(parts, http_runtime.clone(), stop.clone()).map_err(|source| NodeError::StartDnsThread { source })
}

/// Starts the tasks that report the faults of the host, keep its address current, and choose its server.
fn spawn_background_tasks(
    config: &Config,
    catalog: &Arc<RemoteCatalog>,
    upstream: &Upstream,
    faults: &LocalFaults,
    tasks: &TaskTracker,
    stop: &CancellationToken,
) {
    let publishing = agent_faults::publish(catalog.clone(), upstream.clone(), config.node.name.clone(), faults.clone());
    tasks.spawn(stop.clone().run_until_cancelled_owned(Box::pin(publishing)));
    let address =
        host_address::keep_address_current(catalog.clone(), upstream.clone(), config.node.clone(), faults.clone());
    tasks.spawn(stop.clone().run_until_cancelled_owned(address));
    tasks.spawn(stop.clone().run_until_cancelled_owned(upstream.clone().prefer_near_servers()));
}

/// The parts that keep a host in its cluster.
struct DepartureWatcher {
    server_search: ServerSearch,
    join_requests: InitOrJoinReceiver,
    is_leaving: Arc<AtomicBool>,
    has_rebooted: bool,
}

impl DepartureWatcher {
    /// Spawns the tasks that keep the host in its cluster. The returned channel gets the matching handler when the host has joined another
    /// cluster, or when its own refuses it.
    fn spawn(
        self,
        catalog: Arc<RemoteCatalog>,
        last_registrations: LastRegistrations,
        datacenter: Datacenter,
        tasks: &TaskTracker,
        stop: &CancellationToken,
    ) -> watch::Receiver<Option<DepartureHandler>> {
        let DepartureWatcher { server_search, join_requests, is_leaving, has_rebooted } = self;
        let (departure, receiver) = watch::channel::<Option<DepartureHandler>>(None);
        let departure_by_join = departure.clone();
        let identity = server_search.identity.clone();
        if let Some(name) = &identity.datacenter {
            datacenter.set_name_in_cluster(name);
        }
        let data_dir = server_search.data_dir.clone();
        let upstream = server_search.upstream.clone();
        tasks.spawn(stop.clone().run_until_cancelled_owned(upstream.clone().seek_server_with_leader()));
        tasks.spawn(stop.clone().run_until_cancelled_owned(async move {
            server_search.run(join_requests).await;
            departure_by_join.send_replace(Some(RunningAgent::on_joined_other_cluster));
        }));
        tasks.spawn(last_registrations.clone().keep_current(catalog.clone(), stop.clone()));
        tasks.spawn(stop.clone().run_until_cancelled_owned(async move {
            Box::pin(last_registrations.register_in_new_cluster(&upstream)).await;
            let is_clone = catalog.sync_until_refused(identity, &data_dir, &datacenter, has_rebooted).await;
            let handler: DepartureHandler = if is_clone {
                RunningAgent::on_clone_detected
            } else if is_leaving.load(Ordering::Relaxed) {
                RunningAgent::on_left_cluster
            } else if upstream.is_leader_unreachable() {
                RunningAgent::on_removed_while_silent
            } else {
                RunningAgent::on_removed
            };
            departure.send_replace(Some(handler));
        }));
        receiver
    }
}

/// Returns the listeners of a port for HTTPS, or none if this host has no certificate for it. Only servers have certificates of the cluster.
fn usable_https_listeners(
    host: &HostContext,
    config: &Config,
    listeners: Vec<TcpListener>,
    tasks: &TaskTracker,
    stop: &CancellationToken,
) -> Vec<TcpListener> {
    if config.http.https.tls.files.is_some() || config.tls.files.is_some() || listeners.is_empty() {
        return listeners;
    }
    // The other ports of this host are needed in any case.
    let cause = "an agent has no certificate of the cluster; set https.cert_file and https.key_file, or remove https.listen, and restart";
    tracing::error!("this host serves no HTTPS: {cause}");
    let fault = LocalFault { text: "serves no HTTPS".to_owned(), cause: cause.to_owned(), prevents_serving: false };
    host.faults.set("https-port", Some(fault));
    for listener in listeners {
        tasks.spawn(stop.clone().run_until_cancelled_owned(listen::close_connections(listener)));
    }
    Vec::new()
}

/// Reports this host as ready as soon as a server has answered it. If none answers, the service manager does not wait any longer, so that an
/// upgrade of the package succeeds during an outage, too.
async fn report_ready(catalog: Arc<RemoteCatalog>, connected: ReadyCondition) {
    let has_server = timeout(READY_TIMEOUT, catalog.wait_for_rows()).await.is_ok();
    connected.mark_met();
    if has_server {
        tracing::info!(message_id = events::NODE_READY, "ready: a server answers this host");
    } else {
        tracing::warn!("no server answers this host; it goes on trying");
    }
}

/// Describes this host in one line for users.
fn status_line(upstream: &Upstream, pending: &PendingChanges) -> String {
    let used = upstream.current_server().unwrap_or_default();
    let server = match upstream.connectivity() {
        Connectivity::Starting => "no server has answered yet".to_owned(),
        Connectivity::ServerWithLeader => format!("uses the server {used}"),
        Connectivity::NoLeader => format!("uses the server {used}, which has no leader"),
        Connectivity::NoServer => {
            format!(
                "no server with a leader has answered for {} s",
                upstream.leader_contact_age().unwrap_or_default().as_secs()
            )
        }
    };
    std::iter::once(server).chain(pending.summary()).collect::<Vec<_>>().join("; ")
}

impl RunningAgent {
    /// Waits until `stop` is cancelled or the host loses its place in the cluster, and returns the reason. On `stop`, a host that is marked
    /// to leave at power-off tries to leave its cluster first.
    pub async fn until_stopped(&self, stop: &CancellationToken) -> ExitReason {
        let mut departure = self.departure_handler.clone();
        let leave_marker = power_off::leave_marker_path(&self.config);
        let handler = tokio::select! {
            () = stop.cancelled() => None,
            Ok(departure) = departure.wait_for(Option::is_some) => *departure,
        };
        if let Some(handle_departure) = handler {
            return handle_departure(self);
        }
        let is_powering_off = leave_marker.is_some_and(|marker| marker.exists());
        if is_powering_off && power_off::leave(&self.upstream).await {
            // Its result is ignored: with the exit code of a host that has left, the unit would wait for its sockets, which stop after it.
            self.on_left_cluster();
        }
        ExitReason::Requested
    }

    /// The host has left the cluster at its own request.
    fn on_left_cluster(&self) -> ExitReason {
        tracing::info!("this host has left its cluster and stops; it can join with a new token");
        self.forget_cluster();
        ExitReason::LeftCluster
    }

    /// An operator let the host join another cluster, after it had lost its servers. Its queued changes follow its registrations there.
    fn on_joined_other_cluster(&self) -> ExitReason {
        tracing::warn!("this host has joined another cluster, and starts again");
        ExitReason::RestartToJoin
    }

    fn on_removed(&self) -> ExitReason {
        let message_id = events::NODE_REMOVED;
        tracing::warn!(
            message_id,
            reason = "its key is no longer valid",
            "this host was removed from the cluster and stops; it can join with a new token"
        );
        self.forget_cluster();
        ExitReason::Removed
    }

    /// The host was removed while no server heard it, for example by a cleanup of silent hosts, so it may join again.
    fn on_removed_while_silent(&self) -> ExitReason {
        tracing::warn!(
            "this host was removed from the cluster while no server heard it; it starts again and joins \
                        with the token in its file, if that is still valid"
        );
        self.forget_cluster();
        ExitReason::RestartToJoin
    }

    /// Handles a host that is a copy of another one, whose agent started earlier. It drops the copied identity. With a name of its own, it
    /// restarts to join. With the same name it stops, because it would replace the original as soon as that one restarts.
    fn on_clone_detected(&self) -> ExitReason {
        let copied = AgentIdentity::load(&self.config.storage.data_dir);
        self.discard_pending_changes(PendingChanges::discard_cloned_changes);
        self.forget_identity();
        let has_other_name = match copied {
            Ok(Some(original)) => !original.name.eq_ignore_ascii_case(&self.config.node.name),
            Ok(None) => true,
            Err(_) => false,
        };
        if has_other_name {
            tracing::warn!("this host is a copy of another one; it starts again, to join as a host of its own");
            return ExitReason::RestartToJoin;
        }
        let message_id = events::HOST_COPIED;
        let reason = "it has the same name as the other one: change its host name or node.name, and start it again";
        tracing::error!(message_id, reason, "this host is a copy of another one, and stops");
        ExitReason::Removed
    }

    fn discard_pending_changes(&self, forget: impl FnOnce(&PendingChanges) -> Result<(), DurableError>) {
        if let Err(error) = forget(&self.pending_changes) {
            tracing::error!(
                error = chain(&error),
                "the changes that wait for a server were not deleted; delete pending.json"
            );
        }
    }

    /// Deletes the identity of this host, so that it can join with a new token, and the changes that wait for its former cluster.
    fn forget_cluster(&self) {
        self.discard_pending_changes(PendingChanges::delete_and_close);
        self.forget_identity();
    }

    fn forget_identity(&self) {
        if let Err(error) = AgentIdentity::remove(&self.config.storage.data_dir) {
            tracing::error!(error = chain(&error), "the identity of this host was not deleted; delete agent.json");
        }
    }

    /// Stops the parts of this host in order. Returns whether an operator has given it a token for its next start.
    pub async fn drain(mut self, end: ExitReason) -> bool {
        self.supervisor.report_stopping();
        supervise::report_shutdown_step(&self.supervisor, "completing the requests in progress");
        self.http.close(end).await;
        drop(self.admin_socket);
        self.stop.cancel();
        // Closed before the disconnect, which makes requests in progress open new connections. Once `tasks` is closed, those are not kept.
        self.tasks.close();
        self.upstream.disconnect();
        self.tasks.wait().await;
        if AgentIdentity::load(&self.config.storage.data_dir).is_ok_and(|identity| identity.is_none()) {
            self.last_registrations.remove();
        } else {
            self.last_registrations.store(&self.catalog);
        }
        if end == ExitReason::Requested {
            self.catalog.record_stop(&self.config.storage.data_dir);
        }
        rejoin::load_token(&self.config.storage.data_dir).is_ok_and(|token| token.is_some())
    }
}
