//! Blocking queries: respond when the data has changed, or when the wait of the client ends.
//!
//! A query waits until the index of its topics is greater than `seen`. Waiting is level-triggered: read, sleep, read again. So a lost
//! wake-up delays the response by at most `wait`, and never makes it wrong.
//!
//! Clients that wait with equal queries form a group. A change wakes the task of the group, which reads and encodes the response once and
//! then wakes the clients. So the thread that publishes changes wakes only one task, regardless of the number of waiting clients.
//!
//! The threads for large responses open a large response once per group, and all clients of the group read the same view. Afterwards, the
//! query is throttled for a time proportional to the cost of the response, so that a large tree that changes all the time does not use all
//! the time.
//!
//! This module does not depend on requests or headers.

use crate::http::protocol::error::ApiError;
use crate::http::read::large::{Cost, SharedView};
use crate::http::read::query::{Answer, Question, ReadResult};
use crate::http::read::reader::{Opened, Reader};
use crate::metrics::HttpMetrics;
use crate::raft::{self, Consensus, Consistency, ReadError, ReadPermit};
use crate::watch::{LastChange, Watch};
use konsul_api::sync::lock;
use konsul_api::time::millis;
use konsul_state::Index;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// A random time of up to this fraction of the wait is added, so that waiting clients do not all return at once.
const JITTER_FRACTION: u32 = 16;

/// After a wake-up, the clients of a group must begin to read a large response within this time. Then its view is released.
const PICKED_UP_WITHIN: Duration = Duration::from_secs(1);

/// The number of clients that are answered at the same time after a change. Thousands may wait for the same key, and requests that do not
/// wait would be queued behind all of them.
const ANSWERED_AT_ONCE: usize = 64;

/// A node without a leader for this long ends its blocking queries, because it may miss changes. An election takes less time.
const LEADERLESS_MAX: Duration = Duration::from_secs(10);
/// How often this is checked.
const LOOK: Duration = Duration::from_secs(1);

/// All blocking queries.
pub(crate) struct Blocking {
    looker: Looker,
    metrics: HttpMetrics,
    waiting: AtomicUsize,
    turns: Semaphore,
    groups: Mutex<HashMap<Question, Arc<Group>>>,
    /// Notified while this node has had no leader, or has been outpaced, for too long.
    leaderless: Arc<Notify>,
    /// Owns the tasks of the groups.
    tasks: TaskTracker,
    /// Cancelled when the node stops. Then every query returns the current data.
    stop: CancellationToken,
}

/// Reads the state on behalf of a group. Cheap to clone.
#[derive(Clone)]
struct Looker {
    reader: Reader,
    /// The cost of large responses by query, as long as one is written or the query is throttled.
    costs: Arc<Mutex<Costs>>,
}

type Costs = HashMap<Question, Arc<Cost>>;

/// All clients with equal queries.
struct Group {
    question: Question,
    /// Only changed while the lock of `groups` is held.
    members: AtomicUsize,
    last_change: LastChange,
    latest: LatestResult,
    task: OnceLock<AbortHandle>,
    /// The last response was large, so the next one is not tried on the threads that serve requests.
    is_large: AtomicBool,
    /// The last large response. Locked while one is opened, so that each is opened only once.
    opened: tokio::sync::Mutex<Option<OpenedLast>>,
}

/// The newest result that a group knows.
#[derive(Default)]
struct LatestResult {
    result: Mutex<Option<Seen>>,
    renewed: Notify,
}

/// The result of a read, and the index of the state that was read.
#[derive(Debug, Clone)]
struct Seen {
    at: Index,
    look: ReadResult,
}

/// A large response, as long as a client reads it.
struct OpenedLast {
    at: Index,
    index: Index,
    moment: Weak<SharedView>,
}

/// The slot of one waiting client, until it is dropped.
struct Slot<'b>(&'b Blocking);

/// One client of a group. The group ends when its last member is dropped.
struct Member<'b> {
    slot: Slot<'b>,
    group: Arc<Group>,
}

impl Blocking {
    pub(crate) fn new(reader: Reader, metrics: HttpMetrics, tasks: TaskTracker, stop: CancellationToken) -> Blocking {
        let looker = Looker { reader, costs: Arc::default() };
        let turns = Semaphore::new(ANSWERED_AT_ONCE);
        let leaderless = Arc::<Notify>::default();
        let looking = look_for_leader(looker.consensus().clone(), leaderless.clone());
        tasks.spawn(stop.clone().run_until_cancelled_owned(looking));
        let (waiting, groups) = (AtomicUsize::new(0), Mutex::default());
        Blocking { looker, metrics, waiting, turns, groups, leaderless, tasks, stop }
    }

    /// Returns the error for a client that waits, as soon as this node has had no leader, or has been outpaced, for too long.
    pub(crate) async fn without_leader(&self) -> ApiError {
        self.leaderless.notified().await;
        if raft::is_outpaced(&self.looker.reader.consensus) {
            return ReadError::Outpaced.into();
        }
        ReadError::NoLeader { waited_ms: millis(LEADERLESS_MAX) }.into()
    }

    /// Returns the response as soon as its index is greater than `seen`. After `wait`, returns the current response.
    ///
    /// One permit is enough: every later state of this node was committed after the permit was given, and so while the query was open.
    pub(crate) async fn answer(
        &self,
        question: Question,
        permit: &ReadPermit,
        seen: u64,
        wait: Duration,
    ) -> Result<Opened, ApiError> {
        let over = sleep_until(Instant::now() + wait);
        tokio::pin!(over);
        let member = self.join(question)?;
        if let Some(rested) = self.looker.rest_until(&member.group.question) {
            tokio::select! {
                () = sleep_until(rested) => {}
                () = &mut over => {}
                () = self.stop.cancelled() => {}
            }
        }
        let mut newest = member.first(permit, seen).await?;
        let floor = newest.at;
        loop {
            let renewed = member.group.latest.renewed.notified();
            tokio::pin!(renewed);
            // Registered before the latest result is read, so that a later change is not missed.
            renewed.as_mut().enable();
            if let Some(latest) = member.group.latest.get().filter(|latest| latest.at > newest.at) {
                newest = latest;
            }
            if newest.look.index.get() > seen {
                break;
            }
            tokio::select! {
                () = &mut renewed => self.metrics.watch_wakeups.inc(),
                () = &mut over => break,
                () = self.stop.cancelled() => break,
            };
            if member.group.latest.get().is_none_or(|latest| latest.at < floor) {
                // The task of the group could not read the state. This client reads it itself, and gets the error.
                newest = self.looker.look(&member.group, permit, seen, newest.at).await?;
            }
        }
        match newest.look.answer {
            Some(answer) => {
                // Acquiring only fails if the semaphore is closed, and this one never is.
                let _turn = self.turns.acquire().await;
                Ok(Opened { at: newest.at, index: newest.look.index, answer })
            }
            // The wait is over, so the current data is returned regardless of `seen`.
            None => {
                let Seen { at, look } = self.looker.look(&member.group, permit, 0, newest.at).await?;
                let (index, answer) = look.into_answer();
                Ok(Opened { at, index, answer })
            }
        }
    }

    /// Returns when the index of access control is greater than `seen`, or after `wait`. These clients form no groups, because their
    /// responses may contain secrets.
    pub(crate) async fn acl_change(&self, permit: &ReadPermit, seen: u64, wait: Duration) -> Result<(), ApiError> {
        let over = Instant::now() + wait;
        let _slot = self.admit()?;
        let consensus = self.looker.consensus();
        let mut changes = consensus.watches().subscribe_cluster();
        while consensus.view(permit)?.acl_index()?.get() <= seen {
            tokio::select! {
                Ok(()) = changes.changed() => self.metrics.watch_wakeups.inc(),
                () = sleep_until(over) => break,
                () = self.stop.cancelled() => break,
            };
        }
        Ok(())
    }

    /// Counts one more waiting client, or refuses it if all clients together have reached the limit.
    fn admit(&self) -> Result<Slot<'_>, ApiError> {
        let waiting = self.waiting.fetch_add(1, Ordering::Relaxed);
        let max = self.looker.reader.limits.now().watches_max;
        if waiting >= max {
            self.waiting.fetch_sub(1, Ordering::Relaxed);
            return Err(ApiError::Waiters { waiting, max });
        }
        self.metrics.blocking_queries.inc();
        Ok(Slot(self))
    }

    fn join(&self, question: Question) -> Result<Member<'_>, ApiError> {
        let slot = self.admit()?;
        Ok(Member { slot, group: self.group(question) })
    }

    fn group(&self, question: Question) -> Arc<Group> {
        let mut groups = lock(&self.groups);
        if let Some(group) = groups.get(&question) {
            group.members.fetch_add(1, Ordering::Relaxed);
            return group.clone();
        }
        let watch = self.looker.consensus().watches().subscribe(question.query.topics());
        let group = Arc::new(Group {
            question: question.clone(),
            members: AtomicUsize::new(1),
            last_change: watch.last_change(),
            latest: LatestResult::default(),
            task: OnceLock::new(),
            is_large: AtomicBool::new(false),
            opened: tokio::sync::Mutex::default(),
        });
        let task = self.tasks.spawn(group.clone().renew(watch, self.looker.clone())).abort_handle();
        group.task.get_or_init(|| task);
        groups.insert(question, group.clone());
        group
    }
}

impl Looker {
    fn consensus(&self) -> &Consensus {
        &self.reader.consensus
    }

    /// Reads the state; small responses are encoded at once. A large response that another client has opened is reused if it shows the
    /// state at `since` or later.
    async fn look(&self, group: &Group, permit: &ReadPermit, seen: u64, since: Index) -> Result<Seen, ApiError> {
        if !group.is_large.load(Ordering::Relaxed) {
            let view = self.consensus().view(permit)?;
            let at = view.applied()?;
            let guard = group.question.guard(&view)?;
            if let Some(look) = group.question.look(&view, &guard, seen, &self.reader.limits)? {
                return Ok(Seen { at, look });
            }
        }
        // On the heap, so that the future of a small response stays small.
        let Opened { at, index, answer } = Box::pin(self.open(group, since)).await?;
        Ok(Seen { at, look: ReadResult { index, answer: (index.get() > seen).then_some(answer) } })
    }

    /// Returns a large response for the state at `since` or later: the last one of the group, or a new one.
    async fn open(&self, group: &Group, since: Index) -> Result<Opened, ApiError> {
        let mut last = group.opened.lock().await;
        if let Some(OpenedLast { at, index, moment }) = last.as_ref()
            && group.is_good(*at, since)
            && let Some(moment) = moment.upgrade()
        {
            return Ok(Opened { at: *at, index: *index, answer: Answer::Large(moment) });
        }
        // Each member has a permit, and the current state of this node is newer than all of them.
        let permit = self.consensus().permit(Consistency::Stale).await?;
        let opened = self.reader.open(group.question.clone(), permit, self.cost(&group.question)).await?;
        let Answer::Large(moment) = &opened.answer else {
            group.is_large.store(false, Ordering::Relaxed);
            return Ok(opened);
        };
        group.is_large.store(true, Ordering::Relaxed);
        *last = Some(OpenedLast { at: opened.at, index: opened.index, moment: Arc::downgrade(moment) });
        Ok(opened)
    }

    /// Returns the total cost of responses to this query.
    fn cost(&self, question: &Question) -> Arc<Cost> {
        let mut costs = lock(&self.costs);
        // Keeps the cost of queries that rest, and of those whose response is still being written.
        costs.retain(|_, cost| Arc::strong_count(cost) > 1 || cost.rest_until() > std::time::Instant::now());
        costs.entry(question.clone()).or_default().clone()
    }

    /// Returns the time until which a query is throttled, if its last response was expensive.
    fn rest_until(&self, question: &Question) -> Option<Instant> {
        let rested = Instant::from_std(lock(&self.costs).get(question)?.rest_until());
        (rested > Instant::now()).then_some(rested)
    }
}

impl Group {
    /// The task of the group: reads the state once after each change, and wakes the clients. It is aborted with the last member.
    async fn renew(self: Arc<Group>, mut watch: Watch, looker: Looker) {
        loop {
            watch.changed().await;
            let changed = self.last_change.at();
            // When a client loses permissions, every group is woken. Most responses are unchanged then, and need not be encoded.
            let before = self.latest.get().map_or(0, |latest| latest.look.index.get());
            // Each member has a permit, and the current state of this node is newer than all of them.
            let looked = match looker.consensus().permit(Consistency::Stale).await {
                Ok(permit) => looker.look(&self, &permit, before, changed).await,
                Err(error) => Err(error.into()),
            };
            // If the read fails, each member reads for itself and returns its own error.
            let mut looked = looked.ok();
            let large = looked.as_mut().and_then(|looked| looked.look.answer.take_if(|answer| answer.is_large()));
            self.latest.replace(looked);
            if large.is_some() {
                sleep(PICKED_UP_WITHIN).await;
                drop(large);
            }
            if let Some(rested) = looker.rest_until(&self.question) {
                sleep_until(rested).await;
            }
        }
    }

    /// Returns whether the data that was read at `read_at` is unchanged at `since`, an index that was published before this call.
    fn is_good(&self, read_at: Index, since: Index) -> bool {
        read_at >= since || self.last_change.at() <= read_at
    }
}

impl LatestResult {
    fn get(&self) -> Option<Seen> {
        lock(&self.result).clone()
    }

    /// Stores the result of the group's task; `None`: the read has failed.
    fn replace(&self, looked: Option<Seen>) {
        self.update(|latest| *latest = looked);
    }

    /// Shares a result that is not new to its client, so that other clients need not read the state again. An encoded response is not
    /// shared: most groups have one client, and would keep the response in memory for nothing.
    fn offer(&self, looked: &Seen) {
        if looked.look.answer.is_some() {
            return;
        }
        self.update(|latest| match latest.as_mut() {
            Some(latest) if latest.at >= looked.at => {}
            // The same index means the same response, which may already be encoded here.
            Some(latest) if latest.look.index == looked.look.index => latest.at = looked.at,
            Some(_) | None => *latest = Some(looked.clone()),
        });
    }

    /// Wakes the clients unless the index stays the same. A client that joins may read a change before the task of the group does.
    fn update(&self, change: impl FnOnce(&mut Option<Seen>)) {
        let index = |result: &Option<Seen>| result.as_ref().map(|seen| seen.look.index);
        let mut latest = lock(&self.result);
        let before = index(&latest);
        change(&mut latest);
        let is_unchanged = before.is_some() && before == index(&latest);
        drop(latest);
        if !is_unchanged {
            self.renewed.notify_waiters();
        }
    }
}

impl Member<'_> {
    /// Returns the result of the first read, for a state that the permit allows. A result of another client is reused if it is recent
    /// enough.
    async fn first(&self, permit: &ReadPermit, seen: u64) -> Result<Seen, ApiError> {
        let looker = &self.slot.0.looker;
        // The permit covers at least this index.
        let since = looker.consensus().watches().applied();
        if let Some(latest) = self.group.latest.get().filter(|latest| self.group.is_good(latest.at, since)) {
            return Ok(Seen { at: latest.at.max(since), ..latest });
        }
        let looked = looker.look(&self.group, permit, seen, since).await?;
        self.group.latest.offer(&looked);
        Ok(looked)
    }
}

impl Drop for Member<'_> {
    fn drop(&mut self) {
        let mut groups = lock(&self.slot.0.groups);
        if self.group.members.fetch_sub(1, Ordering::Relaxed) == 1 {
            groups.remove(&self.group.question);
            if let Some(task) = self.group.task.get() {
                task.abort();
            }
        }
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
        self.0.metrics.blocking_queries.dec();
    }
}

async fn look_for_leader(consensus: Consensus, leaderless: Arc<Notify>) {
    let mut last_known = Instant::now();
    loop {
        sleep(LOOK).await;
        if consensus.contact().known_leader && !raft::is_outpaced(&consensus) {
            last_known = Instant::now();
        } else if last_known.elapsed() >= LEADERLESS_MAX {
            leaderless.notify_waiters();
        }
    }
}

/// Returns the wait of a client plus a random time of up to a sixteenth of it. Consul adds the same, and clients choose their timeouts
/// accordingly.
pub(crate) fn with_jitter(wait: Duration) -> Duration {
    let most = wait / JITTER_FRACTION;
    if most.is_zero() { wait } else { wait + rand::random_range(Duration::ZERO..=most) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    #[test]
    fn a_change_wakes_the_group_although_a_joining_client_reads_it_first() {
        let seen = |at, index| Seen { at: Index::new(at), look: ReadResult { index: Index::new(index), answer: None } };
        let latest = LatestResult::default();
        latest.offer(&seen(5, 5));
        for (at, index, wakes) in [(6, 5, false), (7, 7, true)] {
            let waiting = latest.renewed.notified();
            latest.offer(&seen(at, index));
            latest.replace(Some(seen(at, index)));
            assert_eq!(waiting.now_or_never().is_some(), wakes);
        }
    }

    #[test]
    fn the_jitter_is_at_most_a_sixteenth() {
        for wait in [Duration::ZERO, Duration::from_nanos(3), Duration::from_secs(300)] {
            for _ in 0..100 {
                assert!((wait..=wait + wait / 16).contains(&with_jitter(wait)));
            }
        }
    }
}
