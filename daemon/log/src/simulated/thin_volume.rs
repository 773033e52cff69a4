//! A device that has less space than it promised, as thin volumes have.

use super::workload::RandomWorkload;
use rand::RngExt;

/// Starts while the device is full, one after the other.
const STARTS_WHILE_FULL: u32 = 3;
/// Batches in one of them: most end earlier.
const BATCHES_PER_START_MAX: u32 = 200;

/// Writes until the device is full, several times, then gives it space; what was wrong, if anything.
pub(super) fn run_full_device_scenario(seed: u64) -> Result<(), String> {
    let mut history = RandomWorkload::new(seed);
    let mut running = history.open_log().map_err(|error| error.to_string())?;
    let sectors = history.random.random_range(20..300);
    history.disk.set_free_sectors(sectors);
    for start in 0..STARTS_WHILE_FULL {
        for _ in 0..BATCHES_PER_START_MAX {
            if history.write_random_batch(&mut running).is_err() {
                break;
            }
        }
        if start + 1 == STARTS_WHILE_FULL {
            history.disk.set_free_sectors(usize::MAX);
        }
        if history.random.random_bool(0.5) {
            history.disk.restart_process();
        } else {
            history.disk.restart_machine();
        }
        running = history.reopen_and_verify()?;
    }
    Ok(())
}

#[test]
fn a_full_thin_volume_loses_no_acknowledged_write() {
    for seed in 0..100 {
        run_full_device_scenario(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}
