//! `konsulctl lock --unit`: the main process of a holder unit, which has systemd run another service while it holds the lock.
//!
//! The holder's runtime directory records what the service may do. The condition in the service's drop-in reads it, and so does the fence,
//! which systemd runs after each end of the holder:
//!
//! | file | exists while | the fence |
//! |---|---|---|
//! | `held` | the service may start | stops the service |
//! | `stopping` | the holder stops the service | kills it, because its time to stop may have passed |
//! | `environment` | the holder's session has the lock | |
//! | `failed` | the last start has failed, until the next restart of the service | |

use super::{
    systemctl::{POLL_INTERVAL, Service, ServiceState},
    unit_status::serve_watchdog,
};
use crate::{
    exit::usage_error,
    host::{interrupt::StopSignals, own_unit},
    output::Output,
};
use anyhow::Context as _;
use rustix::process::Signal;
use sd_notify::NotifyState;
use std::{convert::Infallible, env, fs, future::pending, io, path::PathBuf, time::Duration};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, sleep_until},
};

/// How long a service may stop without its lock, before it is killed. The lock delay of 15 s keeps other hosts waiting for that long.
const STOP_TIME: Duration = Duration::from_secs(12);
/// Pause between two kills. After each, systemd may run another `ExecStop=` line.
const KILL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the start of a standby waits for the lock. If it gets the lock by then, `systemctl start` reports how the service has started.
const FIRST_ATTEMPT_TIME: Duration = Duration::from_secs(2);
/// A service that ends sooner after it became active has failed to start. With `Type=simple`, systemd reports no failed start.
const START_TIME: Duration = Duration::from_secs(10);

const HELD_FILE: &str = "held";
const STOPPING_FILE: &str = "stopping";
const ENVIRONMENT_FILE: &str = "environment";
const FAILED_FILE: &str = "failed";

/// The way in which the holder's time with the lock has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UnitOutcome {
    /// The service has ended with this code, and none of its processes is left.
    Exited(u8),
    /// The holder was asked to end, and has stopped the service.
    Stopped,
    /// The lock was lost, and the holder has stopped the service.
    LockLost,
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
}

impl HolderUnit {
    pub(super) fn new(unit: &str, is_standby: bool, output: Output) -> anyhow::Result<HolderUnit> {
        // In a shell, nothing would stop the service after this process was killed.
        let directory = env::var_os("RUNTIME_DIRECTORY").ok_or_else(|| {
            usage_error(
                "--unit is for the units konsul-lock@ and konsul-once@; `konsulctl lock --help` shows how to use them",
            )
        })?;
        let name = if unit.ends_with(".service") { unit.to_owned() } else { format!("{unit}.service") };
        Ok(HolderUnit {
            service: Service { name, output },
            is_standby,
            directory: directory.into(),
            control: Mutex::new(()),
        })
    }

    /// Fails if systemd cannot run the service, so that this host does not take the lock from one that can.
    pub(super) async fn require_service(&self) -> anyhow::Result<()> {
        match self.service.state().await.load_state() {
            "loaded" => Ok(()),
            other => Err(usage_error(format!("{} cannot run, because its load state is {other}", self.service.name))),
        }
    }

    /// Stops the service, if a holder has ended without doing so.
    pub(super) async fn fence(&self) {
        if self.directory.join(HELD_FILE).exists() {
            self.service.output.warn(&format!("the holder of the lock has ended; {} is stopped", self.service.name));
            self.stop(Some(Instant::now() + STOP_TIME)).await;
        } else if self.directory.join(STOPPING_FILE).exists() {
            self.stop(Some(Instant::now())).await;
        }
    }

    /// Returns the session with which the previous holder on this host had the lock, unless it has released that.
    pub(super) fn previous_session(&self) -> Option<String> {
        let environment = fs::read_to_string(self.directory.join(ENVIRONMENT_FILE)).ok()?;
        environment.lines().find_map(|line| line.strip_prefix("KONSUL_LOCK_SESSION=")).map(str::to_owned)
    }

    /// Returns whether this host has had its turn, and could not run the service. systemd's state `failed` also follows a lost lock.
    pub(super) fn has_failed_to_start(&self) -> bool {
        self.directory.join(FAILED_FILE).exists()
    }

    pub(super) fn forget_failed_start(&self) {
        self.remove(FAILED_FILE);
    }

    /// Runs beside the work of the holder, in the same task, so that systemd notices if that task is frozen.
    pub(super) async fn attend(&self) -> Infallible {
        tokio::join!(serve_watchdog(|| false, self.service.output), self.stand_by()).0
    }

    /// Completes the start of a holder that has not got the lock at once. A service that ran before it had its drop-in is stopped.
    async fn stand_by(&self) {
        if !self.is_standby {
            return;
        }
        sleep(FIRST_ATTEMPT_TIME).await;
        if self.control.try_lock().is_err() {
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
            self.stop(Some(Instant::now() + STOP_TIME)).await;
        }
    }

    /// Runs the service to its end. `lost` returns the time from which the lock delay may be running.
    pub(super) async fn run(
        &self,
        key: &str,
        environment: &[(&str, String)],
        lost: impl Future<Output = Instant>,
        stop: &mut StopSignals,
    ) -> anyhow::Result<UnitOutcome> {
        let _control = self.control.lock().await;
        let with_lock = async {
            let outcome = tokio::select! {
                code = self.start_and_wait(key, environment) => code.map(UnitOutcome::Exited),
                () = stop.recv() => Ok(self.outcome_of_signal().await),
            };
            if matches!(outcome, Ok(UnitOutcome::Restarting)) {
                self.remove(HELD_FILE);
                // The next holder may fail before it has the lock.
                self.end_leftovers(self.service.state().await).await;
            } else {
                self.stop(None).await;
            }
            outcome
        };
        let outcome = tokio::select! {
            biased;
            lost_at = lost => {
                self.stop(Some(lost_at + STOP_TIME)).await;
                Ok(UnitOutcome::LockLost)
            }
            outcome = with_lock => outcome,
        };
        // A release whose response is lost could arrive after the next holder has taken the lock with the same session.
        if !matches!(outcome, Ok(UnitOutcome::Restarting)) {
            self.remove(ENVIRONMENT_FILE);
        }
        outcome
    }

    async fn start_and_wait(&self, key: &str, environment: &[(&str, String)]) -> anyhow::Result<u8> {
        let name = &self.service.name;
        self.service.reset().await?;
        self.forget_failed_start();
        let lines: String = environment.iter().map(|(name, value)| format!("{name}={value}\n")).collect();
        self.write(ENVIRONMENT_FILE, &lines)?;
        self.write(HELD_FILE, "")?;
        let status = format!("holds the lock on {key}");
        own_unit::report(&status, false)?;
        self.service.output.note(&format!("{status}; {name} is started"));
        // A standby's service waits until its holder is ready. Its start is requested before that, because an earlier request has
        // skipped its socket.
        let has_started = self.service.start(!self.is_standby).await?;
        own_unit::report(&status, true)?;
        let mut active_since = None;
        loop {
            let state = self.service.state().await;
            if state.has_crashed() || !state.is_running() && !state.has_job() {
                let code = state.exit_code(has_started);
                self.service.output.note(&format!("{name} has ended with code {code}"));
                if self.is_standby && active_since.is_none_or(|since: Instant| since.elapsed() < START_TIME) {
                    self.write(FAILED_FILE, "")?;
                }
                return Ok(code);
            }
            active_since = active_since.or_else(|| state.is_active().then(Instant::now));
            state.wait_for_change().await;
        }
    }

    /// Decides what SIGTERM means. systemd stops the service before its holder, so in a restart the service waits for its start by now.
    /// After a crash, another host gets its turn.
    async fn outcome_of_signal(&self) -> UnitOutcome {
        let state = self.service.state().await;
        let is_restarting = self.is_standby && !state.is_running() && state.has_job() && !state.has_crashed();
        if is_restarting { UnitOutcome::Restarting } else { UnitOutcome::Stopped }
    }

    /// Returns when the service has no process left. Until `kill_at`, it stops in its own way.
    async fn stop(&self, kill_at: Option<Instant>) {
        if let Err(error) = self.write(STOPPING_FILE, "") {
            self.service.output.warn(&format!("{error:#}"));
        }
        self.remove(HELD_FILE);
        tokio::select! {
            () = Box::pin(self.stop_in_order()) => self.remove(STOPPING_FILE),
            never = self.kill_from(kill_at) => match never {},
        }
    }

    /// Has systemd stop the service, and then ends the processes that its unit leaves behind.
    async fn stop_in_order(&self) {
        let service = &self.service;
        // The condition guards the next start of a standby. A stop would cancel that start, which an operator may have just requested.
        let may_run = |state: &ServiceState| state.is_running() || !self.is_standby && state.has_job();
        let mut state = service.state().await;
        loop {
            if let Err(error) = service.stop(&state, may_run(&state)).await {
                service.output.warn(&format!("{error:#}"));
            }
            state = service.state().await;
            if !may_run(&state) {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        self.end_leftovers(state).await;
    }

    /// Ends the processes that a stopped service has left behind.
    async fn end_leftovers(&self, state: ServiceState) {
        if state.has_processes() {
            self.service.signal(Signal::TERM).await;
            let ended = async {
                while state.has_processes() {
                    sleep(POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                () = ended => {}
                never = self.kill_from(Some(Instant::now() + STOP_TIME)) => match never {},
            }
        }
    }

    /// Kills the processes of the service from this time on, or never.
    async fn kill_from(&self, kill_at: Option<Instant>) -> Infallible {
        let Some(kill_at) = kill_at else { return pending().await };
        sleep_until(kill_at).await;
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
        fs::write(&path, text).with_context(|| format!("write {}", path.display()))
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
