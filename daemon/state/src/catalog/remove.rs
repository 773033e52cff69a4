//! Removes hosts, services and checks, with everything that depends on them.

use super::check::record_check_change;
use super::service::{check_ids, ids_under_name_prefix};
use super::{Service, node_id, remove_from_name_index};
use crate::changes::WatchKind;
use crate::check::Check;
use crate::rows;
use crate::schema::{CHECKS, CHECKS_BY_SERVICE, NODES, NODES_BY_ID, SERVICES, SERVICES_BY_NAME};
use crate::writes::Writes;
use crate::{Index, StateError, session};

/// Removes a host. Returns whether it existed.
pub(crate) fn remove_node(w: &mut Writes<'_>, index: Index, node: &str) -> Result<bool, StateError> {
    let key = rows::key(&[node]);
    if w.tables.at(NODES).get(&w.txn, &key)?.is_none() {
        return Ok(false);
    }
    session::end_sessions_of_node(w, index, node)?;
    for id in ids_under_name_prefix(w, SERVICES, &[node])? {
        remove_service(w, index, node, &id)?;
    }
    for id in check_ids(w, node, "")? {
        remove_check(w, index, node, &id)?;
    }
    if let Some(id) = node_id(w, &key)? {
        w.delete(NODES_BY_ID, &rows::key(&[&id]))?;
    }
    w.delete(NODES, &key)?;
    w.indexes.set(NODES, index.get());
    w.changes.rows.push((WatchKind::Nodes, key.into()));
    Ok(true)
}

/// Removes the instances of a service on a host. Returns whether there were any.
pub(crate) fn remove_instances(
    w: &mut Writes<'_>,
    index: Index,
    node: &str,
    service: &str,
) -> Result<bool, StateError> {
    let ids = ids_under_name_prefix(w, SERVICES_BY_NAME, &[service, node])?;
    for id in &ids {
        remove_service(w, index, node, id)?;
    }
    Ok(!ids.is_empty())
}

/// Removes an instance. Returns whether it existed.
pub(crate) fn remove_service(w: &mut Writes<'_>, index: Index, node: &str, id: &str) -> Result<bool, StateError> {
    let key = rows::key(&[node, id]);
    let Some(record) = w.tables.at(SERVICES).get(&w.txn, &key)?.map(<[u8]>::to_vec) else { return Ok(false) };
    let service = rows::decode::<Service<'_>>(&record).map_err(|e| SERVICES.damaged(e))?.value;
    for check in check_ids(w, node, id)? {
        remove_check(w, index, node, &check)?;
    }
    w.delete(SERVICES, &key)?;
    w.indexes.set(SERVICES, index.get());
    remove_from_name_index(w, index, node, &service)?;
    Ok(true)
}

/// Removes a check. Returns whether it existed.
pub(crate) fn remove_check(w: &mut Writes<'_>, index: Index, node: &str, id: &str) -> Result<bool, StateError> {
    let key = rows::key(&[node, id]);
    let Some(record) = w.tables.at(CHECKS).get(&w.txn, &key)?.map(<[u8]>::to_vec) else { return Ok(false) };
    let check = rows::decode::<Check<'_>>(&record).map_err(|e| CHECKS.damaged(e))?.value;
    w.delete(CHECKS, &key)?;
    w.delete(CHECKS_BY_SERVICE, &rows::key(&[node, check.service_id, id]))?;
    record_check_change(w, index, &check)?;
    session::end_sessions_of_check(w, index, node, id)?;
    Ok(true)
}
