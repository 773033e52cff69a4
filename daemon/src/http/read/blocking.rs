//! Blocking queries: respond when the data has changed, or when the wait of the client ends.
//!
//! A query waits until the index of its topics is greater than `seen`. Waiting is level-triggered: read, sleep, read again. So a lost
//! wake-up delays the response by at most `wait`, and never makes it wrong.
//!
//! Clients that wait with equal queries and equal permissions form a group. A change wakes the task of the group, which reads and encodes the response once and
//! then wakes the clients. So the thread that publishes changes wakes only one task, regardless of the number of waiting clients.
//!
//! The threads for large responses open a large response once per group, and all clients of the group read the same view. Afterwards, the
//! query is throttled for a time proportional to the cost of the response, so that a large tree that changes all the time does not use all
//! the time.
//!
//! This module does not depend on requests or headers.

use crate::http::protocol::error::ApiError;
use crate::http::read::large::{QueryThrottle, SharedListView};
use crate::http::read::query::{QueryResponse, QueryWithCaller, ReadResult};
use crate::http::read::reader::{FinishedRead, LargeQueryReader};
use crate::metrics::HttpMetrics;
use konsul_api::sync::lock;
use konsul_api::time::millis;
use konsul_replication::raft::{self, Consensus, Consistency, ReadError, ReadPermit};
use konsul_replication::tasks::TaskTracker;
use konsul_replication::watch::{LastChangeTracker, Topic, Watch};
use konsul_state::{Index, WatchKind};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

/// A random time of up to this fraction of the wait is added, so that waiting clients do not all return at once.
const JITTER_DIVISOR: u32 = 16;

/// After a wake-up, the clients of a group must begin to read a large response within this time. Then its view is released.
const LARGE_READ_START_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of clients that are answered at the same time after a change. Thousands may wait for the same key, and requests that do not
/// wait would be queued behind all of them.
const CONCURRENT_RESPONSES_MAX: usize = 64;

/// The large responses that are read at the same time. One change ends the queries of all groups, and if all were begun together, the memory
/// would be full before the first response is sent.
const LARGE_READS_MAX: usize = 8;
/// How long such a read waits for earlier responses to leave the memory. Their clients may have stalled.
const MEMORY_WAIT_MAX: Duration = Duration::from_secs(10);
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A node without a leader for this long ends its blocking queries, because it may miss changes. An election takes less time.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(10);
/// How often this is checked.
const LEADER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// All blocking queries.
pub(crate) struct BlockingQueries {
    reader: GroupReader,
    metrics: HttpMetrics,
    waiting_clients: AtomicUsize,
    response_permits: Semaphore,
    groups: Mutex<HashMap<QueryWithCaller, Arc<EqualQueryGroup>>>,
    /// Notified while this node has had no leader, or has been outpaced, for too long.
    leaderless_signal: Arc<Notify>,
    /// Owns the tasks of the groups.
    tasks: TaskTracker,
    /// Cancelled when the node stops. Then every query returns the current data.
    stop: CancellationToken,
}

/// Reads the state on behalf of a group. Cheap to clone.
#[derive(Clone)]
struct GroupReader {
    reader: LargeQueryReader,
    /// The cost of large responses by query, as long as one is written or the query is throttled.
    throttles: Arc<Mutex<ThrottleByQuery>>,
    large_read_slots: Arc<Semaphore>,
}

type ThrottleByQuery = HashMap<QueryWithCaller, Arc<QueryThrottle>>;

/// All clients with equal queries.
struct EqualQueryGroup {
    query: QueryWithCaller,
    /// Only changed while the lock of `groups` is held.
    client_count: AtomicUsize,
    last_change: LastChangeTracker,
    latest_result: LatestResult,
    refresh_task: OnceLock<AbortHandle>,
    /// The last response was large, so the next one is not tried on the threads that serve requests.
    was_response_large: AtomicBool,
    /// The last large response. Locked while one is opened, so that each is opened only once.
    last_large_response: tokio::sync::Mutex<Option<LastLargeResponse>>,
}

/// The newest result that a group knows.
#[derive(Default)]
struct LatestResult {
    result: Mutex<Option<IndexedResult>>,
    updated: Notify,
}

/// The result of a read, and the index of the state that was read.
#[derive(Debug, Clone)]
struct IndexedResult {
    state_index: Index,
    result: ReadResult,
}

/// A large response, as long as a client reads it.
struct LastLargeResponse {
    state_index: Index,
    index: Index,
    view: Weak<SharedListView>,
}

/// The slot of one waiting client, until it is dropped.
struct BlockingQuerySlot<'b>(&'b BlockingQueries);

/// One client of a group. The group ends when its last member is dropped.
struct GroupClient<'b> {
    slot: BlockingQuerySlot<'b>,
    group: Arc<EqualQueryGroup>,
}

impl BlockingQueries {
    pub(crate) fn new(
        reader: LargeQueryReader,
        metrics: HttpMetrics,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> BlockingQueries {
        let group_reader = GroupReader {
            reader,
            throttles: Arc::default(),
            large_read_slots: Arc::new(Semaphore::new(LARGE_READS_MAX)),
        };
        let response_permits = Semaphore::new(CONCURRENT_RESPONSES_MAX);
        let leaderless_signal = Arc::<Notify>::default();
        let monitoring = monitor_leader(group_reader.consensus().clone(), leaderless_signal.clone());
        tasks.spawn(stop.clone().run_until_cancelled_owned(monitoring));
        let waiting_clients = AtomicUsize::new(0);
        let groups = Mutex::default();
        BlockingQueries {
            reader: group_reader,
            metrics,
            waiting_clients,
            response_permits,
            groups,
            leaderless_signal,
            tasks,
            stop,
        }
    }

    /// Returns the error for a client that waits, as soon as this node has had no leader, or has been outpaced, for too long.
    pub(crate) async fn until_leaderless(&self) -> ApiError {
        self.leaderless_signal.notified().await;
        if raft::is_outpaced(&self.reader.reader.consensus) {
            return ReadError::Outpaced.into();
        }
        ReadError::NoLeader { waited_ms: millis(LEADERLESS_TIMEOUT) }.into()
    }

    /// Returns the response as soon as its index is greater than `seen`. After `wait`, returns the current response.
    ///
    /// If possible, the client waits in the group of all tokens with equal permissions. It continues in a group for its own token when its
    /// permissions change, or when the shared query is refused.
    ///
    /// One permit is enough: every later state of this node was committed after the permit was given, and so while the query was open.
    pub(crate) async fn wait_for_change(
        &self,
        query: QueryWithCaller,
        permit: &ReadPermit,
        seen: u64,
        wait: Duration,
    ) -> Result<FinishedRead, ApiError> {
        let end = Instant::now() + wait;
        let consensus = self.reader.consensus();
        // This subscription detects a loss of permissions, which wakes every topic. No write of a key wakes it, because no key is empty.
        let mut revocations = consensus.watches().subscribe(vec![Topic::key(WatchKind::Kv, b"")]);
        if let Some(shared) = self.query_for_equal_tokens(&query, permit)? {
            let has_same_permissions =
                || matches!(self.query_for_equal_tokens(&query, permit), Ok(Some(present)) if present == shared);
            let until_permissions_change = async {
                while has_same_permissions() {
                    revocations.changed().await;
                }
            };
            tokio::select! {
                biased;
                read = Box::pin(self.wait_in_group(shared.clone(), permit, seen, end)) => {
                    let applies_to_client = match &read {
                        Ok(_) => has_same_permissions(),
                        // A refusal has to name the client's own token.
                        Err(error) => !error.is_forbidden(),
                    };
                    if applies_to_client {
                        return read;
                    }
                }
                () = until_permissions_change => {}
            }
        }
        drop(revocations);
        self.wait_in_group(query, permit, seen, end).await
    }

    /// Returns the query that the client shares with all tokens that have its present permissions, if it can share one.
    fn query_for_equal_tokens(
        &self,
        query: &QueryWithCaller,
        permit: &ReadPermit,
    ) -> Result<Option<QueryWithCaller>, ApiError> {
        Ok(query.for_equal_tokens(&self.reader.consensus().view(permit)?)?)
    }

    /// Joins the clients with an equal query, and follows the results that the task of their group reads. Returns the response when its
    /// index is greater than `seen`, at `end`, or when this node stops.
    async fn wait_in_group(
        &self,
        query: QueryWithCaller,
        permit: &ReadPermit,
        seen: u64,
        end: Instant,
    ) -> Result<FinishedRead, ApiError> {
        let wait_end = sleep_until(end);
        tokio::pin!(wait_end);
        let client = self.admit_to_group(query)?;
        if let Some(throttle_end) = self.reader.throttled_until(&client.group.query) {
            tokio::select! {
                () = sleep_until(throttle_end) => {}
                () = &mut wait_end => {}
                () = self.stop.cancelled() => {}
            }
        }
        let mut newest = client.first_read(permit, seen).await?;
        let first_state_index = newest.state_index;
        loop {
            let updated_signal = client.group.latest_result.updated.notified();
            tokio::pin!(updated_signal);
            // Registered before the latest result is read, so that a later change is not missed.
            updated_signal.as_mut().enable();
            if let Some(latest) = client.group.latest_result.get()
                && latest.state_index > newest.state_index
            {
                newest = latest;
            }
            if newest.result.index.get() > seen {
                break;
            }
            tokio::select! {
                () = &mut updated_signal => self.metrics.watch_wakeups.inc(),
                () = &mut wait_end => break,
                () = self.stop.cancelled() => break,
            };
            let lacks_usable_result =
                client.group.latest_result.get().is_none_or(|latest| latest.state_index < first_state_index);
            if lacks_usable_result {
                // The task of the group could not read the state. This client reads it itself, and gets the error.
                newest = self.reader.read(&client.group, permit, seen, newest.state_index).await?;
            }
        }
        self.finish_read(&client.group, permit, newest).await
    }

    /// Returns the response at the end of a client's wait. `newest`: the last result that the client has got.
    async fn finish_read(
        &self,
        group: &EqualQueryGroup,
        permit: &ReadPermit,
        newest: IndexedResult,
    ) -> Result<FinishedRead, ApiError> {
        if let Some(response) = newest.result.response {
            // Acquiring only fails if the semaphore is closed, and this one never is.
            let _turn = self.response_permits.acquire().await;
            return Ok(FinishedRead { state_index: newest.state_index, index: newest.result.index, response });
        }
        // The wait is over, so the current data is returned regardless of the index that the client has seen.
        let IndexedResult { state_index, result } = self.reader.read(group, permit, 0, newest.state_index).await?;
        let (index, response) = result.into_response();
        Ok(FinishedRead { state_index, index, response })
    }

    /// Returns when the index of access control is greater than `seen`, or after `wait`. These clients form no groups, because their
    /// responses may contain secrets.
    pub(crate) async fn wait_for_acl_change(
        &self,
        permit: &ReadPermit,
        seen: u64,
        wait: Duration,
    ) -> Result<(), ApiError> {
        let end = Instant::now() + wait;
        let _slot = self.acquire_slot()?;
        let consensus = self.reader.consensus();
        let mut changes = consensus.watches().subscribe_cluster();
        while consensus.view(permit)?.acl_index()?.get() <= seen {
            tokio::select! {
                Ok(()) = changes.changed() => self.metrics.watch_wakeups.inc(),
                () = sleep_until(end) => break,
                () = self.stop.cancelled() => break,
            };
        }
        Ok(())
    }

    /// Counts one more waiting client, or refuses it if all clients together have reached the limit.
    fn acquire_slot(&self) -> Result<BlockingQuerySlot<'_>, ApiError> {
        let waiting = self.waiting_clients.fetch_add(1, Ordering::Relaxed);
        let max = self.reader.reader.limits.current().watches_max;
        if waiting >= max {
            self.waiting_clients.fetch_sub(1, Ordering::Relaxed);
            self.reader.reader.limits.count_refused_blocking_query();
            return Err(ApiError::TooManyBlockingQueries { waiting, max });
        }
        self.metrics.blocking_queries.inc();
        Ok(BlockingQuerySlot(self))
    }

    fn admit_to_group(&self, query: QueryWithCaller) -> Result<GroupClient<'_>, ApiError> {
        let slot = self.acquire_slot()?;
        Ok(GroupClient { slot, group: self.join_or_start_group(query) })
    }

    fn join_or_start_group(&self, query: QueryWithCaller) -> Arc<EqualQueryGroup> {
        let mut groups = lock(&self.groups);
        if let Some(group) = groups.get(&query) {
            group.client_count.fetch_add(1, Ordering::Relaxed);
            return group.clone();
        }
        let watch = self.reader.consensus().watches().subscribe(query.query.topics());
        let group = Arc::new(EqualQueryGroup {
            query: query.clone(),
            client_count: AtomicUsize::new(1),
            last_change: watch.last_change(),
            latest_result: LatestResult::default(),
            refresh_task: OnceLock::new(),
            was_response_large: AtomicBool::new(false),
            last_large_response: tokio::sync::Mutex::default(),
        });
        let task = self.tasks.spawn(group.clone().reread_on_changes(watch, self.reader.clone())).abort_handle();
        group.refresh_task.get_or_init(|| task);
        groups.insert(query, group.clone());
        group
    }
}

impl GroupReader {
    fn consensus(&self) -> &Consensus {
        &self.reader.consensus
    }

    /// Reads the state. A small response is encoded at once. A large response that another client has opened is reused if it shows the
    /// state at `since` or later. The result has a response only if its index is greater than `seen`.
    async fn read(
        &self,
        group: &EqualQueryGroup,
        permit: &ReadPermit,
        seen: u64,
        since: Index,
    ) -> Result<IndexedResult, ApiError> {
        if !group.was_response_large.load(Ordering::Relaxed) {
            let view = self.consensus().view(permit)?;
            let state_index = view.applied_index()?;
            let guard = group.query.acl_guard(&view)?;
            if let Some(result) = group.query.read_inline(&view, &guard, seen, &self.reader.limits)? {
                return Ok(IndexedResult { state_index, result });
            }
        }
        // On the heap, so that the future of a small response stays small.
        let FinishedRead { state_index, index, response } = Box::pin(self.open_large_response(group, since)).await?;
        let response = if index.get() > seen { Some(response) } else { None };
        Ok(IndexedResult { state_index, result: ReadResult { index, response } })
    }

    /// Returns a large response for the state at `since` or later: the last one of the group, or a new one.
    async fn open_large_response(&self, group: &EqualQueryGroup, since: Index) -> Result<FinishedRead, ApiError> {
        let mut last = group.last_large_response.lock().await;
        if let Some(LastLargeResponse { state_index, index, view }) = last.as_ref()
            && group.is_unchanged_between(*state_index, since)
            && let Some(view) = view.upgrade()
        {
            return Ok(FinishedRead { state_index: *state_index, index: *index, response: QueryResponse::Large(view) });
        }
        let _slot = self.wait_for_large_read_slot().await;
        // Each member has a permit, and the current state of this node is newer than all of them.
        let permit = self.consensus().permit(Consistency::Stale).await?;
        let opened = self.reader.read_in_steps(group.query.clone(), permit, self.throttle_for(&group.query)).await?;
        let QueryResponse::Large(view) = &opened.response else {
            group.was_response_large.store(false, Ordering::Relaxed);
            return Ok(opened);
        };
        group.was_response_large.store(true, Ordering::Relaxed);
        *last = Some(LastLargeResponse {
            state_index: opened.state_index,
            index: opened.index,
            view: Arc::downgrade(view),
        });
        Ok(opened)
    }

    async fn wait_for_large_read_slot(&self) -> Option<SemaphorePermit<'_>> {
        let end = Instant::now() + MEMORY_WAIT_MAX;
        let slot = self.large_read_slots.acquire().await.ok();
        let limits = &self.reader.limits;
        while limits.reserved_bytes() > limits.memory_bytes_max() / 3 * 2 && Instant::now() < end {
            sleep(MEMORY_POLL_INTERVAL).await;
        }
        slot
    }

    /// Returns the throttle that adds up the cost of the responses to this query.
    fn throttle_for(&self, query: &QueryWithCaller) -> Arc<QueryThrottle> {
        let mut throttles = lock(&self.throttles);
        // Keeps the throttles that still delay their query, and those whose response is still being written.
        throttles.retain(|_, throttle| {
            Arc::strong_count(throttle) > 1 || throttle.throttled_until() > std::time::Instant::now()
        });
        throttles.entry(query.clone()).or_default().clone()
    }

    /// Returns the time until which a query is throttled, if its last response was expensive.
    fn throttled_until(&self, query: &QueryWithCaller) -> Option<Instant> {
        let end = Instant::from_std(lock(&self.throttles).get(query)?.throttled_until());
        (end > Instant::now()).then_some(end)
    }
}

impl EqualQueryGroup {
    /// The task of the group: reads the state once after each change, and wakes the clients. It is aborted with the last member.
    async fn reread_on_changes(self: Arc<EqualQueryGroup>, mut watch: Watch, group_reader: GroupReader) {
        loop {
            watch.changed().await;
            let changed_at = self.last_change.index();
            // When a client loses permissions, every group is woken. Most responses are unchanged then, and need not be encoded.
            let seen = self.latest_result.get().map_or(0, |latest| latest.result.index.get());
            // Each member has a permit, and the current state of this node is newer than all of them.
            let outcome = match group_reader.consensus().permit(Consistency::Stale).await {
                Ok(permit) => group_reader.read(&self, &permit, seen, changed_at).await,
                Err(error) => Err(error.into()),
            };
            // If the read fails, each member reads for itself and returns its own error.
            let mut outcome = outcome.ok();
            // A large response is not stored with the result, because it holds a view. It stays open only until the clients have begun to read.
            let large_response = match &mut outcome {
                Some(outcome) => outcome.result.response.take_if(|response| response.is_large()),
                None => None,
            };
            self.latest_result.replace(outcome);
            if large_response.is_some() {
                sleep(LARGE_READ_START_TIMEOUT).await;
                drop(large_response);
            }
            if let Some(throttle_end) = group_reader.throttled_until(&self.query) {
                sleep_until(throttle_end).await;
            }
        }
    }

    /// Returns whether the data that was read at `read_at` is unchanged at `since`, an index that was published before this call.
    fn is_unchanged_between(&self, read_at: Index, since: Index) -> bool {
        read_at >= since || self.last_change.index() <= read_at
    }
}

impl LatestResult {
    fn get(&self) -> Option<IndexedResult> {
        lock(&self.result).clone()
    }

    /// Stores the result of the group's task; `None`: the read has failed.
    fn replace(&self, outcome: Option<IndexedResult>) {
        self.update(|latest| *latest = outcome);
    }

    /// Shares the index that a client has read, so that other clients need not read the state again. A result with an encoded response is
    /// not shared: most groups have one client, and would keep the response in memory for nothing.
    fn share_with_group(&self, outcome: &IndexedResult) {
        if outcome.result.response.is_some() {
            return;
        }
        self.update(|latest| match latest.as_mut() {
            Some(latest) if latest.state_index >= outcome.state_index => {}
            // The same index means the same response, which may already be encoded here.
            Some(latest) if latest.result.index == outcome.result.index => latest.state_index = outcome.state_index,
            Some(_) | None => *latest = Some(outcome.clone()),
        });
    }

    /// Applies `change` to the latest result, and wakes the clients unless its index stays the same. Clients call this, too, because a
    /// client that joins may read a change before the task of the group does.
    fn update(&self, change: impl FnOnce(&mut Option<IndexedResult>)) {
        let index = |result: &Option<IndexedResult>| result.as_ref().map(|seen| seen.result.index);
        let mut latest = lock(&self.result);
        let before = index(&latest);
        change(&mut latest);
        let is_unchanged = before.is_some() && before == index(&latest);
        drop(latest);
        if !is_unchanged {
            self.updated.notify_waiters();
        }
    }
}

impl GroupClient<'_> {
    /// Returns the result of the first read, for a state that the permit allows. A result of another client is reused if it is recent
    /// enough.
    async fn first_read(&self, permit: &ReadPermit, seen: u64) -> Result<IndexedResult, ApiError> {
        let group_reader = &self.slot.0.reader;
        // The permit covers at least this index.
        let since = group_reader.consensus().watches().applied_index();
        if let Some(latest) = self.group.latest_result.get()
            && self.group.is_unchanged_between(latest.state_index, since)
        {
            return Ok(IndexedResult { state_index: latest.state_index.max(since), ..latest });
        }
        let outcome = group_reader.read(&self.group, permit, seen, since).await?;
        self.group.latest_result.share_with_group(&outcome);
        Ok(outcome)
    }
}

impl Drop for GroupClient<'_> {
    fn drop(&mut self) {
        let mut groups = lock(&self.slot.0.groups);
        if self.group.client_count.fetch_sub(1, Ordering::Relaxed) == 1 {
            groups.remove(&self.group.query);
            if let Some(task) = self.group.refresh_task.get() {
                task.abort();
            }
        }
    }
}

impl Drop for BlockingQuerySlot<'_> {
    fn drop(&mut self) {
        self.0.waiting_clients.fetch_sub(1, Ordering::Relaxed);
        self.0.metrics.blocking_queries.dec();
    }
}

async fn monitor_leader(consensus: Consensus, leaderless: Arc<Notify>) {
    let mut last_known = Instant::now();
    loop {
        sleep(LEADER_POLL_INTERVAL).await;
        if consensus.leader_contact().is_leader_known && !raft::is_outpaced(&consensus) {
            last_known = Instant::now();
        } else if last_known.elapsed() >= LEADERLESS_TIMEOUT {
            leaderless.notify_waiters();
        }
    }
}

/// Returns the wait of a client plus a random time of up to a sixteenth of it. Consul adds the same, and clients choose their timeouts
/// accordingly.
pub(crate) fn with_jitter(wait: Duration) -> Duration {
    let jitter_max = wait / JITTER_DIVISOR;
    if jitter_max.is_zero() { wait } else { wait + rand::random_range(Duration::ZERO..=jitter_max) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    #[test]
    fn a_change_wakes_all_waiting_clients_even_if_a_new_client_reads_it_first() {
        let seen = |at, index| IndexedResult {
            state_index: Index::new(at),
            result: ReadResult { index: Index::new(index), response: None },
        };
        let latest = LatestResult::default();
        latest.share_with_group(&seen(5, 5));
        for (at, index, wakes) in [(6, 5, false), (7, 7, true)] {
            let waiting = latest.updated.notified();
            latest.share_with_group(&seen(at, index));
            latest.replace(Some(seen(at, index)));
            assert_eq!(waiting.now_or_never().is_some(), wakes);
        }
    }

    #[test]
    fn the_jitter_is_at_most_a_sixteenth_of_the_wait_time() {
        for wait in [Duration::ZERO, Duration::from_nanos(3), Duration::from_secs(300)] {
            for _ in 0..100 {
                assert!((wait..=wait + wait / 16).contains(&with_jitter(wait)));
            }
        }
    }
}
