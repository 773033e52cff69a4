//! The stored rows of one host and everything on it, for readers that keep them longer than a view or send them to another node.

use super::{Node, Service};
use crate::check::{Check, CheckStatus};
use crate::codec::{DecodeError, Reader, Writer};
use crate::fields::{Decode, Encode, decode_versioned, encode_versioned, fields};
use crate::rows::{self, Row, StoredRow, ThreeTexts};
use crate::schema::{CHECKS, CHECKS_BY_SERVICE, NODES, SERVICES};
use crate::table::TableId;
use crate::{Index, StateError, View};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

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

    /// Decodes only the id of a service.
    fn id_of_service(&self) -> Result<&[u8], DecodeError> {
        rows::decode_leading_fields(&self.0)
    }

    /// Decodes only the id of a check, which follows its host.
    fn id_of_check(&self) -> Result<&[u8], DecodeError> {
        let (_node, id): (&[u8], &[u8]) = rows::decode_leading_fields(&self.0)?;
        Ok(id)
    }

    /// Decodes only the id of the service to which a check belongs.
    fn service_id_of_check(&self) -> Result<&[u8], DecodeError> {
        let (_names, _status, (_notes, _output, service_id)): (ThreeTexts<'_>, CheckStatus, ThreeTexts<'_>) =
            rows::decode_leading_fields(&self.0)?;
        Ok(service_id)
    }
}

fields!(StoredRow(..));

/// Services or checks of one host, in the order of their ids in lower case. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct SortedRows(Arc<Vec<StoredRow>>);

impl SortedRows {
    /// Returns the position of the row with this id, by a binary search.
    fn position(
        &self,
        id: &str,
        id_of: fn(&StoredRow) -> Result<&[u8], DecodeError>,
    ) -> Result<Option<usize>, DecodeError> {
        let mut candidates = 0..self.0.len();
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            let found = id_of(&self.0[middle])?.iter().map(u8::to_ascii_lowercase);
            match found.cmp(id.as_bytes().iter().map(u8::to_ascii_lowercase)) {
                Ordering::Less => candidates.start = middle + 1,
                Ordering::Equal => return Ok(Some(middle)),
                Ordering::Greater => candidates.end = middle,
            }
        }
        Ok(None)
    }

    fn at_positions(&self, positions: BTreeSet<usize>) -> SortedRows {
        positions.into_iter().map(|at| self.0[at].clone()).collect()
    }
}

impl FromIterator<StoredRow> for SortedRows {
    fn from_iter<I: IntoIterator<Item = StoredRow>>(rows: I) -> SortedRows {
        SortedRows(Arc::new(rows.into_iter().collect()))
    }
}

impl Encode for SortedRows {
    fn put(&self, to: &mut Writer) {
        self.0.put(to);
    }
}

impl Decode<'_> for SortedRows {
    fn get(from: &mut Reader<'_>, name: &'static str) -> Result<SortedRows, DecodeError> {
        Ok(SortedRows(Arc::new(Decode::get(from, name)?)))
    }
}

/// The version of the format in which nodes send the rows of a host.
const WIRE_FORMAT_VERSION: u8 = 1;

/// The stored rows of one host, its services and its checks. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostRows {
    node: Option<StoredRow>,
    services: SortedRows,
    checks: SortedRows,
}

fields!(HostRows { node, services, checks });

impl HostRows {
    /// Returns the host; `None`: there is no host with this name.
    pub fn node(&self) -> Result<Option<Row<Node<'_>>>, DecodeError> {
        self.node.as_ref().map(StoredRow::node).transpose()
    }

    /// Returns the instances on the host, ordered by id.
    pub fn services(&self) -> Result<Vec<Row<Service<'_>>>, DecodeError> {
        self.services.0.iter().map(StoredRow::service).collect()
    }

    /// Returns the checks of the host and of its services, ordered by id.
    pub fn checks(&self) -> Result<Vec<Row<Check<'_>>>, DecodeError> {
        self.checks.0.iter().map(StoredRow::check).collect()
    }

    /// Returns the instance with this id.
    pub fn service(&self, id: &str) -> Result<Option<Row<Service<'_>>>, DecodeError> {
        self.services.position(id, StoredRow::id_of_service)?.map(|at| self.services.0[at].service()).transpose()
    }

    /// Returns the check with this id.
    pub fn check(&self, id: &str) -> Result<Option<Row<Check<'_>>>, DecodeError> {
        self.checks.position(id, StoredRow::id_of_check)?.map(|at| self.checks.0[at].check()).transpose()
    }

    /// Returns a part of complete rows: the same one as [`View::host_rows_subset`].
    pub fn subset(&self, services: &[&str], checks: &[&str]) -> Result<HostRows, DecodeError> {
        let mut service_positions = BTreeSet::new();
        for id in services {
            service_positions.extend(self.services.position(id, StoredRow::id_of_service)?);
        }
        let mut check_positions = BTreeSet::new();
        for id in checks {
            check_positions.extend(self.checks.position(id, StoredRow::id_of_check)?);
        }
        if !services.is_empty() {
            for (at, row) in self.checks.0.iter().enumerate() {
                let service_id = row.service_id_of_check()?;
                if services.iter().any(|id| id.as_bytes().eq_ignore_ascii_case(service_id)) {
                    check_positions.insert(at);
                }
            }
        }
        Ok(HostRows {
            node: self.node.clone(),
            services: self.services.at_positions(service_positions),
            checks: self.checks.at_positions(check_positions),
        })
    }

    /// Returns the instances of the service with this name, with their checks and those of the host.
    pub fn subset_by_service_name(&self, name: &str) -> Result<HostRows, DecodeError> {
        let mut ids = vec![""];
        for row in self.services.0.iter() {
            let (_id, service_name): (&[u8], &[u8]) = rows::decode_leading_fields(&row.0)?;
            if service_name.eq_ignore_ascii_case(name.as_bytes()) {
                ids.push(row.service()?.value.id);
            }
        }
        self.subset(&ids, &[])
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
        for id in services {
            let prefix = rows::prefix(&[name, id]);
            for record in self.store.tables.at(CHECKS_BY_SERVICE).scan_prefix(&self.txn, &prefix)? {
                // The rest of this key is the id of the check.
                check_keys.push([&of_host, &record?.0[prefix.len()..]].concat());
            }
        }
        let stored_at = |table: TableId, keys: Vec<Vec<u8>>| {
            // The map sorts the rows, and removes those that were selected twice.
            let mut found = BTreeMap::new();
            for key in keys {
                if let Some(record) = get(table, &key)? {
                    found.insert(key, StoredRow(record.to_vec()));
                }
            }
            Ok::<SortedRows, StateError>(found.into_values().collect())
        };
        Ok(HostRows {
            node: get(NODES, &rows::key(&[name]))?.map(|record| StoredRow(record.to_vec())),
            services: stored_at(SERVICES, services.iter().map(|id| rows::key(&[name, id])).collect())?,
            checks: stored_at(CHECKS, check_keys)?,
        })
    }
}
