//! Limits the number of open connections, in total and per client, and closes idle ones when the limit is reached.
//! This module does not depend on sockets or requests.

use crate::http::limits::LiveLimits;
use crate::open_files;
use konsul_api::number::to_u64;
use konsul_api::sync::lock;
use konsul_replication::clock::rate::client_ip_prefix;
use prometheus_client::metrics::counter::Counter;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::AbortHandle;

/// This fraction (1/n) of a client's connections is closed at once, so that the next clients find a slot without a search.
const EVICTED_SHARE_DIVISOR: usize = 16;
/// The pause after a search that found no idle connection, because a search visits every connection.
const IDLE_SEARCH_BACKOFF: Duration = Duration::from_millis(100);

/// Counts open connections.
#[derive(Debug)]
pub(crate) struct ConnectionLimiter {
    limits: LiveLimits,
    /// Counts idle connections that were closed to make space.
    idle_closed_total: Counter,
    open_connections: Mutex<OpenConnections>,
}

#[derive(Debug, Default)]
struct OpenConnections {
    total: usize,
    /// The number of connections that were accepted so far. It numbers them in their order.
    accepted_count: u64,
    connections_by_client: HashMap<IpAddr, BTreeMap<u64, Arc<ConnectionActivity>>>,
    idle_search_failed_at: Option<Instant>,
}

/// The slot of one open connection, which becomes free on drop.
#[derive(Debug)]
pub(crate) struct ConnectionSlot {
    limiter: Arc<ConnectionLimiter>,
    client: IpAddr,
    sequence_number: u64,
    pub(crate) activity: Arc<ConnectionActivity>,
}

/// The limit that is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LimitReached {
    Total,
    PerClient,
}

/// The state of a connection. An idle connection may be closed. One with a request in progress may not, because its client would not
/// learn the result of the request.
#[derive(Debug, Default)]
pub(crate) struct ConnectionActivity {
    state: AtomicU8,
    task: Mutex<Option<AbortHandle>>,
}

/// There is no request, or only a part of its head.
const STATE_IDLE: u8 = 0;
/// A request is being processed.
const STATE_BUSY: u8 = 1;
/// The response is complete, but may not be sent yet.
const STATE_RESPONDED: u8 = 2;
/// The connection is being closed.
const STATE_CLOSED: u8 = 3;

impl ConnectionActivity {
    /// Marks the begin of a request. Returns `false` if the connection is being closed; then the request must not be processed.
    pub(crate) fn try_begin_request(&self) -> bool {
        let busy_unless_closed = |state| if state == STATE_CLOSED { None } else { Some(STATE_BUSY) };
        self.state.try_update(Ordering::AcqRel, Ordering::Acquire, busy_unless_closed).is_ok()
    }

    /// Marks that the response to the last request is complete.
    pub(crate) fn mark_responded(&self) {
        self.state.store(STATE_RESPONDED, Ordering::Release);
    }

    /// Marks that every response is sent, and that the connection waits for the next request.
    pub(crate) fn mark_idle(&self) {
        let _not_answered =
            self.state.compare_exchange(STATE_RESPONDED, STATE_IDLE, Ordering::AcqRel, Ordering::Acquire);
    }

    /// Sets the task that serves the connection from now on.
    pub(crate) fn set_task(&self, task: AbortHandle) {
        let mut known = lock(&self.task);
        // The connection may have been closed before its task was set.
        if self.state.load(Ordering::Acquire) == STATE_CLOSED {
            task.abort();
        }
        *known = Some(task);
    }

    #[cfg(test)]
    pub(crate) fn is_idle(&self) -> bool {
        self.state.load(Ordering::Acquire) == STATE_IDLE
    }

    /// Closes the connection if it is idle. Returns whether it was.
    fn close_if_idle(&self) -> bool {
        let was_idle =
            self.state.compare_exchange(STATE_IDLE, STATE_CLOSED, Ordering::AcqRel, Ordering::Acquire).is_ok();
        if was_idle && let Some(task) = lock(&self.task).as_ref() {
            task.abort();
        }
        was_idle
    }
}

impl ConnectionLimiter {
    pub(crate) fn new(limits: LiveLimits, idle_closed_total: Counter) -> Arc<ConnectionLimiter> {
        Arc::new(ConnectionLimiter { limits, idle_closed_total, open_connections: Mutex::default() })
    }

    /// Reserves a slot for one more connection of this client.
    pub(crate) fn acquire(self: &Arc<ConnectionLimiter>, client: IpAddr) -> Result<ConnectionSlot, LimitReached> {
        let limits = self.limits.current();
        let max = limits.connections_max.min(open_files::connections_max());
        let per_client_max = limits.connections_per_client_max;
        drop(limits);
        let client = client_ip_prefix(client.to_canonical());
        let mut open = lock(&self.open_connections);
        let client_count = open.connections_by_client.get(&client).map_or(0, BTreeMap::len);
        if per_client_max > 0 && client_count >= per_client_max.min(slots_per_client_max(max)) {
            return Err(LimitReached::PerClient);
        }
        if open.total >= max {
            let closed = open.close_idle();
            if closed == 0 {
                return Err(LimitReached::Total);
            }
            self.idle_closed_total.inc_by(to_u64(closed));
        }
        let sequence_number = open.accepted_count;
        let activity = Arc::<ConnectionActivity>::default();
        open.accepted_count += 1;
        open.total += 1;
        open.connections_by_client.entry(client).or_default().insert(sequence_number, activity.clone());
        Ok(ConnectionSlot { limiter: self.clone(), client, sequence_number, activity })
    }
}

/// Returns the share of all slots that one client may use: three quarters, so that it never locks out all others.
fn slots_per_client_max(max: usize) -> usize {
    max - max / 4
}

impl OpenConnections {
    /// Closes the oldest idle connections of the client that has the most connections, or of the next client if it has no idle ones.
    /// Returns how many were closed.
    fn close_idle(&mut self) -> usize {
        if self.idle_search_failed_at.is_some_and(|at| at.elapsed() < IDLE_SEARCH_BACKOFF) {
            return 0;
        }
        let mut clients: Vec<(usize, IpAddr)> =
            self.connections_by_client.iter().map(|(client, connections)| (connections.len(), *client)).collect();
        clients.sort_unstable_by(|a, b| b.cmp(a));
        for (_, client) in clients {
            let closed = self.close_idle_of(client);
            if closed > 0 {
                return closed;
            }
        }
        self.idle_search_failed_at = Some(Instant::now());
        0
    }

    /// Closes the oldest idle connections of one client, up to a share of all its connections. Returns how many were closed.
    fn close_idle_of(&mut self, client: IpAddr) -> usize {
        let Some(connections) = self.connections_by_client.get(&client) else { return 0 };
        let closed_max = connections.len().div_ceil(EVICTED_SHARE_DIVISOR);
        let mut closed = Vec::new();
        for (number, activity) in connections {
            if closed.len() == closed_max {
                break;
            }
            if activity.close_if_idle() {
                closed.push(*number);
            }
        }
        for number in &closed {
            self.release(client, *number);
        }
        closed.len()
    }

    fn release(&mut self, client: IpAddr, number: u64) {
        let Some(connections) = self.connections_by_client.get_mut(&client) else { return };
        // A connection that was closed to make space has already been removed.
        if connections.remove(&number).is_some() {
            self.total -= 1;
        }
        if connections.is_empty() {
            self.connections_by_client.remove(&client);
        }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        lock(&self.limiter.open_connections).release(self.client, self.sequence_number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::HttpLimits;

    fn new_limiter(connections_max: usize, connections_per_client_max: usize) -> (Arc<ConnectionLimiter>, LiveLimits) {
        let limits = LiveLimits::new(limits(connections_max, connections_per_client_max));
        (ConnectionLimiter::new(limits.clone(), Counter::default()), limits)
    }

    fn limits(connections_max: usize, connections_per_client_max: usize) -> HttpLimits {
        HttpLimits { connections_max, connections_per_client_max, ..HttpLimits::unlimited() }
    }

    fn client(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    /// Opens a connection with a request in progress.
    fn open_busy_connection(admission: &Arc<ConnectionLimiter>, from: IpAddr) -> Result<ConnectionSlot, LimitReached> {
        let slot = admission.acquire(from)?;
        assert!(slot.activity.try_begin_request());
        Ok(slot)
    }

    fn is_empty(admission: &ConnectionLimiter) -> bool {
        let open = lock(&admission.open_connections);
        open.total == 0 && open.connections_by_client.is_empty()
    }

    #[test]
    fn connections_are_limited_in_total_and_per_client() {
        let (admission, _) = new_limiter(3, 2);
        let first = open_busy_connection(&admission, client(1)).unwrap();
        let second = open_busy_connection(&admission, client(1)).unwrap();
        assert_eq!(admission.acquire(client(1)).unwrap_err(), LimitReached::PerClient);
        let third = open_busy_connection(&admission, client(2)).unwrap();
        assert_eq!(admission.acquire(client(3)).unwrap_err(), LimitReached::Total);
        drop(first);
        drop(admission.acquire(client(1)).unwrap());
        drop((second, third));
        assert!(is_empty(&admission));
    }

    #[test]
    fn one_client_gets_at_most_three_quarters_of_the_connection_slots() {
        for (per_client_max, expected) in [(15, 6), (0, 8)] {
            let (admission, _) = new_limiter(8, per_client_max);
            let slots: Vec<ConnectionSlot> =
                (0..8).map_while(|_| open_busy_connection(&admission, client(1)).ok()).collect();
            assert_eq!(slots.len(), expected);
        }
    }

    #[test]
    fn an_ipv6_network_counts_as_one_client_and_mapped_addresses_count_as_ipv4() {
        let (admission, _) = new_limiter(9, 1);
        for (one, other) in [("2001:db8::1", "2001:db8::2"), ("10.0.0.1", "::ffff:10.0.0.1")] {
            let _place = admission.acquire(one.parse().unwrap()).unwrap();
            assert_eq!(admission.acquire(other.parse().unwrap()).unwrap_err(), LimitReached::PerClient);
        }
    }

    #[test]
    fn a_new_limit_counts_existing_connections() {
        let (admission, live) = new_limiter(9, 0);
        let early = admission.acquire(client(1)).unwrap();
        live.set(limits(9, 1));
        assert_eq!(admission.acquire(client(1)).unwrap_err(), LimitReached::PerClient);
        drop(early);
        drop(admission.acquire(client(1)).unwrap());
        assert!(is_empty(&admission));
    }

    #[test]
    fn at_the_limit_the_client_with_the_most_connections_loses_its_oldest_idle_ones() {
        let (admission, _) = new_limiter(36, 0);
        let monitoring = admission.acquire(client(1)).unwrap();
        let working = open_busy_connection(&admission, client(2)).unwrap();
        let idle: Vec<ConnectionSlot> = (0..34).map(|_| admission.acquire(client(2)).unwrap()).collect();
        let newcomer = admission.acquire(client(3)).unwrap();
        assert!(monitoring.activity.try_begin_request() && newcomer.activity.try_begin_request());
        assert!(working.activity.try_begin_request(), "the next request on a connection that works");
        let closed = idle.iter().take_while(|slot| !slot.activity.try_begin_request()).count();
        assert_eq!(closed, 35_usize.div_ceil(EVICTED_SHARE_DIVISOR), "a request that comes now is not carried out");
        assert!(idle[closed..].iter().all(|slot| slot.activity.try_begin_request()));
        assert_eq!(admission.idle_closed_total.get(), u64::try_from(closed).unwrap());
        drop((monitoring, working, idle, newcomer));
        assert!(is_empty(&admission));
    }

    #[test]
    fn a_connection_whose_response_is_not_sent_yet_is_not_idle() {
        let activity = ConnectionActivity::default();
        assert!(activity.try_begin_request());
        activity.mark_idle();
        assert!(!activity.close_if_idle(), "a request is under way");
        activity.mark_responded();
        assert!(!activity.close_if_idle(), "its answer is not sent yet");
        activity.mark_idle();
        assert!(activity.close_if_idle() && !activity.try_begin_request());
    }
}
