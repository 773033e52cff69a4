//! Views for the apply thread. It must not fail for want of a slot for a reader, because its entries are committed already.

use crate::systemd::ProgressCounters;
use konsul_state::{StateError, Store, View};
use std::time::Duration;

/// Pause before another attempt. Slow clients lose their slots after a few seconds.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Returns a view of the current state, and waits while clients use all slots. `progress` belongs to the calling thread.
pub(super) fn open(store: &Store, progress: &ProgressCounters) -> Result<View, StateError> {
    loop {
        match store.view() {
            Err(error) if error.is_readers_full() => {
                std::thread::sleep(RETRY_DELAY);
                progress.record_retry();
            }
            result => return result,
        }
    }
}
