//! `/v1/operator/*`: Raft members and autopilot, in Consul's format.

pub(crate) mod autopilot;
pub(crate) mod raft;
