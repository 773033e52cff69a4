//! A device that has less space than it promised, as thin volumes have.

use super::history::History;
use rand::RngExt;

/// Starts while the device is full, one after the other.
const STARTS: u32 = 3;
/// Batches in one of them: most end earlier.
const BATCHES: u32 = 200;

/// Writes until the device is full, several times, then gives it space; what was wrong, if anything.
pub(super) fn fill_device(seed: u64) -> Result<(), String> {
    let mut history = History::new(seed);
    let mut running = history.open().map_err(|error| error.to_string())?;
    let sectors = history.random.random_range(20..300);
    history.disk.set_free_sectors(sectors);
    for start in 0..STARTS {
        for _ in 0..BATCHES {
            if history.step(&mut running).is_err() {
                break;
            }
        }
        if start + 1 == STARTS {
            history.disk.set_free_sectors(usize::MAX);
        }
        if history.random.random_bool(0.5) {
            history.disk.restart_process();
        } else {
            history.disk.restart_machine();
        }
        running = history.recover()?;
    }
    Ok(())
}

#[test]
fn a_full_thin_volume_loses_no_acknowledged_write() {
    for seed in 0..100 {
        fill_device(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}
