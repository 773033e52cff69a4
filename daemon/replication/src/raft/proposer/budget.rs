//! Limits the bytes of commands that are on their way into the log.
//!
//! Entries are committed in order, so every write waits for the bytes before it. Therefore only as many bytes enter the log as keep the network
//! busy. Further commands wait here, where small ones can pass them, and where a refusal is still certain. Large and medium commands have a
//! window each, so that a flood of one kind refuses none of the other.

use super::super::messages::{LocalFault, NotCommitted};
use super::super::replica::{LocalFaults, Replica};
use konsul_api::sync::lock;
use konsul_api::time::millis;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, RwLock, Semaphore};
use tokio::time::{Instant, timeout};

/// Commands up to this size never wait for a window.
const SMALL_BYTES_MAX: usize = 1 << 10;
/// Upper bound of the commands that are grouped. Copying a larger command costs more than grouping saves.
pub(super) const GROUPABLE_BYTES_MAX: usize = 16 << 10;
/// The subject of the warning about refused commands.
const OVERLOAD_FAULT: &str = "write-overload";
/// How long that warning lasts.
const OVERLOAD_RETENTION: Duration = Duration::from_secs(60);

/// Bytes of proposals that are not yet answered. openraft's own queues are bounded by count only.
#[derive(Debug)]
pub(super) struct InFlightBudget {
    in_flight_bytes: Arc<AtomicUsize>,
    bytes_max: usize,
    medium_window: Window,
    large_window: Window,
    /// The last time at which a command has waited in vain for its window.
    overloaded_at: Mutex<Option<Instant>>,
    /// Each write on its way into the log holds the read lock. An operation that needs the log to stay unchanged holds the write lock.
    pub(super) write_pause_lock: RwLock<()>,
}

/// Admits commands in the order of their arrival, up to a number of bytes. A larger command is admitted alone.
#[derive(Debug)]
struct Window {
    free_bytes: Arc<Semaphore>,
    bytes_max: usize,
}

/// A share of the budget, which is returned when this value is dropped.
#[derive(Debug)]
pub(super) struct BudgetReservation {
    total_in_flight_bytes: Arc<AtomicUsize>,
    bytes: usize,
    window_permit: Option<OwnedSemaphorePermit>,
}

impl InFlightBudget {
    pub(super) fn new(bytes_max: usize, medium_bytes_max: usize, large_bytes_max: usize) -> InFlightBudget {
        InFlightBudget {
            in_flight_bytes: Arc::default(),
            bytes_max,
            medium_window: Window::new(medium_bytes_max),
            large_window: Window::new(large_bytes_max),
            overloaded_at: Mutex::default(),
            write_pause_lock: RwLock::default(),
        }
    }

    pub(super) fn in_flight_bytes(&self) -> usize {
        self.in_flight_bytes.load(Ordering::Relaxed)
    }

    /// Reserves the memory of a command that does not wait for a window.
    pub(super) fn reserve(&self, bytes: usize) -> Result<BudgetReservation, NotCommitted> {
        let add = |before: usize| Some(before + bytes).filter(|sum| *sum <= self.bytes_max);
        let added = self.in_flight_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, add);
        added.map_err(|before| busy_error(before, self.bytes_max))?;
        Ok(BudgetReservation { total_in_flight_bytes: Arc::clone(&self.in_flight_bytes), bytes, window_permit: None })
    }

    /// Reserves the memory of a command. Unless the command is small, also waits to enter the window for its size, for at most half of the
    /// time limit of a write.
    pub(super) async fn admit(&self, bytes: usize, replica: &Replica) -> Result<BudgetReservation, NotCommitted> {
        let mut share = self.reserve(bytes)?;
        let Some(window) = self.window_for(bytes) else { return Ok(share) };
        let wait_max = replica.settings.propose_timeout / 2;
        share.window_permit = window.enter(bytes, wait_max).await;
        if share.window_permit.is_some() {
            return Ok(share);
        }
        // The wait has timed out. That counts as overload only if a leader is known.
        if !replica.leader_contact().is_leader_known {
            return Err(NotCommitted::NoLeader { waited_ms: millis(wait_max) });
        }
        *lock(&self.overloaded_at) = Some(Instant::now());
        Err(busy_error(self.in_flight_bytes(), window.bytes_max))
    }

    fn window_for(&self, bytes: usize) -> Option<&Window> {
        if bytes <= SMALL_BYTES_MAX {
            None
        } else if bytes <= GROUPABLE_BYTES_MAX {
            Some(&self.medium_window)
        } else {
            Some(&self.large_window)
        }
    }

    pub(super) fn report_overload(&self, faults: &LocalFaults) {
        let is_overloaded = lock(&self.overloaded_at).is_some_and(|at| at.elapsed() < OVERLOAD_RETENTION);
        let fault = is_overloaded.then(|| LocalFault {
            text: "has refused large writes with 429".to_owned(),
            cause: "clients write more than the links or the disks of the servers carry".to_owned(),
            prevents_serving: false,
        });
        let has_changed = faults.set(OVERLOAD_FAULT, fault);
        if has_changed && is_overloaded {
            tracing::warn!("large writes are refused, because they arrive faster than the cluster commits them");
        }
    }
}

fn busy_error(in_flight_bytes: usize, max_bytes: usize) -> NotCommitted {
    NotCommitted::Busy { in_flight_bytes, max_bytes, retry_after_s: 1 }
}

impl Window {
    fn new(bytes_max: usize) -> Window {
        Window { free_bytes: Arc::new(Semaphore::new(bytes_max)), bytes_max }
    }

    /// Returns `None` if it is not the turn of this command within `wait_max`.
    async fn enter(&self, bytes: usize, wait_max: Duration) -> Option<OwnedSemaphorePermit> {
        let bytes = u32::try_from(bytes.min(self.bytes_max)).expect("a window is smaller than 4 GiB");
        // The semaphore is never closed.
        timeout(wait_max, Arc::clone(&self.free_bytes).acquire_many_owned(bytes)).await.ok()?.ok()
    }
}

impl BudgetReservation {
    pub(super) fn covers(&self, command: &[u8]) -> bool {
        command.len() <= self.bytes
    }
}

impl Drop for BudgetReservation {
    fn drop(&mut self) {
        let before = self.total_in_flight_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        debug_assert!(before >= self.bytes, "a reservation returns only bytes that it has taken");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT_MAX: Duration = Duration::from_secs(5);

    #[tokio::test(start_paused = true)]
    async fn a_full_window_delays_and_then_refuses_only_commands_of_its_kind() {
        let budget = InFlightBudget::new(64 << 20, 32 << 10, 2 << 20);
        let enter = async |bytes| budget.window_for(bytes).unwrap().enter(bytes, WAIT_MAX).await;
        let oversized = enter(8 << 20).await.expect("it is admitted alone");
        assert!(enter(400 << 10).await.is_none());
        assert!(enter(GROUPABLE_BYTES_MAX).await.is_some());
        assert!(budget.window_for(SMALL_BYTES_MAX).is_none());
        let commit = async move {
            tokio::time::sleep(WAIT_MAX / 2).await;
            drop(oversized);
        };
        assert!(tokio::join!(enter(400 << 10), commit).0.is_some(), "a burst only waits");
    }
}
