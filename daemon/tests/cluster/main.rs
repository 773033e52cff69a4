//! Clusters of real processes that form, elect, replicate, are killed and paused, and one journey through each feature.
//!
//! `cargo test` runs these tests, so they need neither root nor other programs, and none of them takes long. All others are in `faults`.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::expect_used, reason = "tests")]

mod access;
mod agent_dns;
mod agents;
mod applications;
mod backup;
mod catalog;
mod checks;
mod crash;
mod datacenter;
mod host_settings;
mod lock_command;
mod reboot;
mod recursors;
mod redirects;
mod snapshot;
#[allow(dead_code, unused_imports, clippy::explicit_write, reason = "shared with tests that use the rest of it")]
#[path = "../support/mod.rs"]
mod support;
mod version;
