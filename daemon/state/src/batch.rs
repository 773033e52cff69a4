//! One write transaction: applies a run of commands and makes them visible together.

use crate::kv::{history, tombstone};
use crate::schema::{SM, sm};
use crate::store::Store;
use crate::version::VERSION_OF_SESSIONS;
use crate::view::read_applied_index;
use crate::writes::Writes;
use crate::{Changes, Command, CommandTimes, Index, Outcome, StateError, lock, times, version};

/// The largest size of all transaction results in one log entry. A single transaction has a lower limit, so only a group with many
/// transactions can reach this one.
const LOG_ENTRY_RESULT_BYTES_MAX: usize = 64 << 20;

/// A run of commands that become visible together.
pub struct Batch<'s> {
    writes: Writes<'s>,
    applied: Index,
    last_command_index: Index,
    result_bytes: usize,
    cluster_version_at_start: u32,
}

impl Store {
    /// Begins a write transaction. There is only one writer at a time, and the caller is responsible for the order.
    pub fn batch(&self) -> Result<Batch<'_>, StateError> {
        let mut writes = Writes::begin(self)?;
        let cluster_version_at_start = version::current(&writes)?;
        version::select_history_rules(&mut writes, cluster_version_at_start);
        let applied = read_applied_index(&writes.tables, &writes.txn)?;
        Ok(Batch { writes, applied, last_command_index: applied, result_bytes: 0, cluster_version_at_start })
    }
}

impl Batch<'_> {
    /// Applies one encoded command at its log index. After an error the caller must discard the batch and stop.
    ///
    /// # Panics
    ///
    /// Panics if `index` is not higher than that of the previous command. A command that is applied twice would make this node's state
    /// differ from that of all other nodes.
    pub fn apply(&mut self, index: Index, command: &[u8]) -> Result<Outcome, StateError> {
        self.writes.result_bytes_max = Some(LOG_ENTRY_RESULT_BYTES_MAX);
        let outcome = self.decode_and_apply(index, command);
        let left = self.writes.result_bytes_max.take().unwrap_or_default();
        self.result_bytes += LOG_ENTRY_RESULT_BYTES_MAX - left;
        outcome
    }

    /// Applies a command whose outcome no caller waits for. The resulting state is the same, but no results are collected.
    pub fn apply_without_outcome(&mut self, index: Index, command: &[u8]) -> Result<(), StateError> {
        self.decode_and_apply(index, command).map(drop)
    }

    /// Deletes a token without a log entry, at the index that the state has. Only for a copy of a state, which follows no log.
    pub fn delete_token_of_copy(&mut self, accessor: [u8; 16]) -> Result<(), StateError> {
        Command::Acl(crate::AclWrite::DeleteToken(accessor)).apply(&mut self.writes, self.applied).map(drop)
    }

    /// Deletes all grants of hosts in the same way, and the join tokens that would make new ones.
    pub fn delete_grants_of_copy(&mut self) -> Result<(), StateError> {
        crate::join_token::delete_tokens_if(&mut self.writes, |token| !token.apps.is_empty())?;
        crate::grant::delete_all(&mut self.writes, self.applied)
    }

    /// Returns the log index that the state has reached, with the commands of this batch.
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// Returns the memory that the results of the applied transactions use. The more it is, the sooner the caller should end the batch.
    pub fn result_bytes(&self) -> usize {
        self.result_bytes
    }

    fn decode_and_apply(&mut self, index: Index, command: &[u8]) -> Result<Outcome, StateError> {
        let failed = |source| StateError::DecodeCommand { index: index.get(), source };
        let (times, command) = times::split_times_and_command(command).map_err(failed)?;
        let command = Command::decode(command).map_err(failed)?;
        if let Some(times) = times {
            self.writes.times = self.writes.times.advance(times);
        }
        assert!(index > self.last_command_index, "command {index} after command {}", self.last_command_index);
        self.writes.at_check_point = false;
        #[cfg(debug_assertions)]
        let before = crate::invariants::BeforeEntry::of(&self.writes);
        let outcome = match &command {
            Command::Group(members) => {
                // Decodes all members first, so that an unknown command stops the node before any part of the entry is applied.
                let members = members.iter().map(|member| Command::decode(member)).collect::<Result<Vec<_>, _>>();
                let apply = |member: &Command<'_>| member.apply(&mut self.writes, index);
                Outcome::Group(members.map_err(failed)?.iter().map(apply).collect::<Result<_, _>>()?)
            }
            command => command.apply(&mut self.writes, index)?,
        };
        tombstone::reap(&mut self.writes)?;
        history::remove_expired(&mut self.writes)?;
        #[cfg(debug_assertions)]
        before.check(&self.writes, index);
        self.last_command_index = index;
        self.applied = self.applied.max(index);
        Ok(outcome)
    }

    /// Whether the last command was a check point. The caller then commits the state unchanged and takes its digest.
    pub fn is_at_check_point(&self) -> bool {
        self.writes.at_check_point
    }

    /// Returns how often the commands changed a key, unless they may have changed anything else.
    pub fn change_count_if_kv_only(&self) -> Option<usize> {
        let Writes { changes, has_non_kv_commands, .. } = &self.writes;
        (changes.has_only_keys() && !has_non_kv_commands).then_some(changes.keys.len())
    }

    /// Stores the caller's replication position with the data. The state machine does not parse it. `None` keeps the stored `membership`.
    pub fn set_raft_position(
        &mut self,
        applied: Index,
        log_id: &[u8],
        membership: Option<&[u8]>,
    ) -> Result<(), StateError> {
        self.applied = applied;
        let w = &mut self.writes;
        w.tables.at(SM).put(&mut w.txn, sm::LOG_ID_KEY, log_id)?;
        membership.map_or(Ok(()), |m| w.tables.at(SM).put(&mut w.txn, sm::MEMBERSHIP_KEY, m))
    }

    /// Raises the lock indexes of a state whose log continues at `next`, as [`crate::View::records_after_index_jump`] does in its copy.
    pub fn raise_lock_indexes(&mut self, next: Index) -> Result<(), StateError> {
        if version::current(&self.writes)? < VERSION_OF_SESSIONS {
            return Ok(());
        }
        lock::raise_all_lock_indexes(&mut self.writes, next)
    }

    /// Returns the times at which the last command was accepted.
    pub fn last_command_times(&self) -> CommandTimes {
        self.writes.times
    }

    /// Commits the batch and returns the changes, for clients that wait for them.
    pub fn commit(mut self) -> Result<Changes, StateError> {
        let w = &mut self.writes;
        debug_assert!(
            version::current(w).ok().is_none_or(|version| version >= self.cluster_version_at_start),
            "the cluster version never decreases"
        );
        w.tables.at(SM).put(&mut w.txn, sm::APPLIED_INDEX_KEY, &self.applied.get().to_le_bytes())?;
        self.writes.commit()
    }
}
