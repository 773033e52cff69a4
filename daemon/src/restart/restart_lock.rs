//! The restart lock: only one host restarts or reboots at a time. Otherwise two hosts that were both allowed to stop could stop at the same
//! time.
//!
//! The lock is one record of the replicated state, which is only written if it has not changed since it was read. A member that restarts
//! releases it when it is healthy again. If the member never does, the lock expires after a short time. A member that is away for longer counts
//! as missing, and that alone keeps the other members from restarting. The turn of a [reboot](super::reboot) never expires.
//! Knows nothing about: who asked for the restart, whether the others can do without the host.

use super::reboot_impact::HealthBaseline;
use konsul_replication::raft::{Consensus, Consistency, ProposeError, ReadError};
use konsul_state::{DecodeError, StateError, View, WriteClusterRecord, decode_versioned, encode_versioned, fields};

/// Key of the record.
const RECORD_KEY: &[u8] = b"restart-turn";
const RESTART_FORMAT: u8 = 1;
/// Written from cluster version 5 on.
const REBOOT_FORMAT: u8 = 2;
/// How long the lock of a restart lasts: from the permission to stop until the node has stopped.
const TTL_MS: u64 = 30_000;
/// Longest time that a lock may have left. A later end comes from a host with a wrong clock, and does not delay other members.
const TTL_MS_MAX: u64 = 4 * TTL_MS;
/// How often a change of the lock is tried. Hosts that ask at the same time get it one after the other.
const ATTEMPTS_MAX: usize = 10;

/// The restart lock of a member that restarts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RestartLockRecord {
    pub node_id: u64,
    pub name: String,
    /// When it expires, by the clock of the node that took it; 0: it was released.
    pub expires_at_ms: u64,
}

fields!(RestartLockRecord { node_id, name, expires_at_ms });

/// One boot of a server or an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostBoot {
    pub name: String,
    /// The id of the host in the catalog. A new host with the same name has another one.
    pub node_uuid: String,
    /// The kernel's boot id.
    pub boot_id: String,
}

fields!(HostBoot { name, node_uuid, boot_id });

/// The restart lock of a host that reboots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RebootTurn {
    /// The host, and the boot that it ends.
    pub host: HostBoot,
    pub began_ms: u64,
    /// From this time on, the reboot is a problem.
    pub due_ms: u64,
    /// Whether the host has reported another boot.
    pub has_booted: bool,
    pub baseline: HealthBaseline,
}

fields!(RebootTurn { host, began_ms, due_ms, has_booted, baseline });

/// The content of the record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RestartLock {
    Restart(RestartLockRecord),
    Reboot(RebootTurn),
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
    #[error("{holder}; try again when it is back")]
    HeldByOtherNode { holder: String },
    #[error("too many nodes requested a restart at the same time; try again")]
    TooManyContenders,
}

impl RestartLockRecord {
    /// Returns how long the lock still lasts; `None`: it has expired or was released.
    fn remaining_ms(&self, now_ms: u64) -> Option<u64> {
        let left = self.expires_at_ms.checked_sub(now_ms)?;
        (1..=TTL_MS_MAX).contains(&left).then_some(left)
    }
}

impl HostBoot {
    /// Returns whether the host still belongs to the cluster. A removal, a recovery and an offline restore all take its id away.
    pub(super) fn is_in_cluster(&self, view: &View) -> Result<bool, StateError> {
        Ok(view.node(&self.name)?.is_some_and(|row| row.value.id == self.node_uuid))
    }
}

impl RebootTurn {
    /// Returns whether the reboot has taken too long. A beginning in the future comes from a wrong clock, and must not hide that.
    pub fn is_overdue(&self, now_ms: u64) -> bool {
        now_ms >= self.due_ms || self.began_ms > now_ms + TTL_MS_MAX
    }
}

impl RestartLock {
    pub(super) fn released() -> RestartLock {
        RestartLock::Restart(RestartLockRecord::default())
    }

    /// Says which host has the lock; `None`: it is free.
    pub(super) fn describe_holder(&self, now_ms: u64) -> Option<String> {
        match self {
            RestartLock::Restart(lock) => lock
                .remaining_ms(now_ms)
                .map(|left_ms| format!("{} is restarting, for at most {} s", lock.name, left_ms.div_ceil(1_000))),
            RestartLock::Reboot(turn) if turn.is_overdue(now_ms) => {
                Some(format!("the reboot of {} is overdue (see `konsulctl doctor`)", turn.host.name))
            }
            RestartLock::Reboot(turn) => Some(format!("{} is rebooting", turn.host.name)),
        }
    }

    fn encode(&self) -> Vec<u8> {
        match self {
            RestartLock::Restart(lock) => encode_versioned(RESTART_FORMAT, lock),
            RestartLock::Reboot(turn) => encode_versioned(REBOOT_FORMAT, turn),
        }
    }

    fn decode(record: &[u8]) -> Result<RestartLock, DecodeError> {
        match record.first() {
            Some(&RESTART_FORMAT) => decode_versioned(RESTART_FORMAT, "restart lock", record).map(RestartLock::Restart),
            Some(_) | None => decode_versioned(REBOOT_FORMAT, "restart lock", record).map(RestartLock::Reboot),
        }
    }
}

/// Returns the lock and the index of its record. The turn of a removed host counts as released.
pub(super) fn read_lock(view: &View) -> Result<(RestartLock, u64), StateError> {
    let Some((record, index)) = view.cluster_record(RECORD_KEY)? else { return Ok((RestartLock::released(), 0)) };
    let lock = match RestartLock::decode(record) {
        Ok(RestartLock::Reboot(turn)) if !turn.host.is_in_cluster(view)? => RestartLock::released(),
        Ok(lock) => lock,
        Err(source) => return Err(StateError::DamagedRecord { table: "records", source }),
    };
    Ok((lock, index.get()))
}

/// Changes the lock atomically. `decide` returns the new lock, if it changes, and the result. It runs again after a concurrent change.
pub(super) async fn update<T>(
    consensus: &Consensus,
    decide: impl Fn(&View, RestartLock) -> Result<(Option<RestartLock>, T), RestartLockError>,
) -> Result<T, RestartLockError> {
    for _ in 0..ATTEMPTS_MAX {
        // Read with the leader's confirmation, because the state of this node may be out of date.
        let permit = consensus.permit(Consistency::Strong).await?;
        // The view ends before the proposal.
        let (value, index, result) = {
            let view = consensus.view(&permit)?;
            let (lock, index) = read_lock(&view)?;
            let (changed_lock, result) = decide(&view, lock)?;
            let Some(changed_lock) = changed_lock else { return Ok(result) };
            (changed_lock.encode(), index, result)
        };
        let is_written =
            consensus.propose(&WriteClusterRecord { key: RECORD_KEY, value: &value, index }).await?.outcome;
        if is_written {
            return Ok(result);
        }
    }
    Err(RestartLockError::TooManyContenders)
}

/// Takes the lock for a restart of this node, unless another node holds it or a host reboots. A second call renews it.
pub async fn acquire(consensus: &Consensus, now_ms: u64) -> Result<RestartLockRecord, RestartLockError> {
    let identity = consensus.identity();
    let own =
        RestartLockRecord { node_id: identity.node_id, name: identity.name.clone(), expires_at_ms: now_ms + TTL_MS };
    update(consensus, |_, held| {
        let is_own = matches!(&held, RestartLock::Restart(lock) if lock.node_id == own.node_id);
        if !is_own && let Some(holder) = held.describe_holder(now_ms) {
            return Err(RestartLockError::HeldByOtherNode { holder });
        }
        Ok((Some(RestartLock::Restart(own.clone())), own.clone()))
    })
    .await
}

/// Releases the lock after this node has restarted and is healthy again. Does nothing if this node does not hold it for a restart.
pub async fn release(consensus: &Consensus) -> Result<(), RestartLockError> {
    let node_id = consensus.identity().node_id;
    update(consensus, |_, held| {
        let is_own = matches!(held, RestartLock::Restart(lock) if lock.node_id == node_id && lock.expires_at_ms > 0);
        Ok((is_own.then(RestartLock::released), ()))
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock_expiring_at(expires_at_ms: u64) -> RestartLockRecord {
        RestartLockRecord { node_id: 3, name: "n3".to_owned(), expires_at_ms }
    }

    fn turn_between(began_ms: u64, due_ms: u64) -> RebootTurn {
        let host = HostBoot { name: "a1".to_owned(), node_uuid: "u".to_owned(), boot_id: "b".to_owned() };
        RebootTurn { host, began_ms, due_ms, has_booted: true, baseline: HealthBaseline::default() }
    }

    #[test]
    fn the_bytes_of_the_lock_stay_the_same() {
        let table: [(RestartLock, &[u8]); 2] = [
            (RestartLock::Restart(lock_expiring_at(9)), b"\x01\x03\x02n3\x09"),
            (RestartLock::Reboot(turn_between(7, 9)), b"\x02\x02a1\x01u\x01b\x07\x09\x01\x00\x00"),
        ];
        for (lock, bytes) in table {
            assert_eq!(lock.encode(), bytes);
            assert_eq!(RestartLock::decode(bytes), Ok(lock));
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

    #[test]
    fn the_turn_of_a_reboot_never_expires_but_becomes_overdue_even_with_a_wrong_clock() {
        let turn = turn_between(1_000_000, 2_000_000);
        for (now_ms, is_overdue) in [(999_000, false), (1_999_999, false), (2_000_000, true), (0, true)] {
            assert_eq!(turn.is_overdue(now_ms), is_overdue, "{now_ms}");
            assert!(RestartLock::Reboot(turn.clone()).describe_holder(now_ms).is_some());
        }
    }
}
