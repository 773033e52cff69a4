//! The DNS interface of an agent. It answers repeated questions itself, from answers that a server keeps up to date, and forwards
//! the others. While no server answers, it returns the last answer.

use crate::dns::config::DnsConfig;
use crate::dns::forwarding::answer_store::{AnswerStore, IDLE_TIMEOUT, UpstreamStatus, may_be_prepared_query};
use crate::dns::forwarding::exchange::{Exchange, result_for_metrics, server_failure, settings_parameters};
use crate::dns::forwarding::query_coalescer::QueryCoalescer;
use crate::dns::forwarding::subscription::{AnswerFrame, read_answer, read_udp_limits, take_frame};
use crate::dns::message::{Request, TransportLimits};
use crate::dns::responder::{Client, QueryAdmission};
use crate::dns::tcp::{self, Connections, QueryHandler};
use crate::dns::zone::Zone;
use crate::dns::{DRAIN_TIMEOUT, Sockets, spawn_runtime_thread, udp};
use crate::metrics::DnsMetrics;
use crate::upstream::{self, Upstream, UpstreamError};
use bytes::BytesMut;
use hickory_proto::op::Query;
use http_body_util::BodyExt as _;
use hyper::http::uri::InvalidUri;
use hyper::{Method, StatusCode};
use konsul_replication::raft::LocalFaults;
use konsul_state::DecodeError;
use std::cell::RefCell;
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

/// The name by which operators filter the log. It does not follow the path of this module.
const LOG_TARGET: &str = "konsuld::dns::forwarder";
/// Queries over UDP that wait for a server at the same time. Further ones get the last answer, or SERVFAIL.
const PENDING_UDP_QUERIES_MAX: usize = 1_024;
/// Time limit for the reply of a server. Stub resolvers give up after five seconds.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a name whose last answer may be outdated. Meanwhile this host may find another server, or find that all have failed.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(4);
/// After this time without a leader this host has tried every server, also if they still accept connections.
const SERVER_SEARCH_DURATION_MAX: Duration = Duration::from_secs(15);
/// How long further questions are collected before all of them are sent to a server again. It doubles each time, because the server has to
/// send all answers again.
const RESUBSCRIBE_DELAY_MIN: Duration = Duration::from_secs(1);
const RESUBSCRIBE_DELAY_MAX: Duration = Duration::from_secs(30);
/// Pause after a server has stopped to send answers.
const RETRY_DELAY_S: Range<f64> = 0.1..1.0;
/// Pause after a server has refused the questions.
const SUBSCRIBE_REFUSED_BACKOFF: Duration = Duration::from_secs(60);

/// The parts of the DNS interface of an agent.
pub struct ForwarderResources {
    pub sockets: Sockets,
    pub config: DnsConfig,
    pub metrics: DnsMetrics,
    pub faults: LocalFaults,
    pub upstream: Upstream,
}

/// Starts the DNS thread, which serves until `stop` is cancelled. The returned future completes when the thread has ended. `runtime`: drives
/// the connections to servers, which other threads use as well.
pub fn start(
    parts: ForwarderResources,
    runtime: Handle,
    stop: CancellationToken,
) -> io::Result<impl Future<Output = ()> + Send> {
    spawn_runtime_thread("dns", "answer DNS queries", parts.faults.clone(), async move || {
        serve(parts, runtime, stop).await
    })
}

async fn serve(parts: ForwarderResources, runtime: Handle, stop: CancellationToken) {
    let ForwarderResources { sockets, config, metrics, faults, upstream } = parts;
    let connections = Connections::new(config.tcp, stop.clone());
    let admission = QueryAdmission::new(&config, metrics, faults);
    let forwarder = Rc::new(Forwarder {
        admission,
        upstream,
        runtime,
        coalescer: QueryCoalescer::default(),
        store: RefCell::new(AnswerStore::new(TransportLimits::udp(&config), config.max_stale)),
        settings_parameters: settings_parameters(&config.overrides, config.records.addresses_max),
        zone: Zone::new(&config.domains, &config.datacenter),
        resubscribe: Notify::new(),
    });
    let mut tasks = JoinSet::new();
    for socket in sockets.udp {
        tasks.spawn_local(serve_udp(socket, Rc::clone(&forwarder), stop.clone()));
    }
    for listener in sockets.tcp {
        tasks.spawn_local(tcp::serve(listener, Rc::clone(&forwarder), Rc::clone(&connections)));
    }
    let following = Rc::clone(&forwarder);
    tasks.spawn_local(async move {
        stop.run_until_cancelled(Box::pin(following.run_subscription())).await;
    });
    while tasks.join_next().await.is_some() {}
    // Replies that take longer are dropped with the thread's tasks.
    drop(timeout(DRAIN_TIMEOUT, connections.until_drained()).await);
}

async fn serve_udp(socket: std::net::UdpSocket, forwarder: Rc<Forwarder>, stop: CancellationToken) {
    let address = socket.local_addr();
    let tasks = TaskTracker::new();
    if let Err(error) = answer_udp_queries(socket, &forwarder, &tasks, &stop).await {
        tracing::error!(target: LOG_TARGET, ?address, %error, "this host no longer serves DNS over UDP; restart it");
    }
    tasks.close();
    drop(timeout(DRAIN_TIMEOUT, tasks.wait()).await);
}

/// Answers the queries of a socket until `stop` is cancelled. Each one waits for a server, so many are answered at the same time.
async fn answer_udp_queries(
    socket: std::net::UdpSocket,
    forwarder: &Rc<Forwarder>,
    tasks: &TaskTracker,
    stop: &CancellationToken,
) -> io::Result<()> {
    socket.set_nonblocking(true)?;
    let is_wildcard = udp::enable_pktinfo(&socket)?;
    let socket = Rc::new(UdpSocket::from_std(socket)?);
    let replies = udp::ReplySender { socket: Rc::clone(&socket), tasks: tasks.clone() };
    let permits = Arc::new(Semaphore::new(PENDING_UDP_QUERIES_MAX));
    let mut query = vec![0; udp::QUERY_BYTES_MAX];
    loop {
        let next = socket.async_io(Interest::READABLE, || udp::receive(&socket, &mut query, is_wildcard));
        let Some(received) = stop.run_until_cancelled(next).await else { return Ok(()) };
        let arrived = match received {
            Ok(Some(arrived)) => arrived,
            Ok(None) => continue,
            Err(error) => {
                tracing::warn!(target: LOG_TARGET, %error, "cannot receive DNS queries");
                sleep(udp::RETRY_DELAY).await;
                continue;
            }
        };
        let query = &query[..arrived.len];
        let mut reply = Vec::new();
        let Some(request) = forwarder.answer_locally(query, Client::Udp(arrived.client), &mut reply) else {
            replies.send(&forwarder.admission, query, &mut reply, arrived).await;
            continue;
        };
        // Not waiting for a slot, because the next queries may need no server.
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
            let mut reply = forwarder.reply_or_fallback(&request, false, None);
            replies.send(&forwarder.admission, query, &mut reply, arrived).await;
            continue;
        };
        let query = query.to_vec();
        let replies = replies.clone();
        let forwarder = Rc::clone(forwarder);
        tasks.spawn_local(async move {
            let mut reply = forwarder.answer_by_forwarding(&request, &query, false).await;
            replies.send(&forwarder.admission, &query, &mut reply, arrived).await;
            drop(permit);
        });
    }
}

struct Forwarder {
    admission: QueryAdmission,
    upstream: Upstream,
    /// Runs the requests to servers.
    runtime: Handle,
    coalescer: QueryCoalescer,
    store: RefCell<AnswerStore>,
    /// The settings of this host, as parameters of requests.
    settings_parameters: String,
    /// The names as far as this host knows them. Its server may have other domains.
    zone: Option<Zone>,
    /// Signals that the answers to more questions should be requested.
    resubscribe: Notify,
}

/// A server does not send answers.
#[derive(Debug, thiserror::Error)]
enum SubscribeError {
    #[error(transparent)]
    InvalidPath(#[from] InvalidUri),
    #[error(transparent)]
    Upstream(#[from] UpstreamError),
    #[error("the server answered {0}")]
    Refused(StatusCode),
    #[error("receive an answer")]
    Receive(#[from] hyper::Error),
    #[error("read an answer")]
    DecodeAnswer(#[from] DecodeError),
}

impl QueryHandler for Forwarder {
    fn admission(&self) -> &QueryAdmission {
        &self.admission
    }

    async fn answer(&self, query: &[u8], reply: &mut Vec<u8>) -> bool {
        let before = reply.len();
        if let Some(request) = self.answer_locally(query, Client::Tcp, reply) {
            reply.extend(self.answer_by_forwarding(&request, query, true).await);
        }
        reply.len() > before
    }
}

impl Forwarder {
    /// Handles a query that needs no server: an invalid or refused one, or one with a usable stored answer. Its reply, if any, is appended
    /// to `out`. Returns the request only if the caller has to forward it.
    fn answer_locally(&self, query: &[u8], client: Client, out: &mut Vec<u8>) -> Option<Request> {
        let request = self.admission.admit(query, client, out)?;
        let upstream_status = self.status_for(&request.question);
        let mut store = self.store.borrow_mut();
        if store.record_query(&request, query, &upstream_status) {
            self.resubscribe.notify_one();
        }
        let Some(reply) = store.reply_without_forwarding(&request, client == Client::Tcp, &upstream_status) else {
            return Some(request);
        };
        self.admission.count_query(&request, result_for_metrics(&reply));
        out.extend(reply);
        None
    }

    /// Returns the reply of a server, or else the last one that this host knows.
    async fn answer_by_forwarding(&self, request: &Request, query: &[u8], is_tcp: bool) -> Vec<u8> {
        let acl_version = self.status_for(&request.question).acl_version;
        let forwarding = self.forward(request, query, is_tcp, acl_version);
        let reply = self.coalescer.reply(query, is_tcp, acl_version, forwarding).await;
        self.reply_or_fallback(request, is_tcp, reply)
    }

    /// Sends a query to a server. Returns its reply, or the stored answer if that is newer; `None`: no usable reply arrives in time.
    async fn forward(&self, request: &Request, query: &[u8], is_tcp: bool, acl_version: u64) -> Option<Vec<u8>> {
        let transport = if is_tcp { "tcp" } else { "udp" };
        let path = format!("/v1/internal/agent/dns?transport={transport}&{}", self.settings_parameters);
        let has_fallback = self.store.borrow().has_fallback(&request.question);
        let is_local = self.zone.as_ref().is_some_and(|zone| zone.is_local(request.question.name()));
        let exchange = Exchange {
            upstream: self.upstream.clone(),
            request: upstream::build_request(Method::POST, &path, query.to_vec()).ok()?,
            may_cross_link: !is_local,
            acl_version,
            time_limit: if has_fallback { FAILOVER_TIMEOUT } else { REPLY_TIMEOUT },
        };
        let Ok(Some(forwarded)) = self.spawn_on_runtime(exchange.run()).await else { return None };
        let upstream_status = self.status_for(&request.question);
        self.store.borrow_mut().newer_of_stored_and_forwarded(request, is_tcp, forwarded, &upstream_status)
    }

    /// Returns this reply of a server, or else the last one that this host knows, or else SERVFAIL.
    fn reply_or_fallback(&self, request: &Request, is_tcp: bool, reply: Option<Vec<u8>>) -> Vec<u8> {
        let reply = reply.unwrap_or_else(|| {
            let upstream_status = self.status_for(&request.question);
            let stored = self.store.borrow_mut().reply_from_stored_answer(request, is_tcp, &upstream_status);
            stored.unwrap_or_else(|| server_failure(request))
        });
        self.admission.count_query(request, result_for_metrics(&reply));
        reply
    }

    /// Lets a server send the answers to repeated questions, and each one again when it changes.
    async fn run_subscription(&self) {
        let mut resubscribe_delay = RESUBSCRIBE_DELAY_MIN;
        loop {
            let (questions, request) = self.store.borrow_mut().subscribe(&self.status_for_anonymous_acl());
            let more_questions = self.wait_for_more_questions(resubscribe_delay);
            if questions.is_empty() {
                more_questions.await;
                continue;
            }
            let receiving = self
                .upstream
                .server_switch_token()
                .run_until_cancelled_owned(self.receive_answers(&questions, request));
            // `None`: this host has switched to another server.
            let ended = tokio::select! {
                ended = receiving => ended,
                () = more_questions => {
                    resubscribe_delay = (resubscribe_delay * 2).min(RESUBSCRIBE_DELAY_MAX);
                    continue;
                }
            };
            self.store.borrow_mut().unsubscribe(&self.status_for_anonymous_acl());
            match ended {
                Some(Err(SubscribeError::Refused(_))) => sleep(SUBSCRIBE_REFUSED_BACKOFF).await,
                ended => {
                    tracing::debug!(
                        target: LOG_TARGET,
                        ?ended,
                        "no server keeps the DNS answers of this host up to date; trying again"
                    );
                    self.wait_before_resubscribe().await;
                }
            }
        }
    }

    /// Waits until the subscription needs other questions, and then collects further ones for `delay`.
    async fn wait_for_more_questions(&self, delay: Duration) {
        // Queries that arrived before the last request may have signalled as well.
        while !self.store.borrow().needs_resubscribe(&self.status_for_anonymous_acl()) {
            // Nothing signals that a question is no longer asked.
            drop(timeout(IDLE_TIMEOUT, self.resubscribe.notified()).await);
        }
        sleep(delay).await;
    }

    /// Waits before the questions are sent again, at least until this host reaches a server. Its heartbeats look for one, and further attempts
    /// would compete with those of all other hosts.
    async fn wait_before_resubscribe(&self) {
        loop {
            sleep(Duration::from_secs_f64(rand::random_range(RETRY_DELAY_S))).await;
            if self.upstream.servers_if_unreachable().is_none() {
                return;
            }
        }
    }

    /// Receives the answers to these questions until the server ends. The first frame has the server's UDP limits. Each further one has an
    /// answer, or, with a number beyond the questions, confirms that all answers are up to date.
    async fn receive_answers(&self, questions: &[Query], request: Vec<u8>) -> Result<(), SubscribeError> {
        let path = format!("/v1/internal/agent/answers?{}", self.settings_parameters);
        let request = upstream::build_request(Method::POST, &path, request)?;
        let upstream = self.upstream.for_blocking_queries();
        let response = self
            .spawn_on_runtime(async move { upstream.send(request).await })
            .await
            .map_err(|_stopped| UpstreamError::LostAfterSend)??;
        if response.status() != StatusCode::OK {
            return Err(SubscribeError::Refused(response.status()));
        }
        let mut body = response.into_body();
        let mut received = BytesMut::new();
        let mut has_limits = false;
        while let Some(part) = body.frame().await {
            if let Some(data) = part?.data_ref() {
                received.extend_from_slice(data);
            }
            while let Some(frame) = take_frame(&mut received)? {
                let mut store = self.store.borrow_mut();
                if !has_limits {
                    has_limits = true;
                    store.set_udp_limits(read_udp_limits(&frame)?);
                    continue;
                }
                let AnswerFrame { question_number, reply, source } = read_answer(&frame)?;
                let upstream_status = self.status_for_anonymous_acl();
                if let Some(question) = questions.get(question_number) {
                    store.store_answer(question, reply, Some(source), &upstream_status);
                } else {
                    store.confirm_up_to_date(source, &upstream_status);
                }
            }
        }
        Ok(())
    }

    /// Returns the current upstream status for a question.
    fn status_for(&self, question: &Query) -> UpstreamStatus {
        let upstream_status = self.status_for_anonymous_acl();
        if may_be_prepared_query(question) {
            UpstreamStatus { acl_version: self.upstream.revocation_index().get(), ..upstream_status }
        } else {
            upstream_status
        }
    }

    /// Returns the current upstream status for questions that only depend on the permissions of clients without a token.
    fn status_for_anonymous_acl(&self) -> UpstreamStatus {
        let upstream = &self.upstream;
        let since_leader_contact = upstream.leader_contact_age();
        let has_searched_long = since_leader_contact.is_some_and(|age| age > SERVER_SEARCH_DURATION_MAX);
        UpstreamStatus {
            now: Instant::now(),
            connectivity: upstream.connectivity(),
            have_all_servers_failed: has_searched_long || upstream.servers_if_unreachable().is_some(),
            since_leader_contact,
            acl_version: upstream.dns_acl_version(),
        }
    }

    /// Carries out a request on the runtime of the connections. An `async fn` would store the large future of the request in the task of
    /// each waiting query.
    fn spawn_on_runtime<T: Send + 'static>(
        &self,
        request: impl Future<Output = T> + Send + 'static,
    ) -> AbortOnDropHandle<T> {
        AbortOnDropHandle::new(self.runtime.spawn(request))
    }
}
