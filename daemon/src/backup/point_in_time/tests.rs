use super::AcceptTime::{At, RaftInternalEntry, Unknown as Untimed};
use super::*;

/// The present time.
const NOW_MS: u64 = 1_000_000;

/// Returns an entry that a leader accepts whose clock is right.
fn at(ms: u64) -> AcceptTime {
    At(CommandTimes { wall_ms: ms, cluster_ms: ms })
}

/// Returns an entry that a leader accepts at `ms` while its clock says `wall_ms`.
fn with_wrong_clock(wall_ms: u64, ms: u64) -> AcceptTime {
    At(CommandTimes { wall_ms, cluster_ms: ms })
}

/// Returns the decision for a log that follows an archive with last entry 10, whose last command was accepted at 100.
fn decided(
    until: RestoreTarget,
    entries: &[AcceptTime],
    present: Option<u64>,
) -> Result<(u64, u64), RestorePointError> {
    decided_from(100, until, entries, present)
}

fn decided_from(
    base_ms: u64,
    until: RestoreTarget,
    entries: &[AcceptTime],
    present: Option<u64>,
) -> Result<(u64, u64), RestorePointError> {
    let mut search =
        RestorePointSearch::after_archive(10, CommandTimes { wall_ms: base_ms, cluster_ms: base_ms }, until, NOW_MS)?;
    (11..)
        .zip(entries)
        .for_each(|(index, accepted)| search.examine_entry(EntryIndexAndTime { index, accept_time: *accepted }));
    search.decide(present).map(|reached| (reached.index, reached.later_entry_count))
}

#[test]
fn a_point_in_time_is_known_only_if_a_later_entry_exists() {
    let log = [at(200), RaftInternalEntry, at(300), at(400)];
    let ends = Err(RestorePointError::AfterEndOfLog { last_index: 14, time_ms: 400 });
    // Columns: the requested point in time, the last entry that the cluster has applied by now, and the last entry of the point in time
    // with the number of later ones.
    let table = [
        (RestoreTarget::Time(99), None, Err(RestorePointError::BeforeArchive)),
        (RestoreTarget::Time(100), None, Ok((10, 4))),
        (RestoreTarget::Time(199), None, Ok((10, 4))),
        (RestoreTarget::Time(200), None, Ok((12, 2))),
        (RestoreTarget::Time(399), None, Ok((13, 1))),
        // Another entry of this millisecond may be missing.
        (RestoreTarget::Time(400), None, ends),
        (RestoreTarget::Time(9_000), None, ends),
        (RestoreTarget::Time(9_000), Some(15), ends),
        (RestoreTarget::Time(9_000), Some(14), Ok((14, 0))),
        // A node that lags behind reports an older index than the log already has.
        (RestoreTarget::Time(9_000), Some(13), Ok((14, 0))),
        (RestoreTarget::Index(9), None, Err(RestorePointError::BeforeArchive)),
        (RestoreTarget::Index(10), None, Ok((10, 4))),
        (RestoreTarget::Index(14), None, Ok((14, 0))),
        (RestoreTarget::Index(15), Some(14), ends),
        (RestoreTarget::EndOfLog, None, Ok((14, 0))),
    ];
    for (until, present, expected) in table {
        assert_eq!(decided(until, &log, present), expected, "{until:?}, {present:?}");
    }
    // An archive alone proves no point in time, unless the cluster has written nothing since.
    assert_eq!(
        decided(RestoreTarget::Time(200), &[], None),
        Err(RestorePointError::AfterEndOfLog { last_index: 10, time_ms: 100 })
    );
    assert_eq!(decided(RestoreTarget::Time(200), &[], Some(10)), Ok((10, 0)));
}

#[test]
fn points_in_time_around_untimed_commands_are_unknown() {
    // The upgrade is finalized after entry 13.
    let log = [Untimed, Untimed, RaftInternalEntry, at(300), at(400)];
    let untimed = |first_index, last_index| Err(RestorePointError::EntriesWithoutTime { first_index, last_index });
    for base_ms in [0, 100] {
        let first_index = if base_ms == 0 { 10 } else { 11 };
        assert_eq!(decided_from(base_ms, RestoreTarget::Time(200), &log, Some(15)), untimed(first_index, 13));
        assert_eq!(decided_from(base_ms, RestoreTarget::Time(9_000), &log[..2], Some(12)), untimed(first_index, 12));
        assert_eq!(decided_from(base_ms, RestoreTarget::Time(300), &log, None), Ok((14, 1)));
        assert_eq!(decided_from(base_ms, RestoreTarget::Index(12), &log, None), Ok((12, 3)));
    }
}

#[test]
fn a_point_in_time_is_refused_where_a_clock_was_wrong() {
    let reached = |log: &[AcceptTime], ms| decided(RestoreTarget::Time(ms), log, None).map(|(index, _)| index);
    let doubtful = |first_index, last_index| Err(RestorePointError::Ambiguous { first_index, last_index });
    // A leader's clock is ten minutes ahead for the entries 13 and 14.
    let log = [
        at(10_000),
        at(20_000),
        with_wrong_clock(621_000, 21_000),
        with_wrong_clock(631_000, 31_000),
        at(32_000),
        at(90_000),
    ];
    assert_eq!((reached(&log, 9_000), reached(&log, 25_000)), (Ok(10), Ok(12)));
    assert_eq!((reached(&log, 33_000), reached(&log, 625_000)), (doubtful(15, 15), doubtful(15, 16)));
    // The next leader's clock is 60 s behind. Entry 12 is from 130 s, although its time is 70 s.
    let log = [at(100_000), with_wrong_clock(70_000, 130_000), at(160_000), at(170_000)];
    assert_eq!((reached(&log, 69_000), reached(&log, 165_000)), (Ok(10), Ok(13)));
    assert_eq!((reached(&log, 85_000), reached(&log, 110_000)), (doubtful(12, 12), doubtful(12, 12)));
    // Small differences between the clocks of hosts, and a time in which all nodes are stopped, leave no doubt.
    let log = [
        at(100_000),
        with_wrong_clock(100_500, 101_000),
        with_wrong_clock(300_000, 102_000),
        with_wrong_clock(400_000, 202_000),
    ];
    assert_eq!((reached(&log, 100_700), reached(&log, 200_000), reached(&log, 300_000)), (Ok(12), Ok(12), Ok(13)));
}

#[test]
fn an_entry_with_a_timestamp_in_the_future_counts_as_untimed() {
    let log = [at(10_000), with_wrong_clock(NOW_MS + 1, 20_000), at(30_000), at(40_000)];
    let reached = |ms| decided(RestoreTarget::Time(ms), &log, None).map(|(index, _)| index);
    assert_eq!((reached(35_000), reached(9_000)), (Ok(13), Ok(10)));
    assert_eq!(reached(25_000), Err(RestorePointError::EntriesWithoutTime { first_index: 12, last_index: 12 }));
}

#[test]
fn earlier_points_in_time_stay_restorable_after_a_clock_jumps_far_back_and_is_corrected() {
    const YEAR_MS: u64 = 365 * 24 * 3_600_000;
    let times = |year: u64, ms| CommandTimes { wall_ms: year * YEAR_MS + ms, cluster_ms: ms };
    // The entries are ten seconds apart, and have the dates of these years.
    let reached = |years: &[u64], ms| {
        let mut search =
            RestorePointSearch::after_archive(0, times(50, 0), RestoreTarget::Time(50 * YEAR_MS + ms), 51 * YEAR_MS)?;
        for (index, year) in (1..).zip(years) {
            search.examine_entry(EntryIndexAndTime { index, accept_time: At(times(*year, index * 10_000)) });
        }
        search.decide(None).map(|reached| reached.index)
    };
    for wrong_year in [49, 0] {
        let log = [50, 50, wrong_year, wrong_year, 50, 50];
        assert_eq!((reached(&log, 15_000), reached(&log, 55_000)), (Ok(1), Ok(5)));
        assert_eq!(reached(&log, 25_000), Err(RestorePointError::Ambiguous { first_index: 3, last_index: 4 }));
        // Without the return, the first clock may be the wrong one.
        assert_eq!(reached(&log[..4], 15_000), Err(RestorePointError::Ambiguous { first_index: 3, last_index: 4 }));
    }
}
