//! Copies keys, sessions and locks.

use crate::{
    client::{ApiRequest, Client, path::Path},
    format::{checksum::Checksum, duration},
    import::transfer::PlanItem,
    migration::{
        consul::objects::unsupported_key_item,
        loss::{LossKind, Losses},
    },
    output::shorten_for_cell,
};
use anyhow::{Context as _, bail, ensure};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use hyper::StatusCode;
use konsul_api::{
    kv::{KvEntry, NOTIFICATIONS_KEY},
    number::to_u64,
    session::{Session, SessionCreated},
    txn::{KvOp, TxnOp},
};
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    io::{Read as _, Write as _},
    time::Duration,
};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};

/// A request with all keys may take this long. The limit of the attempt is lower.
const BULK_TIMEOUT: Duration = Duration::from_secs(3600);
const CONCURRENT_REQUESTS_MAX: usize = 32;
/// Consul's limits for a transaction. Values grow by a third in JSON.
const TXN_OPS_MAX: usize = 64;
const TXN_BYTES_MAX: usize = 256 << 10;
/// The longest lock delay of both systems.
const LOCK_DELAY_MAX: Duration = Duration::from_secs(61);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The shortest TTL of a session in Consul, which ends it after twice this time.
const CONSUL_SESSION_TTL_MIN: &str = "10s";

async fn read_all_entries(system: &Client) -> anyhow::Result<Vec<KvEntry>> {
    let request = ApiRequest::get("/v1/kv/?recurse").extend_timeout(BULK_TIMEOUT);
    let response = system.send_allowing_status(&request, StatusCode::NOT_FOUND).await?.require_unfiltered()?;
    let is_empty = response.status == StatusCode::NOT_FOUND;
    let bytes = response.bytes().await?;
    // On another thread, so that heartbeats continue.
    spawn_blocking(move || if is_empty { Ok(Vec::new()) } else { Ok(serde_json::from_slice(&bytes)?) }).await?
}

async fn read_sessions(system: &Client) -> anyhow::Result<BTreeMap<String, Session>> {
    let mut sessions = BTreeMap::new();
    for mut session in system.list::<Value>("/v1/session/list").await? {
        // Go writes an empty list as null.
        if let Some(fields) = session.as_object_mut() {
            fields.retain(|_, value| !value.is_null());
        }
        let session: Session = serde_json::from_value(session)?;
        sessions.insert(session.id.clone(), session);
    }
    Ok(sessions)
}

async fn run_concurrently<T>(
    items: impl IntoIterator<Item = T>,
    work: impl AsyncFn(T) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    stream::iter(items).map(|item| work(item)).buffer_unordered(CONCURRENT_REQUESTS_MAX).try_collect().await
}

fn txn_op(verb: &str, entry: &KvEntry, session: &str) -> TxnOp {
    let key = entry.key.clone();
    let value = entry.value.clone();
    TxnOp { kv: KvOp { verb: verb.to_owned(), key, value, flags: entry.flags, index: 0, session: session.to_owned() } }
}

/// Returns whether the transaction was applied. Unlike a path, it can name every key.
async fn try_apply_txn(ops: &[TxnOp], system: &Client) -> anyhow::Result<bool> {
    let response = system.send_allowing_status(&ApiRequest::put("/v1/txn").json(&ops)?, StatusCode::CONFLICT).await?;
    let is_applied = response.status.is_success();
    response.bytes().await?;
    Ok(is_applied)
}

/// Locks a key. A session of an earlier attempt may have expired, and left a lock delay.
async fn lock_key(entry: &KvEntry, session: &str, system: &Client) -> anyhow::Result<()> {
    let end = Instant::now() + LOCK_DELAY_MAX;
    while !try_apply_txn(&[txn_op("lock", entry, session)], system).await? {
        ensure!(Instant::now() < end, "the lock on {} cannot be acquired", shorten_for_cell(&entry.key));
        sleep(RETRY_DELAY).await;
    }
    Ok(())
}

/// Ends the sessions that are not kept. It releases their locks first, which avoids the lock delay.
async fn end_sessions(is_kept: impl Fn(&str) -> bool, system: &Client) -> anyhow::Result<()> {
    let ending: BTreeSet<String> = read_sessions(system).await?.into_keys().filter(|id| !is_kept(id)).collect();
    if ending.is_empty() {
        return Ok(());
    }
    let entries = read_all_entries(system).await?;
    let held = entries.iter().filter_map(|entry| Some((entry, ending.get(entry.session.as_ref()?)?)));
    run_concurrently(held, async |(entry, id)| try_apply_txn(&[txn_op("unlock", entry, id)], system).await.map(drop))
        .await?;
    run_concurrently(&ending, async |id| {
        system.send_for_json::<bool>(&ApiRequest::put(format!("/v1/session/destroy/{id}"))).await?;
        Ok(())
    })
    .await
}

/// Ends all sessions of Konsul, which no client uses before the switch.
pub(super) async fn clear_sessions(konsul: &Client) -> anyhow::Result<()> {
    end_sessions(|_| false, konsul).await
}

async fn replace_keys(lines: Vec<u8>, count: usize, beyond: u64, konsul: &Client) -> anyhow::Result<()> {
    let path = Path::new("/v1/internal/migration/keys").with_param("count", &count).with_param("beyond", &beyond);
    konsul
        .send_for_json::<u64>(&ApiRequest::put(path).bytes(lines).extend_timeout(BULK_TIMEOUT))
        .await
        .context("copy the keys")?;
    Ok(())
}

/// Continues the log of a new cluster beyond this index. Everything that it stores later has a higher one than in Consul.
pub(crate) async fn raise_index_of_konsul(beyond: u64, konsul: &Client) -> anyhow::Result<()> {
    replace_keys(Vec::new(), 0, beyond, konsul).await
}

/// Replaces the keys and sessions of Konsul by those of Consul, whose log ends before the index `beyond`. Returns what stays behind.
pub(super) async fn copy_to_konsul(consul: &Client, konsul: &Client, beyond: u64) -> anyhow::Result<Vec<String>> {
    clear_sessions(konsul).await?;
    let entries = read_all_entries(consul).await?;
    let sessions = read_sessions(consul).await?;
    let losses = entries
        .iter()
        .filter_map(|entry| unsupported_key_item(&entry.key))
        .filter_map(PlanItem::not_copied_message)
        .collect();
    let EncodedKeys { lines, count, held } = spawn_blocking(move || EncodedKeys::new(entries)).await??;
    replace_keys(lines, count, beyond, konsul).await?;
    run_concurrently(sessions.values(), async |session| copy_session(session, konsul).await).await?;
    // While Consul runs, a session may have ended since the keys were read.
    let held = held.iter().filter_map(|entry| Some((entry, sessions.get(entry.session.as_ref()?)?)));
    run_concurrently(held, async |(entry, session)| lock_key(entry, &session.id, konsul).await).await?;
    Ok(losses)
}

/// The keys that Konsul supports.
struct EncodedKeys {
    /// One line of JSON for each key.
    lines: Vec<u8>,
    count: usize,
    /// Those that are locked.
    held: Vec<KvEntry>,
}

impl EncodedKeys {
    fn new(mut entries: Vec<KvEntry>) -> anyhow::Result<Self> {
        entries.retain(|entry| unsupported_key_item(&entry.key).is_none());
        let mut lines = Vec::new();
        for entry in &entries {
            serde_json::to_writer(&mut lines, entry)?;
            lines.push(b'\n');
        }
        let count = entries.len();
        entries.retain(|entry| entry.session.is_some());
        Ok(Self { lines, count, held: entries })
    }
}

/// Creates the session in Konsul, with its id. A failure is no loss that could be accepted: without its session, a lock would
/// get a second holder.
async fn copy_session(session: &Session, konsul: &Client) -> anyhow::Result<()> {
    let checks: BTreeSet<&String> = session.node_checks.iter().chain(&session.checks).collect();
    let body = json!({
        "Name": session.name,
        "Node": session.node,
        "LockDelay": format!("{}ns", session.lock_delay),
        "Behavior": session.behavior,
        "TTL": session.ttl,
        "NodeChecks": checks,
        "ServiceChecks": session.service_checks,
    });
    let request = ApiRequest::put(format!("/v1/internal/migration/session/{}", session.id)).json(&body)?;
    if let Err(error) = konsul.send_for_json::<SessionCreated>(&request).await {
        // The id would let a reader of the message end the session.
        let reason = error.to_string().replace(&session.id, "…");
        bail!("copy the session {:?} on {}: {reason}", session.name, session.node);
    }
    Ok(())
}

/// Ends the sessions of Consul that Konsul lacks, and renews the others, which their clients cannot do yet.
pub(super) async fn sync_sessions(konsul: &Client, consul: &Client) -> anyhow::Result<()> {
    let alive = read_sessions(konsul).await?;
    end_sessions(|id| alive.contains_key(id), consul).await?;
    run_concurrently(read_sessions(consul).await?.into_keys(), async |id| {
        let renewal = ApiRequest::put(format!("/v1/session/renew/{id}"));
        consul.send_allowing_status(&renewal, StatusCode::NOT_FOUND).await?.bytes().await?;
        Ok(())
    })
    .await
}

/// Makes the keys of Consul equal to those of Konsul. It compares all, because Consul may have committed a write after it was copied.
/// Returns the keys that are locked in Konsul, and what stays behind.
pub(super) async fn copy_to_consul(konsul: &Client, consul: &Client) -> anyhow::Result<(Vec<KvEntry>, Vec<String>)> {
    let consul_entries = read_all_entries(consul).await?.into_iter().map(|entry| (entry.key.clone(), entry));
    // The loop removes each key that Konsul has, too.
    let mut only_in_consul: BTreeMap<String, KvEntry> = consul_entries.collect();
    let mut locked = Vec::new();
    let mut losses = Vec::new();
    let mut ops = Vec::new();
    for entry in read_all_entries(konsul).await?.into_iter().filter(|entry| entry.key != NOTIFICATIONS_KEY) {
        if !entry.key_bytes.is_empty() {
            losses.push(format!("key {}: its name is not UTF-8", shorten_for_cell(&entry.key)));
            continue;
        }
        let in_consul = only_in_consul.remove(&entry.key);
        let holder_in_consul = in_consul.as_ref().and_then(|in_consul| in_consul.session.as_deref());
        if let Some(holder) = holder_in_consul
            && entry.session.as_deref() != Some(holder)
        {
            try_apply_txn(&[txn_op("unlock", &entry, holder)], consul).await?;
        }
        let is_current =
            in_consul.is_some_and(|in_consul| in_consul.value == entry.value && in_consul.flags == entry.flags);
        if !is_current {
            ops.push(txn_op("set", &entry, ""));
        }
        if entry.session.is_some() {
            locked.push(entry);
        }
    }
    let deleted = only_in_consul.into_values().filter(|entry| unsupported_key_item(&entry.key).is_none());
    ops.extend(deleted.map(|entry| txn_op("delete", &KvEntry { value: Vec::new(), ..entry }, "")));
    run_concurrently(txn_batches(&ops), async |batch| write_batch(batch, consul).await).await?;
    Ok((locked, losses))
}

/// Splits the operations into transactions within Consul's limits. An operation that is too large by itself is alone in its batch.
fn txn_batches(ops: &[TxnOp]) -> Vec<&[TxnOp]> {
    let mut batches = Vec::new();
    let mut start = 0;
    let mut bytes = 0;
    for (position, op) in ops.iter().enumerate() {
        let op_bytes = op.kv.key.len() + op.kv.value.len();
        let batch = &ops[start..position];
        if !batch.is_empty() && (batch.len() == TXN_OPS_MAX || bytes + op_bytes > TXN_BYTES_MAX) {
            batches.push(batch);
            start = position;
            bytes = 0;
        }
        bytes += op_bytes;
    }
    if start < ops.len() {
        batches.push(&ops[start..]);
    }
    batches
}

async fn write_batch(batch: &[TxnOp], consul: &Client) -> anyhow::Result<()> {
    let is_written = match batch {
        // A value that is too large for a transaction is written with a plain request.
        [TxnOp { kv }] if kv.value.len() > TXN_BYTES_MAX => {
            let path = Path::kv(&kv.key).with_param("flags", &kv.flags);
            consul.send_for_json(&ApiRequest::put(path).bytes(kv.value.clone())).await?
        }
        _ => try_apply_txn(batch, consul).await?,
    };
    ensure!(is_written, "Consul refuses a change of {} or of the keys after it", shorten_for_cell(&batch[0].kv.key));
    Ok(())
}

fn has_ttl(session: &Session) -> bool {
    duration::parse_go(&session.ttl).is_some_and(|ttl| !ttl.is_zero())
}

/// Names the locks whose sessions Consul lacks. They began after the switch, or Consul has ended them because their host was slow to
/// rejoin, as with `auto_encrypt`.
pub(super) async fn locks_of_ending_sessions(
    held: &[KvEntry],
    switched_index: Option<u64>,
    konsul: &Client,
    consul: &Client,
) -> anyhow::Result<Losses> {
    let in_konsul = read_sessions(konsul).await?;
    let in_consul = read_sessions(consul).await?;
    let mut losses = Vec::new();
    for entry in held {
        let Some(session) = entry.session.as_ref().and_then(|id| in_konsul.get(id)) else { continue };
        if in_consul.contains_key(&session.id) {
            continue;
        }
        let effect = if has_ttl(session) {
            "the key stays locked for twice its TTL and its lock delay"
        } else {
            "it has no TTL, so stop the holder first, which may not notice that"
        };
        let text =
            format!("the lock on {}: its session on {} ends; {effect}", shorten_for_cell(&entry.key), session.node);
        losses.push((loss_kind_of(session, switched_index), text));
    }
    Ok(losses.into_iter().collect())
}

fn loss_kind_of(session: &Session, switched_index: Option<u64>) -> LossKind {
    let is_new = switched_index.is_some_and(|index| session.create_index > index);
    if is_new && has_ttl(session) { LossKind::NewSessions } else { LossKind::Sessions }
}

/// Names the sessions that a restart of their agent may end, because its checks begin as critical.
pub(super) async fn sessions_with_checks(system: &Client) -> anyhow::Result<Vec<String>> {
    let why = "it depends on a check, and may end when Consul restarts";
    let bound = read_sessions(system).await?.into_values().filter(depends_on_check);
    Ok(bound.map(|session| format!("session {:?} on {}: {why}", session.name, session.node)).collect())
}

fn depends_on_check(session: &Session) -> bool {
    let of_services = session.service_checks.iter().flatten().map(|check| &check.id);
    session.node_checks.iter().chain(&session.checks).chain(of_services).any(|id| id != "serfHealth")
}

/// Locks these keys in Consul. Consul cannot create a session with a given id, so a placeholder session holds the locks of each session
/// that it lacks. The placeholder expires when the former holder must have noticed its loss. It has that holder's host and lock delay,
/// because Consul also ends the sessions of a host that it removes.
pub(super) async fn lock_in_consul(held: &[KvEntry], konsul: &Client, consul: &Client) -> anyhow::Result<()> {
    let known = read_sessions(consul).await?;
    run_concurrently(read_sessions(konsul).await?.into_values(), async |session| {
        let keys: Vec<&KvEntry> = held.iter().filter(|entry| entry.session.as_ref() == Some(&session.id)).collect();
        let needs_placeholder = !keys.is_empty() && !known.contains_key(&session.id);
        let id = if needs_placeholder { create_placeholder_session(&session, consul).await? } else { session.id };
        run_concurrently(keys, async |entry| lock_key(entry, &id, consul).await).await
    })
    .await
}

/// Returns the id of the new session.
async fn create_placeholder_session(session: &Session, consul: &Client) -> anyhow::Result<String> {
    let body = json!({
        "Name": format!("{} (ended by `konsulctl migrate back`)", session.name),
        "Node": session.node,
        "LockDelay": format!("{}ns", session.lock_delay),
        "Behavior": session.behavior,
        "Checks": [],
        "TTL": if has_ttl(session) { &session.ttl } else { CONSUL_SESSION_TTL_MIN },
    });
    Ok(consul.send_for_json::<SessionCreated>(&ApiRequest::put("/v1/session/create").json(&body)?).await?.id)
}

/// Continues Consul's log after this index, so that blocking queries with an index of Konsul return at the next change. Consul does that
/// when it restores a snapshot with such an index, so it gets its own state back in this form.
pub(super) async fn raise_index_of_consul(index: u64, consul: &Client) -> anyhow::Result<()> {
    let download = ApiRequest::get("/v1/snapshot").extend_timeout(BULK_TIMEOUT);
    let archive = consul.send_expecting_success(&download).await?.bytes().await?;
    let archive =
        spawn_blocking(move || snapshot_with_index(&archive, index)).await?.context("read Consul's snapshot")?;
    let restore = ApiRequest::put("/v1/snapshot").bytes(archive).extend_timeout(BULK_TIMEOUT);
    consul.send_expecting_success(&restore).await?.bytes().await?;
    Ok(())
}

/// Returns a copy of Consul's snapshot archive with this index in its metadata, and with new checksums.
fn snapshot_with_index(archive: &[u8], index: u64) -> anyhow::Result<Vec<u8>> {
    let mut changed = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
    let mut sums = String::new();
    for entry in tar::Archive::new(GzDecoder::new(archive)).entries()? {
        let mut entry = entry?;
        let name = entry.path()?.display().to_string();
        let mut content = Vec::new();
        entry.read_to_end(&mut content)?;
        if name == "meta.json" {
            let mut meta: Value = serde_json::from_slice(&content)?;
            meta["Index"] = index.into();
            content = meta.to_string().into_bytes();
        }
        // This is the last file, so `sums` covers all others.
        if name == "SHA256SUMS" {
            content = sums.clone().into_bytes();
        }
        let mut sum = Checksum::default();
        sum.write_all(&content)?;
        sums.push_str(&format!("{}  {name}\n", sum.into_hex()));
        let mut header = entry.header().clone();
        header.set_size(to_u64(content.len()));
        changed.append_data(&mut header, name, content.as_slice())?;
    }
    Ok(changed.into_inner()?.finish()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::migration::record::MigrationState;

    #[test]
    fn only_a_session_with_a_ttl_that_began_after_the_switch_ends_without_consent() {
        for (create_index, ttl, switched_index, is_accepted) in [
            (11, "15s", Some(10), true),
            (10, "15s", Some(10), false),
            (11, "", Some(10), false),
            (11, "15s", None, false),
        ] {
            let session =
                json!({ "ID": "s", "Name": "", "Node": "n1", "LockDelay": 0, "TTL": ttl, "CreateIndex": create_index });
            let kind = loss_kind_of(&serde_json::from_value(session).expect("a session"), switched_index);
            assert_eq!(
                MigrationState::default().accepts_loss(kind),
                is_accepted,
                "{create_index} {ttl} {switched_index:?}"
            );
        }
    }
}
