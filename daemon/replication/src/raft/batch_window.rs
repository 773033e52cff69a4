//! Lets a round wait for the clients that took part in the last one.
//!
//! Waiting reads share a request to other members, and waiting writes share a log entry. A client that was answered often sends its next
//! request at once. If the next round began with the first of these requests, the others would miss it. The clients would be divided among
//! two small rounds that alternate, and each request would take the time of two rounds.

use konsul_api::sync::lock;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A round never waits longer than this.
const BATCH_WAIT_MAX: Duration = Duration::from_millis(4);

/// Whether the client of a write is likely to send the next one as soon as it has the response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientPace {
    /// It has done so the last time, or nothing is known about it. The next round waits for it.
    Prompt,
    /// It writes at times of its own, so waiting for it would only delay the others.
    Independent,
}

impl ClientPace {
    /// Judges by the time since the client has got the response to its last write; `None`: this is its first one.
    pub fn after_pause(pause: Option<Duration>) -> ClientPace {
        // Under full load, a client also has to wait for a processor.
        if pause.is_some_and(|pause| pause < 2 * BATCH_WAIT_MAX) { ClientPace::Prompt } else { ClientPace::Independent }
    }
}

#[derive(Debug, Default)]
pub(super) struct BatchWindow {
    last_batch: Mutex<Option<LastBatch>>,
    /// The number of requests that a round waits for, or 0 while no round waits.
    awaited_requests: AtomicUsize,
    all_arrived: Notify,
}

/// The end of the last round, from which the next one derives how long it waits.
#[derive(Debug, Clone, Copy)]
struct LastBatch {
    /// The requests that the next round waits for.
    expected_requests: usize,
    /// The next round waits at most as long as the last one took.
    wait_deadline: Instant,
}

impl BatchWindow {
    /// Notes that a round ends. `expected_requests`: those that it answers, and those that came meanwhile. The next round waits for as
    /// many.
    pub(super) fn end_batch(&self, expected_requests: usize, began: Instant) {
        let wait_deadline = Instant::now() + began.elapsed().min(BATCH_WAIT_MAX);
        *lock(&self.last_batch) = Some(LastBatch { expected_requests, wait_deadline });
    }

    /// Notes that a request joined those that wait for the next round. `waiting`: their number. The caller holds the lock that guards them.
    pub(super) fn record_waiting_count(&self, waiting: usize) {
        if waiting == self.awaited_requests.load(Ordering::Relaxed) {
            self.all_arrived.notify_one();
        }
    }

    /// Waits until as many requests are queued as at the end of the last round, or until that round's deadline. `waiting` counts the queued
    /// requests under the lock that guards them. `timer` sleeps until the given time.
    pub(super) async fn wait<T: Future>(&self, waiting: impl Fn() -> usize, timer: impl FnOnce(Instant) -> T) {
        // The record is taken, so that requests that arrive after the next round began do not wait for the same clients.
        let last = lock(&self.last_batch).take();
        let Some(last) = last.filter(|last| last.wait_deadline > Instant::now()) else { return };
        self.awaited_requests.store(last.expected_requests, Ordering::Relaxed);
        let complete = async {
            // A request that joins after this count sees the new value of `awaited_requests`, because both take the lock.
            while waiting() < last.expected_requests {
                self.all_arrived.notified().await;
            }
        };
        tokio::select! {
            biased;
            () = complete => {}
            // Some clients did not return.
            _ = timer(last.wait_deadline) => {}
        }
        self.awaited_requests.store(0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};

    #[tokio::test]
    async fn a_batch_waits_until_the_expected_requests_arrive_or_its_deadline_passes() {
        let (gathering, waiting) = (BatchWindow::default(), Mutex::new(1));
        let count = || *lock(&waiting);
        gathering.wait(count, |_| pending::<()>()).await;

        let expect = |expected_requests, wait_deadline| {
            *lock(&gathering.last_batch) = Some(LastBatch { expected_requests, wait_deadline })
        };
        let later = Instant::now() + Duration::from_secs(3600);
        expect(3, later);
        let join = async {
            for _ in 0..2 {
                tokio::task::yield_now().await;
                let mut waiting = lock(&waiting);
                *waiting += 1;
                gathering.record_waiting_count(*waiting);
            }
        };
        tokio::join!(gathering.wait(count, |_| pending::<()>()), join);
        assert_eq!(count(), 3);

        expect(4, later);
        gathering.wait(count, ready).await;
        expect(4, Instant::now());
        gathering.wait(count, |_| pending::<()>()).await;
    }

    #[test]
    fn the_wait_after_a_slow_batch_is_capped() {
        let gathering = BatchWindow::default();
        gathering.end_batch(2, Instant::now() - Duration::from_secs(1));
        let last = lock(&gathering.last_batch).unwrap();
        assert!(last.expected_requests == 2 && last.wait_deadline <= Instant::now() + BATCH_WAIT_MAX);
    }
}
