//! An overview of all services and hosts with the status that results from their checks.

use crate::check::{Check, CheckStatus};
use crate::schema::CHECKS;
use crate::{Row, StateError, View, rows};
use std::collections::{BTreeMap, BTreeSet};

/// A service and the status of its instances.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ServiceSummary<'v> {
    /// Its name.
    pub name: &'v str,
    /// The tags of all instances together.
    pub tags: BTreeSet<&'v str>,
    /// The number of instances in each status, in the order of [`CheckStatus::ALL`].
    pub instances_by_status: [u64; CheckStatus::ALL.len()],
    /// Whether an instance, or the host of one, has a check.
    pub is_checked: bool,
}

/// A host and its status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSummary<'v> {
    /// Its name.
    pub name: &'v str,
    /// Its address.
    pub address: &'v str,
    /// The worst status of the host's own checks, without those of its services.
    pub status: CheckStatus,
    /// The number of service instances on the host.
    pub instance_count: u64,
    /// Whether the host or one of its services has a check.
    pub is_checked: bool,
}

/// An overview of the whole catalog.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CatalogSummary<'v> {
    /// All services, ordered by name.
    pub services: Vec<ServiceSummary<'v>>,
    /// All hosts, ordered by name.
    pub nodes: Vec<NodeSummary<'v>>,
}

impl View {
    /// Returns the status of all services and hosts. This reads the whole catalog once.
    ///
    /// The status of an instance is the worst status of its own checks and those of its host.
    pub fn catalog_summary(&self) -> Result<CatalogSummary<'_>, StateError> {
        // The worst status by host and service id. The empty id stands for the host.
        let mut worst: BTreeMap<Vec<u8>, CheckStatus> = BTreeMap::new();
        for record in self.store.tables.at(CHECKS).scan_prefix(&self.txn, &[])? {
            let check = rows::decode::<Check<'_>>(record?.1).map_err(|e| CHECKS.damaged(e))?.value;
            let status = worst.entry(rows::key(&[check.node, check.service_id])).or_insert(CheckStatus::Passing);
            *status = check.status.max(*status);
        }
        let status = |node: &str, id: &str| worst.get(&rows::key(&[node, id])).copied().unwrap_or(CheckStatus::Passing);
        let is_checked = |node: &str, id: &str| ["", id].iter().any(|id| worst.contains_key(&rows::key(&[node, id])));
        let mut services: BTreeMap<Vec<u8>, ServiceSummary<'_>> = BTreeMap::new();
        let mut nodes = Vec::new();
        for Row { value: node, .. } in self.nodes()? {
            let of_node = self.services_of_node(node.name)?;
            nodes.push(NodeSummary {
                name: node.name,
                address: node.address,
                status: status(node.name, ""),
                instance_count: u64::try_from(of_node.len()).unwrap_or(u64::MAX),
                is_checked: is_checked(node.name, "") || of_node.iter().any(|row| is_checked(node.name, row.value.id)),
            });
            for Row { value: service, .. } in of_node {
                let summary = services.entry(rows::key(&[service.name])).or_default();
                summary.name = service.name;
                summary.is_checked |= is_checked(node.name, service.id);
                summary.tags.extend(service.tags.unwrap_or_default());
                let instance_status = status(node.name, service.id).max(status(node.name, ""));
                for (counted_status, count) in CheckStatus::ALL.into_iter().zip(&mut summary.instances_by_status) {
                    *count += u64::from(counted_status == instance_status);
                }
            }
        }
        Ok(CatalogSummary { services: services.into_values().collect(), nodes })
    }
}
