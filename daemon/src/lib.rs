//! konsuld: one node of a Konsul cluster.
//!
//! `ARCHITECTURE.md` describes the layers of the modules. A module imports only modules of lower layers, and a test checks this.

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, clippy::unwrap_used, reason = "tests make files and tasks as they like")
)]

pub mod acl;
pub mod audit;
pub mod backup;
pub mod checks;
pub mod cluster;
mod cluster_settings;
pub mod config;
mod deflate;
pub mod dns;
pub mod fetch;
mod go_format;
pub mod http;
pub mod issuer;
pub mod jwt;
pub mod leader;
pub mod link;
#[cfg(test)]
#[path = "../tests/mangled/mod.rs"]
mod mangled;
pub mod metrics;
pub mod node;
pub mod open_files;
mod prepared_query;
mod problems;
pub mod restart;
pub mod shutdown;
mod standby;
pub mod upstream;
