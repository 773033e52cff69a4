//! openraft's types with simulated time.

use crate::runtime::{SimInstant, SimRuntime};
use konsul_replication::raft_types::{EncodedCommand, NodeInfo};
use konsul_state::Outcome;
use openraft::async_runtime::{AsyncRuntime, Instant};
use std::time::Duration;

openraft::declare_raft_types!(
    /// Openraft's types as in konsuld, but with another runtime.
    pub(crate) SimTypes: D = EncodedCommand, R = Outcome, Node = NodeInfo, AsyncRuntime = SimRuntime
);

pub(crate) type LogId = openraft::alias::LogIdOf<SimTypes>;
pub(crate) type Vote = openraft::alias::VoteOf<SimTypes>;
pub(crate) type Entry = openraft::alias::EntryOf<SimTypes>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<SimTypes>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<SimTypes>;
pub(crate) type ElectionGrace = konsul_replication::storage::ElectionGrace<SimInstant>;

/// The records of a complete state: table, key and value.
pub(crate) type Records = Vec<(u8, Vec<u8>, Vec<u8>)>;

pub(crate) fn now() -> SimInstant {
    SimInstant::now()
}

pub(crate) async fn sleep(time: Duration) {
    SimRuntime::sleep(time).await;
}

/// Spawns a task that ends by itself or with the runtime.
pub(crate) fn spawn<F>(future: F)
where
    F: Future<Output = ()> + Send + 'static,
{
    drop(SimRuntime::spawn(future));
}
