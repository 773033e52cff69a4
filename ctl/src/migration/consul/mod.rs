//! Reads Consul: its process on this host, its configuration, and the objects of its cluster. Changes nothing.

pub(super) mod behavior;
pub(crate) mod configuration;
pub(super) mod definitions;
pub(crate) mod finding;
pub(super) mod initial_status_config;
pub(crate) mod objects;
pub(crate) mod process;
pub(crate) mod raft;
pub(super) mod settings;
pub(super) mod stored;
