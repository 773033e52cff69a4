//! Registers the services and checks of this host for clients and files, and runs the checks, on servers and agents alike. This module
//! does not depend on HTTP or on Raft.
//!
//! The catalog is the only place where they are stored. After a restart the host reads its own rows there and continues. It
//! accesses the catalog through a small interface ([`Catalog`]), so that a host that is not a member does the same over the network.
//!
//! Invariants:
//!
//! - A write through `/v1/catalog/register` or `/v1/txn` keeps the owner and the job of a row.
//! - A check never changes its service, and no client's registration changes what a file defines (`file_rows`).
//! - A check's result is written immediately only if the status or the cause of failure has changed.
//! - A host stores the current boot id (`boot`) and removes the shutdown marker (`drain`) only after it has replaced every check status
//!   from an earlier boot.

mod agent_rows;
mod alias;
mod boot;
mod catalog;
mod check_scheduler;
mod check_state;
mod counter;
mod critical_time;
mod deadlines;
mod definition;
mod definition_files;
mod deregistration;
mod drain;
mod external;
mod file_rows;
mod host_meta;
mod instance_state;
mod local_removals;
mod maintenance;
mod probe;
mod recovery;
mod registrar;
mod registration;
mod rows;
mod runner;
mod running_checks;
mod skipped_files;
mod target;

pub use agent_rows::AgentManagedRows;
pub use catalog::{
    Catalog, CatalogError, CatalogSubscription, RowSelection, WriteOutcome, rows_hash, subscribe, subscribe_to_health,
    subscribe_to_hosts,
};
pub(crate) use definition::status_word;
pub use definition::{
    CheckDefinition, HttpProbe, Job, JsonError, Probe, ServiceDefinition, TaggedAddress, Thresholds, TlsVerification,
    Weights,
};
pub use definition_files::{DefinitionError, Definitions};
pub use external::ExternalChecks;
pub(crate) use external::{MASK_AS_PASSWORD, RunningExternalChecks, asks_for_checks, checked_hosts, external_job};
pub use file_rows::DefinedByFile;
pub(crate) use file_rows::{check_to_write, is_check_of_file, service_to_write};
pub(crate) use instance_state::{
    check_facts, checks_with_host, failing_checks, failing_since_ms, instance_state, without_drain_marks,
};
pub use maintenance::Maintenance;
pub(crate) use probe::may_descend_from_check;
pub use probe::{CheckResult, SystemdClient};
pub(crate) use recovery::awaits_rare_report;
pub(crate) use rows::{LOCAL_FAULTS_CHECK_ID, is_agent_managed, is_maintenance, locality_row};

use crate::metrics::AgentMetrics;
use crate::shutdown::ReloadRequester;
use boot::NewBoot;
use check_scheduler::{CheckScheduler, RefreshRequest};
use check_state::{CheckState, HostCatalog};
use deadlines::TtlDeadlines;
use definition_files::lowercase_id;
use konsul_api::catalog::OUTPUT_AFTER_REBOOT;
use konsul_api::number::to_u64;
use konsul_api::sync::lock;
use konsul_replication::tls::CheckTls;
use konsul_state::{
    CatalogWrite, Check, CheckIdTaken, CheckStatus, DecodeError, Deregistration, HostRows, Node, Registration,
};
use local_removals::LocalRemovals;
use probe::truncated;
use rows::{CatalogChecks, ChecksWithEncodedJobs};
use runner::ProbeResources;
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::{RwLock, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Section `agent` of the configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentConfig {
    /// The directory with definitions.
    pub services_dir: PathBuf,
    /// Which checks may run programs.
    pub scripts: ScriptChecks,
    /// Metadata of this host in the catalog.
    pub host_meta: Vec<(String, String)>,
    /// The certificates of checks that use TLS.
    pub tls: CheckTls,
}

/// Which checks may run programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ScriptChecks {
    /// No check.
    #[default]
    Off,
    /// Checks that are defined in files of this host.
    Files,
    /// Every check: all clients that may write to the API can run programs on this host.
    All,
}

/// An operation of the agent failed.
#[derive(Debug, thiserror::Error)]
pub enum ChecksError {
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    #[error("read the rows of this host")]
    DecodeRows(#[from] DecodeError),
    #[error("this host is not in the catalog yet; retry later")]
    HostNotRegistered,
    #[error("ServiceID {id:?} does not exist")]
    NoService { id: String },
    #[error("Unknown check ID {id:?}. Ensure that the check ID is passed, not the check name.")]
    NoCheck { id: String },
    #[error("{id:?} is reserved for this node as a member of the cluster; use another ID")]
    ReservedId { id: String },
    #[error(transparent)]
    CheckIdTaken(#[from] CheckIdTaken),
    #[error(transparent)]
    DefinedByFile(#[from] DefinedByFile),
    #[error("CheckID {id:?} does not have associated TTL")]
    NotTtlCheck { id: String },
    #[error(
        "Scripts are disabled on this agent; to enable them for files of this host, set agent.script_checks = \"files\", and for \
         clients of the API too, \"all\""
    )]
    ScriptsDisabled,
    #[error("AliasNode {node:?} is another host; on an agent, an alias can only follow the host itself")]
    AliasOnOtherHost { node: String },
}

/// The agent of this host. It is cheap to clone.
#[derive(Clone)]
pub struct HostChecks {
    shared: Arc<HostChecksState>,
    has_rebooted: bool,
    local_removals: LocalRemovals,
    /// Requests that change a maintenance share it, and its end by time holds it alone. Otherwise that could undo an extension.
    maintenance_lock: Arc<RwLock<()>>,
}

/// The host of an agent, and what the agent needs there.
pub struct HostChecksSetup {
    /// The catalog that stores its services and checks.
    pub catalog: Arc<dyn Catalog>,
    /// The name of the host in the catalog.
    pub node: String,
    /// How long a request waits until the host is registered.
    pub host_registration_timeout: Duration,
    pub reload: ReloadRequester,
    /// The file with the deadlines of TTL checks.
    pub deadlines_path: PathBuf,
    /// The file with the id of the boot to which the statuses in the catalog belong.
    pub boot_id_path: PathBuf,
}

struct HostChecksState {
    host_catalog: HostCatalog,
    config: AgentConfig,
    host_registration_timeout: Duration,
    reload: ReloadRequester,
    /// Checks that this host runs, by id.
    state_by_check_id: Arc<Mutex<HashMap<String, Arc<CheckState>>>>,
    /// Registrations share it, and the deregistration of a critical service holds it alone. Otherwise that could undo a registration.
    registration_lock: RwLock<()>,
    refresh_requests: mpsc::Sender<RefreshRequest>,
    /// `None`: the files have not been read yet.
    definitions: watch::Sender<Option<Arc<Definitions>>>,
    /// The newest of them that the catalog has, as far as it accepts them.
    registered_definitions: watch::Sender<Option<Arc<Definitions>>>,
    deadlines: TtlDeadlines,
    /// Whether the host shuts down.
    is_draining: AtomicBool,
    metrics: AgentMetrics,
}

/// The background task of an agent.
pub struct ChecksTask {
    host_checks: HostChecks,
    scheduler: CheckScheduler,
    requests: mpsc::Receiver<RefreshRequest>,
}

/// The maximum time between two reads of the catalog.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// Capacity of the queue of requests to read the catalog. Further requests wait for a free slot.
const REFRESH_QUEUE_CAPACITY: usize = 64;

impl ChecksTask {
    /// Runs the checks of this host until `stop`. The files are read in parallel, because there may be thousands.
    pub async fn run(self, stop: CancellationToken) {
        let ChecksTask { host_checks, scheduler, requests } = self;
        let reader = host_checks.clone();
        let reading_files = tokio::task::spawn_blocking(move || drop(reader.reload_definitions()));
        let writing_deadlines = stop.run_until_cancelled(host_checks.shared.deadlines.write_loop());
        let deregistering = stop.run_until_cancelled(Box::pin(deregistration::run(&host_checks)));
        tokio::join!(scheduler.run(requests, stop.clone()), writing_deadlines, deregistering, async {
            drop(reading_files.await)
        });
        host_checks.shared.deadlines.write().await;
    }
}

impl HostChecks {
    pub fn new(host: HostChecksSetup, config: AgentConfig, metrics: AgentMetrics) -> (HostChecks, ChecksTask) {
        let HostChecksSetup { catalog, node, host_registration_timeout, reload, deadlines_path, boot_id_path } = host;
        let boot = NewBoot::detect(boot_id_path, boot::BOOT_MARK_PATH.as_ref());
        let has_rebooted = boot.as_ref().is_some_and(|boot| boot.is_reboot);
        let (refresh_requests, requests) = mpsc::channel(REFRESH_QUEUE_CAPACITY);
        let (definitions, _) = watch::channel(None);
        let host_catalog = HostCatalog { catalog, node: node.into() };
        let resources = ProbeResources::new(host_catalog.clone(), metrics.clone(), config.tls.clone());
        let state_by_check_id = Arc::clone(&resources.check_states);
        let deadlines = TtlDeadlines::read(deadlines_path);
        let shared = HostChecksState {
            host_catalog,
            config,
            host_registration_timeout,
            reload,
            state_by_check_id,
            registration_lock: RwLock::new(()),
            refresh_requests,
            definitions,
            registered_definitions: watch::Sender::new(None),
            deadlines,
            is_draining: AtomicBool::new(false),
            metrics,
        };
        let host_checks = HostChecks {
            shared: Arc::new(shared),
            has_rebooted,
            local_removals: LocalRemovals::default(),
            maintenance_lock: Arc::default(),
        };
        let scheduler =
            CheckScheduler::new(host_checks.clone(), resources, host_checks.shared.definitions.subscribe(), boot);
        (host_checks.clone(), ChecksTask { host_checks, scheduler, requests })
    }

    /// Returns whether this process has started with statuses from an earlier boot of the host.
    pub fn has_rebooted(&self) -> bool {
        self.has_rebooted
    }

    /// Reads the definitions in files again, and returns the mistakes in them. The catalog is updated shortly afterwards.
    pub fn reload_definitions(&self) -> Vec<DefinitionError> {
        let definitions = Definitions::read(&self.shared.config.services_dir);
        let mistakes = definitions.errors.clone();
        for mistake in &mistakes {
            tracing::error!(%mistake, "a file with definitions has a mistake");
        }
        for skipped in definitions.skipped_files() {
            tracing::warn!(%skipped, "a file with definitions was not read");
        }
        self.shared.metrics.invalid_definition_files.set(to_u64(mistakes.len()));
        // A reload registers the checks of the files again, even if they are unchanged.
        for state in definitions.all_checks().filter_map(|check| self.check_state(&lowercase_id(&check.id))) {
            state.restart_critical_timer();
        }
        self.local_removals.clear();
        self.shared.definitions.send_replace(Some(Arc::new(definitions)));
        mistakes
    }

    /// Requests the same reload as SIGHUP. The error has one line for each mistake.
    pub async fn request_reload(&self) -> Result<(), String> {
        self.shared.reload.request().await
    }

    /// Waits until the catalog has the definitions that were read last. Returns `false` if that takes too long.
    pub async fn wait_until_definitions_registered(&self) -> bool {
        let HostChecksState { definitions, registered_definitions, host_registration_timeout, .. } = &*self.shared;
        let address = |definitions: &Option<Arc<Definitions>>| definitions.as_ref().map(Arc::as_ptr);
        let mut registered = registered_definitions.subscribe();
        let current = registered.wait_for(|registered| address(registered) == address(&definitions.borrow()));
        tokio::time::timeout(*host_registration_timeout, current).await.is_ok()
    }

    fn check_states(&self) -> MutexGuard<'_, HashMap<String, Arc<CheckState>>> {
        lock(&self.shared.state_by_check_id)
    }

    fn check_state(&self, id: &str) -> Option<Arc<CheckState>> {
        self.check_states().get(id).cloned()
    }

    /// Returns the deadline of a TTL check that starts now.
    fn ttl_deadline(&self, id: &str, ttl: Duration, is_new: bool) -> Instant {
        if is_new {
            self.shared.deadlines.extend(id, ttl);
        }
        self.shared.deadlines.restored_deadline(id, ttl)
    }

    /// Returns when the checks that the catalog has now are running. `changed_rows`: what has changed; `None`: anything.
    async fn refresh_running_checks(&self, changed_rows: Option<RowSelection>) {
        let (done, refreshed) = oneshot::channel();
        // Both calls fail only if the node is stopping.
        if self.shared.refresh_requests.send(RefreshRequest { changed_rows, done }).await.is_ok() {
            drop(refreshed.await);
        }
    }

    /// Returns this host with everything on it, including rows that other clients wrote to the catalog.
    async fn host_rows(&self) -> Result<HostRows, ChecksError> {
        Ok(self.shared.host_catalog.catalog.host(&self.shared.host_catalog.node).await?)
    }

    /// Returns this host with some of its services and checks.
    async fn selected_rows(&self, part: &RowSelection) -> Result<HostRows, ChecksError> {
        Ok(self.shared.host_catalog.catalog.selected_rows(&self.shared.host_catalog.node, part).await?)
    }

    /// Returns everything that is registered with this agent.
    pub async fn agent_managed_rows(&self) -> Result<AgentManagedRows, ChecksError> {
        Ok(AgentManagedRows::new(self.host_rows().await?, self.clone()))
    }

    /// Returns one service of this agent with its checks and those of the host.
    pub async fn agent_service_rows(&self, id: &str) -> Result<AgentManagedRows, ChecksError> {
        let rows = self.selected_rows(&RowSelection::service_and_host_checks(id)).await?;
        Ok(AgentManagedRows::new(rows, self.clone()))
    }

    /// Returns whether the status of this check may stem from a result that is older than `age_max`, or has failed since.
    pub fn lacks_recent_success(&self, check: &Check<'_>, age_max: Duration) -> bool {
        let succeeded_at = self.check_state(&lowercase_id(check.id)).and_then(|state| state.succeeded_at());
        recovery::needs_new_result(check) && succeeded_at.is_none_or(|at| at.elapsed() > age_max)
    }

    /// Subscribes to changes of this host. The caller reads the catalog after this call.
    pub fn watch_host(&self) -> Box<dyn CatalogSubscription> {
        self.shared.host_catalog.catalog.watch_host(&self.shared.host_catalog.node)
    }

    /// Returns a part of this host, after waiting until the leader has registered the host.
    async fn wait_until_host_registered(&self, part: &RowSelection) -> Result<HostRows, ChecksError> {
        let mut changes = self.watch_host();
        let wait = async {
            loop {
                let host = self.selected_rows(part).await?;
                // The leader may remove what is registered with an earlier host of this name.
                if host.node()?.is_some_and(|row| self.shared.host_catalog.catalog.is_own_row(&row.value)) {
                    return Ok(host);
                }
                changes.next().await;
            }
        };
        tokio::time::timeout(self.shared.host_registration_timeout, wait)
            .await
            .unwrap_or(Err(ChecksError::HostNotRegistered))
    }

    /// Registers a service with its checks, which replace those of its previous definition. `replace_checks` also removes the checks that
    /// clients have registered separately.
    pub async fn register_service(
        &self,
        definition: &ServiceDefinition,
        replace_checks: bool,
    ) -> Result<(), ChecksError> {
        definition.checks.iter().try_for_each(|check| self.require_runnable(check))?;
        let mut part = RowSelection::service(&definition.id);
        part.check_ids.extend(definition.checks.iter().map(|check| check.id.clone()));
        let _shared = self.shared.registration_lock.read().await;
        let host = self.wait_until_host_registered(&part).await?;
        let files = self.shared.definitions.borrow().clone();
        let service = Some(registration::service(definition, &host, files.as_deref())?);
        let known = CatalogChecks::of(&host)?;
        let marked = registration::marked_checks(definition, &known);
        let jobs = ChecksWithEncodedJobs::of(&marked);
        let mut checks = registration::checks(&jobs, &known)?;
        // A registration that replaces checks has to contain those that stay.
        let surviving = registration::surviving_checks(definition, &known, replace_checks);
        let replace_checks = surviving.is_some();
        checks.extend(surviving.into_iter().flatten());
        let running: Vec<Arc<CheckState>> = known.0.keys().filter_map(|id| self.check_state(id)).collect();
        let registration = Registration { service, replace_checks, ..self.registration_of(checks) };
        self.write_and_refresh(&CatalogWrite::Register(registration), part).await?;
        self.restart_checks(&running, &definition.checks).await
    }

    /// Registers a check of the host, or of a service on it.
    pub async fn register_check(&self, definition: &CheckDefinition) -> Result<(), ChecksError> {
        self.require_runnable(definition)?;
        let service_id = &definition.service_id;
        let mut part = RowSelection::check(&definition.id);
        if !service_id.is_empty() {
            part.service_ids.push(service_id.clone());
        }
        let _shared = self.shared.registration_lock.read().await;
        let host = self.wait_until_host_registered(&part).await?;
        if !service_id.is_empty() && !has_service(&host, service_id)? {
            return Err(ChecksError::NoService { id: service_id.clone() });
        }
        let jobs = ChecksWithEncodedJobs::of([definition]);
        let mut checks = registration::checks(&jobs, &CatalogChecks::of(&host)?)?;
        let id = lowercase_id(&definition.id);
        let running = self.check_state(&id);
        if let Some(status) = definition.status {
            // A given status replaces the one in the catalog.
            checks = checks.into_iter().map(|check| Check { status, output: "", ..check }).collect();
            // The status counts as a report, so it lasts for the TTL.
            if let Probe::Ttl(ttl) = &definition.job.probe
                && let Some(state) = &running
            {
                self.shared.deadlines.extend(&id, *ttl);
                state.renew_ttl(*ttl);
            }
        }
        self.write_and_refresh(&CatalogWrite::Register(self.registration_of(checks)), part).await?;
        self.restart_checks(running.as_slice(), std::slice::from_ref(definition)).await
    }

    /// Refuses a registration that would take or change the row of another owner, as far as this host knows its rows. Writes nothing.
    pub(crate) async fn refuse_conflicts(
        &self,
        service: Option<&ServiceDefinition>,
        checks: &[CheckDefinition],
    ) -> Result<(), ChecksError> {
        let service_ids = service.iter().map(|service| service.id.clone()).collect();
        let check_ids = checks.iter().map(|check| check.id.clone()).collect();
        let host = self.selected_rows(&RowSelection { service_ids, check_ids }).await?;
        if let Some(service) = service {
            registration::service(service, &host, self.shared.definitions.borrow().as_deref())?;
        }
        registration::checks(&ChecksWithEncodedJobs::of(checks), &CatalogChecks::of(&host)?).map(drop)
    }

    /// Treats a registration as a new start of its application. Of the registered `checks`, those without a result since a reboot get their
    /// initial status. The checks that were already `running` probe at once, and count their critical time again.
    /// Called after the registration is written, because that write carries the former statuses.
    async fn restart_checks(&self, running: &[Arc<CheckState>], checks: &[CheckDefinition]) -> Result<(), ChecksError> {
        for check in checks {
            let Some(status) = check.status else { continue };
            let Some(state) = self.check_state(&lowercase_id(&check.id)) else { continue };
            let has_result_since_reboot = state.newest_result().output != OUTPUT_AFTER_REBOOT;
            if has_result_since_reboot {
                continue;
            }
            if let Probe::Ttl(_) = check.job.probe {
                self.report_ttl_result(&check.id, status, "").await?;
            } else {
                state.report_result(&self.shared.host_catalog, CheckResult { status, output: String::new() }).await?;
            }
        }
        for state in running {
            state.record_registration();
        }
        Ok(())
    }

    /// Refuses a check that this host may not or cannot run.
    pub(crate) fn require_runnable(&self, check: &CheckDefinition) -> Result<(), ChecksError> {
        let HostCatalog { catalog, node: own_name } = &self.shared.host_catalog;
        match &check.job.probe {
            Probe::Script { .. } if self.shared.config.scripts != ScriptChecks::All => {
                Err(ChecksError::ScriptsDisabled)
            }
            Probe::Alias { node, .. } => {
                let is_this_host = node.is_empty() || node.eq_ignore_ascii_case(own_name);
                if is_this_host || catalog.can_read_other_hosts() {
                    return Ok(());
                }
                Err(ChecksError::AliasOnOtherHost { node: node.clone() })
            }
            _available => Ok(()),
        }
    }

    /// Returns the registration of these checks on this host.
    fn registration_of<'r>(&'r self, checks: Vec<Check<'r>>) -> Registration<'r> {
        let node = Node { name: &self.shared.host_catalog.node, ..Node::default() };
        Registration { node, skip_node_update: true, service: None, checks, replace_checks: false }
    }

    /// Writes to the catalog, then updates the running checks. `part`: what the write changes.
    async fn write_and_refresh(
        &self,
        write: &CatalogWrite<'_>,
        part: RowSelection,
    ) -> Result<WriteOutcome, ChecksError> {
        if let Some(definitions) = &*self.shared.definitions.borrow() {
            self.local_removals.record(write, definitions);
        }
        let written = self.shared.host_catalog.catalog.write(write).await?;
        self.refresh_running_checks(Some(part)).await;
        Ok(written)
    }

    /// Removes a service with its checks. Returns whether it was registered here.
    pub async fn deregister_service(&self, id: &str) -> Result<bool, ChecksError> {
        let part = RowSelection::service(id);
        if !has_service(&self.selected_rows(&part).await?, id)? {
            return Ok(false);
        }
        let deregistration = Deregistration { node: &self.shared.host_catalog.node, service_id: id, check_id: "" };
        Ok(self.write_and_refresh(&CatalogWrite::Deregister(deregistration), part).await?.row_existed)
    }

    /// Removes a check, unless a file defines it. Returns whether it was registered here.
    pub async fn deregister_check(&self, id: &str) -> Result<bool, ChecksError> {
        let part = RowSelection::check(id);
        let host = self.selected_rows(&part).await?;
        let Some(row) = host.checks()?.pop().filter(|row| is_agent_managed(row.value.origin)) else { return Ok(false) };
        if is_check_of_file(&row.value) {
            return Err(DefinedByFile::check(row.value.id).into());
        }
        let deregistration = Deregistration { node: &self.shared.host_catalog.node, service_id: "", check_id: id };
        Ok(self.write_and_refresh(&CatalogWrite::Deregister(deregistration), part).await?.row_existed)
    }

    /// Records the result of a TTL check that a client reports.
    pub async fn report_ttl_result(&self, id: &str, status: CheckStatus, output: &str) -> Result<(), ChecksError> {
        let key = lowercase_id(id);
        if self.check_state(&key).is_none() {
            // The check may have been registered just now, or the node may have just started.
            self.refresh_running_checks(Some(RowSelection::check(id))).await;
        }
        let host = self.selected_rows(&RowSelection::check(id)).await?;
        let rows = host.checks()?;
        let row = rows.iter().find(|row| is_agent_managed(row.value.origin) && lowercase_id(row.value.id) == key);
        let check = row.ok_or_else(|| ChecksError::NoCheck { id: id.to_owned() })?;
        let no_ttl = || ChecksError::NotTtlCheck { id: id.to_owned() };
        let job = Job::decode(check.value.agent_run_spec).ok_or_else(no_ttl)?;
        let Probe::Ttl(ttl) = job.probe else { return Err(no_ttl()) };
        let state = self.check_state(&key).ok_or_else(no_ttl)?;
        self.shared.deadlines.extend(&key, ttl);
        state.renew_ttl(ttl);
        state.record_attempt(status, Instant::now());
        let result = CheckResult { status, output: truncated(output, job.output_bytes_max) };
        let reported = state.report_result(&self.shared.host_catalog, result).await;
        // Wakes the task of the check again, so that it notices output that is to be written later.
        state.renew_ttl(ttl);
        Ok(reported?)
    }

    /// Starts a maintenance, or ends it if `wanted` is `None`. An empty `service_id` stands for the host.
    pub async fn set_maintenance(&self, service_id: &str, wanted: Option<Maintenance<'_>>) -> Result<(), ChecksError> {
        maintenance::set(self, service_id, wanted).await
    }

    /// Marks this host as shutting down, until another process starts. Returns the number of its instances.
    pub async fn drain(&self) -> Result<u64, ChecksError> {
        self.shared.is_draining.store(true, Ordering::Relaxed);
        let rows = self.host_rows().await?;
        drain::set_mark(&self.shared.host_catalog, &rows, true).await?;
        Ok(to_u64(rows.services()?.len()))
    }
}

fn has_service(host: &HostRows, id: &str) -> Result<bool, DecodeError> {
    Ok(host.services()?.iter().any(|row| is_agent_managed(row.value.origin) && row.value.id.eq_ignore_ascii_case(id)))
}

#[cfg(test)]
mod tests;
