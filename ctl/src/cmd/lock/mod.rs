//! `konsulctl lock`: runs a command while it holds a lock.
//!
//! The lock belongs to a session with a TTL. This program treats the lock as lost when it could not renew the session for one TTL, while
//! the server waits twice as long. So the command has been stopped or killed before another client can get the lock.

mod child;
mod orphans;
mod period;
mod session;
mod unit_status;

use crate::{
    client::{is_transient, server::host_name},
    context::Context,
    exit::{Exit, ExitError, precondition_error, usage_error},
    format::duration,
    host::{child::ChildOutcome, interrupt::StopSignals, own_unit},
};
use konsul_api::kv::{JOBS_PREFIX, JobRun};
use period::Schedule;
use session::{AcquiredLock, Acquisition, Session};
use std::{ffi::OsString, time::Duration};
use unit_status::Unit;

/// The shortest TTL that every server accepts. It leaves the command time to end before the lock is free.
const TTL_MIN: Duration = Duration::from_secs(10);
const TTL_MAX: Duration = Duration::from_secs(24 * 3600);
/// Pause before another session is created during an outage.
const OUTAGE_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The exit code of a command that SIGTERM has ended.
const TERMINATED_CODE: u8 = 128 + 15;
/// The code that is recorded for a command that could not be started, as in a shell.
const NOT_STARTED_CODE: u8 = 127;

/// The session has ended before it got the lock.
#[derive(Debug, thiserror::Error)]
#[error("while waiting for the lock: {0}")]
struct SessionLost(String);

/// `konsulctl lock`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Environment of the command:
  KONSUL_LOCK_INDEX    the fencing token, which grows each time the key is locked
  KONSUL_LOCK_KEY      the locked key
  KONSUL_LOCK_SESSION  the session that holds it

A resource that remembers the highest fencing token and refuses lower ones is protected from a holder that has lost \
the lock unnoticed.

If the lock is lost, the command and its child processes get SIGTERM, and after 8 seconds SIGKILL. At a terminal, only \
the command itself gets them. Signals are forwarded to the command.

As the main process of a unit with Type=notify, it is ready when it holds the lock. Until then, its status names the holder, \
and it serves the watchdog and ignores reloads. With NotifyAccess=all, the command then serves the watchdog, and reports its own \
readiness unless --standby has done so. In any unit, SIGHUP, SIGUSR1 and SIGUSR2 reach only the command, not its children.

Exit code: that of the command, or 128 plus the signal that ended it; 3 if the lock was not free in time, 7 if it was lost.

Examples:
  konsulctl lock jobs/backup -- /usr/local/bin/backup
  konsulctl lock jobs/report --try 0s -- make report      # skipped if it runs elsewhere
  konsulctl lock jobs/convert -n 3 -- ./convert           # on three hosts at a time
  konsulctl lock worker/lock --standby -- worker          # in a unit: one instance, and a standby
  konsulctl lock jobs/report --once-per report.timer -- report
  konsulctl lock jobs/report --once-per 'Mon 02:00' -- report")]
pub(crate) struct LockArgs {
    /// The key that is locked
    #[arg(value_name = "KEY")]
    key: String,
    /// The lock is lost when it cannot be renewed for this time, 10s to 24h
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = parse_ttl)]
    ttl: Duration,
    /// Name of the session [default: the command]
    #[arg(long)]
    name: Option<String>,
    /// Give up if the lock is not free within this time [default: wait]
    #[arg(long = "try", value_name = "DURATION", value_parser = duration::parse)]
    acquire_timeout: Option<Duration>,
    /// Number of holders at a time, each with its own key below KEY; all have to use the same number
    #[arg(short = 'n', long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    limit: u32,
    /// For a unit with Type=notify: be ready at once, so that the boot does not wait, and keep waiting through outages
    #[arg(long, conflicts_with_all = ["acquire_timeout", "once_per"])]
    standby: bool,
    /// Skip the command if any host has started it in the present period of this systemd timer, or of a calendar expression such as daily.
    /// That host repeats its exit code, and the others exit with 0. KEY records the last run; below jobs/, `konsulctl status` reports a failed one
    #[arg(long, value_name = "TIMER|CALENDAR", conflicts_with = "limit")]
    once_per: Option<String>,
    /// The command, and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = duration::parse(text)?;
    if (TTL_MIN..=TTL_MAX).contains(&ttl) { Ok(ttl) } else { Err("a TTL is between 10s and 24h".to_owned()) }
}

impl LockArgs {
    /// Returns the keys of which one is to be locked.
    fn candidate_keys(&self) -> Vec<String> {
        match self.limit {
            1 => vec![self.key.clone()],
            limit => (1..=limit).map(|n| format!("{}/{n}", self.key.trim_end_matches('/'))).collect(),
        }
    }

    /// A job that gave up would lose its whole period.
    fn waits_through_outages(&self) -> bool {
        self.standby || self.once_per.is_some() && self.acquire_timeout.is_none()
    }

    fn name(&self) -> String {
        self.name.clone().unwrap_or_else(|| self.command[0].to_string_lossy().into_owned())
    }
}

/// The command with all that was learned about it at the start.
struct Job<'a> {
    args: &'a LockArgs,
    schedule: Option<Schedule>,
    unit: Unit,
}

pub(crate) async fn run(args: &LockArgs, context: &Context) -> anyhow::Result<Exit> {
    if args.key.is_empty() {
        return Err(usage_error("the key is empty"));
    }
    let schedule = args.once_per.as_deref().map(Schedule::parse).transpose()?;
    let mut stop = StopSignals::listen()?;
    child::ignore_reloads_in_unit()?;
    let unit = Unit::new(args.standby, context);
    own_unit::report(&unit_status::waiting_status(&args.key, ""), args.standby)?;
    let job = Job { args, schedule, unit };
    tokio::select! {
        ended = Box::pin(run_through_outages(&job, &mut stop, context)) => ended,
        never = job.unit.serve_watchdog(context) => match never {},
    }
}

async fn run_through_outages(job: &Job<'_>, stop: &mut StopSignals, context: &Context) -> anyhow::Result<Exit> {
    let args = job.args;
    loop {
        match run_with_session(job, stop, context).await {
            Err(error) if args.waits_through_outages() && (is_transient(&error) || error.is::<SessionLost>()) => {
                context.output.warn(&format!("{error:#}; trying again"));
                if tokio::time::timeout(OUTAGE_RETRY_DELAY, stop.recv()).await.is_ok() {
                    return Ok(if args.standby { Exit::Done } else { Exit::Interrupted });
                }
            }
            // With these codes, systemd would count a stop as a failure.
            Ok(Exit::Interrupted | Exit::ChildCode(TERMINATED_CODE)) if args.standby => return Ok(Exit::Done),
            ended => return ended,
        }
    }
}

async fn run_with_session(job: &Job<'_>, stop: &mut StopSignals, context: &Context) -> anyhow::Result<Exit> {
    let name = job.args.name();
    let session = tokio::select! {
        session = Session::create(&name, job.args.ttl, job.schedule.as_ref(), context) => session?,
        () = stop.recv() => return Ok(Exit::Interrupted),
    };
    let ended = acquire_and_run(job, &session, stop, context).await;
    session.end().await;
    ended
}

async fn acquire_and_run(
    job: &Job<'_>,
    session: &Session<'_>,
    stop: &mut StopSignals,
    context: &Context,
) -> anyhow::Result<Exit> {
    let args = job.args;
    let slots = args.candidate_keys();
    let acquisition = tokio::select! {
        why = session.keep_alive() => return Err(SessionLost(why).into()),
        acquisition = session.acquire(&slots, args.acquire_timeout) => acquisition?,
        () = stop.recv() => return Ok(Exit::Interrupted),
    };
    let taken = match acquisition {
        Some(Acquisition::Locked(taken)) => taken,
        Some(Acquisition::AlreadyRun(run)) => return Ok(skip(&run, context)),
        None => {
            let holder = session.describe_holder(&slots[0]).await;
            return Err(precondition_error(format!("{} is locked{holder}; the command was not run", args.key)));
        }
    };
    let ended = run_command(job, session, &taken, context).await;
    let exit_code = match &ended {
        Ok(Exit::ChildCode(code)) => Some(*code),
        Err(error) if !error.is::<ExitError>() => Some(NOT_STARTED_CODE),
        // The lock was lost.
        Ok(_) | Err(_) => None,
    };
    if job.schedule.is_some() && exit_code != Some(0) && !taken.key.starts_with(JOBS_PREFIX) {
        context
            .output
            .note(&format!("`konsulctl status` would report this failure if the key began with {JOBS_PREFIX}"));
    }
    // This happens before the session ends, because a released lock is free at once, without a lock delay.
    session.release(&taken, exit_code).await;
    ended
}

/// Reports a skip. The host of the run repeats its exit code, so that a retry of a failed unit does not turn it into a success.
fn skip(JobRun { host, started, exit_code, .. }: &JobRun, context: &Context) -> Exit {
    let is_own = *host == host_name();
    let result = match exit_code {
        Some(code @ 1..) => format!(", and it has failed with code {code}"),
        None if is_own => ", and it was killed or lost its lock".to_owned(),
        Some(0) | None => String::new(),
    };
    context.output.note(&format!("skipped: {host} has started the command of this period at {started}{result}"));
    if is_own { exit_code.map_or(Exit::PartlyDone, Exit::ChildCode) } else { Exit::Done }
}

async fn run_command(
    job: &Job<'_>,
    session: &Session<'_>,
    taken: &AcquiredLock,
    context: &Context,
) -> anyhow::Result<Exit> {
    job.unit.hand_over(&taken.key)?;
    let environment = [
        ("KONSUL_LOCK_INDEX", taken.fencing_token.to_string()),
        ("KONSUL_LOCK_KEY", taken.key.clone()),
        ("KONSUL_LOCK_SESSION", session.id.clone()),
    ];
    let lost = async {
        let why = tokio::select! {
            why = session.keep_alive() => why,
            why = session.wait_until_lost(taken) => why,
        };
        context.output.note(&format!("the lock on {} is lost: {why}; the command is stopped", taken.key));
    };
    Ok(match child::run(&job.args.command, environment, lost).await? {
        ChildOutcome::Exited(code) => Exit::ChildCode(code),
        ChildOutcome::StoppedByParent => {
            let text = format!("the lock on {} was lost, and the command was stopped", taken.key);
            return Err(ExitError::with_code(Exit::PartlyDone, text));
        }
    })
}
