//! `SuccessBeforePassing`, `FailuresBeforeWarning` and `FailuresBeforeCritical`: a single different result does not change the
//! status.

use super::definition::Thresholds;
use konsul_state::CheckStatus;

/// Counts consecutive results of the same kind.
#[derive(Debug)]
pub(super) struct ThresholdCounter {
    thresholds: Thresholds,
    successes: u32,
    failures: u32,
}

impl ThresholdCounter {
    /// The first result sets the status at once, whatever the thresholds are.
    pub(super) fn new(thresholds: Thresholds) -> ThresholdCounter {
        let Thresholds { success_before_passing, failures_before_critical, .. } = thresholds;
        ThresholdCounter { thresholds, successes: success_before_passing, failures: failures_before_critical }
    }

    /// Counts a result. Returns the new status, or `None` if the status does not change.
    pub(super) fn record_result(&mut self, status: CheckStatus) -> Option<CheckStatus> {
        let Thresholds { success_before_passing, failures_before_warning, failures_before_critical } = self.thresholds;
        if status != CheckStatus::Critical {
            self.successes = self.successes.saturating_add(1);
            self.failures = 0;
            return if self.successes >= success_before_passing { Some(status) } else { None };
        }
        self.successes = 0;
        self.failures = self.failures.saturating_add(1);
        // Without `FailuresBeforeWarning`, the check does not warn before it is critical.
        let may_warn = failures_before_warning > 0;
        if self.failures >= failures_before_critical {
            Some(CheckStatus::Critical)
        } else if may_warn && self.failures >= failures_before_warning {
            Some(CheckStatus::Warning)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_changes_after_enough_equal_results() {
        let thresholds =
            Thresholds { success_before_passing: 2, failures_before_warning: 2, failures_before_critical: 3 };
        let mut counter = ThresholdCounter::new(thresholds);
        let (ok, bad) = (CheckStatus::Passing, CheckStatus::Critical);
        let results = [ok, bad, bad, bad, ok, ok, bad, ok, ok];
        let seen: Vec<_> = results.into_iter().map(|found| counter.record_result(found)).collect();
        let warning = Some(CheckStatus::Warning);
        assert_eq!(seen, [Some(ok), None, warning, Some(bad), None, Some(ok), None, None, Some(ok)]);
    }

    #[test]
    fn without_thresholds_each_result_sets_the_status_immediately() {
        let mut counter = ThresholdCounter::new(Thresholds::default());
        for found in [CheckStatus::Critical, CheckStatus::Warning, CheckStatus::Passing, CheckStatus::Critical] {
            assert_eq!(counter.record_result(found), Some(found));
        }
    }
}
