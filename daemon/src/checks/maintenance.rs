//! Starts and ends the maintenance of this host or of one of its services.
//!
//! The mark is a critical check. Its output has the time at which the maintenance ends by itself, so that this survives a restart. Only the
//! host ends it, by the same clock with which it has set that time.

use super::catalog::RowSelection;
use super::check_state::HostCatalog;
use super::rows::is_maintenance;
use super::{ChecksError, HostChecks, has_service};
use konsul_api::catalog::{
    NODE_MAINTENANCE_CHECK_ID, SERVICE_MAINTENANCE_PREFIX, maintenance_end_ms, maintenance_output,
};
use konsul_api::time::millis;
use konsul_state::{CatalogWrite, Check, CheckStatus, Deregistration, HostRows, RegistrationOrigin};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Pause before a due maintenance is read again, if a client was changing one.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A maintenance that a client requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Maintenance<'m> {
    /// Shown to operators; may be empty.
    pub reason: &'m str,
    /// When it ends by itself, in milliseconds since 1970; `None`: never.
    pub end_ms: Option<u64>,
}

impl<'m> Maintenance<'m> {
    /// Returns a maintenance that begins now, and ends by itself if it has a duration.
    pub fn starting_now(reason: &'m str, duration: Option<Duration>) -> Maintenance<'m> {
        Maintenance { reason, end_ms: duration.map(|duration| now_ms().saturating_add(millis(duration))) }
    }
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, millis)
}

/// Starts a maintenance, or ends it if `wanted` is `None`. An empty `service_id` stands for the host. A maintenance that has already begun
/// keeps its reason, and gets the new end.
pub(super) async fn set(
    host_checks: &HostChecks,
    service_id: &str,
    wanted: Option<Maintenance<'_>>,
) -> Result<(), ChecksError> {
    let id = if service_id.is_empty() {
        NODE_MAINTENANCE_CHECK_ID.to_owned()
    } else if has_service(&host_checks.selected_rows(&RowSelection::service(service_id)).await?, service_id)? {
        format!("{SERVICE_MAINTENANCE_PREFIX}{service_id}")
    } else {
        return Err(ChecksError::NoService { id: service_id.to_owned() });
    };
    let _not_ending = host_checks.maintenance_lock.read().await;
    let part = RowSelection::check(&id);
    let host = host_checks.wait_until_host_registered(&part).await?;
    let Some(Maintenance { reason, end_ms }) = wanted else { return host_checks.deregister_check(&id).await.map(drop) };
    let output = end_ms.map(maintenance_output).unwrap_or_default();
    let check = match host.checks()?.pop().map(|row| row.value) {
        // A client of the catalog has written another check with this id.
        Some(stored)
            if stored.status != CheckStatus::Critical || !stored.service_id.eq_ignore_ascii_case(service_id) =>
        {
            host_checks.deregister_check(&id).await?;
            mark(&id, service_id, reason)
        }
        Some(stored) if stored.output == output => return Ok(()),
        Some(stored) => stored,
        None => mark(&id, service_id, reason),
    };
    let registration = host_checks.registration_of(vec![Check { output: &output, ..check }]);
    host_checks.write_and_refresh(&CatalogWrite::Register(registration), part).await.map(drop)
}

/// Ends each maintenance in these rows whose time is over. Returns the time until the next one ends.
pub(super) async fn end_overdue(host_checks: &HostChecks, host: &HostRows) -> Result<Duration, ChecksError> {
    let mut until_next = Duration::MAX;
    for row in host.checks()? {
        match time_left(&row.value) {
            None => {}
            Some(Duration::ZERO) => {
                end_if_still_overdue(host_checks, row.value.id).await?;
                until_next = until_next.min(RETRY_DELAY);
            }
            Some(left) => until_next = until_next.min(left),
        }
    }
    Ok(until_next)
}

/// Returns the time until the maintenance ends that this check marks; `None`: it marks none that ends by itself.
fn time_left(check: &Check<'_>) -> Option<Duration> {
    let end_ms = if is_maintenance(check) { maintenance_end_ms(check.output)? } else { return None };
    Some(Duration::from_millis(end_ms.saturating_sub(now_ms())))
}

async fn end_if_still_overdue(host_checks: &HostChecks, check_id: &str) -> Result<(), ChecksError> {
    // Waiting for the lock would be a deadlock, because a client that holds it waits for the scheduler, which calls this function.
    let Ok(_exclusive) = host_checks.maintenance_lock.try_write() else { return Ok(()) };
    let current = host_checks.selected_rows(&RowSelection::check(check_id)).await?;
    if current.checks()?.iter().any(|row| time_left(&row.value) == Some(Duration::ZERO)) {
        let HostCatalog { catalog, node } = &host_checks.shared.host_catalog;
        catalog.write(&CatalogWrite::Deregister(Deregistration { node, service_id: "", check_id })).await?;
        tracing::info!(check = check_id, "a maintenance has ended, because its time is over");
    }
    Ok(())
}

/// Returns the check that marks a service as in maintenance, or the host if `service_id` is empty.
fn mark<'r>(id: &'r str, service_id: &'r str, reason: &'r str) -> Check<'r> {
    let (name, default_reason) = if service_id.is_empty() {
        (
            "Node Maintenance Mode",
            "Maintenance mode is enabled for this node, but no reason was provided. This is a default message.",
        )
    } else {
        (
            "Service Maintenance Mode",
            "Maintenance mode is enabled for this service, but no reason was provided. This is a default message.",
        )
    };
    Check {
        id,
        name,
        status: CheckStatus::Critical,
        notes: if reason.is_empty() { default_reason } else { reason },
        service_id,
        kind: "maintenance",
        origin: RegistrationOrigin::Agent,
        ..Check::default()
    }
}
