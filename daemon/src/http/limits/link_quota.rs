//! The share of this server that one linked datacenter may use, so that local clients keep the rest.

use super::memory::{MemoryBudget, MemoryFull, Reservation};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// The connections of all its servers. Each has one, and a cut leaves dead ones behind for a minute.
const CONNECTIONS_MAX: usize = 256;
/// Its blocking queries may take this fraction of `http.watches_max`. Equal ones count once for each of its servers.
const WATCHES_SHARE_DIVISOR: usize = 5;
/// So many are allowed in any case.
const BLOCKING_QUERIES_MIN: usize = 4_096;
const OTHER_REQUESTS_MAX: usize = 512;
/// Its bodies and responses may take this fraction of the memory for them.
const MEMORY_SHARE_DIVISOR: usize = 4;

#[derive(Debug)]
pub(crate) struct LinkQuota {
    connections: Arc<Semaphore>,
    /// Only counts them, because their limit can be reloaded.
    blocking_queries: Semaphore,
    other_requests: Semaphore,
    memory: MemoryBudget,
}

impl LinkQuota {
    pub(crate) fn new() -> LinkQuota {
        LinkQuota {
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            blocking_queries: Semaphore::new(Semaphore::MAX_PERMITS),
            other_requests: Semaphore::new(OTHER_REQUESTS_MAX),
            memory: MemoryBudget::from_process_limit(),
        }
    }

    pub(crate) fn connection_slot(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.connections).try_acquire_owned().ok()
    }

    /// Counts a request until the result is dropped. The error is the limit that it exceeds.
    pub(crate) fn request_slot(&self, is_blocking: bool, watches_max: usize) -> Result<SemaphorePermit<'_>, usize> {
        if !is_blocking {
            return self.other_requests.try_acquire().or(Err(OTHER_REQUESTS_MAX));
        }
        let max = BLOCKING_QUERIES_MIN.max(watches_max / WATCHES_SHARE_DIVISOR);
        let slot = self.blocking_queries.try_acquire().or(Err(max))?;
        let open_queries = Semaphore::MAX_PERMITS - self.blocking_queries.available_permits();
        if open_queries <= max { Ok(slot) } else { Err(max) }
    }

    /// Counts a body or a response. `server_bytes_max`: the memory for those of all clients.
    pub(crate) fn reserve(&self, bytes: usize, server_bytes_max: usize) -> Result<Reservation, MemoryFull> {
        self.memory.reserve(bytes, Some(server_bytes_max / MEMORY_SHARE_DIVISOR))
    }
}
