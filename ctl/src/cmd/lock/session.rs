//! The session of a lock, and the requests with which it takes, keeps and releases that lock.

use super::lease::{Lease, RENEWAL_INTERVAL, Uptime};
use crate::{
    client::{ApiRequest, Client, ClientError, is_transient, path::Path},
    context::Context,
};
use anyhow::Context as _;
use hyper::StatusCode;
use konsul_api::{
    error_reason::ErrorReason,
    kv::KvEntry,
    session::{self, SessionCreated},
    txn::{KvOp, TxnOp, TxnResponse},
};
use serde_json::{Value, json};
use std::{
    cell::{Cell, RefCell},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

/// Consul's own clients mark locks with these flags, and refuse to lock keys with other flags.
pub(super) const CONSUL_LOCK_FLAGS: u64 = 0x2ddc_cbc0_58a5_0c18;
/// Pause between two attempts.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Time that the command waits for an election, if the cluster has not answered about the lock yet.
const ELECTION_WAIT: Duration = Duration::from_secs(30);
/// Timeout of the cleanup at the end. If it fails, the server cleans up when the session expires.
pub(super) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A lock that a session has acquired.
pub(super) struct HeldLock {
    pub(super) key: String,
    /// Further keys that the session has locked together with `key`, for as long as the work depends on them.
    pub(super) former_keys: RefCell<Vec<String>>,
    pub(super) fencing_token: u64,
    /// The value that the key has got.
    pub(super) value: Vec<u8>,
    /// For a job with a period: until then it may run without contact, because its record keeps other hosts from starting it.
    pub(super) exclusive_until: Option<Uptime>,
}

impl HeldLock {
    /// Returns all keys, with the one on which others wait last.
    pub(super) fn keys(&self) -> Vec<String> {
        let mut keys = self.former_keys.borrow().clone();
        keys.push(self.key.clone());
        keys
    }
}

/// The lock that the previous holder on this host has kept for its restart.
pub(super) struct InheritedLock {
    /// The keys that the session may hold.
    pub(super) keys: Vec<String>,
    pub(super) session: String,
}

/// The end of the time with a lock.
pub(super) struct LockLoss {
    pub(super) why: String,
    /// When the work has to be gone.
    pub(super) kill_at: Uptime,
}

/// The response to an attempt to lock a key.
pub(super) enum LockResponse {
    Locked {
        fencing_token: u64,
    },
    HeldByOther,
    /// The last holder has lost the key, and may still be working.
    InLockDelay,
    Refused(String),
}

/// The state in which a key has to be for an attempt to lock it.
#[derive(Debug, Clone, Copy)]
pub(super) enum Expected<'e> {
    Any,
    /// As it was read.
    Unchanged(Option<&'e KvEntry>),
}

pub(super) struct Session<'c> {
    /// A job that has outlived its session continues with another one.
    id: RefCell<String>,
    name: String,
    lease: Lease,
    has_lease_rule: Cell<bool>,
    /// The time when the last request was sent whose response has confirmed the session, and its lock if it has one.
    confirmed_at: Cell<Uptime>,
    context: &'c Context,
    /// Has a short timeout. After a failure, the next server is tried, so that one unresponsive server does not cost the lock.
    urgent_client: Client,
}

impl<'c> Session<'c> {
    pub(super) async fn open(name: String, lease: Lease, context: &'c Context) -> anyhow::Result<Self> {
        Session::open_or_continue(name, lease, None, context).await
    }

    /// Creates a session, unless it can continue that of an inherited lock.
    pub(super) async fn open_or_continue(
        name: String,
        lease: Lease,
        inherited: Option<InheritedLock>,
        context: &'c Context,
    ) -> anyhow::Result<Self> {
        let session = Session {
            id: RefCell::default(),
            name,
            lease,
            has_lease_rule: Cell::new(false),
            confirmed_at: Cell::new(Uptime::now()),
            context,
            urgent_client: context.client.with_servers(context.client.servers().to_vec(), lease.trust / 4),
        };
        let begun = Instant::now();
        loop {
            session.confirmed_at.set(Uptime::now());
            let opened = match &inherited {
                Some(lock) => Box::pin(session.inherit(lock)).await,
                None => session.create().await,
            };
            match opened {
                Ok(()) => return Ok(session),
                Err(error) if may_elect_leader_soon(&error, begun) => sleep(RETRY_DELAY).await,
                Err(error) => return Err(error),
            }
        }
    }

    pub(super) fn id(&self) -> String {
        self.id.borrow().clone()
    }

    pub(super) fn lease(&self) -> Lease {
        self.lease
    }

    /// Returns whether the servers keep others from a key for two TTLs, however its lock ends. That needs cluster version 8. Before, the
    /// session has a lock delay, which a deletion of the key does not start.
    pub(super) fn has_lease_rule(&self) -> bool {
        self.has_lease_rule.get()
    }

    async fn create(&self) -> anyhow::Result<()> {
        if self.create_with_lease_rule().await.context("create a session")? {
            return Ok(());
        }
        let ttl = in_seconds(self.lease.session_ttl_with_lock_delay());
        let wanted = json!({ "TTL": ttl, "LockDelay": in_seconds(self.lease.lock_delay()) });
        let created = self.create_with(wanted).await.context("create a session")?;
        self.id.replace(created.id);
        self.has_lease_rule.set(false);
        Ok(())
    }

    /// Continues with a new session that is a lease, and returns whether the cluster supports that.
    async fn create_with_lease_rule(&self) -> Result<bool, ClientError> {
        let wanted = json!({ "TTL": in_seconds(self.lease.session_ttl()), "Lease": true });
        let created = match self.create_with(wanted).await {
            Err(error) if error.reason() == Some(ErrorReason::ClusterVersionTooOld) => return Ok(false),
            created => created?,
        };
        // A server of 1.1.0 ignores the unknown member, and gives the session a lock delay that does not cover a stop.
        if !created.lease {
            self.destroy(&created.id).await;
            return Ok(false);
        }
        self.id.replace(created.id);
        self.has_lease_rule.set(true);
        Ok(true)
    }

    async fn create_with(&self, mut wanted: Value) -> Result<SessionCreated, ClientError> {
        wanted["Name"] = json!(self.name);
        // The session has no checks, so that a restart of the answering server does not end it.
        wanted["NodeChecks"] = json!([]);
        // If the response is lost, the session that was created expires by itself.
        let request = ApiRequest::put("/v1/session/create").bytes(wanted.to_string());
        self.context.client.send_for_json(&request).await
    }

    /// Replaces a session from before the upgrade was finalized, if that is possible now. It must hold no lock.
    pub(super) async fn ask_for_lease_rule(&self) {
        let former = self.id();
        if !self.has_lease_rule() && matches!(self.create_with_lease_rule().await, Ok(true)) {
            self.destroy(&former).await;
        }
    }

    /// Continues the session of this lock if it is like a new one. One from another version or another `--ttl` could free the lock before
    /// the service has stopped, so a new session then takes its place.
    async fn inherit(&self, lock: &InheritedLock) -> anyhow::Result<()> {
        let Some(found) = renew_session(&lock.session, &self.context.client).await.context("renew the session")? else {
            // The service has stopped, so its keys need not stay blocked.
            for key in &lock.keys {
                drop(self.release_key(key, &lock.session, &[]).await);
            }
            return self.create().await;
        };
        if found.lease && found.ttl == in_seconds(self.lease.session_ttl()) {
            self.id.replace(found.id);
            self.has_lease_rule.set(true);
            return Ok(());
        }
        // An earlier attempt may have moved the lock, although its response was lost.
        let has_session =
            !self.id().is_empty() && self.renew(&self.context.client).await.context("renew the session")?;
        if !has_session {
            self.create().await?;
        }
        self.take_over(lock).await.context("move the lock to a new session")?;
        self.destroy(&lock.session).await;
        Ok(())
    }

    /// Moves a lock to this session in one transaction, so that no other host gets it in between. Does nothing if the lock is lost.
    async fn take_over(&self, lock: &InheritedLock) -> anyhow::Result<()> {
        let mut ops = Vec::new();
        for key in &lock.keys {
            let entry = self.read(key).await?;
            let Some(entry) = entry.filter(|entry| entry.session.as_ref() == Some(&lock.session)) else { continue };
            ops.push(lock_op("unlock", key, &lock.session, &entry.value));
            ops.push(lock_op("lock", key, &self.id(), &entry.value));
        }
        if !ops.is_empty() {
            let request = ApiRequest::put("/v1/txn").json(&ops)?;
            self.context.client.send_allowing_status(&request, StatusCode::CONFLICT).await?;
        }
        Ok(())
    }

    /// Fails unless the token may write this key. The request changes nothing, because no key has that index.
    pub(super) async fn require_permission(&self, key: &str) -> anyhow::Result<()> {
        let request = ApiRequest::put(Path::kv(key).with_param("cas", &i64::MAX));
        Ok(self.context.client.send_for_json::<bool>(&request).await.map(drop)?)
    }

    /// Returns whether the session still exists.
    async fn renew(&self, client: &Client) -> Result<bool, ClientError> {
        Ok(renew_session(&self.id(), client).await?.is_some())
    }

    /// Renews a session that holds no lock yet. Returns the reason when the session has ended, or when a renewal fails after the lease's
    /// time of trust has passed.
    pub(super) async fn keep_alive(&self) -> String {
        let mut pause = self.lease.session_ttl() / 3;
        loop {
            sleep(pause).await;
            let sent = Uptime::now();
            pause = match self.renew(&self.urgent_client).await {
                Ok(true) => {
                    self.confirmed_at.set(sent);
                    self.lease.session_ttl() / 3
                }
                Ok(false) => return "its session has ended".to_owned(),
                Err(error) if self.is_overdue() => return self.describe_silence(&error.to_string()),
                Err(_) => {
                    self.urgent_client.switch_to_next_server();
                    RETRY_DELAY
                }
            };
        }
    }

    fn is_overdue(&self) -> bool {
        Uptime::now() >= self.confirmed_at.get() + self.lease.trust
    }

    fn describe_silence(&self, failure: &str) -> String {
        format!("its session could not be renewed for {:?}: {failure}", self.lease.trust)
    }

    /// Tries to lock a key.
    pub(super) async fn lock(&self, key: &str, value: &[u8], expected: Expected<'_>) -> anyhow::Result<LockResponse> {
        Ok(match self.lock_all(&[(key, expected)], value).await? {
            Ok(indexes) => LockResponse::Locked { fencing_token: indexes[0] },
            Err(refusal) => refusal,
        })
    }

    /// Locks all of these keys or none, and returns their lock indexes, or else why it has not. Uses a transaction, because its response
    /// contains the lock index of exactly this lock.
    pub(super) async fn lock_all(
        &self,
        keys: &[(&str, Expected<'_>)],
        value: &[u8],
    ) -> anyhow::Result<Result<Vec<u64>, LockResponse>> {
        // Only a renewal prolongs the session, so the time with the lock counts from there.
        let sent = Uptime::now();
        if sent >= self.confirmed_at.get() + RENEWAL_INTERVAL && self.renew(&self.context.client).await? {
            self.confirmed_at.set(sent);
        }
        let mut ops = Vec::new();
        for (key, expected) in keys {
            let op = |verb: &str| KvOp { verb: verb.to_owned(), key: (*key).to_owned(), ..KvOp::default() };
            let condition = match expected {
                Expected::Any => None,
                Expected::Unchanged(Some(entry)) => Some(KvOp { index: entry.modify_index, ..op("check-index") }),
                Expected::Unchanged(None) => Some(op("check-not-exists")),
            };
            ops.extend(condition.map(|kv| TxnOp { kv }));
        }
        ops.extend(keys.iter().map(|(key, _)| lock_op("lock", key, &self.id(), value)));
        let request = ApiRequest::put("/v1/txn").json(&ops)?;
        let response = self.context.client.send_allowing_status(&request, StatusCode::CONFLICT).await?;
        let (outcome, reason) = response.json_with_reason(first_failure).await?;
        let results = outcome.results.as_deref().unwrap_or_default();
        if let Some(condition_count) = results.len().checked_sub(keys.len()) {
            return Ok(Ok(results[condition_count..].iter().map(|locked| locked.kv.lock_index).collect()));
        }
        Ok(Err(match reason {
            Some(ErrorReason::LockHeld) => LockResponse::HeldByOther,
            Some(ErrorReason::LockDelay) => LockResponse::InLockDelay,
            Some(_) | None => LockResponse::Refused(first_failure(&outcome).unwrap_or_default().to_owned()),
        }))
    }

    /// Keeps a lock until it is lost. `on_deadline` gets each time by which the work has to be gone, unless another one follows.
    pub(super) async fn hold(&self, held: &HeldLock, on_deadline: impl Fn(Uptime)) -> LockLoss {
        let mut last_failure = "no response".to_owned();
        let mut pause = RENEWAL_INTERVAL;
        loop {
            let trusted_until = self.confirmed_at.get() + self.lease.trust;
            let stop_at = held.exclusive_until.map_or(trusted_until, |until| until.max(trusted_until));
            let kill_at = stop_at + self.lease.stop_time;
            on_deadline(kill_at);
            let confirmation = async {
                sleep(pause).await;
                Box::pin(self.confirm(held)).await
            };
            let confirmed = tokio::select! {
                biased;
                () = stop_at.sleep_until() => return LockLoss { why: self.describe_silence(&last_failure), kill_at },
                confirmed = confirmation => confirmed,
            };
            pause = match confirmed {
                Ok(None) => RENEWAL_INTERVAL,
                Ok(Some(loss)) => return LockLoss { kill_at: loss.kill_at.min(kill_at), ..loss },
                Err(error) => {
                    last_failure = format!("{error:#}");
                    self.urgent_client.switch_to_next_server();
                    RETRY_DELAY
                }
            };
        }
    }

    /// Renews the session, and reads the keys, because a session outlives the deletion of a key. Returns the loss of the lock, or `None`
    /// if the work may continue. After an error, the state of the lock is unknown.
    async fn confirm(&self, held: &HeldLock) -> anyhow::Result<Option<LockLoss>> {
        let sent = Uptime::now();
        let session_exists = self.renew(&self.urgent_client).await?;
        // A job with a period that has outlived its session may lock its unchanged key again.
        let may_resume = held.exclusive_until.is_some() && self.is_overdue();
        let why = if session_exists { "its key was released or deleted" } else { "its session has ended" };
        let possible_loss = || Ok(Some(LockLoss { why: why.to_owned(), kill_at: sent + self.lease.stop_time }));
        for key in &held.keys() {
            let read = self.read(key).await;
            // This may be a former key that the holder has released meanwhile.
            if !held.keys().contains(key) {
                continue;
            }
            let entry = match read {
                Ok(Some(entry)) => entry,
                Ok(None) => return possible_loss(),
                Err(_) if !session_exists && !may_resume => return possible_loss(),
                // Reads share a rate limit with other clients, which must not be able to cost this one its lock.
                Err(error) if session_exists && error.status() == Some(429) => {
                    if self.is_holder_of(key, &held.value).await? {
                        continue;
                    }
                    return possible_loss();
                }
                Err(error) => return Err(error.into()),
            };
            match &entry.session {
                Some(holder) if *holder != self.id() => {
                    // The time to stop has passed unnoticed, as on a host whose clocks were paused with it.
                    return Ok(Some(LockLoss { why: format!("session {holder} holds it now"), kill_at: sent }));
                }
                Some(_) if session_exists => {}
                // While the key is blocked this fails, and is repeated.
                None if may_resume && entry.value == held.value => {
                    if !session_exists {
                        self.create().await?;
                    }
                    self.resume(held, &entry, sent).await?;
                    return Ok(None);
                }
                Some(_) | None => return possible_loss(),
            }
        }
        self.confirmed_at.set(sent);
        Ok(None)
    }

    /// Locks the key of a job again. Only that success confirms the lock, not the renewal that precedes it.
    async fn resume(&self, held: &HeldLock, entry: &KvEntry, sent: Uptime) -> anyhow::Result<()> {
        let unchanged = KvOp {
            verb: "check-index".to_owned(),
            key: held.key.clone(),
            index: entry.modify_index,
            ..KvOp::default()
        };
        if self.succeeds([TxnOp { kv: unchanged }, lock_op("lock", &held.key, &self.id(), &held.value)]).await? {
            self.confirmed_at.set(sent);
        }
        Ok(())
    }

    /// Asks with a write, which no limit of reads refuses.
    async fn is_holder_of(&self, key: &str, value: &[u8]) -> anyhow::Result<bool> {
        let is_held =
            KvOp { verb: "check-session".to_owned(), key: key.to_owned(), session: self.id(), ..KvOp::default() };
        self.succeeds([TxnOp { kv: is_held }, lock_op("lock", key, &self.id(), value)]).await
    }

    async fn succeeds(&self, ops: [TxnOp; 2]) -> anyhow::Result<bool> {
        let request = ApiRequest::put("/v1/txn").json(&ops)?;
        Ok(self.urgent_client.send_allowing_status(&request, StatusCode::CONFLICT).await?.status.is_success())
    }

    /// Asks the leader, because a lagging follower may not know yet that this session holds the key.
    async fn read(&self, key: &str) -> Result<Option<KvEntry>, ClientError> {
        Ok(self.urgent_client.list::<KvEntry>(Path::kv(key).with_flag("leader", true)).await?.pop())
    }

    /// Releases a lock with this value, and retries until a server answers. A released lock is free at once, so the work has to have ended.
    pub(super) async fn release(&self, held: &HeldLock, value: &[u8]) {
        loop {
            match self.try_release(held, value).await {
                Ok(()) => return,
                Err(error) if is_transient(&error) => self.urgent_client.switch_to_next_server(),
                Err(error) => return self.note_failed_cleanup(&error),
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Releases the lock and writes `value`. If the session has lost the lock, a job with a period still writes `value`, which is its
    /// result, provided that the key is free and still has the record of its start.
    async fn try_release(&self, held: &HeldLock, value: &[u8]) -> anyhow::Result<()> {
        let mut is_released = false;
        for key in &held.keys() {
            is_released = self.release_key(key, &self.id(), value).await?;
        }
        let is_periodic_job = held.exclusive_until.is_some();
        if is_released || !is_periodic_job {
            return Ok(());
        }
        if let Some(entry) = self.read(&held.key).await?
            && entry.session.is_none()
            && entry.value == held.value
            && entry.value != value
        {
            let path = Path::kv(&held.key).with_param("flags", &CONSUL_LOCK_FLAGS);
            let request = ApiRequest::put(path.with_param("cas", &entry.modify_index)).bytes(value.to_vec());
            self.urgent_client.send_expecting_success(&request).await?;
        }
        Ok(())
    }

    /// Releases those of these keys that the session holds. If that fails, they stay blocked after its end.
    pub(super) async fn release_keys(&self, keys: &[String], value: &[u8]) {
        for key in keys {
            if let Err(error) = self.release_key(key, &self.id(), value).await {
                self.note_failed_cleanup(&error.into());
            }
        }
    }

    /// Releases keys that the pair no longer uses. A refusal is ignored, because the token may have lost its permission for them.
    pub(super) async fn release_unused(&self, keys: &[String]) -> Result<(), ClientError> {
        for key in keys {
            match self.release_key(key, &self.id(), &[]).await {
                Err(error) if error.status() != Some(403) => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// Returns whether the session still held the key. Otherwise this writes nothing, but frees a key that is blocked for that session.
    async fn release_key(&self, key: &str, session: &str, value: &[u8]) -> Result<bool, ClientError> {
        let path = Path::kv(key).with_param("flags", &CONSUL_LOCK_FLAGS).with_param("release", &session);
        self.urgent_client.send_for_json(&ApiRequest::put(path).bytes(value.to_vec())).await
    }

    /// Ends the session. If that fails, it expires by itself.
    pub(super) async fn end(&self) {
        self.destroy(&self.id()).await;
    }

    async fn destroy(&self, id: &str) {
        let request = ApiRequest::put(format!("/v1/session/destroy/{id}"));
        if let Ok(Err(error)) = timeout(CLEANUP_TIMEOUT, self.context.client.send_expecting_success(&request)).await {
            self.note_failed_cleanup(&error.into());
        }
    }

    fn note_failed_cleanup(&self, error: &anyhow::Error) {
        self.context.output.note(&format!("{error}; the lock is released when the session expires"));
    }
}

/// Returns the renewed session; `None`: it has ended.
async fn renew_session(id: &str, client: &Client) -> Result<Option<session::Session>, ClientError> {
    let request = ApiRequest::put(format!("/v1/session/renew/{id}"));
    match client.send_for_json::<Vec<session::Session>>(&request).await {
        Ok(mut renewed) => Ok(renewed.pop()),
        Err(error) if error.status() == Some(404) => Ok(None),
        Err(error) => Err(error),
    }
}

fn lock_op(verb: &str, key: &str, session: &str, value: &[u8]) -> TxnOp {
    let [verb, key, session] = [verb, key, session].map(str::to_owned);
    TxnOp { kv: KvOp { verb, key, value: value.to_vec(), flags: CONSUL_LOCK_FLAGS, session, ..KvOp::default() } }
}

fn in_seconds(duration: Duration) -> String {
    format!("{}s", duration.as_secs_f64())
}

/// Returns the message of the first operation that has failed.
fn first_failure(outcome: &TxnResponse) -> Option<&str> {
    outcome.errors.iter().flatten().next().map(|error| error.what.as_str())
}

/// Returns whether an election may end this error, and `ELECTION_WAIT` has not passed since `begun`. That does not apply to a server that
/// cannot be reached, or is in no cluster.
pub(super) fn may_elect_leader_soon(error: &anyhow::Error, begun: Instant) -> bool {
    let may_be_election = match error.downcast_ref::<ClientError>() {
        Some(ClientError::Timeout { .. } | ClientError::ConnectionLost { .. }) => true,
        // The leader failed after it received the request. A session whose id this client never received expires by itself.
        Some(error) if error.reason() == Some(ErrorReason::OutcomeUnknown) => true,
        Some(error) => error.is_leaderless(),
        None => false,
    };
    may_be_election && begun.elapsed() < ELECTION_WAIT
}
