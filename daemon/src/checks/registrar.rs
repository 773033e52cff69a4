//! Registers the definitions in the files of this host with the catalog.
//!
//! A definition is compared with the catalog after the files were read, and again if its service was created since then. So a
//! service that a client deregisters and registers again gets the checks that files define for it. A service or check that the catalog
//! has lost is registered again, unless this host has removed the service.

use super::catalog::CatalogError;
use super::check_state::HostCatalog;
use super::definition::{CheckDefinition, ServiceDefinition};
use super::definition_files::{DefinitionError, Definitions, lowercase_id};
use super::file_rows::is_check_of_file;
use super::local_removals::LocalRemovals;
use super::probe::truncated;
use super::rows::{CatalogChecks, ChecksWithEncodedJobs, LOCAL_FAULTS_CHECK_ID, definition_errors_check, service_row};
use super::{ChecksError, POLL_INTERVAL};
use futures_util::future::join_all;
use konsul_api::catalog::{DEFINITION_ERRORS_CHECK_ID, SHUTDOWN_CHECK_ID};
use konsul_state::{
    CatalogWrite, Check, CheckStatus, Deregistration, HostRows, Node, Registration, RegistrationOrigin, Row, Service,
};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;
use tokio::time::Instant;

/// Number of concurrent writes. Concurrent writes share entries in the log of the cluster.
const CONCURRENT_WRITES: usize = 64;
/// Marks a service that was deregistered: no row has this create index.
const DEREGISTERED_CREATE_INDEX: u64 = 0;
/// Maximum number of writes in one pass. Between two passes the agent handles requests of clients.
const WRITES_PER_PASS_MAX: usize = 512;
/// Maximum size of the list of mistakes in the catalog.
const ERROR_OUTPUT_BYTES_MAX: usize = 4096;
/// The pause before a definition that lacked a grant is tried again. Such an attempt adds nothing to the log of the cluster.
const DENIED_RETRY_DELAY: Duration = Duration::from_secs(3);

/// Writes the definitions in files to the catalog.
pub(super) struct DefinitionRegistrar {
    host_catalog: HostCatalog,
    local_removals: LocalRemovals,
    /// The create index of the host to which the other fields refer.
    host_create_index: u64,
    /// The create index of each service at its comparison; `None`: the service was written, and has not been read back yet.
    create_index_by_service: HashMap<String, Option<u64>>,
    /// For each check, the create index of its service at the comparison; 0: the check belongs to the host.
    service_create_index_by_check: HashMap<String, u64>,
    /// Definitions that the catalog refused, by type and id.
    refusal_by_definition: BTreeMap<String, Refusal>,
    /// Whether the rows of deleted definitions were removed.
    has_removed_undefined: bool,
}

struct Refusal {
    why: String,
    /// The time of the next attempt.
    retry_at: Instant,
    retry_delay: Duration,
}

/// The services and checks of the host in the catalog, by id.
struct CatalogRows<'h> {
    services: HashMap<String, Row<Service<'h>>>,
    checks: CatalogChecks<'h>,
}

/// The outcome of writing a definition.
enum Outcome {
    /// The catalog already has it.
    Unchanged,
    Written,
    Refused(String),
    /// The host lacks a grant.
    Denied(String),
}

impl CatalogRows<'_> {
    fn create_index(&self, service_id: &str) -> Option<u64> {
        self.services.get(service_id).map(|row| row.create_index.get())
    }

    /// Returns whether the files have defined this check for another service before.
    fn has_moved(&self, check: &CheckDefinition) -> bool {
        let stored = self.checks.get(&check.id);
        stored.is_some_and(|stored| is_check_of_file(stored) && stored.require_service(&check.service_id).is_err())
    }

    /// Returns whether this check waits until a client registers its service.
    fn lacks_service(&self, check: &CheckDefinition, definitions: &Definitions) -> bool {
        let id = lowercase_id(&check.service_id);
        !id.is_empty() && !self.services.contains_key(&id) && !definitions.services.contains_key(&id)
    }
}

impl DefinitionRegistrar {
    pub(super) fn new(host_catalog: HostCatalog, local_removals: LocalRemovals) -> DefinitionRegistrar {
        DefinitionRegistrar {
            host_catalog,
            local_removals,
            host_create_index: 0,
            create_index_by_service: HashMap::new(),
            service_create_index_by_check: HashMap::new(),
            refusal_by_definition: BTreeMap::new(),
            has_removed_undefined: false,
        }
    }

    /// Forgets all comparisons, because the files were read again.
    pub(super) fn reset(&mut self) {
        *self = DefinitionRegistrar::new(self.host_catalog.clone(), self.local_removals.clone());
    }

    /// Registers the definitions in files, and removes the rows of deleted definitions. Returns the number of writes; more may be
    /// left. A definition that the catalog refuses does not block the others.
    pub(super) async fn sync_definitions(
        &mut self,
        host: &HostRows,
        definitions: &Definitions,
    ) -> Result<usize, ChecksError> {
        let Some(node) = host.node()? else { return Ok(0) };
        if self.host_create_index != node.create_index.get() {
            self.reset();
            self.host_create_index = node.create_index.get();
        }
        let services = host.services()?.into_iter().map(|row| (lowercase_id(row.value.id), row)).collect();
        let rows = CatalogRows { services, checks: CatalogChecks::of(host)? };
        // A check never changes its service. One that the files have moved is removed first, and then registered as a new one.
        if definitions.errors.is_empty() && definitions.all_checks().any(|check| rows.has_moved(check)) {
            let removals = self.remove_undefined(definitions, &rows).await?;
            if removals > 0 {
                return Ok(removals);
            }
        }
        let mut writes = self.write_services(definitions, &rows).await?;
        writes += self.write_checks(definitions, &rows).await?;
        // Lost checks are only sought in a pass without writes, because `rows` lacks the checks that were just written.
        if writes == 0 {
            writes += self.restore_lost_checks(definitions, &rows).await?;
        }
        if definitions.errors.is_empty() && !self.has_removed_undefined {
            writes += self.remove_undefined(definitions, &rows).await?;
            self.has_removed_undefined = true;
        }
        if writes > 0 {
            let services = definitions.services.len();
            tracing::info!(services, writes, "the definitions in files were registered in the catalog");
        }
        Ok(writes + self.publish_unused_definitions(definitions, &rows).await?)
    }

    /// Describes the refused definitions.
    fn refusals(&self) -> impl Iterator<Item = String> {
        let of_files = self
            .refusal_by_definition
            .iter()
            .filter(|(key, _)| key.strip_prefix("check ") != Some(DEFINITION_ERRORS_CHECK_ID));
        of_files.map(|(key, refusal)| format!("the cluster refuses the {key}: {}", refusal.why))
    }

    /// Reports the definitions that are not in force as a check in the catalog, where operators see them without the log of this host.
    /// Removes that check if there are none. Returns the number of writes: 0 or 1.
    async fn publish_unused_definitions(
        &mut self,
        definitions: &Definitions,
        rows: &CatalogRows<'_>,
    ) -> Result<usize, ChecksError> {
        let waiting = definitions.checks.values().filter(|check| rows.lacks_service(check, definitions));
        let lines: Vec<String> = (definitions.errors.iter().map(DefinitionError::redacted_message))
            .chain(self.refusals())
            .chain(definitions.skipped_files())
            .chain(waiting.map(|check| definitions.missing_service_message(check)))
            .collect();
        let output = truncated(&lines.join("\n"), ERROR_OUTPUT_BYTES_MAX);
        let check = definition_errors_check(&output);
        if lines.is_empty() {
            if rows.checks.get(check.id).is_none_or(|stored| stored.origin != check.origin) {
                return Ok(0);
            }
            let report = Deregistration { node: &self.host_catalog.node, service_id: "", check_id: check.id };
            self.host_catalog.catalog.write(&CatalogWrite::Deregister(report)).await?;
            return Ok(1);
        }
        let key = format!("check {}", check.id);
        if rows.checks.contains_equal(&check) || !self.is_attempt_due(&key) {
            return Ok(0);
        }
        let outcome = self.register(None, vec![check], rows).await?;
        Ok(usize::from(self.record_outcome(key, &outcome)))
    }

    /// Returns the longest pause between two passes.
    pub(super) fn poll_interval(&self) -> Duration {
        self.refusal_by_definition.values().map(|refusal| refusal.retry_delay).min().unwrap_or(POLL_INTERVAL)
    }

    fn is_attempt_due(&self, key: &str) -> bool {
        self.refusal_by_definition.get(key).is_none_or(|refusal| Instant::now() >= refusal.retry_at)
    }

    /// Compares the services that are due with the catalog, and writes those that differ. Returns the number of writes.
    async fn write_services(
        &mut self,
        definitions: &Definitions,
        rows: &CatalogRows<'_>,
    ) -> Result<usize, ChecksError> {
        let mut due = Vec::new();
        for (id, definition) in &definitions.services {
            let is_up_to_date = self.record_service_create_index(id, rows.create_index(id));
            if !is_up_to_date && self.is_attempt_due(&format!("service {id}")) {
                due.push((id, definition));
            }
        }
        due.truncate(WRITES_PER_PASS_MAX);
        let mut writes = 0;
        for batch in due.chunks(CONCURRENT_WRITES) {
            let outcomes = join_all(batch.iter().map(|(_, definition)| self.write_service(definition, rows))).await;
            for ((id, _), outcome) in batch.iter().zip(outcomes) {
                let outcome = outcome?;
                self.record_outcome(format!("service {id}"), &outcome);
                let create_index = match outcome {
                    Outcome::Refused(_) | Outcome::Denied(_) => continue,
                    Outcome::Unchanged => rows.create_index(id),
                    Outcome::Written => {
                        writes += 1;
                        // Unknown until the next pass reads it back.
                        None
                    }
                };
                self.create_index_by_service.insert((*id).clone(), create_index);
            }
        }
        Ok(writes)
    }

    /// Records the create index that a service has in the catalog; `None`: it is not there. Returns true if its definition needs no new
    /// comparison with the catalog: the row is still the one that was compared or written, or this host has removed it itself.
    fn record_service_create_index(&mut self, id: &str, create_index: Option<u64>) -> bool {
        // A service without an entry has not been compared yet.
        let Some(recorded) = self.create_index_by_service.get_mut(id) else { return false };
        if create_index.is_none() {
            *recorded = Some(DEREGISTERED_CREATE_INDEX);
            return self.local_removals.has_service(id);
        }
        if recorded.is_none() {
            // This host has written the service, and reads it back now.
            *recorded = create_index;
        }
        if *recorded == create_index {
            return true;
        }
        // A client has registered the service again.
        self.local_removals.forget_service(id);
        false
    }

    /// Like `write_services`, for the checks that are defined outside of a service. Such a check is due again when its service has a new
    /// create index; 0 stands for the host.
    async fn write_checks(&mut self, definitions: &Definitions, rows: &CatalogRows<'_>) -> Result<usize, ChecksError> {
        let mut due = Vec::new();
        for (id, definition) in &definitions.checks {
            let service_id = &definition.service_id;
            let service_create_index =
                if service_id.is_empty() { Some(0) } else { rows.create_index(&lowercase_id(service_id)) };
            let Some(service_create_index) = service_create_index else { continue };
            let is_up_to_date = self.service_create_index_by_check.get(id) == Some(&service_create_index);
            if !is_up_to_date && self.is_attempt_due(&format!("check {id}")) {
                due.push((id, service_create_index, definition));
            }
        }
        due.truncate(WRITES_PER_PASS_MAX);
        let mut writes = 0;
        for batch in due.chunks(CONCURRENT_WRITES) {
            let outcomes = join_all(batch.iter().map(|(_, _, definition)| self.write_check(definition, rows))).await;
            for ((id, service_create_index, _), outcome) in batch.iter().zip(outcomes) {
                let outcome = outcome?;
                if self.record_outcome(format!("check {id}"), &outcome) {
                    self.service_create_index_by_check.insert((*id).clone(), *service_create_index);
                }
                if let Outcome::Written = outcome {
                    writes += 1;
                }
            }
        }
        Ok(writes)
    }

    /// Registers the checks that another client has removed. They begin as critical whatever their initial status is, because they may
    /// have been removed for failing. Returns the number of restored checks.
    async fn restore_lost_checks(
        &mut self,
        definitions: &Definitions,
        rows: &CatalogRows<'_>,
    ) -> Result<usize, ChecksError> {
        let lost: Vec<_> = definitions
            .all_checks()
            .filter(|check| self.should_restore(check, rows))
            .take(CONCURRENT_WRITES)
            .map(|check| CheckDefinition { status: Some(CheckStatus::Critical), ..check.clone() })
            .collect();
        let outcomes = join_all(lost.iter().map(|check| self.write_check(check, rows))).await;
        let mut writes = 0;
        for (check, outcome) in lost.iter().zip(outcomes) {
            if self.record_outcome(format!("check {}", lowercase_id(&check.id)), &outcome?) {
                writes += 1;
            }
        }
        Ok(writes)
    }

    /// Returns whether a check is missing from the catalog and may be registered now. It may not if its service is missing too, or if
    /// it or its service was refused a short time ago.
    fn should_restore(&self, check: &CheckDefinition, rows: &CatalogRows<'_>) -> bool {
        let id = lowercase_id(&check.id);
        if rows.checks.0.contains_key(&id) {
            return false;
        }
        let service_id = lowercase_id(&check.service_id);
        let has_owner = service_id.is_empty() || rows.services.contains_key(&service_id);
        has_owner
            && self.is_attempt_due(&format!("check {id}"))
            && self.is_attempt_due(&format!("service {service_id}"))
    }

    /// Records a refusal, or forgets an earlier one. Returns whether the catalog now has the definition. A refused definition is tried
    /// again only after a pause, because each attempt is an entry in the log of the cluster.
    fn record_outcome(&mut self, what: String, outcome: &Outcome) -> bool {
        let (why, retry_delay) = match outcome {
            Outcome::Refused(why) => (why, POLL_INTERVAL),
            Outcome::Denied(why) => (why, DENIED_RETRY_DELAY),
            Outcome::Unchanged | Outcome::Written => {
                self.refusal_by_definition.remove(&what);
                return true;
            }
        };
        if !self.refusal_by_definition.contains_key(&what) {
            tracing::warn!(what, why, "the catalog refused a definition from a file; the node tries again");
        }
        self.refusal_by_definition
            .insert(what, Refusal { why: why.clone(), retry_at: Instant::now() + retry_delay, retry_delay });
        false
    }

    /// Registers a service with its checks, unless the catalog has equal rows. With `enable_tag_override`, the tags in the catalog stay.
    async fn write_service(
        &self,
        definition: &ServiceDefinition,
        rows: &CatalogRows<'_>,
    ) -> Result<Outcome, ChecksError> {
        let mut wanted = service_row(definition, RegistrationOrigin::ConfigFile);
        let before = rows.services.get(&lowercase_id(&definition.id)).map(|row| &row.value);
        if definition.enable_tag_override
            && let Some(before) = before
        {
            wanted.tags.clone_from(&before.tags);
        }
        let jobs = ChecksWithEncodedJobs::of(&definition.checks);
        let checks = jobs.rows(&rows.checks, RegistrationOrigin::ConfigFile);
        if before == Some(&wanted) && checks.iter().all(|check| rows.checks.contains_equal(check)) {
            return Ok(Outcome::Unchanged);
        }
        self.register(Some(wanted), checks, rows).await
    }

    async fn write_check(&self, definition: &CheckDefinition, rows: &CatalogRows<'_>) -> Result<Outcome, ChecksError> {
        let jobs = ChecksWithEncodedJobs::of([definition]);
        let checks = jobs.rows(&rows.checks, RegistrationOrigin::ConfigFile);
        if checks.iter().all(|check| rows.checks.contains_equal(check)) {
            return Ok(Outcome::Unchanged);
        }
        self.register(None, checks, rows).await
    }

    async fn register(
        &self,
        service: Option<Service<'_>>,
        checks: Vec<Check<'_>>,
        rows: &CatalogRows<'_>,
    ) -> Result<Outcome, ChecksError> {
        for check in &checks {
            if let Some(Err(taken)) = rows.checks.get(check.id).map(|stored| stored.require_service(check.service_id)) {
                return Ok(Outcome::Refused(taken.to_string()));
            }
        }
        let node = Node { name: &self.host_catalog.node, ..Node::default() };
        let registration = Registration { node, skip_node_update: true, service, checks, replace_checks: false };
        match self.host_catalog.catalog.write(&CatalogWrite::Register(registration)).await {
            Ok(_) => Ok(Outcome::Written),
            Err(why @ CatalogError::Refused(_)) => Ok(Outcome::Refused(why.to_string())),
            Err(why @ CatalogError::PermissionDenied { .. }) => Ok(Outcome::Denied(why.to_string())),
            Err(error) => Err(error.into()),
        }
    }

    /// Removes the rows of deleted definitions. Not called while a file has a mistake, because its definitions are unknown then.
    async fn remove_undefined(&self, definitions: &Definitions, rows: &CatalogRows<'_>) -> Result<usize, ChecksError> {
        let node = &*self.host_catalog.node;
        let mut deregistrations = Vec::new();
        let mut removed_services = HashSet::new();
        for (id, row) in &rows.services {
            if row.value.origin == RegistrationOrigin::ConfigFile && !definitions.services.contains_key(id) {
                removed_services.insert(id);
                deregistrations.push(CatalogWrite::Deregister(Deregistration {
                    node,
                    service_id: row.value.id,
                    check_id: "",
                }));
            }
        }
        for (id, check) in &rows.checks.0 {
            if check.origin == RegistrationOrigin::ConfigFile
                && !is_check_defined(definitions, id, check.service_id)
                && !removed_services.contains(&lowercase_id(check.service_id))
            {
                deregistrations.push(CatalogWrite::Deregister(Deregistration {
                    node,
                    service_id: "",
                    check_id: check.id,
                }));
            }
        }
        for batch in deregistrations.chunks(CONCURRENT_WRITES) {
            for outcome in join_all(batch.iter().map(|write| self.host_catalog.catalog.write(write))).await {
                outcome?;
            }
        }
        Ok(deregistrations.len())
    }
}

/// Returns whether a file defines this check for this service, or this host maintains it itself. `id`: in lower case.
fn is_check_defined(definitions: &Definitions, id: &str, service_id: &str) -> bool {
    if [LOCAL_FAULTS_CHECK_ID, SHUTDOWN_CHECK_ID, DEFINITION_ERRORS_CHECK_ID].contains(&id) {
        return true;
    }
    if let Some(check) = definitions.checks.get(id) {
        return check.service_id.eq_ignore_ascii_case(service_id);
    }
    let Some(service) = definitions.services.get(&lowercase_id(service_id)) else { return false };
    service.checks.iter().any(|check| lowercase_id(&check.id) == id)
}
