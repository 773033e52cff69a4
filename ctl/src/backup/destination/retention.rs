//! Decides which archives are kept: a pure rule.

use chrono::{NaiveDate, Weekday};
use std::collections::BTreeSet;

/// How many are kept of each kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RetentionPolicy {
    pub(crate) keep_last: usize,
    pub(crate) keep_daily: usize,
    pub(crate) keep_weekly: usize,
    pub(crate) keep_monthly: usize,
}

impl RetentionPolicy {
    /// Returns the default rules: a day of hourly archives, a week of daily ones and a month of weekly ones.
    pub(crate) fn standard() -> Self {
        Self { keep_last: 24, keep_daily: 7, keep_weekly: 5, keep_monthly: 0 }
    }

    /// Returns whether no rule keeps anything.
    pub(crate) fn keeps_nothing(self) -> bool {
        self.keep_last + self.keep_daily + self.keep_weekly + self.keep_monthly == 0
    }

    /// Decides for each archive of one cluster whether it is kept. The list begins with the newest one, which is always kept.
    pub(crate) fn keep_mask(self, newest_first: &[NaiveDate]) -> Vec<bool> {
        let mut kept = vec![false; newest_first.len()];
        for is_kept in kept.iter_mut().take(self.keep_last.max(1)) {
            *is_kept = true;
        }
        // Keep the newest archive of each of the last `count` days, weeks and months that have one. The periods are in the notation of
        // strftime(3). Weeks begin on Monday.
        for (period, count) in [("%F", self.keep_daily), ("%G %V", self.keep_weekly), ("%Y %m", self.keep_monthly)] {
            let mut kept_periods = BTreeSet::new();
            for (is_kept, day) in kept.iter_mut().zip(newest_first) {
                if kept_periods.len() >= count {
                    break;
                }
                let is_newest_of_period = kept_periods.insert(day.format(period).to_string());
                *is_kept |= is_newest_of_period;
            }
        }
        kept
    }

    /// Returns the Monday of the oldest week of which an archive is kept as a weekly one.
    pub(crate) fn start_of_kept_weeks(self, days: &[NaiveDate]) -> Option<NaiveDate> {
        let mondays: BTreeSet<NaiveDate> = days.iter().map(|day| day.week(Weekday::Mon).first_day()).collect();
        mondays.into_iter().rev().take(self.keep_weekly).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use chrono::Days;

    /// Returns the day that is this many days after 1970-01-01.
    fn day(number: u64) -> NaiveDate {
        NaiveDate::default() + Days::new(number)
    }

    #[test]
    fn retention_rules_are_independent_and_the_newest_archive_is_always_kept() {
        let nothing = RetentionPolicy { keep_last: 0, keep_daily: 0, keep_weekly: 0, keep_monthly: 0 };
        // Two archives per day for 70 days.
        let days: Vec<NaiveDate> = (0..140).map(|n| day(20_000 - n / 2)).collect();
        let kept = |keep: RetentionPolicy| {
            let plan = keep.keep_mask(&days);
            (0..days.len()).filter(|n| plan[*n]).collect::<Vec<_>>()
        };
        assert_eq!(kept(nothing), [0]);
        assert_eq!(kept(RetentionPolicy { keep_last: 3, ..nothing }), [0, 1, 2]);
        assert_eq!(kept(RetentionPolicy { keep_daily: 3, ..nothing }), [0, 2, 4]);
        assert_eq!(kept(RetentionPolicy { keep_weekly: 3, ..nothing }).len(), 3);
        // The 70 days before day 20,000 are in four months.
        assert_eq!(kept(RetentionPolicy { keep_monthly: 12, ..nothing }).len(), 4);
        assert_eq!(kept(RetentionPolicy { keep_last: 500, ..nothing }).len(), 140);
        assert!(nothing.keep_mask(&[]).is_empty());
        // A day without an archive does not count.
        let with_a_gap = [day(20_000), day(19_000), day(18_000)];
        assert_eq!(RetentionPolicy { keep_daily: 2, ..nothing }.keep_mask(&with_a_gap), [true, true, false]);
    }
}
