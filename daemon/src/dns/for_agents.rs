//! Answers the queries of agents, and sends them each change of the answers that they follow.
//!
//! One thread does this for all hosts, so their queries delay neither requests nor heartbeats. Subscriptions take turns of equal length, and
//! use half of its time at most. So a host with expensive questions delays mainly its own answers.

use super::config::{DnsConfig, DnsOverrides};
use super::on_thread;
use super::resolver::{Protocol, Resolver, StateUnavailable};
use super::shared_answers::{Content, SharedAnswers};
use super::subscription::{self, Source, put_answer, put_limits};
use crate::acl::Access;
use crate::raft::{Consensus, ReadError, ReadPermit};
use crate::telemetry::chain;
use crate::watch::LastChange;
use bytes::Bytes;
use hickory_proto::op::Query;
use konsul_api::time::millis;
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

/// Requests that wait for the thread. Further ones wait for a slot.
const JOBS_MAX: usize = 1_024;
/// The most configurations of hosts for which a resolver is kept.
const RESOLVERS_MAX: usize = 64;
/// A turn ends after the answer with which it reaches this time or this size.
const SLICE_DURATION: Duration = Duration::from_millis(2);
const SLICE_BYTES: usize = 64 << 10;
/// The size of all answers that one host follows. It forwards the queries for further ones.
const FOLLOWED_BYTES_MAX: usize = 8 << 20;
/// Pause after a change, so that a service that changes constantly costs little.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(20);
/// How often a server checks whether it may still answer from its state, and confirms to the host that it has sent all changes.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(10);
/// It is confirmed sooner after the first answers, because the host may have newer ones from forwarded queries.
const FIRST_CONFIRM_DELAY: Duration = Duration::from_millis(250);

/// The DNS interface for agents. Cheap to clone.
#[derive(Clone)]
pub struct AgentDns(mpsc::Sender<(RequestingAgent, Job)>);

/// An agent.
pub struct RequestingAgent {
    pub name: String,
    /// The keys that its configuration sets; `None`: its version does not send them, and cannot read the source of an answer.
    pub overrides: Option<DnsOverrides>,
}

enum Job {
    Resolve { query: Bytes, protocol: Protocol, to: oneshot::Sender<Result<Option<Vec<u8>>, StateUnavailable>> },
    Follow { questions: Vec<Query>, to: Frames, stop: CancellationToken },
}

type Frames = mpsc::Sender<io::Result<Bytes>>;

impl AgentDns {
    /// Starts the thread, which serves until `stop` is cancelled. The returned future completes when it no longer uses the state.
    pub fn start(
        config: DnsConfig,
        access: Access,
        consensus: Consensus,
        stop: CancellationToken,
    ) -> io::Result<(AgentDns, impl Future<Output = ()> + Send)> {
        let (jobs, received) = mpsc::channel(JOBS_MAX);
        let ended = on_thread("dns-agents", async move || {
            let worker = Worker {
                config,
                access,
                consensus,
                resolvers: RefCell::default(),
                shared: RefCell::default(),
                turns: Semaphore::new(1),
                paused_until: Cell::new(Instant::now()),
            };
            Rc::new(worker).serve(received, stop).await;
        })?;
        Ok((AgentDns(jobs), ended))
    }

    /// Returns the response to a forwarded query, or `None` if the message gets no reply.
    pub async fn resolve(
        &self,
        host: RequestingAgent,
        query: Bytes,
        protocol: Protocol,
    ) -> Result<Option<Vec<u8>>, StateUnavailable> {
        let (to, response) = oneshot::channel();
        // If the thread has ended, the job is dropped with its sender.
        drop(self.0.send((host, Job::Resolve { query, protocol, to })).await);
        response.await.map_err(|_ended| ReadError::Stopping)?
    }

    /// Returns the answers to these questions, and each one again when it changes. They end when `stop` is cancelled, or when this node may
    /// not answer.
    pub async fn follow(
        &self,
        host: RequestingAgent,
        questions: Vec<Query>,
        stop: CancellationToken,
    ) -> mpsc::Receiver<io::Result<Bytes>> {
        let (to, frames) = mpsc::channel(1);
        drop(self.0.send((host, Job::Follow { questions, to, stop })).await);
        frames
    }
}

struct Worker {
    config: DnsConfig,
    access: Access,
    consensus: Consensus,
    resolvers: RefCell<HashMap<DnsOverrides, Rc<Resolver>>>,
    shared: RefCell<SharedAnswers>,
    /// Orders the turns of the subscriptions.
    turns: Semaphore,
    paused_until: Cell<Instant>,
}

impl Worker {
    async fn serve(self: Rc<Worker>, mut jobs: mpsc::Receiver<(RequestingAgent, Job)>, stop: CancellationToken) {
        let mut tasks = JoinSet::new();
        loop {
            tokio::select! {
                Some((host, job)) = jobs.recv() => drop(tasks.spawn_local(Rc::clone(&self).run(host, job))),
                Some(_) = tasks.join_next() => {}
                () = stop.cancelled() => return tasks.shutdown().await,
            }
        }
    }

    async fn run(self: Rc<Worker>, host: RequestingAgent, job: Job) {
        let resolver = self.resolver(host.overrides.clone().unwrap_or_default());
        match job {
            // The host has given up.
            Job::Resolve { to, .. } if to.is_closed() => {}
            Job::Resolve { query, protocol, to } => {
                drop(to.send(self.resolve(&resolver, &host, &query, protocol).await));
            }
            Job::Follow { questions, to, stop } => {
                let subscription =
                    Subscription { worker: &self, resolver: &resolver, has_sources: host.overrides.is_some(), to: &to };
                tokio::select! {
                    () = stop.cancelled() => {}
                    () = to.closed() => {}
                    error = Box::pin(subscription.follow(questions)) => {
                        let error = chain(&error);
                        tracing::debug!(host = host.name, error, "a host no longer receives the answers to its DNS queries");
                    }
                }
            }
        }
    }

    fn resolver(&self, overrides: DnsOverrides) -> Rc<Resolver> {
        let mut resolvers = self.resolvers.borrow_mut();
        if resolvers.len() > RESOLVERS_MAX {
            resolvers.clear();
        }
        let new = |overrides: &DnsOverrides| {
            Rc::new(Resolver::new(self.config.with_overrides(overrides), self.access.clone()))
        };
        Rc::clone(resolvers.entry(overrides).or_insert_with_key(new))
    }

    async fn resolve(
        &self,
        resolver: &Resolver,
        host: &RequestingAgent,
        query: &[u8],
        protocol: Protocol,
    ) -> Result<Option<Vec<u8>>, StateUnavailable> {
        let permit = resolver.permit(&self.consensus).await?;
        let resolved = resolver.resolve(query, protocol, &host.name, &self.consensus.view(&permit)?)?;
        Ok(resolved.map(|(message, state)| match host.overrides {
            Some(_) => subscription::with_source(self.source(resolver, state), &message),
            None => message,
        }))
    }

    fn source(&self, resolver: &Resolver, state: Index) -> Source {
        let contact = self.consensus.leader_contact();
        Source {
            state,
            has_leader: contact.is_leader_known,
            lag_ms: millis(contact.staleness),
            max_stale_ms: resolver.config.max_stale.map(millis),
        }
    }

    /// Does this work after that of the subscriptions that already wait. The thread rests as long as the work has taken.
    async fn throttled<T>(&self, work: impl FnOnce() -> T) -> T {
        let _turn = self.turns.acquire().await.expect("the semaphore is never closed");
        // Timers are too coarse for shorter rests, so these add up.
        if self.paused_until.get() > Instant::now() + SLICE_DURATION {
            sleep_until(self.paused_until.get()).await;
        } else {
            yield_now().await;
        }
        let begun = Instant::now();
        let result = work();
        self.paused_until.set(self.paused_until.get().max(begun) + begun.elapsed() * 2);
        result
    }
}

/// The request of a host for the answers to its questions.
struct Subscription<'s> {
    worker: &'s Worker,
    resolver: &'s Resolver,
    /// Whether the host can read the sources of answers.
    has_sources: bool,
    to: &'s Frames,
}

/// A question of the host.
struct FollowedQuestion {
    question: Query,
    last_change: LastChange,
    progress: Progress,
}

#[derive(Clone, Copy)]
enum Progress {
    New,
    /// The host has the answer with all changes up to `read_at`. Without a hash, it forwards the queries.
    Sent {
        read_at: Index,
        hash: Option<u64>,
        bytes: usize,
    },
    /// The answer is too expensive, so it is not computed again.
    Dropped,
}

/// One pass over the questions of a host.
struct Round<'r> {
    permit: ReadPermit,
    /// The answers contain at least the changes up to this index.
    not_before: Index,
    followed: &'r mut [FollowedQuestion],
    /// The number of the next question.
    next: usize,
    /// The size of the answers that the host has.
    bytes: &'r mut usize,
}

impl Subscription<'_> {
    /// Sends the answers until this node may not answer.
    async fn follow(&self, questions: Vec<Query>) -> StateUnavailable {
        let watches = self.worker.consensus.watches();
        let topics: HashSet<_> = questions.iter().flat_map(|question| self.resolver.topics(question)).collect();
        let mut changes = watches.subscribe(topics.into_iter().collect());
        let followed = |question| {
            let last_change = watches.subscribe(self.resolver.topics(&question)).last_change();
            FollowedQuestion { question, last_change, progress: Progress::New }
        };
        let mut followed: Vec<FollowedQuestion> = questions.into_iter().map(followed).collect();
        let mut frames = Vec::new();
        put_limits(&mut frames, &self.resolver.config.udp);
        self.send(frames).await;
        let mut bytes = 0;
        let mut confirm_at = None;
        loop {
            // Read first, because the topics show the changes up to this index only.
            let published = watches.applied_index();
            if let Err(error) = self.round(&mut followed, &mut bytes).await {
                return error;
            }
            let due = confirm_at.get_or_insert_with(|| Instant::now() + FIRST_CONFIRM_DELAY);
            if Instant::now() >= *due {
                *due = Instant::now() + CONFIRM_INTERVAL;
                let mut frames = Vec::new();
                if let Some(source) = self.source(published) {
                    put_answer(&mut frames, followed.len(), None, Some(source));
                }
                self.send(frames).await;
            }
            tokio::select! {
                () = changes.changed() => sleep(DEBOUNCE_DELAY).await,
                () = sleep_until(*due) => {}
            }
        }
    }

    fn source(&self, state: Index) -> Option<Source> {
        self.has_sources.then(|| self.worker.source(self.resolver, state))
    }

    async fn send(&self, frames: Vec<u8>) {
        if !frames.is_empty() {
            // If the host has closed its connection, the subscription is about to be dropped.
            drop(self.to.send(Ok(Bytes::from(frames))).await);
        }
    }

    /// Sends all answers that have changed.
    async fn round(&self, followed: &mut [FollowedQuestion], bytes: &mut usize) -> Result<(), StateUnavailable> {
        let consensus = &self.worker.consensus;
        let permit = self.resolver.permit(consensus).await?;
        let not_before =
            consensus.view(&permit)?.applied_index().map_err(|source| ReadError::StateUnreadable { source })?;
        let mut round = Round { permit, not_before, followed, next: 0, bytes };
        while round.followed[round.next..].iter().any(FollowedQuestion::is_due) {
            let frames = self.worker.throttled(|| self.next_slice(&mut round)).await?;
            self.send(frames).await;
        }
        Ok(())
    }

    /// Returns the next answers that have changed.
    fn next_slice(&self, round: &mut Round<'_>) -> Result<Vec<u8>, ReadError> {
        let begun = Instant::now();
        let view = self.worker.consensus.view(&round.permit)?;
        let mut shared = self.worker.shared.borrow_mut();
        let mut frames = Vec::new();
        for (number, followed) in round.followed.iter_mut().enumerate().skip(round.next).filter(|(_, it)| it.is_due()) {
            round.next = number + 1;
            let answer = shared.answer(self.resolver, &followed.question, &view, round.not_before)?;
            let sent = match followed.progress {
                Progress::Sent { hash, bytes, .. } => {
                    *round.bytes -= bytes;
                    Some(hash)
                }
                Progress::New | Progress::Dropped => None,
            };
            let read_at = answer.read_at;
            let (reply, hash) = match &answer.content {
                Content::Encoded { reply, hash } if *round.bytes + reply.len() <= FOLLOWED_BYTES_MAX => {
                    *round.bytes += reply.len();
                    followed.progress = Progress::Sent { read_at, hash: Some(*hash), bytes: reply.len() };
                    (Some(&reply[..]), Some(*hash))
                }
                Content::Unwatched => {
                    followed.progress = Progress::Sent { read_at, hash: None, bytes: 0 };
                    (None, None)
                }
                Content::Encoded { .. } | Content::TooLong => {
                    followed.progress = Progress::Dropped;
                    (None, None)
                }
            };
            if sent != Some(hash) {
                put_answer(&mut frames, number, reply, self.source(answer.state));
            }
            if frames.len() >= SLICE_BYTES || begun.elapsed() >= SLICE_DURATION {
                break;
            }
        }
        Ok(frames)
    }
}

impl FollowedQuestion {
    fn is_due(&self) -> bool {
        match self.progress {
            Progress::New => true,
            Progress::Sent { read_at, .. } => self.last_change.index() > read_at,
            Progress::Dropped => false,
        }
    }
}
