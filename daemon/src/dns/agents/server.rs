//! Answers the queries of agents, and sends them each change of the answers that they follow.
//!
//! One thread does this for all hosts, so their queries delay neither requests nor heartbeats. Forwarded queries take turns by host.
//! Subscriptions take turns of equal length, and use half of the time at most. So a host with expensive questions delays mainly its own
//! answers.

use super::host_turns::HostTurns;
use super::shared_answers::{Answer, AnswerContent, SharedAnswers};
use crate::acl::AclResolver;
use crate::dns::config::{DnsConfig, DnsOverrides};
use crate::dns::forwarding::links::LinkForwarder;
use crate::dns::forwarding::subscription::{ServerFreshness, put_answer, put_udp_limits, with_frame};
use crate::dns::resolver::{LongAnswers, Protocol, QueryOrigin, Resolved, Resolver, StateUnavailable};
use crate::dns::spawn_runtime_thread;
use crate::link::Links;
use crate::upstream::LinkGrant;
use bytes::Bytes;
use hickory_proto::op::Query;
use konsul_api::time::millis;
use konsul_replication::raft::{Consensus, ReadError, ReadPermit, local_faults};
use konsul_replication::telemetry::chain;
use konsul_replication::watch::LastChangeTracker;
use konsul_state::Index;
use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

/// The name by which operators filter the log. It does not follow the path of this module.
const LOG_TARGET: &str = "konsuld::dns::for_agents";
/// Requests that wait for the thread. Further ones wait for a slot.
const QUEUED_JOBS_MAX: usize = 1_024;
/// The most configurations of hosts for which a resolver is kept.
const RESOLVERS_MAX: usize = 64;
/// A turn ends after the answer with which it reaches this time or this size.
const TIME_SLICE_DURATION: Duration = Duration::from_millis(2);
const TIME_SLICE_BYTES: usize = 64 << 10;
/// Timers are too coarse for a shorter rest between turns. Short rests add up until they exceed this.
const REST_DURATION_MIN: Duration = Duration::from_millis(2);
/// The size of all answers that one host follows. It forwards the queries for further ones.
const SUBSCRIPTION_BYTES_MAX: usize = 8 << 20;
/// Pause after a change, so that a service that changes constantly costs little.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(20);
/// How often a server checks whether it may still answer from its state, and confirms to the host that it has sent all changes.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(10);
/// It is confirmed sooner after the first answers, because the host may have newer ones from forwarded queries.
const FIRST_CONFIRM_DELAY: Duration = Duration::from_millis(250);

/// The DNS interface for agents. Cheap to clone.
#[derive(Clone)]
pub struct DnsForAgents(mpsc::Sender<(RequestingAgent, Job)>);

/// An agent.
pub struct RequestingAgent {
    pub name: String,
    /// The keys that its configuration sets.
    pub overrides: DnsOverrides,
    /// `dns.addresses_max`, if its configuration sets it.
    pub addresses_max: Option<usize>,
}

/// The response to a forwarded query.
pub struct ForwardedResponse {
    pub body: Vec<u8>,
    /// Set if the reply is that of another datacenter, or if the link to it is down.
    pub link_grant: Option<LinkGrant>,
    /// Whether the instances of a prepared query are all being drained.
    pub has_only_drained: bool,
}

enum Job {
    Resolve {
        origin: QueryOrigin,
        query: Bytes,
        protocol: Protocol,
        reply_sender: oneshot::Sender<Result<Option<ForwardedResponse>, StateUnavailable>>,
    },
    Subscribe {
        questions: Vec<Query>,
        frame_sender: FrameSender,
        stop: CancellationToken,
    },
}

/// The overrides of a host, and its `dns.addresses_max`.
type HostSettings = (DnsOverrides, Option<usize>);
type FrameSender = mpsc::Sender<io::Result<Bytes>>;

impl DnsForAgents {
    /// Starts the thread, which serves until `stop` is cancelled. The returned future completes when it no longer uses the state.
    pub fn start(
        config: DnsConfig,
        acl: AclResolver,
        links: Links,
        consensus: Consensus,
        stop: CancellationToken,
    ) -> io::Result<(DnsForAgents, impl Future<Output = ()> + Send)> {
        let (jobs, received) = mpsc::channel(QUEUED_JOBS_MAX);
        let faults = local_faults(&consensus).clone();
        let ended = spawn_runtime_thread("dns-agents", "answer the DNS queries of agents", faults, async move || {
            let worker = Worker {
                config,
                acl,
                links,
                consensus,
                resolvers: RefCell::default(),
                shared_answers: RefCell::default(),
                long_answers: RefCell::default(),
                host_turns: HostTurns::default(),
                time_slice_permits: Semaphore::new(1),
                paused_until: Cell::new(Instant::now()),
            };
            Rc::new(worker).serve(received, stop).await;
        })?;
        Ok((DnsForAgents(jobs), ended))
    }

    /// Returns the response to a forwarded query, or `None` if the message gets no reply.
    pub async fn resolve(
        &self,
        host: RequestingAgent,
        origin: QueryOrigin,
        query: Bytes,
        protocol: Protocol,
    ) -> Result<Option<ForwardedResponse>, StateUnavailable> {
        let (reply_sender, response) = oneshot::channel();
        // If the thread has ended, the job is dropped with its sender.
        drop(self.0.send((host, Job::Resolve { origin, query, protocol, reply_sender })).await);
        response.await.map_err(|_ended| ReadError::Stopping)?
    }

    /// Returns the answers to these questions, and each one again when it changes. They end when `stop` is cancelled, or when this node may
    /// not answer.
    pub async fn subscribe(
        &self,
        host: RequestingAgent,
        questions: Vec<Query>,
        stop: CancellationToken,
    ) -> mpsc::Receiver<io::Result<Bytes>> {
        let (frame_sender, frames) = mpsc::channel(1);
        drop(self.0.send((host, Job::Subscribe { questions, frame_sender, stop })).await);
        frames
    }
}

/// Answers the hosts that have one configuration.
struct HostResolver {
    local: Resolver,
    links: LinkForwarder,
}

struct Worker {
    config: DnsConfig,
    acl: AclResolver,
    links: Links,
    consensus: Consensus,
    resolvers: RefCell<HashMap<HostSettings, Rc<HostResolver>>>,
    shared_answers: RefCell<SharedAnswers>,
    long_answers: RefCell<LongAnswers>,
    host_turns: HostTurns,
    /// Orders the turns of the subscriptions.
    time_slice_permits: Semaphore,
    paused_until: Cell<Instant>,
}

impl Worker {
    async fn serve(self: Rc<Worker>, mut jobs: mpsc::Receiver<(RequestingAgent, Job)>, stop: CancellationToken) {
        let mut tasks = JoinSet::new();
        loop {
            tokio::select! {
                Some((host, job)) = jobs.recv() => drop(tasks.spawn_local(Rc::clone(&self).run_job(host, job))),
                Some(_) = tasks.join_next() => {}
                () = stop.cancelled() => return tasks.shutdown().await,
            }
        }
    }

    async fn run_job(self: Rc<Worker>, host: RequestingAgent, job: Job) {
        let settings = (host.overrides.clone(), host.addresses_max);
        match job {
            Job::Resolve { origin, query, protocol, mut reply_sender } => {
                let resolver = match origin {
                    QueryOrigin::Local => self.resolver(settings),
                    QueryOrigin::Link { .. } => {
                        Rc::new(self.new_resolver(&settings, |config, acl| Resolver::for_link(config, acl, origin)))
                    }
                };
                tokio::select! {
                    biased;
                    // The host has given up.
                    () = reply_sender.closed() => {}
                    reply = self.resolve(&resolver, &host, &query, protocol) => drop(reply_sender.send(reply)),
                }
            }
            Job::Subscribe { questions, frame_sender, stop } => {
                let resolver = self.resolver(settings);
                let subscription =
                    Subscription { worker: &self, resolver: &resolver.local, frame_sender: &frame_sender };
                tokio::select! {
                    () = stop.cancelled() => {}
                    () = frame_sender.closed() => {}
                    error = Box::pin(subscription.stream_answers(questions)) => {
                        let error = chain(&error);
                        tracing::debug!(target: LOG_TARGET, host = host.name, error, "a host no longer receives the answers to its DNS queries");
                    }
                }
            }
        }
    }

    fn resolver(&self, settings: HostSettings) -> Rc<HostResolver> {
        let mut resolvers = self.resolvers.borrow_mut();
        if resolvers.len() > RESOLVERS_MAX {
            resolvers.clear();
        }
        let entry = resolvers.entry(settings);
        let resolver = entry.or_insert_with_key(|settings| Rc::new(self.new_resolver(settings, Resolver::new)));
        Rc::clone(resolver)
    }

    fn new_resolver(
        &self,
        (overrides, addresses_max): &HostSettings,
        local: impl FnOnce(DnsConfig, AclResolver) -> Resolver,
    ) -> HostResolver {
        let config = self.config.with_overrides(overrides, *addresses_max);
        HostResolver { links: LinkForwarder::new(&config, self.links.clone()), local: local(config, self.acl.clone()) }
    }

    /// Answers the query of an agent from the local state, or through a link if it concerns another datacenter.
    async fn resolve(
        &self,
        HostResolver { local: resolver, links }: &HostResolver,
        host: &RequestingAgent,
        query: &[u8],
        protocol: Protocol,
    ) -> Result<Option<ForwardedResponse>, StateUnavailable> {
        let permit = resolver.permit(&self.consensus).await?;
        let resolve = || {
            let view = self.consensus.view(&permit)?;
            resolver.resolve(query, protocol, &host.name, &view, &mut self.long_answers.borrow_mut())
        };
        let Some(resolved) = self.host_turns.run(&host.name, resolve).await? else { return Ok(None) };
        match resolved {
            Resolved::Message { message, all_addresses, state_index, has_only_drained } => {
                let body = with_frame(self.source(resolver, state_index), all_addresses.as_deref(), &message);
                Ok(Some(ForwardedResponse { body, link_grant: None, has_only_drained }))
            }
            Resolved::Deferred(deferred) => {
                let reply =
                    Box::pin(links.complete(&self.consensus, &deferred, query, protocol == Protocol::Tcp)).await;
                let mut source = self.source(resolver, self.consensus.watches().applied_index());
                // The agent may have a newer answer from another server.
                if let Some(age) = reply.cached_age {
                    source.state_index = Index::ZERO;
                    source.has_leader = false;
                    source.since_leader_ms = millis(age);
                }
                let body = with_frame(source, reply.all_addresses.as_ref(), &reply.message);
                Ok(Some(ForwardedResponse { body, link_grant: reply.grant, has_only_drained: false }))
            }
        }
    }

    fn source(&self, resolver: &Resolver, state_index: Index) -> ServerFreshness {
        let contact = self.consensus.leader_contact();
        ServerFreshness {
            state_index,
            has_leader: contact.is_leader_known,
            since_leader_ms: millis(contact.staleness),
            max_stale_ms: resolver.config.max_stale.map(millis),
        }
    }

    /// Runs `work` in its turn, after the subscriptions that already wait. Each turn is followed by a rest as long as its work has taken,
    /// so subscriptions use about half of the time of this thread at most.
    async fn run_throttled<T>(&self, work: impl FnOnce() -> T) -> T {
        let _turn = self.time_slice_permits.acquire().await.expect("the semaphore is never closed");
        let is_rest_due = self.paused_until.get() > Instant::now() + REST_DURATION_MIN;
        if is_rest_due {
            sleep_until(self.paused_until.get()).await;
        } else {
            yield_now().await;
        }
        let begun = Instant::now();
        let result = work();
        let work_time = begun.elapsed();
        let rest_time = work_time;
        // A rest that was too short to take is still owed, so this turn counts from the end of that rest.
        let turn_start = self.paused_until.get().max(begun);
        self.paused_until.set(turn_start + work_time + rest_time);
        result
    }
}

/// The request of a host for the answers to its questions.
struct Subscription<'s> {
    worker: &'s Worker,
    resolver: &'s Resolver,
    frame_sender: &'s FrameSender,
}

/// A question of the host.
struct SubscribedQuestion {
    question: Query,
    last_change: LastChangeTracker,
    delivery: AnswerDelivery,
}

#[derive(Clone, Copy)]
enum AnswerDelivery {
    Unsent,
    /// The host has the answer with all changes up to `read_at_index`. Without a hash, it forwards the queries.
    Sent {
        read_at_index: Index,
        hash: Option<u64>,
        bytes: usize,
    },
    /// The answer is too expensive, so it is not computed again.
    TooExpensive,
}

impl AnswerDelivery {
    /// Decides how an answer is delivered to a host whose other answers have the size `other_bytes`.
    fn of(answer: &Answer, other_bytes: usize) -> AnswerDelivery {
        let read_at_index = answer.read_at_index;
        match &answer.content {
            AnswerContent::Encoded { reply, hash, .. } if other_bytes + reply.len() <= SUBSCRIPTION_BYTES_MAX => {
                AnswerDelivery::Sent { read_at_index, hash: Some(*hash), bytes: reply.len() }
            }
            AnswerContent::NotWatchable => AnswerDelivery::Sent { read_at_index, hash: None, bytes: 0 },
            AnswerContent::Encoded { .. } | AnswerContent::TooLong => AnswerDelivery::TooExpensive,
        }
    }

    /// Returns the hash of the answer that the host has; `None`: it forwards the queries.
    fn hash(self) -> Option<u64> {
        match self {
            AnswerDelivery::Sent { hash, .. } => hash,
            AnswerDelivery::Unsent | AnswerDelivery::TooExpensive => None,
        }
    }

    fn bytes(self) -> usize {
        match self {
            AnswerDelivery::Sent { bytes, .. } => bytes,
            AnswerDelivery::Unsent | AnswerDelivery::TooExpensive => 0,
        }
    }
}

/// One pass over the questions of a host.
struct UpdatePass<'r> {
    permit: ReadPermit,
    /// The answers contain at least the changes up to this index.
    state_index_min: Index,
    questions: &'r mut [SubscribedQuestion],
    /// The number of the next question.
    next_question: usize,
    /// The size of the answers that the host has.
    subscription_bytes: &'r mut usize,
}

impl Subscription<'_> {
    /// Sends the UDP limits, then each answer and its changes, and at intervals a confirmation that the answers are up to date. Returns
    /// when this node may not answer.
    async fn stream_answers(&self, questions: Vec<Query>) -> StateUnavailable {
        let watches = self.worker.consensus.watches();
        let topics: HashSet<_> =
            questions.iter().flat_map(|question| self.resolver.topics_to_watch(question)).collect();
        let mut changes = watches.subscribe(topics.into_iter().collect());
        let mut followed = Vec::with_capacity(questions.len());
        for question in questions {
            let last_change = watches.subscribe(self.resolver.topics_to_watch(&question)).last_change();
            followed.push(SubscribedQuestion { question, last_change, delivery: AnswerDelivery::Unsent });
        }
        let mut frames = Vec::new();
        put_udp_limits(&mut frames, &self.resolver.config);
        self.send(frames).await;
        let mut subscription_bytes = 0;
        let mut confirm_at = None;
        loop {
            // Read first, because the topics show the changes up to this index only.
            let published = watches.applied_index();
            if let Err(error) = self.send_changed_answers(&mut followed, &mut subscription_bytes).await {
                return error;
            }
            let due = confirm_at.get_or_insert_with(|| Instant::now() + FIRST_CONFIRM_DELAY);
            if Instant::now() >= *due {
                *due = Instant::now() + CONFIRM_INTERVAL;
                let mut frames = Vec::new();
                // A number beyond the questions marks the frame as a confirmation.
                put_answer(&mut frames, followed.len(), None, self.source(published), &[]);
                self.send(frames).await;
            }
            tokio::select! {
                () = changes.changed() => sleep(DEBOUNCE_DELAY).await,
                () = sleep_until(*due) => {}
            }
        }
    }

    fn source(&self, state: Index) -> ServerFreshness {
        self.worker.source(self.resolver, state)
    }

    async fn send(&self, frames: Vec<u8>) {
        if !frames.is_empty() {
            // If the host has closed its connection, the subscription is about to be dropped.
            drop(self.frame_sender.send(Ok(Bytes::from(frames))).await);
        }
    }

    /// Sends all answers that have changed.
    async fn send_changed_answers(
        &self,
        questions: &mut [SubscribedQuestion],
        subscription_bytes: &mut usize,
    ) -> Result<(), StateUnavailable> {
        let consensus = &self.worker.consensus;
        let permit = self.resolver.permit(consensus).await?;
        let state_index_min =
            consensus.view(&permit)?.applied_index().map_err(|source| ReadError::StateUnreadable { source })?;
        let mut pass = UpdatePass { permit, state_index_min, questions, next_question: 0, subscription_bytes };
        while pass.questions[pass.next_question..].iter().any(SubscribedQuestion::needs_update) {
            let frames = self.worker.run_throttled(|| self.encode_next_changes(&mut pass)).await?;
            self.send(frames).await;
        }
        Ok(())
    }

    /// Continues the pass for one time slice, and returns the frames of the answers that have changed. A frame without a reply makes the
    /// host forward the queries for that question.
    fn encode_next_changes(&self, pass: &mut UpdatePass<'_>) -> Result<Vec<u8>, ReadError> {
        let begun = Instant::now();
        let view = self.worker.consensus.view(&pass.permit)?;
        let mut shared = self.worker.shared_answers.borrow_mut();
        let mut frames = Vec::new();
        for (number, followed) in pass.questions.iter_mut().enumerate().skip(pass.next_question) {
            if !followed.needs_update() {
                continue;
            }
            pass.next_question = number + 1;
            let answer = shared.answer(self.resolver, &followed.question, &view, pass.state_index_min)?;
            let previous = followed.delivery;
            *pass.subscription_bytes -= previous.bytes();
            followed.delivery = AnswerDelivery::of(&answer, *pass.subscription_bytes);
            *pass.subscription_bytes += followed.delivery.bytes();
            let is_unchanged =
                matches!(previous, AnswerDelivery::Sent { hash, .. } if hash == followed.delivery.hash());
            if !is_unchanged {
                let source = self.source(answer.valid_since_index);
                if let AnswerContent::Encoded { reply, weights, .. } = &answer.content
                    && let AnswerDelivery::Sent { .. } = followed.delivery
                {
                    put_answer(&mut frames, number, Some(reply), source, weights);
                } else {
                    put_answer(&mut frames, number, None, source, &[]);
                }
            }
            if frames.len() >= TIME_SLICE_BYTES || begun.elapsed() >= TIME_SLICE_DURATION {
                break;
            }
        }
        Ok(frames)
    }
}

impl SubscribedQuestion {
    fn needs_update(&self) -> bool {
        match self.delivery {
            AnswerDelivery::Unsent => true,
            AnswerDelivery::Sent { read_at_index, .. } => self.last_change.index() > read_at_index,
            AnswerDelivery::TooExpensive => false,
        }
    }
}
