//! Reads Consul: its process on this host, its configuration, and the objects of its cluster. Changes nothing.

pub(super) mod configuration;
pub(super) mod definitions;
pub(super) mod effects;
pub(super) mod finding;
pub(super) mod objects;
pub(super) mod process;
pub(super) mod raft;
pub(super) mod restart;
pub(super) mod settings;
pub(super) mod stored;
