//! A job: a command or a service that runs once in each period, on whichever host comes first.

use super::{
    LockArgs,
    command::{self, CommandOutcome, run_guarded},
    holder::{self, HolderUnit, PendingStart},
    lease::{Lease, Uptime},
    period::Schedule,
    session::{HeldLock, Session},
    systemctl::{NOT_STARTED_CODE, StartMode},
    waiting::{Acquisition, Plan, SessionLost, Waiter, environment, hold_until_lost, lost_error, release_or_give_up},
};
use crate::{
    client::{
        is_transient,
        server::{ServerAddress, host_name},
    },
    context::Context,
    exit::Exit,
    host::interrupt::StopSignals,
};
use anyhow::Context as _;
use konsul_api::{
    catalog::{Check, NODE_MAINTENANCE_CHECK_ID},
    kv::{JOBS_PREFIX, JobRun, KvEntry},
    text::escape_single_line,
};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::timeout;

/// Pause before another session is created during an outage.
const OUTAGE_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The exit code of a command that SIGTERM has ended.
const TERMINATED_CODE: u8 = 128 + 15;

struct Job<'a> {
    args: &'a LockArgs,
    schedule: Schedule,
    /// The holder of the job's service; `None`: the job is a command.
    unit: Option<HolderUnit>,
}

/// The end of a run.
struct Ending {
    /// The code for the record; `None`: the lock was lost.
    exit_code: Option<u8>,
    release: Release,
    result: anyhow::Result<Exit>,
}

enum Release {
    /// The release records the result, so it is worth waiting for.
    Patient,
    /// This process was asked to end, so it must not wait for an outage.
    Quick,
    /// Processes of the job may still run.
    Never,
}

pub(super) async fn run(args: &LockArgs, context: &Context) -> anyhow::Result<Exit> {
    let schedule = Schedule::parse(args.once_per.as_deref().context("a job needs --once-per")?)?;
    let mut stop = StopSignals::listen()?;
    let unit = match &args.unit {
        Some(unit) => Some(HolderUnit::open(unit, PendingStart::Cancel, context.output).await?),
        None => None,
    };
    let job = Job { args, schedule, unit };
    let mut run = Box::pin(job.run_through_outages(&mut stop, context));
    let Some(unit) = &job.unit else { return run.await };
    unit.service().require_loaded().await?;
    tokio::select! {
        ended = &mut run => ended,
        never = Box::pin(unit.serve_watchdog()) => never,
    }
}

impl Job<'_> {
    /// A job that gave up would lose its whole period.
    fn waits_through_outages(&self) -> bool {
        self.args.acquire_timeout.is_none()
    }

    fn lease(&self) -> Lease {
        let default = if self.unit.is_some() { holder::LEASE } else { command::LEASE };
        Lease { trust: self.args.ttl.unwrap_or(default.trust), ..default }
    }

    async fn run_through_outages(&self, stop: &mut StopSignals, context: &Context) -> anyhow::Result<Exit> {
        loop {
            // The admin socket may have been missing at the start.
            let context = &Context::new(context.client.recreate(), context.output);
            let error = match Box::pin(self.run_once(stop, context)).await {
                Err(error) if self.waits_through_outages() && (error.is::<SessionLost>() || is_transient(&error)) => {
                    error
                }
                ended => return ended,
            };
            context.output.warn(&format!("{error:#}; trying again"));
            if timeout(OUTAGE_RETRY_DELAY, stop.recv()).await.is_ok() {
                return Ok(Exit::Interrupted);
            }
        }
    }

    async fn run_once(&self, stop: &mut StopSignals, context: &Context) -> anyhow::Result<Exit> {
        let name = match &self.args.unit {
            Some(unit) => self.args.name.as_ref().unwrap_or(unit).clone(),
            None => command::session_name(self.args),
        };
        let session = tokio::select! {
            session = Session::open(name, self.lease(), context) => session?,
            () = stop.recv() => return Ok(Exit::Interrupted),
        };
        let ended = Box::pin(self.run_in_session(&session, stop, context)).await;
        session.end().await;
        ended
    }

    async fn run_in_session(
        &self,
        session: &Session<'_>,
        stop: &mut StopSignals,
        context: &Context,
    ) -> anyhow::Result<Exit> {
        if is_in_maintenance(context).await? {
            context.output.note("skipped: this host is in maintenance, and leaves the job to the others");
            return Ok(Exit::Done);
        }
        let plan = |key: &str, entry: Option<&KvEntry>| self.plan(key, entry, session, context);
        let held = match Waiter::new(self.args, session, context).acquire(plan, stop).await? {
            Acquisition::Locked(held) => held,
            Acquisition::Exit(exit) => return Ok(exit),
        };
        let run: JobRun = serde_json::from_slice(&held.value).context("read the record of this run")?;
        let Ending { exit_code, release, result } = match &self.unit {
            Some(unit) => Box::pin(run_service(unit, session, &held, stop, context)).await,
            None => Box::pin(self.run_command(session, &held, context)).await,
        };
        if exit_code != Some(0) && !held.key.starts_with(JOBS_PREFIX) {
            let text = format!("`konsulctl status` would report this failure if the key began with {JOBS_PREFIX}");
            context.output.note(&text);
        }
        let record = serde_json::to_vec(&JobRun { exit_code, ..run })?;
        let mut releasing = Box::pin(session.release(&held, &record));
        match release {
            Release::Patient if self.waits_through_outages() => tokio::select! {
                () = &mut releasing => {}
                () = stop.recv() => release_or_give_up(releasing, context).await,
            },
            Release::Patient | Release::Quick => release_or_give_up(releasing, context).await,
            Release::Never => {}
        }
        result
    }

    /// Locks the key with the record of a new run, unless it has a run of this period.
    fn plan(
        &self,
        key: &str,
        entry: Option<&KvEntry>,
        session: &Session<'_>,
        context: &Context,
    ) -> anyhow::Result<Plan> {
        // This session already holds the key after a lost response.
        if let Some(entry) = entry.filter(|entry| entry.session != Some(session.id()))
            && let Some(run) = self.schedule.run_of_this_period(key, &entry.value)?
        {
            // This host waits for its own unfinished run, because a skip repeats the result of that run. The result of a killed run is
            // certain only when its session has expired.
            let is_unfinished = run.host == host_name() && run.exit_code.is_none() && entry.session.is_some();
            return Ok(if is_unfinished { Plan::Wait } else { Plan::Exit(skip(&run, context)) });
        }
        let run = self.schedule.starting_run()?;
        let exclusive_time = self.schedule.exclusive_time(&run)?.saturating_sub(self.lease().stop_time);
        Ok(Plan::Lock { value: serde_json::to_vec(&run)?, exclusive_until: Some(Uptime::now() + exclusive_time) })
    }

    async fn run_command(&self, session: &Session<'_>, held: &HeldLock, context: &Context) -> Ending {
        let outcome = run_guarded(&self.args.command, session, held, context).await;
        let exit_code = match outcome {
            CommandOutcome::Exited(code) => Some(code),
            CommandOutcome::NotStarted(_) => Some(NOT_STARTED_CODE),
            CommandOutcome::Stopped | CommandOutcome::Unguarded | CommandOutcome::PartlyStopped => None,
        };
        let release = if outcome.allows_release() { Release::Patient } else { Release::Never };
        Ending { exit_code, release, result: outcome.into_exit(&held.key) }
    }
}

async fn run_service(
    unit: &HolderUnit,
    session: &Session<'_>,
    held: &HeldLock,
    stop: &mut StopSignals,
    context: &Context,
) -> Ending {
    let name = &unit.service().name;
    let lost = hold_until_lost(session, held, name, |deadline| unit.set_deadline(deadline), context);
    let exited = |code, release| Ending { exit_code: Some(code), release, result: Ok(Exit::ChildCode(code)) };
    let run = async {
        let ending = tokio::select! {
            code = start_and_wait(unit, session, held) => match code {
                Ok(code) => exited(code, Release::Patient),
                Err(error) => Ending { exit_code: Some(NOT_STARTED_CODE), release: Release::Patient, result: Err(error) },
            },
            () = stop.recv() => exited(TERMINATED_CODE, Release::Quick),
        };
        unit.stop(None).await;
        ending
    };
    let ending = unit.unless_lost(lost, Box::pin(run)).await;
    unit.forget_lock();
    ending.unwrap_or_else(|| Ending {
        exit_code: None,
        release: Release::Patient,
        result: Err(lost_error(&held.key, name)),
    })
}

/// Returns the exit code of the service.
async fn start_and_wait(unit: &HolderUnit, session: &Session<'_>, held: &HeldLock) -> anyhow::Result<u8> {
    let service = unit.service();
    let has_started = unit.start(held, &environment(session, held), StartMode::Wait).await?;
    loop {
        let state = service.state().await;
        if state.has_ended() {
            let code = state.exit_code(has_started);
            service.output.note(&format!("{} has ended with code {code}", service.name));
            return Ok(code);
        }
        state.wait_for_change().await;
    }
}

/// Asks the local node. A token without `node:read` for this host sees no maintenance.
async fn is_in_maintenance(context: &Context) -> anyhow::Result<bool> {
    // The other datacenter has no part in the state of this host.
    let client = context.client.recreate().with_datacenter(None);
    let checks: BTreeMap<String, Check> = match client.get("/v1/agent/checks").await {
        Ok(checks) => checks,
        Err(error) if error.status() == Some(403) => return Ok(false),
        Err(error) => return Err(error).context("ask whether this host is in maintenance"),
    };
    let is_local = client.servers().iter().all(|server| matches!(server, ServerAddress::Unix(_)));
    let maintenance = checks.get(NODE_MAINTENANCE_CHECK_ID);
    Ok(maintenance.is_some_and(|check| is_local || check.node.eq_ignore_ascii_case(&host_name())))
}

/// Prints that the command of this period has already been started, and returns the exit code. The host that ran it repeats the code of
/// that run, so that a retry of a failed unit does not turn it into a success. Every other host succeeds.
fn skip(JobRun { host, started, exit_code, .. }: &JobRun, context: &Context) -> Exit {
    let is_own = *host == host_name();
    let result = match exit_code {
        Some(code @ 1..) => format!(", and it has failed with code {code}"),
        None if is_own => ", and it was killed or lost its lock".to_owned(),
        Some(0) | None => String::new(),
    };
    // Any client that may write the key has chosen these texts.
    let text = format!("skipped: {host} has started the command of this period at {started}{result}");
    context.output.note(&escape_single_line(text.as_bytes()));
    if !is_own {
        return Exit::Done;
    }
    match exit_code {
        Some(code) => Exit::ChildCode(*code),
        None => Exit::PartlyDone,
    }
}
