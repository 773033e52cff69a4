//! Checks of hosts and services, and services with their checks.

use super::json::{self, UnsetTagsFormat};
use super::lookup::LookupError;
use crate::checks::is_maintenance;
use crate::http::protocol::json::write_comma_separated;
use crate::prepared_query::near::Order;
use konsul_state::{Check, CheckStatus, Instance, Row, View};
use std::ops::ControlFlow;

/// Returns the instances of a service. `near` defines the order; `None` sorts by host name.
pub(super) fn sorted_instances<'v>(
    view: &'v View,
    (name, near): (&str, Option<&Order>),
    instances_max: usize,
) -> Result<Vec<Instance<'v>>, LookupError> {
    let mut instances = view.instances_up_to(name, instances_max)?.ok_or(LookupError::LimitExceeded)?;
    if let Some(near) = near {
        near.arrange(&mut instances, |it| (it.node.value.name, it.node.value.address));
    }
    Ok(instances)
}

/// Calls `each` for the instances of a service, with the checks of their host followed by their own, until it returns `Break`. `near`
/// defines the order; `None` sorts by host name.
pub(crate) fn for_each_with_checks(
    view: &View,
    (name, near): (&str, Option<&Order>),
    instances_max: usize,
    mut each: impl FnMut(&Instance<'_>, &[Row<Check<'_>>]) -> Result<ControlFlow<()>, LookupError>,
) -> Result<(), LookupError> {
    let instances = sorted_instances(view, (name, near), instances_max)?;
    let mut checks: Vec<Row<Check<'_>>> = Vec::new();
    let (mut host, mut of_host) = ("", 0);
    for instance in &instances {
        let node = instance.node.value.name;
        // Instances on the same host usually follow each other, so the checks of the host are reused.
        if node != host {
            checks = view.checks_of_instance(node, "")?;
            (host, of_host) = (node, checks.len());
        }
        checks.truncate(of_host);
        checks.extend(view.checks_of_instance(node, instance.service.value.id)?);
        if each(instance, &checks)?.is_break() {
            break;
        }
    }
    Ok(())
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
    write_comma_separated(out, checks, |out, check| json::write_check(out, check, UnsetTagsFormat::Empty));
    out.push(b'}');
}

/// Returns the worst status of these checks. A host or service in maintenance has the status `maintenance`.
pub(crate) fn aggregated_status<'c, 'v: 'c>(checks: impl Iterator<Item = &'c Check<'v>> + Clone) -> &'static str {
    if checks.clone().any(is_maintenance) {
        return "maintenance";
    }
    checks.map(|check| check.status).max().unwrap_or(CheckStatus::Passing).api_name()
}
