//! Decides which rows a client's registration on this host writes, and refuses one that would take the row of another owner.
//!
//! A registration gets here through `http::pipeline::postpone`, which stores it if no leader is expected, and
//! `http::routes::agent::change`, which authorizes it. Its rows are written as one `CatalogWrite`, by `node::catalog`
//! on a server and by `node::remote_catalog` on an agent. The row of a check has everything that is needed to run it.
//!
//! A service has one type for each boundary, so a new field has to be added to `ServiceDefinition`, to `ServiceBody` of
//! the catalog's routes, to `konsul_state::Service`, and to both services of `konsul_api`.

use super::ChecksError;
use super::definition::{CheckDefinition, Job, ServiceDefinition};
use super::definition_files::{Definitions, lowercase_id};
use super::file_rows::{check_to_write, is_check_of_file, service_to_write};
use super::rows::{CatalogChecks, ChecksWithEncodedJobs, is_id_of_mark, is_maintenance, service_row};
use konsul_state::{Check, HostRows, RegistrationOrigin, Service};

/// Returns the row of a service that a client registers. A file's definition also counts while a client has deregistered its service.
pub(super) fn service<'r>(
    definition: &'r ServiceDefinition,
    host: &'r HostRows,
    files: Option<&'r Definitions>,
) -> Result<Service<'r>, ChecksError> {
    let wanted = service_row(definition, RegistrationOrigin::Agent);
    let stored =
        host.services()?.into_iter().map(|row| row.value).find(|stored| stored.id.eq_ignore_ascii_case(wanted.id));
    let in_file = files.and_then(|files| files.services.get(&lowercase_id(wanted.id)));
    match stored.or_else(|| in_file.map(|definition| service_row(definition, RegistrationOrigin::ConfigFile))) {
        None => Ok(wanted),
        Some(stored) if stored.origin == RegistrationOrigin::Cluster => {
            Err(ChecksError::ReservedId { id: definition.id.clone() })
        }
        Some(stored) => Ok(service_to_write(wanted, &stored)?),
    }
}

/// Returns the checks of a service with the mark by which its next registration recognizes them. Those of files stay as they are.
pub(super) fn marked_checks(definition: &ServiceDefinition, known: &CatalogChecks<'_>) -> Vec<CheckDefinition> {
    let mut checks = definition.checks.clone();
    for check in &mut checks {
        check.job.is_part_of_service = !known.get(&check.id).is_some_and(is_check_of_file);
    }
    checks
}

/// Returns the rows of the checks that a client registers.
pub(super) fn checks<'r>(
    jobs: &'r ChecksWithEncodedJobs<'_>,
    known: &CatalogChecks<'r>,
) -> Result<Vec<Check<'r>>, ChecksError> {
    let row_to_write = |wanted: Check<'r>| {
        let stored = known.get(wanted.id);
        if is_id_of_mark(wanted.id) || stored.is_some_and(|stored| stored.origin == RegistrationOrigin::Cluster) {
            return Err(ChecksError::ReservedId { id: wanted.id.to_owned() });
        }
        let Some(stored) = stored else { return Ok(wanted) };
        stored.require_service(wanted.service_id)?;
        Ok(check_to_write(wanted, stored)?)
    };
    jobs.rows(known, RegistrationOrigin::Agent).into_iter().map(row_to_write).collect()
}

/// Returns the other checks that a service keeps if its registration removes some; `None`: it removes none.
///
/// The checks in a definition replace those in the previous one. A definition without checks removes none, because clients send one to
/// change the tags, and a dead service would become healthy. `replaces_all` also removes the checks that were registered separately.
pub(super) fn surviving_checks<'r>(
    definition: &ServiceDefinition,
    known: &CatalogChecks<'r>,
    replaces_all: bool,
) -> Option<Vec<Check<'r>>> {
    let is_replaced = |check: &Check<'_>| {
        if is_maintenance(check) || is_check_of_file(check) {
            return false;
        }
        let was_part_of_service = Job::decode(check.agent_run_spec).is_some_and(|job| job.is_part_of_service);
        replaces_all || (was_part_of_service && !definition.checks.is_empty())
    };
    let named: Vec<String> = definition.checks.iter().map(|check| lowercase_id(&check.id)).collect();
    let others = known.0.iter().filter(|(id, _)| !named.contains(id)).map(|(_, check)| check.clone());
    let (replaced, surviving): (Vec<_>, Vec<_>) =
        others.filter(|check| check.service_id.eq_ignore_ascii_case(&definition.id)).partition(is_replaced);
    if replaces_all || !replaced.is_empty() { Some(surviving) } else { None }
}
