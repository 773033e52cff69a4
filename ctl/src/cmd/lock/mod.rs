//! `konsulctl lock`: runs a command, or has systemd run a service, while it holds a lock.
//!
//! The lock belongs to a session with a TTL. This program treats the lock as lost when it could not renew the session for one TTL, while
//! the server waits twice as long. So the command has been stopped or killed before another client can get the lock.

mod child;
mod holder;
mod orphans;
mod period;
mod session;
mod systemctl;
mod unit_status;

use crate::{
    client::{is_transient, server::host_name},
    context::Context,
    exit::{Exit, ExitError, precondition_error, usage_error},
    format::duration,
    host::{interrupt::StopSignals, own_unit},
};
use child::CommandOutcome;
use futures_util::FutureExt as _;
use holder::{HolderUnit, UnitOutcome};
use konsul_api::{
    kv::{JOBS_PREFIX, JobRun},
    text::escape_single_line,
};
use period::Schedule;
use session::{AcquiredLock, Acquisition, Session};
use std::{convert::Infallible, ffi::OsString, time::Duration};
use systemctl::NOT_STARTED_CODE;
use tokio::time::Instant;
use unit_status::Unit;

/// The shortest TTL that every server accepts. It leaves the command time to end before the lock is free.
const TTL_MIN: Duration = Duration::from_secs(10);
const TTL_MAX: Duration = Duration::from_secs(24 * 3600);
/// Pause before another session is created during an outage.
const OUTAGE_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The exit code of a command that SIGTERM has ended.
const TERMINATED_CODE: u8 = 128 + 15;

/// The session has ended before it got the lock.
#[derive(Debug, thiserror::Error)]
#[error("while waiting for the lock: {0}")]
struct SessionLost(String);

/// `konsulctl lock`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("holder").args(["standby", "once_per", "fence"]))]
#[command(after_help = "\
Environment of the command:
  KONSUL_LOCK_INDEX    the fencing token, which grows each time the key is locked
  KONSUL_LOCK_KEY      the locked key
  KONSUL_LOCK_SESSION  the session that holds it

A resource that remembers the highest fencing token and refuses lower ones is protected from a holder that has lost \
the lock unnoticed.

If the lock is lost, the command and its child processes get SIGTERM, and after 8 seconds SIGKILL. At a terminal, only \
the command itself gets them. Signals are forwarded to the command.

For a systemd service, leave its ExecStart= as it is, and copy a drop-in. konsul-lock@NAME.service then runs the service \
on one host at a time, with the key NAME/lock. konsul-once@NAME.service runs the service of a timer once in each period, with \
the key jobs/NAME. Both use the token in /etc/konsul/NAME.token, if there is one. After a lost lock, the service has 12 \
seconds to stop.
  install -D -m 644 /usr/share/konsul/lock.conf /etc/systemd/system/NAME.service.d/lock.conf
  install -D -m 644 /usr/share/konsul/once.conf /etc/systemd/system/NAME.timer.d/once.conf

Exit code: that of the command, or 128 plus the signal that ended it; 3 if the lock was not free in time, 7 if it was lost.

Examples:
  konsulctl lock jobs/backup -- /usr/local/bin/backup
  konsulctl lock jobs/report --try 0s -- make report      # skipped if it runs elsewhere
  konsulctl lock jobs/convert -n 3 -- ./convert           # on three hosts at a time
  konsulctl lock jobs/report --once-per 'Mon 02:00' -- report")]
pub(crate) struct LockArgs {
    /// The key that is locked
    #[arg(value_name = "KEY")]
    key: String,
    /// The lock is lost when it cannot be renewed for this time, 10s to 24h
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = parse_ttl)]
    ttl: Duration,
    /// Name of the session [default: the command or the unit]
    #[arg(long)]
    name: Option<String>,
    /// Give up if the lock is not free within this time [default: wait]
    #[arg(long = "try", value_name = "DURATION", value_parser = duration::parse)]
    acquire_timeout: Option<Duration>,
    /// Number of holders at a time, each with its own key below KEY; all have to use the same number
    #[arg(short = 'n', long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    limit: u32,
    /// For a unit with Type=notify: be ready without the lock, so that the boot does not wait, and keep waiting through outages
    #[arg(long, conflicts_with = "acquire_timeout")]
    standby: bool,
    /// Skip the command if any host has started it in the present period of this systemd timer, or of a calendar expression such as daily.
    /// That host repeats its exit code, and the others exit with 0. KEY records the last run; below jobs/, `konsulctl status` reports a failed one
    #[arg(long, value_name = "TIMER|CALENDAR", conflicts_with = "limit")]
    once_per: Option<String>,
    /// Have systemd start and stop this service, in place of a command. For konsul-lock@.service and konsul-once@.service
    #[arg(long, value_name = "SERVICE", requires = "holder", conflicts_with = "command")]
    unit: Option<String>,
    /// For their ExecStopPost=: only stop the service, if its holder was killed
    #[arg(long, requires = "unit", conflicts_with = "command")]
    fence: bool,
    /// The command, and its arguments
    #[arg(last = true, required_unless_present = "unit", value_name = "COMMAND")]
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
        self.name
            .as_ref()
            .or(self.unit.as_ref())
            .cloned()
            .unwrap_or_else(|| self.command[0].to_string_lossy().into_owned())
    }
}

/// The command or service that runs under the lock.
enum Work {
    /// A child process. This process may be the main process of its unit.
    Command(Unit),
    /// A service of its own.
    Unit(HolderUnit),
}

impl Work {
    /// Notifies systemd for as long as this process runs.
    async fn attend(&self, context: &Context) -> Infallible {
        match self {
            Work::Command(unit) => unit.serve_watchdog(context).await,
            Work::Unit(holder) => Box::pin(holder.attend()).await,
        }
    }

    fn has_failed_to_start(&self) -> bool {
        matches!(self, Work::Unit(holder) if holder.has_failed_to_start())
    }
}

/// The work with all that was learned about it at the start.
struct Job<'a> {
    args: &'a LockArgs,
    schedule: Option<Schedule>,
    work: Work,
}

pub(crate) async fn run(args: &LockArgs, context: &Context) -> anyhow::Result<Exit> {
    if args.key.is_empty() {
        return Err(usage_error("the key is empty"));
    }
    let schedule = args.once_per.as_deref().map(Schedule::parse).transpose()?;
    let mut stop = StopSignals::listen()?;
    let work = if let Some(unit) = &args.unit {
        let holder = HolderUnit::new(unit, args.standby, context.output)?;
        holder.fence().await;
        if args.fence {
            return Ok(Exit::Done);
        }
        holder.require_service().await?;
        Work::Unit(holder)
    } else {
        child::ignore_reloads_in_unit()?;
        Work::Command(Unit::new(args.standby, context))
    };
    // A holder tries the lock before it is ready.
    let status = unit_status::waiting_status(&args.key, "", work.has_failed_to_start());
    own_unit::report(&status, args.standby && args.unit.is_none())?;
    let job = Job { args, schedule, work };
    let ended = tokio::select! {
        ended = Box::pin(run_through_outages(&job, &mut stop, context)) => ended?,
        never = job.work.attend(context) => match never {},
    };
    // With these codes, systemd would count a stop as a failure.
    if !args.standby || !matches!(ended, Exit::Interrupted | Exit::ChildCode(TERMINATED_CODE)) {
        return Ok(ended);
    }
    if let Work::Unit(holder) = &job.work {
        holder.forget_failed_start();
    }
    Ok(Exit::Done)
}

async fn run_through_outages(job: &Job<'_>, stop: &mut StopSignals, context: &Context) -> anyhow::Result<Exit> {
    let args = job.args;
    loop {
        // The admin socket may have been missing at the start.
        let context = &Context::new(context.client.recreate(), context.output);
        match run_with_session(job, stop, context).await {
            Err(error) if args.waits_through_outages() && (is_transient(&error) || error.is::<SessionLost>()) => {
                context.output.warn(&format!("{error:#}; trying again"));
                if tokio::time::timeout(OUTAGE_RETRY_DELAY, stop.recv()).await.is_ok() {
                    return Ok(Exit::Interrupted);
                }
            }
            ended => return ended,
        }
    }
}

async fn run_with_session(job: &Job<'_>, stop: &mut StopSignals, context: &Context) -> anyhow::Result<Exit> {
    let name = job.args.name();
    let previous = match &job.work {
        Work::Command(_) => None,
        Work::Unit(holder) => holder.previous_session(),
    };
    let session = tokio::select! {
        session = Session::open(&name, job.args.ttl, previous, job.schedule.as_ref(), context) => session?,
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
        acquisition = session.acquire(&slots, args.acquire_timeout, job.work.has_failed_to_start()) => acquisition?,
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
    let ended = run_with_lock(job, session, &taken, stop, context).await;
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
    // Any client that may write the key has chosen these texts.
    let text = format!("skipped: {host} has started the command of this period at {started}{result}");
    context.output.note(&escape_single_line(text.as_bytes()));
    if is_own { exit_code.map_or(Exit::PartlyDone, Exit::ChildCode) } else { Exit::Done }
}

/// Runs the command or the unit while the session holds the lock.
async fn run_with_lock(
    job: &Job<'_>,
    session: &Session<'_>,
    taken: &AcquiredLock,
    stop: &mut StopSignals,
    context: &Context,
) -> anyhow::Result<Exit> {
    let key = &taken.key;
    let subject = job.args.unit.as_deref().unwrap_or("the command");
    let environment = [
        ("KONSUL_LOCK_INDEX", taken.fencing_token.to_string()),
        ("KONSUL_LOCK_KEY", key.clone()),
        ("KONSUL_LOCK_SESSION", session.id.clone()),
    ];
    let lost = async {
        let why = tokio::select! {
            why = session.keep_alive() => why,
            why = session.wait_until_lost(taken) => why,
        };
        context.output.note(&format!("the lock on {key} is lost: {why}; {subject} is stopped"));
        session.expiry().min(Instant::now())
    };
    let lost_error = |end: &str| ExitError::with_code(Exit::PartlyDone, format!("the lock on {key} was lost, {end}"));
    match &job.work {
        Work::Command(unit) => {
            unit.hand_over(key)?;
            match child::run(&job.args.command, environment, lost.map(drop)).await? {
                CommandOutcome::Exited(code) => Ok(Exit::ChildCode(code)),
                CommandOutcome::Stopped => Err(lost_error("and the command was stopped")),
                CommandOutcome::PartlyStopped => {
                    Err(lost_error("but processes of the command still run, because they belong to another user"))
                }
            }
        }
        Work::Unit(holder) => match Box::pin(holder.run(key, &environment, lost, stop)).await? {
            // The service's own unit shows its failure, and the holder has done its work.
            UnitOutcome::Exited(_) if job.args.standby => Ok(Exit::Done),
            UnitOutcome::Exited(code) => Ok(Exit::ChildCode(code)),
            UnitOutcome::Stopped => Ok(Exit::ChildCode(TERMINATED_CODE)),
            UnitOutcome::LockLost => Err(lost_error(&format!("and {subject} was stopped"))),
            UnitOutcome::Restarting => {
                session.leave_to_successor();
                Ok(Exit::Done)
            }
        },
    }
}
