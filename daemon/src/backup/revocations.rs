//! Keeps a state of the past from reviving the tokens that its cluster has revoked since.

use super::chain::{ChainError, SEGMENT_EXTENSION};
use super::replay::ReplayError;
use super::segment::{command_of, read_segment};
use konsul_state::{AclWrite, Command, Store, command_of_entry};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// The tokens that the log has changed, with the index of the last change and whether that was a deletion.
type LastChanges = BTreeMap<[u8; 16], (u64, bool)>;

/// Deletes the tokens that the segments in these directories delete after the entry `reached`, at which `store` is. The segments need
/// not be contiguous, because a revocation after a gap counts, too.
pub fn repeat_revocations(store: &Store, dirs: &[&Path], reached: u64) -> Result<(), ReplayError> {
    let mut changes = LastChanges::new();
    for dir in dirs {
        let unreadable = |source| ChainError::Read { path: dir.to_path_buf(), source };
        for file in fs::read_dir(dir).map_err(unreadable)? {
            let path = file.map_err(unreadable)?.path();
            if path.extension().is_none_or(|extension| extension != SEGMENT_EXTENSION) {
                continue;
            }
            // A damaged segment shows no revocation, and must not prevent the restore of an earlier state.
            let Ok(entries) = read_segment(&fs::read(&path).map_err(unreadable)?) else { continue };
            for entry in entries.iter().filter(|entry| entry.log_id.index > reached) {
                if let Some(Ok(command)) = command_of(entry).map(|bytes| command_of_entry(bytes)) {
                    record_changes(command, entry.log_id.index, &mut changes);
                }
            }
        }
    }
    changes.retain(|_, (_, is_deleted)| *is_deleted);
    if changes.is_empty() {
        return Ok(());
    }
    let mut batch = store.batch()?;
    for accessor in changes.into_keys() {
        batch.delete_token_of_copy(accessor)?;
    }
    batch.commit()?;
    Ok(())
}

fn record_changes(command: &[u8], index: u64, changes: &mut LastChanges) {
    let (accessor, is_deleted) = match Command::decode(command) {
        Ok(Command::Group(members)) => {
            return members.into_iter().for_each(|member| record_changes(member, index, changes));
        }
        Ok(Command::AclChecked { command, .. }) => match Command::decode(command) {
            Ok(Command::Acl(AclWrite::DeleteToken(accessor))) => (accessor, true),
            _revokes_no_token => return,
        },
        Ok(Command::Acl(AclWrite::DeleteToken(accessor))) => (accessor, true),
        // A restore writes a token without a check. A client's change may have been skipped, and never brings a token back.
        Ok(Command::Acl(AclWrite::Token(token))) => (token.accessor, false),
        _changes_no_token => return,
    };
    let last = changes.entry(accessor).or_default();
    *last = (*last).max((index, is_deleted));
}
