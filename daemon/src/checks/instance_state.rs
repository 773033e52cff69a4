//! Reads the facts about instances on which [`konsul_api::availability`] decides.

use konsul_api::availability::{CheckFacts, InstanceState};
use konsul_api::catalog::SHUTDOWN_CHECK_ID;
use konsul_api::unit_report::UnitState;
use konsul_state::{Check, CheckStatus, Row, StateError, View};

/// Returns the state that these checks of an instance and of its host indicate.
pub(crate) fn instance_state<'c, 'v: 'c>(checks: impl IntoIterator<Item = &'c Check<'v>>) -> InstanceState {
    InstanceState::of(checks.into_iter().map(check_facts))
}

/// Returns the checks that make an instance fail or warn. Those of a standby are critical by design.
pub(crate) fn failing_checks<'c, 'v>(checks: &'c [Row<Check<'v>>]) -> Vec<&'c Check<'v>> {
    let checks = checks.iter().map(|row| &row.value);
    if instance_state(checks.clone()) == InstanceState::Standby {
        return Vec::new();
    }
    checks.filter(|check| check.status != CheckStatus::Passing).collect()
}

/// Returns the earliest time at which one of the worst of these checks got its status, in milliseconds since 1970.
pub(crate) fn failing_since_ms(view: &View, failing: &[&Check<'_>]) -> Result<Option<u64>, StateError> {
    let worst = failing.iter().map(|check| check.status).max();
    let mut times = Vec::new();
    for check in failing.iter().filter(|check| Some(check.status) == worst) {
        times.extend(view.status_changed_ms(check)?);
    }
    Ok(times.into_iter().min())
}

pub(crate) fn check_facts<'v>(check: &Check<'v>) -> CheckFacts<'v> {
    CheckFacts {
        id: check.id,
        is_of_host: check.service_id.is_empty(),
        status: check.status.api_name(),
        output: check.output,
    }
}

/// Returns the checks of a host, followed by those of one instance on it.
pub(crate) fn checks_with_host<'v>(view: &'v View, host: &str, id: &str) -> Result<Vec<Row<Check<'v>>>, StateError> {
    let mut checks = view.checks_of_instance(host, "")?;
    checks.extend(view.checks_of_instance(host, id)?);
    Ok(checks)
}

/// Returns the other checks of an instance if its host or its unit is being drained.
///
/// A lookup that finds no usable instance tries again with these. The drain moves clients to other instances, and where there are none, it
/// would only lengthen the outage.
pub(crate) fn without_drain_marks<'v>(checks: &[Row<Check<'v>>]) -> Option<Vec<Row<Check<'v>>>> {
    if !checks.iter().any(is_drain_mark) {
        return None;
    }
    Some(checks.iter().filter(|check| !is_drain_mark(check)).cloned().collect())
}

fn is_drain_mark(check: &Row<Check<'_>>) -> bool {
    check.value.id == SHUTDOWN_CHECK_ID || UnitState::of(check.value.output) == Some(UnitState::Draining)
}
