//! Keys and values: their records, the commands that write them, and the functions that read them.

mod batch;
mod dry_run;
pub(crate) mod history;
mod list;
mod record;
pub(crate) mod tombstone;
mod write;

pub use batch::{KvBatch, KvBatchOutcome};
pub use history::{ChangeKind, ChangeMark, ForgetHistory, KeyChange, OldValue, WriteInfo};
pub use list::{EntryList, KeyList, ListIndexScan, ListLimit};
pub use record::Entry;
pub use write::KvWrite;

pub(crate) use dry_run::DryRun;
pub(crate) use record::{EntryHead, RestoredHead, decode, entries_under, get, invalid_key_reason};
pub(crate) use write::{WriteEffect, invalid_write_reason, put_with_lock_change, write};
