//! Registers hosts, services and checks.

use super::check::move_refusal;
use super::service::check_ids;
use super::{Node, Service, put_check, put_node, put_service, remove_check};
use crate::check::Check;
use crate::fields::fields;
use crate::limits::RowLimit;
use crate::rows::{self, invalid_name_reason, too_large_reason};
use crate::schema::{CHECKS, NODES, SERVICES};
use crate::writes::Writes;
use crate::{Index, Outcome, StateError};

/// The largest number of checks in one registration.
const REGISTRATION_CHECKS_MAX: usize = 256;

/// Registers a host, at most one service on it, and checks of both. Rows that do not change keep their indexes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Registration<'a> {
    /// The host.
    pub node: Node<'a>,
    /// Whether an existing host is left unchanged. Then only the name of `node` is used.
    pub skip_node_update: bool,
    /// A service on the host.
    pub service: Option<Service<'a>>,
    /// Checks of the host or of services on it.
    pub checks: Vec<Check<'a>>,
    /// Whether the service's other checks are removed.
    pub replace_checks: bool,
}

fields!(Registration<'a> { node, skip_node_update, service, checks, replace_checks });

impl Registration<'_> {
    /// Returns the reason why the state machine refuses this registration, regardless of the content of the catalog.
    pub fn invalid_reason(&self) -> Option<String> {
        invalid_reason(self)
    }
}

/// Returns the reason why a registration is invalid, regardless of the content of the catalog; `None`: it is valid.
pub(crate) fn invalid_reason(registration: &Registration<'_>) -> Option<String> {
    let Registration { node, service, checks, .. } = registration;
    if node.name.is_empty() {
        return Some("Must provide node".to_owned());
    }
    if service.as_ref().is_some_and(|service| service.name.is_empty()) {
        return Some("Must provide service name with ID".to_owned());
    }
    if checks.len() > REGISTRATION_CHECKS_MAX {
        return Some(format!("{} checks; at most {REGISTRATION_CHECKS_MAX} are accepted at a time", checks.len()));
    }
    let of_service = service.iter().find_map(|service| {
        invalid_name_reason("the name of the service", service.name)
            .or_else(|| invalid_name_reason("the id of the service", service.id))
            .or_else(|| too_large_reason("the service", service))
    });
    let of_checks = checks.iter().find_map(|check| {
        let unnamed = check.id.is_empty().then(|| "Must provide CheckID or Name of the check".to_owned());
        unnamed
            .or_else(|| invalid_name_reason("the id of the check", check.id))
            .or_else(|| too_large_reason("the check", check))
    });
    invalid_name_reason("the name of the node", node.name)
        .or_else(|| invalid_name_reason("the id of the node", node.id))
        .or_else(|| too_large_reason("the node", node))
        .or(of_service)
        .or(of_checks)
}

/// Returns the reason why the catalog has no space for the new rows of a registration; `None`: it has space.
pub(crate) fn capacity_refusal(w: &Writes<'_>, registration: &Registration<'_>) -> Result<Option<String>, StateError> {
    let node = registration.node.name;
    let rows = std::iter::once((RowLimit::Hosts, rows::key(&[node])))
        .chain(registration.service.iter().map(|service| (RowLimit::Instances, rows::key(&[node, service.id]))))
        .chain(registration.checks.iter().map(|check| (RowLimit::Checks, rows::key(&[node, check.id]))));
    for (limit, key) in rows {
        if let Some(why) = limit.refusal_unless_stored(w, &key)? {
            return Ok(Some(why));
        }
    }
    Ok(None)
}

/// Returns the refusal of the first check whose id belongs to another service: in the catalog, or earlier in the registration.
fn first_move_refusal(w: &Writes<'_>, registration: &Registration<'_>) -> Result<Option<String>, StateError> {
    let Registration { node, checks, .. } = registration;
    for (at, check) in checks.iter().enumerate() {
        let record = w.tables.at(CHECKS).get(&w.txn, &rows::key(&[node.name, check.id]))?;
        let stored = record.map(rows::decode::<Check<'_>>).transpose().map_err(|e| CHECKS.damaged(e))?;
        let earlier = checks[..at].iter().find(|earlier| earlier.id.eq_ignore_ascii_case(check.id));
        if let Some(old) = stored.as_ref().map(|row| &row.value).or(earlier)
            && let Some(why) = move_refusal(w, old, check)?
        {
            return Ok(Some(why));
        }
    }
    Ok(None)
}

/// Validates a registration, then writes its host, its service and its checks.
pub(super) fn register(
    w: &mut Writes<'_>,
    index: Index,
    registration: &Registration<'_>,
) -> Result<Outcome, StateError> {
    if let Some(why) = invalid_reason(registration) {
        return Ok(Outcome::Refused(why));
    }
    if let Some(why) = capacity_refusal(w, registration)? {
        return Ok(Outcome::Refused(why));
    }
    let Registration { node, skip_node_update, service, checks, replace_checks } = registration;
    // The checks are validated before anything is written.
    let is_service_known = |id: &str| {
        let is_in_registration = service.as_ref().is_some_and(|service| service.id.eq_ignore_ascii_case(id));
        Ok::<_, StateError>(
            is_in_registration || w.tables.at(SERVICES).get(&w.txn, &rows::key(&[node.name, id]))?.is_some(),
        )
    };
    for check in checks {
        if !check.service_id.is_empty() && !is_service_known(check.service_id)? {
            let why = format!("failed inserting check: Missing service registration on node {:?}", node.name);
            return Ok(Outcome::Refused(why));
        }
    }
    if let Some(why) = first_move_refusal(w, registration)? {
        return Ok(Outcome::Refused(format!("failed inserting check: {why}")));
    }
    let node_exists = w.tables.at(NODES).get(&w.txn, &rows::key(&[node.name]))?.is_some();
    let keeps_node = *skip_node_update && node_exists;
    if !keeps_node && let Err(why) = put_node(w, index, node)? {
        return Ok(Outcome::Refused(why));
    }
    if let Some(service) = service {
        put_service(w, index, node.name, service)?;
        if *replace_checks {
            for id in check_ids(w, node.name, service.id)? {
                if !checks.iter().any(|check| check.id.eq_ignore_ascii_case(&id)) {
                    remove_check(w, index, node.name, &id)?;
                }
            }
        }
    }
    for check in checks {
        let check = Check { node: node.name, ..check.clone() };
        if let Err(why) = put_check(w, index, &check)? {
            return Ok(Outcome::Refused(format!("failed inserting check: {why}")));
        }
    }
    Ok(Outcome::None)
}
