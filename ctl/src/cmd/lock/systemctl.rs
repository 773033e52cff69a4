//! Asks systemd about a service, and has it start, stop and signal that service.
//!
//! This uses `systemctl`, which reaches systemd without D-Bus, and also during a shutdown.

use crate::{
    exit::usage_error,
    format::duration,
    host::{child::Child, program},
    output::Output,
};
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process};
use std::{
    cell::{Cell, RefCell},
    collections::{HashMap, HashSet},
    fs,
    process::Command,
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

/// Interval between two questions to systemd. It runs its jobs only while it has no question to answer, so on a busy host a short
/// interval would delay the very stop that the caller waits for.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between two questions to systemd while the service runs.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between checks whether its main process has ended.
const PROCESS_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a kill waits for systemd, which may be hanging. The next host may start a second after the deadline.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(300);
const START_TIMEOUT_DEFAULT: Duration = Duration::from_secs(90);
/// The code that is recorded for a command that could not be started, as in a shell.
pub(super) const NOT_STARTED_CODE: u8 = 127;
/// The value of `ExecMainCode` for a process that a signal has ended.
const KILLED_CODE: i32 = 2;

const PROPERTIES: &str = "LoadState,ActiveState,SubState,Job,MainPID,NRestarts,Result,ExecMainCode,ExecMainStatus,\
                          ConditionResult,ControlPID,ControlGroup,TriggeredBy,Type,TimeoutStartUSec";

/// Whether [`Service::start`] waits until the service has started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StartMode {
    Wait,
    RequestOnly,
}

/// A service that systemd runs.
pub(super) struct Service {
    pub(super) name: String,
    pub(super) output: Output,
    /// The last control group that systemd has named, so that a kill does not depend on systemd.
    control_group: RefCell<String>,
    /// The session of the `ExecStopPost=` line that was running at systemd's last answer.
    cleanup_session: Cell<Option<Pid>>,
}

impl Service {
    pub(super) fn new(name: String, output: Output) -> Service {
        Service { name, output, control_group: RefCell::default(), cleanup_session: Cell::new(None) }
    }

    /// Fails if systemd cannot run the service, so that this host does not take the lock from one that can.
    pub(super) async fn require_loaded(&self) -> anyhow::Result<()> {
        self.state().await.require_loaded(&self.name)
    }

    /// Returns the state, and remembers the control group for `signal`. It retries until systemd answers, because an upgrade of systemd
    /// must not end an application.
    pub(super) async fn state(&self) -> ServiceState {
        loop {
            match program::run_async("systemctl", &["show", "--property", PROPERTIES, "--", &self.name]).await {
                Ok(shown) => {
                    let state = ServiceState::parse(&shown);
                    if !state.get("ControlGroup").is_empty() {
                        self.control_group.replace(state.get("ControlGroup").to_owned());
                    }
                    self.cleanup_session.set(state.cleanup_session());
                    return state;
                }
                Err(error) => self.output.warn(&format!("{error:#}; trying again")),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts the service, and returns false if that has failed. Cancel safe.
    pub(super) async fn start(&self, mode: StartMode) -> anyhow::Result<bool> {
        // With this mode, the start does not cancel a stop that an operator has just requested.
        let mut command = program::command("systemctl", &["start", "--job-mode=fail"]);
        if mode == StartMode::RequestOnly {
            command.arg("--no-block");
        }
        let has_succeeded = succeeds(command.args(["--", &self.name])).await?;
        // An upgrade of systemd or of the C library disconnects `systemctl`, while the start continues.
        Ok(has_succeeded || self.state().await.get("ActiveState") == "activating")
    }

    /// Clears the result of the last run, its count of automatic restarts, and its start limit.
    pub(super) async fn reset(&self) -> anyhow::Result<()> {
        program::run_async("systemctl", &["reset-failed", "--", &self.name]).await.map(drop)
    }

    /// Stops the sockets that would start the service again, and the service itself if `includes_service`. The next state shows the result.
    /// Cancel safe.
    pub(super) async fn stop(&self, state: &ServiceState, includes_service: bool) -> anyhow::Result<()> {
        let mut units = Vec::new();
        if includes_service {
            units.push(self.name.as_str());
        }
        units.extend(state.get("TriggeredBy").split(' ').filter(|unit| unit.ends_with(".socket")));
        if units.is_empty() {
            return Ok(());
        }
        // With any other mode, the stop would wait for other units, and would end the holder for good, which is part of the service.
        let mut command = program::command("systemctl", &["stop", "--job-mode=ignore-dependencies", "--"]);
        succeeds(command.args(units)).await.map(drop)
    }

    /// Sends a signal to the processes of the service, and returns whether there were any. It spares those of `ExecStopPost=`, which may be
    /// releasing an address or a mount that the next host needs.
    pub(super) async fn signal(&self, signal: Signal) -> bool {
        if self.control_group.borrow().is_empty() {
            // Reading the state stores the control group.
            self.state().await;
        }
        let processes = processes_in(&self.control_group.borrow());
        // A signal to a group also reaches the processes that its members have started meanwhile.
        let groups: HashSet<ProcessGroup> = processes.into_iter().filter_map(ProcessGroup::of_process).collect();
        // The state is read after the groups, so that an `ExecStopPost=` line that has just begun is either spared, or not among the
        // groups.
        drop(timeout(ANSWER_TIMEOUT, self.state()).await);
        let spared_session = self.cleanup_session.get();
        let mut has_signalled = false;
        for group in groups.into_iter().filter(|group| Some(group.session) != spared_session) {
            // A signal fails if its group has just ended.
            has_signalled |= kill_process_group(group.id, signal).is_ok();
        }
        has_signalled
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct ProcessGroup {
    id: Pid,
    session: Pid,
}

impl ProcessGroup {
    fn of_process(process: Pid) -> Option<ProcessGroup> {
        ProcessGroup::parse(&fs::read_to_string(format!("/proc/{process}/stat")).ok()?)
    }

    /// Reads `/proc/PID/stat`. Returns `None` for a process that is still in the group of systemd, because a signal to the group 1 would
    /// reach all processes of the host.
    fn parse(stat: &str) -> Option<ProcessGroup> {
        // The state and the parent follow the name, which may contain anything.
        let (_, after_name) = stat.rsplit_once(')')?;
        let mut fields = after_name.split_whitespace().skip(2);
        let id = Pid::from_raw(fields.next()?.parse().ok()?)?;
        let session = Pid::from_raw(fields.next()?.parse().ok()?)?;
        if id.is_init() || session.is_init() {
            return None;
        }
        Some(ProcessGroup { id, session })
    }
}

/// Runs `systemctl`, whose messages go to the journal. Its job continues if this future is dropped.
async fn succeeds(command: &mut Command) -> anyhow::Result<bool> {
    Ok(Child::start(command)?.wait().await?.success())
}

/// The properties of a service at one instant.
#[derive(Debug)]
pub(super) struct ServiceState(HashMap<String, String>);

impl ServiceState {
    fn parse(shown: &str) -> ServiceState {
        let properties = shown.lines().filter_map(|line| line.split_once('='));
        ServiceState(properties.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    fn number(&self, name: &str) -> i32 {
        self.get(name).parse().unwrap_or(0)
    }

    pub(super) fn require_loaded(&self, name: &str) -> anyhow::Result<()> {
        match self.get("LoadState") {
            "loaded" => Ok(()),
            other => Err(usage_error(format!("{name} cannot run, because its load state is {other}"))),
        }
    }

    /// Returns `TimeoutStartSec=`, or systemd's default if the unit has no limit.
    pub(super) fn start_timeout(&self) -> Duration {
        let parts = self.get("TimeoutStartUSec").split(' ').map(|part| duration::parse(&part.replace("min", "m")));
        parts.sum::<Result<Duration, _>>().unwrap_or(START_TIMEOUT_DEFAULT)
    }

    /// Returns whether the run is over, even if the `Restart=` of the service has begun another one.
    pub(super) fn has_ended(&self) -> bool {
        self.has_crashed() || (!self.is_running() && !self.has_job())
    }

    /// Returns whether the service starts, runs or stops.
    pub(super) fn is_running(&self) -> bool {
        !matches!(self.get("ActiveState"), "inactive" | "failed")
    }

    /// Returns whether the service has started, and is not stopping.
    pub(super) fn is_active(&self) -> bool {
        self.get("ActiveState") == "active"
    }

    /// Returns whether systemd is about to change the state, as between the two halves of a restart.
    pub(super) fn has_job(&self) -> bool {
        self.number("Job") != 0
    }

    /// Returns whether a stop or a restart has begun, or waits for other units.
    pub(super) fn is_being_stopped(&self) -> bool {
        self.get("ActiveState") == "deactivating" || (self.is_active() && self.has_job())
    }

    /// Returns whether the service has ended by itself since its last reset, and its `Restart=` applies.
    pub(super) fn has_crashed(&self) -> bool {
        self.get("SubState").starts_with("auto-restart") || self.number("NRestarts") > 0
    }

    /// Returns whether the control group has processes. `KillMode=process` leaves some behind in a service that has stopped.
    pub(super) fn has_processes(&self) -> bool {
        !self.processes().is_empty()
    }

    fn processes(&self) -> Vec<Pid> {
        processes_in(self.get("ControlGroup"))
    }

    /// Returns whether only `RemainAfterExit=` keeps the service active, as after a start script. systemd then ignores its processes.
    pub(super) fn is_unsupervised(&self) -> bool {
        self.is_active() && self.get("SubState") == "exited" && !self.has_job()
    }

    /// Returns whether the start command is meant to leave a daemon behind.
    pub(super) fn is_forking(&self) -> bool {
        self.get("Type") == "forking"
    }

    /// Returns the session of the `ExecStopPost=` line that is running. systemd starts one for each line.
    fn cleanup_session(&self) -> Option<Pid> {
        if self.get("SubState") == "stop-post" { Pid::from_raw(self.number("ControlPID")) } else { None }
    }

    /// Returns the exit code of a run that has ended. `has_started`: the result of [`Service::start`].
    pub(super) fn exit_code(&self, has_started: bool) -> u8 {
        let status = u8::try_from(self.number("ExecMainStatus")).unwrap_or(u8::MAX);
        match self.get("Result") {
            "success" if self.get("ConditionResult") == "no" => NOT_STARTED_CODE,
            // Except for `Type=oneshot`, systemd takes an end by SIGTERM for a success.
            "success" if self.number("ExecMainCode") == KILLED_CODE => status.saturating_add(128),
            "success" if has_started && !self.has_crashed() => 0,
            "exit-code" if status != 0 => status,
            "signal" | "core-dump" if status != 0 => status.saturating_add(128),
            // Another line than `ExecStart=` has failed, or a unit that the service requires, or a time limit has passed.
            _ => 1,
        }
    }

    /// Returns the main process, or else the oldest one of an active service.
    fn watched_process(&self) -> Option<Pid> {
        if let Some(main) = Pid::from_raw(self.number("MainPID")) {
            return Some(main);
        }
        if self.is_active() { self.processes().first().copied() } else { None }
    }

    /// Waits until the state may have changed: for one poll interval, or until the watched process has ended if that is sooner.
    pub(super) async fn wait_for_change(&self) {
        let Some(main) = self.watched_process() else {
            return sleep(if self.is_active() { IDLE_POLL_INTERVAL } else { POLL_INTERVAL }).await;
        };
        let end = Instant::now() + IDLE_POLL_INTERVAL;
        sleep(PROCESS_POLL_INTERVAL).await;
        while test_kill_process(main).is_ok() && Instant::now() < end {
            sleep(PROCESS_POLL_INTERVAL).await;
        }
    }
}

fn processes_in(group: &str) -> Vec<Pid> {
    if group.is_empty() {
        return Vec::new();
    }
    let mut members = Vec::new();
    for entry in fs::read_dir("/proc").expect("systemd needs /proc").flatten() {
        if let Some(process) = process_id(&entry)
            && let Ok(groups) = fs::read_to_string(entry.path().join("cgroup"))
            && is_in_group(&groups, group)
        {
            members.push(process);
        }
    }
    members
}

/// Returns the process that an entry of `/proc` describes, if any.
fn process_id(entry: &fs::DirEntry) -> Option<Pid> {
    Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)
}

/// Returns whether a process is in this control group or below it. `groups`: the content of `/proc/PID/cgroup`.
fn is_in_group(groups: &str, group: &str) -> bool {
    let mut paths = groups.lines().filter_map(|line| line.splitn(3, ':').nth(2));
    paths.any(|path| path.strip_prefix(group).is_some_and(|rest| rest.is_empty() || rest.starts_with('/')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_has_succeeded_only_if_systemd_has_started_it_and_seen_it_succeed() {
        for (shown, has_started, expected) in [
            ("Result=success\nConditionResult=yes\nExecMainStatus=0", true, 0),
            ("Result=success\nConditionResult=yes\nExecMainStatus=3", true, 0),
            ("Result=exit-code\nExecMainStatus=9", false, 9),
            ("Result=exit-code\nExecMainStatus=0", false, 1),
            ("Result=signal\nExecMainStatus=9", true, 137),
            ("Result=success\nConditionResult=yes\nExecMainCode=2\nExecMainStatus=15", true, 143),
            ("Result=timeout\nExecMainStatus=15", false, 1),
            ("Result=success\nConditionResult=yes", false, 1),
            ("Result=success\nConditionResult=yes\nNRestarts=1", true, 1),
            ("Result=success\nConditionResult=no", true, NOT_STARTED_CODE),
        ] {
            assert_eq!(ServiceState::parse(shown).exit_code(has_started), expected, "{shown}");
        }
    }

    #[test]
    fn the_job_of_a_start_is_no_stop() {
        let states = ["deactivating\nJob=7", "active\nJob=7", "active\nJob=", "activating\nJob=7"];
        let is_being_stopped = |shown| ServiceState::parse(&format!("ActiveState={shown}")).is_being_stopped();
        assert_eq!(states.map(is_being_stopped), [true, true, false, false]);
    }

    #[test]
    fn the_start_timeout_is_read_in_the_notation_of_systemd() {
        for (shown, expected_s) in [("1min 30s", 90), ("5s", 5), ("1d 2h", 93_600), ("infinity", 90)] {
            assert_eq!(ServiceState::parse(&format!("TimeoutStartUSec={shown}")).start_timeout().as_secs(), expected_s);
        }
    }

    #[test]
    fn the_process_group_of_systemd_is_never_a_target() {
        let ids = |stat| ProcessGroup::parse(stat).map(|group| [group.id, group.session].map(Pid::as_raw_pid));
        assert_eq!(ids("9 (a) S 1 2) S 1 8 7 0 -1"), Some([8, 7]));
        assert_eq!(ids("9 (sh) R 1 1 1 0 -1"), None);
        assert_eq!(ids("9 (sh) R 1 0 0 0 -1"), None);
    }

    #[test]
    fn a_process_belongs_to_its_control_group_and_to_those_above() {
        for (groups, expected) in [
            ("0::/system.slice/cron.service\n", true),
            ("0::/system.slice/cron.service/payload\n", true),
            ("1:name=systemd:/system.slice/cron.service\n0::/\n", true),
            ("0::/system.slice/cron.service2\n", false),
            ("0::/system.slice\n", false),
        ] {
            assert_eq!(is_in_group(groups, "/system.slice/cron.service"), expected, "{groups}");
        }
    }
}
