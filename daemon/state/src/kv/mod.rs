//! Keys and values: their records, the commands that write them, and the functions that read them.

mod batch;
mod dry_run;
pub(crate) mod history;
mod list;
mod record;
mod sweep;
pub(crate) mod tombstone;
mod write;

pub use batch::{KvBatch, KvBatchOutcome};
pub use history::{ChangeKind, EXCLUSIONS_MAX, ForgetHistory, KeyChange, OldValue, WriteInfo};
pub use list::{EntryList, Keys, ListIndex, ListLimit};
pub use record::Entry;
pub use sweep::{Part, STEP_KEYS_MAX};
pub use write::KvWrite;

pub(crate) use dry_run::DryRun;
pub(crate) use record::{Head, decode, get, refusal, under};
pub(crate) use write::{Effect, put, write, write_refusal};
