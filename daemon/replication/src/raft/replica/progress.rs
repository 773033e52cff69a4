//! The one measure of a server's health: how long the oldest entry that it knows of has waited to be applied, and on the leader, to be
//! committed. It does not depend on the cause. The conditions of disks only explain it.
//!
//! A server is *stalled* if that wait exceeds its limit. Then it is a problem, and does not count towards the failure tolerance. It is
//! *outpaced* if other servers are clearly faster, too. Only then do its agents and its leadership move, because during a large restore or on
//! slow storage all servers wait alike. A server that a local fault prevents from serving counts as outpaced, too.
//!
//! The limit is 2.5 s, plus twice the time of the last disk write (at most 5 s), plus on a leader the time that its
//! pending writes take at 1 Mbit/s (at most 2.5 s). Another server is clearly faster if it has waited at most a quarter
//! as long, or 30 s less.
//!
//! Heartbeats do not prove that a server works, because they continue despite a full disk, a hanging thread, or a network that drops large
//! packets.

use super::super::messages::Progress;
use super::disk::STALL_THRESHOLD;
use super::log_ends::LogEndHistory;
use crate::clock::Timestamp;
use konsul_api::sync::lock;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// Another server is clearly faster if its longest wait fits this many times into that of this one.
pub(in crate::raft) const OUTPACED_FACTOR: u32 = 4;
/// It is also clearly faster if it has waited this much less, so that a long stall of all servers does not excuse the last one for hours.
const OUTPACED_MARGIN: Duration = Duration::from_secs(30);
/// The report of a member is ignored after this time.
const REPORT_LIFETIME: Duration = Duration::from_secs(2);
/// A hand-over for lack of progress is reported for this long.
const HANDOVER_RETENTION: Duration = Duration::from_secs(600);
/// The progress of a member without a current report.
pub(in crate::raft) const UNREPORTED_PROGRESS: Progress = Progress {
    oldest_entry_wait: Duration::ZERO,
    stall_threshold: STALL_THRESHOLD,
    next_entry_refusal: None,
    recent_handovers: 0,
    is_blocked_locally: false,
};
/// The value of a time while no entry waits.
const NO_ENTRY_WAITING: u64 = u64::MAX;

/// The positions of this node in the log at one time.
#[derive(Debug, Clone, Copy)]
pub(in crate::raft) struct LogPositions {
    pub(in crate::raft) commit_index: u64,
    pub(in crate::raft) applied_index: u64,
    /// Whether this node leads, and has writes that are not committed yet.
    pub(in crate::raft) has_uncommitted: bool,
    /// Whether this node has won an election, and no majority has acknowledged it yet. No wait before that counts against it: otherwise a slow
    /// election would cause the next one.
    pub(in crate::raft) is_unconfirmed_leader: bool,
}

/// The last report of another member.
#[derive(Debug, Clone, Copy)]
pub(in crate::raft) struct MemberProgress {
    pub(in crate::raft) progress: Progress,
    /// Whether it has the space to accept writes as the leader.
    pub(in crate::raft) has_space: bool,
    /// Whether its requests do not reach its leader.
    pub(in crate::raft) misses_leader: bool,

    /// Its longest wait for an entry or for its disk, since the present wait of this node began.
    pub(in crate::raft) longest_wait: Duration,
    pub(in crate::raft) received_at: Timestamp,
}

impl MemberProgress {
    /// Whether this member works, and is clearly faster than a node that has waited for this long.
    pub(in crate::raft) fn is_faster(&self, waited: Duration) -> bool {
        let enough = self.longest_wait.saturating_mul(OUTPACED_FACTOR).min(self.longest_wait + OUTPACED_MARGIN);
        // A stalled leader may itself be the reason why the requests of this member do not reach it.
        let progress = Progress { is_blocked_locally: false, ..self.progress };
        progress.unhealthy_reason().is_none() && waited >= enough
    }
}

/// The progress of this node, and the reports of the others. `tracker` writes it, and requests read only atomics.
#[derive(Debug)]
pub(in crate::raft) struct ProgressMeter {
    /// The highest index that is known to be committed. This node may lack the entry.
    known_commit_index: AtomicU64,
    /// The time at which the oldest entry that is not applied was known to be committed, in nanoseconds of the process clock.
    unapplied_since_ns: AtomicU64,
    history: Mutex<ProgressHistory>,
    is_outpaced: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct ProgressHistory {
    commits: LogEndHistory,
    /// The time at which this node last became the leader.
    leader_since: Timestamp,
    /// The last time at which this node did not lead.
    last_follower_at: Timestamp,
    /// The commit index of this leader, and the time since which it has not advanced although writes wait. It counts from the last commit,
    /// because a leader that works through a backlog commits what it is given.
    commit_waiting_since: Option<(u64, Timestamp)>,
    /// The additional time that the uncommitted writes may take because of their size.
    large_write_allowance: Duration,
    report_by_member: BTreeMap<u64, MemberProgress>,
    /// The times at which this node recently gave up leadership for lack of progress.
    handover_times: Vec<Timestamp>,
}

impl Default for ProgressMeter {
    fn default() -> ProgressMeter {
        ProgressMeter {
            known_commit_index: AtomicU64::new(0),
            unapplied_since_ns: AtomicU64::new(NO_ENTRY_WAITING),
            history: Mutex::default(),
            is_outpaced: watch::Sender::new(false),
        }
    }
}

impl ProgressMeter {
    /// Records the commit index in the message of a leader.
    pub(in crate::raft) fn record_commit_index(&self, index: u64) {
        self.known_commit_index.fetch_max(index, Ordering::Relaxed);
    }

    /// Records the positions of this node, and updates two waits: since when a committed entry is not applied, and since when this leader's
    /// commit index stands still. `transfer_time`: how long its uncommitted writes may take on a slow network.
    pub(in crate::raft) fn record_positions(&self, now: Timestamp, sample: LogPositions, transfer_time: Duration) {
        self.record_commit_index(sample.commit_index);
        let committed = self.known_commit_index.load(Ordering::Relaxed);
        let mut history = lock(&self.history);
        history.commits.record(now, committed);
        if sample.is_unconfirmed_leader {
            history.leader_since = now;
            history.commit_waiting_since = None;
        }
        let unapplied_since =
            history.commits.first_time_beyond(sample.applied_index).map(|since| since.max(history.leader_since));
        self.unapplied_since_ns.store(unapplied_since.map_or(NO_ENTRY_WAITING, Timestamp::as_nanos), Ordering::Relaxed);
        history.commit_waiting_since = match history.commit_waiting_since {
            _ if !sample.has_uncommitted => None,
            Some((index, since)) if index == committed => Some((index, since)),
            Some(_) | None => Some((committed, now)),
        };
        history.large_write_allowance =
            if sample.has_uncommitted { transfer_time.min(STALL_THRESHOLD) } else { Duration::ZERO };
    }

    /// Records that this node does not lead now.
    pub(in crate::raft) fn record_not_leading(&self, now: Timestamp) {
        lock(&self.history).last_follower_at = now;
    }

    /// Returns for how long this node has led since a majority first acknowledged it.
    pub(in crate::raft) fn time_as_leader(&self, now: Timestamp) -> Duration {
        now.since(lock(&self.history).last_follower_at)
    }

    /// Returns for how long the state of this node has lacked a committed entry.
    pub(in crate::raft) fn apply_wait(&self, now: Timestamp) -> Duration {
        match self.unapplied_since_ns.load(Ordering::Relaxed) {
            NO_ENTRY_WAITING => Duration::ZERO,
            since => now.since(Timestamp::from_nanos(since)),
        }
    }

    /// Returns the measure of progress.
    pub(in crate::raft) fn oldest_entry_wait(&self, now: Timestamp) -> Duration {
        let commit_wait = lock(&self.history).commit_waiting_since.map(|(_, since)| now.since(since));
        self.apply_wait(now).max(commit_wait.unwrap_or_default())
    }

    /// Returns the wait from which on this node is stalled. An entry may wait for the write before its own, so a disk that completes
    /// its writes slowly extends the limit by two of them.
    pub(super) fn stall_threshold(&self, last_write: Duration) -> Duration {
        STALL_THRESHOLD + last_write.min(STALL_THRESHOLD) * 2 + lock(&self.history).large_write_allowance
    }

    /// Records that this node gives up leadership for lack of progress, or because requests do not reach it.
    pub(in crate::raft) fn record_handover(&self, now: Timestamp) {
        lock(&self.history).handover_times.push(now);
    }

    /// Counts the recent hand-overs.
    pub(super) fn recent_handovers(&self, now: Timestamp) -> usize {
        let handovers = &mut lock(&self.history).handover_times;
        handovers.retain(|at| now.since(*at) < HANDOVER_RETENTION);
        handovers.len()
    }

    /// Records the report of a member.
    pub(in crate::raft) fn record_report(&self, id: u64, report: MemberProgress) {
        let own_wait = self.oldest_entry_wait(report.received_at);
        let members = &mut lock(&self.history).report_by_member;
        // An older report describes the time before this wait.
        members.retain(|_, known| report.received_at.since(known.received_at) < own_wait.max(REPORT_LIFETIME));
        let before = members.get(&id).filter(|known| report.received_at.since(known.received_at) < own_wait);
        let longest_wait = before.map_or(Duration::ZERO, |known| known.longest_wait).max(report.longest_wait);
        members.insert(id, MemberProgress { longest_wait: longest_wait.min(own_wait), ..report });
    }

    /// Returns the current reports of the other members, by node id.
    pub(in crate::raft) fn member_reports(&self, now: Timestamp) -> BTreeMap<u64, MemberProgress> {
        let mut members = lock(&self.history).report_by_member.clone();
        members.retain(|_, known| now.since(known.received_at) < REPORT_LIFETIME);
        members
    }

    /// Returns the progress of a member whose log ends at `matched`, as its leader knows it. The log counts even without a report: the
    /// member may have just started. A new leader first searches for the end of the log, and `matched` is too low
    /// meanwhile. So no time before its election counts.
    pub(super) fn member_progress(&self, id: u64, matched: Option<u64>, now: Timestamp) -> Progress {
        let reported = self.member_reports(now).get(&id).map_or(UNREPORTED_PROGRESS, |known| known.progress);
        let history = lock(&self.history);
        let missing_since = matched.and_then(|matched| history.commits.first_time_beyond(matched));
        let missing_for = missing_since.map_or(Duration::ZERO, |since| now.since(since.max(history.last_follower_at)));
        Progress { oldest_entry_wait: reported.oldest_entry_wait.max(missing_for), ..reported }
    }

    /// Records whether other servers have a clearly newer state. Returns whether that has changed.
    pub(in crate::raft) fn set_outpaced(&self, is_outpaced: bool) -> bool {
        self.is_outpaced.send_if_modified(|known| std::mem::replace(known, is_outpaced) != is_outpaced)
    }

    pub(in crate::raft) fn is_outpaced(&self) -> bool {
        *self.is_outpaced.borrow()
    }

    pub(in crate::raft) async fn until_outpaced(&self) {
        // The sender lives as long as this value.
        drop(self.is_outpaced.subscribe().wait_for(|is_outpaced| *is_outpaced).await);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn at_second(s: u32) -> Timestamp {
        Timestamp::from_start(SECOND * s)
    }

    fn wait_after_sample(
        meter: &ProgressMeter,
        s: u32,
        [commit_index, applied_index]: [u64; 2],
        has_uncommitted: bool,
    ) -> u64 {
        meter.record_positions(
            at_second(s),
            LogPositions { commit_index, applied_index, has_uncommitted, is_unconfirmed_leader: false },
            Duration::ZERO,
        );
        meter.oldest_entry_wait(at_second(s)).as_secs()
    }

    fn report(s: u32, waited_s: u32) -> MemberProgress {
        let progress = Progress { oldest_entry_wait: SECOND * waited_s, ..UNREPORTED_PROGRESS };
        MemberProgress {
            progress,
            has_space: true,
            misses_leader: false,

            longest_wait: progress.oldest_entry_wait,
            received_at: at_second(s),
        }
    }

    #[test]
    fn the_measured_wait_grows_for_one_old_unapplied_entry_but_not_for_new_entries_or_an_idle_log() {
        let meter = ProgressMeter::default();
        assert_eq!(wait_after_sample(&meter, 1, [5, 5], false), 0);
        assert_eq!(wait_after_sample(&meter, 900, [5, 5], false), 0);
        assert_eq!(wait_after_sample(&meter, 901, [90_000, 5], false), 0);
        meter.record_commit_index(90_001);
        assert_eq!(wait_after_sample(&meter, 902, [90_000, 90_000], false), 0);
        assert_eq!(wait_after_sample(&meter, 910, [90_000, 90_000], false), 8, "only a heartbeat has named the entry");
        assert_eq!(wait_after_sample(&meter, 911, [90_001, 90_001], false), 0);
    }

    #[test]
    fn the_wait_of_a_leader_is_measured_from_its_last_commit() {
        let meter = ProgressMeter::default();
        let waits =
            [(1, 5), (3, 5), (4, 6), (9, 6)].map(|(s, index)| wait_after_sample(&meter, s, [index, index], true));
        assert_eq!(waits, [0, 2, 0, 5]);
        assert_eq!(meter.apply_wait(at_second(9)), Duration::ZERO, "its state is current");
        assert_eq!(wait_after_sample(&meter, 10, [6, 6], false), 0, "it no longer leads");
    }

    #[test]
    fn the_duration_of_an_election_does_not_count_as_a_stall_of_the_new_leader() {
        let meter = ProgressMeter::default();
        wait_after_sample(&meter, 1, [6, 5], true);
        let elected =
            LogPositions { commit_index: 6, applied_index: 5, has_uncommitted: true, is_unconfirmed_leader: true };
        meter.record_positions(at_second(8), elected, Duration::ZERO);
        assert_eq!(wait_after_sample(&meter, 9, [6, 5], true), 1);
    }

    #[test]
    fn a_member_does_not_seem_stalled_while_a_new_leader_searches_for_the_end_of_its_log() {
        let meter = ProgressMeter::default();
        wait_after_sample(&meter, 1, [6, 6], false);
        meter.record_not_leading(at_second(60));
        assert_eq!([61, 63].map(|s| meter.member_progress(2, Some(3), at_second(s)).is_stalled()), [false, true]);
    }

    #[test]
    fn slow_disks_and_large_writes_raise_the_stall_threshold_within_bounds() {
        let meter = ProgressMeter::default();
        assert_eq!([0, 2, 600].map(|s| meter.stall_threshold(SECOND * s).as_millis()), [2_500, 6_500, 7_500]);
        meter.record_positions(
            at_second(1),
            LogPositions { commit_index: 1, applied_index: 1, has_uncommitted: true, is_unconfirmed_leader: false },
            SECOND * 600,
        );
        assert_eq!(meter.stall_threshold(Duration::ZERO), SECOND * 5);
    }

    #[test]
    fn a_member_does_not_count_as_faster_if_it_recently_waited_nearly_as_long_as_this_node() {
        // The time for which the other member waits as well, and the wait of this node from which on the other one is faster.
        for (shared_s, faster_from_s) in [(0, 1), (3, 12), (100, 130)] {
            let meter = ProgressMeter::default();
            meter.record_report(2, report(0, 500));
            wait_after_sample(&meter, 0, [6, 5], false);
            let is_faster = |s: &u32| {
                meter.record_report(2, report(*s, if *s <= shared_s { *s } else { 0 }));
                meter.member_reports(at_second(*s))[&2].is_faster(meter.oldest_entry_wait(at_second(*s)))
            };
            assert_eq!((1..200).find(is_faster), Some(faster_from_s));
        }
    }

    #[test]
    fn a_member_is_stalled_if_its_matched_index_lags_too_long_or_it_reports_a_long_wait() {
        let meter = ProgressMeter::default();
        wait_after_sample(&meter, 1, [5, 5], false);
        wait_after_sample(&meter, 2, [6, 6], false);
        assert_eq!(
            [Some(5), Some(6), None].map(|matched| meter.member_progress(2, matched, at_second(9)).is_stalled()),
            [true, false, false]
        );
        meter.record_report(2, report(9, 7));
        assert!(
            meter.member_progress(2, Some(6), at_second(9)).is_stalled(),
            "it stores entries, but does not apply them"
        );
    }
}
