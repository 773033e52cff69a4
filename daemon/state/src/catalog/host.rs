//! The stored rows of one host and everything on it, for readers that keep them longer than a view or send them to another node.

use super::{Node, Service};
use crate::check::Check;
use crate::codec::DecodeError;
use crate::fields::{decode_versioned, encode_versioned, fields};
use crate::rows::{self, Row, StoredRow};
use crate::schema::{CHECKS, CHECKS_BY_SERVICE, NODES, SERVICES};
use crate::table::TableId;
use crate::{Index, StateError, View};
use std::collections::BTreeMap;

impl StoredRow {
    /// Decodes the row of a host.
    pub fn node(&self) -> Result<Row<Node<'_>>, DecodeError> {
        rows::decode(&self.0)
    }

    /// Decodes the row of an instance of a service.
    pub fn service(&self) -> Result<Row<Service<'_>>, DecodeError> {
        rows::decode(&self.0)
    }

    /// Decodes the row of a check.
    pub fn check(&self) -> Result<Row<Check<'_>>, DecodeError> {
        rows::decode(&self.0)
    }
}

fields!(StoredRow(..));

/// The version of the format in which nodes send the rows of a host.
const WIRE_FORMAT_VERSION: u8 = 1;

/// The stored rows of one host, its services and its checks.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostRows {
    node: Option<StoredRow>,
    services: Vec<StoredRow>,
    checks: Vec<StoredRow>,
}

fields!(HostRows { node, services, checks });

impl HostRows {
    /// Returns the host; `None`: there is no host with this name.
    pub fn node(&self) -> Result<Option<Row<Node<'_>>>, DecodeError> {
        self.node.as_ref().map(StoredRow::node).transpose()
    }

    /// Returns the instances on the host, ordered by id.
    pub fn services(&self) -> Result<Vec<Row<Service<'_>>>, DecodeError> {
        self.services.iter().map(StoredRow::service).collect()
    }

    /// Returns the checks of the host and of its services, ordered by id.
    pub fn checks(&self) -> Result<Vec<Row<Check<'_>>>, DecodeError> {
        self.checks.iter().map(StoredRow::check).collect()
    }

    /// Returns a part of complete rows: the same one as [`View::host_rows_subset`].
    pub fn subset(&self, services: &[&str], checks: &[&str]) -> Result<HostRows, DecodeError> {
        let contains = |ids: &[&str], id: &str| ids.iter().any(|named| named.eq_ignore_ascii_case(id));
        let mut part = HostRows { node: self.node.clone(), ..HostRows::default() };
        for id in services {
            for row in &self.services {
                if row.service()?.value.id.eq_ignore_ascii_case(id) {
                    part.services.push(row.clone());
                }
            }
        }
        for row in &self.checks {
            let check = row.check()?.value;
            if contains(services, check.service_id) || contains(checks, check.id) {
                part.checks.push(row.clone());
            }
        }
        Ok(part)
    }

    /// Returns the index of the newest change of a row.
    pub fn newest_modify_index(&self) -> Result<Index, DecodeError> {
        let node = self.node()?.map(|row| row.modify_index);
        let services = self.services()?.into_iter().map(|row| row.modify_index);
        let checks = self.checks()?.into_iter().map(|row| row.modify_index);
        Ok(node.into_iter().chain(services).chain(checks).max().unwrap_or_default())
    }

    /// Encodes the rows for another node.
    pub fn encode(&self) -> Vec<u8> {
        encode_versioned(WIRE_FORMAT_VERSION, self)
    }

    /// Decodes the output of [`HostRows::encode`].
    pub fn decode(bytes: &[u8]) -> Result<HostRows, DecodeError> {
        decode_versioned(WIRE_FORMAT_VERSION, "rows of a host", bytes)
    }
}

impl View {
    /// Returns the rows of the host with this name.
    pub fn host_rows(&self, name: &str) -> Result<HostRows, StateError> {
        let prefix = rows::prefix(&[name]);
        let stored_under = |table: TableId| {
            let records = self.store.tables.at(table).scan_prefix(&self.txn, &prefix)?;
            records.map(|record| Ok(StoredRow(record?.1.to_vec()))).collect::<Result<_, StateError>>()
        };
        let node = self.store.tables.at(NODES).get(&self.txn, &rows::key(&[name]))?;
        Ok(HostRows {
            node: node.map(|record| StoredRow(record.to_vec())),
            services: stored_under(SERVICES)?,
            checks: stored_under(CHECKS)?,
        })
    }

    /// Returns the rows of the host, of these services with their checks, and of the checks with these ids. An empty service id stands for
    /// the host itself. The cost does not depend on the other rows of the host.
    pub fn host_rows_subset(&self, name: &str, services: &[&str], checks: &[&str]) -> Result<HostRows, StateError> {
        let get = |table: TableId, key: &[u8]| self.store.tables.at(table).get(&self.txn, key);
        let of_host = rows::prefix(&[name]);
        let mut check_keys: Vec<Vec<u8>> = checks.iter().map(|id| rows::key(&[name, id])).collect();
        let mut service_rows = Vec::new();
        for id in services {
            service_rows.extend(get(SERVICES, &rows::key(&[name, id]))?.map(|record| StoredRow(record.to_vec())));
            let prefix = rows::prefix(&[name, id]);
            for record in self.store.tables.at(CHECKS_BY_SERVICE).scan_prefix(&self.txn, &prefix)? {
                // The rest of this key is the id of the check.
                check_keys.push([&of_host, &record?.0[prefix.len()..]].concat());
            }
        }
        // The map sorts the checks, and removes those that were selected twice.
        let mut check_rows = BTreeMap::new();
        for key in check_keys {
            if let Some(record) = get(CHECKS, &key)? {
                check_rows.insert(key, StoredRow(record.to_vec()));
            }
        }
        let node = get(NODES, &rows::key(&[name]))?.map(|record| StoredRow(record.to_vec()));
        Ok(HostRows { node, services: service_rows, checks: check_rows.into_values().collect() })
    }
}
