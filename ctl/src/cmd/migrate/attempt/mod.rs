//! Conducts an attempt to switch or to go back. One server does that, and the others end the attempt if it falls silent.

mod back;
mod conductor;
mod keys;
mod switch;
mod token;

pub(super) use keys::reserve_indexes;
pub(super) use switch::servers;
pub(super) use token::offer as offer_token;

use super::{
    host::{Installation, Target},
    record::{self, Record, State, Step},
};
use crate::{client::Client, cmd::acl::import::Mirror, context::Context};
use anyhow::anyhow;
use conductor::{Conductor, update};
use std::{convert::Infallible, time::Duration};
use tokio::time::{Instant, sleep};

/// The coordinator rewrites the state this often, and counts as lost if it has not for `SILENCE`.
const HEARTBEAT: Duration = Duration::from_secs(2);
const SILENCE: Duration = Duration::from_secs(15);
const IDLE: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_millis(250);

/// Runs on each server.
pub(super) async fn watch(host: &Installation, context: &Context) -> Infallible {
    let konsul = &context.client;
    let (mut seen, mut since, mut wait) = (0, Instant::now(), HEARTBEAT);
    let mut access = Mirror::default();
    loop {
        let Some(mut record) = Record::after(seen, wait, konsul).await.ok().filter(|it| it.index > 0) else {
            sleep(RETRY).await;
            wait = RETRY;
            continue;
        };
        if record.index != seen {
            (seen, since, access) = (record.index, Instant::now(), Mirror::default());
        }
        let state = &mut record.state;
        wait = if state.step.is_of_attempt() { HEARTBEAT } else { IDLE };
        if state.step.is_of_attempt() && state.coordinator == host.name {
            if let Err(error) = Box::pin(conduct(state, host, context)).await {
                context.output.warn(&format!("the attempt has failed: {error:#}"));
                // If this fails too, the next round ends the attempt.
                update(state.attempt, konsul, |state| fail(state, format!("{error:#}"))).await.ok();
            }
        } else if state.step.is_of_attempt() && since.elapsed() > SILENCE {
            fail(state, format!("{}, which conducted it, has not responded for {SILENCE:?}", state.coordinator));
            record.write(konsul).await.ok();
        } else if state.step == Step::Prepared && state.coordinator == host.name && state.accessor.is_some() {
            tokio::select! {
                // Consul may be restarting. The next round repeats this.
                _failed = Box::pin(follow_access(&mut access, state, host, context)) => {}
                // The copy must not outlast this step.
                _changed = Record::after(seen, IDLE, konsul) => wait = RETRY,
            }
        }
    }
}

/// Konsul keeps the keys of an attempt. So a token that is deleted in Consul afterwards must not go on reading them through an agent's key.
async fn follow_access(
    mirror: &mut Mirror,
    state: &State,
    host: &Installation,
    context: &Context,
) -> anyhow::Result<()> {
    let consul = host.consul(Target::Owner, state.token(&context.client).await?);
    let reports = record::prepared(&context.client).await?;
    // Hosts name these tokens themselves, so they count only after an attempt has shown the operator where they differ.
    let dns_tokens =
        reports.into_iter().filter(|_| state.attempt > 0).map(|(name, report)| (name, report.dns_token)).collect();
    mirror.copy_to_konsul(&consul, context, &dns_tokens).await.map(drop)
}

fn fail(state: &mut State, why: String) {
    (state.step, state.failure) = (state.step.origin(), Some(why));
}

async fn conduct(state: &State, host: &Installation, context: &Context) -> anyhow::Result<()> {
    let work = async {
        match state.step {
            Step::Copying => Box::pin(switch::run(Conductor::new(state, host, context).await?)).await,
            Step::StartingConsul => Box::pin(back::run(Conductor::new(state, host, context).await?)).await,
            _later => Err(anyhow!("konsul-migrate.service on {} was interrupted", host.name)),
        }
    };
    tokio::select! {
        done = work => done,
        () = heartbeats(state.attempt, &context.client) => Ok(()),
    }
}

/// Returns when the attempt is over.
async fn heartbeats(attempt: u64, konsul: &Client) {
    loop {
        sleep(HEARTBEAT).await;
        if let Ok(false) = update(attempt, konsul, |_| {}).await {
            return;
        }
    }
}
