//! Decides whether the state at a requested point in time is certainly known, and which log entries belong to it. Every command that takes
//! a point in time relies on this.
//!
//! A point in time is known only if the log also has something later: a later entry, or proof that the log ends where the cluster is now.
//! Otherwise entries may be missing, and an older state would be taken for the requested one.
//!
//! Entries have the time of a leader's clock, which may be wrong. Their cluster clock never goes back, so it shows which entries were
//! accepted later than their leader's clock says. A point in time in between is refused. The exception is a clock that was far behind and
//! then returned, as after a start with an empty battery: it is the wrong one, and casts no doubt on the time before.
//!
//! Each entry has the time of its leader's clock, which may be wrong. Differences of up to 3 s between leaders are
//! ignored, and the times between two entries that are further out of order are refused. The files of a single host
//! cannot reveal that its clock was wrong.

use konsul_api::{archive::LOG_END_MESSAGE_PREFIX, time::rfc3339};
use konsul_state::CommandTimes;

/// The clocks of successive leaders may differ by this much without any doubt about a point in time. `konsulctl doctor` reports larger
/// differences.
const TOLERATED_CLOCK_SKEW_MS: u64 = 3_000;
/// Leaders may alternate whose clocks differ by hours, and either may be right. A clock that is further behind has lost its date.
const PLAUSIBLE_CLOCK_LAG_MS_MAX: u64 = 24 * 3_600_000;

/// The requested point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreTarget {
    /// The end of the available log.
    EndOfLog,
    /// The state after the log entry with this index.
    Index(u64),
    /// The state before the first entry that was accepted after this time, in milliseconds since 1970.
    Time(u64),
}

/// The time at which an entry was accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AcceptTime {
    At(CommandTimes),
    /// An internal entry of Raft, which changes no data.
    RaftInternalEntry,
    /// A command of cluster version 2, which has no time.
    Unknown,
}

/// The index and time of a log entry, which are all that the decision needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EntryIndexAndTime {
    pub index: u64,
    pub accept_time: AcceptTime,
}

/// The state at the requested point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestorePoint {
    /// The last entry that is part of the state.
    pub index: u64,
    /// The time at which the last command in the state was accepted; 0 if unknown.
    pub time_ms: u64,
    /// The number of later entries in the log.
    pub later_entry_count: u64,
}

/// The reason why the state at a point in time is not known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RestorePointError {
    #[error("the base archive is newer than the requested time")]
    BeforeArchive,
    #[error("{}{last_index}{} (--at-index {last_index} gives that state)", LOG_END_MESSAGE_PREFIX, describe_time(*time_ms))]
    AfterEndOfLog { last_index: u64, time_ms: u64 },
    #[error(
        "the log entries {first_index} to {last_index} have no time: the cluster had version 2 (`konsulctl upgrade finalize` changes that), or \
         the leader's clock was ahead; choose an entry with --at-index"
    )]
    EntriesWithoutTime { first_index: u64, last_index: u64 },
    #[error(
        "the leader's clock was wrong: the log entries {first_index} to {last_index} may have been accepted before or after this time; \
         choose one with --at-index"
    )]
    Ambiguous { first_index: u64, last_index: u64 },
}

fn describe_time(time_ms: u64) -> String {
    if time_ms == 0 { String::new() } else { format!(", accepted at {}", rfc3339(time_ms)) }
}

/// Searches a log for a point in time, entry by entry.
#[derive(Debug, Clone)]
pub(super) struct RestorePointSearch {
    target: RestoreTarget,
    /// Clocks that are later than this are ahead.
    now_ms: u64,
    reached_point: RestorePoint,
    /// The last entry that was examined.
    last_examined_index: u64,
    /// The first command without a usable time since the last one that has one.
    first_untimed_index: Option<u64>,
    /// The largest difference of a leader's clock and the cluster clock until now. It grows while all nodes are stopped, and never shrinks
    /// unless a clock is wrong.
    clock_offset_ms_max: u64,
    /// The first and last entry of which the times do not prove on which side of the point in time they are.
    ambiguous_range: Option<(u64, u64)>,
    /// The first and last entry after the point in time whose clock was far behind, unless the clock has returned since.
    lagging_clock_range: Option<(u64, u64)>,
}

impl RestorePointSearch {
    /// Begins after an archive whose last entry is `index`. `accepted` are the times of its last command, or zeros if unknown.
    pub(super) fn after_archive(
        index: u64,
        accepted: CommandTimes,
        target: RestoreTarget,
        now_ms: u64,
    ) -> Result<RestorePointSearch, RestorePointError> {
        let is_archive_after_target = match target {
            RestoreTarget::EndOfLog => false,
            RestoreTarget::Index(wanted) => index > wanted,
            RestoreTarget::Time(wanted_ms) => accepted.wall_ms > wanted_ms,
        };
        if is_archive_after_target {
            return Err(RestorePointError::BeforeArchive);
        }
        let reached_point = RestorePoint { index, time_ms: accepted.wall_ms, later_entry_count: 0 };
        let first_untimed_index = (accepted.wall_ms == 0).then_some(index);
        Ok(RestorePointSearch {
            target,
            now_ms,
            reached_point,
            last_examined_index: index,
            first_untimed_index,
            clock_offset_ms_max: leader_clock_offset_ms(accepted),
            ambiguous_range: None,
            lagging_clock_range: None,
        })
    }

    /// Examines the next entry of the log. The reached point advances up to the first entry after the target; from there on, entries are
    /// only counted.
    pub(super) fn examine_entry(&mut self, entry: EntryIndexAndTime) {
        self.last_examined_index = entry.index;
        // A time in the future comes from a clock that was ahead, so it counts as unknown.
        let accepted = match entry.accept_time {
            AcceptTime::At(times) if times.wall_ms > self.now_ms => AcceptTime::Unknown,
            accepted => accepted,
        };
        let is_after_target = match (self.target, accepted) {
            (RestoreTarget::Index(wanted), _) => entry.index > wanted,
            (RestoreTarget::Time(wanted_ms), AcceptTime::At(times)) => times.wall_ms > wanted_ms,
            (RestoreTarget::Time(_), AcceptTime::RaftInternalEntry | AcceptTime::Unknown)
            | (RestoreTarget::EndOfLog, _) => false,
        };
        if let RestoreTarget::Time(wanted_ms) = self.target
            && let AcceptTime::At(times) = accepted
        {
            self.record_ambiguity(entry.index, times, wanted_ms);
        }
        if is_after_target || self.reached_point.later_entry_count > 0 {
            self.reached_point.later_entry_count += 1;
            return;
        }
        self.reached_point.index = entry.index;
        match accepted {
            AcceptTime::At(times) => {
                self.reached_point.time_ms = times.wall_ms;
                self.first_untimed_index = None;
            }
            AcceptTime::Unknown => {
                self.first_untimed_index.get_or_insert(entry.index);
            }
            AcceptTime::RaftInternalEntry => {}
        }
    }

    /// Records whether the times of this entry leave open on which side of the point in time it is.
    fn record_ambiguity(&mut self, index: u64, times: CommandTimes, wanted_ms: u64) {
        if times.wall_ms > wanted_ms {
            // An entry after the point in time is not ambiguous. If its clock has caught up, the lagging entries before it no longer count.
            let has_clock_caught_up =
                leader_clock_offset_ms(times).saturating_add(TOLERATED_CLOCK_SKEW_MS) >= self.clock_offset_ms_max;
            if has_clock_caught_up {
                self.lagging_clock_range = None;
            }
            return;
        }
        self.clock_offset_ms_max = self.clock_offset_ms_max.max(leader_clock_offset_ms(times));
        let latest_possible_ms = times.cluster_ms.saturating_add(self.clock_offset_ms_max);
        let may_be_after_target = latest_possible_ms > wanted_ms.saturating_add(TOLERATED_CLOCK_SKEW_MS);
        let follows_later_entry = self.reached_point.later_entry_count > 0;
        let is_far_behind = times.wall_ms.saturating_add(PLAUSIBLE_CLOCK_LAG_MS_MAX) < self.reached_point.time_ms;
        if follows_later_entry && is_far_behind {
            extend_range(&mut self.lagging_clock_range, index);
        } else if follows_later_entry || may_be_after_target {
            extend_range(&mut self.ambiguous_range, index);
        }
    }

    /// Decides at the end of the available log. `present` is the last entry that the cluster has applied by now, if known.
    pub(super) fn decide(self, present: Option<u64>) -> Result<RestorePoint, RestorePointError> {
        let point = self.reached_point;
        let is_covered_by_log = match self.target {
            RestoreTarget::EndOfLog => true,
            RestoreTarget::Index(wanted) => self.last_examined_index >= wanted,
            RestoreTarget::Time(_) => {
                if let Some((first_index, last_index)) = self.ambiguous_range.or(self.lagging_clock_range) {
                    return Err(RestorePointError::Ambiguous { first_index, last_index });
                }
                if let Some(first_index) = self.first_untimed_index {
                    return Err(RestorePointError::EntriesWithoutTime { first_index, last_index: point.index });
                }
                // The log covers the time if it has a later entry, or if the cluster has no further entries.
                point.later_entry_count > 0 || present.is_some_and(|present| self.last_examined_index >= present)
            }
        };
        if !is_covered_by_log {
            return Err(RestorePointError::AfterEndOfLog {
                last_index: self.last_examined_index,
                time_ms: point.time_ms,
            });
        }
        Ok(point)
    }
}

/// Makes `index` the last entry of a range, and also its first one if there is no range yet.
fn extend_range(range: &mut Option<(u64, u64)>, index: u64) {
    match range {
        Some((_, last)) => *last = index,
        None => *range = Some((index, index)),
    }
}

/// Returns how far the leader's clock is ahead of the cluster clock, which begins at zero.
fn leader_clock_offset_ms(accepted: CommandTimes) -> u64 {
    accepted.wall_ms.saturating_sub(accepted.cluster_ms)
}

#[cfg(test)]
mod tests;
