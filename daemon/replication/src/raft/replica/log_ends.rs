//! Records at which time the log ended at which index. This gives the lag of a peer in time, and the age of the oldest entry.

use crate::clock::Timestamp;
use std::collections::VecDeque;
use std::time::Duration;

/// Upper bound of the recorded observations. Older observations are thinned out more, because a gap matters less the longer ago it is.
const SAMPLES_MAX: usize = 7200;

/// The last index of this node's log at the times when it was seen to have grown, oldest first.
#[derive(Debug, Default)]
pub(in crate::raft) struct LogEndHistory(VecDeque<(Timestamp, u64)>);

impl LogEndHistory {
    /// Records that the log ends at `end` now.
    pub(in crate::raft) fn record(&mut self, now: Timestamp, end: u64) {
        let before = self.0.back().map(|(_, end)| *end);
        if before.is_some_and(|before| end < before) {
            // The log was truncated under another leader, so the earlier observations belong to another log.
            self.0.clear();
        }
        if before != Some(end) {
            self.0.push_back((now, end));
        }
        if self.0.len() > SAMPLES_MAX {
            self.downsample(now);
        }
    }

    /// Removes the observation whose loss matters least: the one that leaves the smallest gap in relation to its age. The first and the
    /// last one stay.
    fn downsample(&mut self, now: Timestamp) {
        let time_of = |at: usize| self.0[at].0;
        let loss = |at: usize| {
            let gap = time_of(at + 1).since(time_of(at - 1));
            let age = now.since(time_of(at));
            gap.as_secs_f64() / age.as_secs_f64()
        };
        let least = (1..self.0.len() - 1).map(|at| (at, loss(at))).min_by(|(_, a), (_, b)| a.total_cmp(b));
        if let Some((at, _)) = least {
            self.0.remove(at);
        }
    }

    /// Returns the time since the log was seen to have grown beyond `matched`, which is the minimum lag. `None`: it was not seen to have grown.
    pub(in crate::raft) fn lag_time(&self, now: Timestamp, matched: u64) -> Option<Duration> {
        self.first_time_beyond(matched).map(|at| now.since(at))
    }

    /// Returns the time at which the log was first seen to have grown beyond this index.
    pub(super) fn first_time_beyond(&self, index: u64) -> Option<Timestamp> {
        self.0.get(self.0.partition_point(|(_, end)| *end <= index)).map(|(at, _)| *at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at_second(s: u64) -> Timestamp {
        Timestamp::from_start(Duration::from_secs(s))
    }

    fn history_of(ends: &[(u64, u64)]) -> LogEndHistory {
        let mut log = LogEndHistory::default();
        ends.iter().for_each(|(s, end)| log.record(at_second(*s), *end));
        log
    }

    #[test]
    fn the_lag_time_of_a_peer_counts_from_when_the_log_grew_beyond_its_last_entry() {
        let log = history_of(&[(1, 10), (2, 20), (3, 20), (4, 20), (5, 30)]);
        for (matched, seconds) in
            [(30, None), (29, Some(4)), (20, Some(4)), (19, Some(7)), (10, Some(7)), (9, Some(8)), (0, Some(8))]
        {
            assert_eq!(log.lag_time(at_second(9), matched), seconds.map(Duration::from_secs), "has {matched}");
        }
        assert_eq!(LogEndHistory::default().lag_time(at_second(9), 0), None, "nothing was seen yet");
    }

    #[test]
    fn truncating_the_log_discards_later_samples() {
        let log = history_of(&[(1, 10), (2, 50), (3, 40), (4, 45)]);
        assert_eq!(log.lag_time(at_second(9), 20), Some(Duration::from_secs(6)), "since it was first seen");
        assert_eq!(log.lag_time(at_second(9), 44), Some(Duration::from_secs(5)));
    }

    #[test]
    fn the_number_of_samples_is_bounded_and_they_reach_back_to_the_start() {
        let mut log = LogEndHistory::default();
        (0..8_000).for_each(|s| log.record(at_second(s), s));
        assert_eq!(log.0.len(), SAMPLES_MAX);
        assert_eq!(log.lag_time(at_second(8_000), 7_998), Some(Duration::from_secs(1)));
        let far = log.lag_time(at_second(8_000), 1_999).unwrap().as_secs();
        assert!((5_950..=6_000).contains(&far), "of {far} s ago there is a look");
        assert_eq!(log.0.front(), Some(&(at_second(0), 0)));
    }

    #[test]
    fn the_age_of_the_oldest_entry_comes_from_the_first_sample_beyond_the_purged_index() {
        let log = history_of(&[(1, 10), (2, 20), (9, 30)]);
        assert_eq!(
            log.lag_time(at_second(10), 0),
            Some(Duration::from_secs(9)),
            "older than the start of this node: at least this old"
        );
        assert_eq!(log.lag_time(at_second(10), 20), Some(Duration::from_secs(1)));
        assert_eq!(log.lag_time(at_second(10), 30), None, "everything is purged");
    }
}
