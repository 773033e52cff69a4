//! Standbys: instances whose unit waits for a lock. Their check is critical, so that clients do not find them, but nothing fails.

use super::rows::is_maintenance;
use konsul_api::catalog::STANDBY_MARK;
use konsul_state::{Check, CheckStatus, StateError, View};

/// Returns whether this check says that its instance is a standby. The other checks of that instance then do not count.
pub(crate) fn marks_standby(check: &Check<'_>) -> bool {
    check.status == CheckStatus::Critical && !check.service_id.is_empty() && check.output.starts_with(STANDBY_MARK)
}

/// Returns whether an instance is a standby that clients would find if it got the lock.
pub(crate) fn is_ready_standby(view: &View, host: &str, service_id: &str) -> Result<bool, StateError> {
    let own = view.checks_of_instance(host, service_id)?;
    Ok(own.iter().any(|row| marks_standby(&row.value))
        && !own.iter().any(|row| is_maintenance(&row.value))
        && view.checks_of_instance(host, "")?.iter().all(|row| row.value.status != CheckStatus::Critical))
}
