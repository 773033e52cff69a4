//! The newest result of one check, and the result that the catalog has.
//!
//! A new status is written at once, because clients act on it. New output with the same status waits for some minutes: it changes
//! with each probe, and each write is an entry in the log of the cluster. The output of a failed probe is the cause that the status
//! shows, so it waits only for as long as it has kept changing.

use super::catalog::{Catalog, CatalogError, WriteOutcome};
use super::critical_time::{CriticalTimer, LeaderPeriod};
use super::probe::CheckResult;
use konsul_api::catalog::OUTPUT_AFTER_REBOOT;
use konsul_api::sync::lock;
use konsul_api::unit_report::{UnitState, holder_of};
use konsul_state::{CatalogWrite, Check, CheckReport, CheckStatus, Row};
use rand::RngExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// Minimum delay before new output is written. A random delay is added, so that many checks do not write at the same time.
const OUTPUT_SYNC_DELAY: Duration = Duration::from_secs(300);
/// Pause before a failed write is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Longer than any check waits.
const IDLE_WAIT: Duration = Duration::from_secs(365 * 24 * 3600);

/// The catalog, and the name of this host in it.
#[derive(Clone)]
pub(super) struct HostCatalog {
    pub(super) catalog: Arc<dyn Catalog>,
    pub(super) node: Arc<str>,
}

/// A check that this host runs.
pub(super) struct CheckState {
    id: String,
    /// Empty for a check of the host.
    service_id: String,
    /// The service is deregistered when the check has been critical for this long. Zero: never.
    deregister_after: Duration,
    newest_result: Mutex<CheckResult>,
    critical_timer: Mutex<CriticalTimer>,
    /// Locked during a write to the catalog, so that results are written in their order.
    stored_result: tokio::sync::Mutex<StoredResult>,
    /// The deadline of a TTL check. A report of a client moves it.
    ttl_deadline: Mutex<Instant>,
    /// When the last probe began or the last report arrived; `None`: it was critical, or there was none.
    succeeded_at: Mutex<Option<Instant>>,
    /// Wakes the task of the check after a client has reported or written a result.
    client_result_signal: Notify,
    /// Wakes the task of the check after a client has registered it again.
    registration_signal: Notify,
    /// Wakes the task of the check after a unit of its service has started.
    unit_start_signal: Notify,
    /// Whether the catalog may have a status from before a reboot. A server cannot rely on its own rows for that, because they may be behind.
    has_pre_reboot_status: AtomicBool,
}

/// The result that the catalog has.
struct StoredResult {
    result: CheckResult,
    /// The modify index of that row.
    index: u64,
    /// When the newest result has to be written; `None`: the catalog has it.
    next_write_at: Option<Instant>,
    /// Whether a write has ended without a response, so that the catalog may have or get another result.
    is_uncertain: bool,
    /// Since when each probe has failed with another output than the one before.
    changing_since: Option<Instant>,
}

fn result_from_row(row: &Row<Check<'_>>) -> CheckResult {
    CheckResult { status: row.value.status, output: row.value.output.to_owned() }
}

/// Returns whether a new output has to be written at once, because the state of an instance or its cause follows from it.
fn changes_unit_state(stored: &str, new: &str) -> bool {
    match (UnitState::of(stored), UnitState::of(new)) {
        // The crash says more than the next attempt to start, and a unit may alternate between both for days.
        (Some(UnitState::Crashed), None) => false,
        // Other hosts also read the key of a holder.
        (_, Some(UnitState::Active | UnitState::Standby | UnitState::Failed)) => stored != new,
        (before, now) => before != now,
    }
}

impl CheckState {
    /// Starts with the result in the catalog. `end`: the deadline of a TTL check.
    pub(super) fn new(row: &Row<Check<'_>>, end: Instant, deregister_after: Duration) -> CheckState {
        let stored = StoredResult {
            result: result_from_row(row),
            index: row.modify_index.get(),
            next_write_at: None,
            is_uncertain: false,
            changing_since: None,
        };
        let state = CheckState {
            id: row.value.id.to_owned(),
            service_id: row.value.service_id.to_owned(),
            deregister_after,
            newest_result: Mutex::default(),
            critical_timer: Mutex::default(),
            stored_result: tokio::sync::Mutex::new(stored),
            ttl_deadline: Mutex::new(end),
            succeeded_at: Mutex::new(None),
            client_result_signal: Notify::new(),
            registration_signal: Notify::new(),
            unit_start_signal: Notify::new(),
            has_pre_reboot_status: AtomicBool::new(false),
        };
        state.set_newest_result(&result_from_row(row));
        state
    }

    pub(super) fn id(&self) -> &str {
        &self.id
    }

    pub(super) fn service_id(&self) -> &str {
        &self.service_id
    }

    /// Returns whether this is the check of the holder unit of a pair.
    pub(super) fn shows_holder(&self) -> bool {
        !self.service_id.is_empty() && holder_of(&lock(&self.newest_result).output).is_some()
    }

    pub(super) fn newest_result(&self) -> CheckResult {
        lock(&self.newest_result).clone()
    }

    fn set_newest_result(&self, result: &CheckResult) {
        let mut newest = lock(&self.newest_result);
        newest.clone_from(result);
        let has_failed = result.status == CheckStatus::Critical && result.output != OUTPUT_AFTER_REBOOT;
        lock(&self.critical_timer).record(has_failed, Instant::now());
    }

    pub(super) fn restart_critical_timer(&self) {
        lock(&self.critical_timer).restart(Instant::now());
    }

    /// Returns the id of the service if this check has been critical for too long.
    pub(super) fn overdue_service(&self, period: LeaderPeriod) -> Option<&str> {
        let is_overdue = lock(&self.critical_timer).has_reached(self.deregister_after, period);
        if is_overdue && !self.service_id.is_empty() { Some(&self.service_id) } else { None }
    }

    /// Starts the critical time again, and requests a probe.
    pub(super) fn record_registration(&self) {
        self.restart_critical_timer();
        self.registration_signal.notify_one();
    }

    /// Returns when a client has registered the check since the previous call returned. Only the task of the check may call this.
    pub(super) async fn wait_for_registration(&self) {
        self.registration_signal.notified().await;
    }

    /// Requests probes if the check is critical, because that result is from before the start of its service's unit.
    pub(super) fn record_unit_start(&self) {
        if self.is_critical() {
            self.unit_start_signal.notify_one();
        }
    }

    /// Returns when a unit of the service has started since the previous call returned. Only the task of the check may call this.
    pub(super) async fn wait_for_unit_start(&self) {
        self.unit_start_signal.notified().await;
    }

    pub(super) fn is_critical(&self) -> bool {
        lock(&self.newest_result).status == CheckStatus::Critical
    }

    /// Records a probe or a report, even one that a threshold keeps from changing the status.
    pub(super) fn record_attempt(&self, status: CheckStatus, begun: Instant) {
        *lock(&self.succeeded_at) = if status == CheckStatus::Critical { None } else { Some(begun) };
    }

    pub(super) fn succeeded_at(&self) -> Option<Instant> {
        *lock(&self.succeeded_at)
    }

    pub(super) fn has_pre_reboot_status(&self) -> bool {
        self.has_pre_reboot_status.load(Ordering::Relaxed)
    }

    /// Makes the check critical until its first result. The returned future writes this independently of the first probe, which may hang.
    pub(super) fn reset_to_critical(self: Arc<Self>, host_catalog: HostCatalog) -> impl Future<Output = ()> {
        self.set_newest_result(&CheckResult::critical(OUTPUT_AFTER_REBOOT));
        self.has_pre_reboot_status.store(true, Ordering::Relaxed);
        async move {
            loop {
                let mut stored = self.stored_result.lock().await;
                if !self.has_pre_reboot_status() {
                    return;
                }
                let Err(error) = self.write(&host_catalog, &mut stored, self.newest_result()).await else { return };
                drop(stored);
                tracing::debug!(check = self.id, %error, "a check was not reset after the reboot; the node tries again");
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Adopts the result in the catalog, which another client may have changed. The task of the check corrects it if it is wrong.
    pub(super) fn adopt_catalog_result(&self, row: &Row<Check<'_>>) {
        // If a write is in progress, it is newer than this row.
        let Ok(mut stored) = self.stored_result.try_lock() else { return };
        if row.modify_index.get() <= stored.index || self.has_pre_reboot_status() {
            return;
        }
        stored.index = row.modify_index.get();
        let result = result_from_row(row);
        if result != stored.result {
            self.set_newest_result(&result);
            stored.result = result;
            stored.next_write_at = None;
            self.client_result_signal.notify_one();
        }
    }

    /// Starts the TTL again after a report of a client.
    pub(super) fn renew_ttl(&self, ttl: Duration) {
        *lock(&self.ttl_deadline) = Instant::now() + ttl;
        self.client_result_signal.notify_one();
    }

    /// Returns the deadline of a TTL check.
    pub(super) fn ttl_deadline(&self) -> Instant {
        *lock(&self.ttl_deadline)
    }

    /// Returns when a client has reported or written a result since the previous call returned. Only the task of the check may call this.
    pub(super) async fn wait_for_client_result(&self) {
        self.client_result_signal.notified().await;
    }

    /// Records the result of a probe. Returns when the catalog has its status.
    /// A new output alone is usually written later. If a probe fails with a new output, that write is brought forward: it waits at most as
    /// long as the output has been changing. So a new cause appears at once, but an output that differs each time causes few writes.
    pub(super) async fn report_probe(
        &self,
        host_catalog: &HostCatalog,
        result: CheckResult,
    ) -> Result<(), CatalogError> {
        let is_new_cause = result.status == CheckStatus::Critical && result != self.newest_result();
        self.report_result(host_catalog, result).await?;
        let mut stored = self.stored_result.lock().await;
        // A crash in the catalog remains the cause, as in `changes_unit_state`.
        if !is_new_cause || UnitState::of(&stored.result.output) == Some(UnitState::Crashed) {
            stored.changing_since = None;
            return Ok(());
        }
        let now = Instant::now();
        let changing_since = *stored.changing_since.get_or_insert(now);
        let changing_for = now - changing_since;
        if let Some(due) = stored.next_write_at {
            stored.next_write_at = Some(due.min(now + changing_for));
        }
        Ok(())
    }

    /// Records a new result. Returns when the catalog has its status: a new status is written at once, but most changes of only the output
    /// are scheduled for later.
    pub(super) async fn report_result(
        &self,
        host_catalog: &HostCatalog,
        result: CheckResult,
    ) -> Result<(), CatalogError> {
        let mut stored = self.stored_result.lock().await;
        self.set_newest_result(&result);
        // The first output is written at once as well, because it explains why a new check fails.
        let is_first_output =
            ["", OUTPUT_AFTER_REBOOT].contains(&stored.result.output.as_str()) && result.output != stored.result.output;
        let status_may_differ =
            result.status != stored.result.status || stored.is_uncertain || self.has_pre_reboot_status();
        if status_may_differ || is_first_output || changes_unit_state(&stored.result.output, &result.output) {
            // On the heap, because thousands of checks only wait.
            return Box::pin(self.write(host_catalog, &mut stored, result)).await;
        }
        debug_assert_eq!(result.status, stored.result.status, "a change of status is written at once");
        if result.output == stored.result.output {
            stored.next_write_at = None;
        } else if stored.next_write_at.is_none() {
            let jitter = rand::rng().random_range(Duration::ZERO..=OUTPUT_SYNC_DELAY / 2);
            stored.next_write_at = Some(Instant::now() + OUTPUT_SYNC_DELAY + jitter);
        }
        Ok(())
    }

    async fn write(
        &self,
        host_catalog: &HostCatalog,
        stored: &mut StoredResult,
        result: CheckResult,
    ) -> Result<(), CatalogError> {
        // Set until the write succeeds: if the caller gives up, the task of the check writes the result later.
        stored.next_write_at = Some(Instant::now() + RETRY_DELAY);
        stored.is_uncertain = true;
        let report =
            CheckReport { node: &host_catalog.node, check_id: &self.id, status: result.status, output: &result.output };
        let WriteOutcome { index, .. } = host_catalog.catalog.write(&CatalogWrite::ReportCheck(report)).await?;
        if result.status != stored.result.status {
            let before = stored.result.status.api_name();
            let now = result.status.api_name();
            tracing::info!(
                host = &*host_catalog.node,
                check = self.id,
                before,
                now,
                output = result.output,
                "the status of a check changed"
            );
        }
        *stored = StoredResult { result, index: index.get(), next_write_at: None, is_uncertain: false, ..*stored };
        self.has_pre_reboot_status.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Waits until `end`. Meanwhile it writes results when they are due.
    pub(super) async fn write_results_until(&self, host_catalog: &HostCatalog, end: Instant) {
        loop {
            let due = self.stored_result.lock().await.next_write_at;
            sleep_until(due.map_or(end, |due| due.min(end))).await;
            if Instant::now() >= end {
                return;
            }
            let mut stored = self.stored_result.lock().await;
            if stored.next_write_at.is_some_and(|due| due <= Instant::now()) {
                let newest = self.newest_result();
                // Without a leader this write blocks, and it must not delay the next probe.
                match timeout_at(end, Box::pin(self.write(host_catalog, &mut stored, newest))).await {
                    Ok(Ok(())) => {}
                    Ok(Err(error)) => {
                        tracing::debug!(check = self.id, %error, "the result of a check was not written; the node \
                                                                  tries again")
                    }
                    Err(_elapsed) => return,
                }
            }
        }
    }

    /// Writes results when they are due, and never returns.
    pub(super) async fn write_loop(&self, host_catalog: &HostCatalog) {
        loop {
            self.write_results_until(host_catalog, Instant::now() + IDLE_WAIT).await;
        }
    }
}
