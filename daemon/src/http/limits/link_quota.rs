//! The share of this server that one linked datacenter may use, so that local clients keep the rest.

use super::memory::{MemoryBudget, MemoryFull, Reservation};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// The connections of all its servers. Each has one, and a cut leaves dead ones behind for a minute.
const CONNECTIONS_MAX: usize = 256;
/// Its blocking queries. Equal ones count once for each of its servers.
const BLOCKING_QUERIES_MAX: usize = 4_096;
const OTHER_REQUESTS_MAX: usize = 512;
/// Its bodies and responses may take this fraction of the memory for them.
const MEMORY_SHARE_DIVISOR: usize = 4;

#[derive(Debug)]
pub(crate) struct LinkQuota {
    connections: Arc<Semaphore>,
    blocking_queries: Semaphore,
    other_requests: Semaphore,
    memory: MemoryBudget,
}

impl LinkQuota {
    pub(crate) fn new() -> LinkQuota {
        LinkQuota {
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            blocking_queries: Semaphore::new(BLOCKING_QUERIES_MAX),
            other_requests: Semaphore::new(OTHER_REQUESTS_MAX),
            memory: MemoryBudget::from_process_limit(),
        }
    }

    pub(crate) fn connection_slot(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.connections).try_acquire_owned().ok()
    }

    /// Counts a request until the result is dropped. The error is the limit that it exceeds.
    pub(crate) fn request_slot(&self, is_blocking: bool) -> Result<SemaphorePermit<'_>, usize> {
        if is_blocking {
            self.blocking_queries.try_acquire().or(Err(BLOCKING_QUERIES_MAX))
        } else {
            self.other_requests.try_acquire().or(Err(OTHER_REQUESTS_MAX))
        }
    }

    /// Counts a body or a response. `server_bytes_max`: the memory for those of all clients.
    pub(crate) fn reserve(&self, bytes: usize, server_bytes_max: usize) -> Result<Reservation, MemoryFull> {
        self.memory.reserve(bytes, Some(server_bytes_max / MEMORY_SHARE_DIVISOR))
    }
}
