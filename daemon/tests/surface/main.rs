//! The HTTP API of real clusters: every route on every kind of node, metrics, blocking queries, and konsulctl.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::expect_used, reason = "tests")]

mod blocking;
#[path = "../wire/client.rs"]
mod client;
mod ctl;
mod direct;
mod large;
mod limits;
mod metrics;
mod names;
mod requests;
#[allow(dead_code, unused_imports, clippy::explicit_write, reason = "shared with tests that use the rest of it")]
#[path = "../support/mod.rs"]
mod support;
mod writes;

use support::{Cluster, Options};

/// Starts three voters with these lines in the section `http`.
fn three_voters(http: &'static str) -> Cluster {
    Cluster::with(Options { nodes: 3, http, ..Options::default() })
}
