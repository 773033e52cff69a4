//! Reports the state of this node to the service manager from a thread of its own: whether it is ready, its current activity, and
//! whether it is alive or stalled.
//!
//! The thread is independent of all runtimes, because it monitors them, and because a service manager that does not read must not
//! block other work. Without a service manager it still monitors the node, and reports only to the log and the metrics.

use super::notify::{Message, Notifier};
use super::progress_monitor::{ProgressMonitor, ThreadHealth};
use super::thread_progress::{KernelThreadStatus, WatchedThread};
use konsul_api::sync::lock;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Pause between two checks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum pause between two status texts that differ only in numbers.
const STATUS_INTERVAL_MIN: Duration = Duration::from_secs(5);
/// The service manager extends the start by this time while the start makes progress.
const START_EXTENSION_TIME: Duration = Duration::from_secs(30);
/// How long a thread may make no progress if no time is configured (`WatchdogSec=`).
const DEFAULT_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnitStatus {
    /// A status text of one line.
    pub text: String,
    /// A counter that grows while the start makes progress.
    pub startup_progress: u64,
    /// Whether the start waits for other nodes, so that it may take any time.
    pub waits_for_other_nodes: bool,
}

type StatusProvider = Box<dyn Fn() -> UnitStatus + Send>;
type HealthObserver = Box<dyn FnMut(&'static str, ThreadHealth) + Send>;

/// The handle of the thread, which ends when the last handle is dropped.
#[derive(Clone)]
pub struct Supervisor {
    commands: mpsc::Sender<Command>,
    shared: Arc<SupervisorState>,
}

/// A condition for a ready node. If it is dropped early, for example because of an error, the condition is never met.
#[must_use]
pub struct ReadyCondition {
    name: &'static str,
    supervisor: Supervisor,
}

#[derive(Default)]
struct SupervisorState {
    watched_threads: Mutex<Vec<(WatchedThread, ProgressMonitor)>>,
    status_provider: Mutex<Option<StatusProvider>>,
    health_observer: Mutex<Option<HealthObserver>>,
    /// The conditions that are not met yet; `None`: the node has been reported as ready.
    unmet_conditions: Mutex<Option<Vec<&'static str>>>,
}

enum Command {
    StoreFd(&'static str, OwnedFd),
    Ready,
    Reloading,
    Reloaded,
    Stopping,
    CheckNow,
}

impl SupervisorState {
    fn watched_threads(&self) -> MutexGuard<'_, Vec<(WatchedThread, ProgressMonitor)>> {
        lock(&self.watched_threads)
    }

    fn unmet_conditions(&self) -> MutexGuard<'_, Option<Vec<&'static str>>> {
        lock(&self.unmet_conditions)
    }

    fn unit_status(&self) -> UnitStatus {
        let describe = lock(&self.status_provider);
        describe.as_ref().map(|describe| describe()).unwrap_or_default()
    }

    fn report_health(&self, name: &'static str, verdict: ThreadHealth) {
        if let Some(observe) = lock(&self.health_observer).as_mut() {
            observe(name, verdict);
        }
    }
}

impl Supervisor {
    /// Starts the thread. `conditions` names the conditions for a ready node. The latches are returned in the same order.
    pub fn start<const N: usize>(conditions: [&'static str; N]) -> io::Result<(Supervisor, [ReadyCondition; N])> {
        let shared = Arc::new(SupervisorState::default());
        *shared.unmet_conditions() = Some(conditions.to_vec());
        let (commands, queue) = mpsc::channel();
        let supervisor = Supervisor { commands, shared: Arc::clone(&shared) };
        let watchdog_interval = Notifier::watchdog_interval();
        let supervisor_thread = SupervisorThread {
            shared,
            notifier: Notifier::from_env(),
            watchdog_interval,
            watchdog_fed_at: None,
            phase: Phase::Starting { progress: 0 },
            last_status: (String::new(), None),
            has_stalled: false,
        };
        let check_interval = watchdog_interval.map_or(POLL_INTERVAL, |every| POLL_INTERVAL.min(every / 6));
        std::thread::Builder::new()
            .name("supervisor".to_owned())
            .spawn(move || supervisor_thread.run(&queue, check_interval))?;
        let latches = conditions.map(|name| ReadyCondition { name, supervisor: supervisor.clone() });
        Ok((supervisor, latches))
    }

    /// Sets the function that describes the node.
    pub fn set_status_provider(&self, describe: impl Fn() -> UnitStatus + Send + 'static) {
        *lock(&self.shared.status_provider) = Some(Box::new(describe));
        self.send(Command::CheckNow);
    }

    /// Sets a function that also receives each verdict.
    pub fn set_health_observer(&self, observe: impl FnMut(&'static str, ThreadHealth) + Send + 'static) {
        *lock(&self.shared.health_observer) = Some(Box::new(observe));
    }

    /// Starts to monitor the progress of this thread.
    pub fn watch(&self, watched: WatchedThread) {
        let bound = Notifier::watchdog_interval().map_or(DEFAULT_STALL_TIMEOUT, |every| every / 2);
        self.shared.watched_threads().push((watched, ProgressMonitor::new(bound, Instant::now())));
    }

    /// Reports the node as ready although some conditions are not met, because it waits for an operator.
    pub fn force_ready_for_operator(&self) {
        if self.shared.unmet_conditions().take().is_some() {
            self.send(Command::Ready);
        }
    }

    /// Returns whether the node has been reported as ready.
    pub fn is_ready(&self) -> bool {
        self.shared.unmet_conditions().is_none()
    }

    /// Asks the service manager to keep this descriptor until the service is stopped, and to pass it to the next process under this
    /// name.
    pub fn store_fd(&self, name: &'static str, fd: OwnedFd) {
        self.send(Command::StoreFd(name, fd));
    }

    /// Reports that the configuration is being reloaded.
    pub fn report_reloading(&self) {
        self.send(Command::Reloading);
    }

    /// Reports that the reload is complete.
    pub fn report_reloaded(&self) {
        self.send(Command::Reloaded);
    }

    /// Reports that the node is stopping.
    pub fn report_stopping(&self) {
        self.send(Command::Stopping);
    }

    fn send(&self, order: Command) {
        // The thread ends only after the last handle, so sending does not fail.
        drop(self.commands.send(order));
    }

    fn mark_met(&self, what: &'static str) {
        let mut missing = self.shared.unmet_conditions();
        let Some(conditions) = missing.as_mut() else { return };
        conditions.retain(|condition| *condition != what);
        if conditions.is_empty() {
            *missing = None;
            self.send(Command::Ready);
        }
    }
}

impl ReadyCondition {
    pub fn mark_met(self) {
        self.supervisor.mark_met(self.name);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Starting { progress: u64 },
    Serving,
    Stopping,
}

/// The state of the thread.
struct SupervisorThread {
    shared: Arc<SupervisorState>,
    notifier: Notifier,
    watchdog_interval: Option<Duration>,
    /// When the watchdog was last reset.
    watchdog_fed_at: Option<Instant>,
    phase: Phase,
    /// The status that was last sent, and the time.
    last_status: (String, Option<Instant>),
    has_stalled: bool,
}

impl SupervisorThread {
    fn run(mut self, queue: &mpsc::Receiver<Command>, check_interval: Duration) {
        let mut next_check = Instant::now();
        loop {
            match queue.recv_timeout(next_check.saturating_duration_since(Instant::now())) {
                Ok(command) => self.handle(command),
                Err(RecvTimeoutError::Timeout) => {
                    next_check = Instant::now() + check_interval;
                    self.check();
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn handle(&mut self, order: Command) {
        match order {
            Command::StoreFd(name, fd) => self.notifier.send(&Message::StoreFd(name, fd)),
            Command::Ready if self.phase != Phase::Stopping => {
                self.phase = Phase::Serving;
                self.check();
                self.notifier.send(&Message::Ready);
            }
            Command::Ready => {}
            // The service manager would interpret the end of a reload as the end of the start. During the start or the stop it
            // expects no reload messages, so none are sent.
            Command::Reloading if self.phase == Phase::Serving => self.notifier.send(&Message::Reloading),
            Command::Reloaded if self.phase == Phase::Serving => self.notifier.send(&Message::Ready),
            Command::Reloading | Command::Reloaded => {}
            Command::Stopping => {
                self.phase = Phase::Stopping;
                self.notifier.send(&Message::Stopping);
                self.check();
            }
            Command::CheckNow => self.check(),
        }
    }

    /// Checks the watched threads, sends the status to systemd, and feeds the watchdog. During the start, also extends the start timeout
    /// while the node makes progress or waits for other nodes.
    fn check(&mut self) {
        let now = Instant::now();
        let (alive, trouble) = self.check_threads(now);
        let UnitStatus { text, startup_progress, waits_for_other_nodes } = self.shared.unit_status();
        self.send_status(match trouble {
            Some(trouble) if text.is_empty() => trouble,
            Some(trouble) => format!("{text}; {trouble}"),
            None => text,
        });
        if let Phase::Starting { progress: before } = &mut self.phase {
            // A member that is not ready yet waits for its leader, or is still catching up.
            let is_member = !self.shared.watched_threads().is_empty();
            if startup_progress > *before || waits_for_other_nodes || (is_member && alive) {
                *before = startup_progress;
                self.notifier.send(&Message::ExtendTimeout(START_EXTENSION_TIME));
            }
        }
        self.feed_watchdog(alive, now);
    }

    /// Checks the progress of all threads. Returns whether they are all alive, and a description of the trouble.
    fn check_threads(&self, now: Instant) -> (bool, Option<String>) {
        let mut alive = true;
        let mut trouble = None;
        let mut watched = self.shared.watched_threads();
        watched.retain(|(watched, _)| !watched.progress.has_exited());
        for (watched, judge) in watched.iter_mut() {
            let name = watched.progress.name();
            let verdict = judge.check(&watched.progress.sample(), now, KernelThreadStatus::any_waits_for_disk);
            match verdict {
                ThreadHealth::Alive => {}
                ThreadHealth::WaitingForDisk { duration } => {
                    let slow = || format!("slow disk: {name} has waited for {} s", duration.as_secs());
                    trouble.get_or_insert_with(slow);
                }
                ThreadHealth::Stalled { duration } => {
                    alive = false;
                    trouble = Some(format!("stalled: {name} has made no progress for {} s", duration.as_secs()));
                }
            }
            self.shared.report_health(name, verdict);
            if watched.progress.is_idle() {
                (watched.send_probe)();
            }
        }
        (alive, trouble)
    }

    fn send_status(&mut self, status: String) {
        let (before, at) = &self.last_status;
        let is_fresh = at.is_some_and(|at| at.elapsed() < STATUS_INTERVAL_MIN);
        let same = if is_fresh { without_digits(&status).eq(without_digits(before)) } else { status == *before };
        if !same && !status.is_empty() {
            self.notifier.send(&Message::Status(status.clone()));
            self.last_status = (status, Some(Instant::now()));
        }
    }

    /// Feeds the watchdog while the threads are alive, at most three times per watchdog interval. Triggers it at the first stall.
    fn feed_watchdog(&mut self, alive: bool, now: Instant) {
        let is_first_stall = !alive && !self.has_stalled;
        self.has_stalled |= !alive;
        let Some(every) = self.watchdog_interval else { return };
        if is_first_stall {
            self.notifier.send(&Message::TriggerWatchdog);
        }
        if alive && self.watchdog_fed_at.is_none_or(|fed| now.duration_since(fed) >= every / 3) {
            self.watchdog_fed_at = Some(now);
            self.notifier.send(&Message::FeedWatchdog);
        }
    }
}

/// Returns a text without its digits.
fn without_digits(text: &str) -> impl Iterator<Item = char> + '_ {
    text.chars().filter(|c| !c.is_ascii_digit())
}
