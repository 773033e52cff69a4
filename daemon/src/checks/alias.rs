//! Alias checks copy the health of another service.

use super::probe::CheckResult;
use konsul_state::{Check, CheckStatus, HostRows};

/// Returns the name of a service, under which its changes are reported, or `None` if the host has no such service.
pub(super) fn service_name(host: &HostRows, service_id: &str) -> Option<String> {
    let services = host.services().ok()?;
    let service = services.iter().find(|row| row.value.id.eq_ignore_ascii_case(service_id))?;
    Some(service.value.name.to_owned())
}

/// Returns the worst status among the checks of a service and of its host. The alias check `alias_id` does not count itself. Other alias
/// checks of the host do not count either: two of them would keep each other critical for ever.
pub(super) fn worst_status(host: &HostRows, node: &str, service_id: &str, alias_id: &str) -> CheckResult {
    let (services, checks) = match (host.services(), host.checks()) {
        (Ok(services), Ok(checks)) => (services, checks),
        (Err(error), _) | (_, Err(error)) => return CheckResult::critical(format!("read the rows of {node}: {error}")),
    };
    let exists = service_id.is_empty() || services.iter().any(|row| row.value.id.eq_ignore_ascii_case(service_id));
    if !exists {
        return CheckResult::critical(format!("Service {service_id} could not be found on node {node}"));
    }
    // An empty service id stands for the host.
    let is_aliased = |check: &Check<'_>| match check.service_id {
        "" => check.kind != "alias",
        id => id.eq_ignore_ascii_case(service_id),
    };
    let counted = checks.iter().map(|row| &row.value).filter(|check| is_aliased(check) && check.id != alias_id);
    match counted.max_by_key(|check| check.status) {
        None => CheckResult::passing("No checks found."),
        Some(worst) if worst.status == CheckStatus::Passing => CheckResult::passing("All checks passing."),
        // The client that reads this check may not be allowed to read the output of the other one.
        Some(worst) => CheckResult { status: worst.status, output: format!("Aliased check {:?} failing", worst.name) },
    }
}
