//! The catalog: hosts, the services on them, and the checks of hosts and services.
//!
//! Names that differ only in upper and lower case are equal, as in Consul. A command also updates all dependent rows: the removal of
//! a service removes its checks, and a check that turns critical ends the sessions that depend on it.

mod check;
mod host;
mod node;
mod op;
mod read;
mod register;
mod remove;
mod service;
mod summary;
mod write;

pub use host::HostRows;
pub use node::{Node, SERF_HEALTH};
pub use op::{CatalogOp, CatalogRow, CatalogVerb};
pub use read::{CatalogTable, Instance};
pub use register::Registration;
pub use service::{Locality, Service};
pub use summary::{CatalogSummary, NodeSummary, ServiceSummary};
pub use write::{CatalogWrite, CheckReport, Deregistration};

pub(crate) use check::put as put_check;
pub(crate) use node::put as put_node;
pub(crate) use register::{capacity_refusal, invalid_reason};
pub(crate) use remove::{remove_check, remove_instances, remove_node, remove_service};
pub(crate) use service::put as put_service;

use crate::changes::WatchKind;
use crate::schema::{NODES, SERVICE_INDEXES, SERVICES, SERVICES_BY_NAME};
use crate::writes::Writes;
use crate::{Index, StateError, rows};

/// Returns the id of the host with this key; `None`: there is no such host, or it has no id.
fn node_id(w: &Writes<'_>, key: &[u8]) -> Result<Option<String>, StateError> {
    let node = rows::get::<Node<'_>>(&w.tables, &w.txn, NODES, key)?;
    Ok(node.map(|row| row.value.id.to_owned()).filter(|id| !id.is_empty()))
}

/// Records a change that concerns the service with this name: of an instance, of a check, or of a host with an instance.
fn record_service_change(w: &mut Writes<'_>, index: Index, what: WatchKind, name: &str) -> Result<(), StateError> {
    let key = rows::key(&[name]);
    w.put(SERVICE_INDEXES, &key, &[&index.get().to_le_bytes()])?;
    w.changes.rows.push((what, key.into()));
    Ok(())
}

/// Returns the names of the services on a host, as spelled in its rows.
fn service_names_of_node(w: &Writes<'_>, node: &str) -> Result<Vec<String>, StateError> {
    let mut names = Vec::new();
    for record in w.tables.at(SERVICES).scan_prefix(&w.txn, &rows::prefix(&[node]))? {
        let (_, record) = record?;
        let service = rows::decode::<Service<'_>>(record).map_err(|e| SERVICES.damaged(e))?;
        names.push(service.value.name.to_owned());
    }
    names.sort_unstable();
    names.dedup();
    Ok(names)
}

/// Removes an instance from a service, because it is deleted or gets another service name. The index of the removal
/// of a last instance is kept for the whole table, so that a client that waits for the service does not see a lower index.
fn remove_from_name_index(
    w: &mut Writes<'_>,
    index: Index,
    node: &str,
    service: &Service<'_>,
) -> Result<(), StateError> {
    w.delete(SERVICES_BY_NAME, &rows::key(&[service.name, node, service.id]))?;
    let is_last = w.tables.at(SERVICES_BY_NAME).scan_prefix(&w.txn, &rows::prefix(&[service.name]))?.next().is_none();
    if is_last {
        let key = rows::key(&[service.name]);
        w.delete(SERVICE_INDEXES, &key)?;
        w.indexes.set(SERVICE_INDEXES, index.get());
        w.changes.rows.push((WatchKind::Services, key.into()));
        return Ok(());
    }
    record_service_change(w, index, WatchKind::Services, service.name)
}
