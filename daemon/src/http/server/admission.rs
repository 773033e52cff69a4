//! Limits the number of open connections, in total and per client, and closes idle ones when the limit is reached.
//! This module does not depend on sockets or requests.

use crate::clock::rate::client_prefix;
use crate::http::limits::LiveLimits;
use crate::open_files;
use konsul_api::number::to_u64;
use konsul_api::sync::lock;
use prometheus_client::metrics::counter::Counter;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::AbortHandle;

/// This fraction (1/n) of a client's connections is closed at once, so that the next clients find a slot without a search.
const EVICTION_DIVISOR: usize = 16;
/// The pause after a search that found no idle connection, because a search visits every connection.
const IDLE_SEARCH_BACKOFF: Duration = Duration::from_millis(100);

/// Counts open connections.
#[derive(Debug)]
pub(crate) struct Admission {
    limits: LiveLimits,
    /// Counts idle connections that were closed to make space.
    closed: Counter,
    open: Mutex<OpenConnections>,
}

#[derive(Debug, Default)]
struct OpenConnections {
    total: usize,
    /// The number of connections that were accepted so far. It numbers them in their order.
    accepted: u64,
    clients: HashMap<IpAddr, BTreeMap<u64, Arc<Activity>>>,
    last_failed_search: Option<Instant>,
}

/// The slot of one open connection, which becomes free on drop.
#[derive(Debug)]
pub(crate) struct ConnectionSlot {
    admission: Arc<Admission>,
    client: IpAddr,
    number: u64,
    pub(crate) activity: Arc<Activity>,
}

/// The limit that is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LimitReached {
    Total,
    Client,
}

/// The state of a connection. An idle connection may be closed. One with a request in progress may not, because its client would not
/// learn the result of the request.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    state: AtomicU8,
    task: Mutex<Option<AbortHandle>>,
}

/// There is no request, or only a part of its head.
const IDLE: u8 = 0;
/// A request is being processed.
const BUSY: u8 = 1;
/// The response is complete, but may not be sent yet.
const RESPONDED: u8 = 2;
/// The connection is being closed.
const CLOSED: u8 = 3;

impl Activity {
    /// Marks the begin of a request. Returns `false` if the connection is being closed; then the request must not be processed.
    pub(crate) fn begin(&self) -> bool {
        let begun = |state| (state != CLOSED).then_some(BUSY);
        self.state.fetch_update(Ordering::AcqRel, Ordering::Acquire, begun).is_ok()
    }

    /// Marks that the response to the last request is complete.
    pub(crate) fn mark_responded(&self) {
        self.state.store(RESPONDED, Ordering::Release);
    }

    /// Marks that every response is sent, and that the connection waits for the next request.
    pub(crate) fn mark_idle(&self) {
        let _not_answered = self.state.compare_exchange(RESPONDED, IDLE, Ordering::AcqRel, Ordering::Acquire);
    }

    /// Sets the task that serves the connection from now on.
    pub(crate) fn set_task(&self, task: AbortHandle) {
        let mut known = lock(&self.task);
        // The connection may have been closed before its task was set.
        if self.state.load(Ordering::Acquire) == CLOSED {
            task.abort();
        }
        *known = Some(task);
    }

    #[cfg(test)]
    pub(crate) fn is_idle(&self) -> bool {
        self.state.load(Ordering::Acquire) == IDLE
    }

    /// Closes the connection if it is idle. Returns whether it was.
    fn close(&self) -> bool {
        let was_idle = self.state.compare_exchange(IDLE, CLOSED, Ordering::AcqRel, Ordering::Acquire).is_ok();
        if was_idle && let Some(task) = lock(&self.task).as_ref() {
            task.abort();
        }
        was_idle
    }
}

impl Admission {
    pub(crate) fn new(limits: LiveLimits, closed: Counter) -> Arc<Admission> {
        Arc::new(Admission { limits, closed, open: Mutex::default() })
    }

    /// Reserves a slot for one more connection of this client.
    pub(crate) fn acquire(self: &Arc<Admission>, client: IpAddr) -> Result<ConnectionSlot, LimitReached> {
        let (max, per_client_max) = {
            let limits = self.limits.current();
            (limits.connections_max.min(open_files::connections_max()), limits.connections_per_client_max)
        };
        let client = client_prefix(client.to_canonical());
        let mut open = lock(&self.open);
        let of_client = open.clients.get(&client).map_or(0, BTreeMap::len);
        if per_client_max > 0 && of_client >= per_client_max.min(client_share(max)) {
            return Err(LimitReached::Client);
        }
        if open.total >= max {
            let closed = open.close_idle();
            if closed == 0 {
                return Err(LimitReached::Total);
            }
            self.closed.inc_by(to_u64(closed));
        }
        let (number, activity) = (open.accepted, Arc::<Activity>::default());
        open.accepted += 1;
        open.total += 1;
        open.clients.entry(client).or_default().insert(number, activity.clone());
        Ok(ConnectionSlot { admission: self.clone(), client, number, activity })
    }
}

/// Returns the share of all slots that one client may use: three quarters, so that it never locks out all others.
fn client_share(max: usize) -> usize {
    max - max / 4
}

impl OpenConnections {
    /// Closes the oldest idle connections of the client that has the most connections, or of the next client if it has no idle ones.
    /// Returns how many were closed.
    fn close_idle(&mut self) -> usize {
        if self.last_failed_search.is_some_and(|at| at.elapsed() < IDLE_SEARCH_BACKOFF) {
            return 0;
        }
        let mut clients: Vec<(usize, IpAddr)> = self.clients.iter().map(|(client, of)| (of.len(), *client)).collect();
        clients.sort_unstable_by(|a, b| b.cmp(a));
        for (_, client) in clients {
            let Some(connections) = self.clients.get(&client) else { continue };
            let most = connections.len().div_ceil(EVICTION_DIVISOR);
            let idle = connections.iter().filter(|(_, activity)| activity.close());
            let closed: Vec<u64> = idle.take(most).map(|(number, _)| *number).collect();
            closed.iter().for_each(|number| self.release(client, *number));
            if !closed.is_empty() {
                return closed.len();
            }
        }
        self.last_failed_search = Some(Instant::now());
        0
    }

    fn release(&mut self, client: IpAddr, number: u64) {
        let Some(connections) = self.clients.get_mut(&client) else { return };
        // A connection that was closed to make space has already been removed.
        if connections.remove(&number).is_some() {
            self.total -= 1;
        }
        if connections.is_empty() {
            self.clients.remove(&client);
        }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        lock(&self.admission.open).release(self.client, self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::HttpLimits;

    fn admission(connections_max: usize, connections_per_client_max: usize) -> (Arc<Admission>, LiveLimits) {
        let limits = LiveLimits::new(limits(connections_max, connections_per_client_max));
        (Admission::new(limits.clone(), Counter::default()), limits)
    }

    fn limits(connections_max: usize, connections_per_client_max: usize) -> HttpLimits {
        HttpLimits { connections_max, connections_per_client_max, ..HttpLimits::unlimited() }
    }

    fn client(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    /// Opens a connection with a request in progress.
    fn busy(admission: &Arc<Admission>, from: IpAddr) -> Result<ConnectionSlot, LimitReached> {
        let slot = admission.acquire(from)?;
        assert!(slot.activity.begin());
        Ok(slot)
    }

    fn is_empty(admission: &Admission) -> bool {
        let open = lock(&admission.open);
        open.total == 0 && open.clients.is_empty()
    }

    #[test]
    fn connections_are_limited_in_total_and_per_client() {
        let (admission, _) = admission(3, 2);
        let first = busy(&admission, client(1)).unwrap();
        let second = busy(&admission, client(1)).unwrap();
        assert_eq!(admission.acquire(client(1)).unwrap_err(), LimitReached::Client);
        let third = busy(&admission, client(2)).unwrap();
        assert_eq!(admission.acquire(client(3)).unwrap_err(), LimitReached::Total);
        drop(first);
        drop(admission.acquire(client(1)).unwrap());
        drop((second, third));
        assert!(is_empty(&admission));
    }

    #[test]
    fn one_client_gets_at_most_three_quarters_of_the_connection_slots() {
        for (per_client_max, expected) in [(15, 6), (0, 8)] {
            let (admission, _) = admission(8, per_client_max);
            let slots: Vec<ConnectionSlot> = (0..8).map_while(|_| busy(&admission, client(1)).ok()).collect();
            assert_eq!(slots.len(), expected);
        }
    }

    #[test]
    fn the_addresses_of_one_ipv6_network_are_one_client_and_mapped_ones_are_ipv4() {
        let (admission, _) = admission(9, 1);
        for (one, other) in [("2001:db8::1", "2001:db8::2"), ("10.0.0.1", "::ffff:10.0.0.1")] {
            let _place = admission.acquire(one.parse().unwrap()).unwrap();
            assert_eq!(admission.acquire(other.parse().unwrap()).unwrap_err(), LimitReached::Client);
        }
    }

    #[test]
    fn a_new_limit_counts_existing_connections() {
        let (admission, live) = admission(9, 0);
        let early = admission.acquire(client(1)).unwrap();
        live.set(limits(9, 1));
        assert_eq!(admission.acquire(client(1)).unwrap_err(), LimitReached::Client);
        drop(early);
        drop(admission.acquire(client(1)).unwrap());
        assert!(is_empty(&admission));
    }

    #[test]
    fn a_full_table_closes_the_oldest_idle_connections_of_the_client_with_the_most() {
        let (admission, _) = admission(36, 0);
        let monitoring = admission.acquire(client(1)).unwrap();
        let working = busy(&admission, client(2)).unwrap();
        let idle: Vec<ConnectionSlot> = (0..34).map(|_| admission.acquire(client(2)).unwrap()).collect();
        let newcomer = admission.acquire(client(3)).unwrap();
        assert!(monitoring.activity.begin() && newcomer.activity.begin());
        assert!(working.activity.begin(), "the next request on a connection that works");
        let closed = idle.iter().take_while(|slot| !slot.activity.begin()).count();
        assert_eq!(closed, 35_usize.div_ceil(EVICTION_DIVISOR), "a request that comes now is not carried out");
        assert!(idle[closed..].iter().all(|slot| slot.activity.begin()));
        assert_eq!(admission.closed.get(), u64::try_from(closed).unwrap());
        drop((monitoring, working, idle, newcomer));
        assert!(is_empty(&admission));
    }

    #[test]
    fn a_connection_whose_response_is_not_sent_yet_is_not_idle() {
        let activity = Activity::default();
        assert!(activity.begin());
        activity.mark_idle();
        assert!(!activity.close(), "a request is under way");
        activity.mark_responded();
        assert!(!activity.close(), "its answer is not sent yet");
        activity.mark_idle();
        assert!(activity.close() && !activity.begin());
    }
}
