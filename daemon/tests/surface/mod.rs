//! The HTTP API of real clusters: every route on every kind of node, metrics, blocking queries, and konsulctl.

mod blocking;
#[path = "../wire/client.rs"]
mod client;
mod ctl;
mod direct;
mod flags;
mod large;
mod limits;
mod metrics;
mod names;
mod requests;
mod writes;

use crate::support::{Cluster, Options};

/// Starts three voters with these lines in the section `http`.
fn three_voters(http: &'static str) -> Cluster {
    Cluster::with(Options { nodes: 3, http, ..Options::default() })
}
