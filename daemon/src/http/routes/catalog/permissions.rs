//! The permissions that a client needs to change hosts, services and checks.

use super::host_protection;
use crate::acl::AclGuard;
use crate::checks::asks_for_checks;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::ApiError;
use konsul_replication::raft::Consistency;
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
        let is_this_host = self.node()?.is_some_and(|node| node.value.name.eq_ignore_ascii_case(host));
        if !is_this_host {
            return Ok(None);
        }
        Ok(self.service(id)?.map(|row| row.value.name))
    }

    fn service_of_check(&self, _own: &str, id: &str) -> Result<Option<&str>, ApiError> {
        Ok(self.check(id)?.map(|row| row.value.service_id))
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
    match view.node_with_id(node.id)? {
        Some(other) => authorize_node(guard, other.value.name),
        None => Ok(()),
    }
}

/// Returns whether a registration leaves the identity of a host unchanged.
fn keeps_node_id(view: &View, node: &Node<'_>) -> Result<bool, ApiError> {
    if node.id.is_empty() {
        return Ok(true);
    }
    Ok(view.node(node.name)?.is_some_and(|stored| stored.value.id.eq_ignore_ascii_case(node.id)))
}

/// Returns the hosts whose registration is refused, each with its error. If the local state shows that no host gets a new id, none is
/// checked here. The check also applies while access control is off. It reads a state with every acknowledged change, because this node may
/// not know yet which host has the id.
pub(crate) async fn refused_node_id_changes<'n>(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    nodes: &[&'n Node<'n>],
) -> Result<Vec<(&'n Node<'n>, ApiError)>, ApiError> {
    if nodes.is_empty() || keep_their_ids(&context.cluster.consensus.state().view()?, nodes)? {
        return Ok(Vec::new());
    }
    let view = context.view(Consistency::Strong).await?;
    let guard = context.cluster.acl.guard_for(&request.caller, &view)?;
    let mut refused = Vec::new();
    for node in nodes {
        if let Err(error) = authorize_node_identity(context, &guard, &view, node) {
            refused.push((*node, error));
        }
    }
    Ok(refused)
}

fn keep_their_ids(view: &View, nodes: &[&Node<'_>]) -> Result<bool, ApiError> {
    let mut all_keep_id = true;
    for node in nodes {
        all_keep_id &= keeps_node_id(view, node)?;
    }
    Ok(all_keep_id)
}

/// Checks whether the client may register a host under this name and id.
fn authorize_node_identity(
    context: &MemberContext,
    guard: &AclGuard,
    view: &View,
    node: &Node<'_>,
) -> Result<(), ApiError> {
    authorize_node(guard, node.name)?;
    if !keeps_node_id(view, node)? {
        host_protection::refuse_identity_takeover(context, view, node)?;
    }
    authorize_node_id_takeover(guard, view, node)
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

/// Checks the permission for the service with this id, or for the host if the id is empty.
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
            // A client that may not see the service gets the same refusal as for an id that does not exist.
            if guard.hides(Resource::Service, service) && !guard.allows_writing_any(Resource::Service) {
                authorize_node(guard, node)?;
            }
            Ok(guard.require(Resource::Service, service.as_bytes(), Level::Write)?)
        }
        // The service is already removed, or an earlier operation creates it, so its name is unknown.
        None if guard.allows_writing_any(Resource::Service) => Ok(()),
        // The permission for the host is required, so that a client without any permission cannot add entries to the log.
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

/// Checks the permission to write a check. If another service has its id, the client needs the permission for that one too, because the
/// refusal names it.
pub(crate) fn authorize_check(
    guard: &AclGuard,
    rows: &impl RegisteredRows,
    node: &str,
    id: &str,
    service_id: &str,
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
    // The service comes first, because the refusal for the host depends on its stored data.
    if let Some(service) = &wanted.service {
        authorize_service(guard, view, node.name, service.id, service.name)?;
    }
    let stored = view.node(node.name)?.map(|row| row.value);
    let skips_update = wanted.skip_node_update && stored.is_some();
    // The name may differ in case.
    let keeps_host = skips_update || stored.is_some_and(|stored| stored == Node { name: stored.name, ..node.clone() });
    if registers_only_host(wanted) || !keeps_host {
        authorize_node(guard, node.name)?;
    }
    if !skips_update {
        authorize_node_id_takeover(guard, view, node)?;
    }
    for check in &wanted.checks {
        authorize_external_check(guard, view, node.name, check)?;
        // A check may belong to the service in the same request, which was checked above. Another service may have its id.
        if let Some(service) = &wanted.service
            && check.service_id.eq_ignore_ascii_case(service.id)
        {
            authorize_existing_check(guard, view, node.name, check.id)?;
        } else {
            authorize_check(guard, view, node.name, check.id, check.service_id)?;
        }
    }
    Ok(())
}

/// Checks the permissions for a deregistration. The permission to write a host includes removing everything on it. Other clients may remove
/// their services and the checks of these.
pub(super) fn authorize_deregister(guard: &AclGuard, view: &View, gone: &Deregistration<'_>) -> Result<(), ApiError> {
    let Deregistration { node, service_id, check_id } = *gone;
    if guard.allows(Resource::Node, node.as_bytes(), Level::Write) {
        return Ok(());
    }
    // If the request names only a check, the permission for the service of that check counts.
    let affected_service_id = match view.check(node, check_id)? {
        Some(check) if service_id.is_empty() => check.value.service_id,
        Some(_) | None => service_id,
    };
    if let Some(service) = view.service(node, affected_service_id)?
        && !guard.hides(Resource::Service, service.value.name)
    {
        return Ok(guard.require(Resource::Service, service.value.name.as_bytes(), Level::Write)?);
    }
    // A hidden service gets the same refusal as a missing one.
    authorize_node(guard, node)
}
