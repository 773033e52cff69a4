//! The DNS interface of a host without a server. It answers repeated questions itself, from answers that a server keeps up to date, and forwards
//! the others. While no server answers, it returns the last reply.

use super::config::DnsConfig;
use super::followed::{read_answer, read_limits, take_frame};
use super::kept_replies::{Asked, KeptReplies, may_use_token};
use super::live_answers::{LiveAnswers, UNUSED_MAX};
use super::message::{self, Request, Transport};
use super::records::Reply;
use super::responder::{Admission, Client};
use super::shared_replies::SharedReplies;
use super::tcp::{self, Answers, Connections};
use super::{DRAIN_MAX, Sockets, on_thread, udp};
use crate::metrics::{DnsMetrics, DnsResult};
use crate::upstream::{self, Upstream, UpstreamError};
use bytes::BytesMut;
use hickory_proto::op::{Query, ResponseCode};
use http_body_util::BodyExt as _;
use hyper::http::uri::InvalidUri;
use hyper::{Method, StatusCode};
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

/// Queries over UDP that wait for a server at the same time. Further ones stay in their socket.
const QUERIES_MAX: usize = 1_024;
/// Time limit for the reply of a server. Stub resolvers give up after five seconds.
const REPLY_MAX: Duration = Duration::from_secs(2);
/// How long further questions are collected before all of them are sent to a server again. It doubles each time, because the server has to
/// compute all answers again.
const GATHER_MIN: Duration = Duration::from_secs(1);
const GATHER_MAX: Duration = Duration::from_secs(30);
/// Pause after a server has stopped to send answers.
const PAUSE_S: Range<f64> = 0.1..1.0;
/// Pause after a server has refused the questions. Programs before 0.3.0 do not know them.
const REFUSED: Duration = Duration::from_secs(60);

/// The parts of the DNS interface of a host without a server.
pub struct ForwarderParts {
    pub sockets: Sockets,
    pub config: DnsConfig,
    pub metrics: DnsMetrics,
    pub upstream: Upstream,
}

/// Starts the DNS thread, which serves until `stop` is cancelled. The returned future completes when the thread has ended. `runtime`: drives
/// the connections to servers, which other threads use as well.
pub fn start(
    parts: ForwarderParts,
    runtime: Handle,
    stop: CancellationToken,
) -> io::Result<impl Future<Output = ()> + Send> {
    on_thread(async move || serve(parts, runtime, stop).await)
}

async fn serve(parts: ForwarderParts, runtime: Handle, stop: CancellationToken) {
    let ForwarderParts { sockets, config, metrics, upstream } = parts;
    let connections = Connections::new(config.tcp, stop.clone());
    let admission = Admission::new(&config.udp.rate, metrics);
    let forwarder = Rc::new(Forwarder {
        admission,
        upstream,
        runtime,
        shared: SharedReplies::default(),
        kept: RefCell::default(),
        live: RefCell::new(LiveAnswers::new()),
        wanted: Notify::new(),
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
        stop.run_until_cancelled(Box::pin(following.follow())).await;
    });
    while tasks.join_next().await.is_some() {}
    // Replies that take longer are dropped with the thread's tasks.
    drop(timeout(DRAIN_MAX, connections.drained()).await);
}

async fn serve_udp(socket: std::net::UdpSocket, forwarder: Rc<Forwarder>, stop: CancellationToken) {
    let address = socket.local_addr();
    let tasks = TaskTracker::new();
    if let Err(error) = forward_all(socket, &forwarder, &tasks, &stop).await {
        tracing::error!(?address, %error, "this host no longer serves DNS over UDP; restart it");
    }
    tasks.close();
    drop(timeout(DRAIN_MAX, tasks.wait()).await);
}

/// Answers the queries of a socket until `stop` is cancelled. Each one waits for a server, so many are answered at the same time.
async fn forward_all(
    socket: std::net::UdpSocket,
    forwarder: &Rc<Forwarder>,
    tasks: &TaskTracker,
    stop: &CancellationToken,
) -> io::Result<()> {
    socket.set_nonblocking(true)?;
    let is_wildcard = udp::tell_destination(&socket)?;
    let socket = Rc::new(UdpSocket::from_std(socket)?);
    let places = Arc::new(Semaphore::new(QUERIES_MAX));
    let mut query = vec![0; udp::QUERY_BYTES_MAX];
    loop {
        let next = async {
            let place = Arc::clone(&places).acquire_owned().await.expect("the semaphore is never closed");
            let received = socket.async_io(Interest::READABLE, || udp::receive(&socket, &mut query, is_wildcard)).await;
            (place, received)
        };
        let Some((place, received)) = stop.run_until_cancelled(next).await else { return Ok(()) };
        let arrived = match received {
            Ok(Some(arrived)) => arrived,
            Ok(None) => continue,
            Err(error) => {
                tracing::warn!(%error, "cannot receive DNS queries");
                sleep(udp::PAUSE).await;
                continue;
            }
        };
        let (query, mut reply) = (&query[..arrived.bytes], Vec::new());
        let Some(request) = forwarder.answer_here(query, Client::Udp(arrived.client), &mut reply) else {
            send(&socket, &reply, &arrived).await;
            continue;
        };
        let (query, socket, forwarder) = (query.to_vec(), Rc::clone(&socket), Rc::clone(forwarder));
        tasks.spawn_local(async move {
            let reply = forwarder.answer_elsewhere(&request, &query, false).await;
            send(&socket, &reply, &arrived).await;
            drop(place);
        });
    }
}

/// Sends a reply, if there is one.
async fn send(socket: &UdpSocket, reply: &[u8], arrived: &udp::Arrived) {
    if !reply.is_empty()
        && let Err(error) = socket.async_io(Interest::WRITABLE, || udp::send(socket, reply, arrived)).await
    {
        // The client repeats its query, or is gone.
        tracing::debug!(%error, client = %arrived.client, "a DNS reply was not sent");
    }
}

struct Forwarder {
    admission: Admission,
    upstream: Upstream,
    /// Runs the requests to servers.
    runtime: Handle,
    shared: SharedReplies,
    kept: RefCell<KeptReplies>,
    live: RefCell<LiveAnswers>,
    /// Signals that the answers to more questions should be requested.
    wanted: Notify,
}

/// A server does not send answers.
#[derive(Debug, thiserror::Error)]
enum FollowError {
    #[error(transparent)]
    Path(#[from] InvalidUri),
    #[error(transparent)]
    Upstream(#[from] UpstreamError),
    #[error("the server answered {0}")]
    Refused(StatusCode),
    #[error("receive an answer")]
    Receive(#[from] hyper::Error),
    #[error("read an answer")]
    Answer(#[from] DecodeError),
}

impl Answers for Forwarder {
    fn metrics(&self) -> &DnsMetrics {
        &self.admission.metrics
    }

    async fn answer(&self, query: &[u8], reply: &mut Vec<u8>) -> bool {
        let before = reply.len();
        if let Some(request) = self.answer_here(query, Client::Tcp, reply) {
            reply.extend(self.answer_elsewhere(&request, query, true).await);
        }
        reply.len() > before
    }
}

impl Forwarder {
    /// Appends the reply to a query if it needs no server. Otherwise returns the request.
    fn answer_here(&self, query: &[u8], client: Client, out: &mut Vec<u8>) -> Option<Request> {
        let request = self.admission.admit(query, client, out)?;
        let Some(reply) = self.current_reply(&request, query, client == Client::Tcp) else { return Some(request) };
        self.admission.count(&request, result(&reply));
        out.extend(reply);
        None
    }

    /// Returns the reply of a server, or else the last one that this host knows.
    async fn answer_elsewhere(&self, request: &Request, query: &[u8], is_tcp: bool) -> Vec<u8> {
        let reply = self.forwarded_reply(request, query, is_tcp).await;
        self.admission.count(request, result(&reply));
        reply
    }

    async fn forwarded_reply(&self, request: &Request, query: &[u8], is_tcp: bool) -> Vec<u8> {
        let asked = Asked::of(request, is_tcp);
        let rights = self.rights(&request.question);
        if self.upstream.is_cut_off()
            && let Some(reply) = self.kept.borrow_mut().find(&asked, query, rights)
        {
            return reply;
        }
        let forward = async {
            let reply = self.on_runtime(forward(self.upstream.clone(), query.to_vec(), is_tcp)).await.ok()??;
            self.live.borrow_mut().replaced(&request.question);
            self.kept.borrow_mut().keep(asked.clone(), &reply, rights);
            Some(reply)
        };
        if let Some(reply) = self.shared.reply(query, is_tcp, rights, forward).await {
            return reply;
        }
        let live = self.live.borrow_mut().reply(request, is_tcp, self.upstream.dns_rights(), true);
        let kept = live.or_else(|| self.kept.borrow_mut().find(&asked, query, self.rights(&request.question)));
        kept.unwrap_or_else(|| {
            let (mut reply, failed) = (Vec::new(), Reply::of_others(ResponseCode::ServFail));
            message::write(&mut reply, request, &failed, &mut [], Transport::Tcp, &mut rand::rng());
            reply
        })
    }

    /// Returns the reply from an answer that a server keeps up to date. Prepared queries may need the rights of a token, so servers run them.
    fn current_reply(&self, request: &Request, query: &[u8], is_tcp: bool) -> Option<Vec<u8>> {
        if may_use_token(&request.question) {
            return None;
        }
        let (mut live, rights) = (self.live.borrow_mut(), self.upstream.dns_rights());
        if live.count(request, query, Instant::now()) || live.has_other_rights(rights) {
            self.wanted.notify_one();
        }
        live.reply(request, is_tcp, rights, self.upstream.is_cut_off())
    }

    /// Lets a server send the answers to repeated questions, and each one again when it changes.
    async fn follow(&self) {
        let mut gather = GATHER_MIN;
        loop {
            let (questions, request) = self.live.borrow_mut().begin(self.upstream.dns_rights(), Instant::now());
            let more = async {
                // Queries that arrived before the last request may have signalled as well.
                while !self.live.borrow().is_outdated(self.upstream.dns_rights(), Instant::now()) {
                    // Nothing signals that a question is no longer asked.
                    drop(timeout(UNUSED_MAX, self.wanted.notified()).await);
                }
                sleep(gather).await;
            };
            if questions.is_empty() {
                more.await;
                continue;
            }
            let receiving = self.upstream.watch(REPLY_MAX, self.receive(&questions, request));
            let ended = tokio::select! {
                ended = receiving => ended,
                () = more => {
                    gather = (gather * 2).min(GATHER_MAX);
                    continue;
                }
            };
            self.live.borrow_mut().end(Instant::now());
            match ended {
                Some(Err(FollowError::Refused(_))) => sleep(REFUSED).await,
                ended => {
                    tracing::debug!(?ended, "no server keeps the DNS answers of this host up to date; trying again");
                    self.pause().await;
                }
            }
        }
    }

    /// Waits before the questions are sent again, at least until this host reaches a server. Its heartbeats look for one, and further attempts
    /// would compete with those of all other hosts.
    async fn pause(&self) {
        loop {
            sleep(Duration::from_secs_f64(rand::random_range(PAUSE_S))).await;
            if self.upstream.unconnected().is_none() {
                return;
            }
        }
    }

    /// Receives the answers to these questions until the server ends.
    async fn receive(&self, questions: &[Query], request: Vec<u8>) -> Result<(), FollowError> {
        let request = upstream::request(Method::POST, "/v1/internal/agent/answers", request)?;
        let upstream = self.upstream.watching();
        let response = self
            .on_runtime(async move { upstream.send(request).await })
            .await
            .map_err(|_stopped| UpstreamError::Lost)??;
        if response.status() != StatusCode::OK {
            return Err(FollowError::Refused(response.status()));
        }
        let (mut body, mut received, mut has_limits) = (response.into_body(), BytesMut::new(), false);
        while let Some(part) = body.frame().await {
            received.extend_from_slice(part?.data_ref().map_or(&[][..], |data| data));
            while let Some(frame) = take_frame(&mut received)? {
                let mut live = self.live.borrow_mut();
                if !std::mem::replace(&mut has_limits, true) {
                    live.limit(read_limits(&frame)?);
                    continue;
                }
                let (number, reply) = read_answer(&frame)?;
                if let Some(question) = questions.get(number) {
                    live.learn(question, reply);
                }
            }
        }
        Ok(())
    }

    /// Returns a number that changes whenever the rights may have changed on which the reply depends.
    fn rights(&self, question: &Query) -> u64 {
        if may_use_token(question) { self.upstream.revoked().get() } else { self.upstream.dns_rights() }
    }

    /// Carries out a request on the runtime of the connections. An `async fn` would store the large future of the request in the task of
    /// each waiting query.
    fn on_runtime<T: Send + 'static>(&self, request: impl Future<Output = T> + Send + 'static) -> AbortOnDropHandle<T> {
        AbortOnDropHandle::new(self.runtime.spawn(request))
    }
}

/// Returns the reply of a server. A query changes nothing, so it is sent again if its connection was lost.
async fn forward(upstream: Upstream, query: Vec<u8>, is_tcp: bool) -> Option<Vec<u8>> {
    let path = if is_tcp { "tcp" } else { "udp" };
    let path = format!("/v1/internal/agent/dns?transport={path}");
    let request = || upstream::request(Method::POST, &path, query.clone()).ok();
    let answered = timeout(REPLY_MAX, async {
        match upstream.ask(request()?).await {
            Err(UpstreamError::Lost) => upstream.ask(request()?).await.ok(),
            answered => answered.ok(),
        }
    });
    let answer = answered.await.ok()??;
    (answer.status() == StatusCode::OK).then(|| answer.into_body().to_vec())
}

/// Returns the result for the metrics.
fn result(reply: &[u8]) -> DnsResult {
    let code = ResponseCode::from_low(reply.get(3).copied().unwrap_or_default());
    let has_answers = reply.get(6..8).is_some_and(|count| count != [0, 0]);
    match code {
        ResponseCode::NoError if has_answers => DnsResult::Answered,
        ResponseCode::NoError => DnsResult::NoData,
        ResponseCode::NXDomain => DnsResult::NoName,
        ResponseCode::ServFail => DnsResult::Failed,
        _ => DnsResult::Refused,
    }
}
