//! The Raft log of this node, which implements openraft's log storage in memory and on disk.
//!
//! The log is in segment files (`raft/log/`, see the crate `konsul-log`). Before 0.3.0, nodes in clusters of version 2 kept it in an LMDB
//! environment (`raft/data.mdb`), which the first start converts.
//!
//! A failed flush ends the process, because only reopening the log shows what reached the disk.

mod change;
mod config;
mod convert;
mod disk;
mod downgrade_guard;
mod election_grace;
mod inspect;
mod lmdb;
mod open;
mod record;
mod segments;
mod shared;
mod sizes;
mod store;
mod summary;
mod tail;
mod writer;

pub(super) use config::LogConfig;
pub use election_grace::ElectionGrace;
pub(crate) use election_grace::NETWORK_TIME_MAX;
pub(super) use inspect::{check_readable, exists, inspect, peek_identity};
pub(super) use open::{OpenedLog, open};
pub use store::{LogReader, LogStore};
pub(super) use tail::memory_bytes;

#[cfg(test)]
mod tests;
