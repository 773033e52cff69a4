//! The steps that a command and a job share: they wait for one of their keys, keep it, and release it.

use super::{
    LockArgs,
    lease::Uptime,
    session::{
        CLEANUP_TIMEOUT, CONSUL_LOCK_FLAGS, Expected, HeldLock, LockLoss, LockResponse, RETRY_DELAY, Session,
        may_elect_leader_soon,
    },
};
use crate::{
    client::{is_transient, path::Path},
    context::Context,
    exit::{Exit, ExitError, precondition_error},
    feed,
    host::interrupt::StopSignals,
};
use anyhow::bail;
use konsul_api::{kv::KvEntry, text::escape_single_line};
use std::{cell::RefCell, time::Duration};
use tokio::time::{Instant, sleep, timeout};

/// Timeout of one blocking query.
const BLOCKING_WAIT: Duration = Duration::from_secs(60);
/// Interval between attempts while no change of the key will come, as at the end of a block.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The session has ended before it got the lock.
#[derive(Debug, thiserror::Error)]
#[error("while waiting for the lock: {0}")]
pub(super) struct SessionLost(pub(super) String);

/// What to do with a key, given its entry.
pub(super) enum Plan {
    /// Lock it with this value. A job, which has `exclusive_until`, does so only if the entry has not changed.
    Lock { value: Vec<u8>, exclusive_until: Option<Uptime> },
    /// Wait until its holder has ended.
    Wait,
    /// End without the lock.
    Exit(Exit),
}

/// The end of the wait for a lock.
pub(super) enum Acquisition {
    Locked(HeldLock),
    Exit(Exit),
}

enum Attempt {
    Decided(Acquisition),
    HeldByOther,
    /// No session holds the key, but its former holder may still be working.
    Blocked,
}

/// A session that waits for a lock.
pub(super) struct Waiter<'c> {
    args: &'c LockArgs,
    /// The keys of which one is to be locked.
    slots: Vec<String>,
    session: &'c Session<'c>,
    context: &'c Context,
}

impl<'c> Waiter<'c> {
    pub(super) fn new(args: &'c LockArgs, session: &'c Session<'c>, context: &'c Context) -> Waiter<'c> {
        let slots = match args.limit {
            1 => vec![args.key().to_owned()],
            limit => (1..=limit).map(|n| format!("{}/{n}", args.key().trim_end_matches('/'))).collect(),
        };
        Waiter { args, slots, session, context }
    }

    /// Locks one of the keys as `plan` says, and renews the session meanwhile. Fails if none became free within `--try`.
    pub(super) async fn acquire(
        &self,
        plan: impl Fn(&str, Option<&KvEntry>) -> anyhow::Result<Plan>,
        stop: &mut StopSignals,
    ) -> anyhow::Result<Acquisition> {
        let acquisition = tokio::select! {
            why = self.session.keep_alive() => return Err(SessionLost(why).into()),
            acquisition = Box::pin(self.try_until_timeout(&plan)) => acquisition?,
            () = stop.recv() => return Ok(Acquisition::Exit(Exit::Interrupted)),
        };
        let Some(acquisition) = acquisition else {
            let holder = describe_holder(&self.slots[0], self.context).await;
            return Err(precondition_error(format!("{} is locked{holder}; the command was not run", self.args.key())));
        };
        Ok(acquisition)
    }

    /// Each round tries all keys. While other sessions hold them, it then waits for a change of the keys, and in other cases for a delay.
    async fn try_until_timeout(
        &self,
        plan: &impl Fn(&str, Option<&KvEntry>) -> anyhow::Result<Plan>,
    ) -> anyhow::Result<Option<Acquisition>> {
        let begun = Instant::now();
        let mut has_waited = false;
        loop {
            // The index is read first, so that any later change wakes the query below.
            let attempt =
                async { anyhow::Ok((self.wait_for_index(0, Duration::ZERO).await?, self.try_any(plan).await?)) };
            // `Some`: only a change of the keys after this index can free the lock.
            let seen_index = match attempt.await {
                Ok((_, Attempt::Decided(acquisition))) => return Ok(Some(acquisition)),
                Ok((index, Attempt::HeldByOther)) => Some(index),
                Ok((_, Attempt::Blocked)) => None,
                Err(error) if has_waited && is_transient(&error) => None,
                // It is not known yet whether the lock is free.
                Err(error) if may_elect_leader_soon(&error, begun) => {
                    sleep(RETRY_DELAY).await;
                    continue;
                }
                Err(error) => return Err(error),
            };
            let time_left =
                self.args.acquire_timeout.map_or(BLOCKING_WAIT, |time| time.saturating_sub(begun.elapsed()));
            if time_left.is_zero() {
                return Ok(None);
            }
            if !has_waited {
                self.context.output.print_wait_notice(&format!("waiting for the lock on {}", self.slots[0]));
                has_waited = true;
            }
            match seen_index {
                // After an error of this query, the next attempt finds out what is wrong.
                Some(index) => drop(self.wait_for_index(index, BLOCKING_WAIT.min(time_left)).await),
                None => sleep(POLL_INTERVAL.min(time_left)).await,
            }
            if seen_index.is_some() && self.is_deleted_without_block().await {
                let delay = 2 * self.session.lease().session_ttl();
                if self.args.acquire_timeout.is_some_and(|time| begun.elapsed() + delay > time) {
                    return Ok(None);
                }
                self.context.output.note(&format!("the key was deleted, so its holder gets {delay:?} to stop"));
                sleep(delay).await;
            }
        }
    }

    /// Returns whether a key that was just held is gone, in a cluster before version 8, where a deletion blocks nothing.
    async fn is_deleted_without_block(&self) -> bool {
        if self.session.has_lease_rule() {
            return false;
        }
        for slot in &self.slots {
            if matches!(self.read(slot).await, Ok(None)) {
                return true;
            }
        }
        false
    }

    /// Returns the index of the keys as soon as it has passed `after`, but no later than after `wait`.
    async fn wait_for_index(&self, after: u64, wait: Duration) -> anyhow::Result<u64> {
        let path = match self.slots.as_slice() {
            [key] => Path::kv(key),
            [first, ..] => Path::kv(first.trim_end_matches('1')).with_flag("keys", true),
            [] => bail!("there is nothing to lock"),
        };
        let (_body, index) = feed::blocking_query(&path, after, wait, false, self.context).await?;
        Ok(index)
    }

    /// Tries the slots in turn, until one decides. Otherwise the result is `Blocked` if any slot is blocked.
    async fn try_any(&self, plan: &impl Fn(&str, Option<&KvEntry>) -> anyhow::Result<Plan>) -> anyhow::Result<Attempt> {
        let mut tried = Attempt::HeldByOther;
        // Clients start with different slots, to avoid conflicts on the first one.
        let first = usize::try_from(std::process::id()).unwrap_or(0) % self.slots.len();
        for slot in self.slots[first..].iter().chain(&self.slots[..first]) {
            match Box::pin(self.try_key(slot, plan)).await? {
                decided @ Attempt::Decided(_) => return Ok(decided),
                Attempt::Blocked => tried = Attempt::Blocked,
                Attempt::HeldByOther => {}
            }
        }
        Ok(tried)
    }

    /// Reads the key, and follows the plan for its entry. Starts again if the entry has changed in between.
    async fn try_key(
        &self,
        key: &str,
        plan: &impl Fn(&str, Option<&KvEntry>) -> anyhow::Result<Plan>,
    ) -> anyhow::Result<Attempt> {
        loop {
            let entry = self.read(key).await?;
            let (value, exclusive_until) = match plan(key, entry.as_ref())? {
                Plan::Lock { value, exclusive_until } => (value, exclusive_until),
                Plan::Wait => return Ok(Attempt::HeldByOther),
                Plan::Exit(exit) => return Ok(Attempt::Decided(Acquisition::Exit(exit))),
            };
            // Another host may run the job between the read and this attempt.
            let depends_on_entry = exclusive_until.is_some();
            let expected = if depends_on_entry { Expected::Unchanged(entry.as_ref()) } else { Expected::Any };
            match self.session.lock(key, &value, expected).await? {
                LockResponse::Locked { fencing_token } => {
                    let held = HeldLock {
                        key: key.to_owned(),
                        former_keys: RefCell::default(),
                        fencing_token,
                        value,
                        exclusive_until,
                    };
                    return Ok(Attempt::Decided(Acquisition::Locked(held)));
                }
                LockResponse::HeldByOther => return Ok(Attempt::HeldByOther),
                LockResponse::InLockDelay => return Ok(Attempt::Blocked),
                LockResponse::Refused(_) if depends_on_entry && self.read(key).await? != entry => {}
                LockResponse::Refused(why) => bail!("lock {key}: {why}"),
            }
        }
    }

    /// Reads a key, and fails if it holds data. A lock overwrites the value with its holder, so a key that was never locked must be empty.
    async fn read(&self, key: &str) -> anyhow::Result<Option<KvEntry>> {
        let entry = self.context.client.list::<KvEntry>(Path::kv(key)).await?.pop();
        if let Some(entry) = &entry
            && entry.lock_index == 0
            && entry.flags != CONSUL_LOCK_FLAGS
            && !entry.value.is_empty()
        {
            bail!("{key} has a value that a lock would overwrite; choose another key");
        }
        Ok(entry)
    }
}

/// Describes the holder of the key, if it is known: ` by n1, process 7 (session …)`.
async fn describe_holder(key: &str, context: &Context) -> String {
    let Ok(mut entries) = context.client.list::<KvEntry>(Path::kv(key)).await else { return String::new() };
    let Some(KvEntry { session: Some(session), value, flags, .. }) = entries.pop() else {
        return " until its former holder must have stopped (see `konsulctl sessions list`)".to_owned();
    };
    if flags == CONSUL_LOCK_FLAGS && !value.is_empty() {
        format!(" by {} (session {session})", escape_single_line(&value))
    } else {
        format!(" by session {session}")
    }
}

/// Returns the variables that the work gets.
pub(super) fn environment(session: &Session<'_>, held: &HeldLock) -> [(&'static str, String); 3] {
    [
        ("KONSUL_LOCK_INDEX", held.fencing_token.to_string()),
        ("KONSUL_LOCK_KEY", held.key.clone()),
        ("KONSUL_LOCK_SESSION", session.id()),
    ]
}

/// Keeps the lock until it is lost, and then prints that `work` is stopped.
pub(super) async fn hold_until_lost(
    session: &Session<'_>,
    held: &HeldLock,
    work: &str,
    on_deadline: impl Fn(Uptime),
    context: &Context,
) -> LockLoss {
    let loss = session.hold(held, on_deadline).await;
    context.output.note(&format!("the lock on {} is lost: {}; {work} is stopped", held.key, loss.why));
    loss
}

pub(super) fn lost_error(key: &str, work: &str) -> anyhow::Error {
    ExitError::with_code(Exit::PartlyDone, format!("the lock on {key} was lost, and {work} was stopped"))
}

/// Waits a short time for a release.
pub(super) async fn release_or_give_up(release: impl Future<Output = ()>, context: &Context) {
    if timeout(CLEANUP_TIMEOUT, release).await.is_err() {
        context.output.note("no server has answered; the lock is released when the session expires");
    }
}
