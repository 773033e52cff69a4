//! Runs the checks that the catalog lists for this host, and registers the definitions of files there.

use super::boot::NewBoot;
use super::catalog::RowSelection;
use super::check_state::CheckState;
use super::definition::{Job, Probe};
use super::definition_files::{Definitions, lowercase_id};
use super::probe::CheckResult;
use super::registrar::DefinitionRegistrar;
use super::rows::is_agent_managed;
use super::runner::{self, CheckRunner, ProbeResources};
use super::running_checks::{RunningCheck, RunningChecks};
use super::{
    ChecksError, HostChecks, POLL_INTERVAL, REFRESH_QUEUE_CAPACITY, ScriptChecks, drain, host_meta, maintenance,
};
use konsul_api::number::to_u64;
use konsul_replication::tasks::TaskTracker;
use konsul_state::{Check, HostRows, Row};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

/// Minimum pause between two reads of the catalog that changes cause.
const CATALOG_READ_INTERVAL_MIN: Duration = Duration::from_millis(50);
const CATALOG_READ_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// Reads that changes cause take at most 1/20 of the time, because each reads everything on this host.
const PAUSE_TO_READ_TIME_RATIO: u32 = 20;
/// Pause before definitions that could not be written are tried again.
const RETRY_DELAY: Duration = Duration::from_secs(2);

pub(super) struct CheckScheduler {
    host_checks: HostChecks,
    resources: ProbeResources,
    running: RunningChecks,
    tasks: TaskTracker,
    /// `None`: the files have not been read yet.
    definitions: watch::Receiver<Option<Arc<Definitions>>>,
    registrar: DefinitionRegistrar,
    /// Whether the initial checks were started. Later ones are new; the initial ones existed when the agent started.
    has_started_checks: bool,
    /// `None`: the id of this boot is stored.
    unrecorded_boot: Option<NewBoot>,
    /// The checks with a status from an earlier boot that have not started yet; `None`: the catalog has not been read yet.
    pre_reboot_check_ids: Option<HashSet<String>>,
    /// The error of the last attempt. A repeated error is not logged again.
    last_error: Option<String>,
}

/// A request to read the catalog now. It is answered when the checks run accordingly.
pub(super) struct RefreshRequest {
    /// The services and checks that changed; `None`: any.
    pub(super) changed_rows: Option<RowSelection>,
    pub(super) done: oneshot::Sender<()>,
}

impl CheckScheduler {
    pub(super) fn new(
        host_checks: HostChecks,
        resources: ProbeResources,
        definitions: watch::Receiver<Option<Arc<Definitions>>>,
        unrecorded_boot: Option<NewBoot>,
    ) -> CheckScheduler {
        let registrar = DefinitionRegistrar::new(resources.host_catalog.clone(), host_checks.local_removals.clone());
        let running = RunningChecks::default();
        let tasks = TaskTracker::new();
        let has_rebooted = unrecorded_boot.as_ref().is_some_and(|boot| boot.is_reboot);
        CheckScheduler {
            host_checks,
            resources,
            running,
            tasks,
            definitions,
            registrar,
            has_started_checks: false,
            pre_reboot_check_ids: if has_rebooted { None } else { Some(HashSet::new()) },
            unrecorded_boot,
            last_error: None,
        }
    }

    /// Runs until `stop`, and then stops every check and waits for its task.
    pub(super) async fn run(mut self, mut requests: mpsc::Receiver<RefreshRequest>, stop: CancellationToken) {
        let mut changes = self.resources.host_catalog.catalog.watch_host(&self.resources.host_catalog.node);
        // The time of the next read, and the earliest time of a read that a change causes.
        let mut next_read = Instant::now();
        let mut earliest_read = Instant::now();
        while !stop.is_cancelled() {
            if next_read <= Instant::now() {
                let begun = Instant::now();
                let poll_interval = self.poll().await;
                next_read = begun + poll_interval;
                let pause = begun.elapsed() * PAUSE_TO_READ_TIME_RATIO;
                earliest_read = Instant::now() + pause.clamp(CATALOG_READ_INTERVAL_MIN, CATALOG_READ_INTERVAL_MAX);
            }
            // Requests of clients are served first, even if the next read is already due.
            for _ in 0..REFRESH_QUEUE_CAPACITY {
                let Ok(request) = requests.try_recv() else { break };
                self.handle_refresh(request).await;
            }
            tokio::select! {
                () = stop.cancelled() => break,
                Some(request) = requests.recv() => self.handle_refresh(request).await,
                changed = self.definitions.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    self.registrar.reset();
                    // The new files may allow these scripts, so the next read starts their checks again.
                    self.stop_checks(None, |_, running| running.is_script_refused);
                    next_read = Instant::now();
                }
                () = changes.next(), if next_read > earliest_read => next_read = earliest_read,
                () = sleep_until(next_read) => {}
            }
        }
        self.store_boot_id_if_ready().await;
        self.stop_checks(None, |_, _| true);
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Reads the changed rows, or all rows of this host, and then responds to the caller.
    async fn handle_refresh(&mut self, RefreshRequest { changed_rows, done }: RefreshRequest) {
        // After a reboot, the first read has to find all checks.
        let may_read_part = self.pre_reboot_check_ids.is_some();
        if may_read_part && let Some(changed_rows) = changed_rows {
            if let Err(error) = self.sync_changed_rows(&changed_rows).await {
                tracing::debug!(%error, "the checks of a service could not be read; the node tries again");
            }
        } else {
            self.poll().await;
        }
        // A caller that gave up needs no response.
        done.send(()).unwrap_or(());
    }

    async fn sync_changed_rows(&mut self, changed_rows: &RowSelection) -> Result<(), ChecksError> {
        let host_catalog = &self.resources.host_catalog;
        let host = host_catalog.catalog.selected_rows(&host_catalog.node, changed_rows).await?;
        self.sync_running_checks(&host, Some(changed_rows))
    }

    /// Reads the catalog and acts on it. Returns the time until the next read.
    async fn poll(&mut self) -> Duration {
        let outcome = self.reconcile().await;
        let current_error = outcome.as_ref().err().map(ToString::to_string);
        if let Some(error) = &current_error
            && current_error != self.last_error
        {
            tracing::warn!(error, "the services and checks of this host are not all in the catalog yet; trying again");
        }
        self.last_error = current_error;
        // Decided before the boot id is stored, so that one more read follows soon. That read removes the mark of the shutdown.
        let pause_max = if self.unrecorded_boot.is_some() { RETRY_DELAY } else { POLL_INTERVAL };
        self.store_boot_id_if_ready().await;
        outcome.unwrap_or(RETRY_DELAY).min(pause_max)
    }

    /// Stores the id of this boot when all outdated statuses are replaced. Until then, a restart has to replace them again.
    async fn store_boot_id_if_ready(&mut self) {
        if self.unrecorded_boot.is_some()
            && !self.has_pre_reboot_statuses()
            && let Some(boot) = self.unrecorded_boot.take()
        {
            boot.store_boot_id().await;
        }
    }

    fn has_pre_reboot_statuses(&self) -> bool {
        let Some(unstarted_ids) = &self.pre_reboot_check_ids else { return true };
        !unstarted_ids.is_empty() || self.host_checks.check_states().values().any(|state| state.has_pre_reboot_status())
    }

    /// Makes the running checks match the catalog, and the catalog match this host: its metadata, the definitions in its files, and the
    /// marks of its shutdown and of maintenances. Returns the time until the next read.
    async fn reconcile(&mut self) -> Result<Duration, ChecksError> {
        let host = self.host_checks.host_rows().await?;
        self.sync_running_checks(&host, None)?;
        host_meta::write_missing_meta(&self.resources.host_catalog, &self.host_checks.shared.config.host_meta, &host)
            .await?;
        // `borrow` does not mark the value as seen, so that `run` still notices that the files were read again.
        let Some(definitions) = self.definitions.borrow().clone() else { return Ok(POLL_INTERVAL) };
        self.has_started_checks = true;
        let writes = self.registrar.sync_definitions(&host, &definitions).await?;
        // Files that were read again in the meantime have not been compared yet.
        let is_all_registered =
            writes == 0 && host.node()?.is_some() && matches!(self.definitions.has_changed(), Ok(false));
        if is_all_registered {
            self.host_checks.shared.registered_definitions.send_replace(Some(definitions));
        }
        // The mark stays until the statuses from before the reboot are replaced, so that no instance returns to DNS with its old status.
        let are_statuses_current = self.unrecorded_boot.is_none() || !self.has_pre_reboot_statuses();
        if are_statuses_current {
            debug_assert!(!self.has_pre_reboot_statuses(), "the mark of a shutdown outlasts every old status");
            let is_draining = self.host_checks.shared.is_draining.load(Ordering::Relaxed);
            drain::set_mark(&self.resources.host_catalog, &host, is_draining).await?;
        }
        let until_maintenance_ends = maintenance::end_overdue(&self.host_checks, &host).await?;
        // The written definitions have checks to start, and there may be more definitions to write.
        Ok(if writes > 0 { Duration::ZERO } else { until_maintenance_ends.min(self.registrar.poll_interval()) })
    }

    /// Stops the checks of this part for which `is_over` returns true. `None` stands for all checks.
    fn stop_checks(&mut self, part: Option<&RowSelection>, is_over: impl Fn(&str, &RunningCheck) -> bool) {
        for (id, running) in self.running.remove_if(part, is_over) {
            running.stop.cancel();
            self.host_checks.check_states().remove(&id);
        }
    }

    /// Starts and stops checks until exactly those of the catalog run. With `part`, `host` contains only that part.
    fn sync_running_checks(&mut self, host: &HostRows, part: Option<&RowSelection>) -> Result<(), ChecksError> {
        let rows = host.checks()?;
        let wanted: HashMap<String, &Row<Check<'_>>> = rows
            .iter()
            .filter(|row| is_agent_managed(row.value.origin) && !row.value.agent_run_spec.is_empty())
            .map(|row| (lowercase_id(row.value.id), row))
            .collect();
        if part.is_none() {
            // After a reboot, every check of the first full read has an old status. A check that is removed later needs no reset.
            let pre_reboot_ids = self.pre_reboot_check_ids.get_or_insert_with(|| wanted.keys().cloned().collect());
            pre_reboot_ids.retain(|id| wanted.contains_key(id));
        }
        // A check that was removed or changed stops, and loses its TTL deadline.
        let host_checks = self.host_checks.clone();
        self.stop_checks(part, |id, running| {
            let is_over = !wanted.get(id).is_some_and(|row| running.matches(&row.value));
            if is_over {
                host_checks.shared.deadlines.forget(id);
            }
            is_over
        });
        for (id, row) in wanted {
            match self.host_checks.check_state(&id) {
                Some(state) => state.adopt_catalog_result(row),
                None => self.start_check(id, row),
            }
        }
        self.resources.metrics.checks.set(to_u64(self.running.count()));
        Ok(())
    }

    /// Starts the task of a check. If this host refuses to run the check, the task reports it as critical, with the reason.
    fn start_check(&mut self, id: String, row: &Row<Check<'_>>) {
        let Check { agent_run_spec, service_id, .. } = row.value;
        let job_or_refusal = match Job::decode(agent_run_spec) {
            // Whether a file allows this program is unknown until the files have been read.
            Some(Job { probe: Probe::Script { .. }, .. }) if self.definitions.borrow().is_none() => return,
            Some(job) => match self.script_refusal(&job) {
                Some(refusal) => Err(refusal),
                None => Ok(job),
            },
            None => Err("this version does not support this type of check; upgrade konsuld on this host".to_owned()),
        };
        debug_assert!(
            self.host_checks.shared.config.scripts != ScriptChecks::Off
                || !matches!(job_or_refusal, Ok(Job { probe: Probe::Script { .. }, .. })),
            "a script is run only if the configuration of this host allows it"
        );
        let is_new = self.has_started_checks;
        let is_script_refused = job_or_refusal.is_err();
        let ttl_deadline = match &job_or_refusal {
            Ok(Job { probe: Probe::Ttl(ttl), .. }) => self.host_checks.ttl_deadline(&id, *ttl, is_new),
            Ok(_) | Err(_) => Instant::now(),
        };
        // A check that is not run is no evidence that its service is dead.
        let deregister_after = job_or_refusal.as_ref().map_or(Duration::ZERO, |job| job.deregister_after);
        let state = Arc::new(CheckState::new(row, ttl_deadline, deregister_after));
        let stop = CancellationToken::new();
        let resources = self.resources.clone();
        self.reset_pre_reboot_status(&id, &state, &stop);
        let task = match job_or_refusal {
            Ok(job) => runner::run_check(CheckRunner { resources, state: Arc::clone(&state), job }),
            // A check that cannot be run must not pass.
            Err(why) => {
                tracing::warn!(check = state.id(), why, "a check is not executed");
                runner::report_constant_result(resources.host_catalog, Arc::clone(&state), CheckResult::critical(why))
            }
        };
        drop(self.tasks.spawn(stop.clone().run_until_cancelled_owned(task)));
        let running = RunningCheck {
            encoded_job: agent_run_spec.to_owned(),
            service_id: service_id.to_owned(),
            stop,
            is_script_refused,
        };
        self.running.insert(id.clone(), running);
        self.host_checks.check_states().insert(id, state);
    }

    /// Makes the check critical if its status is from an earlier boot. A task writes that to the catalog.
    fn reset_pre_reboot_status(&mut self, id: &str, state: &Arc<CheckState>, stop: &CancellationToken) {
        if let Some(pre_reboot_ids) = &mut self.pre_reboot_check_ids
            && pre_reboot_ids.remove(id)
        {
            debug_assert!(self.unrecorded_boot.is_some(), "the boot id is stored after every old status is replaced");
            let reset = Arc::clone(state).reset_to_critical(self.resources.host_catalog.clone());
            drop(self.tasks.spawn(stop.clone().run_until_cancelled_owned(reset)));
        }
    }

    /// Returns the reason why this host does not run a program. It is checked here as well, because other hosts can write to the
    /// catalog.
    fn script_refusal(&self, job: &Job) -> Option<String> {
        let Probe::Script { args } = &job.probe else { return None };
        let is_allowed = match self.host_checks.shared.config.scripts {
            ScriptChecks::Off => false,
            ScriptChecks::Files => {
                self.definitions.borrow().as_ref().is_some_and(|definitions| definitions.has_script(args))
            }
            ScriptChecks::All => true,
        };
        if is_allowed { None } else { Some(ChecksError::ScriptsDisabled.to_string()) }
    }
}
