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
use serde_json::json;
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
    pub(super) fencing_token: u64,
    /// The value that the key has got.
    pub(super) value: Vec<u8>,
    /// For a job with a period: until then it may run without contact, because its record keeps other hosts from starting it.
    pub(super) exclusive_until: Option<Uptime>,
}

/// The lock that the previous holder on this host has kept for its restart.
pub(super) struct InheritedLock {
    pub(super) key: String,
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
    /// The last holder ended a moment ago, and the lock delay has not passed.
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
    /// The time when the last request was sent whose response has confirmed the session, and its lock if it has one.
    confirmed_at: Cell<Uptime>,
    context: &'c Context,
    /// Has a short timeout. After a failure, the next server is tried, so that one unresponsive server does not cost the lock.
    urgent_client: Client,
}

impl<'c> Session<'c> {
    /// Creates a session, unless it can continue that of an inherited lock.
    pub(super) async fn open(
        name: String,
        lease: Lease,
        inherited: Option<InheritedLock>,
        context: &'c Context,
    ) -> anyhow::Result<Self> {
        let session = Session {
            id: RefCell::default(),
            name,
            lease,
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

    async fn create(&self) -> anyhow::Result<()> {
        // The session has no checks, so that a restart of the answering server does not end it.
        let wanted = json!({ "Name": self.name, "TTL": in_seconds(self.lease.session_ttl()),
            "LockDelay": in_seconds(self.lease.lock_delay()), "Behavior": "release", "NodeChecks": [] });
        // If the response is lost, the session that was created expires by itself.
        let request = ApiRequest::put("/v1/session/create").json(&wanted)?;
        let created: SessionCreated = self.context.client.send_for_json(&request).await.context("create a session")?;
        self.id.replace(created.id);
        Ok(())
    }

    /// Continues the session of this lock if it has the times of the lease. One from another version or another `--ttl` could free the lock
    /// before the service has stopped, so a new session then takes its place.
    async fn inherit(&self, lock: &InheritedLock) -> anyhow::Result<()> {
        let Some(found) = renew_session(&lock.session, &self.context.client).await.context("renew the session")? else {
            return self.create().await;
        };
        let has_same_times = found.ttl == in_seconds(self.lease.session_ttl())
            && Duration::from_nanos(found.lock_delay) == self.lease.lock_delay();
        if has_same_times {
            self.id.replace(found.id);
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
        let Some(entry) = self.read(&lock.key).await? else { return Ok(()) };
        let ops = [("unlock", lock.session.clone()), ("lock", self.id())].map(|(verb, session)| TxnOp {
            kv: KvOp {
                verb: verb.to_owned(),
                key: lock.key.clone(),
                value: entry.value.clone(),
                flags: CONSUL_LOCK_FLAGS,
                session,
                ..KvOp::default()
            },
        });
        let request = ApiRequest::put("/v1/txn").json(&ops)?;
        self.context.client.send_allowing_status(&request, StatusCode::CONFLICT).await?;
        Ok(())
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

    /// Tries to lock a key. Uses a transaction, because its response contains the lock index of exactly this lock.
    pub(super) async fn lock(&self, key: &str, value: &[u8], expected: Expected<'_>) -> anyhow::Result<LockResponse> {
        let op = |verb: &str| KvOp { verb: verb.to_owned(), key: key.to_owned(), ..KvOp::default() };
        let condition = match expected {
            Expected::Any => None,
            Expected::Unchanged(Some(entry)) => Some(KvOp { index: entry.modify_index, ..op("check-index") }),
            Expected::Unchanged(None) => Some(op("check-not-exists")),
        };
        let lock = KvOp { value: value.to_vec(), flags: CONSUL_LOCK_FLAGS, session: self.id(), ..op("lock") };
        let ops: Vec<TxnOp> = condition.into_iter().chain([lock]).map(|kv| TxnOp { kv }).collect();
        let request = ApiRequest::put("/v1/txn").json(&ops)?;
        let sent = Uptime::now();
        let response = self.context.client.send_allowing_status(&request, StatusCode::CONFLICT).await?;
        let (outcome, reason) = response.json_with_reason(first_failure).await?;
        if let Some(locked) = outcome.results.iter().flatten().last() {
            self.confirmed_at.set(sent);
            return Ok(LockResponse::Locked { fencing_token: locked.kv.lock_index });
        }
        Ok(match reason {
            Some(ErrorReason::LockHeld) => LockResponse::HeldByOther,
            Some(ErrorReason::LockDelay) => LockResponse::InLockDelay,
            Some(_) | None => LockResponse::Refused(first_failure(&outcome).unwrap_or_default().to_owned()),
        })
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

    /// Renews the session, and reads the key, because a session outlives the deletion of its key. Returns the loss of the lock, or `None`
    /// if the work may continue. After an error, the state of the lock is unknown.
    async fn confirm(&self, held: &HeldLock) -> anyhow::Result<Option<LockLoss>> {
        let sent = Uptime::now();
        let session_exists = self.renew(&self.urgent_client).await?;
        // A job with a period that has outlived its session may lock its unchanged key again.
        let may_resume = held.exclusive_until.is_some() && self.is_overdue();
        let why = if session_exists { "its key was released or deleted" } else { "its session has ended" };
        let possible_loss = LockLoss { why: why.to_owned(), kill_at: sent + self.lease.stop_time };
        let entry = match self.read(&held.key).await {
            Ok(entry) => entry,
            Err(_) if !session_exists && !may_resume => return Ok(Some(possible_loss)),
            // Reads share a rate limit with other clients, which must not be able to cost this one its lock.
            Err(error) if session_exists && error.status().is_some_and(|status| status < 500) => {
                self.confirmed_at.set(sent);
                return Ok(None);
            }
            Err(error) => return Err(error.into()),
        };
        let Some(entry) = entry else { return Ok(Some(possible_loss)) };
        match &entry.session {
            Some(holder) if *holder != self.id() => {
                // The time to stop has passed unnoticed, as on a host whose clocks were paused with it.
                return Ok(Some(LockLoss { why: format!("session {holder} holds it now"), kill_at: sent }));
            }
            Some(_) if session_exists => self.confirmed_at.set(sent),
            // During the lock delay this fails, and is repeated.
            None if may_resume && entry.value == held.value => {
                if !session_exists {
                    self.create().await?;
                }
                self.lock(&held.key, &held.value, Expected::Unchanged(Some(&entry))).await?;
            }
            Some(_) | None => return Ok(Some(possible_loss)),
        }
        Ok(None)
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
        let path = Path::kv(&held.key).with_param("flags", &CONSUL_LOCK_FLAGS);
        let request = ApiRequest::put(path.clone().with_param("release", &self.id())).bytes(value.to_vec());
        let is_released: bool = self.urgent_client.send_for_json(&request).await?;
        let is_periodic_job = held.exclusive_until.is_some();
        if is_released || !is_periodic_job {
            return Ok(());
        }
        if let Some(entry) = self.read(&held.key).await?
            && entry.session.is_none()
            && entry.value == held.value
            && entry.value != value
        {
            let request = ApiRequest::put(path.with_param("cas", &entry.modify_index)).bytes(value.to_vec());
            self.urgent_client.send_expecting_success(&request).await?;
        }
        Ok(())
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
