//! Finds out what became of the commit of a restore, when the cluster has not confirmed it in time.

use super::segment::command_of;
use konsul_replication::raft::{Consensus, Consistency, ProposeError, applied_entries_after};
use konsul_replication::telemetry::chain;
use konsul_state::{Command, Index, NotApplied, Restore, command_of_entry};
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The log is searched in pieces of this size.
const READ_BYTES_MAX: usize = 4 << 20;

/// The outcome of a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CommitOutcome {
    Committed(Index),
    /// It has had no effect, and will have none.
    Discarded,
    /// This node stops, or a snapshot has replaced the evidence.
    Unknown,
}

/// A commit that was proposed.
#[derive(Debug, Clone, Copy)]
pub(super) struct UnconfirmedCommit {
    pub(super) id: [u8; 16],
    /// The index of a step of this restore that was applied.
    pub(super) confirmed_index: Index,
}

impl UnconfirmedCommit {
    /// Waits until the outcome is final, however long the cluster takes for that.
    pub(super) async fn settle(self, consensus: &Consensus, stop: &CancellationToken) -> CommitOutcome {
        tracing::warn!("the last step of the restore is not confirmed yet; waiting for its outcome");
        loop {
            match self.try_settle(consensus).await {
                Ok(outcome) => return outcome,
                Err(error) => tracing::debug!(error, "the outcome of the restore is still unknown"),
            }
            if stop.run_until_cancelled(sleep(RETRY_DELAY)).await.is_none() {
                return CommitOutcome::Unknown;
            }
        }
    }

    /// Proposes to abort the restore. If the abort is refused, the restore has ended already, and the state or the log shows how.
    async fn try_settle(self, consensus: &Consensus) -> Result<CommitOutcome, String> {
        // Whichever of the commit and the abort comes first in the log makes the other one fail.
        match consensus.propose(&Restore::Abort { id: self.id }).await {
            Ok(_) => return Ok(CommitOutcome::Discarded),
            Err(ProposeError::NotApplied(NotApplied::Refused(_))) => {}
            Err(error) => return Err(chain(&error)),
        }
        let permit = consensus.permit(Consistency::Strong).await.map_err(|error| chain(&error))?;
        let last_switch = consensus.view(&permit).map_err(|error| chain(&error))?.last_key_switch();
        let switch_since_confirmed = last_switch.filter(|(_, index)| *index > self.confirmed_index);
        match switch_since_confirmed {
            Some((id, index)) if id == self.id => Ok(CommitOutcome::Committed(index)),
            None => Ok(CommitOutcome::Discarded),
            // The state cannot show the commit: a later restore has replaced its record.
            Some(_) => {
                let consensus = consensus.clone();
                tokio::task::spawn_blocking(move || self.search_log(&consensus)).await.map_err(|error| chain(&error))
            }
        }
    }

    /// Searches the log after `confirmed_index` for the entry that has ended this restore: its commit, its abort, or the beginning of
    /// another restore.
    fn search_log(self, consensus: &Consensus) -> CommitOutcome {
        let mut after = self.confirmed_index.get();
        while let Ok(Some(entries)) = applied_entries_after(consensus, after, READ_BYTES_MAX)
            && !entries.is_empty()
        {
            for entry in &entries {
                after = entry.log_id.index;
                let Some(payload) = command_of(entry) else { continue };
                let Ok(command) = command_of_entry(payload) else { continue };
                match restore_step(command) {
                    Some(Restore::AuditedCommit { id, .. }) if id == self.id => {
                        return CommitOutcome::Committed(Index::new(after));
                    }
                    Some(Restore::Abort { id }) if id == self.id => return CommitOutcome::Discarded,
                    Some(Restore::Begin { .. }) => return CommitOutcome::Discarded,
                    Some(_) | None => {}
                }
            }
        }
        CommitOutcome::Unknown
    }
}

/// Returns the step of a restore in this command. In a group, it follows the sessions that it ends.
fn restore_step(command: &[u8]) -> Option<Restore<'_>> {
    match Command::decode(command).ok()? {
        Command::Restore(step) => Some(step),
        Command::Group(members) => restore_step(members.last()?),
        _other => None,
    }
}
