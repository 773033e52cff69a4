//! A host of a pair while it has the lock: starts the service, watches it, and stops it.

use super::{
    keys::Keys,
    pair::Pair,
    policy::{Decision, Facts, Health, Limits, Lock, Run, UnitPhase, decide},
    record::Record,
    waiting::{POLL_INTERVAL, Taken, are_former_keys_unused},
};
use crate::{
    cmd::lock::{
        holder::{HolderUnit, LEASE, report_lock},
        lease::Uptime,
        session::Session,
        systemctl::{ServiceState, StartMode},
        waiting::{environment, hold_until_lost},
    },
    context::Context,
    host::interrupt::StopSignals,
};
use std::{cell::Cell, time::Duration};
use tokio::time::{Instant, sleep};

/// The way in which the time with the lock has ended. None of the service's processes is left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    /// The holder has stopped the service, and waits for the lock again.
    Yielded,
    /// The service has ended by itself. Its `Restart=` may be about to restart the holder too, so the next holder waits for the lock.
    Exited,
    /// The holder was asked to end.
    Stopped,
    /// systemd restarts the service and its holder. The next holder continues the session, so that the service stays on this host.
    Restarting,
}

pub(super) struct Runner<'r> {
    holder: &'r HolderUnit,
    taken: &'r Taken,
    grace: Duration,
    context: &'r Context,
    locked_at: Instant,
    run: Cell<Run>,
    unit: Cell<UnitPhase>,
    /// Why the service has failed, if it has.
    failure: Cell<Option<String>>,
}

impl<'r> Runner<'r> {
    pub(super) fn new(holder: &'r HolderUnit, taken: &'r Taken, grace: Duration, context: &'r Context) -> Runner<'r> {
        Runner {
            holder,
            taken,
            grace,
            context,
            locked_at: Instant::now(),
            run: Cell::default(),
            unit: Cell::new(UnitPhase::Queued),
            failure: Cell::default(),
        }
    }

    /// Returns the value for the release.
    pub(super) fn into_record(self, now_ms: u64) -> Record {
        let Taken { found, host, .. } = self.taken;
        found.released_by(host, self.run.get().has_worked(), self.failure.take(), now_ms)
    }

    /// Runs the service to its end.
    pub(super) async fn run(&self, session: &Session<'_>, keys: &mut Keys, stop: &mut StopSignals) -> Ending {
        let Runner { holder, taken, context, .. } = *self;
        let name = &holder.service().name;
        let lost = hold_until_lost(session, &taken.held, name, |deadline| holder.set_deadline(deadline), context);
        let work = Box::pin(self.run_with_lock(session, keys, stop));
        let ending = holder.unless_lost(lost, work).await.unwrap_or(Ending::Yielded);
        if ending != Ending::Restarting {
            holder.forget_lock();
        }
        ending
    }

    /// Starts the service, and waits for its end, a signal or a decision. Then stops it, unless systemd is restarting it.
    async fn run_with_lock(&self, session: &Session<'_>, keys: &mut Keys, stop: &mut StopSignals) -> Ending {
        // `None`: the service may take as long to stop as its unit allows.
        let mut kill_at = None;
        let ending = tokio::select! {
            ended = self.start_and_wait(session) => {
                // systemd stops the service first, so its end may be seen before the signal of an operator's stop.
                if self.holder.is_being_stopped().await {
                    self.ending_of_signal().await
                } else {
                    self.fail(ended.unwrap_or_else(|error| format!("{error:#}")));
                    Ending::Exited
                }
            }
            () = stop.recv() => self.ending_of_signal().await,
            health = Box::pin(self.wait_for_decision(session, keys)) => {
                // A hung service would keep the next host waiting for its whole `TimeoutStopSec=`.
                if health != Health::Maintenance {
                    kill_at = Some(Uptime::now() + LEASE.stop_time);
                }
                Ending::Yielded
            }
        };
        if ending == Ending::Restarting {
            self.holder.leave_to_next_holder().await;
        } else {
            self.holder.stop(kill_at).await;
        }
        ending
    }

    fn fail(&self, cause: String) {
        self.context.output.note(&cause);
        self.failure.set(Some(cause));
    }

    /// Asks the policy again and again. Returns the health for which it has decided to release the lock.
    async fn wait_for_decision(&self, session: &Session<'_>, keys: &mut Keys) -> Health {
        let service = self.holder.service();
        let limits = Limits { grace: self.grace, start_timeout: service.state().await.start_timeout() };
        loop {
            sleep(POLL_INTERVAL).await;
            // The admin socket may have been missing at the start.
            let context = &Context::new(self.context.client.recreate(), self.context.output);
            let pair = Pair::read(self.holder.name(), &context.client).await.unwrap_or_default();
            let unit = self.unit.get();
            let health = pair.health();
            let mut run = self.run.get();
            run.observe(self.locked_at.elapsed(), unit, health);
            self.run.set(run);
            let lock = Lock::Held { run, unit, limits };
            let cause = || match pair.describe_failure() {
                Some(cause) if unit != UnitPhase::Queued || health == Health::Maintenance => cause,
                Some(_) | None => format!("{} has waited too long for another unit", service.name),
            };
            match decide(&Facts {
                host: &self.taken.host,
                record: &self.taken.found,
                health,
                successor: pair.successor(),
                lock,
            }) {
                Decision::Fail => self.fail(cause()),
                Decision::Move => context.output.note(&format!("{}; another host takes over", cause())),
                Decision::Stay | Decision::Take => {
                    // After an error, the next round tries again.
                    drop(self.release_former_keys(keys, &pair, session, context).await);
                    continue;
                }
            }
            return health;
        }
    }

    /// Gives up the former keys if no host needs them. The file of the keys changes last, because operators then revoke the permission.
    async fn release_former_keys(
        &self,
        keys: &mut Keys,
        pair: &Pair,
        session: &Session<'_>,
        context: &Context,
    ) -> anyhow::Result<()> {
        if are_former_keys_unused(keys, pair, session, context).await? {
            self.taken.held.former_keys.borrow_mut().clear();
            report_lock(&self.taken.held, false)?;
            session.release_unused(keys.former()).await?;
            keys.forget_former();
        }
        Ok(())
    }

    /// Starts the service, waits until it has ended, and describes that end.
    async fn start_and_wait(&self, session: &Session<'_>) -> anyhow::Result<String> {
        let held = &self.taken.held;
        let service = self.holder.service();
        // The service waits until its holder is ready. Its start is requested before that, because an earlier request has skipped its socket.
        let has_started = self.holder.start(held, &environment(session, held), StartMode::RequestOnly).await?;
        let mut had_processes = false;
        loop {
            let state = service.state().await;
            if state.has_ended() {
                return Ok(format!("{} has ended with code {}", service.name, state.exit_code(has_started)));
            }
            // A daemon may end before anything has seen it.
            had_processes |= state.is_forking();
            if self.has_lost_processes(&state, &mut had_processes).await {
                return Ok(format!("all processes of {} have ended", service.name));
            }
            self.unit.set(match (state.is_active(), state.is_running()) {
                (true, _) => UnitPhase::Active,
                (false, true) => UnitPhase::Changing,
                (false, false) => UnitPhase::Queued,
            });
            state.wait_for_change().await;
        }
    }

    /// Returns whether an active service has had processes, and has none now. One that never had any may only have added an address.
    /// `had_processes` is the caller's memory between calls, which this sets when it finds processes.
    async fn has_lost_processes(&self, state: &ServiceState, had_processes: &mut bool) -> bool {
        if !state.is_active() {
            return false;
        }
        // systemd reports the end of the processes that it supervises.
        let counts_as_running = !state.is_unsupervised() || state.has_processes();
        let is_unchanged = counts_as_running == *had_processes;
        if is_unchanged {
            return false;
        }
        // Processes seem to have appeared or gone. A second look rules out a reload, whose processes come and go.
        let again = self.holder.service().state().await;
        if again.has_processes() {
            *had_processes |= again.is_active();
            return false;
        }
        *had_processes && again.is_unsupervised()
    }

    /// Decides what SIGTERM means. systemd stops the service before its holder, so in a restart the service waits for its start by now.
    /// The `Restart=` of a crashed service also sends it, and then another host gets its turn.
    async fn ending_of_signal(&self) -> Ending {
        let service = self.holder.service();
        let state = service.state().await;
        if state.has_crashed() {
            self.fail(format!("{} has ended with code {}", service.name, state.exit_code(true)));
            return Ending::Stopped;
        }
        if !state.is_running() && state.has_job() { Ending::Restarting } else { Ending::Stopped }
    }
}
