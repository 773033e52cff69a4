//! Restores the state of an earlier point in time from a base archive and the log that follows it.

use super::archive::{Archive, CreateError, CreatedArchive, CreatorInfo, RestoredState, create};
use super::chain::{ChainBreak, ChainError, SegmentChain};
use super::point_in_time::{RestorePoint, RestorePointError, RestorePointSearch, RestoreTarget};
use super::segment::{command_of, index_and_time_of};
use konsul_replication::raft_types::{Entry, EntryPayload, StoredMembership};
use konsul_replication::storage::codec;
use konsul_state::{Index, StateError, Store, Writer};
use std::fs::File;

/// Commands that are applied in one transaction.
const COMMANDS_PER_TXN: usize = 2_000;

/// The reason why a point in time cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    #[error(transparent)]
    CreateArchive(#[from] CreateError),
    #[error("apply the log")]
    State(#[from] StateError),
    #[error(transparent)]
    ReadSegments(#[from] ChainError),
    #[error(transparent)]
    PointNotKnown(#[from] RestorePointError),
    /// The rest of the log exists but cannot be used.
    #[error("{point_error}")]
    TargetAfterChainBreak { point_error: RestorePointError, source: ChainBreak },
    #[error("the log after the archive is incomplete")]
    IncompleteLog { source: ChainBreak },
}

/// Finds the point in time in the log that follows the archive. `present` is the last entry that the cluster has applied by now, if known.
/// Damage after the point in time is ignored.
pub fn find_restore_point(
    base: &Archive,
    log: &mut SegmentChain,
    until: RestoreTarget,
    present: Option<u64>,
    now_ms: u64,
) -> Result<RestorePoint, ReplayError> {
    let mut search =
        RestorePointSearch::after_archive(base.header.last_log_id.index, base.last_command_times, until, now_ms)?;
    log.for_each_segment(|entries| {
        entries.iter().map(index_and_time_of).for_each(|entry| search.examine_entry(entry));
        Ok::<_, ChainError>(true)
    })?;
    // A break in the log is an error only if the target is the end of the log, or lies beyond the break.
    match (search.decide(present), log.take_break_reason()) {
        (Ok(_), Some(source)) if until == RestoreTarget::EndOfLog => Err(ReplayError::IncompleteLog { source }),
        (Err(point_error @ RestorePointError::AfterEndOfLog { .. }), Some(source)) => {
            Err(ReplayError::TargetAfterChainBreak { point_error, source })
        }
        (decision, _) => Ok(decision?),
    }
}

/// Applies the log to a restored base archive, up to the point in time.
pub fn replay(restored: &RestoredState, log: &mut SegmentChain, reached: RestorePoint) -> Result<(), ReplayError> {
    log.for_each_segment(|entries| {
        let wanted = entries.iter().take_while(|entry| entry.log_id.index <= reached.index).count();
        for batch in entries[..wanted].chunks(COMMANDS_PER_TXN) {
            apply(restored.store(), batch)?;
        }
        let needs_next_segment = wanted == entries.len();
        Ok::<_, ReplayError>(needs_next_segment)
    })?;
    // `find_restore_point` has already read these segments without an error, so a break here is new.
    match log.take_break_reason() {
        Some(source) => Err(ReplayError::IncompleteLog { source }),
        None => Ok(()),
    }
}

/// Applies the commands of these entries in one transaction. Also stores the position of the last entry, and the newest membership among
/// them.
fn apply(store: &Store, entries: &[Entry]) -> Result<(), StateError> {
    let Some(last) = entries.last() else { return Ok(()) };
    let mut batch = store.batch()?;
    let mut encoded_membership = None;
    for entry in entries {
        if let Some(command) = command_of(entry) {
            batch.apply(Index::new(entry.log_id.index), command)?;
        }
        if let EntryPayload::Membership(membership) = &entry.payload {
            let mut out = Writer::new();
            codec::put_stored_membership(&mut out, &StoredMembership::new(Some(entry.log_id), membership.clone()));
            encoded_membership = Some(out.into_vec());
        }
    }
    let mut id = Writer::new();
    codec::put_log_id(&mut id, &last.log_id);
    batch.set_raft_position(Index::new(last.log_id.index), &id.into_vec(), encoded_membership.as_deref())?;
    batch.commit()?;
    Ok(())
}

/// Creates an archive of the reached state, as if it had been made at that point in time.
pub fn create_archive_at_point(
    restored: &RestoredState,
    base: &Archive,
    reached: RestorePoint,
    content: File,
) -> Result<CreatedArchive, ReplayError> {
    let creator = CreatorInfo {
        cluster_id: base.header.cluster_id,
        epoch: base.header.epoch,
        node: base.header.created_by.clone(),
        datacenter: base.datacenter.clone(),
        now_ms: if reached.time_ms == 0 { base.header.created_ms } else { reached.time_ms },
    };
    Ok(create(&restored.store().view()?, creator, content)?)
}
