//! The common schedule of periodic tasks.
//!
//! Waking a thread costs more than most of these tasks do. With timers of their own, they would wake an idle server one after the other.

use konsul_api::time::millis;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::time::{Instant, Sleep, sleep_until};

/// tokio sorts its timers into slots of this length, counted from the start of the runtime. It wakes the thread at the beginning of each
/// slot that has a timer, so a timer that expires just then costs one wake-up instead of two.
const SLOT_MS: u64 = 64;

static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Begins the schedule. If this happens just before the runtimes are built, the ticks fall on the beginnings of their slots.
pub fn start() {
    LazyLock::force(&ORIGIN);
}

/// Sleeps until the next tick of this interval, which is the same for all tasks. The ticks keep the interval on average, and each is less
/// than 64 ms late. The next one may be due at once, so use `sleep` to wait for a minimum time.
pub fn next_tick(interval: Duration) -> Sleep {
    sleep_until(*ORIGIN + Duration::from_millis(tick_after_ms(millis(ORIGIN.elapsed()), millis(interval))))
}

fn tick_after_ms(now_ms: u64, interval_ms: u64) -> u64 {
    // A tick that was due within the present slot is still to come.
    let slot_began_ms = now_ms - now_ms % SLOT_MS;
    (slot_began_ms + 1).next_multiple_of(interval_ms).next_multiple_of(SLOT_MS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::iter::successors;

    fn ticks_of_first_minute(interval_ms: u64) -> Vec<u64> {
        let ticks = successors(Some(0), |now_ms| Some(tick_after_ms(*now_ms, interval_ms)));
        ticks.take_while(|ms| *ms < 60_000).collect()
    }

    #[test]
    fn ticks_keep_their_interval_without_drift() {
        for interval_ms in [100, 250, 500, 1_000, 2_000] {
            for (count, at_ms) in (0..).zip(ticks_of_first_minute(interval_ms)) {
                let due_ms = count * interval_ms;
                assert!((due_ms..due_ms + SLOT_MS).contains(&at_ms), "tick {count} of {interval_ms} ms at {at_ms}");
            }
        }
    }

    #[test]
    fn a_task_shares_its_ticks_with_the_more_frequent_ones_whenever_it_begins_to_wait() {
        let frequent = ticks_of_first_minute(100);
        assert!(ticks_of_first_minute(500).iter().all(|at_ms| frequent.contains(at_ms)));
        assert_eq!([512, 990, 1_023].map(|now_ms| tick_after_ms(now_ms, 500)), [1_024; 3]);
    }
}
