//! The session that holds the lock, and the operations on the lock.

use super::{period::Schedule, unit_status};
use crate::{
    client::{ApiRequest, Client, ClientError, is_transient, path::Path, server::host_name},
    context::Context,
    feed::{self, decode_or_default},
    host::own_unit,
};
use anyhow::{Context as _, bail};
use hyper::StatusCode;
use konsul_api::{
    kv::{JobRun, KvEntry},
    session::SessionCreated,
    txn::{KvOp, TxnOp, TxnResponse},
};
use serde::de::IgnoredAny;
use serde_json::json;
use std::{cell::Cell, time::Duration};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// Consul's own clients mark locks with these flags, and refuse to lock keys with other flags.
const CONSUL_LOCK_FLAGS: u64 = 0x2ddc_cbc0_58a5_0c18;
/// Pause between two attempts.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Timeout of one blocking query.
const BLOCKING_WAIT: Duration = Duration::from_secs(60);
/// Interval between attempts during a lock delay, because the end of the delay wakes no blocking query.
const LOCK_DELAY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The default lock delay of a session. The cluster applies none after a deletion, so a waiting client does.
const LOCK_DELAY: Duration = Duration::from_secs(15);
/// Time that the command waits for an election, if the cluster has not answered about the lock yet.
const ELECTION_WAIT: Duration = Duration::from_secs(30);
/// Timeout of the cleanup at the end. If it fails, the server cleans up when the session expires.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A lock that this session has acquired.
pub(super) struct AcquiredLock {
    pub(super) key: String,
    pub(super) fencing_token: u64,
    /// The last run of a job that runs once per period, if the key is that of such a job.
    run: Option<JobRun>,
}

/// The end of the wait for a lock.
pub(super) enum Acquisition {
    Locked(AcquiredLock),
    /// The command of this period has started elsewhere, or earlier.
    AlreadyRun(JobRun),
}

enum LockAttemptResult {
    Decided(Acquisition),
    HeldByOther,
    /// The last holder ended a moment ago, and the lock delay has not passed.
    InLockDelay,
    /// The key was deleted since this client has seen it held, so its holder may still be stopping.
    Deleted,
}

pub(super) struct Session<'c> {
    pub(super) id: String,
    ttl: Duration,
    /// The description of the holder, written into the key for operators.
    holder_description: String,
    /// The time when the last successful renewal was sent.
    renewed_at: Cell<Instant>,
    /// Whether the next process of this unit continues the session.
    has_successor: Cell<bool>,
    /// The periods in each of which the command runs once.
    schedule: Option<&'c Schedule>,
    context: &'c Context,
    /// Renews the session. After a failure, the next server is tried, so that one unresponsive server does not cost the lock.
    renewal_client: Client,
}

impl<'c> Session<'c> {
    /// Continues the session `previous` if it still exists, or else creates one.
    pub(super) async fn open(
        name: &str,
        ttl: Duration,
        mut previous: Option<String>,
        schedule: Option<&'c Schedule>,
        context: &'c Context,
    ) -> anyhow::Result<Self> {
        // The session has no checks, so that a restart of the answering server does not end it.
        // Lists of sessions show this text.
        let text = format!("{}s", ttl.as_secs_f64());
        let wanted = json!({ "Name": name, "TTL": text, "Behavior": "release", "NodeChecks": [] });
        let begun = Instant::now();
        let (sent, id) = loop {
            let sent = Instant::now();
            let opened = if let Some(id) = previous.clone() {
                match context.client.send_for_json::<Vec<IgnoredAny>>(&renewal(&id)).await {
                    Err(error) if error.status() == Some(404) => {
                        previous = None;
                        continue;
                    }
                    renewed => renewed.map(|_| id).context("renew the session"),
                }
            } else {
                // If the response is lost, the session that was created expires by itself.
                let request = ApiRequest::put("/v1/session/create").json(&wanted)?;
                let created = context.client.send_for_json::<SessionCreated>(&request).await;
                created.map(|created| created.id).context("create a session")
            };
            match opened {
                Ok(id) => break (sent, id),
                Err(error) if may_elect_leader_soon(&error, begun) => sleep(RETRY_DELAY).await,
                Err(error) => return Err(error),
            }
        };
        let holder_description = format!("{}, process {}", host_name(), std::process::id());
        let renewal_client = context.client.with_servers(context.client.servers().to_vec(), ttl / 4);
        Ok(Self {
            id,
            ttl,
            holder_description,
            renewed_at: Cell::new(sent),
            has_successor: Cell::new(false),
            schedule,
            context,
            renewal_client,
        })
    }

    /// Returns the earliest time at which the server ends the session for lack of renewals.
    pub(super) fn expiry(&self) -> Instant {
        self.renewed_at.get() + 2 * self.ttl
    }

    /// Keeps the session and its lock beyond the end of this process.
    pub(super) fn leave_to_successor(&self) {
        self.has_successor.set(true);
    }

    /// Renews the session in time. Returns when the session is lost, with the reason.
    pub(super) async fn keep_alive(&self) -> String {
        loop {
            sleep_until(self.renewed_at.get() + self.ttl / 3).await;
            let (sent, lost_at) = (Instant::now(), self.renewed_at.get() + self.ttl);
            let request = renewal(&self.id);
            let failed = match timeout_at(lost_at, self.renewal_client.send_for_json::<Vec<IgnoredAny>>(&request)).await
            {
                Ok(Ok(_session)) => {
                    self.renewed_at.set(sent);
                    continue;
                }
                Ok(Err(error)) if error.status() == Some(404) => return "its session has ended".to_owned(),
                Ok(Err(error)) => error.to_string(),
                Err(_) => "no response".to_owned(),
            };
            if Instant::now() + RETRY_DELAY >= lost_at {
                return format!("its session could not be renewed for {:?}: {failed}", self.ttl);
            }
            self.renewal_client.switch_to_next_server();
            sleep(RETRY_DELAY).await;
        }
    }

    /// Locks one of these keys. Returns `None` if none became free in time.
    pub(super) async fn acquire(
        &self,
        slots: &[String],
        timeout: Option<Duration>,
        has_failed_to_start: bool,
    ) -> anyhow::Result<Option<Acquisition>> {
        let begun = Instant::now();
        let end = timeout.map(|timeout| begun + timeout);
        let mut has_waited = false;
        let mut was_held = false;
        let mut shown_status = String::new();
        loop {
            // The index is read first, so that any later change wakes the query below.
            let mut seen = None;
            let tried = match self.index(slots, 0, Duration::ZERO).await {
                Ok(index) => {
                    seen = Some(index);
                    self.try_lock_any(slots, was_held).await
                }
                Err(error) => Err(error),
            };
            was_held = tried.as_ref().map_or(was_held, |tried| matches!(tried, LockAttemptResult::HeldByOther));
            let delay = match tried {
                Ok(LockAttemptResult::Decided(acquisition)) => return Ok(Some(acquisition)),
                Ok(LockAttemptResult::HeldByOther) => None,
                Ok(LockAttemptResult::InLockDelay) => Some(LOCK_DELAY_POLL_INTERVAL),
                Ok(LockAttemptResult::Deleted) => {
                    self.context
                        .output
                        .note(&format!("the key was deleted, so its holder gets {LOCK_DELAY:?} to stop"));
                    Some(LOCK_DELAY)
                }
                Err(error) if has_waited && is_transient(&error) => Some(LOCK_DELAY_POLL_INTERVAL),
                // It is not known yet whether the lock is free.
                Err(error) if may_elect_leader_soon(&error, begun) => {
                    sleep(RETRY_DELAY).await;
                    continue;
                }
                Err(error) => return Err(error),
            };
            let left = end.map(|end| end.saturating_duration_since(Instant::now()));
            if left.is_some_and(|left| left.is_zero()) {
                return Ok(None);
            }
            if !has_waited {
                self.context.output.print_wait_notice(&format!("waiting for the lock on {}", slots[0]));
                has_waited = true;
            }
            if own_unit::is_supervised() {
                let holder = self.describe_holder(&slots[0]).await;
                self.report(unit_status::waiting_status(&slots[0], &holder, has_failed_to_start), &mut shown_status)?;
            }
            let pause = delay.unwrap_or(BLOCKING_WAIT).min(left.unwrap_or(BLOCKING_WAIT));
            match seen {
                Some(seen) if delay.is_none() => drop(self.index(slots, seen, pause).await),
                _ => sleep(pause).await,
            }
        }
    }

    /// Sets the status of the unit and writes it to the journal, unless it is already `shown`.
    fn report(&self, status: String, shown: &mut String) -> anyhow::Result<()> {
        if status != *shown {
            own_unit::report(&status, false)?;
            self.context.output.note(&status);
            *shown = status;
        }
        Ok(())
    }

    /// Returns the index of the keys as soon as it has passed `after`, but no later than after `wait`.
    async fn index(&self, slots: &[String], after: u64, wait: Duration) -> anyhow::Result<u64> {
        let path = match slots {
            [key] => Path::kv(key),
            [first, ..] => Path::kv(first.trim_end_matches('1')).with_flag("keys", true),
            [] => bail!("there is nothing to lock"),
        };
        Ok(feed::blocking_query(&path, after, wait, false, self.context).await?.1)
    }

    async fn try_lock_any(&self, slots: &[String], was_held: bool) -> anyhow::Result<LockAttemptResult> {
        let mut tried = LockAttemptResult::HeldByOther;
        // Clients start with different slots, to avoid conflicts on the first one.
        let first = usize::try_from(std::process::id()).unwrap_or(0) % slots.len();
        for slot in slots[first..].iter().chain(&slots[..first]) {
            match self.try_lock_key(slot, was_held).await? {
                decided @ (LockAttemptResult::Decided(_) | LockAttemptResult::Deleted) => return Ok(decided),
                LockAttemptResult::InLockDelay => tried = LockAttemptResult::InLockDelay,
                LockAttemptResult::HeldByOther => {}
            }
        }
        Ok(tried)
    }

    /// Reads a key, and fails if it holds data. A lock overwrites the value with its holder, so a key that was never locked must be empty.
    async fn read_lock_key(&self, key: &str) -> anyhow::Result<Option<KvEntry>> {
        let entry = self.context.client.list::<KvEntry>(Path::kv(key)).await?.pop();
        let is_data =
            |entry: &KvEntry| entry.lock_index == 0 && entry.flags != CONSUL_LOCK_FLAGS && !entry.value.is_empty();
        if entry.as_ref().is_some_and(is_data) {
            bail!("{key} has a value that a lock would overwrite; choose another key");
        }
        Ok(entry)
    }

    /// Tries to lock a key. Uses a transaction, because its response contains the lock index of exactly this lock.
    async fn try_lock_key(&self, key: &str, was_held: bool) -> anyhow::Result<LockAttemptResult> {
        let op = |verb: &str| KvOp { verb: verb.to_owned(), key: key.to_owned(), ..KvOp::default() };
        loop {
            let entry = self.read_lock_key(key).await?;
            if was_held && entry.is_none() {
                return Ok(LockAttemptResult::Deleted);
            }
            // After a lost response, this session may have recorded the run itself.
            if let (Some(schedule), Some(entry)) = (self.schedule, &entry)
                && entry.session.as_ref() != Some(&self.id)
                && let Some(run) = schedule.run_of_this_period(key, &entry.value)?
            {
                // A skip repeats the result of this host's own run. That of a killed run is certain only when its session has expired.
                if run.host == host_name() && run.exit_code.is_none() && entry.session.is_some() {
                    return Ok(LockAttemptResult::HeldByOther);
                }
                return Ok(LockAttemptResult::Decided(Acquisition::AlreadyRun(run)));
            }
            // A lock without a period keeps the record, so that a run by hand does not let the timer repeat the job.
            let recorded = || serde_json::from_slice(&entry.as_ref()?.value).ok();
            let run = self.schedule.map(Schedule::starting_run).transpose()?.or_else(recorded);
            // Another host may run the whole command between the read and the lock.
            let unchanged = self.schedule.map(|_| match &entry {
                Some(entry) => KvOp { index: entry.modify_index, ..op("check-index") },
                None => op("check-not-exists"),
            });
            let value = self.lock_value(run.as_ref());
            let lock = KvOp { value, flags: CONSUL_LOCK_FLAGS, session: self.id.clone(), ..op("lock") };
            let ops: Vec<TxnOp> = unchanged.into_iter().chain([lock]).map(|kv| TxnOp { kv }).collect();
            let request = ApiRequest::put("/v1/txn").json(&ops)?;
            let response: TxnResponse =
                self.context.client.send_allowing_status(&request, StatusCode::CONFLICT).await?.json().await?;
            if let Some(locked) = response.results.unwrap_or_default().pop() {
                let taken = AcquiredLock { key: key.to_owned(), fencing_token: locked.kv.lock_index, run };
                return Ok(LockAttemptResult::Decided(Acquisition::Locked(taken)));
            }
            let why =
                response.errors.unwrap_or_default().into_iter().next().map(|error| error.what).unwrap_or_default();
            match why.as_str() {
                why if why.ends_with("lock is already held") => return Ok(LockAttemptResult::HeldByOther),
                why if why.ends_with("due to lock delay") => return Ok(LockAttemptResult::InLockDelay),
                _ if self.schedule.is_some() && self.read_lock_key(key).await? != entry => {}
                why => bail!("lock {key}: {why}"),
            }
        }
    }

    fn lock_value(&self, run: Option<&JobRun>) -> Vec<u8> {
        let record = |run| serde_json::to_string(run).expect("texts and numbers are JSON");
        run.map_or_else(|| self.holder_description.clone(), record).into_bytes()
    }

    /// Waits until another client takes the key from the session, and returns the reason. The end of the session itself is detected by
    /// `keep_alive`.
    pub(super) async fn wait_until_lost(&self, taken: &AcquiredLock) -> String {
        let mut index = 0;
        loop {
            match self.holder_of(&taken.key, index).await {
                Ok((next, Some(holder))) if holder == self.id => index = next,
                Ok((_, Some(other))) => return format!("session {other} holds it now"),
                Ok((_, None)) => return "its key was released or deleted".to_owned(),
                // Only the renewal detects whether the session still exists. A recovery may have discarded the write with this index.
                Err(_) => {
                    index = 0;
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    async fn holder_of(&self, key: &str, index: u64) -> anyhow::Result<(u64, Option<String>)> {
        // The leader is asked, because a lagging follower may not know yet that this session holds the key.
        let path = Path::kv(key).with_flag("leader", true);
        let (body, index) = feed::blocking_query(&path, index, BLOCKING_WAIT, false, self.context).await?;
        let entries: Vec<KvEntry> = decode_or_default(&body)?;
        Ok((index, entries.into_iter().next().and_then(|entry| entry.session)))
    }

    /// Describes the holder of the key, if it is known: ` by n1, process 7 (session …)`.
    pub(super) async fn describe_holder(&self, key: &str) -> String {
        let found = self.context.client.get::<Vec<KvEntry>>(Path::kv(key)).await;
        let held = found.ok().and_then(|entries| entries.into_iter().next()).filter(|entry| entry.session.is_some());
        held.map_or_else(String::new, |entry| {
            let session = entry.session.unwrap_or_default();
            match String::from_utf8(entry.value) {
                Ok(owner) if !owner.is_empty() && entry.flags == CONSUL_LOCK_FLAGS => {
                    format!(" by {owner} (session {session})")
                }
                _ => format!(" by session {session}"),
            }
        })
    }

    /// Releases a lock, and records the exit code of a run. If that fails, the lock is released when the session ends.
    pub(super) async fn release(&self, taken: &AcquiredLock, exit_code: Option<u8>) {
        let run = taken.run.clone().map(|run| if self.schedule.is_some() { JobRun { exit_code, ..run } } else { run });
        let path = Path::kv(&taken.key).with_param("release", &self.id).with_param("flags", &CONSUL_LOCK_FLAGS);
        self.send_cleanup(ApiRequest::put(path).bytes(self.lock_value(run.as_ref()))).await;
    }

    /// Ends the session. If that fails, it expires by itself.
    pub(super) async fn end(&self) {
        self.send_cleanup(ApiRequest::put(format!("/v1/session/destroy/{}", self.id))).await;
    }

    async fn send_cleanup(&self, request: ApiRequest) {
        if !self.has_successor.get()
            && let Ok(Err(error)) =
                tokio::time::timeout(CLEANUP_TIMEOUT, self.context.client.send_expecting_success(&request)).await
        {
            self.context.output.note(&format!("{error}; the lock is released when the session expires"));
        }
    }
}

fn renewal(session: &str) -> ApiRequest {
    ApiRequest::put(format!("/v1/session/renew/{session}"))
}

/// Returns whether the cluster may elect a leader soon. A server that cannot be reached, or is in no cluster, is reported at once.
fn may_elect_leader_soon(error: &anyhow::Error, begun: Instant) -> bool {
    let may_pass = match error.downcast_ref::<ClientError>() {
        Some(ClientError::Timeout { .. } | ClientError::ConnectionLost { .. }) => true,
        // The leader failed after it received the request. A session whose id this client never received expires by itself.
        Some(ClientError::ErrorStatus { text, .. }) if text.contains("outcome unknown") => true,
        Some(error) => error.is_leaderless(),
        None => false,
    };
    may_pass && begun.elapsed() < ELECTION_WAIT
}
