//! When to sync a large file while it is written.
//!
//! A server cannot flush its log while the same disk writes out another file. So a single sync at the end of a snapshot would delay the
//! writes of clients by a second or more.

const STEP_BYTES: usize = 4 << 20;

/// Counts the bytes of a file since its last sync.
#[derive(Debug, Default)]
pub struct SyncSteps {
    unsynced_bytes: usize,
}

impl SyncSteps {
    /// Counts written bytes, and returns whether the caller has to sync the file now.
    #[must_use]
    pub fn is_due_after(&mut self, written_bytes: usize) -> bool {
        self.unsynced_bytes += written_bytes;
        let is_due = self.unsynced_bytes >= STEP_BYTES;
        if is_due {
            self.unsynced_bytes = 0;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sync_is_due_after_each_full_step() {
        let mut steps = SyncSteps::default();
        let due = [1, STEP_BYTES - 2, 1, 1, 3 * STEP_BYTES, 1].map(|bytes| steps.is_due_after(bytes));
        assert_eq!(due, [false, false, true, false, true, false]);
    }
}
