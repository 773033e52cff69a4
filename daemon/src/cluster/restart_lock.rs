//! The restart lock: only one member restarts at a time. Otherwise two members that were both allowed
//! to restart could stop at the same time.
//!
//! The lock is a record of the replicated state. The node releases it when it is healthy again. If the node never does, the lock
//! expires after a short time. A node that is away for longer counts as missing, and that alone keeps the others from restarting.
//! Knows nothing about: who asked for the restart, whether the others can do without the node.

use crate::raft::{Consensus, Consistency, ProposeError, ReadError};
use konsul_state::{StateError, View, WriteClusterRecord, decode_versioned, encode_versioned, fields};

/// Key of the record.
const RECORD_KEY: &[u8] = b"restart-turn";
const FORMAT_VERSION: u8 = 1;
/// How long the lock lasts: from the permission to stop until the node has stopped.
const TTL_MS: u64 = 30_000;
/// Longest time that a lock may have left. A later end comes from a host with a wrong clock, and does not delay other members.
const TTL_MS_MAX: u64 = 4 * TTL_MS;
/// How often taking the lock is tried. Members that ask at the same time get it one after the other.
const ATTEMPTS_MAX: usize = 10;

/// The restart lock of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestartLockRecord {
    pub node_id: u64,
    pub name: String,
    /// When it expires, by the clock of the node that took it; 0: it was released.
    pub expires_at_ms: u64,
}

/// The reason why this node does not have the lock.
#[derive(Debug, thiserror::Error)]
pub enum RestartLockError {
    #[error("read the restart lock")]
    State(#[from] StateError),
    #[error("read the restart lock")]
    Read(#[from] ReadError),
    #[error("write the restart lock")]
    Propose(#[from] ProposeError),
    #[error("{name} is restarting, for at most {remaining_s} s; try again when it is back")]
    HeldByOtherNode { name: String, remaining_s: u64 },
    #[error("too many nodes requested a restart at the same time; try again")]
    TooManyContenders,
}

fields!(RestartLockRecord { node_id, name, expires_at_ms });

impl RestartLockRecord {
    /// Returns how long the lock still lasts; `None`: it has expired or was released.
    fn remaining_ms(&self, now_ms: u64) -> Option<u64> {
        let left = self.expires_at_ms.checked_sub(now_ms)?;
        (1..=TTL_MS_MAX).contains(&left).then_some(left)
    }
}

/// Returns the last lock and the index of its record.
fn read_lock(view: &View) -> Result<(Option<RestartLockRecord>, u64), StateError> {
    let Some((record, index)) = view.cluster_record(RECORD_KEY)? else { return Ok((None, 0)) };
    let lock = decode_versioned(FORMAT_VERSION, "restart lock", record);
    let lock = lock.map_err(|source| StateError::DamagedRecord { table: "records", source })?;
    Ok((Some(lock), index.get()))
}

/// Takes the lock for this node, unless another node holds it. A second call renews it.
pub async fn acquire(consensus: &Consensus, now_ms: u64) -> Result<RestartLockRecord, RestartLockError> {
    let identity = consensus.identity();
    for _ in 0..ATTEMPTS_MAX {
        // Read with the leader's confirmation, because the state of this node may be out of date.
        let permit = consensus.permit(Consistency::Leader).await?;
        let (held, index) = read_lock(&consensus.view(&permit)?)?;
        if let Some(held) = held.filter(|held| held.node_id != identity.node_id)
            && let Some(left_ms) = held.remaining_ms(now_ms)
        {
            return Err(RestartLockError::HeldByOtherNode { name: held.name, remaining_s: left_ms.div_ceil(1_000) });
        }
        let lock = RestartLockRecord {
            node_id: identity.node_id,
            name: identity.name.clone(),
            expires_at_ms: now_ms + TTL_MS,
        };
        if write_lock_if_unchanged(consensus, &lock, index).await? {
            return Ok(lock);
        }
    }
    Err(RestartLockError::TooManyContenders)
}

/// Releases the lock after this node is healthy again. Does nothing if this node does not hold it.
pub async fn release(consensus: &Consensus) -> Result<(), RestartLockError> {
    for _ in 0..ATTEMPTS_MAX {
        let permit = consensus.permit(Consistency::Leader).await?;
        let (held, index) = read_lock(&consensus.view(&permit)?)?;
        let own = held.filter(|held| held.node_id == consensus.identity().node_id && held.expires_at_ms > 0);
        let Some(own) = own else { return Ok(()) };
        if write_lock_if_unchanged(consensus, &RestartLockRecord { expires_at_ms: 0, ..own }, index).await? {
            return Ok(());
        }
    }
    Err(RestartLockError::TooManyContenders)
}

/// Writes the lock. Returns false if another member changed it since `index`.
async fn write_lock_if_unchanged(
    consensus: &Consensus,
    lock: &RestartLockRecord,
    index: u64,
) -> Result<bool, ProposeError> {
    let value = encode_versioned(FORMAT_VERSION, lock);
    Ok(consensus.propose(&WriteClusterRecord { key: RECORD_KEY, value: &value, index }).await?.outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock_expiring_at(expires_at_ms: u64) -> RestartLockRecord {
        RestartLockRecord { node_id: 3, name: "n3".to_owned(), expires_at_ms }
    }

    #[test]
    fn a_restart_lock_round_trips() {
        for lock in [lock_expiring_at(0), lock_expiring_at(1_800_000_000_000)] {
            assert_eq!(decode_versioned(FORMAT_VERSION, "turn", &encode_versioned(FORMAT_VERSION, &lock)), Ok(lock));
        }
    }

    #[test]
    fn a_restart_lock_expires_even_with_a_wrong_clock() {
        let now = 1_800_000_000_000;
        let table = [
            (0, None),
            (now, None),
            (now + 1, Some(1)),
            (now + TTL_MS, Some(TTL_MS)),
            (now + TTL_MS_MAX, Some(TTL_MS_MAX)),
            (now + TTL_MS_MAX + 1, None),
        ];
        for (until_ms, left) in table {
            assert_eq!(lock_expiring_at(until_ms).remaining_ms(now), left, "{until_ms}");
        }
    }
}
