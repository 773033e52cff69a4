//! Durable log, atomic apply, verified snapshots.  Knows nothing about: network, HTTP, who leads.

mod apply_view;
mod check_point;
mod cluster_clock;
mod cluster_facts;
pub mod codec;
mod commit_times;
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
mod session_times;
pub mod snapshot;
pub mod snapshot_file;
mod space;
mod state_machine;
mod waiting_node;

pub use check_point::IndexedDigest;
pub use cluster_clock::{ClusterClock, ClusterTime};
pub use cluster_facts::AclEnforcement;
pub use env::{EnvError, EnvOptions, FileUse};
pub use fence::Fence;
pub use generation::distrust_after_memory_fault;
pub use identity::Identity;
pub use log::{ElectionGrace, LogReader, LogStore};
pub use member_name::{member_identity, member_name};
pub use newer_version::needs_newer;
pub use offline_recovery::{
    InspectError, OfflineNode, clear_left_behind, disk_rollback, inspect_node, left_behind, mark_disk_rollback,
    mark_left_behind, set_aside_if_due, set_aside_later,
};
pub use open_error::OpenError;
pub use page_size::{PAGE_BYTES, PageSizeError, check_page_size};
pub use recovery::{Report, Storage, StorageConfig};
pub use scratch::{Scratch, ScratchError};
pub use session_times::{SessionQueue, SessionTimes};
pub use snapshot_file::SnapshotFile;
pub use space::{Space, SpaceConfig, StorageUsage};
pub use state_machine::{SnapshotBuilder, StateMachine, StateStore, position_of};
pub use waiting_node::discard_unused_storage;

#[cfg(test)]
mod tests;
