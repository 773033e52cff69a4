//! Counts the tasks that wait for something, for a metric.

use crate::metrics::Gauge;

/// A waiting task, which is counted until this value is dropped.
pub(crate) struct WaiterGaugeGuard<'g>(&'g Gauge);

impl<'g> WaiterGaugeGuard<'g> {
    pub(crate) fn register(waiting: &'g Gauge) -> WaiterGaugeGuard<'g> {
        waiting.inc();
        WaiterGaugeGuard(waiting)
    }
}

impl Drop for WaiterGaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}
