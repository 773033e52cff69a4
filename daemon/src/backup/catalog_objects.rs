//! Restores single services and prepared queries of an archive.
//!
//! The operator names each one, because a cluster cannot tell an instance that was lost from one that was retired.

use super::registrations::{OwnedPreparedQuery, Scope, missing_registrations, read_host_names};
use super::restore::RestoreError;
use konsul_api::archive::AclDifference;
use konsul_replication::raft::Consensus;
use konsul_replication::telemetry::chain;
use konsul_state::{
    CatalogWrite, DecodeError, HostRows, PreparedQuery, PreparedQueryWrite, RegistrationOrigin, StateError, View,
};
use std::collections::BTreeSet;

const SERVICE_PREFIX: &str = "service:";
const QUERY_PREFIX: &str = "query:";

/// The reason why the named objects cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum CatalogSelectionError {
    #[error("compare the catalog with that of the archive")]
    State(#[from] StateError),
    #[error("read the catalog of the archive")]
    Decode(#[from] DecodeError),
    #[error(
        "the archive has no {object} that a client has registered; name a time before its deletion. A service that a file \
         defined returns with that file"
    )]
    NotInArchive { object: String },
    #[error("the cluster has another {object}, which was created later; rename or delete that one first")]
    NameInUse { object: String },
    #[error("the check {check:?} of {object} on {host} now belongs to another service; deregister that check first")]
    CheckIdInUse { object: String, host: String, check: String },
}

/// Returns whether this name in `--only` is that of a service or a prepared query.
pub fn is_catalog_object(name: &str) -> bool {
    name.starts_with(SERVICE_PREFIX) || name.starts_with(QUERY_PREFIX)
}

/// Returns the services of the archive of which the cluster has fewer instances, and the prepared queries that it lacks.
pub fn deleted_catalog_objects(archive: &View, here: &View) -> Result<Vec<AclDifference>, StateError> {
    let mut deleted = Vec::new();
    for name in client_service_names(archive)? {
        let archived = archive.instance_count(&name)?;
        let lacking = archived.saturating_sub(here.instance_count(&name)?);
        if lacking > 0 {
            let description =
                if lacking == archived { String::new() } else { format!("{lacking} of {archived} instances") };
            deleted.push(missing(format!("{SERVICE_PREFIX}{name}"), description));
        }
    }
    for query in archive.prepared_queries()? {
        if here.prepared_query(query.value.id)?.is_none() {
            deleted.push(missing(query_object(&query.value), String::new()));
        }
    }
    Ok(deleted)
}

fn missing(object: String, description: String) -> AclDifference {
    AclDifference { object, description, missing: true }
}

/// Returns the name that selects a query. One without a name is selected by its id.
fn query_object(query: &PreparedQuery<'_>) -> String {
    match query.name {
        "" => format!("{QUERY_PREFIX}{}", uuid::Uuid::from_bytes(query.id)),
        name => format!("{QUERY_PREFIX}{name}"),
    }
}

/// Returns the services that have an instance that a client has registered, in lower case.
fn client_service_names(view: &View) -> Result<BTreeSet<String>, StateError> {
    let mut names = BTreeSet::new();
    for host in read_host_names(view)? {
        for service in view.services_of_node(&host)? {
            if matches!(service.value.origin, RegistrationOrigin::Agent | RegistrationOrigin::Catalog) {
                names.insert(service.value.name.to_ascii_lowercase());
            }
        }
    }
    Ok(names)
}

/// A host with a missing instance.
struct SelectedHost {
    archived: HostRows,
    current: HostRows,
}

/// The objects to restore, after all of them were checked.
#[derive(Default)]
pub struct CatalogSelection {
    /// One entry for each instance and each query.
    pub differences: Vec<AclDifference>,
    /// In lower case.
    service_names: Vec<String>,
    hosts: Vec<SelectedHost>,
    queries: Vec<OwnedPreparedQuery>,
}

impl CatalogSelection {
    /// Selects the missing instances of the services with these names, and the missing queries.
    pub fn select_by_names(
        archive: &View,
        here: &View,
        names: &[String],
    ) -> Result<CatalogSelection, CatalogSelectionError> {
        let mut selection = CatalogSelection::default();
        for object in names.iter().map(|name| name.to_ascii_lowercase()).collect::<BTreeSet<_>>() {
            match object.strip_prefix(SERVICE_PREFIX) {
                Some(name) => selection.service_names.push(name.to_owned()),
                None => selection.select_query(archive, here, object)?,
            }
        }
        if selection.service_names.is_empty() {
            return Ok(selection);
        }
        let archived_names = client_service_names(archive)?;
        if let Some(name) = selection.service_names.iter().find(|name| !archived_names.contains(*name)) {
            return Err(CatalogSelectionError::NotInArchive { object: format!("{SERVICE_PREFIX}{name}") });
        }
        for name in read_host_names(archive)? {
            let host = SelectedHost { archived: archive.host_rows(&name)?, current: here.host_rows(&name)? };
            let instances = selection.missing_instances(&host, here)?;
            if !instances.is_empty() {
                selection.differences.extend(instances);
                selection.hosts.push(host);
            }
        }
        Ok(selection)
    }

    fn select_query(&mut self, archive: &View, here: &View, object: String) -> Result<(), CatalogSelectionError> {
        let is_named = |query: &PreparedQuery<'_>| query_object(query).eq_ignore_ascii_case(&object);
        let Some(query) = archive.prepared_queries()?.into_iter().map(|row| row.value).find(is_named) else {
            return Err(CatalogSelectionError::NotInArchive { object });
        };
        if here.prepared_query(query.id)?.is_some() {
            return Ok(());
        }
        if here.prepared_queries()?.iter().any(|row| is_named(&row.value)) {
            return Err(CatalogSelectionError::NameInUse { object });
        }
        self.differences.push(missing(query_object(&query), String::new()));
        self.queries.push(OwnedPreparedQuery::of(query));
        Ok(())
    }

    fn missing_instances(&self, host: &SelectedHost, here: &View) -> Result<Vec<AclDifference>, CatalogSelectionError> {
        let mut instances = Vec::new();
        for registration in missing_registrations(&host.archived, &host.current, Scope::Services(&self.service_names))?
        {
            let node = registration.node.name;
            for check in &registration.checks {
                if here.check(node, check.id)?.is_some() {
                    let object = format!("{SERVICE_PREFIX}{}", check.service_name);
                    return Err(CatalogSelectionError::CheckIdInUse {
                        object,
                        host: node.into(),
                        check: check.id.into(),
                    });
                }
            }
            if let Some(service) = &registration.service {
                instances
                    .push(missing(format!("{SERVICE_PREFIX}{}", service.name), format!("{} on {node}", service.id)));
            }
        }
        Ok(instances)
    }

    /// Writes the objects. After an interruption, the next selection contains the rest.
    pub async fn restore(&self, consensus: &Consensus) -> Result<(), RestoreError> {
        let failed = |source| RestoreError::Propose { source };
        for SelectedHost { archived, current } in &self.hosts {
            let registrations = missing_registrations(archived, current, Scope::Services(&self.service_names))
                .map_err(|error| RestoreError::ReadArchive { why: chain(&error) })?;
            for registration in registrations {
                consensus.propose(&CatalogWrite::Register(registration)).await.map_err(failed)?;
            }
        }
        for query in &self.queries {
            consensus.propose(&PreparedQueryWrite::Create(query.as_row())).await.map_err(failed)?;
        }
        Ok(())
    }
}
