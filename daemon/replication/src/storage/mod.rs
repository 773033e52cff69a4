//! Durable log, atomic apply, verified snapshots.  Knows nothing about: network, HTTP, who leads.

mod apply_view;
mod check_point;
mod cluster_clock;
mod cluster_facts;
pub mod codec;
mod commit_times;
mod draft;
mod env;
mod fence;
mod full_disk;
mod generation;
mod identity;
mod log;
mod member_name;
mod newer_version;
mod offline_recovery;
mod open_error;
mod page_size;
mod read_ahead;
pub mod records;
mod recovery;
mod scratch;
mod seal;
mod session_expiry;
pub mod snapshot;
pub mod snapshot_file;
mod space;
mod state_machine;
mod waiting_node;

pub use check_point::IndexedDigest;
pub use cluster_clock::{ClusterClock, ClusterTime};
pub use cluster_facts::AclEnforcement;
pub use draft::{DraftNode, settle_interrupted_draft};
pub use env::{EnvError, EnvOptions, FileSpaceUsage};
pub use fence::Fence;
pub use generation::distrust_after_memory_fault;
pub use identity::Identity;
pub(crate) use log::NETWORK_TIME_MAX;
pub use log::{ElectionGrace, LogReader, LogStore};
pub use member_name::{member_identity, member_name};
pub use newer_version::newer_version_reason;
pub use offline_recovery::{
    InspectError, OfflineNodeSummary, clear_recovery_exclusion, disk_rollback_reason, inspect_node, mark_disk_rollback,
    mark_excluded_by_recovery, quarantine_at_next_start, quarantine_if_requested, recovery_exclusion_reason,
};
pub use open_error::OpenError;
pub use page_size::{PageSizeError, check_page_size};
pub use recovery::{StartupReport, Storage, StorageConfig};
pub use scratch::{ScratchError, ScratchState};
pub use session_expiry::{SessionExpiryQueue, SessionExpiryTracker};
pub use snapshot_file::SnapshotFile;
pub use space::{RestoreDemand, SpaceConfig, SpaceMonitor, StorageUsage};
pub use state_machine::{SnapshotBuilder, StateMachine, StateStore, position_of};
pub use waiting_node::discard_unused_storage;

#[cfg(test)]
mod tests;
