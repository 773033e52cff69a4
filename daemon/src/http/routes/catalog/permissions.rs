//! The permissions that a client needs to change hosts, services and checks.

use super::host_protection;
use crate::acl::AclGuard;
use crate::checks::asks_for_checks;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::ApiError;
use crate::raft::Consistency;
use konsul_state::{Check, Deregistration, HostRows, Level, Node, Registration, Resource, StateError, View};

/// The services and checks on which permissions depend: those of all hosts in a [`View`], or those of one host.
pub(crate) trait RegisteredRows {
    /// Returns the name of the service with this id.
    fn service_name(&self, host: &str, id: &str) -> Result<Option<&str>, ApiError>;

    /// Returns the id of the service to which the check with this id belongs; empty: it belongs to the host.
    fn service_of_check(&self, host: &str, id: &str) -> Result<Option<&str>, ApiError>;
}

impl RegisteredRows for View {
    fn service_name(&self, host: &str, id: &str) -> Result<Option<&str>, ApiError> {
        Ok(self.service(host, id)?.map(|row| row.value.name))
    }

    fn service_of_check(&self, host: &str, id: &str) -> Result<Option<&str>, ApiError> {
        Ok(self.check(host, id)?.map(|row| row.value.service_id))
    }
}

/// The services of other hosts are unknown here.
impl RegisteredRows for HostRows {
    fn service_name(&self, host: &str, id: &str) -> Result<Option<&str>, ApiError> {
        let node = self.node()?;
        if node.is_none_or(|node| !node.value.name.eq_ignore_ascii_case(host)) {
            return Ok(None);
        }
        let mut services = self.services()?.into_iter().map(|row| row.value);
        Ok(services.find(|service| service.id.eq_ignore_ascii_case(id)).map(|service| service.name))
    }

    fn service_of_check(&self, _own: &str, id: &str) -> Result<Option<&str>, ApiError> {
        let mut checks = self.checks()?.into_iter().map(|row| row.value);
        Ok(checks.find(|check| check.id.eq_ignore_ascii_case(id)).map(|check| check.service_id))
    }
}

fn authorize_node(guard: &AclGuard, name: &str) -> Result<(), ApiError> {
    Ok(guard.require(Resource::Node, name.as_bytes(), Level::Write)?)
}

/// Checks the permission to register a host with the id of another one. The new host replaces the other, and everything on the other is
/// removed, so the client needs the permission to both names.
pub(crate) fn authorize_node_id_takeover(guard: &AclGuard, view: &View, node: &Node<'_>) -> Result<(), ApiError> {
    if keeps_node_id(view, node)? {
        return Ok(());
    }
    view.node_with_id(node.id)?.map_or(Ok(()), |other| authorize_node(guard, other.value.name))
}

/// Returns whether a registration leaves the identity of a host unchanged.
fn keeps_node_id(view: &View, node: &Node<'_>) -> Result<bool, ApiError> {
    let is_same = |known: &Node<'_>| known.id.eq_ignore_ascii_case(node.id);
    Ok(node.id.is_empty() || view.node(node.name)?.is_some_and(|known| is_same(&known.value)))
}

/// Checks the hosts that get a new identity, also while access control is off. Reads a state with every acknowledged change, because this
/// node may not know yet which host has the id. Returns the hosts that are refused, each with its error.
pub(crate) async fn refused_node_id_changes<'n>(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    nodes: &[&'n Node<'n>],
) -> Result<Vec<(&'n Node<'n>, ApiError)>, ApiError> {
    let is_new = |view: &View| {
        let known: Result<Vec<bool>, ApiError> = nodes.iter().map(|node| keeps_node_id(view, node)).collect();
        known.map(|known| known.contains(&false))
    };
    if nodes.is_empty() || !is_new(&context.cluster.consensus.state().view()?)? {
        return Ok(Vec::new());
    }
    let view = context.view(Consistency::Leader).await?;
    let guard = context.cluster.acl.guard_for(&request.caller, &view)?;
    let judge = |node: &Node<'_>| {
        authorize_node(&guard, node.name)?;
        if !keeps_node_id(&view, node)? {
            host_protection::refuse_identity_takeover(context, &view, node)?;
        }
        authorize_node_id_takeover(&guard, &view, node)
    };
    Ok(nodes.iter().filter_map(|node| judge(node).err().map(|error| (*node, error))).collect())
}

/// Checks the permission to write a service under this name, and under the name that it had before.
pub(crate) fn authorize_service(
    guard: &AclGuard,
    rows: &impl RegisteredRows,
    node: &str,
    id: &str,
    name: &str,
) -> Result<(), ApiError> {
    guard.require(Resource::Service, name.as_bytes(), Level::Write)?;
    if let Some(before) = rows.service_name(node, id)? {
        guard.require(Resource::Service, before.as_bytes(), Level::Write)?;
    }
    Ok(())
}

/// Checks the permission for the service with this id, or to the host if the id is empty.
fn authorize_service_or_host(
    guard: &AclGuard,
    rows: &impl RegisteredRows,
    node: &str,
    service_id: &str,
) -> Result<(), ApiError> {
    if service_id.is_empty() {
        return authorize_node(guard, node);
    }
    match rows.service_name(node, service_id)? {
        Some(service) => {
            // The refusal is the same as for an id that does not exist.
            if guard.hides(Resource::Service, service) && !guard.allows_writing_any(Resource::Service) {
                authorize_node(guard, node)?;
            }
            Ok(guard.require(Resource::Service, service.as_bytes(), Level::Write)?)
        }
        // The service is already removed, or an earlier operation creates it, so its name is unknown.
        None if guard.allows_writing_any(Resource::Service) => Ok(()),
        // Otherwise, a client without any permission could add entries to the log.
        None => authorize_node(guard, node),
    }
}

/// Checks the permission to change the check with this id, if it exists.
pub(crate) fn authorize_existing_check(
    guard: &AclGuard,
    rows: &impl RegisteredRows,
    node: &str,
    id: &str,
) -> Result<(), ApiError> {
    match rows.service_of_check(node, id)? {
        Some(service_id) => authorize_service_or_host(guard, rows, node, service_id),
        None => Ok(()),
    }
}

/// Checks the permission to write a check, which may have belonged to another service before.
pub(crate) fn authorize_check(
    guard: &AclGuard,
    rows: &impl RegisteredRows,
    node: &str,
    (id, service_id): (&str, &str),
) -> Result<(), ApiError> {
    authorize_service_or_host(guard, rows, node, service_id)?;
    authorize_existing_check(guard, rows, node, id)
}

/// Checks the permission to choose a request that the leader sends. The permission for a service is not enough for that, because the leader
/// reaches more than the client. A host that is new or changes needs this permission anyway.
pub(crate) fn authorize_external_check(
    guard: &AclGuard,
    view: &View,
    node: &str,
    check: &Check<'_>,
) -> Result<(), ApiError> {
    let is_run_by_leader =
        !check.definition.is_empty() && view.node(node)?.is_some_and(|host| asks_for_checks(&host.value));
    if is_run_by_leader { authorize_node(guard, node) } else { Ok(()) }
}

fn registers_only_host(wanted: &Registration<'_>) -> bool {
    wanted.service.is_none() && wanted.checks.is_empty()
}

/// Returns whether a registration only repeats a stored host. It needs no permission to write then, and must not enter the log.
pub(super) fn only_repeats_stored_host(view: &View, wanted: &Registration<'_>) -> Result<bool, StateError> {
    Ok(registers_only_host(wanted)
        && view.node(wanted.node.name)?.is_some_and(|known| wanted.skip_node_update || known.value == wanted.node))
}

/// Refuses a client that may not see this host, before it gets a response that depends on the host.
pub(super) async fn refuse_if_node_hidden(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    name: &str,
) -> Result<(), ApiError> {
    let guard = context.fresh_acl_guard(request).await?;
    if guard.hides(Resource::Node, name) { authorize_node(&guard, name) } else { Ok(()) }
}

/// Checks the permissions for a registration. A service or a check on a host that stays unchanged needs no permission for the host.
pub(super) fn authorize_register(guard: &AclGuard, view: &View, wanted: &Registration<'_>) -> Result<(), ApiError> {
    let node = &wanted.node;
    let is_same = |known: &Node<'_>| *known == Node { name: known.name, ..node.clone() };
    // The service comes first, because the refusal for the host depends on its stored data.
    if let Some(service) = &wanted.service {
        authorize_service(guard, view, node.name, service.id, service.name)?;
    }
    let known = view.node(node.name)?;
    let is_there = known.is_some();
    if registers_only_host(wanted) || !known.is_some_and(|known| wanted.skip_node_update || is_same(&known.value)) {
        authorize_node(guard, node.name)?;
    }
    if !(wanted.skip_node_update && is_there) {
        authorize_node_id_takeover(guard, view, node)?;
    }
    // A check may belong to the service in the same request, which was checked above. It may have belonged to another service before.
    let beside = wanted.service.as_ref().map(|service| service.id);
    wanted.checks.iter().try_for_each(|check| {
        authorize_external_check(guard, view, node.name, check)?;
        if beside.is_some_and(|id| check.service_id.eq_ignore_ascii_case(id)) {
            authorize_existing_check(guard, view, node.name, check.id)
        } else {
            authorize_check(guard, view, node.name, (check.id, check.service_id))
        }
    })
}

/// Checks the permissions for a deregistration. The permission to write a host includes removing everything on it. Other clients may remove
/// their services and the checks of these.
pub(super) fn authorize_deregister(guard: &AclGuard, view: &View, gone: &Deregistration<'_>) -> Result<(), ApiError> {
    let Deregistration { node, service_id, check_id } = *gone;
    if guard.allows(Resource::Node, node.as_bytes(), Level::Write) {
        return Ok(());
    }
    let of_check = view.check(node, check_id)?.map(|check| check.value.service_id).filter(|_| service_id.is_empty());
    let service = view.service(node, of_check.unwrap_or(service_id))?;
    match service.filter(|service| !guard.hides(Resource::Service, service.value.name)) {
        Some(service) => Ok(guard.require(Resource::Service, service.value.name.as_bytes(), Level::Write)?),
        None => authorize_node(guard, node),
    }
}
