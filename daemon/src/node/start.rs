//! The phases of a start, in their order: open the ports, enter a cluster, start consensus, answer requests. Each phase returns the
//! values that the next ones need.

use super::build;
use super::catalog::LocalCatalog;
use super::client_gate::{self, ClientGate};
use super::formation::Formation;
use super::former_members::FormerMemberMonitor;
use super::handler::{FormingState, PeerRequestHandler, PeerServices};
use super::listen::{BoundSockets, SocketFileGuard};
use super::own_state::has_applied_own_join;
use super::rejoin::{self, RejoinMonitor};
use super::reload::{ReloadHandle, Reloader};
use super::{
    ExitReason, HttpServer, Node, NodeError, PEER_CONNECTIONS_MAX, RunningNode, ca_setup, datacenter, enter,
    member_tasks, read_join_token, recovered, self_check, supervise, tls_ports,
};
use crate::acl::AclResolver;
use crate::audit::Audit;
use crate::cluster::enrol::{Enroller, EnrollerDeps};
use crate::cluster::forming::bootstrap_token::BootstrapState;
use crate::cluster::identity::{
    CertificateFiles, CertificateRenewer, CertificateStatus, ClusterCa, IdentityFiles, PeerPort,
};
use crate::cluster::init_or_join_requests::{self, InitOrJoinHandle, InitOrJoinReceiver, InitOrJoinRequest};
use crate::cluster::liveness::AgentLiveness;
use crate::cluster::token::Token;
use crate::cluster::{local_address, origin};
use crate::config::Config;
use crate::dns::{self, DnsForAgents};
use crate::http::{self, BecomeMemberRequest, ClusterHandles, HostContext, Listeners, WaitingNode};
use crate::issuer::Issuer;
use crate::leader::Resignations;
use crate::link::{LinkDeps, Links};
use crate::metrics::Metrics;
use crate::shutdown::ReloadSignals;
use konsul_api::epoch::recovery_count;
use konsul_replication::clock::Clock;
use konsul_replication::peer::{self, Limits, Pool, Transport};
use konsul_replication::raft::{self, Consensus, ConsensusInputs};
use konsul_replication::storage::{Identity, SpaceMonitor};
use konsul_replication::systemd::{ReadyCondition, Supervisor};
use konsul_replication::tasks::TaskTracker;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// Tasks and runtimes that all phases use.
struct TaskContext {
    tasks: TaskTracker,
    /// Stops answering peers.
    stop_peers: CancellationToken,
    /// The HTTP runtime.
    http_runtime: Handle,
}

/// A node with open ports, which reports the phase of its start to clients.
struct ListeningNode {
    access: ClientAccess,
    peer_pool: Pool,
    peer_handler: Arc<PeerRequestHandler>,
    join_token: Option<Arc<Token>>,
    init_or_join_handle: InitOrJoinHandle,
    init_or_join_requests: InitOrJoinReceiver,
    peer_port: PeerPort,
    host: HostContext,
    http: HttpServer,
    /// Reports to the HTTP server that the node is a member.
    joined_sender: oneshot::Sender<BecomeMemberRequest>,
    /// Taken when DNS has a state to answer from.
    dns_state_sender: Option<oneshot::Sender<Consensus>>,
    admin_socket: Option<SocketFileGuard>,
}

/// What clients may use, in this datacenter and in linked ones. HTTP and DNS share it.
struct ClientAccess {
    acl: AclResolver,
    links: Links,
}

impl ClientAccess {
    /// Starts the thread that answers the DNS queries which agents forward.
    fn start_dns_for_agents(
        &self,
        config: &Config,
        consensus: &Consensus,
        tasks: &TaskTracker,
        stop: &CancellationToken,
    ) -> Result<DnsForAgents, NodeError> {
        let started = DnsForAgents::start(
            config.dns.clone(),
            self.acl.clone(),
            self.links.clone(),
            consensus.clone(),
            stop.clone(),
        );
        let (agent_dns, answering) = started.map_err(|source| NodeError::StartDnsThread { source })?;
        tasks.spawn(answering);
        Ok(agent_dns)
    }
}

/// Files that are read again while the node runs.
struct ReloadableFiles {
    cert_files: Option<CertificateFiles>,
    reload: ReloadHandle,
}

/// A member of its cluster.
struct StartingMember {
    config: Config,
    clock: Clock,
    metrics: Metrics,
    transport: Transport,
    supervisor: Supervisor,
    consensus: Consensus,
    space: Arc<SpaceMonitor>,
    audit: Audit,
    ca: Option<ClusterCa>,
    issuer: Issuer,
    liveness: AgentLiveness,
    resignations: Resignations,
}

impl Node {
    /// Enters or forms a cluster if necessary, then serves. Consensus runs on the current runtime, which also answers other
    /// members. Clients are served on `http_runtime`, so that a flood of requests cannot delay a heartbeat.
    pub async fn start(
        mut self,
        http_runtime: &Handle,
        stop: &CancellationToken,
        hangups: ReloadSignals,
    ) -> Result<RunningNode, NodeError> {
        let conditions = self.ready_conditions.take().expect("a node starts once");
        conditions.storage_verified.mark_met();
        let work = TaskContext {
            tasks: TaskTracker::new(),
            stop_peers: CancellationToken::new(),
            http_runtime: http_runtime.clone(),
        };
        let mut listening = self.open_ports(&work).await?;
        conditions.listening.mark_met();
        supervise::monitor_runtimes(
            &work.tasks,
            http_runtime,
            &self.metrics.supervision,
            supervise::SERVER_LAG_PROBE_INTERVAL,
            &work.stop_peers,
        );
        let data_dir = &self.config.storage.data_dir;
        work.tasks.spawn(self_check::watch_host(&listening.host, http_runtime, data_dir, &work.stop_peers));
        self.status_sources.set_init_or_join_handle(&listening.init_or_join_handle);
        let files = self.spawn_file_reloaders(&listening.host, hangups, &work);
        let identified = self.identity_or_enter_cluster(&mut listening, stop).await;
        if let Err(NodeError::JoinedAsAgent | NodeError::JoinedOtherDatacenter { .. }) = &identified {
            // The client that requested it receives its response before this process ends.
            listening.http.close(ExitReason::RestartToJoin).await;
        }
        let (identity, join_request) = identified?;
        conditions.joined_cluster.mark_met();
        // Boxed because this future is large, which keeps the future of `start` small.
        let member = Box::pin(self.begin_consensus(&mut listening, identity, stop)).await?;
        let report_started =
            supervise::report_started_if_leaderless(member.consensus.clone(), member.supervisor.clone());
        work.tasks.spawn(work.stop_peers.clone().run_until_cancelled_owned(report_started));
        member.start_admitting_nodes(&listening, &work, stop).await;
        files.reload.spawn_settings_recorder(&member.consensus, &work.tasks, &work.stop_peers);
        Box::pin(member.serve_clients(listening, files, work, join_request, conditions.caught_up, stop)).await
    }

    /// Opens the ports before the node is in a cluster. Clients can then see the state of the node and request a join.
    async fn open_ports(&mut self, work: &TaskContext) -> Result<ListeningNode, NodeError> {
        let local_identity = build::local_identity(&self.config, self.storage.identity.as_ref());
        let peer_pool =
            Pool::new(self.transport.clone(), local_identity, self.metrics.peer.clone(), &work.http_runtime);
        rejoin::fence_if_rollback_marked(&self.config.storage.data_dir, peer_pool.disk_states())?;
        let snapshot_dir = self.storage.state.store().snapshots().path().to_owned();
        let no_membership = build::local_identity(&self.config, None);
        let (agent_sender, agent_receiver) = mpsc::channel(peer::AGENT_HANDSHAKES_MAX);
        let (init_or_join_handle, init_or_join_requests) = init_or_join_requests::init_or_join_channel();
        let bootstrap = BootstrapState::load(&self.config.storage.data_dir)?;
        let identity = self.storage.identity.as_ref();
        let join_token = match identity.and_then(|identity| bootstrap.founding(identity.cluster_id)) {
            Some(founding) => Some(Arc::new(founding.token)),
            None => read_join_token(&self.config, identity.is_some())?,
        };
        let forming = FormingState::new(bootstrap, init_or_join_handle.clone(), identity.is_some(), self.clock);
        let lease = self.config.raft.timing.election_max;
        let peer_handler = Arc::new(PeerRequestHandler::new(
            no_membership,
            lease,
            snapshot_dir,
            forming,
            agent_sender,
            work.http_runtime.clone(),
        ));
        if let Some(join_token) = &join_token {
            peer_handler.set_join_token(Arc::clone(join_token));
        }
        let ports = BoundSockets::open(&self.config, std::mem::take(&mut self.passed_sockets))?;
        let peer_port = self.serve_peers(ports.rpc, ports.unused_rpc_socket, &peer_handler, work)?;
        // HTTP serves the node as a waiting one until `joined_sender` reports that it is a member.
        let stop = CancellationToken::new();
        let (joined_sender, joined_receiver) = oneshot::channel();
        let was_member = self.storage.identity.is_some();
        let host = build::http_host_context(&self.config, &self.metrics, self.clock, ports.listen_addresses)?;
        let membership_wait_max = was_member.then_some(self.config.raft.hold);
        let waiting =
            WaitingNode { host: host.clone(), init_or_join: init_or_join_handle.clone(), membership_wait_max };
        let peer_tls = self.transport.tls();
        let tls = tls_ports(&host, peer_tls, ports.https, ports.issuer_https, &work.tasks, &work.stop_peers)?;
        let listeners = Listeners { tls, agents: Some(agent_receiver), ..ports.http };
        let task = work.http_runtime.spawn(http::serve(listeners, waiting, joined_receiver, stop.clone()));
        let acl = AclResolver::with_proxy(&self.config.http.datacenter, self.clock, self.loaded_config.web_proxy());
        let links = Links::new(acl.clone(), self.metrics.cluster.link.clone());
        let access = ClientAccess { acl, links };
        let dns_state_sender = Some(self.start_dns(ports.dns, &access, &host, work)?);
        let http = HttpServer { task, stop, host: host.clone() };
        let admin_socket = ports.admin_socket_file;
        Ok(ListeningNode {
            access,
            peer_pool,
            peer_handler,
            join_token,
            init_or_join_handle,
            init_or_join_requests,
            peer_port,
            host,
            http,
            joined_sender,
            dns_state_sender,
            admin_socket,
        })
    }

    /// Starts the DNS thread. It answers from the state as soon as it receives that through the returned channel.
    fn start_dns(
        &self,
        sockets: dns::Sockets,
        access: &ClientAccess,
        host: &HostContext,
        work: &TaskContext,
    ) -> Result<oneshot::Sender<Consensus>, NodeError> {
        let (state_sender, state) = oneshot::channel();
        let parts = dns::DnsResources {
            acl: access.acl.clone(),
            links: access.links.clone(),
            sockets,
            config: self.config.dns.clone(),
            metrics: self.metrics.dns.clone(),
            faults: host.faults.clone(),
            was_member: self.storage.identity.is_some(),
        };
        let answering = dns::start(parts, state, work.stop_peers.clone());
        work.tasks.spawn(answering.map_err(|source| NodeError::StartDnsThread { source })?);
        Ok(state_sender)
    }

    /// Serves the port for other nodes. A cluster of one keeps it closed, with the means to open it for the first other node.
    fn serve_peers(
        &mut self,
        listeners: Vec<TcpListener>,
        unserved: Option<TcpListener>,
        handler: &Arc<PeerRequestHandler>,
        work: &TaskContext,
    ) -> Result<PeerPort, NodeError> {
        if let Some(listener) = listeners.first() {
            // A passed socket may be bound to another address than the configured one.
            let bound = listener.local_addr().map_err(|source| NodeError::AdoptSocket { name: "rpc", source })?;
            self.config.peer.listen = Some(bound);
        }
        let tasks = work.tasks.clone();
        let handler = Arc::clone(handler);
        let transport = self.transport.clone();
        let metrics = self.metrics.peer.clone();
        let stop = work.stop_peers.clone();
        let serve = move |listener| {
            let limits = Limits { connections_max: PEER_CONNECTIONS_MAX };
            let handler = Arc::clone(&handler);
            let transport = transport.clone();
            tasks.spawn(peer::serve(listener, transport, handler, limits, metrics.clone(), stop.clone()));
        };
        listeners.into_iter().for_each(&serve);
        Ok(match self.config.peer.listen {
            Some(bound) => PeerPort::Open(bound),
            None => PeerPort::Closed {
                listen: local_address::effective_listen_address(
                    self.config.peer.address,
                    &build::node_info(&self.config).peer_address,
                ),
                inherited_listener: unserved,
                serve: Box::new(serve),
            },
        })
    }

    fn spawn_file_reloaders(&self, host: &HostContext, hangups: ReloadSignals, work: &TaskContext) -> ReloadableFiles {
        let cert_files = self.transport.tls().and_then(|tls| CertificateFiles::if_configured(tls, &self.metrics));
        if let Some(cert_files) = &cert_files {
            work.tasks.spawn(cert_files.clone().run(work.stop_peers.clone()));
        }
        let loaded = self.loaded_config.clone();
        let metrics = self.metrics.supervision.reload.clone();
        let reloader = Reloader::new(loaded, host, cert_files.clone(), metrics, self.supervisor.clone());
        let reload = reloader.create_handle(&hangups);
        work.tasks.spawn(reloader.run(hangups, work.stop_peers.clone()));
        ReloadableFiles { cert_files, reload }
    }

    /// Returns the identity of this node. If it is in no cluster, it enters one. A client that requested this is answered when the
    /// node serves. Fails if the joined cluster has another datacenter name, which only a new process can use.
    async fn identity_or_enter_cluster(
        &mut self,
        open: &mut ListeningNode,
        stop: &CancellationToken,
    ) -> Result<(Identity, Option<InitOrJoinRequest>), NodeError> {
        if let Some(identity) = self.storage.identity.clone() {
            return Ok((identity, None));
        }
        let (identity, request) = if self.config.cluster.uses_init_or_join() {
            let sources = enter::EntrySources {
                token: open.join_token.as_deref(),
                requests: &mut open.init_or_join_requests,
                handle: &open.init_or_join_handle,
                handler: &open.peer_handler,
            };
            self.enter_cluster(sources, stop).await?
        } else {
            let handle = &open.init_or_join_handle;
            let identity = self.join_or_form_static_cluster(&open.peer_pool, &open.peer_handler, handle, stop).await?;
            (identity, None)
        };
        // A founder forms its cluster before any restart for a new name, because only this process knows the client that has requested it.
        if identity.is_founder {
            return Ok((identity, request));
        }
        let Some(name) = datacenter::load_if_changed(&self.config)? else { return Ok((identity, request)) };
        // The next start must not look like a start that has failed.
        self.supervisor.force_ready_for_operator();
        enter::reply_to_init_or_join(request, &identity);
        Err(NodeError::JoinedOtherDatacenter { name })
    }

    /// Starts consensus, and completes the forming of a new cluster or a recovery. Then it sets up the audit, the CA and the token issuer.
    async fn begin_consensus(
        self,
        open: &mut ListeningNode,
        identity: Identity,
        stop: &CancellationToken,
    ) -> Result<StartingMember, NodeError> {
        let Node { config, clock, metrics, storage, disk_space: space, transport, supervisor, status_sources, .. } =
            self;
        let local_identity = build::local_identity(&config, Some(&identity));
        open.peer_pool.set_member_identity(local_identity.clone());
        metrics.cluster.recovery_epoch.set(u64::from(recovery_count(identity.epoch)));
        let forms_cluster = identity.is_founder && storage.is_empty();
        let parts = ConsensusInputs {
            config: build::raft_config(&config),
            storage,
            identity,
            info: build::node_info(&config),
            pool: open.peer_pool.clone(),
            space: Arc::clone(&space),
            metrics: metrics.for_replication(),
            clock,
            local_faults: open.host.faults.clone(),
        };
        // Committed entries are applied first, which waits while the disk is full.
        let starting = Consensus::start(parts, forms_cluster);
        let consensus = stop.run_until_cancelled(starting).await.ok_or(NodeError::StoppedBeforeJoin)??;
        status_sources.set_consensus(&consensus);
        consensus.watched_threads().into_iter().for_each(|watched| supervisor.watch(watched));
        open.peer_handler.mark_as_member(local_identity, consensus.clone());
        let founding = open.peer_handler.forming.bootstrap.founding(consensus.identity().cluster_id);
        let is_cluster_formed = founding.is_none() && !origin::is_incomplete(&consensus);
        // DNS begins to answer here if this node has the state already.
        let has_served_state = has_applied_own_join(&consensus) && raft::has_served_version(&consensus);
        let has_state = is_cluster_formed && (forms_cluster || has_served_state);
        if has_state && let Some(sender) = open.dns_state_sender.take() {
            // Sending fails if DNS is off.
            drop(sender.send(consensus.clone()));
        }
        let requester = open.init_or_join_handle.requester();
        let is_configured_open = config.cluster.forms_open;
        let formation = Formation { is_first_start: forms_cluster, founding, requester, is_configured_open, clock };
        Box::pin(formation.complete(&consensus, stop)).await?;
        recovered::skip_lost_indexes(&consensus, &config.storage.data_dir, stop).await;
        let audit = Audit::new(clock, metrics.cluster.clone());
        if forms_cluster {
            audit.cluster_formed(consensus.identity().cluster_id, formation.requester);
        }
        let ca = ca_setup::cluster_ca(&config, &transport, &consensus, clock)?;
        let issuer = Issuer::new(consensus.clone(), ca.as_ref(), audit.clone(), clock, metrics.issuer.clone());
        let liveness = AgentLiveness::new(clock);
        let resignations = Resignations::new(consensus.clone(), clock);
        Ok(StartingMember {
            config,
            clock,
            metrics,
            transport,
            supervisor,
            consensus,
            space,
            audit,
            ca,
            issuer,
            liveness,
            resignations,
        })
    }
}

impl StartingMember {
    /// Starts the background tasks of a member and the services for other members. Admits joining nodes last, after the wait for the CA.
    async fn start_admitting_nodes(&self, open: &ListeningNode, work: &TaskContext, stop: &CancellationToken) {
        let StartingMember { config, clock, metrics, consensus, audit, ca, issuer, liveness, .. } = self;
        let enroller_deps = EnrollerDeps {
            consensus: consensus.clone(),
            ca: ca.clone(),
            audit: audit.clone(),
            clock: *clock,
            bootstrap_token: open.peer_handler.join_token().map(|token| Token::clone(&token)),
            rate_limit: config.cluster.join_rate.clone(),
            epoch: consensus.identity().epoch,
            agent_liveness: liveness.clone(),
            datacenter: config.http.datacenter.clone(),
            static_peers: config.cluster.peers.iter().map(|peer| peer.name.clone()).collect(),
        };
        let leader_deps = build::leader_deps(config, &enroller_deps, metrics, issuer, &self.resignations);
        let address_resolver = leader_deps.address_resolver.clone();
        member_tasks::spawn_all(leader_deps, config, &work.tasks, &work.stop_peers);
        let tasks = work.tasks.clone();
        let datacenter = config.http.datacenter.clone();
        let link_deps = LinkDeps { consensus: consensus.clone(), ca: ca.clone(), clock: *clock, datacenter, tasks };
        let linking = work.stop_peers.clone().run_until_cancelled_owned(open.access.links.clone().run(link_deps));
        work.tasks.spawn_on(linking, &work.http_runtime);
        let was_recovered = consensus.identity().epoch > 0;
        if was_recovered {
            let local = build::local_identity(config, Some(consensus.identity()));
            let monitor = FormerMemberMonitor::new(consensus.clone(), self.transport.clone(), local, *clock);
            work.tasks.spawn(work.stop_peers.clone().run_until_cancelled_owned(Box::pin(monitor.watch())));
        }
        // The audit stops together with HTTP, so that its last rows are written while peers can still be reached.
        work.tasks.spawn(audit.clone().run(consensus.clone(), open.http.stop.clone()));
        let services = PeerServices {
            consensus: consensus.clone(),
            space: Arc::clone(&self.space),
            ca: ca.clone(),
            issuer: issuer.clone(),
            agent_liveness: liveness.clone(),
            acl_refusals: open.access.acl.refusals().clone(),
            address_resolver,
            links: open.access.links.clone(),
            resignations: self.resignations.clone(),
            clock: *clock,
            datacenter: config.http.datacenter.clone(),
        };
        open.peer_handler.start_services(services);
        if let Some(ca) = ca {
            let files = IdentityFiles::in_data_dir(&config.storage.data_dir);
            let renewer = CertificateRenewer::new(ca.clone(), files, metrics.identity.clone());
            work.tasks.spawn(renewer.run(work.stop_peers.clone()));
            ca_setup::wait_for_ca(consensus, ca, stop).await;
        }
        open.peer_handler.start_admitting_nodes(Enroller::new(enroller_deps));
    }

    /// Starts to answer requests. If this node has just joined, it answers them when it has received the state of its cluster.
    async fn serve_clients(
        self,
        open: ListeningNode,
        files: ReloadableFiles,
        TaskContext { tasks, stop_peers, http_runtime: runtime }: TaskContext,
        join_request: Option<InitOrJoinRequest>,
        caught_up: ReadyCondition,
        stop: &CancellationToken,
    ) -> Result<RunningNode, NodeError> {
        let StartingMember { config, clock, metrics, transport, supervisor, consensus, audit, ca, issuer, .. } = self;
        let ListeningNode { access, peer_pool, init_or_join_handle, http, joined_sender, .. } = open;
        let rejoin = RejoinMonitor {
            consensus: consensus.clone(),
            ca: ca.clone(),
            data_dir: config.storage.data_dir.clone(),
            clock,
            join_requests: Mutex::new(open.init_or_join_requests),
        };
        let join_prerequisites =
            ca_setup::deferred_join_setup(&config, ca.as_ref(), open.peer_port, &tasks, stop).await?;
        let tls = transport.tls().cloned();
        let cert_files = files.cert_files;
        let certificates =
            CertificateStatus { tls, ca, cert_files, join_prerequisites, pool: peer_pool.clone(), clock };
        let catalog = Arc::new(LocalCatalog::of_host(consensus.clone()));
        let (host_checks, checks) = build::host_checks(&config, catalog, &metrics, &files.reload);
        let agent_dns = access.start_dns_for_agents(&config, &consensus, &tasks, &stop_peers)?;
        let watching = self_check::watch_certificate(http.host.faults.clone(), certificates.clone(), consensus.clone());
        tasks.spawn(stop_peers.clone().run_until_cancelled_owned(Box::pin(watching)));
        let cluster = ClusterHandles {
            consensus: consensus.clone(),
            space: self.space,
            acl: access.acl,
            links: access.links,
            audit,
            issuer,
            certificates,
            liveness: self.liveness,
            agent_dns,
            session_ttl_min: config.cluster.session_ttl_min,
            pending_changes: build::load_pending_changes(&config, &host_checks),
            init_or_join: init_or_join_handle.clone(),
        };
        let http_startup =
            client_gate::HttpStartup { joined_sender, host_checks, cluster, runtime, stop: http.stop.clone() };
        let gate = ClientGate {
            consensus: consensus.clone(),
            http: http_startup,
            dns_state_sender: open.dns_state_sender,
            checks,
            init_or_join_handle,
            join_request,
            caught_up,
            bootstrap: open.peer_handler.forming.bootstrap.clone(),
        };
        Box::pin(gate.open_when_ready(&tasks, &stop_peers)).await;
        let new_name = datacenter::load_if_changed(&config)?;
        Ok(RunningNode {
            consensus,
            peer_pool,
            tasks,
            http,
            stop_peers,
            supervisor,
            admin_socket: open.admin_socket,
            rejoin,
            resignations: self.resignations,
            new_name,
        })
    }
}
