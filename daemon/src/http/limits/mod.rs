//! Limits for clients, which can change while the node runs, and the memory budget that all requests share.
//!
//! A request whose head exceeds 8 KiB counts as 128 KiB, and its connection is closed after the response, because the
//! HTTP library never shrinks its buffer.

mod link_quota;
mod memory;

pub(crate) use link_quota::LinkQuota;
pub(crate) use memory::{MemoryFull, Reservation};

use crate::upstream::difference::Budget;
use arc_swap::{ArcSwap, Guard};
use bytes::Bytes;
use konsul_replication::clock::rate::{RateConfig, RateLimit};
use memory::MemoryBudget;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A response up to this size does not count in the memory for responses.
const UNBUDGETED_BYTES_MAX: usize = 16 << 10;

/// The limits for clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpLimits {
    /// The largest value of a key.
    pub value_bytes_max: u64,
    /// The largest body of a transaction.
    pub txn_bytes_max: u64,
    /// The most operations in a transaction.
    pub txn_ops_max: usize,
    /// The largest body of a batch.
    pub batch_bytes_max: u64,
    /// The most operations in a batch.
    pub batch_ops_max: usize,
    /// The largest snapshot archive that can be restored.
    pub restore_bytes_max: u64,
    /// Memory for requests and responses. A request that exceeds it gets 429. `None`: a part of the memory that the process may use.
    pub buffer_bytes_max: Option<usize>,
    /// The most blocking queries that wait at the same time. Further ones get 429.
    pub watches_max: usize,
    /// The most open connections. To accept another one, the server closes an idle connection; if there is none, it closes the new one.
    pub connections_max: usize,
    /// The most open connections per client address; 0 = no limit.
    pub connections_per_client_max: usize,
    /// Host names at which browsers reach this node. Pages from these hosts may send writes.
    pub allowed_hosts: Vec<String>,
    /// The request rate that is allowed per client address.
    pub rate: RateConfig,
    /// How long a client may take to send the head of a request, measured from its first byte.
    pub header_timeout: Duration,
    /// How long a client may take to send a body or to read a response, plus one second per KiB.
    pub transfer_timeout: Duration,
}

#[cfg(test)]
impl HttpLimits {
    /// Returns limits that allow everything.
    pub(crate) fn unlimited() -> HttpLimits {
        HttpLimits {
            value_bytes_max: u64::MAX,
            txn_bytes_max: u64::MAX,
            txn_ops_max: usize::MAX,
            batch_bytes_max: u64::MAX,
            batch_ops_max: usize::MAX,
            restore_bytes_max: u64::MAX,
            buffer_bytes_max: Some(usize::MAX),
            watches_max: usize::MAX,
            connections_max: usize::MAX,
            connections_per_client_max: 0,
            allowed_hosts: Vec::new(),
            rate: RateConfig {
                times: 0,
                per: Duration::from_secs(1),
                burst: std::num::NonZeroU32::MIN,
                exempt: Vec::new(),
            },
            header_timeout: Duration::MAX,
            transfer_timeout: Duration::MAX,
        }
    }
}

/// The limits in force. Cheap to clone; all clones see a change.
#[derive(Debug, Clone)]
pub struct LiveLimits(Arc<LimitState>);

#[derive(Debug)]
struct LimitState {
    limits: ArcSwap<HttpLimits>,
    rate: ArcSwap<RateLimit>,
    memory: MemoryBudget,
    refused_blocking_queries: AtomicU64,
    refused_link_requests: AtomicU64,
}

impl LiveLimits {
    pub fn new(limits: HttpLimits) -> LiveLimits {
        let rate = ArcSwap::from_pointee(RateLimit::new(limits.rate.clone()));
        LiveLimits(Arc::new(LimitState {
            limits: ArcSwap::from_pointee(limits),
            rate,
            memory: MemoryBudget::from_process_limit(),
            refused_blocking_queries: AtomicU64::new(0),
            refused_link_requests: AtomicU64::new(0),
        }))
    }

    /// Replaces the limits. Requests that have begun keep the limits that they began with.
    pub fn set(&self, limits: HttpLimits) {
        // If the rate limit is unchanged, it keeps its counters, so clients that have reached it stay limited.
        if *self.0.rate.load().config() != limits.rate {
            self.0.rate.store(Arc::new(RateLimit::new(limits.rate.clone())));
        }
        self.0.limits.store(Arc::new(limits));
    }

    pub(crate) fn count_refused_blocking_query(&self) {
        self.0.refused_blocking_queries.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns how many blocking queries have exceeded `http.watches_max` since the start.
    pub(crate) fn refused_blocking_queries(&self) -> u64 {
        self.0.refused_blocking_queries.load(Ordering::Relaxed)
    }

    pub(crate) fn count_refused_link_request(&self) {
        self.0.refused_link_requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns how many requests for other datacenters have exceeded a limit since the start, here or there.
    pub(crate) fn refused_link_requests(&self) -> u64 {
        self.0.refused_link_requests.load(Ordering::Relaxed)
    }

    /// Returns the limits for brief use. The guard must not be held.
    pub(crate) fn current(&self) -> Guard<Arc<HttpLimits>> {
        self.0.limits.load()
    }

    /// Returns the limits for the duration of a request.
    pub(crate) fn current_owned(&self) -> Arc<HttpLimits> {
        self.0.limits.load_full()
    }

    /// Reserves memory for a body or a response.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<Reservation, MemoryFull> {
        self.0.memory.reserve(bytes, self.current().buffer_bytes_max)
    }

    /// Reserves memory for a response that can also be streamed. It leaves half of the budget to requests that have no such choice.
    pub(crate) fn reserve_spare(&self, bytes: usize) -> Option<Reservation> {
        if self.reserved_bytes().saturating_add(bytes) > self.memory_bytes_max() / 2 {
            return None;
        }
        let (reservation, _) = self.0.memory.force_reserve(bytes);
        Some(reservation)
    }

    /// Returns the memory for the responses to which differences refer.
    pub(crate) fn difference_budget(&self) -> Budget {
        Budget::for_buffer_bytes(self.memory_bytes_max())
    }

    /// Counts the response to a read in the memory for responses, if it is large enough to matter.
    pub(crate) fn reserve_response(&self, response: Bytes) -> Result<Bytes, MemoryFull> {
        if response.len() <= UNBUDGETED_BYTES_MAX {
            return Ok(response);
        }
        self.0.memory.reserve_response(response, self.current().buffer_bytes_max)
    }

    /// Counts the response to a change. It is never refused, because the change was already made.
    pub(crate) fn force_reserve_response(&self, response: Bytes) -> Bytes {
        if response.len() <= UNBUDGETED_BYTES_MAX {
            return response;
        }
        let (reservation, _) = self.0.memory.force_reserve(response.len());
        reservation.attach(response)
    }

    /// Counts metrics as a small response, because operators need them while memory is short.
    pub(crate) fn reserve_metrics_response(&self, response: Vec<u8>) -> Result<Bytes, MemoryFull> {
        Ok(self.reserve(response.len().min(UNBUDGETED_BYTES_MAX))?.attach(response))
    }

    /// Returns how many bytes may be reserved.
    pub(crate) fn memory_bytes_max(&self) -> usize {
        self.0.memory.bytes_max(self.current().buffer_bytes_max)
    }

    /// Returns how many bytes are reserved now.
    pub(crate) fn reserved_bytes(&self) -> usize {
        self.0.memory.used_bytes()
    }

    /// Counts a request from this address against the rate limit, or that of the agent `host`. If the limit is reached, returns how
    /// long the client should wait.
    pub(crate) fn check_rate(&self, from: IpAddr, host: Option<&Arc<str>>) -> Result<(), Duration> {
        let rate = self.0.rate.load();
        match host {
            Some(name) => rate.check_host(name, from),
            None => rate.check(from),
        }
    }
}
