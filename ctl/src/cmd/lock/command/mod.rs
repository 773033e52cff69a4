//! A plain command: waits for its lock, runs once, and passes on its exit code.

mod descendants;
mod guard;
mod guard_process;
mod protocol;

pub(super) use guard::run_guarded;
pub(crate) use guard_process::run_guard_if_requested;
pub(super) use protocol::CommandOutcome;

use super::{
    LockArgs,
    lease::Lease,
    session::Session,
    waiting::{Acquisition, Plan, Waiter, lost_error, release_or_give_up},
};
use crate::{
    client::server::host_name,
    context::Context,
    exit::{Exit, ExitError},
    host::interrupt::StopSignals,
};
use anyhow::anyhow;
use konsul_api::kv::{JobRun, KvEntry};
use std::time::Duration;

/// The lease of a command without `--ttl`.
pub(super) const LEASE: Lease = Lease { trust: Duration::from_secs(15), stop_time: protocol::GRACE_PERIOD };

pub(super) async fn run(args: &LockArgs, context: &Context) -> anyhow::Result<Exit> {
    let mut stop = StopSignals::listen()?;
    let lease = Lease { trust: args.ttl.unwrap_or(LEASE.trust), ..LEASE };
    let session = tokio::select! {
        session = Session::open(session_name(args), lease, context) => session?,
        () = stop.recv() => return Ok(Exit::Interrupted),
    };
    let ended = Box::pin(run_in_session(args, &session, &mut stop, context)).await;
    session.end().await;
    ended
}

pub(super) fn session_name(args: &LockArgs) -> String {
    args.name.clone().unwrap_or_else(|| args.command[0].to_string_lossy().into_owned())
}

async fn run_in_session(
    args: &LockArgs,
    session: &Session<'_>,
    stop: &mut StopSignals,
    context: &Context,
) -> anyhow::Result<Exit> {
    let held = match Waiter::new(args, session, context).acquire(|_, entry| Ok(plan(entry)), stop).await? {
        Acquisition::Locked(held) => held,
        Acquisition::Exit(exit) => return Ok(exit),
    };
    let outcome = Box::pin(run_guarded(&args.command, session, &held, context)).await;
    if outcome.allows_release() {
        release_or_give_up(session.release(&held, &held.value), context).await;
    }
    outcome.into_exit(&held.key)
}

/// The key describes its holder. The record of a job stays instead, so that a run by hand does not let the timer repeat the job.
fn plan(entry: Option<&KvEntry>) -> Plan {
    let value = match entry {
        Some(entry) if serde_json::from_slice::<JobRun>(&entry.value).is_ok() => entry.value.clone(),
        Some(_) | None => format!("{}, process {}", host_name(), std::process::id()).into_bytes(),
    };
    Plan::Lock { value, exclusive_until: None }
}

impl CommandOutcome {
    /// Returns whether the command is known to have ended. A release frees the key at once, also after the lock was lost.
    pub(super) fn allows_release(&self) -> bool {
        *self != CommandOutcome::PartlyStopped
    }

    pub(super) fn into_exit(self, key: &str) -> anyhow::Result<Exit> {
        match self {
            CommandOutcome::Exited(code) => Ok(Exit::ChildCode(code)),
            CommandOutcome::NotStarted(why) => Err(anyhow!(why)),
            CommandOutcome::Stopped => Err(lost_error(key, "the command")),
            CommandOutcome::Unguarded => Err(ExitError::with_code(
                Exit::PartlyDone,
                format!("the process {} has ended, so the command was killed", protocol::GUARD_NAME),
            )),
            CommandOutcome::PartlyStopped => Err(ExitError::with_code(
                Exit::PartlyDone,
                format!(
                    "the lock on {key} was lost, but processes of the command still run, because they belong to another user"
                ),
            )),
        }
    }
}
