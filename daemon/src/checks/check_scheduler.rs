//! Runs the checks that the catalog lists for this host, and registers the definitions of files there.

use super::boot::NewBoot;
use super::catalog::Part;
use super::check_state::CheckState;
use super::definition::{Job, Probe};
use super::files::{Definitions, lower};
use super::host_meta;
use super::probe::Found;
use super::registrar::Registrar;
use super::rows::is_own;
use super::runner::{self, ProbeResources, Task};
use super::running_checks::{Running, RunningChecks};
use super::{ChecksError, HostChecks, LOOK, REQUESTS_MAX, ScriptChecks};
use konsul_api::number::to_u64;
use konsul_state::{Check, HostRows, Row};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Minimum pause between two reads of the catalog that changes cause.
const PAUSE: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Reads that changes cause take at most 1/20 of the time, because each reads everything on this host.
const SHARE: u32 = 20;
/// Pause before definitions that could not be written are tried again.
const RETRY: Duration = Duration::from_secs(2);

pub(super) struct CheckScheduler {
    agent: HostChecks,
    means: ProbeResources,
    running: RunningChecks,
    tasks: TaskTracker,
    /// `None`: the files have not been read yet.
    definitions: watch::Receiver<Option<Arc<Definitions>>>,
    registrar: Registrar,
    /// Whether the initial checks were started. Later ones are new; the initial ones existed when the agent started.
    has_started: bool,
    /// `None`: the id of this boot is stored.
    boot: Option<NewBoot>,
    /// The checks with a status from an earlier boot that have not started yet; `None`: the catalog has not been read yet.
    outdated: Option<HashSet<String>>,
    /// The error of the last attempt. A repeated error is not logged again.
    reported: Option<String>,
}

/// A request to read the catalog now. It is answered when the checks run accordingly.
pub(super) struct Refresh {
    /// The services and checks that changed; `None`: any.
    pub(super) part: Option<Part>,
    pub(super) done: oneshot::Sender<()>,
}

impl CheckScheduler {
    pub(super) fn new(
        agent: HostChecks,
        means: ProbeResources,
        definitions: watch::Receiver<Option<Arc<Definitions>>>,
        boot: Option<NewBoot>,
    ) -> CheckScheduler {
        let registrar = Registrar::new(means.home.clone());
        let (running, tasks) = (RunningChecks::default(), TaskTracker::new());
        CheckScheduler {
            agent,
            means,
            running,
            tasks,
            definitions,
            registrar,
            has_started: false,
            outdated: boot.as_ref().is_none_or(|boot| !boot.is_reboot).then(HashSet::new),
            boot,
            reported: None,
        }
    }

    /// Runs until `stop`, and then stops every check and waits for its task.
    pub(super) async fn run(mut self, mut requests: mpsc::Receiver<Refresh>, stop: CancellationToken) {
        let mut changes = self.means.home.catalog.changes(&self.means.home.node);
        // The time of the next read, and the earliest time of a read that a change causes.
        let (mut next, mut earliest) = (Instant::now(), Instant::now());
        while !stop.is_cancelled() {
            if next <= Instant::now() {
                let begun = Instant::now();
                next = begun + self.look().await;
                earliest = Instant::now() + (begun.elapsed() * SHARE).clamp(PAUSE, PAUSE_MAX);
            }
            // Requests of clients are served first, even if the next read is already due.
            for _ in 0..REQUESTS_MAX {
                let Ok(request) = requests.try_recv() else { break };
                self.answer(request).await;
            }
            tokio::select! {
                () = stop.cancelled() => break,
                Some(request) = requests.recv() => self.answer(request).await,
                changed = self.definitions.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    self.registrar.begin_anew();
                    self.stop_checks(None, |_, running| running.is_refused);
                    next = Instant::now();
                }
                () = changes.next(), if next > earliest => next = earliest,
                () = sleep_until(next) => {}
            }
        }
        self.store_boot().await;
        self.stop_checks(None, |_, _| true);
        self.tasks.close();
        self.tasks.wait().await;
    }

    async fn answer(&mut self, Refresh { part, done }: Refresh) {
        // After a reboot, the first read has to find all checks.
        match part.as_ref().filter(|_| self.outdated.is_some()) {
            Some(part) => {
                let looked = match self.means.home.catalog.part(&self.means.home.node, part).await {
                    Ok(host) => self.run_checks(&host, Some(part)),
                    Err(error) => Err(error.into()),
                };
                if let Err(error) = looked {
                    tracing::debug!(%error, "the checks of a service could not be read; the node tries again");
                }
            }
            None => drop(self.look().await),
        }
        // A caller that gave up needs no response.
        done.send(()).unwrap_or(());
    }

    /// Reads the catalog and acts on it. Returns the time until the next read.
    async fn look(&mut self) -> Duration {
        let settled = self.settle().await;
        let failed = settled.as_ref().err().map(ToString::to_string);
        if let Some(error) = failed.as_ref().filter(|_| failed != self.reported) {
            tracing::warn!(error, "the services and checks of this host are not all in the catalog yet; trying again");
        }
        self.reported = failed;
        self.store_boot().await;
        settled.unwrap_or(RETRY).min(if self.boot.is_some() { RETRY } else { LOOK })
    }

    /// Stores the id of this boot when all outdated statuses are replaced. Until then, a restart has to replace them again.
    async fn store_boot(&mut self) {
        let is_complete = |_: &mut NewBoot| {
            self.outdated.as_ref().is_some_and(HashSet::is_empty)
                && !self.agent.all_live().values().any(|live| live.is_outdated())
        };
        if let Some(boot) = self.boot.take_if(is_complete) {
            boot.store().await;
        }
    }

    async fn settle(&mut self) -> Result<Duration, ChecksError> {
        let host = self.agent.host().await?;
        self.run_checks(&host, None)?;
        host_meta::write(&self.means.home, &self.agent.shared.config.host_meta, &host).await?;
        // `borrow` does not mark the value as seen, so that `run` still notices that the files were read again.
        let Some(definitions) = self.definitions.borrow().clone() else { return Ok(LOOK) };
        self.has_started = true;
        let writes = self.registrar.write(&host, &definitions).await?;
        // The written definitions have checks to start, and there may be more definitions to write.
        Ok(if writes > 0 { Duration::ZERO } else { LOOK })
    }

    /// Stops the checks of this part for which `is_over` returns true. `None` stands for all checks.
    fn stop_checks(&mut self, part: Option<&Part>, is_over: impl Fn(&str, &Running) -> bool) {
        for (id, running) in self.running.remove_if(part, is_over) {
            running.stop.cancel();
            self.agent.all_live().remove(&id);
        }
    }

    /// Starts and stops checks until exactly those of the catalog run. With `part`, `host` contains only that part.
    fn run_checks(&mut self, host: &HostRows, part: Option<&Part>) -> Result<(), ChecksError> {
        let rows = host.checks()?;
        let own: HashMap<String, &Row<Check<'_>>> = rows
            .iter()
            .filter(|row| is_own(row.value.origin) && !row.value.job.is_empty())
            .map(|row| (lower(row.value.id), row))
            .collect();
        if part.is_none() {
            self.outdated.get_or_insert_with(|| own.keys().cloned().collect()).retain(|id| own.contains_key(id));
        }
        let agent = self.agent.clone();
        self.stop_checks(part, |id, running| {
            let is_over = !own.get(id).is_some_and(|row| running.is(&row.value));
            if is_over {
                agent.shared.deadlines.forget(id);
            }
            is_over
        });
        for (id, row) in own {
            match self.agent.live(&id) {
                Some(live) => live.adopt(row),
                None => self.start(id, row),
            }
        }
        self.means.metrics.checks.set(to_u64(self.running.count()));
        Ok(())
    }

    fn start(&mut self, id: String, row: &Row<Check<'_>>) {
        let Check { job, service_id, .. } = row.value;
        let allowed = match Job::decode(job) {
            // Whether a file allows this program is unknown until the files have been read.
            Some(Job { probe: Probe::Script { .. }, .. }) if self.definitions.borrow().is_none() => return,
            Some(job) => self.refusal(&job).map_or(Ok(job), Err),
            None => Err("this version does not support this type of check; upgrade konsuld on this host".to_owned()),
        };
        let (is_new, is_refused) = (self.has_started, allowed.is_err());
        let ends = match &allowed {
            Ok(Job { probe: Probe::Ttl(ttl), .. }) => self.agent.ttl_end(&id, *ttl, is_new),
            Ok(_) | Err(_) => Instant::now(),
        };
        let (live, stop) = (Arc::new(CheckState::new(row, ends)), CancellationToken::new());
        let (means, to) = (self.means.clone(), Arc::clone(&live));
        if self.outdated.as_mut().is_some_and(|outdated| outdated.remove(&id)) {
            let reset = Arc::clone(&live).reset(means.home.clone());
            drop(self.tasks.spawn(stop.clone().run_until_cancelled_owned(reset)));
        }
        let carried_out = match allowed {
            Ok(job) => runner::carry_out(Task { means, live: to, job }),
            // A check that cannot be run must not pass.
            Err(why) => {
                tracing::warn!(check = live.id(), why, "a check is not executed");
                runner::keep(means.home, to, Found::critical(why))
            }
        };
        drop(self.tasks.spawn(stop.clone().run_until_cancelled_owned(carried_out)));
        let running = Running { job: job.to_owned(), service_id: service_id.to_owned(), stop, is_refused };
        self.running.insert(id.clone(), running);
        self.agent.all_live().insert(id, live);
    }

    /// Returns the reason why this host does not run a program. It is checked here as well, because other hosts can write to the
    /// catalog.
    fn refusal(&self, job: &Job) -> Option<String> {
        let Probe::Script { args } = &job.probe else { return None };
        let is_allowed = match self.agent.shared.config.scripts {
            ScriptChecks::Off => false,
            ScriptChecks::Files => {
                self.definitions.borrow().as_ref().is_some_and(|definitions| definitions.has_script(args))
            }
            ScriptChecks::All => true,
        };
        (!is_allowed).then(|| ChecksError::Scripts.to_string())
    }
}
