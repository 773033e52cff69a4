//! Keeps a key from other sessions while its former holder may still be working.
//!
//! A holder relies on its lock for one TTL after a renewal, and then has another TTL to stop. Renewals are not in the log, so a lock that
//! ends early is **blocked** for two TTLs from its end. The former holder lifts the block by releasing the key. Consul's **lock delay**
//! differs in two ways: its client chooses the length, and no release shortens it.

use crate::changes::SessionEndReason;
use crate::codec::{DecodeError, Reader};
use crate::schema::{LOCK_DELAYS, LOCK_DELAYS_BY_END, SESSIONS};
use crate::session_record::{LOCK_DELAY_DEFAULT_NS, Session};
use crate::version::{self, VERSION_OF_LINKS, VERSION_OF_SAFE_DEFAULTS};
use crate::writes::Writes;
use crate::{StateError, View, rows};

/// The longest lock delay. A block has no such limit.
const LOCK_DELAY_MS_MAX: u64 = 60_000;
/// The flags with which `konsulctl lock` and Consul's own clients mark a lock. They never delete a key that they hold.
const CONSUL_LOCK_FLAGS: u64 = 0x2ddc_cbc0_58a5_0c18;

/// The time for which a key cannot be locked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Delay {
    length_ms: u64,
    /// The former holder, if this is a block.
    holder: Option<[u8; 16]>,
}

impl Delay {
    fn lock_delay(length_ms: u64) -> Delay {
        Delay { length_ms: length_ms.min(LOCK_DELAY_MS_MAX), holder: None }
    }

    fn block(session: &Session<'_>) -> Delay {
        let lock_delay_ms = (session.lock_delay_ns / 1_000_000).min(LOCK_DELAY_MS_MAX);
        Delay { length_ms: session.ttl_ms.saturating_mul(2).max(lock_delay_ms), holder: Some(session.id) }
    }

    /// Returns the delay for the keys of a session that ends for this reason.
    pub(crate) fn after_end(w: &Writes<'_>, session: &Session<'_>, why: SessionEndReason) -> Result<Delay, StateError> {
        let lock_delay_ms = session.lock_delay_ns / 1_000_000;
        Ok(match why {
            // Two TTLs have already passed since the last renewal.
            SessionEndReason::Expired if session.is_lease => Delay::lock_delay(0),
            SessionEndReason::DestroyedByClient if session.is_lease => Delay::block(session),
            SessionEndReason::CheckFailed | SessionEndReason::NodeRemoved if relies_on_ttl(w, session)? => {
                Delay::block(session)
            }
            SessionEndReason::NodeRemoved => Delay::lock_delay(lock_delay_ms * forced_end_factor(w)?),
            // Many clients destroy their session in place of a release.
            SessionEndReason::Expired | SessionEndReason::DestroyedByClient | SessionEndReason::CheckFailed => {
                Delay::lock_delay(lock_delay_ms)
            }
        })
    }

    /// Returns the delay for the keys of a session that a restore ends. [`extend_for_restore`] then doubles a lock delay.
    pub(crate) fn after_restore(w: &Writes<'_>, session: &Session<'_>) -> Result<Delay, StateError> {
        if relies_on_ttl(w, session)? {
            return Ok(Delay::block(session));
        }
        Delay::after_end(w, session, SessionEndReason::DestroyedByClient)
    }

    /// Starts this delay for a key, by the cluster clock.
    pub(crate) fn start(self, w: &mut Writes<'_>, key: &[u8]) -> Result<(), StateError> {
        if self.length_ms == 0 {
            return Ok(());
        }
        prune(w)?;
        remove(w, key)?;
        let end = w.times.cluster_ms.saturating_add(self.length_ms).to_be_bytes();
        w.put(LOCK_DELAYS, key, &[&end, self.holder.as_ref().map_or(&[], <[u8; 16]>::as_slice)])?;
        w.put(LOCK_DELAYS_BY_END, &[&end, key].concat(), &[])
    }
}

/// A delay that has started.
#[derive(Debug, Clone, Copy)]
struct StoredDelay {
    end_ms: u64,
    holder: Option<[u8; 16]>,
}

impl StoredDelay {
    fn decode(record: &[u8]) -> Result<StoredDelay, StateError> {
        let decode = || {
            let mut from = Reader::new(record);
            let end_ms = u64::from_be_bytes(from.array("end of a lock delay")?);
            let holder = if from.rest().is_empty() { None } else { Some(from.array("former holder")?) };
            from.expect_end("lock delay")?;
            Ok::<_, DecodeError>(StoredDelay { end_ms, holder })
        };
        decode().map_err(|e| LOCK_DELAYS.damaged(e))
    }

    fn of_key(w: &Writes<'_>, key: &[u8]) -> Result<Option<StoredDelay>, StateError> {
        w.tables.at(LOCK_DELAYS).get(&w.txn, key)?.map(StoredDelay::decode).transpose()
    }
}

/// Returns whether only its TTL protects the holder. Many clients send the default lock delay themselves, so that counts as no choice.
fn relies_on_ttl(w: &Writes<'_>, session: &Session<'_>) -> Result<bool, StateError> {
    let has_only_ttl = session.ttl_ms > 0 && session.lock_delay_ns == LOCK_DELAY_DEFAULT_NS;
    Ok(session.is_lease || (has_only_ttl && version::current(w)? >= VERSION_OF_SAFE_DEFAULTS))
}

/// Returns the factor for the lock delay of a session that the removal of its host or a restore ends. A client that cannot reach the
/// cluster then relies on its lock until its TTL has passed, and only afterwards begins to stop.
fn forced_end_factor(w: &Writes<'_>) -> Result<u64, StateError> {
    Ok(if version::current(w)? >= VERSION_OF_LINKS { 2 } else { 1 })
}

/// Applies [`forced_end_factor`] to the rest of each running lock delay. A block is already long enough.
pub(crate) fn extend_for_restore(w: &mut Writes<'_>) -> Result<(), StateError> {
    let factor = forced_end_factor(w)?;
    if factor == 1 {
        return Ok(());
    }
    let mut running = Vec::new();
    for record in w.tables.at(LOCK_DELAYS).scan_prefix(&w.txn, &[])? {
        let (key, record) = record?;
        let StoredDelay { end_ms, holder } = StoredDelay::decode(record)?;
        if holder.is_none() && end_ms > w.times.cluster_ms {
            running.push((key.to_vec(), end_ms - w.times.cluster_ms));
        }
    }
    running.into_iter().try_for_each(|(key, left_ms)| Delay::lock_delay(left_ms * factor).start(w, &key))
}

/// Blocks a key that is deleted while the session `id` holds it. Other kinds of clients delete their own key in place of a release, and
/// expect it to be free at once.
pub(crate) fn block_deleted_key(w: &mut Writes<'_>, key: &[u8], id: [u8; 16], flags: u64) -> Result<(), StateError> {
    if version::current(w)? < VERSION_OF_SAFE_DEFAULTS {
        return Ok(());
    }
    // A session that deletes its keys at its end is already gone.
    let Some(session) = rows::get::<Session<'_>>(&w.tables, &w.txn, SESSIONS, &id)? else { return Ok(()) };
    if !session.value.is_lease && flags != CONSUL_LOCK_FLAGS {
        return Ok(());
    }
    let block = Delay::block(&session.value);
    block.start(w, key)
}

/// Lifts the block of a key, if this session is its former holder.
pub(crate) fn lift_block(w: &mut Writes<'_>, key: &[u8], session: [u8; 16]) -> Result<(), StateError> {
    if StoredDelay::of_key(w, key)?.is_some_and(|delay| delay.holder == Some(session)) {
        remove(w, key)?;
    }
    Ok(())
}

/// Returns whether a key has a lock delay or a block.
pub(crate) fn is_running(w: &Writes<'_>, key: &[u8]) -> Result<bool, StateError> {
    Ok(StoredDelay::of_key(w, key)?.is_some_and(|delay| delay.end_ms > w.times.cluster_ms))
}

fn remove(w: &mut Writes<'_>, key: &[u8]) -> Result<(), StateError> {
    if let Some(delay) = StoredDelay::of_key(w, key)? {
        w.delete(LOCK_DELAYS, key)?;
        w.delete(LOCK_DELAYS_BY_END, &[&delay.end_ms.to_be_bytes(), key].concat())?;
    }
    Ok(())
}

/// Deletes the delays that have passed.
fn prune(w: &mut Writes<'_>) -> Result<(), StateError> {
    // Each key of `LOCK_DELAYS_BY_END` is the big-endian end of a delay, followed by the locked key. So bytes compare like times.
    let now = w.times.cluster_ms.to_be_bytes();
    while let Some((order, _)) = w.tables.at(LOCK_DELAYS_BY_END).first(&w.txn)? {
        if order >= now.as_slice() {
            break;
        }
        let order = order.to_vec();
        w.delete(LOCK_DELAYS, &order[now.len()..])?;
        w.delete(LOCK_DELAYS_BY_END, &order)?;
    }
    Ok(())
}

/// A key that waits for the release of its former holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockedKey<'a> {
    /// The key, which may not exist.
    pub key: &'a [u8],
    /// The former holder, which may have ended.
    pub session: [u8; 16],
    /// The time until the key is free without that release.
    pub left_ms: u64,
}

impl View {
    /// Returns up to `keys_max` keys that are blocked at this time of the cluster clock, in key order. With `session`, returns only those
    /// of that former holder.
    pub fn blocked_keys(
        &self,
        cluster_ms: u64,
        session: Option<[u8; 16]>,
        keys_max: usize,
    ) -> Result<Vec<BlockedKey<'_>>, StateError> {
        let mut blocked = Vec::new();
        for record in self.store.tables.at(LOCK_DELAYS).scan_prefix(&self.txn, &[])? {
            if blocked.len() == keys_max {
                break;
            }
            let (key, record) = record?;
            if let StoredDelay { end_ms, holder: Some(holder) } = StoredDelay::decode(record)?
                && end_ms > cluster_ms
                && session.is_none_or(|session| session == holder)
            {
                blocked.push(BlockedKey { key, session: holder, left_ms: end_ms - cluster_ms });
            }
        }
        Ok(blocked)
    }
}
