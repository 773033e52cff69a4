//! Reads the catalog. A query about one service reads only the rows of this service, regardless of the number of other services.

use super::{Node, Service};
use crate::check::{Check, CheckStatus};
use crate::codec::DecodeError;
use crate::indexes::TableIndexes;
use crate::rows::{self, Row, ThreeTexts};
use crate::schema::{CHECKS, CHECKS_BY_SERVICE, NODES, NODES_BY_ID, SERVICE_INDEXES, SERVICES, SERVICES_BY_NAME};
use crate::{Index, StateError, View};

/// A table of the catalog with its own index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum CatalogTable {
    /// Hosts.
    Nodes,
    /// Instances of services.
    Services,
    /// Checks.
    Checks,
}

/// An instance of a service, with its host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instance<'v> {
    /// The host.
    pub node: Row<Node<'v>>,
    /// The service on it.
    pub service: Row<Service<'v>>,
}

/// Returns the status of a stored check. The host, id and name in front of it are skipped as bytes.
fn decode_status(record: &[u8]) -> Result<CheckStatus, StateError> {
    let (_names, status): (ThreeTexts<'_>, CheckStatus) =
        rows::decode_leading_fields(record).map_err(|e| CHECKS.damaged(e))?;
    Ok(status)
}

impl View {
    /// Returns the host with this name.
    pub fn node(&self, name: &str) -> Result<Option<Row<Node<'_>>>, StateError> {
        self.row(NODES, &rows::key(&[name]))
    }

    /// Returns the host with this id, a UUID.
    pub fn node_with_id(&self, id: &str) -> Result<Option<Row<Node<'_>>>, StateError> {
        let Some(key) = self.store.tables.at(NODES_BY_ID).get(&self.txn, &rows::key(&[id]))? else { return Ok(None) };
        self.row(NODES, key)
    }

    /// Returns all hosts, ordered by name.
    pub fn nodes(&self) -> Result<Vec<Row<Node<'_>>>, StateError> {
        self.rows(NODES, &[])
    }

    /// Returns one instance on a host.
    pub fn service(&self, node: &str, id: &str) -> Result<Option<Row<Service<'_>>>, StateError> {
        self.row(SERVICES, &rows::key(&[node, id]))
    }

    /// Returns the instances on a host, ordered by id.
    pub fn services_of_node(&self, node: &str) -> Result<Vec<Row<Service<'_>>>, StateError> {
        self.rows(SERVICES, &rows::prefix(&[node]))
    }

    /// Calls `each` for every instance of every service, ordered by host and id, until `each` fails.
    pub fn each_service<'v, E: From<StateError>>(
        &'v self,
        mut each: impl FnMut(&'v str, Row<Service<'v>>) -> Result<(), E>,
    ) -> Result<(), E> {
        for record in self.store.tables.at(SERVICES).scan_prefix(&self.txn, &[])? {
            let (key, record) = record?;
            let node = key.split(|byte| *byte == 0).next().unwrap_or_default();
            let node =
                std::str::from_utf8(node).map_err(|_| SERVICES.damaged(DecodeError::Invalid { what: "node" }))?;
            each(node, rows::decode(record).map_err(|e| SERVICES.damaged(e))?)?;
        }
        Ok(())
    }

    /// Returns the number of instances of all services.
    pub fn total_instance_count(&self) -> Result<u64, StateError> {
        self.store.tables.at(SERVICES).len(&self.txn)
    }

    /// Returns the number of instances of one service.
    pub fn instance_count(&self, name: &str) -> Result<u64, StateError> {
        let prefix = rows::prefix(&[name]);
        let instances = self.store.tables.at(SERVICES_BY_NAME).scan_prefix(&self.txn, &prefix)?;
        instances.map(|instance| instance.map(|_| 1_u64)).sum()
    }

    /// Returns the number of different service names.
    pub fn service_name_count(&self) -> Result<u64, StateError> {
        self.store.tables.at(SERVICE_INDEXES).len(&self.txn)
    }

    /// Returns the number of hosts.
    pub fn node_count(&self) -> Result<u64, StateError> {
        self.store.tables.at(NODES).len(&self.txn)
    }

    /// Returns the number of checks.
    pub fn check_count(&self) -> Result<u64, StateError> {
        self.store.tables.at(CHECKS).len(&self.txn)
    }

    /// Returns the number of checks in each status, in the order of [`CheckStatus::ALL`].
    pub fn check_counts_by_status(&self) -> Result<[u64; CheckStatus::ALL.len()], StateError> {
        let mut counts = [0; CheckStatus::ALL.len()];
        for record in self.store.tables.at(CHECKS).scan_prefix(&self.txn, &[])? {
            let found = decode_status(record?.1)?;
            for (status, count) in CheckStatus::ALL.into_iter().zip(&mut counts) {
                *count += u64::from(status == found);
            }
        }
        Ok(counts)
    }

    /// Whether the number of services and checks on a host is larger than `rows_max`.
    pub fn node_rows_exceed(&self, node: &str, rows_max: usize) -> Result<bool, StateError> {
        let prefix = rows::prefix(&[node]);
        let services = self.store.tables.at(SERVICES).scan_prefix(&self.txn, &prefix)?;
        let checks = self.store.tables.at(CHECKS).scan_prefix(&self.txn, &prefix)?;
        services.chain(checks).nth(rows_max).transpose().map(|row| row.is_some())
    }

    /// Returns the instances of a service with their hosts, ordered by name of the host.
    pub fn instances(&self, name: &str) -> Result<Vec<Instance<'_>>, StateError> {
        Ok(self.instances_up_to(name, usize::MAX)?.unwrap_or_default())
    }

    /// Returns the same instances; `None`: there are more than `instances_max`.
    pub fn instances_up_to(&self, name: &str, instances_max: usize) -> Result<Option<Vec<Instance<'_>>>, StateError> {
        let prefix = rows::prefix(&[name]);
        let mut instances = Vec::new();
        // The instances of a host are adjacent, so its row is decoded once.
        let mut last_host: Option<(&[u8], Row<Node<'_>>)> = None;
        for record in self.store.tables.at(SERVICES_BY_NAME).scan_prefix(&self.txn, &prefix)? {
            if instances.len() == instances_max {
                return Ok(None);
            }
            let service_key = &record?.0[prefix.len()..];
            let node_key = service_key.split(|byte| *byte == 0).next().unwrap_or_default();
            let gone = || SERVICES_BY_NAME.damaged(DecodeError::Invalid { what: "instance" });
            let node = match &last_host {
                Some((key, node)) if *key == node_key => node.clone(),
                _ => {
                    let record = self.store.tables.at(NODES).get(&self.txn, node_key)?.ok_or_else(gone)?;
                    let node = rows::decode::<Node<'_>>(record).map_err(|e| NODES.damaged(e))?;
                    last_host = Some((node_key, node.clone()));
                    node
                }
            };
            let record = self.store.tables.at(SERVICES).get(&self.txn, service_key)?.ok_or_else(gone)?;
            instances.push(Instance { node, service: rows::decode(record).map_err(|e| SERVICES.damaged(e))? });
        }
        Ok(Some(instances))
    }

    /// Returns one check of a host.
    pub fn check(&self, node: &str, id: &str) -> Result<Option<Row<Check<'_>>>, StateError> {
        self.row(CHECKS, &rows::key(&[node, id]))
    }

    /// Returns the checks whose status is wanted, ordered by host and id. For other checks, it decodes only the status.
    pub fn checks_by_status(
        &self,
        is_wanted: impl Fn(CheckStatus) -> bool,
    ) -> Result<impl Iterator<Item = Result<Row<Check<'_>>, StateError>>, StateError> {
        let records = self.store.tables.at(CHECKS).scan_prefix(&self.txn, &[])?;
        Ok(records.filter_map(move |record| match record.and_then(|(_, row)| Ok((decode_status(row)?, row))) {
            Ok((status, row)) if is_wanted(status) => Some(rows::decode(row).map_err(|e| CHECKS.damaged(e))),
            Ok(_) => None,
            Err(error) => Some(Err(error)),
        }))
    }

    /// Returns all critical checks.
    pub fn critical_checks(&self) -> Result<Vec<Row<Check<'_>>>, StateError> {
        self.checks_by_status(|status| status == CheckStatus::Critical)?.collect()
    }

    /// Returns the time at which the status of this check last changed, in milliseconds since 1970, if it is known.
    pub fn status_changed_ms(&self, check: &Check<'_>) -> Result<Option<u64>, StateError> {
        let key = rows::key(&[check.node, check.service_id, check.id]);
        let time = self.store.tables.at(CHECKS_BY_SERVICE).get(&self.txn, &key)?;
        Ok(time.and_then(|time| time.try_into().ok()).map(u64::from_le_bytes))
    }

    /// Returns all checks on a host, including those of its services, ordered by id.
    pub fn checks_of_node(&self, node: &str) -> Result<Vec<Row<Check<'_>>>, StateError> {
        self.rows(CHECKS, &rows::prefix(&[node]))
    }

    /// Returns the checks of one instance, ordered by id. An empty `service_id` stands for the host itself.
    pub fn checks_of_instance(&self, node: &str, service_id: &str) -> Result<Vec<Row<Check<'_>>>, StateError> {
        let prefix = rows::prefix(&[node, service_id]);
        let of_node = rows::prefix(&[node]);
        let mut checks = Vec::new();
        for record in self.store.tables.at(CHECKS_BY_SERVICE).scan_prefix(&self.txn, &prefix)? {
            let key = [&of_node, &record?.0[prefix.len()..]].concat();
            let gone = || CHECKS_BY_SERVICE.damaged(DecodeError::Invalid { what: "check" });
            let record = self.store.tables.at(CHECKS).get(&self.txn, &key)?.ok_or_else(gone)?;
            checks.push(rows::decode(record).map_err(|e| CHECKS.damaged(e))?);
        }
        Ok(checks)
    }

    /// Returns the index of the newest change of a table.
    pub fn catalog_index(&self, table: CatalogTable) -> Result<Index, StateError> {
        let table = match table {
            CatalogTable::Nodes => NODES,
            CatalogTable::Services => SERVICES,
            CatalogTable::Checks => CHECKS,
        };
        self.table_index(table)
    }

    /// Returns the index of the newest change of a service, including its checks and hosts. If the service does not exist, it is the index
    /// at which the last service was removed.
    pub fn service_index(&self, name: &str) -> Result<Index, StateError> {
        let record = self.store.tables.at(SERVICE_INDEXES).get(&self.txn, &rows::key(&[name]))?;
        let index = match record {
            Some(record) => {
                let bytes = record.try_into();
                let invalid = |_| SERVICE_INDEXES.damaged(DecodeError::Invalid { what: "index of a service" });
                u64::from_le_bytes(bytes.map_err(invalid)?)
            }
            None => TableIndexes::load(&self.store.tables, &self.txn)?.get(SERVICE_INDEXES),
        };
        Ok(Index::new(index.max(1)))
    }
}
