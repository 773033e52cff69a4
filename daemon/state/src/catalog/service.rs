//! Services: one row for each instance of a service.

use super::{record_service_change, remove_from_name_index};
use crate::changes::WatchKind;
use crate::check::{Check, RegistrationOrigin};
use crate::codec::DecodeError;
use crate::fields::fields;
use crate::rows::{self, PutEffect, StringPairs};
use crate::schema::{CHECKS, CHECKS_BY_SERVICE, SERVICES, SERVICES_BY_NAME};
use crate::table::TableId;
use crate::writes::Writes;
use crate::{Index, StateError};

/// An instance of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service<'a> {
    /// The id of the instance, unique on the host.
    pub id: &'a str,
    /// The name of the service.
    pub name: &'a str,
    /// Labels by which clients select instances; `None`: the client gave none.
    pub tags: Option<Vec<&'a str>>,
    /// The address of the instance; empty: the address of the host.
    pub address: &'a str,
    /// The port of the instance; 0: none.
    pub port: u16,
    /// (name, address, port) for other networks; `None`: the client gave none.
    pub tagged_addresses: Option<Vec<(&'a str, &'a str, u16)>>,
    /// Metadata that clients store with the instance; `None`: the client gave none.
    pub meta: Option<StringPairs<'a>>,
    /// The weight of the instance in DNS while all its checks pass.
    pub weight_passing: u32,
    /// The weight of the instance in DNS while a check warns.
    pub weight_warning: u32,
    /// Whether the agent keeps tags that clients changed in the catalog.
    pub enable_tag_override: bool,
    /// Where the instance runs.
    pub locality: Locality<'a>,
    /// The path of the Unix socket on which the instance listens; empty: none.
    pub socket_path: &'a str,
    /// The source of the registration.
    pub origin: RegistrationOrigin,
}

/// Where a host or an instance runs. It has no effect. The default value means that the client gave none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Locality<'a> {
    /// The region of a cloud.
    pub region: &'a str,
    /// The zone in this region.
    pub zone: &'a str,
}

fields!(Locality<'a> { region, zone });

impl Locality<'_> {
    /// Whether the client gave none.
    pub fn is_empty(&self) -> bool {
        *self == Locality::default()
    }
}

impl Default for Service<'_> {
    fn default() -> Self {
        Service {
            id: "",
            name: "",
            tags: None,
            address: "",
            port: 0,
            tagged_addresses: None,
            meta: None,
            weight_passing: 1,
            weight_warning: 1,
            enable_tag_override: false,
            locality: Locality::default(),
            socket_path: "",
            origin: RegistrationOrigin::Catalog,
        }
    }
}

fields!(Service<'a> {
    id, name, tags, address, port, tagged_addresses, meta, weight_passing, weight_warning, enable_tag_override,
    locality = 0x80, socket_path = 0x81, origin
});

/// Writes an instance on an existing host.
pub(crate) fn put(w: &mut Writes<'_>, index: Index, node: &str, service: &Service<'_>) -> Result<(), StateError> {
    let key = rows::key(&[node, service.id]);
    let old = w.tables.at(SERVICES).get(&w.txn, &key)?.map(<[u8]>::to_vec);
    if rows::put(w, index, SERVICES, &key, service)? == PutEffect::Unchanged {
        return Ok(());
    }
    w.indexes.set(SERVICES, index.get());
    w.put(SERVICES_BY_NAME, &rows::key(&[service.name, node, service.id]), &[])?;
    record_service_change(w, index, WatchKind::Services, service.name)?;
    let Some(old) = old else { return Ok(()) };
    let old = rows::decode::<Service<'_>>(&old).map_err(|e| SERVICES.damaged(e))?.value;
    if !old.name.eq_ignore_ascii_case(service.name) {
        remove_from_name_index(w, index, node, &old)?;
    }
    if old.name != service.name || old.tags != service.tags {
        update_service_in_checks(w, index, node, service)?;
    }
    Ok(())
}

/// Updates the name and the tags of the service in its checks. They are stored there so that a list of checks reads no other rows.
fn update_service_in_checks(
    w: &mut Writes<'_>,
    index: Index,
    node: &str,
    service: &Service<'_>,
) -> Result<(), StateError> {
    let mut is_changed = false;
    for id in check_ids(w, node, service.id)? {
        let key = rows::key(&[node, &id]);
        let Some(record) = w.tables.at(CHECKS).get(&w.txn, &key)?.map(<[u8]>::to_vec) else { continue };
        let check = rows::decode::<Check<'_>>(&record).map_err(|e| CHECKS.damaged(e))?.value;
        let check = Check { service_name: service.name, service_tags: service.tags.clone(), ..check };
        if rows::put(w, index, CHECKS, &key, &check)? != PutEffect::Unchanged {
            w.indexes.set(CHECKS, index.get());
            is_changed = true;
        }
    }
    if is_changed { record_service_change(w, index, WatchKind::Checks, service.name) } else { Ok(()) }
}

/// Returns the ids of the checks of one instance. An empty `service_id` stands for the host itself.
pub(super) fn check_ids(w: &Writes<'_>, node: &str, service_id: &str) -> Result<Vec<String>, StateError> {
    ids_under_name_prefix(w, CHECKS_BY_SERVICE, &[node, service_id])
}

/// Returns the ids with which the keys below these names end.
pub(super) fn ids_under_name_prefix(w: &Writes<'_>, table: TableId, names: &[&str]) -> Result<Vec<String>, StateError> {
    let prefix = rows::prefix(names);
    let mut ids = Vec::new();
    for record in w.tables.at(table).scan_prefix(&w.txn, &prefix)? {
        let id = std::str::from_utf8(&record?.0[prefix.len()..]);
        ids.push(id.map_err(|_| table.damaged(DecodeError::Invalid { what: "id" }))?.to_owned());
    }
    Ok(ids)
}
