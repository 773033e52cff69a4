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
mod moment;
mod registrations;
mod replay;
mod report;
mod restore;
mod segment;
mod servers;
mod status;
mod trailer;

pub use access::{AccessPlan, bring_back_access};
pub use acl_objects::{AclSelection, SelectError, acl_differences};
pub use archive::{Archive, ArchiveError, ArchiveFault, FORMAT, Made, MakeError, Maker, Restored, make};
pub use carry_forward::{ForwardError, Forwarded, carry_forward};
pub use chain::{Break, Chain, ChainError};
pub use failures::{FORMER_SERVER, Failure, JobResult, failures, record_result};
pub use header::{Header, members};
pub use held_keys::EphemeralKeys;
pub use moment::{Reached, Unknown, Until};
pub use registrations::{bring_back, keep_for_lost_members};
pub use replay::{ReplayError, archive_of, find, replay};
pub use report::{Done, ReportError, Reported, follow};
pub use restore::{Chunker, Chunks, Gone, KeyEntry, Origin, Replaced, RestoreError, entries_of, leap, replace};
pub use segment::{Lineage, make_segment};
pub use servers::{cluster_destination, former_destination, record_settings, with_settings};
pub use status::{record_success, status};
