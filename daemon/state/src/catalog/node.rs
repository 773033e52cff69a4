//! Hosts of the catalog.

use super::remove::remove_node;
use super::{Locality, node_id, record_service_change, service_names_of_node};
use crate::changes::WatchKind;
use crate::check::{Check, CheckStatus};
use crate::codec::DecodeError;
use crate::fields::fields;
use crate::rows::{self, PutEffect, Row, StringPairs};
use crate::schema::{CHECKS, NODES, NODES_BY_ID};
use crate::writes::Writes;
use crate::{Index, StateError};

/// A host.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Node<'a> {
    /// Its name.
    pub name: &'a str,
    /// A UUID as text, or empty. A host that registers with the same id and another name was renamed.
    pub id: &'a str,
    /// Its address.
    pub address: &'a str,
    /// Addresses for other networks, by name of the network; `None`: the client gave none.
    pub tagged_addresses: Option<StringPairs<'a>>,
    /// Where the host runs.
    pub locality: Locality<'a>,
    /// Metadata that clients store with the host; `None`: the client gave none.
    pub meta: Option<StringPairs<'a>>,
}

fields!(Node<'a> { name, id, address, tagged_addresses, locality = 0x80, meta });

/// Writes a host. The error text gives the reason for a refusal.
pub(crate) fn put(w: &mut Writes<'_>, index: Index, node: &Node<'_>) -> Result<Result<(), String>, StateError> {
    if let Err(why) = reconcile_name_and_id(w, index, node)? {
        return Ok(Err(why));
    }
    let key = rows::key(&[node.name]);
    let known_id = node_id(w, &key)?;
    if rows::put(w, index, NODES, &key, node)? != PutEffect::Unchanged {
        if let Some(id) = known_id.filter(|id| !id.eq_ignore_ascii_case(node.id)) {
            w.delete(NODES_BY_ID, &rows::key(&[&id]))?;
        }
        if !node.id.is_empty() {
            w.put(NODES_BY_ID, &rows::key(&[node.id]), &[&key])?;
        }
        w.indexes.set(NODES, index.get());
        w.changes.rows.push((WatchKind::Nodes, key.into()));
        // Answers about these services contain the address of the host.
        for name in service_names_of_node(w, node.name)? {
            record_service_change(w, index, WatchKind::Services, &name)?;
        }
    }
    Ok(Ok(()))
}

/// Checks the name and the id of a host. If the host was renamed, the row with its old name is deleted. A host cannot take the name of
/// another host that is alive: the inner error is the reason for that refusal.
fn reconcile_name_and_id(w: &mut Writes<'_>, index: Index, node: &Node<'_>) -> Result<Result<(), String>, StateError> {
    let known = rows::get::<Node<'_>>(&w.tables, &w.txn, NODES, &rows::key(&[node.name]))?;
    if node.id.is_empty() || known.as_ref().is_some_and(|known| known.value.id.eq_ignore_ascii_case(node.id)) {
        return Ok(Ok(()));
    }
    // If a host with another id has this name, it keeps the name while it is alive.
    if let Some(Row { value: known, .. }) = known.filter(|known| !known.value.id.is_empty()) {
        let serf = rows::get::<Check<'_>>(&w.tables, &w.txn, CHECKS, &rows::key(&[known.name, SERF_HEALTH]))?;
        if serf.is_some_and(|serf| serf.value.status != CheckStatus::Critical) {
            let why = format!("Node name {} is reserved by node {} with name {}", node.name, known.id, known.name);
            return Ok(Err(why));
        }
    }
    // If this id is registered under another name, the host was renamed.
    if let Some(old) = w.tables.at(NODES_BY_ID).get(&w.txn, &rows::key(&[node.id]))? {
        let invalid = |_| NODES_BY_ID.damaged(DecodeError::Invalid { what: "node name" });
        let old = std::str::from_utf8(old).map_err(invalid)?.to_owned();
        remove_node(w, index, &old)?;
    }
    Ok(Ok(()))
}

/// The id of the check that reports whether a member is alive. Clients depend on this id.
pub const SERF_HEALTH: &str = "serfHealth";
