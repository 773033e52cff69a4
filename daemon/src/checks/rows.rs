//! Converts definitions to rows of the catalog.

use super::definition::{CheckDefinition, ServiceDefinition};
use super::definition_files::lowercase_id;
use konsul_api::catalog::{DEFINITION_ERRORS_CHECK_ID, SHUTDOWN_CHECK_ID, is_maintenance_check};
use konsul_state::{Check, CheckStatus, DecodeError, HostRows, Locality, RegistrationOrigin, Service};
use std::collections::BTreeMap;

/// The check that an agent has while it observes faults of its own. Its name completes a sentence about the host, and its output has the
/// causes.
pub(crate) const LOCAL_FAULTS_CHECK_ID: &str = "_local_faults";

/// Returns whether a host sets the check with this id for itself, so that no definition may have it.
pub(super) fn is_id_of_mark(id: &str) -> bool {
    let id = lowercase_id(id);
    is_maintenance_check(&id) || [LOCAL_FAULTS_CHECK_ID, SHUTDOWN_CHECK_ID, DEFINITION_ERRORS_CHECK_ID].contains(&&*id)
}

/// Returns whether this check says that its host or its service is in maintenance.
pub(crate) fn is_maintenance(check: &Check<'_>) -> bool {
    is_maintenance_check(check.id)
}

/// Returns whether the agent of the host maintains this row, because it was registered with that agent.
pub(crate) fn is_agent_managed(origin: RegistrationOrigin) -> bool {
    matches!(origin, RegistrationOrigin::Agent | RegistrationOrigin::ConfigFile)
}

pub(super) fn service_row(definition: &ServiceDefinition, origin: RegistrationOrigin) -> Service<'_> {
    let tagged_addresses: Vec<_> = definition
        .tagged_addresses
        .iter()
        .map(|(name, tagged)| (name.as_str(), tagged.address.as_str(), tagged.port))
        .collect();
    Service {
        id: &definition.id,
        name: &definition.name,
        tags: definition.tags.as_ref().map(|tags| tags.iter().map(String::as_str).collect()),
        address: &definition.address,
        port: definition.port,
        tagged_addresses: if tagged_addresses.is_empty() { None } else { Some(tagged_addresses) },
        meta: Some(definition.meta.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()),
        weight_passing: definition.weights.passing,
        weight_warning: definition.weights.warning,
        enable_tag_override: definition.enable_tag_override,
        locality: locality_row(&definition.locality),
        socket_path: &definition.socket_path,
        origin,
    }
}

pub(crate) fn locality_row(locality: &konsul_api::catalog::Locality) -> Locality<'_> {
    Locality { region: &locality.region, zone: &locality.zone }
}

/// Checks with their jobs in the stored form.
pub(super) struct ChecksWithEncodedJobs<'d>(Vec<(&'d CheckDefinition, String)>);

impl<'d> ChecksWithEncodedJobs<'d> {
    pub(super) fn of(definitions: impl IntoIterator<Item = &'d CheckDefinition>) -> ChecksWithEncodedJobs<'d> {
        ChecksWithEncodedJobs(definitions.into_iter().map(|definition| (definition, definition.job.encode())).collect())
    }

    /// Returns the rows. An existing check keeps its status, because registering a service again does not change its health.
    pub(super) fn rows<'r>(&'r self, known: &CatalogChecks<'r>, origin: RegistrationOrigin) -> Vec<Check<'r>> {
        let mut rows = Vec::with_capacity(self.0.len());
        for (definition, agent_run_spec) in &self.0 {
            let (status, output) = match known.get(&definition.id) {
                Some(check) => (check.status, check.output),
                None => (definition.status.unwrap_or(CheckStatus::Critical), ""),
            };
            rows.push(Check {
                id: &definition.id,
                name: &definition.name,
                status,
                notes: &definition.notes,
                output,
                service_id: &definition.service_id,
                kind: definition.job.probe.kind(),
                agent_run_spec,
                origin,
                ..Check::default()
            });
        }
        rows
    }
}

/// The checks of this host in the catalog, by id.
pub(super) struct CatalogChecks<'r>(pub(super) BTreeMap<String, Check<'r>>);

impl<'r> CatalogChecks<'r> {
    pub(super) fn of(host: &'r HostRows) -> Result<CatalogChecks<'r>, DecodeError> {
        Ok(CatalogChecks(host.checks()?.into_iter().map(|row| (lowercase_id(row.value.id), row.value)).collect()))
    }

    pub(super) fn get(&self, id: &str) -> Option<&Check<'r>> {
        self.0.get(&lowercase_id(id))
    }

    /// Returns whether the catalog already has an equal check.
    pub(super) fn contains_equal(&self, check: &Check<'_>) -> bool {
        let Some(known) = self.get(check.id) else { return false };
        // The catalog fills in these fields from the service.
        let filled = Check {
            node: known.node,
            service_name: known.service_name,
            service_tags: known.service_tags.clone(),
            ..check.clone()
        };
        *known == filled
    }
}

/// Returns the check that reports the definitions that a host does not use. It passes, because any other status would withdraw the
/// services that work.
pub(super) fn definition_errors_check(output: &str) -> Check<'_> {
    Check {
        id: DEFINITION_ERRORS_CHECK_ID,
        name: "Ignored definitions",
        status: CheckStatus::Passing,
        notes: "correct these definitions, then run `systemctl reload konsul`; `konsuld --check-config` on the host explains each mistake",
        output,
        origin: RegistrationOrigin::ConfigFile,
        ..Check::default()
    }
}
