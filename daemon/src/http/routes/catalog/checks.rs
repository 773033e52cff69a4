//! Checks of hosts and services, and services with their checks.

use super::json::{self, UnsetTagsFormat};
use super::lookup::LookupError;
use crate::checks::{asks_for_checks, instance_state, is_maintenance, without_drain_marks};
use crate::http::protocol::json::write_comma_separated;
use crate::prepared_query::near::Order;
use konsul_state::{Check, CheckStatus, Instance, Row, View};
use std::ops::ControlFlow;

/// Returns the instances of a service. `near` defines the order; `None` sorts by host name.
pub(crate) fn sorted_instances<'v>(
    view: &'v View,
    name: &str,
    near: Option<&Order>,
    instances_max: usize,
) -> Result<Vec<Instance<'v>>, LookupError> {
    let mut instances = view.instances_up_to(name, instances_max)?.ok_or(LookupError::LimitExceeded)?;
    if let Some(near) = near {
        near.arrange(&mut instances, |instance| (instance.node.value.name, instance.node.value.address));
    }
    Ok(instances)
}

/// Calls `each` for these instances, with the checks of their host followed by their own, until it returns `Break`.
pub(crate) fn for_each_with_checks(
    view: &View,
    instances: &[Instance<'_>],
    mut each: impl FnMut(&Instance<'_>, &[Row<Check<'_>>]) -> Result<ControlFlow<()>, LookupError>,
) -> Result<(), LookupError> {
    let mut checks: Vec<Row<Check<'_>>> = Vec::new();
    let mut host = "";
    let mut host_check_count = 0;
    for instance in instances {
        let node = instance.node.value.name;
        // Instances on the same host usually follow each other, so the checks of the host are reused.
        if node != host {
            checks = view.checks_of_instance(node, "")?;
            host = node;
            host_check_count = checks.len();
        }
        checks.truncate(host_check_count);
        checks.extend(view.checks_of_instance(node, instance.service.value.id)?);
        if each(instance, &checks)?.is_break() {
            break;
        }
    }
    Ok(())
}

/// Offers these instances to `select`, until it has returned `true` for `selected_max` of them. If it selects none, a second
/// pass offers the drained instances without their drain marks. Returns `true` if the selected instances are drained ones from that second
/// pass.
pub(crate) fn select_usable(
    view: &View,
    instances: &[Instance<'_>],
    selected_max: usize,
    mut select: impl FnMut(&Instance<'_>, &[Row<Check<'_>>]) -> Result<bool, LookupError>,
) -> Result<bool, LookupError> {
    let mut selected = 0;
    let mut has_drained = false;
    for_each_with_checks(view, instances, |instance, checks| {
        has_drained |= without_drain_marks(checks).is_some();
        if select(instance, checks)? {
            selected += 1;
        }
        Ok(if selected == selected_max { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    if selected > 0 || !has_drained {
        return Ok(false);
    }

    for_each_with_checks(view, instances, |instance, checks| {
        if let Some(unmarked) = without_drain_marks(checks)
            && select(instance, &unmarked)?
        {
            selected += 1;
        }
        Ok(if selected == selected_max { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    })?;
    Ok(selected > 0)
}

/// Writes an instance with its host and these checks.
pub(crate) fn write_with_checks(
    out: &mut Vec<u8>,
    instance: &Instance<'_>,
    checks: &[Row<Check<'_>>],
    datacenter: &str,
) {
    out.extend_from_slice(b"{\"Node\":");
    json::write_node(out, &instance.node, datacenter);
    out.extend_from_slice(b",\"Service\":");
    json::write_service(out, &instance.service, UnsetTagsFormat::Empty);
    out.extend_from_slice(b",\"Checks\":");
    let is_checked = |_: &str| asks_for_checks(&instance.node.value);
    write_comma_separated(out, checks, |out, check| json::write_check(out, check, UnsetTagsFormat::Empty, is_checked));
    out.push(b'}');
}

/// Like [`write_with_checks`], with the further fields `State` and `FailingSince`.
pub(super) fn write_with_state(
    out: &mut Vec<u8>,
    instance: &Instance<'_>,
    checks: &[Row<Check<'_>>],
    datacenter: &str,
    failing_since_ms: Option<u64>,
) {
    write_with_checks(out, instance, checks, datacenter);
    let state = instance_state(checks.iter().map(|row| &row.value));
    // Reopens the object.
    out.pop();
    let since = failing_since_ms.map(|ms| format!(",\"FailingSince\":{ms}")).unwrap_or_default();
    out.extend_from_slice(format!(",\"State\":\"{}\"{since}}}", state.api_name()).as_bytes());
}

/// Returns the worst status of these checks. A host or service in maintenance has the status `maintenance`.
pub(crate) fn aggregated_status<'c, 'v: 'c>(checks: impl Iterator<Item = &'c Check<'v>> + Clone) -> &'static str {
    if checks.clone().any(is_maintenance) {
        return "maintenance";
    }
    checks.map(|check| check.status).max().unwrap_or(CheckStatus::Passing).api_name()
}
