//! Every fault that can be built into the log is noticed by one of the tests.

use super::{crashes, damage, readers, thin_volume};
use crate::mutant::{self, Mutant};

/// Histories that are tried before a fault counts as unnoticed.
const HISTORIES: u64 = 2_000;

fn is_noticed(fault: Mutant) -> bool {
    match fault {
        Mutant::AcksBeforeFlush | Mutant::TrustsCache | Mutant::NameNotDurable => {
            (0..HISTORIES).any(|seed| crashes::crash(seed, true).is_err())
        }
        Mutant::StopsAtInvalidBatch => damage::damage_shortens_the_log(),
        Mutant::ChecksumWithoutPosition => !damage::ignores_forged_batch(),
        Mutant::RecyclesHeldSegment => !readers::read_during_a_purge(),
        Mutant::SkipsFilling | Mutant::TrustsFilling => {
            (0..HISTORIES).any(|seed| thin_volume::fill_device(seed).is_err())
        }
    }
}

#[test]
fn every_mutant_is_detected() {
    for fault in Mutant::ALL {
        mutant::inject(Some(fault));
        let noticed = is_noticed(fault);
        mutant::inject(None);
        assert!(noticed, "{fault:?} went unnoticed");
    }
}
