//! Accepts, limits, serves and drains connections. This module does not depend on routes or keys.

mod abandoned;
mod admin_socket;
mod admission;
mod agent_port;
mod agent_streams;
mod direct;
mod direct_stream;
mod half_close;
mod head_memory;
mod probe_thread;
mod request_handler;
mod shared_stream;
mod target_escaper;
mod timeouts;
mod tls_port;

pub use admin_socket::{AdminSocketError, bind as bind_admin_socket};

use crate::checks::HostChecks;
use crate::http::config::{AgentResources, ClusterHandles, HostContext, WaitingNode};
use crate::http::context::{AgentNode, MemberContext, NodeState};
use crate::http::limits::LiveLimits;
use crate::http::pipeline::{self, RouteMetrics};
use crate::http::protocol::client::{Client, PortKind};
use crate::metrics::RefusalCounters;
use abandoned::ClientSocket;
use admission::{ConnectionLimiter, ConnectionSlot, LimitReached};
use bytes::Bytes;
use direct::ServeOutcome;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use konsul_replication::peer::AgentConnection;
use konsul_replication::tasks::TaskTracker;
use konsul_replication::tls::ApiServerTls;
use probe_thread::ProbeThread;
use request_handler::RequestHandler;
use shared_stream::SharedStream;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use timeouts::{RequestHeadTimer, SendTimer, TimedStream};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SetOnce, mpsc, oneshot};
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

/// The largest head of a request.
const HEAD_BYTES_MAX: usize = 64 * 1024;
/// How long the head of a request may take while the node stops.
const SHUTDOWN_HEAD_TIMEOUT: Duration = Duration::from_millis(500);
/// The pause before the next attempt to accept a connection after accepting has failed, for example because the process has no file
/// descriptor left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The most connections to the admin socket. They are counted separately, so that clients on the network cannot lock out administrators.
const ADMIN_CONNECTIONS_MAX: usize = 256;

/// Listening sockets from which no connections are accepted yet.
#[derive(Debug, Default)]
pub struct Listeners {
    pub tcp: Vec<TcpListener>,
    /// For clients that use TLS.
    pub tls: Vec<TlsPort>,
    /// For administrators of this host.
    pub admin: Vec<UnixListener>,
    /// Connections of agents, from the port for other nodes.
    pub agents: Option<mpsc::Receiver<AgentConnection>>,
}

/// Sockets whose connections begin with a TLS handshake.
#[derive(Debug)]
pub struct TlsPort {
    pub listeners: Vec<TcpListener>,
    pub tls: ApiServerTls,
    pub kind: PortKind,
}

/// The message that makes the server of a node without a cluster that of a member.
pub struct BecomeMemberRequest {
    pub host_checks: HostChecks,
    pub cluster: ClusterHandles,
    /// Receives a message as soon as the server answers every request as a member of the cluster.
    pub serving_ack: oneshot::Sender<()>,
}

/// The node whose clients are served.
#[expect(clippy::large_enum_variant, reason = "a process has one")]
enum ServedNode {
    /// A member, or a node that may become one.
    MemberOrWaiting {
        waiting: WaitingNode,
        /// Set as soon as the node is in a cluster.
        context: SetOnce<MemberContext>,
    },
    /// An agent.
    Agent(AgentNode),
}

/// The data that all connections share.
struct Server {
    backend: ServedNode,
    /// Cancelled when the node stops.
    stop: CancellationToken,
    metrics: RouteMetrics,
    http1: http1::Builder,
    /// Cancelled when the grace period for connections has ended.
    force_close: CancellationToken,
    /// The threads that serve requests.
    runtime: Handle,
}

/// Serves until `shutdown` is cancelled. Before `member` arrives, answers only the requests that need no cluster. Once it has arrived,
/// answers all requests, and runs the background work of a member.
///
/// At shutdown, the server drains: it accepts no new connections, blocking queries return the current data, requests in flight complete,
/// and idle connections are closed. Whatever has not ended within the grace period is cut.
pub async fn serve(
    listeners: Listeners,
    waiting: WaitingNode,
    member: oneshot::Receiver<BecomeMemberRequest>,
    shutdown: CancellationToken,
) {
    let server = Server::new(ServedNode::MemberOrWaiting { waiting, context: SetOnce::new() }, &shutdown);
    let background = Box::pin(shutdown.run_until_cancelled(async {
        if let ServedNode::MemberOrWaiting { context, .. } = &server.backend {
            let context = context.wait().await;
            tokio::join!(pipeline::run_problem_counter(context), pipeline::replay_pending(context));
        }
    }));
    tokio::join!(run(listeners, server.clone(), member, shutdown.clone()), background);
}

/// Serves the clients of an agent like [`serve`], and replays its pending changes in the background.
pub async fn serve_agent(listeners: Listeners, parts: AgentResources, shutdown: CancellationToken) {
    // Nothing is sent, because this host does not become a member while it runs.
    let (_unused_sender, member) = oneshot::channel();
    let server = Server::new(ServedNode::Agent(AgentNode::new(parts, shutdown.clone())), &shutdown);
    let background = async {
        if let ServedNode::Agent(agent) = &server.backend {
            shutdown.run_until_cancelled(pipeline::replay_pending(agent)).await;
        }
    };
    tokio::join!(run(listeners, server.clone(), member, shutdown.clone()), background);
}

/// Accepts connections until `shutdown`. Then waits for the open connections, and after them for snapshots and restores, each for up to the
/// grace period.
async fn run(
    listeners: Listeners,
    server: Arc<Server>,
    member: oneshot::Receiver<BecomeMemberRequest>,
    shutdown: CancellationToken,
) {
    let connections = TaskTracker::new();
    let work = TaskTracker::new();
    let host = server.host();
    let grace = host.config.shutdown_grace;
    let admission = ConnectionLimiter::new(host.limits.clone(), host.refusal_metrics().idle_closed.clone());
    let probes = ProbeThread::start().expect("a process that starts may have one thread more");
    let faults = host.faults.clone();
    let probe_runtime = probes.handle.clone();
    let watching = async move { faults.watch_thread("probes", "accept HTTP connections", &probe_runtime).await };
    connections.spawn(shutdown.clone().run_until_cancelled_owned(watching));
    // These tasks only accept connections. The connections outlive them and are drained below.
    for listener in listeners.tcp {
        let accepting = accept(listener, server.clone(), admission.clone(), connections.clone());
        connections.spawn_on(shutdown.clone().run_until_cancelled_owned(accepting), &probes.handle);
    }
    for TlsPort { listeners, tls, kind } in listeners.tls {
        for listener in listeners {
            let port = tls_port::PortSettings { tls: tls.clone(), kind };
            let accepting = tls_port::accept(listener, port, server.clone(), admission.clone(), connections.clone());
            connections.spawn(shutdown.clone().run_until_cancelled_owned(accepting));
        }
    }
    for listener in listeners.admin {
        let accepting = accept_admin(listener, server.clone(), connections.clone());
        connections.spawn(shutdown.clone().run_until_cancelled_owned(accepting));
    }
    if let Some(agents) = listeners.agents {
        let accepting = agent_port::accept(agents, server.clone(), connections.clone());
        connections.spawn(shutdown.clone().run_until_cancelled_owned(accepting));
    }
    tokio::select! {
        () = shutdown.cancelled() => {}
        // If the sender was dropped, the node is stopping and never became a member.
        Ok(BecomeMemberRequest { host_checks, cluster, serving_ack }) = member => {
            server.become_member(host_checks, cluster, work.clone());
            // The receiver is gone if the node is stopping.
            let _ = serving_ack.send(());
        }
    }
    shutdown.cancelled().await;
    connections.close();
    if tokio::time::timeout(grace, connections.wait()).await.is_err() {
        tracing::warn!(
            connections = connections.len(),
            "requests did not end within the grace period and were interrupted"
        );
        server.force_close.cancel();
        connections.wait().await;
    }
    drop(probes);
    work.close();
    if tokio::time::timeout(grace, work.wait()).await.is_err() {
        tracing::warn!(tasks = work.len(), "a snapshot or restore did not end within the grace period");
    }
}

impl Server {
    fn new(backend: ServedNode, shutdown: &CancellationToken) -> Arc<Server> {
        let metrics = RouteMetrics::new(backend.node().host().metrics.http.clone());
        Arc::new(Server {
            backend,
            stop: shutdown.clone(),
            metrics,
            http1: http1_settings(),
            force_close: CancellationToken::new(),
            runtime: Handle::current(),
        })
    }

    fn host(&self) -> &HostContext {
        self.node().host()
    }

    fn node(&self) -> NodeState<'_> {
        self.backend.node()
    }

    /// Answers every route from now on.
    fn become_member(&self, host_checks: HostChecks, cluster: ClusterHandles, work: TaskTracker) {
        let ServedNode::MemberOrWaiting { waiting, context } = &self.backend else { return };
        let host = waiting.host.clone();
        host.metrics.set_cluster_id(cluster.consensus.identity().cluster_id);
        if let Err(error) = std::fs::create_dir_all(&host.work_dir) {
            tracing::warn!(dir = %host.work_dir.display(), %error, "cannot save or restore snapshots; restart this \
                                                                    node");
        }
        let stored = context.set(MemberContext::new(host, host_checks, cluster, work, self.stop.clone()));
        assert!(stored.is_ok(), "a node becomes a member once");
    }

    /// Reserves a slot for a new connection. If there is none, the connection is closed at once, as in Consul: reading the request only to
    /// refuse it would not protect the node.
    fn admit(
        &self,
        admission: &Arc<ConnectionLimiter>,
        stream: &TcpStream,
        client: SocketAddr,
    ) -> Option<ConnectionSlot> {
        let acquired = if crate::open_files::uses_reserved_fd(stream) {
            Err(LimitReached::Total)
        } else {
            admission.acquire(client.ip())
        };
        match acquired {
            Ok(slot) => {
                if let Err(error) = stream.set_nodelay(true) {
                    tracing::debug!(%client, %error, "large responses may be delayed");
                }
                return Some(slot);
            }
            Err(LimitReached::Total) => {
                self.refusal_metrics().connection_limit.inc();
                tracing::debug!(%client, "too many connections: raise `http.connections_max`, or the limit of open files");
            }
            Err(LimitReached::PerClient) => {
                self.refusal_metrics().client_connection_limit.inc();
                tracing::debug!(%client, "too many connections of one client: raise `http.connections_per_client_max`");
            }
        }
        None
    }

    fn refusal_metrics(&self) -> &RefusalCounters {
        self.host().refusal_metrics()
    }
}

impl ServedNode {
    fn node(&self) -> NodeState<'_> {
        match self {
            ServedNode::MemberOrWaiting { waiting, context } => match context.get() {
                Some(member) => NodeState::Member(member),
                None => NodeState::NotYetMember(waiting, context),
            },
            ServedNode::Agent(agent) => NodeState::Agent(agent),
        }
    }
}

fn http1_settings() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .keep_alive(true)
        // A client may close its side after it has sent its request. `half_close` handles this.
        .half_close(true)
        .max_header_size(HEAD_BYTES_MAX)
        // Consul's spelling on the wire, because some clients compare it case-sensitively.
        .title_case_headers(true);
    builder
}

/// Accepts connections on the thread for health checks.
async fn accept(
    listener: TcpListener,
    server: Arc<Server>,
    admission: Arc<ConnectionLimiter>,
    connections: TaskTracker,
) {
    // Moves the listener to the runtime of this thread.
    let listener = match listener.into_std().and_then(TcpListener::from_std) {
        Ok(listener) => listener,
        Err(error) => return tracing::error!(%error, "cannot accept connections; restart this node"),
    };
    loop {
        match listener.accept().await {
            Ok((stream, client)) => {
                let Some(slot) = server.admit(&admission, &stream, client) else { continue };
                let activity = slot.activity.clone();
                let serving = serve_probes(server.clone(), stream, Client::PlainTcp(client), slot, connections.clone());
                activity.set_task(connections.spawn(serving).abort_handle());
            }
            Err(error) => handle_accept_error(&error).await,
        }
    }
}

/// Accepts connections to the admin socket. Its owner and mode determine which users may administer this node. The audit records their user
/// and process.
async fn accept_admin(listener: UnixListener, server: Arc<Server>, connections: TaskTracker) {
    let slots = Arc::new(Semaphore::new(ADMIN_CONNECTIONS_MAX));
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                handle_accept_error(&error).await;
                continue;
            }
        };
        let client = match stream.peer_cred() {
            Ok(process) => admin_socket::client_for_process(process.into()),
            Err(error) => {
                tracing::warn!(%error, "connection to the admin socket refused: the kernel does not report its process");
                continue;
            }
        };
        let Ok(slot) = Arc::clone(&slots).try_acquire_owned() else {
            tracing::warn!(who = client.audit_name(), "too many connections to the admin socket");
            continue;
        };
        let stream = SharedStream::new(stream, Arc::default());
        let serving = serve_connection(server.clone(), stream, Bytes::new(), client, AllowedRequests::All);
        connections.spawn(async move {
            serving.await;
            drop(slot);
        });
    }
}

async fn handle_accept_error(error: &io::Error) {
    if is_connection_error(error) {
        tracing::debug!(%error, "connection ended before it was accepted");
    } else {
        tracing::debug!(%error, "cannot accept connections; the node tries again");
        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
    }
}

fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset)
}

/// Serves a connection from the network on the thread for health checks, until it sends any other request.
async fn serve_probes(
    server: Arc<Server>,
    stream: TcpStream,
    client: Client,
    slot: ConnectionSlot,
    connections: TaskTracker,
) {
    let served = direct::serve(&server, stream, Bytes::new(), &client, &slot.activity, AllowedRequests::Probes);
    let ServeOutcome::HandOff(stream, before) = served.await else { return };
    // A health check that needs the library stays on this thread. Any other request moves the connection to the server's runtime.
    if probe_thread::begins_with_probe(&before) {
        let stream = SharedStream::new(stream, slot.activity.clone());
        return Box::pin(serve_connection(server, stream, before, client, AllowedRequests::Probes)).await;
    }
    let stream = match stream.into_std() {
        Ok(stream) => stream,
        Err(error) => return tracing::debug!(%client, %error, "connection ended"),
    };
    let activity = slot.activity.clone();
    let runtime = server.runtime.clone();
    let serving = connections.spawn_on(serve_tcp_connection(server, stream, before, client, slot), &runtime);
    activity.set_task(serving.abort_handle());
}

/// Serves a connection from the network until it ends, and then frees its slot.
async fn serve_tcp_connection(
    server: Arc<Server>,
    stream: std::net::TcpStream,
    before: Bytes,
    client: Client,
    slot: ConnectionSlot,
) {
    // Moves the connection to the runtime of this thread.
    let stream = match TcpStream::from_std(stream) {
        Ok(stream) => stream,
        Err(error) => return tracing::debug!(%client, %error, "connection ended"),
    };
    match direct::serve(&server, stream, before, &client, &slot.activity, AllowedRequests::All).await {
        ServeOutcome::Closed => {}
        ServeOutcome::HandOff(stream, before) => {
            let stream = SharedStream::new(stream, slot.activity.clone());
            // On the heap, so that a connection that only waits for changes stays small.
            Box::pin(serve_connection(server, stream, before, client, AllowedRequests::All)).await;
        }
    }
}

/// The requests that are allowed on a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AllowedRequests {
    All,
    /// Health checks and metrics. After any other request the connection is closed, so that the client connects again and is served by
    /// other threads.
    Probes,
}

/// Serves a connection with the HTTP library until it ends, times out, or the node stops. `before` has the bytes that were already read.
async fn serve_connection<S>(
    server: Arc<Server>,
    stream: SharedStream<S>,
    before: Bytes,
    client: Client,
    allowed_requests: AllowedRequests,
) where
    S: AsyncRead + AsyncWrite + Unpin + ClientSocket + Send + 'static,
{
    let head_timer = RequestHeadTimer::new();
    let send_timer = SendTimer::new();
    let handler = RequestHandler::new(&server, &client, &stream, allowed_requests);
    let head_memory = handler.head_memory.clone();
    let timed = TimedStream::new(before, stream.clone(), head_timer.clone(), head_memory, send_timer.clone());
    let service = service_fn(|request| {
        let handler = &handler;
        // The library may read the body before it polls the future, and those bytes do not belong to the head.
        let answering = head_timer.begin_request();
        async move {
            let _answering = answering;
            Ok::<_, Infallible>(handler.handle(request).await)
        }
    });
    let connection = server.http1.serve_connection(TokioIo::new(timed), service);
    tokio::pin!(connection);
    let (mut head_max, send_max) = head_and_send_timeouts(&server.host().limits);
    let mut timeout_checks = ticker(head_max.min(send_max));
    let mut draining = false;
    let ended = loop {
        tokio::select! {
            ended = connection.as_mut() => break ended,
            _ = timeout_checks.tick() => {
                if head_timer.is_overdue(head_max) {
                    server.refusal_metrics().slow_head.inc();
                    tracing::debug!(%client, "the header of a request was not received in time");
                    return;
                }
                if send_timer.is_overdue(send_max) {
                    server.refusal_metrics().slow_reader.inc();
                    tracing::debug!(%client, "a response was not read in time");
                    return;
                }
                if draining && head_timer.is_idle() {
                    connection.as_mut().graceful_shutdown();
                }
            }
            () = server.stop.cancelled(), if !draining => {
                draining = true;
                // The connection is not closed at once, because that would cut off a client that has just connected or is about to send its
                // next request. Such a request is answered with `Connection: close`. But the node does not wait long for a request that has
                // not begun.
                head_max = head_max.min(SHUTDOWN_HEAD_TIMEOUT);
                timeout_checks = ticker(head_max);
            }
            () = server.force_close.cancelled() => return,
        }
    };
    let is_malformed = ended.as_ref().is_err_and(hyper::Error::is_parse);
    if let Err(error) = ended {
        tracing::debug!(%client, %error, "connection ended");
    }
    server.force_close.run_until_cancelled(handler.finish(is_malformed)).await;
}

/// Returns the time limits for the head of a request, and for reading a response.
fn head_and_send_timeouts(limits: &LiveLimits) -> (Duration, Duration) {
    let limits = limits.current();
    (limits.header_timeout, limits.transfer_timeout)
}

fn ticker(period: Duration) -> Interval {
    let period = period.max(Duration::from_millis(1));
    let mut ticks = tokio::time::interval_at(Instant::now() + period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}
