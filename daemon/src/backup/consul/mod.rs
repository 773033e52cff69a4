//! Snapshots in the format of Consul's tools.

pub(crate) mod container;
pub(crate) mod state_file;
