//! The permissions that a client needs for the operations of a transaction.
//!
//! If the client may not change or check an object, or may read no key of a tree, the whole transaction is refused. Other objects that it
//! may not read are left out of the results.

use super::operation::PlannedOp;
use crate::acl::{AclGuard, Visibility};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::ApiError;
use crate::http::routes::catalog::permissions;
use crate::http::routes::kv;
use hyper::{HeaderMap, StatusCode};
use konsul_state::{CatalogOp, CatalogRow, CatalogVerb, Level, Node, Resource, TxnFailure, TxnOp, TxnResult, View};

/// The operations that a client may not perform.
#[derive(Debug, Default)]
pub(super) struct DeniedOps {
    pub(super) failures: Vec<TxnFailure>,
    /// The headers that name the reason of the first failure.
    pub(super) reason_headers: HeaderMap,
}

pub(super) fn denied_ops(guard: &AclGuard, view: &View, planned: &[PlannedOp<'_>]) -> Result<DeniedOps, ApiError> {
    let mut ops = DeniedOps::default();
    if guard.allows_all() {
        return Ok(ops);
    }
    for (op_index, planned) in (0..).zip(planned) {
        match authorize(guard, view, planned) {
            Ok(()) => {}
            Err(denied) if matches!(denied.status(), StatusCode::FORBIDDEN | StatusCode::CONFLICT) => {
                if ops.failures.is_empty() {
                    denied.add_reason_headers(&mut ops.reason_headers);
                }
                ops.failures.push(TxnFailure::other(op_index, denied.to_string()));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(ops)
}

/// Removes reads of objects that the client may not see, and returns the position of each remaining operation in the request. Such a read
/// has no result. It must not fail either, because that would reveal whether the object exists.
pub(super) fn remove_hidden_reads<'o>(guard: &AclGuard, planned: Vec<PlannedOp<'o>>) -> (Vec<PlannedOp<'o>>, Vec<u32>) {
    let sees_services = guard.visibility(Resource::Service) != Visibility::Nothing;
    planned.into_iter().zip(0..).filter(|(op, _)| is_visible(guard, sees_services, op)).unzip()
}

/// Returns `false` for a read of an object that the client may not see. `sees_services`: the client may see at least one service.
fn is_visible(guard: &AclGuard, sees_services: bool, planned: &PlannedOp<'_>) -> bool {
    match planned {
        PlannedOp::GetOrEmpty(key) | PlannedOp::Executable(TxnOp::Get { key }) => guard.may_see_key(key),
        PlannedOp::Executable(TxnOp::Catalog(CatalogOp { verb: CatalogVerb::Get, row })) => match row {
            CatalogRow::Node(node) => guard.may_see_node(node.name),
            CatalogRow::Service { node, service } => {
                guard.may_see_node(node)
                    && sees_services
                    && (service.name.is_empty() || guard.may_see_service(service.name))
            }
            CatalogRow::Check(check) => guard.may_see_node(check.node),
        },
        PlannedOp::Executable(_) | PlannedOp::AlwaysFails { .. } => true,
    }
}

/// Converts the `op_index` of each failure to the position of its operation in the request, which is `positions[op_index]`.
pub(super) fn remap_positions(mut failures: Vec<TxnFailure>, positions: &[u32]) -> Vec<TxnFailure> {
    for failure in &mut failures {
        if let Ok(index) = usize::try_from(failure.op_index)
            && let Some(position) = positions.get(index)
        {
            failure.op_index = *position;
        }
    }
    failures
}

/// Returns a failure for every operation that would give a host the id or the name of another one without the permission for it.
pub(super) async fn node_takeover_failures(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    ops: &[TxnOp<'_>],
) -> Result<Vec<TxnFailure>, ApiError> {
    let written: Vec<(u32, &Node<'_>)> =
        (0..).zip(ops).filter_map(|(op_index, step)| Some((op_index, written_node(step)?))).collect();
    let nodes: Vec<&Node<'_>> = written.iter().map(|(_, node)| *node).collect();
    let mut failures = Vec::new();
    for (refused_node, error) in permissions::refused_node_id_changes(context, request, &nodes).await? {
        for (op_index, node) in &written {
            // Compares pointers to find the operation, because several operations may write equal hosts.
            if std::ptr::eq(*node, refused_node) {
                failures.push(TxnFailure::other(*op_index, error.to_string()));
            }
        }
    }
    Ok(failures)
}

fn written_node<'o>(op: &'o TxnOp<'o>) -> Option<&'o Node<'o>> {
    match op {
        TxnOp::Catalog(CatalogOp { verb: CatalogVerb::Set | CatalogVerb::Cas(_), row: CatalogRow::Node(node) }) => {
            Some(node)
        }
        _ => None,
    }
}

fn authorize(guard: &AclGuard, view: &View, planned: &PlannedOp<'_>) -> Result<(), ApiError> {
    let require_key = |key: &[u8], level| Ok(guard.require(Resource::Key, key, level)?);
    let op = match planned {
        PlannedOp::Executable(op) => op,
        PlannedOp::GetOrEmpty(_) => return Ok(()),
        // It counts as a write, as in Consul. An invalid `lock` gets into the log, so that the other operations report their errors.
        PlannedOp::AlwaysFails { key, .. } => return require_key(key, Level::Write),
    };
    match op {
        TxnOp::Write(write) => kv::authorize(guard, write),
        TxnOp::Lock(lock) => require_key(lock.key, Level::Write),
        TxnOp::CheckIndex { key, .. } | TxnOp::CheckSession { key, .. } => require_key(key, Level::Read),
        // As in Consul: a client that checks whether a key is free intends to create it.
        TxnOp::CheckNotExists { key } => require_key(key, Level::Write),
        TxnOp::GetTree { prefix } => Ok(guard.require_any_key_under(prefix)?),
        TxnOp::Get { .. } | TxnOp::Catalog(CatalogOp { verb: CatalogVerb::Get, .. }) => Ok(()),
        TxnOp::Catalog(CatalogOp { row, .. }) => match row {
            CatalogRow::Node(node) => {
                guard.require(Resource::Node, node.name.as_bytes(), Level::Write)?;
                match written_node(op) {
                    Some(node) => permissions::authorize_node_id_takeover(guard, view, node),
                    None => Ok(()),
                }
            }
            CatalogRow::Service { node, service } => {
                permissions::authorize_service(guard, view, node, service.id, service.name)
            }
            CatalogRow::Check(check) => {
                permissions::authorize_external_check(guard, view, check.node, check)?;
                permissions::authorize_check(guard, view, check.node, check.id, check.service_id)
            }
        },
    }
}

/// Returns whether the client may read this result.
pub(super) fn may_read(guard: &AclGuard, result: &TxnResult) -> bool {
    match result {
        TxnResult::Key(entry) => guard.may_see_key(&entry.key),
        // A row that cannot be decoded causes an error when it is written.
        TxnResult::Node(row) => row.node().is_ok_and(|row| guard.may_see_node(row.value.name)),
        TxnResult::Service(row) => row.service().is_ok_and(|row| guard.may_see_service(row.value.name)),
        TxnResult::Check(row) => row.check().is_ok_and(|row| guard.may_see_local_check(&row.value)),
    }
}
