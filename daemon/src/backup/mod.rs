//! Archives that restore to the same digest.  Knows nothing about: who asked for it, HTTP, where it is kept.
//!
//! An archive is a head and a content. The head names the cluster, the last log entry in the archive, the digest of the state, and the
//! length and SHA-256 of the content. The SHA-256 of the head follows it. That hash identifies the whole archive, because the head includes
//! the hash of the content.
//!
//! An archive contains exactly the state. The keys of the cluster's CA are in the state only in sealed form, and so they are in the
//! archive.
//!
//! A restore into a running cluster takes these steps:
//!
//! 1. It verifies the archive, and asks the voters whether it fits. A dry run ends here.
//! 2. For the archive of another cluster, the log continues at a higher index, so that no index goes back.
//! 3. It stages the keys through the log, in a second table. A step without a confirmation is repeated, which does no
//!    harm.
//! 4. It writes access control, registrations and tenants, as far as `coverage` says so. Nothing has changed before
//!    this step.
//! 5. One entry ends the sessions that hold keys, and switches the two tables. Its index becomes the modify index of
//!    every key.
//! 6. The leader deletes the former keys through the log, in small pieces.
//!
//! If the switch is not confirmed in time, the server proposes an abort, and whichever of the two is first in the log
//! decides. Keys that exist only while a session holds them are left out, because nothing would ever delete them.
//! Restoring access control needs an administrator, because any client could otherwise take over a new cluster with an
//! archive whose token it knows.

mod access;
mod acl_objects;
mod archive;
mod archive_info;
mod catalog_objects;
mod chain;
pub(crate) mod consul;
mod coverage;
mod failures;
mod header;
mod held_keys;
mod host_backups;
mod log_lag;
mod point_in_time;
mod registrations;
mod reindex;
mod replay;
mod report;
mod restore;
mod restore_changes;
pub mod restore_check;
mod restore_outcome;
mod revocations;
mod segment;
mod server_copies;
mod server_settings;
mod status;
mod trailer;

pub use access::{AclRestorePlan, names_datacenter, restore_acl};
pub use acl_objects::{AclSelection, AclSelectionError, acl_differences};
pub use archive::{
    Archive, ArchiveError, ArchiveFault, CreateError, CreatedArchive, CreatorInfo, FORMAT_VERSION, RestoredState,
    create,
};
pub use catalog_objects::{CatalogSelection, CatalogSelectionError, deleted_catalog_objects, is_catalog_object};
pub use chain::{ChainBreak, ChainError, SegmentChain};
pub use coverage::SettingsRestore;
pub use failures::{BackupJobFailure, FORMER_SERVER_LABEL, JobResult, read_failures, record_result};
pub use header::{Header, archived_members};
pub use held_keys::EphemeralKeys;
pub use host_backups::record_observation;
pub use log_lag::watch_archived_log;
pub use point_in_time::{RestorePoint, RestorePointError, RestoreTarget};
pub(crate) use registrations::group_into_registrations;
pub use registrations::{AddedRegistrations, mark_lost_members_absent, restore_registrations};
pub use reindex::{ReindexError, ReindexOutcome, reindex_restored_state};
pub use replay::{ReplayError, create_archive_at_point, find_restore_point, replay};
pub use report::{BackupRun, LastBackupRuns, ReportError, update_metrics};
pub(crate) use report::{decode_or_default, update_record};
pub use restore::{
    ArchiveOrigin, ChunkReceiver, ChunkSender, OwnedKvEntry, ReceiverDropped, RestoreError, RestoreFailure,
    RestoreOutcome, RestoreSignals, StagedKeys, first_index_after_jump, replace_all_keys, send_entries,
};
pub use restore_changes::{RestoreChanges, RestorePart};
pub use revocations::repeat_revocations;
pub use segment::{Lineage, create_segment};
pub use server_settings::record_settings;
pub use status::{are_backups_only_on_servers, read_backup_status, record_shortened_period, record_success};
