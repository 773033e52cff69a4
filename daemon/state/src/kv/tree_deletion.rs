//! Deletes a large tree in steps. Each step is a command that is applied within a limited time.
//!
//! The steps are commands that every version knows, so the log needs no new command, and all nodes apply the same deletions.

use super::record::entries_under;
use super::write::KvWrite;
use crate::{StateError, View};

/// The largest number of keys that one command should delete. While a node applies the command, it applies nothing else, and reads that
/// need the newest state wait.
pub const STEP_KEYS_MAX: usize = 10_000;
/// The largest size of the prefixes and keys in one step, in bytes.
const STEP_BYTES_MAX: usize = 256 << 10;

/// A part of a tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeletionTarget {
    /// One key.
    Key(Vec<u8>),
    /// Everything under a prefix.
    Tree(Vec<u8>),
}

impl DeletionTarget {
    /// Returns the write that deletes this part.
    pub fn to_delete_write(&self) -> KvWrite<'_> {
        match self {
            DeletionTarget::Key(key) => KvWrite::Delete { key },
            DeletionTarget::Tree(prefix) => KvWrite::DeleteTree { prefix },
        }
    }
}

impl View {
    /// Returns the number of keys that start with `prefix`, counted up to `max`.
    pub fn kv_count(&self, prefix: &[u8], max: usize) -> Result<usize, StateError> {
        let entries = entries_under(&self.store.tables, &self.txn, prefix)?.take(max);
        entries.map(|entry| entry.map(|_| 1_usize)).sum()
    }

    /// Returns the parts to delete first from a tree with more than `keys_max` keys: its first `keys_max` keys, or fewer if their names are
    /// long. `None`: the tree is small enough to be deleted by one command.
    pub fn first_deletion_step(
        &self,
        prefix: &[u8],
        keys_max: usize,
    ) -> Result<Option<Vec<DeletionTarget>>, StateError> {
        let entries = entries_under(&self.store.tables, &self.txn, prefix)?.take(keys_max + 1);
        let mut keys = entries.map(|entry| entry.map(|entry| entry.key)).collect::<Result<Vec<_>, _>>()?;
        if keys.len() <= keys_max {
            return Ok(None);
        }
        let Some(first_kept) = keys.pop() else { return Ok(None) };
        let mut parts: Vec<DeletionTarget> = Vec::new();
        let mut bytes: usize = 0;
        for key in keys {
            if let Some(DeletionTarget::Tree(tree)) = parts.last()
                && key.starts_with(tree)
            {
                continue;
            }
            // `key[..=shared]` ends with the first byte that differs from `first_kept`, so all keys that start with it are ordered before
            // `first_kept`, and can be deleted as one tree.
            let shared = key.iter().zip(first_kept).take_while(|(of_key, of_kept)| of_key == of_kept).count();
            let part = match key.get(..=shared) {
                Some(tree) => DeletionTarget::Tree(tree.to_vec()),
                // `first_kept` starts with `key`, so only the key itself can be deleted.
                None => DeletionTarget::Key(key.to_vec()),
            };
            bytes += key.len();
            parts.push(part);
            if bytes > STEP_BYTES_MAX {
                break;
            }
        }
        Ok(Some(parts))
    }
}
