//! A host of a pair while it waits for the lock.

use super::{
    keys::{Keys, key_of, service_of},
    pair::{self, Pair},
    policy::{Decision, Facts, Health, Lock, decide},
    record::Record,
    status::{Readiness, Status},
};
use crate::{
    client::{ClientError, bearer, path::Path, server::host_name},
    cmd::lock::{
        holder::{HolderUnit, LEASE},
        session::{CONSUL_LOCK_FLAGS, Expected, HeldLock, LockResponse, RETRY_DELAY, Session},
    },
    context::Context,
    feed,
    format::duration::now_ms,
};
use anyhow::{Context as _, bail, ensure};
use konsul_api::kv::KvEntry;
use std::{cell::RefCell, collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep};

/// The longest time between two looks at this host while another one has the lock.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(15);
/// Interval between two looks at a defect, or at the health of a running service.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A lock that this host has taken.
pub(super) struct Taken {
    pub(super) held: HeldLock,
    /// The name of this host in the record.
    pub(super) host: String,
    /// The record as it was before.
    pub(super) found: Record,
    /// How long the former holder may still be running.
    pub(super) start_delay: Duration,
}

enum Next {
    Run(Taken),
    /// Look again when this key has passed this index.
    AfterChange(String, u64),
    After(Duration),
}

/// The entries of the keys at one time, with that of the current key last.
struct Entries {
    all: Vec<(String, Option<KvEntry>)>,
    /// The index of the current key, from before the others were read.
    index: u64,
}

impl Entries {
    fn session_of(entry: &Option<KvEntry>) -> Option<&str> {
        entry.as_ref()?.session.as_deref()
    }

    fn held_by(&self, is_wanted: impl Fn(&str) -> bool) -> Option<&KvEntry> {
        let held = self.all.iter().rev().find(|(_, entry)| Entries::session_of(entry).is_some_and(&is_wanted));
        held.and_then(|(_, entry)| entry.as_ref())
    }

    fn current(&self) -> Option<&KvEntry> {
        self.all.last().and_then(|(_, entry)| entry.as_ref())
    }

    fn modify_indexes(&self) -> Vec<u64> {
        self.all.iter().map(|(_, entry)| entry.as_ref().map_or(0, |entry| entry.modify_index)).collect()
    }
}

/// What a holder remembers from one wait to the next.
#[derive(Default)]
pub(super) struct Memory {
    /// The host that was last seen running the service without the lock, and when. It may only be restarting, or cut off.
    unguarded: Option<(String, Instant)>,
    /// The largest that the record of each key has had. A deletion of the key must not lower the fencing token.
    token_offsets: BTreeMap<String, u64>,
}

impl Memory {
    /// Returns the offset of each of these keys.
    fn token_offsets(&mut self, entries: &Entries) -> BTreeMap<String, u64> {
        self.token_offsets.retain(|known, _| entries.all.iter().any(|(key, _)| key == known));
        for (key, entry) in &entries.all {
            if let Some(offset) = entry.as_ref().and_then(|entry| Record::parse(&entry.value).token_offsets.remove(key))
            {
                let known = self.token_offsets.entry(key.clone()).or_default();
                *known = offset.max(*known);
            }
        }
        self.token_offsets.clone()
    }
}

pub(super) struct Waiter<'w> {
    pub(super) holder: &'w HolderUnit,
    pub(super) status: &'w Status,
    pub(super) keys: &'w mut Keys,
    pub(super) memory: &'w mut Memory,
    pub(super) session: &'w Session<'w>,
    pub(super) context: &'w Context,
    pub(super) progress: Progress,
}

/// What one wait has found out so far.
#[derive(Default)]
pub(super) struct Progress {
    /// The keys that the token may lock.
    permitted: Vec<String>,
    /// The key of the service, if the token may lock only the former ones.
    refused: Option<String>,
    /// The modify indexes of the free keys, and since when they have had them.
    vacancy: Option<(Vec<u64>, Instant)>,
}

impl Waiter<'_> {
    /// Waits until this host has the lock.
    pub(super) async fn acquire(mut self) -> anyhow::Result<Taken> {
        loop {
            match Box::pin(self.look()).await? {
                Next::Run(taken) => return Ok(taken),
                Next::After(pause) => sleep(pause).await,
                Next::AfterChange(key, index) => {
                    // After an error of this query, the next look finds out what is wrong.
                    drop(feed::blocking_query(&Path::kv(&key), index, INSPECTION_INTERVAL, false, self.context).await);
                    self.session.ask_for_lease_rule().await;
                }
            }
        }
    }

    /// Reads the facts, reports them, and takes the lock if the policy says so.
    async fn look(&mut self) -> anyhow::Result<Next> {
        let pair = match Pair::read(self.holder.name(), &self.context.client).await {
            // The lock does not depend on the permission to read the catalog.
            Err(error) if is_denied(&error) && self.keys.current().is_some() => Pair::default(),
            read => read?,
        };
        self.follow_service(&pair).await?;
        let Some(key) = self.keys.current().map(str::to_owned) else {
            if !pair.is_pending {
                self.status.show(&Readiness::Unable(self.describe_missing_service()), &[], "");
            }
            return Ok(Next::After(if pair.is_pending { RETRY_DELAY } else { POLL_INTERVAL }));
        };
        let entries = self.read_entries(&key).await?;
        let host = pair.own.as_ref().map_or_else(host_name, |check| check.node.clone());
        let mut record =
            entries.current().map(|entry| Record::parse(&entry.value)).unwrap_or_default().current(now_ms());
        record.token_offsets = self.memory.token_offsets(&entries);

        let own_id = self.session.id();
        let held_by_other = entries.held_by(|session| session != own_id);
        // That is so after a lost response, or after a restart of the service.
        let is_own = entries.held_by(|session| session == own_id).is_some();
        let readiness = self.readiness(&pair, &record, &host).await;
        if let Some(entry) = held_by_other {
            self.progress.vacancy = None;
            // Each of two hosts that had different keys has kept its own through a restart.
            if is_own {
                self.session.release_keys(self.keys.all(), &record.to_value()).await;
            }
            self.status.show(&readiness, self.keys.all(), &describe_holder(entry));
            let is_settled = matches!(readiness, Readiness::Ready | Readiness::Doubtful(_)) && !pair.is_pending;
            let is_current_key = entry.key == key;
            return Ok(match (is_settled, is_current_key) {
                (true, true) => Next::AfterChange(key, entries.index),
                (false, true) => Next::After(POLL_INTERVAL),
                (_, false) => Next::After(RETRY_DELAY),
            });
        }
        let unguarded_host = self.unguarded_host(&pair);
        let lock = Lock::Free { free_for: self.free_for(&entries), runs_elsewhere: unguarded_host.is_some() };
        let decision = decide(&Facts {
            host: &host,
            record: &record,
            health: pair.health_as_standby(),
            successor: pair.successor(),
            lock,
        });
        let may_take = (is_own || decision == Decision::Take) && self.holder.service().require_loaded().await.is_ok();
        if may_take && let Some(taken) = Box::pin(self.take(&entries, host, record)).await? {
            return Ok(Next::Run(taken));
        }
        let readiness = match (readiness, unguarded_host) {
            (Readiness::Ready | Readiness::Doubtful(_), Some(other)) => Readiness::Unable(format!(
                "{other} runs the service without this lock, or did so a moment ago; stop it there, or make it a host of the pair"
            )),
            (readiness, _) => readiness,
        };
        self.status.show(&readiness, self.keys.all(), "");
        Ok(Next::After(RETRY_DELAY))
    }

    /// Adopts the key of the service, forgets the former ones when that is safe, and checks that the token may lock what remains.
    async fn follow_service(&mut self, pair: &Pair) -> anyhow::Result<()> {
        if let Some(own) = &pair.own {
            let key = key_of(&own.service_name);
            // Until the upgrade is finalized, a holder of 1.1.0 may follow this one, and continues only one key.
            let may_add_key = self.session.has_lease_rule() || self.keys.current().is_none();
            if may_add_key && self.keys.current() != Some(&key) && self.progress.refused.as_ref() != Some(&key) {
                match self.require_permission(&key).await {
                    Ok(()) => self.keys.adopt(&key),
                    // No host forgets a key before this one has reported the new one, so the pair keeps a common key.
                    Err(error) if is_denied(&error) && self.keys.current().is_some() => {
                        let kept = self.keys.all().join(", ");
                        self.context
                            .output
                            .warn(&format!("{error:#}; until its next start, this holder locks only {kept}"));
                        self.progress.refused = Some(key);
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        if are_former_keys_unused(self.keys, pair, self.session, self.context).await? {
            // A session that has outlasted a restart may hold them.
            self.session.release_unused(self.keys.former()).await?;
            self.keys.forget_former();
        }
        for key in self.keys.all().to_vec() {
            let permitted = self.require_permission(&key).await;
            if self.keys.current() == Some(&key) {
                permitted?;
            } else {
                permitted.with_context(|| {
                    format!("this host also locks its former key, from {}", self.keys.path.display())
                })?;
            }
        }
        Ok(())
    }

    async fn require_permission(&mut self, key: &str) -> anyhow::Result<()> {
        if !self.progress.permitted.iter().any(|known| known == key) {
            self.session.require_permission(key).await.with_context(|| format!("lock {key}"))?;
            self.progress.permitted.push(key.to_owned());
        }
        Ok(())
    }

    fn describe_missing_service(&self) -> String {
        format!(
            "no service of this host has a check of {}, or its token lacks service:read or node:read",
            self.holder.name()
        )
    }

    async fn readiness(&self, pair: &Pair, record: &Record, host: &str) -> Readiness {
        let service = self.holder.service();
        let state = service.state().await;
        if state.is_running() {
            return Readiness::Unguarded(format!("{} runs without its lock", service.name));
        }
        if let Err(error) = state.require_loaded(&service.name) {
            return Readiness::Unable(error.to_string());
        }
        // A missing permission only shortens a response, so no refusal has made the client look for a new token.
        if pair.health_as_standby() == Health::Unknown && !pair.is_pending && !bearer::reread() {
            return Readiness::Unable(format!("the lock cannot follow health: {}", self.describe_missing_service()));
        }
        readiness_by_record(record, host)
    }

    /// Fails if a key holds data. A lock overwrites the value, so a key that was never locked must be empty.
    async fn read_entries(&self, current_key: &str) -> anyhow::Result<Entries> {
        // The index is read first, so that any later change wakes the next query.
        let (_, index) = feed::blocking_query(&Path::kv(current_key), 0, Duration::ZERO, false, self.context).await?;
        let mut all = Vec::new();
        for key in self.keys.all() {
            let entry = self.context.client.list::<KvEntry>(Path::kv(key)).await?.pop();
            let has_data = |it: &KvEntry| it.lock_index == 0 && it.flags != CONSUL_LOCK_FLAGS && !it.value.is_empty();
            ensure!(!entry.as_ref().is_some_and(has_data), "{key} has a value that a lock would overwrite; delete it");
            all.push((key.clone(), entry));
        }
        Ok(Entries { all, index })
    }

    /// Returns the host that runs the service without the lock, or has done so within the time that a holder needs to stop.
    fn unguarded_host(&mut self, pair: &Pair) -> Option<String> {
        let keys = self.keys.all();
        if let Some(host) = pair.unguarded_host(keys) {
            self.memory.unguarded = Some((host.to_owned(), Instant::now()));
        }
        let is_over = |(host, seen): &mut (String, Instant)| {
            seen.elapsed() >= LEASE.stops_within() || pair.is_guarded(host, keys)
        };
        self.memory.unguarded.take_if(is_over);
        self.memory.unguarded.as_ref().map(|(host, _)| host.clone())
    }

    fn free_for(&mut self, entries: &Entries) -> Duration {
        let indexes = entries.modify_indexes();
        self.progress.vacancy.take_if(|(known, _)| *known != indexes);
        self.progress.vacancy.get_or_insert_with(|| (indexes, Instant::now())).1.elapsed()
    }

    /// Locks all keys in one transaction, unless one of them has changed since it was read.
    async fn take(&mut self, entries: &Entries, host: String, mut found: Record) -> anyhow::Result<Option<Taken>> {
        let key = self.keys.current().unwrap_or_default().to_owned();
        let former_keys = RefCell::new(self.keys.former().to_vec());
        let locks: Vec<_> =
            entries.all.iter().map(|(key, entry)| (key.as_str(), Expected::Unchanged(entry.as_ref()))).collect();
        let mut value = found.held_by(&host).to_value();
        let indexes = match self.session.lock_all(&locks, &value).await? {
            Ok(indexes) => indexes,
            Err(LockResponse::Refused(why)) if self.read_entries(&key).await?.all == entries.all => {
                bail!("lock {key}: {why}")
            }
            // The order of the hosts begins anew when the keys are free.
            Err(_) => {
                self.progress.vacancy = None;
                return Ok(None);
            }
        };
        let locked: Vec<_> = locks.iter().map(|(key, _)| *key).zip(indexes.iter().copied()).collect();
        let known_offsets = found.token_offsets.clone();
        let fencing_token = found.align_tokens(&locked);
        if found.token_offsets != known_offsets {
            value = found.held_by(&host).to_value();
            // Locking a key again changes only its value.
            let again: Vec<_> = locks.iter().map(|(key, _)| (*key, Expected::Any)).collect();
            if self.session.lock_all(&again, &value).await?.is_err() {
                return Ok(None);
            }
        }
        // A lock index also counts the holders that a deleted key has forgotten. Before cluster version 8, a deletion blocks nothing.
        let was_deleted = |((_, entry), index): (&(String, Option<KvEntry>), &u64)| {
            *index > 1 && entry.as_ref().is_none_or(|entry| entry.lock_index == 0)
        };
        let must_wait = !self.session.has_lease_rule() && entries.all.iter().zip(&indexes).any(was_deleted);
        let start_delay = if must_wait { self.session.lease().stops_within() } else { Duration::ZERO };
        let held = HeldLock { key, former_keys, fencing_token, value, exclusive_until: None };
        Ok(Some(Taken { held, host, found, start_delay }))
    }
}

pub(super) fn readiness_by_record(record: &Record, host: &str) -> Readiness {
    match record.failure_of(host) {
        Some((_, failure)) if failure.failed_starts > 0 => Readiness::Doubtful(failure.cause.clone()),
        Some(_) | None => Readiness::Ready,
    }
}

/// Returns whether no other host can depend on the former keys: each has reported the current key, also those that still have a former
/// name of the service, and no holder has a former key alone. Before the upgrade is finalized, a host could return to its former key.
pub(super) async fn are_former_keys_unused(
    keys: &Keys,
    pair: &Pair,
    session: &Session<'_>,
    context: &Context,
) -> anyhow::Result<bool> {
    let Some(own) = &pair.own else { return Ok(false) };
    let Some(current) = keys.current() else { return Ok(false) };
    let current = [current.to_owned()];
    let has_moved = |instance: &_| pair::reports_as_newest(instance, &current[0]);
    let is_due = !keys.former().is_empty() && session.has_lease_rule() && current[0] == key_of(&own.service_name);
    // A host that sees no other one cannot tell whether those have registered the service yet.
    if !is_due || pair.others.is_empty() || !pair.others.iter().all(has_moved) {
        return Ok(false);
    }
    let session_on = async |key: &str| match context.client.list::<KvEntry>(Path::kv(key)).await {
        Ok(mut entries) => Ok(entries.pop().and_then(|entry| entry.session)),
        Err(error) if error.status() == Some(403) => Ok(None),
        Err(error) => Err(error),
    };
    let holder = session_on(&current[0]).await?;
    for key in keys.former() {
        let instances = match service_of(key) {
            Some(service) => pair::instances(service, &context.client).await?,
            None => Vec::new(),
        };
        let mut holders = instances.iter().filter(|it| it.holder_check().is_some() && it.node.node != own.node);
        let former_holder = session_on(key).await?;
        if !holders.all(has_moved) || (former_holder.is_some() && former_holder != holder) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn is_denied(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ClientError>().is_some_and(|error| error.status() == Some(403))
}

fn describe_holder(entry: &KvEntry) -> String {
    let host = match Record::parse(&entry.value).holder {
        host if host.is_empty() => String::from_utf8_lossy(&entry.value).into_owned(),
        host => host,
    };
    format!("{host} (session {})", entry.session.as_deref().unwrap_or_default())
}
