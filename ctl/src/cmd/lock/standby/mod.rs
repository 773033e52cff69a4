//! A service that runs on one host at a time, while the other hosts of its pair stand by.
//!
//! `policy` decides. `waiting` and `running` give it the facts and carry out its decisions, without and with the lock.

mod keys;
mod pair;
mod policy;
mod record;
mod running;
#[cfg(test)]
mod simulation;
mod status;
mod waiting;

use super::{
    LockArgs,
    holder::{HolderUnit, LEASE, PendingStart},
    lease::{LOCK_DELAY_MAX, Lease, Uptime},
    session::{InheritedLock, Session},
    systemctl::POLL_INTERVAL,
    waiting::{SessionLost, release_or_give_up},
};
use crate::{context::Context, exit::Exit, format::duration::now_ms, host::interrupt::StopSignals};
use anyhow::{Context as _, ensure};
use keys::Keys;
use running::{Ending, Runner};
use sd_notify::NotifyState;
use status::{Readiness, Status};
use std::time::Duration;
use tokio::{
    sync::Mutex,
    time::{sleep, timeout},
};
use waiting::{Memory, Progress, Taken, Waiter, readiness_by_record};

/// How long the start of a holder waits for the lock. If it gets the lock by then, `systemctl start` reports how the service has started.
const FIRST_ATTEMPT_TIME: Duration = Duration::from_secs(2);

struct Standby<'a> {
    args: &'a LockArgs,
    holder: HolderUnit,
    status: Status,
    /// Locked by the task that starts or stops the service.
    control: Mutex<()>,
}

/// Runs until it is asked to end, or the service has ended. It outlasts every error, so that it can report why its host is not ready.
pub(super) async fn run(args: &LockArgs, context: &Context) -> anyhow::Result<Exit> {
    let unit = args.unit.as_deref().context("a standby needs --unit")?;
    let mut stop = StopSignals::listen()?;
    let holder = HolderUnit::open(unit, PendingStart::Keep, context.output).await?;
    let keys = Keys::read(&holder.service().name, context.output)?;
    let standby = Standby { args, holder, status: Status::new(context.output), control: Mutex::new(()) };
    standby.status.show(&Readiness::Ready, &[], "");
    let attend = async { tokio::join!(standby.holder.serve_watchdog(), standby.stand_by()).0 };
    tokio::select! {
        () = Box::pin(standby.run_through_outages(keys, &mut stop, context)) => Ok(Exit::Done),
        never = Box::pin(attend) => never,
    }
}

impl Standby<'_> {
    /// Completes the start of a holder that has not got the lock at once. A service that ran before it had its drop-in is stopped.
    async fn stand_by(&self) {
        sleep(FIRST_ATTEMPT_TIME).await;
        let is_running_under_lock = self.control.try_lock().is_err();
        if is_running_under_lock {
            return;
        }
        let service = self.holder.service();
        if let Err(error) = sd_notify::notify(&[NotifyState::Ready]) {
            service.output.warn(&format!("notify systemd: {error}"));
        }
        // The start that has brought up this holder has to end first, or the stop would cancel it.
        let mut state = service.state().await;
        while state.has_job() {
            sleep(POLL_INTERVAL).await;
            state = service.state().await;
        }
        if (state.is_running() || state.has_processes())
            && let Ok(_control) = self.control.try_lock()
        {
            service.output.note(&format!("{} runs without the lock, and is stopped", service.name));
            self.holder.stop_by(Uptime::now() + LEASE.stop_time).await;
        }
    }

    async fn run_through_outages(&self, mut keys: Keys, stop: &mut StopSignals, context: &Context) {
        let mut memory = Memory::default();
        loop {
            // The admin socket may have been missing at the start.
            let context = &Context::new(context.client.recreate(), context.output);
            let error = match Box::pin(self.run_in_session(&mut keys, &mut memory, stop, context)).await {
                Ok(Ending::Yielded) => continue,
                Ok(Ending::Exited | Ending::Stopped | Ending::Restarting) => return,
                Err(error) => error,
            };
            if error.is::<SessionLost>() {
                context.output.warn(&format!("{error:#}; trying again"));
            } else {
                let cause = format!("{} cannot get its lock: {error:#}", self.holder.name());
                self.status.show(&Readiness::Unable(cause), keys.all(), "");
            }
            if timeout(waiting::POLL_INTERVAL, stop.recv()).await.is_ok() {
                return;
            }
        }
    }

    /// Opens a session, waits for the lock, and runs the service once. It then ends the session, unless the next holder continues it.
    async fn run_in_session(
        &self,
        keys: &mut Keys,
        memory: &mut Memory,
        stop: &mut StopSignals,
        context: &Context,
    ) -> anyhow::Result<Ending> {
        let lease = Lease { trust: self.args.ttl.unwrap_or(LEASE.trust), ..LEASE };
        let name = self.args.name.as_ref().unwrap_or_else(|| &self.holder.service().name).clone();
        let inherited =
            self.holder.inherited_session().map(|session| InheritedLock { keys: keys.all().to_vec(), session });
        let session = tokio::select! {
            session = Session::open_or_continue(name, lease, inherited, context) => session?,
            () = stop.recv() => return Ok(Ending::Stopped),
        };
        let acquire = async {
            let is_covered = session.has_lease_rule() || lease.stops_within() <= LOCK_DELAY_MAX;
            ensure!(is_covered, "this --ttl needs cluster version 8; run `konsulctl upgrade finalize`");
            let Standby { holder, status, .. } = self;
            Waiter { holder, status, keys, memory, session: &session, context, progress: Progress::default() }
                .acquire()
                .await
        };
        let taken = tokio::select! {
            why = session.keep_alive() => Err(SessionLost(why).into()),
            taken = Box::pin(acquire) => taken.map(Some),
            () = stop.recv() => Ok(None),
        };
        let ended = match taken {
            Ok(Some(taken)) => Box::pin(self.run_with_lock(&taken, &session, keys, stop, context)).await,
            Ok(None) => Ok(Ending::Stopped),
            Err(error) => Err(error),
        };
        if !matches!(ended, Ok(Ending::Restarting)) {
            session.end().await;
        }
        ended
    }

    /// Runs the service, and releases the lock, unless the next holder continues the session.
    async fn run_with_lock(
        &self,
        taken: &Taken,
        session: &Session<'_>,
        keys: &mut Keys,
        stop: &mut StopSignals,
        context: &Context,
    ) -> anyhow::Result<Ending> {
        let Taken { held, host, start_delay, .. } = taken;
        if !start_delay.is_zero() {
            context.output.note(&format!("the key was deleted, so its last holder gets {start_delay:?} to stop"));
            // These returns do not release the lock, so that the next holder waits too.
            tokio::select! {
                () = sleep(*start_delay) => {}
                loss = session.hold(held, drop) => return Err(SessionLost(loss.why).into()),
                () = stop.recv() => return Ok(Ending::Stopped),
            }
        }
        self.status.end_waiting();
        let runner = Runner::new(&self.holder, taken, self.args.grace(), context);
        let ending = {
            let _control = self.control.lock().await;
            runner.run(session, keys, stop).await
        };
        if ending == Ending::Restarting {
            return Ok(ending);
        }
        let record = runner.into_record(now_ms());
        self.status.show(&readiness_by_record(&record, host), keys.all(), "");
        let value = record.to_value();
        let mut release = Box::pin(session.release(held, &value));
        // The release waits through an outage, which then costs only its own length.
        if ending != Ending::Stopped {
            tokio::select! {
                () = &mut release => return Ok(ending),
                () = stop.recv() => {}
            }
        }
        release_or_give_up(release, context).await;
        Ok(Ending::Stopped)
    }
}
