//! Epochs identify the recoveries of a cluster without its majority.
//!
//! A cluster begins in epoch 0. Each recovery starts a new one: the number of recoveries in millions, plus six random digits. So an epoch is
//! greater than the one that it continues, and two hosts that take over the same cluster get different epochs. Versions before 0.4.0 only
//! add 1, and compare epochs as numbers.

/// The number of epochs that one recovery chooses from.
const EPOCHS_PER_RECOVERY: u32 = 1_000_000;

/// Returns how often the cluster was recovered up to this epoch.
pub fn recovery_count(epoch: u32) -> u32 {
    if epoch < EPOCHS_PER_RECOVERY { epoch } else { epoch / EPOCHS_PER_RECOVERY }
}

/// Returns the epoch of a recovery that continues this one. `None`: the cluster was recovered too often, more than 4,000 times.
pub fn next_after_recovery(epoch: u32, random: u32) -> Option<u32> {
    (recovery_count(epoch) + 1).checked_mul(EPOCHS_PER_RECOVERY)?.checked_add(random % EPOCHS_PER_RECOVERY)
}

/// Returns whether both epochs continue the cluster, and neither is the newer one.
pub fn are_conflicting(one: u32, other: u32) -> bool {
    one != other && recovery_count(one) == recovery_count(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_epoch_rises_and_counts_the_recoveries() {
        let table = [(0, 7, 1_000_007, 1), (1_999_999, 0, 2_000_000, 2), (2, u32::MAX, 3_967_295, 3)];
        for (before, random, epoch, count) in table {
            assert_eq!((next_after_recovery(before, random), recovery_count(epoch)), (Some(epoch), count));
            assert!(epoch > before && !are_conflicting(before, epoch));
        }
        assert_eq!(next_after_recovery(u32::MAX, 0), None);
    }

    #[test]
    fn two_recoveries_from_the_same_epoch_conflict() {
        assert!(are_conflicting(1_000_007, 1_500_000));
        assert!(are_conflicting(1_000_007, 1), "the other host runs an earlier version");
        assert!(!are_conflicting(1_000_007, 1_000_007));
    }
}
