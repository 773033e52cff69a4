//! Records when entries were committed and applied, for traces. Nothing is recorded while tracing is off.

use crate::telemetry::trace;
use konsul_api::sync::lock;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::SystemTime;

/// The number of recorded periods. A trace reads them as soon as its entry is applied.
const PERIODS_MAX: usize = 4096;

/// The periods in which entries were processed. Each period covers all entries up to an index.
#[derive(Debug, Default)]
pub(super) struct EntryTimes(Mutex<RecordedPeriods>);

#[derive(Debug, Default)]
struct RecordedPeriods {
    periods: VecDeque<(u64, SystemTime, SystemTime)>,
    /// The last index whose period was already discarded.
    discarded_upto: u64,
}

impl EntryTimes {
    /// Returns the current time if tracing is on.
    pub(super) fn now_if_tracing() -> Option<SystemTime> {
        trace::is_on().then(SystemTime::now)
    }

    /// Records that all entries up to `upto` were processed since `began`. `None` means that tracing is off.
    pub(super) fn record_period(&self, upto: u64, began: Option<SystemTime>) {
        let Some(began) = began else { return };
        let mut kept = lock(&self.0);
        // Entries are applied again if they did not fit the disk. Their callers were answered the first time.
        if kept.periods.back().is_some_and(|(known, ..)| *known >= upto) {
            return;
        }
        kept.periods.push_back((upto, began, SystemTime::now()));
        if kept.periods.len() > PERIODS_MAX
            && let Some((upto, ..)) = kept.periods.pop_front()
        {
            kept.discarded_upto = upto;
        }
    }

    /// Returns the period in which this entry was processed, if it is known.
    pub(super) fn period_of(&self, index: u64) -> Option<(SystemTime, SystemTime)> {
        let kept = lock(&self.0);
        if index <= kept.discarded_upto {
            return None;
        }
        let at = kept.periods.partition_point(|(upto, ..)| *upto < index);
        kept.periods.get(at).map(|(_, began, ended)| (*began, *ended))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_belongs_to_the_first_period_that_covers_it_and_old_periods_are_discarded() {
        let times = EntryTimes::default();
        let at = |n| SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(n);
        let last = u64::try_from(PERIODS_MAX).unwrap() + 1;
        (1..=last).for_each(|n| times.record_period(n * 10, Some(at(n))));
        for (index, began) in
            [(10, None), (11, Some(at(2))), (20, Some(at(2))), (21, Some(at(3))), (last * 10 + 1, None)]
        {
            assert_eq!(times.period_of(index).map(|(began, _)| began), began, "{index}");
        }
        times.record_period(last * 10 - 5, Some(at(1)));
        assert_eq!(times.period_of(last * 10 - 5).map(|(began, _)| began), Some(at(last)), "it is applied again");
        times.record_period(99_999_999, None);
        assert_eq!(times.period_of(99_999_999), None, "nobody asks");
    }
}
