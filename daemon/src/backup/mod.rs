//! Archives that restore to the same digest.  Knows nothing about: who asked for it, HTTP, where it is kept.
//!
//! An archive is a head and a content. The head names the cluster, the last log entry in the archive, the digest of the state, and the
//! length and SHA-256 of the content. The SHA-256 of the head follows it. That hash identifies the whole archive, because the head includes
//! the hash of the content.
//!
//! An archive contains exactly the state. The keys of the cluster's CA are in the state only in sealed form, and so they are in the
//! archive.

mod access;
mod acl_objects;
mod archive;
mod carry_forward;
mod chain;
pub(crate) mod consul;
mod facts;
mod failures;
mod header;
mod held_keys;
mod point_in_time;
mod registrations;
mod replay;
mod report;
mod restore;
mod segment;
mod servers;
mod status;
mod trailer;

pub use access::{AccessPlan, restore_access};
pub use acl_objects::{AclSelection, SelectError, acl_differences};
pub use archive::{
    Archive, ArchiveError, ArchiveFault, CreateError, Creator, FORMAT, NewArchive, RestoredState, create,
};
pub use carry_forward::{CarryOutcome, ForwardError, carry_forward};
pub use chain::{Chain, ChainBreak, ChainError};
pub use failures::{FORMER_SERVER, Failure, JobResult, failures, record_result};
pub use header::{Header, members};
pub use held_keys::EphemeralKeys;
pub use point_in_time::{PointError, RestorePoint, RestoreTarget};
pub use registrations::{keep_for_lost_members, restore_registrations};
pub use replay::{ReplayError, archive_of, find, replay};
pub use report::{BackupRun, LastReports, ReportError, update_metrics};
pub use restore::{
    Chunker, Chunks, KeyEntry, Origin, ReceiverDropped, RestoreError, RestoreOutcome, leap_index, replace, send_entries,
};
pub use segment::{Lineage, create_segment};
pub use servers::{cluster_destination, former_destination, record_settings, with_settings};
pub use status::{record_success, status};
