//! The memory budget that the request bodies and responses of all clients share, regardless of how slowly the clients read.
//!
//! A reservation belongs to the bytes that it was reserved for ([`Reservation::attach`]) and is returned with them. A response that many
//! clients read counts once, and a response that waits in the queue of a connection still counts.

use crate::memory_limit;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Requests up to this size may use the whole budget, larger ones three quarters of it, so that a few large requests do not block all
/// others.
const SMALL_BYTES: usize = 64 << 10;
/// Bounds of the budget if it is derived from the memory of the process.
const DERIVED_BYTES_MIN: u64 = 16 << 20;
const DERIVED_BYTES_MAX: u64 = 1 << 30;

/// Counts the reserved memory.
#[derive(Debug)]
pub(crate) struct Memory {
    used: Arc<AtomicUsize>,
    /// The budget that applies if none is configured.
    derived_max: usize,
}

/// Reserved memory, which is released on drop.
#[derive(Debug)]
pub(crate) struct Reservation {
    used: Arc<AtomicUsize>,
    bytes: usize,
}

/// The error when the budget is exhausted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "request bodies and responses use {used} bytes of this node's memory, the limit is {max}; retry later, or raise \
     `http.buffer_bytes_max`"
)]
pub(crate) struct MemoryFull {
    pub(crate) used: usize,
    pub(crate) max: usize,
}

impl Memory {
    /// Creates an unused budget: a quarter of the memory that this process may use, unless one is configured.
    pub(crate) fn of_process() -> Memory {
        Memory { used: Arc::default(), derived_max: usize::try_from(derived_bytes()).unwrap_or(usize::MAX) }
    }

    /// Returns the budget in bytes, given the configured one.
    pub(crate) fn bytes_max(&self, configured: Option<usize>) -> usize {
        configured.unwrap_or(self.derived_max)
    }

    /// Reserves memory; `bytes_max` is the configured budget. A single request counts as at most a quarter of the budget, so that
    /// every request that the other limits allow can succeed.
    pub(crate) fn reserve(&self, bytes: usize, bytes_max: Option<usize>) -> Result<Reservation, MemoryFull> {
        let bytes_max = self.bytes_max(bytes_max);
        let bytes = bytes.min(bytes_max / 4);
        let allowed = if bytes <= SMALL_BYTES { bytes_max } else { bytes_max - bytes_max / 4 };
        let (reservation, before) = self.force_reserve(bytes);
        if before + bytes > allowed {
            return Err(MemoryFull { used: before, max: bytes_max });
        }
        Ok(reservation)
    }

    /// Reserves memory even if it exceeds the budget. Also returns how much was reserved before.
    pub(crate) fn force_reserve(&self, bytes: usize) -> (Reservation, usize) {
        let before = self.used.fetch_add(bytes, Ordering::Relaxed);
        (Reservation { used: Arc::clone(&self.used), bytes }, before)
    }

    pub(crate) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }
}

impl Reservation {
    /// Returns these bytes, which release the reservation when the last reference to them is dropped.
    pub(crate) fn attach(self, bytes: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        struct ReservedBytes<B> {
            bytes: B,
            _reservation: Reservation,
        }
        impl<B: AsRef<[u8]>> AsRef<[u8]> for ReservedBytes<B> {
            fn as_ref(&self) -> &[u8] {
                self.bytes.as_ref()
            }
        }
        Bytes::from_owner(ReservedBytes { bytes, _reservation: self })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

fn derived_bytes() -> u64 {
    memory_limit::effective_bytes()
        .map_or(DERIVED_BYTES_MIN, |bytes| (bytes / 4).clamp(DERIVED_BYTES_MIN, DERIVED_BYTES_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_requests_get_memory_when_large_ones_do_not() {
        let (memory, max) = (Memory::of_process(), 1 << 20);
        let reserve = |bytes| memory.reserve(bytes, Some(max));
        let large: Vec<Reservation> = (0..3).map(|_| reserve(256 << 10).unwrap()).collect();
        assert_eq!(reserve(65 << 10).unwrap_err(), MemoryFull { used: 768 << 10, max });
        let small: Vec<Reservation> = (0..4).map(|_| reserve(64 << 10).unwrap()).collect();
        assert!(reserve(1).is_err());
        drop((large, small));
        assert_eq!(memory.used(), 0);
        drop(reserve(usize::MAX).expect("larger than the budget, but alone"));
    }

    #[test]
    fn a_reservation_is_released_with_the_last_reference_to_its_bytes() {
        let memory = Memory::of_process();
        let bytes = memory.reserve(3, Some(100)).unwrap().attach(vec![1, 2, 3]);
        let part = bytes.slice(1..);
        drop(bytes);
        assert_eq!((memory.used(), &part[..]), (3, &[2, 3][..]));
        drop(part);
        assert_eq!(memory.used(), 0);
    }
}
