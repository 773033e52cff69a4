//! `konsulctl lock`: runs a command, or has systemd run a service, while it holds a lock.
//!
//! The lock belongs to a session with a TTL. `lease` has the times by which the work has ended before another client can begin its own.
//! Each kind of work has its module: `command`, `job` and `standby`.

mod command;
mod holder;
mod job;
mod lease;
mod period;
mod session;
mod standby;
mod systemctl;
mod waiting;

pub(crate) use command::run_guard_if_requested;

use crate::{
    context::Context,
    exit::{Exit, usage_error},
    format::duration,
};
use holder::HolderUnit;
use lease::TTL_MIN;
use std::{ffi::OsString, time::Duration};

const TTL_MAX: Duration = Duration::from_secs(24 * 3600);
const GRACE_PERIOD_DEFAULT: Duration = Duration::from_secs(30);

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

If the lock is lost, or konsulctl is killed or frozen, all processes of the command get SIGTERM, and after 8 seconds \
SIGKILL. Signals are forwarded to the command. The lock is kept until its background jobs have ended too, but not for a \
daemon that has detached with setsid.

For a systemd service, leave its ExecStart= as it is, and use `konsulctl unit standby` or `konsulctl unit once`. They \
add a holder unit, which runs this command with --unit. After a lost lock, the service has 12 seconds to stop.

konsul-failover@UNIT.service runs the service on one host at a time. It locks konsul/locks/SERVICE, where SERVICE is the \
service that has a check of that holder unit. If the service ends or stays critical, it is started again, on another host \
if one is waiting. Maintenance moves it too. /etc/konsul/failover-UNIT.conf may set GRACE [30s]. \
konsul-once@UNIT.service runs the service of a timer once in each period, with a key below jobs/. Both use the token \
in /etc/konsul/UNIT.token if there is one, and otherwise the applications that the host was granted.

Exit code: that of the command, or 128 plus the signal that ended it; 3 if the lock was not free in time, 7 if it was lost.

Examples:
  konsulctl lock jobs/backup -- /usr/local/bin/backup
  konsulctl lock jobs/report --try 0s -- make report      # skipped if it runs elsewhere
  konsulctl lock jobs/convert -n 3 -- ./convert           # on three hosts at a time
  konsulctl lock jobs/report --once-per 'Mon 02:00' -- report")]
pub(crate) struct LockArgs {
    /// The key that is locked
    #[arg(value_name = "KEY", required_unless_present_any = ["standby", "fence"])]
    key: Option<String>,
    /// The lock is lost when it cannot be renewed for this time, 10s to 24h [default: 15s, and 11s with --unit]
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    ttl: Option<Duration>,
    /// Name of the session [default: the command or the unit]
    #[arg(long)]
    name: Option<String>,
    /// Give up if the lock is not free within this time [default: wait]
    #[arg(long = "try", value_name = "DURATION", value_parser = duration::parse)]
    acquire_timeout: Option<Duration>,
    /// Number of holders at a time, each with its own key below KEY; all have to use the same number
    #[arg(short = 'n', long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    limit: u32,
    /// With --unit: run the service on one host at a time, under the key that its name in the catalog gives
    #[arg(long, conflicts_with_all = ["acquire_timeout", "limit"])]
    standby: bool,
    /// Skip the command if any host has started it in the present period of this systemd timer, or of a calendar expression such as daily.
    /// That host repeats its exit code, and the others exit with 0. KEY records the last run; below jobs/, `konsulctl status` reports a failed one.
    /// A host in maintenance skips it
    #[arg(long, value_name = "TIMER|CALENDAR", conflicts_with = "limit")]
    once_per: Option<String>,
    /// Have systemd start and stop this service, in place of a command. For the holder units
    #[arg(long, value_name = "SERVICE", requires = "holder", conflicts_with = "command")]
    unit: Option<String>,
    /// With --standby: start the service again, here or elsewhere, if its instance has been critical for this time [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, requires = "unit")]
    #[arg(conflicts_with_all = ["once_per", "fence", "command"])]
    failover_after: Option<Duration>,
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
    /// Returns whether `--fence` asks only for the emergency stop of a service. That sends no request, and must not fail
    /// for lack of a token.
    pub(crate) fn is_fence(&self) -> bool {
        self.fence
    }

    fn key(&self) -> &str {
        self.key.as_deref().unwrap_or_default()
    }

    fn grace(&self) -> Duration {
        self.failover_after.unwrap_or(GRACE_PERIOD_DEFAULT)
    }
}

/// Runs the kind of work that the options choose.
pub(crate) async fn run(args: &LockArgs, context: &Context) -> anyhow::Result<Exit> {
    match args {
        LockArgs { fence: true, unit: Some(unit), .. } => {
            HolderUnit::fence(unit, context.output).await.map(|()| Exit::Done)
        }
        LockArgs { standby: true, unit: None, .. } => {
            Err(usage_error("--standby takes no command; `konsulctl unit standby` makes a pair of a unit"))
        }
        LockArgs { standby: true, key: Some(_), .. } => {
            Err(usage_error("--standby takes no key, because the service names it"))
        }
        LockArgs { standby: true, .. } => Box::pin(standby::run(args, context)).await,
        _ if args.key().is_empty() => Err(usage_error("the key is empty")),
        LockArgs { once_per: Some(_), .. } => Box::pin(job::run(args, context)).await,
        LockArgs { once_per: None, .. } => Box::pin(command::run(args, context)).await,
    }
}
