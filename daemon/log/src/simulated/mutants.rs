//! Every fault that can be built into the log is noticed by one of the tests.

use super::{crashes, damage, readers, thin_volume};
use crate::mutant::{self, Mutant};

/// Histories that are tried before a fault counts as unnoticed.
const RUNS_PER_MUTANT_MAX: u64 = 2_000;

fn is_detected_by_tests(fault: Mutant) -> bool {
    match fault {
        Mutant::AcksBeforeFlush | Mutant::TrustsPageCache | Mutant::SegmentNameNotDurable => {
            (0..RUNS_PER_MUTANT_MAX).any(|seed| crashes::run_crash_scenario(seed, true).is_err())
        }
        Mutant::StopsAtInvalidBatch => damage::damage_silently_loses_data(),
        Mutant::ChecksumWithoutPosition => !damage::ignores_forged_batch(),
        Mutant::RecyclesHeldSegment => !readers::read_survives_purge(),
        Mutant::SkipsBlockPrefill | Mutant::SkipsPrefillReadBack => {
            (0..RUNS_PER_MUTANT_MAX).any(|seed| thin_volume::run_full_device_scenario(seed).is_err())
        }
    }
}

#[test]
fn every_mutant_is_detected() {
    for fault in Mutant::ALL {
        mutant::inject(Some(fault));
        let noticed = is_detected_by_tests(fault);
        mutant::inject(None);
        assert!(noticed, "{fault:?} went unnoticed");
    }
}
