//! `konsulctl lock --unit`: the main process of a holder unit, which has systemd run another service while it holds the lock.
//!
//! The holder's runtime directory records what the service may do. The condition in the service's drop-in reads it, and so
//! does the emergency stop (`--fence`), which systemd runs after each end of the holder:
//!
//! | file | exists while | the emergency stop |
//! |---|---|---|
//! | `held` | the service may start | stops the service |
//! | `stopping` | the holder stops the service | stops the service |
//! | `environment` | the holder's session has the lock | |
//! | `probation` | the last run has ended early | |
//!
//! The first two contain the deadline at which the service has to be gone, unless the holder moves it after another renewal.

use super::{
    health::Handover,
    lease::{Lease, Uptime},
    session::{InheritedLock, LockLoss},
    standby::Standby,
    systemctl::{POLL_INTERVAL, Service, ServiceState, StartMode},
    unit_status::watchdog_timeout,
};
use crate::{
    client::bearer,
    exit::usage_error,
    host::{interrupt::StopSignals, own_unit},
    output::Output,
};
use anyhow::Context as _;
use konsul_api::unit_report::{UnitReport, UnitState, key_word};
use rustix::process::Signal;
use sd_notify::NotifyState;
use std::{
    cell::Cell,
    env, fs,
    future::pending,
    io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{
    sync::Mutex,
    task::spawn_blocking,
    time::{Instant, sleep},
};

/// How long a service may stop without its lock, before it is killed.
const STOP_TIME: Duration = Duration::from_secs(12);
/// The lease of a service without `--ttl`. A longer one would make a takeover after a power cut take more than 45 s.
pub(super) const LEASE: Lease = Lease { trust: Duration::from_secs(11), stop_time: STOP_TIME };
/// Interval between two notifications of the watchdog.
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(1);
/// How long after the deadline systemd takes the holder for frozen, and runs the emergency stop.
const WATCHDOG_MARGIN: Duration = Duration::from_millis(500);
/// Pause between two kills. After each, systemd may run another `ExecStop=` line.
const KILL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the start of a standby waits for the lock. If it gets the lock by then, `systemctl start` reports how the service has started.
const FIRST_ATTEMPT_TIME: Duration = Duration::from_secs(2);
/// A service that ends sooner after it became active has failed to start. With `Type=simple`, systemd reports no failed start.
const START_TIME: Duration = Duration::from_secs(10);
/// Replaces `START_TIME` after the service has once ended sooner than this, so that hosts do not pass a crashing service back and forth.
const PROBATION_TIME: Duration = Duration::from_secs(120);

const HELD_FILE: &str = "held";
const STOPPING_FILE: &str = "stopping";
const ENVIRONMENT_FILE: &str = "environment";
const PROBATION_FILE: &str = "probation";

/// The way in which the holder's time with the lock has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ServiceOutcome {
    /// The service has ended with this code, and none of its processes is left.
    Exited(u8),
    /// The holder was asked to end, and has stopped the service.
    Stopped,
    /// The lock was lost, and the holder has stopped the service.
    LockLost,
    /// The holder has stopped the service, so that another host runs it.
    HandedOver,
    /// systemd restarts the service and its holder. The next holder continues the session, so that the service stays on this host.
    Restarting,
}

pub(super) struct HolderUnit {
    service: Service,
    /// Whether the service runs for good, and is not a job.
    is_standby: bool,
    directory: PathBuf,
    /// Locked by the task that starts or stops the service.
    control: Mutex<()>,
    /// When the service has to be gone; `None`: it does not run under the lock.
    deadline: Cell<Option<Uptime>>,
    /// The file that has the deadline now.
    deadline_file: Cell<Option<&'static str>>,
    /// When the present run of the service has become active.
    active_since: Cell<Option<Instant>>,
    /// Whether the service is active now, and neither starts nor stops.
    is_active: Cell<bool>,
}

impl HolderUnit {
    pub(super) fn new(unit: &str, is_standby: bool, output: Output) -> anyhow::Result<HolderUnit> {
        // In a shell, nothing would stop the service after this process was killed.
        let directory = env::var_os("RUNTIME_DIRECTORY").ok_or_else(|| {
            usage_error(
                "--unit is for the units konsul-failover@, konsul-lock@ and konsul-once@; `konsulctl lock --help` shows how to use them",
            )
        })?;
        let name = if unit.ends_with(".service") { unit.to_owned() } else { format!("{unit}.service") };
        Ok(HolderUnit {
            service: Service::new(name, output),
            is_standby,
            directory: directory.into(),
            control: Mutex::new(()),
            deadline: Cell::new(None),
            deadline_file: Cell::new(None),
            active_since: Cell::new(None),
            is_active: Cell::new(false),
        })
    }

    pub(super) fn service(&self) -> &Service {
        &self.service
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Makes two preparations that the emergency stop does not need: it allows a newer token, and links the runtime directory if its name
    /// has backslashes.
    pub(super) fn prepare(&self) {
        // systemd passes a copy of the token file and never updates it, so a newer token is read from the original.
        let stem = self.service.name.trim_end_matches(".service");
        bearer::allow_replacement(format!("/etc/konsul/{stem}.token").into());
        // systemd takes the path in `EnvironmentFile=` for a pattern, and so drops the backslashes of an escaped name.
        let path = self.directory.to_string_lossy();
        if path.contains('\\')
            && let Err(error) = symlink(&self.directory, path.replace('\\', ""))
            && error.kind() != io::ErrorKind::AlreadyExists
        {
            self.service.output.warn(&format!("link {path} to its name without backslashes: {error}"));
        }
    }

    /// The emergency stop: stops the service, if a holder has ended without doing so.
    pub(super) async fn stop_abandoned_service(&self) {
        // A holder that was killed while it wrote such a file has left no deadline, and may have used up the time to stop.
        for (file, default_time) in [(HELD_FILE, STOP_TIME), (STOPPING_FILE, Duration::ZERO)] {
            let Ok(text) = fs::read_to_string(self.directory.join(file)) else { continue };
            let deadline = Uptime::parse(&text).unwrap_or_else(|| Uptime::now() + default_time);
            self.service.output.warn(&format!("the holder of the lock has ended; {} is stopped", self.service.name));
            return self.stop_by(deadline.min(Uptime::now() + STOP_TIME)).await;
        }
    }

    /// Returns the lock of the previous holder on this host, unless it has released that.
    pub(super) fn inherited_lock(&self) -> Option<InheritedLock> {
        let environment = fs::read_to_string(self.directory.join(ENVIRONMENT_FILE)).ok()?;
        let value = |prefix: &str| environment.lines().find_map(|line| line.strip_prefix(prefix)).map(str::to_owned);
        Some(InheritedLock { key: value("KONSUL_LOCK_KEY=")?, session: value("KONSUL_LOCK_SESSION=")? })
    }

    /// Records when the service has to be gone, for the watchdog and the emergency stop.
    pub(super) fn set_deadline(&self, deadline: Uptime) {
        let previous = self.deadline.replace(Some(deadline));
        if previous != Some(deadline)
            && let Some(file) = self.deadline_file.get()
            && let Err(error) = self.write_deadline(file)
        {
            self.service.output.warn(&format!("{error:#}"));
        }
    }

    fn write_deadline(&self, file: &'static str) -> anyhow::Result<()> {
        self.deadline_file.set(Some(file));
        self.write(file, &self.deadline.get().unwrap_or_else(Uptime::now).to_text())
    }

    /// Runs beside the work of the holder, in the same task, so that systemd notices if that task is frozen.
    pub(super) async fn attend(&self) -> ! {
        let (never, ()) = tokio::join!(self.serve_watchdog(), self.stand_by());
        never
    }

    /// Shortens the watchdog as the deadline comes near, so that the emergency stop meets it if this process freezes.
    async fn serve_watchdog(&self) -> ! {
        let Some(timeout_max) = watchdog_timeout() else { pending::<!>().await };
        loop {
            let left = match self.deadline.get().map(Uptime::remaining) {
                Some(left) if !left.is_zero() => left,
                // There is no deadline, or it has passed.
                Some(_) | None => timeout_max,
            };
            let timeout = left.saturating_add(WATCHDOG_MARGIN).min(timeout_max);
            let microseconds = u32::try_from(timeout.as_micros()).unwrap_or(u32::MAX);
            // The notification has its own thread, because it blocks if systemd hangs, and then only this process can stop the service.
            let notify = move || sd_notify::notify(&[NotifyState::WatchdogUsec(microseconds), NotifyState::Watchdog]);
            if let Err(error) = spawn_blocking(notify).await.map_err(io::Error::from).flatten() {
                self.service.output.warn(&format!("notify systemd's watchdog: {error}"));
            }
            sleep(WATCHDOG_INTERVAL.min(timeout_max / 3).min(left)).await;
        }
    }

    /// Completes the start of a holder that has not got the lock at once. A service that ran before it had its drop-in is stopped.
    async fn stand_by(&self) {
        if !self.is_standby {
            return;
        }
        sleep(FIRST_ATTEMPT_TIME).await;
        let is_running_under_lock = self.control.try_lock().is_err();
        if is_running_under_lock {
            return;
        }
        if let Err(error) = sd_notify::notify(&[NotifyState::Ready]) {
            self.service.output.warn(&format!("notify systemd: {error}"));
        }
        // The start that has brought up this holder has to end first, or the stop would cancel it.
        let mut state = self.service.state().await;
        while state.has_job() {
            sleep(POLL_INTERVAL).await;
            state = self.service.state().await;
        }
        if (state.is_running() || state.has_processes())
            && let Ok(_control) = self.control.try_lock()
        {
            self.service.output.note(&format!("{} runs without the lock, and is stopped", self.service.name));
            self.stop_by(Uptime::now() + STOP_TIME).await;
        }
    }

    /// Runs the service to its end. `lost` has to call [`HolderUnit::set_deadline`] until it returns.
    pub(super) async fn run(
        &self,
        key: &str,
        environment: &[(&str, String)],
        lost: impl Future<Output = LockLoss>,
        standby: Option<&Standby<'_>>,
        stop: &mut StopSignals,
    ) -> anyhow::Result<ServiceOutcome> {
        let _control = self.control.lock().await;
        self.active_since.set(None);
        self.is_active.set(false);
        let outcome = tokio::select! {
            biased;
            LockLoss { kill_at, .. } = lost => {
                self.stop_by(kill_at).await;
                Ok(ServiceOutcome::LockLost)
            }
            outcome = Box::pin(self.run_with_lock(key, environment, standby, stop)) => outcome,
        };
        self.deadline.set(None);
        // A release whose response is lost could arrive after the next holder has taken the lock with the same session.
        if !matches!(outcome, Ok(ServiceOutcome::Restarting)) {
            self.remove(ENVIRONMENT_FILE);
        }
        outcome
    }

    /// Starts the service, and waits for its end, a signal or a handover. Then stops it, unless systemd is restarting it.
    async fn run_with_lock(
        &self,
        key: &str,
        environment: &[(&str, String)],
        standby: Option<&Standby<'_>>,
        stop: &mut StopSignals,
    ) -> anyhow::Result<ServiceOutcome> {
        // `None`: the service may take as long to stop as its unit allows.
        let mut kill_at = None;
        let outcome = tokio::select! {
            code = self.start_and_wait(key, environment, standby) => code.map(ServiceOutcome::Exited),
            () = stop.recv() => Ok(self.outcome_of_signal(standby).await),
            handover = self.wait_for_handover(standby) => {
                self.service.output.note(&format!("{}; another host takes over", handover.describe()));
                // A hung service would keep the next host waiting for its whole `TimeoutStopSec=`.
                if handover != Handover::Maintenance {
                    kill_at = Some(Uptime::now() + STOP_TIME);
                }
                if let (Some(standby), Handover::InstanceFailing(cause)) = (standby, handover) {
                    standby.failures.add(cause);
                }
                Ok(ServiceOutcome::HandedOver)
            }
        };
        if let Err(error) = &outcome {
            self.record_if_start_failed(standby, format!("{error:#}"));
        }
        if matches!(outcome, Ok(ServiceOutcome::Restarting)) {
            self.deadline_file.set(None);
            self.remove(HELD_FILE);
            // The next holder may fail before it has the lock.
            self.end_leftovers(self.service.state().await).await;
        } else {
            self.stop(kill_at).await;
        }
        // Otherwise a slow stop would use up the pause, and this host could take the lock back before a standby that has failed earlier.
        if let (Some(standby), Ok(ServiceOutcome::HandedOver)) = (standby, &outcome) {
            standby.failures.restart_back_off();
        }
        outcome
    }

    async fn wait_for_handover(&self, standby: Option<&Standby<'_>>) -> Handover {
        let Some(Standby { health: Some(health), rivals, .. }) = standby else { return pending().await };
        Box::pin(health.wait_for_handover(rivals, || self.is_active.get())).await
    }

    async fn start_and_wait(
        &self,
        key: &str,
        environment: &[(&str, String)],
        standby: Option<&Standby<'_>>,
    ) -> anyhow::Result<u8> {
        let has_started = self.start(key, environment, standby).await?;
        Ok(self.wait_for_end(has_started, standby).await)
    }

    /// Allows the service to start, and starts it. Returns the result of [`Service::start`].
    async fn start(
        &self,
        key: &str,
        environment: &[(&str, String)],
        standby: Option<&Standby<'_>>,
    ) -> anyhow::Result<bool> {
        let name = &self.service.name;
        self.service.reset().await?;
        let lines: String = environment.iter().map(|(variable, value)| format!("{variable}={value}\n")).collect();
        self.write(ENVIRONMENT_FILE, &lines)?;
        self.write_deadline(HELD_FILE)?;
        if let Some(standby) = standby {
            standby.end_waiting();
        }
        let text = format!("holds the lock on {key}");
        let status = UnitReport { key: &key_word(key), ..UnitReport::new(UnitState::Active, &text) }.to_string();
        own_unit::report(&status, false)?;
        self.service.output.note(&format!("{text}; {name} is started"));
        // A standby's service waits until its holder is ready. Its start is requested before that, because an earlier request has
        // skipped its socket.
        let mode = if self.is_standby { StartMode::RequestOnly } else { StartMode::Wait };
        let has_started = self.service.start(mode).await?;
        own_unit::report(&status, true)?;
        Ok(has_started)
    }

    /// Waits until the service has ended, and returns its exit code. Meanwhile it records whether the service is active, and clears the
    /// failures of a standby as soon as the service has started well.
    async fn wait_for_end(&self, has_started: bool, standby: Option<&Standby<'_>>) -> u8 {
        let name = &self.service.name;
        let mut had_processes = false;
        loop {
            let state = self.service.state().await;
            let has_stopped = !state.is_running() && !state.has_job();
            if state.has_crashed() || has_stopped {
                let code = state.exit_code(has_started);
                self.note_end(standby, format!("{name} has ended with code {code}"));
                return code;
            }
            // A daemon may end before anything has seen it. Under `konsul-lock@`, a start script may also have none.
            if state.is_forking() && standby.is_some_and(Standby::follows_health) {
                had_processes = true;
            }
            if self.is_standby && self.has_lost_processes(&state, &mut had_processes).await {
                self.note_end(standby, format!("all processes of {name} have ended"));
                return 1;
            }
            self.is_active.set(state.is_active());
            if state.is_active() && self.active_since.get().is_none() {
                self.active_since.set(Some(Instant::now()));
            }
            if let Some(standby) = standby
                && self.has_started_well()
            {
                standby.failures.clear();
                self.remove(PROBATION_FILE);
            }
            state.wait_for_change().await;
        }
    }

    /// Returns whether an active service has had processes, and has none now. One that never had any may only have added an address.
    /// `had_processes` is the caller's memory between calls, which this sets when it finds processes.
    async fn has_lost_processes(&self, state: &ServiceState, had_processes: &mut bool) -> bool {
        if !state.is_active() {
            return false;
        }
        // systemd reports the end of the processes that it supervises.
        let counts_as_running = !state.is_unsupervised() || state.has_processes();
        let is_unchanged = counts_as_running == *had_processes;
        if is_unchanged {
            return false;
        }
        // Processes seem to have appeared or gone. A second look rules out a reload, whose processes come and go.
        let again = self.service.state().await;
        if again.has_processes() {
            *had_processes |= again.is_active();
            return false;
        }
        *had_processes && again.is_unsupervised()
    }

    fn has_started_well(&self) -> bool {
        let is_on_probation = self.directory.join(PROBATION_FILE).exists();
        self.has_run_for(if is_on_probation { PROBATION_TIME } else { START_TIME })
    }

    fn has_run_for(&self, time: Duration) -> bool {
        self.active_since.get().is_some_and(|since| since.elapsed() >= time)
    }

    /// Logs why the service has ended, and records a failed start. If the lock follows health, a service that has started well but ended
    /// within `PROBATION_TIME` is put on probation.
    fn note_end(&self, standby: Option<&Standby<'_>>, cause: String) {
        self.service.output.note(&cause);
        self.record_if_start_failed(standby, cause);
        if standby.is_some_and(Standby::follows_health)
            && self.has_started_well()
            && !self.has_run_for(PROBATION_TIME)
            && let Err(error) = self.write(PROBATION_FILE, "")
        {
            self.service.output.warn(&format!("{error:#}"));
        }
    }

    fn record_if_start_failed(&self, standby: Option<&Standby<'_>>, cause: String) {
        if let Some(standby) = standby
            && !self.has_started_well()
        {
            standby.failures.add(format!("the last start has failed: {cause}"));
        }
    }

    /// Decides what SIGTERM means. systemd stops the service before its holder, so in a restart the service waits for its start by now.
    /// The `Restart=` of a crashed service also sends it, and then another host gets its turn.
    async fn outcome_of_signal(&self, standby: Option<&Standby<'_>>) -> ServiceOutcome {
        let state = self.service.state().await;
        if state.has_crashed() {
            self.note_end(standby, format!("{} has ended with code {}", self.service.name, state.exit_code(true)));
            return ServiceOutcome::Stopped;
        }
        let is_restarting = self.is_standby && !state.is_running() && state.has_job();
        if is_restarting { ServiceOutcome::Restarting } else { ServiceOutcome::Stopped }
    }

    /// Stops a service that has no lock.
    async fn stop_by(&self, deadline: Uptime) {
        self.deadline.set(Some(deadline));
        self.stop(Some(deadline)).await;
        self.deadline.set(None);
    }

    /// Stops the service, and returns when it has no process left. From `kill_at` on, its processes are killed.
    async fn stop(&self, kill_at: Option<Uptime>) {
        if let Err(error) = self.write_deadline(STOPPING_FILE) {
            self.service.output.warn(&format!("{error:#}"));
        }
        self.remove(HELD_FILE);
        tokio::select! {
            () = Box::pin(self.stop_in_order()) => {}
            never = self.kill_from(kill_at) => never,
        }
        self.deadline_file.set(None);
        self.remove(STOPPING_FILE);
    }

    /// Has systemd stop the service, and then ends the processes that its unit leaves behind.
    async fn stop_in_order(&self) {
        let service = &self.service;
        let mut state = service.state().await;
        loop {
            if let Err(error) = service.stop(&state, self.needs_stop(&state)).await {
                service.output.warn(&format!("{error:#}"));
            }
            state = service.state().await;
            if !self.needs_stop(&state) {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        self.end_leftovers(state).await;
    }

    /// Returns whether the service runs, or is a job that is about to start.
    fn needs_stop(&self, state: &ServiceState) -> bool {
        // The condition guards the next start of a standby. A stop would cancel that start, which an operator may have just requested.
        state.is_running() || (!self.is_standby && state.has_job())
    }

    /// Ends the processes that a stopped service has left behind: with SIGTERM, and after `STOP_TIME` with SIGKILL.
    async fn end_leftovers(&self, state: ServiceState) {
        if state.has_processes() {
            self.service.signal(Signal::TERM).await;
            // Each call of `has_processes` reads the control group again.
            let ended = async {
                while state.has_processes() {
                    sleep(POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                () = ended => {}
                never = self.kill_from(Some(Uptime::now() + STOP_TIME)) => never,
            }
        }
    }

    /// Kills the processes of the service from this time on, or never.
    async fn kill_from(&self, kill_at: Option<Uptime>) -> ! {
        let Some(kill_at) = kill_at else { pending::<!>().await };
        kill_at.sleep_until().await;
        loop {
            if self.service.signal(Signal::KILL).await {
                self.service.output.warn(&format!("{} has not stopped in time, and is killed", self.service.name));
            }
            sleep(KILL_INTERVAL).await;
        }
    }

    #[expect(clippy::disallowed_methods, reason = "the directory is in memory, and has to vanish at a power cut")]
    fn write(&self, file: &str, text: &str) -> anyhow::Result<()> {
        let path = self.directory.join(file);
        // The emergency stop must not find an empty file if this process is killed meanwhile.
        let partial = path.with_extension("partial");
        let written = fs::write(&partial, text).and_then(|()| fs::rename(&partial, &path));
        written.with_context(|| format!("write {}", path.display()))
    }

    fn remove(&self, file: &str) {
        let path = self.directory.join(file);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                self.service.output.warn(&format!("remove {}: {error}", path.display()));
            }
            Ok(()) | Err(_) => {}
        }
    }
}
