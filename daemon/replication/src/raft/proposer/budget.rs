//! Limits the bytes of commands that are on their way into the log.

use super::super::messages::NotCommitted;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::RwLock;

/// Bytes of proposals that are not yet answered. openraft's own queues are bounded by count only.
#[derive(Debug, Clone)]
pub(super) struct InFlightBudget {
    in_flight_bytes: Arc<AtomicUsize>,
    bytes_max: usize,
    /// Each write on its way into the log holds the read lock. An operation that needs the log to stay unchanged holds the write lock.
    pub(super) write_pause_lock: Arc<RwLock<()>>,
}

/// A share of the budget, which is returned when this value is dropped.
#[derive(Debug)]
pub(super) struct BudgetReservation {
    total_in_flight_bytes: Arc<AtomicUsize>,
    bytes: usize,
}

impl InFlightBudget {
    pub(super) fn new(bytes_max: usize) -> InFlightBudget {
        InFlightBudget { in_flight_bytes: Arc::new(AtomicUsize::new(0)), bytes_max, write_pause_lock: Arc::default() }
    }

    pub(super) fn in_flight_bytes(&self) -> usize {
        self.in_flight_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn reserve(&self, bytes: usize) -> Result<BudgetReservation, NotCommitted> {
        let before = self.in_flight_bytes.fetch_add(bytes, Ordering::Relaxed);
        let share = BudgetReservation { total_in_flight_bytes: Arc::clone(&self.in_flight_bytes), bytes };
        if before + bytes > self.bytes_max {
            return Err(NotCommitted::Busy { in_flight_bytes: before, max_bytes: self.bytes_max, retry_after_s: 1 });
        }
        Ok(share)
    }
}

impl Drop for BudgetReservation {
    fn drop(&mut self) {
        self.total_in_flight_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
