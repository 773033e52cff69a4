//! Counts the tasks that wait for something, for a metric.

use crate::metrics::Gauge;

/// A waiting task, which is counted until this value is dropped.
pub(crate) struct WaiterGuard<'g>(&'g Gauge);

impl<'g> WaiterGuard<'g> {
    pub(crate) fn register(waiting: &'g Gauge) -> WaiterGuard<'g> {
        waiting.inc();
        WaiterGuard(waiting)
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}
