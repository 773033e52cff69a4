//! The memory budget that the requests and responses of all clients share, regardless of how slowly the clients read.
//!
//! A reservation belongs to the bytes that it was reserved for ([`Reservation::attach`]) and is returned with them. A response that many
//! clients read counts once, and a response that waits in the queue of a connection still counts.

use bytes::Bytes;
use konsul_api::sync::lock;
use konsul_replication::memory_limit;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};

/// Requests up to this size may use the whole budget, larger ones three quarters of it, so that a few large requests do not block all
/// others.
const SMALL_REQUEST_BYTES_MAX: usize = 64 << 10;
/// Bounds of the budget if it is derived from the memory of the process.
const DEFAULT_BUDGET_BYTES_MIN: u64 = 16 << 20;
const DEFAULT_BUDGET_BYTES_MAX: u64 = 1 << 30;

/// Counts the reserved memory.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    used_bytes: Arc<AtomicUsize>,
    /// The budget that applies if none is configured.
    default_bytes_max: usize,
    /// The response that was counted last, as long as a client reads it.
    last_response: Mutex<Weak<ReservedBytes<Bytes>>>,
}

#[derive(Debug)]
struct ReservedBytes<B> {
    bytes: B,
    _reservation: Reservation,
}

/// Gives [`Bytes`] a share of reserved ones.
struct SharedBytes<B>(Arc<ReservedBytes<B>>);

impl<B: AsRef<[u8]>> AsRef<[u8]> for SharedBytes<B> {
    fn as_ref(&self) -> &[u8] {
        self.0.bytes.as_ref()
    }
}

/// Reserved memory, which is released on drop.
#[derive(Debug)]
pub(crate) struct Reservation {
    budget_used_bytes: Arc<AtomicUsize>,
    bytes: usize,
}

/// The error when the budget is exhausted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "requests and responses use {used_bytes} bytes of this node's memory, the limit is {bytes_max}; retry later, or raise \
     `http.buffer_bytes_max`"
)]
pub(crate) struct MemoryFull {
    pub(crate) used_bytes: usize,
    pub(crate) bytes_max: usize,
}

impl MemoryBudget {
    /// Creates an unused budget: a quarter of the memory that this process may use, unless one is configured.
    pub(crate) fn from_process_limit() -> MemoryBudget {
        MemoryBudget {
            used_bytes: Arc::default(),
            default_bytes_max: usize::try_from(default_budget_bytes()).unwrap_or(usize::MAX),
            last_response: Mutex::default(),
        }
    }

    /// Returns the budget in bytes, given the configured one.
    pub(crate) fn bytes_max(&self, configured: Option<usize>) -> usize {
        configured.unwrap_or(self.default_bytes_max)
    }

    /// Reserves memory; `bytes_max` is the configured budget. A single request counts as at most a quarter of the budget, so that
    /// every request that the other limits allow can succeed.
    pub(crate) fn reserve(&self, bytes: usize, bytes_max: Option<usize>) -> Result<Reservation, MemoryFull> {
        let bytes_max = self.bytes_max(bytes_max);
        let bytes = bytes.min(bytes_max / 4);
        let kept_for_small_requests = bytes_max / 4;
        let usable_bytes =
            if bytes <= SMALL_REQUEST_BYTES_MAX { bytes_max } else { bytes_max - kept_for_small_requests };
        let (reservation, used_before) = self.force_reserve(bytes);
        if used_before + bytes > usable_bytes {
            // Dropping the reservation releases it again.
            return Err(MemoryFull { used_bytes: used_before, bytes_max });
        }
        Ok(reservation)
    }

    /// Reserves memory for a response, unless it is the same memory as that of the previous one: after a change, an agent gives one body
    /// to the watchers of all tokens.
    pub(crate) fn reserve_response(&self, response: Bytes, bytes_max: Option<usize>) -> Result<Bytes, MemoryFull> {
        let mut last = lock(&self.last_response);
        let reserved = if let Some(previous) = last.upgrade()
            && std::ptr::eq(&*previous.bytes, &*response)
        {
            previous
        } else {
            let reservation = self.reserve(response.len(), bytes_max)?;
            Arc::new(ReservedBytes { bytes: response, _reservation: reservation })
        };
        *last = Arc::downgrade(&reserved);
        Ok(Bytes::from_owner(SharedBytes(reserved)))
    }

    /// Reserves memory even if it exceeds the budget. Also returns how much was reserved before.
    pub(crate) fn force_reserve(&self, bytes: usize) -> (Reservation, usize) {
        let before = self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        (Reservation { budget_used_bytes: Arc::clone(&self.used_bytes), bytes }, before)
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }
}

impl Reservation {
    /// Returns these bytes, which release the reservation when the last reference to them is dropped.
    pub(crate) fn attach(self, bytes: impl AsRef<[u8]> + Send + Sync + 'static) -> Bytes {
        Bytes::from_owner(SharedBytes(Arc::new(ReservedBytes { bytes, _reservation: self })))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget_used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

fn default_budget_bytes() -> u64 {
    match memory_limit::effective_bytes() {
        Some(bytes) => (bytes / 4).clamp(DEFAULT_BUDGET_BYTES_MIN, DEFAULT_BUDGET_BYTES_MAX),
        None => DEFAULT_BUDGET_BYTES_MIN,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_requests_get_memory_when_large_ones_do_not() {
        let (memory, bytes_max) = (MemoryBudget::from_process_limit(), 1 << 20);
        let reserve = |bytes| memory.reserve(bytes, Some(bytes_max));
        let large: Vec<Reservation> = (0..3).map(|_| reserve(256 << 10).unwrap()).collect();
        assert_eq!(reserve(65 << 10).unwrap_err(), MemoryFull { used_bytes: 768 << 10, bytes_max });
        let small: Vec<Reservation> = (0..4).map(|_| reserve(64 << 10).unwrap()).collect();
        assert!(reserve(1).is_err());
        drop((large, small));
        assert_eq!(memory.used_bytes(), 0);
        drop(reserve(usize::MAX).expect("larger than the budget, but alone"));
    }

    #[test]
    fn a_response_for_several_clients_counts_once() {
        let memory = MemoryBudget::from_process_limit();
        let response = Bytes::from(vec![1, 2, 3]);
        let reserve = |response: &Bytes| memory.reserve_response(response.clone(), Some(100)).unwrap();
        let shared = [reserve(&response), reserve(&response)];
        assert_eq!(memory.used_bytes(), 3);
        let _copy = reserve(&Bytes::copy_from_slice(&response));
        assert_eq!(memory.used_bytes(), 6);
        drop(shared);
        assert_eq!(memory.used_bytes(), 3);
    }

    #[test]
    fn a_reservation_is_released_with_the_last_reference_to_its_bytes() {
        let memory = MemoryBudget::from_process_limit();
        let bytes = memory.reserve(3, Some(100)).unwrap().attach(vec![1, 2, 3]);
        let part = bytes.slice(1..);
        drop(bytes);
        assert_eq!((memory.used_bytes(), &part[..]), (3, &[2, 3][..]));
        drop(part);
        assert_eq!(memory.used_bytes(), 0);
    }
}
