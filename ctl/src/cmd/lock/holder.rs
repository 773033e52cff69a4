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
//!
//! The first two contain the deadline at which the service has to be gone, unless the holder moves it after another renewal.
//!
//! The holder is a separate process, because `konsuld` is unprivileged and is restarted at each upgrade. systemd starts the service only if
//! `held` exists, so the service cannot start without the lock.
//!
//! | what has failed | what stops the service |
//! |---|---|
//! | the network, or the servers | the holder, through systemd |
//! | the holder is killed | the holder's `ExecStopPost=`, which reads the deadline |
//! | the holder is frozen | the watchdog, and then `ExecStopPost=` |
//! | systemd hangs | the holder, by killing the control group |
//! | the host was paused | the holder, as soon as the host resumes |
//!
//! `standby::policy::decide` implements the failover policy of an active/standby pair. `standby::keys` ensures that both hosts lock a
//! common key while the service is renamed.

use super::{
    lease::{Lease, Uptime},
    session::{HeldLock, LockLoss},
    systemctl::{POLL_INTERVAL, Service, ServiceState, StartMode},
};
use crate::{
    client::bearer,
    exit::usage_error,
    host::{own_unit, program},
    output::Output,
};
use anyhow::Context as _;
use konsul_api::unit_report::{UnitReport, UnitState};
use rustix::process::Signal;
use sd_notify::NotifyState;
use std::{cell::Cell, env, fs, future::pending, io, os::unix::fs::symlink, path::PathBuf, time::Duration};
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

/// How long a service may stop without its lock, before it is killed.
const STOP_TIME: Duration = Duration::from_secs(12);
/// The lease of a service without `--ttl`, with which a standby takes over 24 s after a power cut.
pub(super) const LEASE: Lease = Lease { trust: Duration::from_secs(11), stop_time: STOP_TIME };
/// Interval between two notifications of the watchdog.
const WATCHDOG_INTERVAL: Duration = Duration::from_secs(1);
/// How late a notification may be, before systemd takes the holder for frozen and runs the emergency stop.
const WATCHDOG_MARGIN: Duration = Duration::from_millis(500);
/// Pause between two kills. After each, systemd may run another `ExecStop=` line.
const KILL_INTERVAL: Duration = Duration::from_secs(1);

const HELD_FILE: &str = "held";
const STOPPING_FILE: &str = "stopping";
const ENVIRONMENT_FILE: &str = "environment";

/// What a stop does with a start of the service that systemd has queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PendingStart {
    /// No condition guards that start.
    Cancel,
    /// The condition of the drop-in guards it, and an operator may have just requested it.
    Keep,
}

/// Sets the status of the holder unit, from which other hosts learn the keys that guard the service.
pub(super) fn report_lock(held: &HeldLock, is_ready: bool) -> anyhow::Result<()> {
    let text = format!("holds the lock on {}", held.key);
    own_unit::report(&UnitReport::new(UnitState::Active, &text).to_line_with_keys(&held.keys()), is_ready)
}

pub(super) struct HolderUnit {
    /// The name of the holder unit.
    name: String,
    service: Service,
    pending_start: PendingStart,
    directory: PathBuf,
    /// When the service has to be gone; `None`: it does not run under the lock.
    deadline: Cell<Option<Uptime>>,
    /// The file that has the deadline now.
    deadline_file: Cell<Option<&'static str>>,
}

impl HolderUnit {
    fn new(unit: &str, pending_start: PendingStart, output: Output) -> anyhow::Result<HolderUnit> {
        // In a shell, nothing would stop the service after this process was killed.
        let directory = env::var_os("RUNTIME_DIRECTORY").ok_or_else(|| {
            usage_error("--unit is for the units konsul-failover@ and konsul-once@; `konsulctl unit --help` shows how to use them")
        })?;
        let service = if unit.ends_with(".service") { unit.to_owned() } else { format!("{unit}.service") };
        Ok(HolderUnit {
            name: String::new(),
            service: Service::new(service, output),
            pending_start,
            directory: directory.into(),
            deadline: Cell::new(None),
            deadline_file: Cell::new(None),
        })
    }

    /// Begins the work of a holder. It first stops the service if the previous holder has left that running.
    pub(super) async fn open(unit: &str, pending_start: PendingStart, output: Output) -> anyhow::Result<HolderUnit> {
        let holder = HolderUnit::new(unit, pending_start, output)?;
        holder.stop_abandoned_service().await;
        holder.prepare();
        Ok(HolderUnit { name: program::own_unit_name()?, ..holder })
    }

    /// The emergency stop.
    pub(super) async fn fence(unit: &str, output: Output) -> anyhow::Result<()> {
        HolderUnit::new(unit, PendingStart::Cancel, output)?.stop_abandoned_service().await;
        Ok(())
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn service(&self) -> &Service {
        &self.service
    }

    /// Returns whether systemd is stopping this holder unit, or is about to.
    pub(super) async fn is_being_stopped(&self) -> bool {
        Service::new(self.name.clone(), self.service.output).state().await.is_being_stopped()
    }

    /// Makes two preparations that the emergency stop does not need: it allows a newer token, and links the runtime directory if its name
    /// has backslashes.
    fn prepare(&self) {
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

    /// Stops the service, if a holder has ended without doing so.
    async fn stop_abandoned_service(&self) {
        // A holder that was killed while it wrote such a file has left no deadline, and may have used up the time to stop.
        for (file, default_time) in [(HELD_FILE, STOP_TIME), (STOPPING_FILE, Duration::ZERO)] {
            let Ok(text) = fs::read_to_string(self.directory.join(file)) else { continue };
            let deadline = Uptime::parse(&text).unwrap_or_else(|| Uptime::now() + default_time);
            self.service.output.warn(&format!("the holder of the lock has ended; {} is stopped", self.service.name));
            return self.stop_by(deadline.min(Uptime::now() + STOP_TIME)).await;
        }
    }

    /// Returns the session of the previous holder on this host, unless it has released its lock.
    pub(super) fn inherited_session(&self) -> Option<String> {
        let environment = fs::read_to_string(self.directory.join(ENVIRONMENT_FILE)).ok()?;
        environment.lines().find_map(|line| line.strip_prefix("KONSUL_LOCK_SESSION=")).map(str::to_owned)
    }

    /// Keeps the next holder from continuing the session. A release whose response is lost could arrive after that holder has taken the lock.
    pub(super) fn forget_lock(&self) {
        self.remove(ENVIRONMENT_FILE);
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

    /// Shortens the watchdog as the deadline comes near, so that the emergency stop meets it if this process freezes. It has to run in
    /// the same task as the work of the holder.
    pub(super) async fn serve_watchdog(&self) -> ! {
        let watchdog = sd_notify::watchdog_enabled().filter(|timeout| own_unit::is_supervised() && !timeout.is_zero());
        let Some(timeout_max) = watchdog else { pending::<!>().await };
        loop {
            let left = match self.deadline.get().map(Uptime::remaining) {
                Some(left) if !left.is_zero() => left,
                // There is no deadline, or it has passed.
                Some(_) | None => timeout_max,
            };
            // The emergency stop needs time to start, so it begins early unless the next notification would come too late for that.
            let lead = WATCHDOG_INTERVAL + WATCHDOG_MARGIN;
            let has_room = self.deadline.get().is_some() && left >= 2 * lead;
            let timeout = if has_room { left - lead } else { left + WATCHDOG_MARGIN }.min(timeout_max);
            let microseconds = u32::try_from(timeout.as_micros()).unwrap_or(u32::MAX);
            // The notification has its own thread, because it blocks if systemd hangs, and then only this process can stop the service.
            let notify = move || sd_notify::notify(&[NotifyState::WatchdogUsec(microseconds), NotifyState::Watchdog]);
            if let Err(error) = spawn_blocking(notify).await.map_err(io::Error::from).flatten() {
                self.service.output.warn(&format!("notify systemd's watchdog: {error}"));
            }
            sleep(WATCHDOG_INTERVAL.min(timeout_max / 3).min(left)).await;
        }
    }

    /// Does the work that runs the service. If the lock is lost first, it stops the service instead, and returns `None`. `lost` has to call
    /// [`HolderUnit::set_deadline`] until it returns.
    pub(super) async fn unless_lost<T>(
        &self,
        lost: impl Future<Output = LockLoss>,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let outcome = tokio::select! {
            biased;
            LockLoss { kill_at, .. } = lost => {
                self.stop_by(kill_at).await;
                None
            }
            outcome = work => Some(outcome),
        };
        self.deadline.set(None);
        outcome
    }

    /// Allows the service to start, and starts it. Returns the result of [`Service::start`].
    pub(super) async fn start(
        &self,
        held: &HeldLock,
        environment: &[(&str, String)],
        mode: StartMode,
    ) -> anyhow::Result<bool> {
        self.service.reset().await?;
        let lines: String = environment.iter().map(|(variable, value)| format!("{variable}={value}\n")).collect();
        self.write(ENVIRONMENT_FILE, &lines)?;
        self.write_deadline(HELD_FILE)?;
        report_lock(held, false)?;
        self.service.output.note(&format!("holds the lock on {}; {} is started", held.key, self.service.name));
        let has_started = self.service.start(mode).await?;
        report_lock(held, true)?;
        Ok(has_started)
    }

    /// Keeps a service that systemd is restarting from starting before the next holder has confirmed the lock.
    pub(super) async fn leave_to_next_holder(&self) {
        self.deadline_file.set(None);
        self.remove(HELD_FILE);
        // The next holder may fail before it has the lock.
        self.end_leftovers(self.service.state().await).await;
    }

    /// Stops a service that has no lock.
    pub(super) async fn stop_by(&self, deadline: Uptime) {
        self.deadline.set(Some(deadline));
        self.stop(Some(deadline)).await;
        self.deadline.set(None);
    }

    /// Stops the service, and returns when it has no process left. From `kill_at` on, its processes are killed.
    pub(super) async fn stop(&self, kill_at: Option<Uptime>) {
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

    fn needs_stop(&self, state: &ServiceState) -> bool {
        state.is_running() || (self.pending_start == PendingStart::Cancel && state.has_job())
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
        // A kill hardly waits for systemd, so it needs a recent state to spare an `ExecStopPost=` line on a busy host.
        let follow_state = async {
            loop {
                sleep(POLL_INTERVAL).await;
                self.service.state().await;
            }
        };
        tokio::select! {
            () = kill_at.sleep_until() => {}
            never = follow_state => never,
        }
        loop {
            if self.service.signal(Signal::KILL).await {
                self.service.output.warn(&format!("{} has not stopped in time, and is killed", self.service.name));
            }
            sleep(KILL_INTERVAL).await;
            // Only systemd starts further processes now, so there is time to ask it what they are.
            drop(timeout(STOP_TIME, self.service.state()).await);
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
