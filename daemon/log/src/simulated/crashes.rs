//! Power cuts and failed flushes at every operation: nothing that was acknowledged is lost, and the log always opens.

use super::workload::RandomWorkload;
use rand::RngExt;

/// Crashes in the normal run of the tests; `KONSUL_LOG_CRASHES` asks for more.
const DEFAULT_CRASH_COUNT: u64 = 4_000;
/// In one incarnation of a log, one after the other.
const CRASHES_IN_A_ROW: u64 = 20;

/// Runs one history until its last crash; what was wrong, if anything.
pub(super) fn run_crash_scenario(seed: u64, failing_flushes: bool) -> Result<(), String> {
    let mut history = RandomWorkload::new(seed);
    let mut running = None;
    for _ in 0..CRASHES_IN_A_ROW {
        history.disk.cut_power_after(history.random.random_range(0..200));
        if failing_flushes {
            history.disk.fail_flushes(Some(20));
        }
        // Opening may be cut off, too.
        if let Some(mut log) = running.take().or_else(|| history.open_log().ok()) {
            while history.write_random_batch(&mut log).is_ok() {}
        }
        history.disk.fail_flushes(None);
        if failing_flushes && history.random.random_bool(0.5) {
            history.disk.restart_process();
        } else {
            history.disk.restart_machine();
        }
        running = Some(history.reopen_and_verify()?);
    }
    Ok(())
}

fn configured_crash_count() -> u64 {
    std::env::var("KONSUL_LOG_CRASHES").map_or(DEFAULT_CRASH_COUNT, |count| count.parse().unwrap())
}

#[test]
fn a_power_cut_at_any_operation_loses_nothing_that_was_acknowledged() {
    for seed in 0..configured_crash_count() / CRASHES_IN_A_ROW {
        run_crash_scenario(seed, false).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

#[test]
fn a_failed_flush_loses_nothing_that_was_acknowledged() {
    for seed in 0..configured_crash_count() / CRASHES_IN_A_ROW {
        run_crash_scenario(seed, true).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}
