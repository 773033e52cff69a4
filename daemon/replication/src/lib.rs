//! The replicated state of a Konsul cluster: consensus, the connections between its nodes, and the files on their disks.
//!
//! This crate does not depend on HTTP, DNS, services, or the tokens of clients. `ARCHITECTURE.md` describes the layers of its modules.

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::unwrap_used, reason = "tests make files and tasks as they like")
)]

pub mod clock;
pub mod durable;
#[cfg(test)]
#[path = "../../tests/mangled/mod.rs"]
mod mangled;
pub mod memory_limit;
pub mod metrics;
pub mod peer;
pub mod raft;
pub mod raft_types;
pub mod requester;
pub mod storage;
pub mod systemd;
pub mod tasks;
pub mod telemetry;
pub mod text_file;
pub mod tls;
pub mod watch;
