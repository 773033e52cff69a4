//! Shared code for tests of real processes.

pub(crate) mod agents;
pub(crate) mod archives;
pub(crate) mod certs;
pub(crate) mod cluster;
pub(crate) mod crash;
pub(crate) mod ctl;
pub(crate) mod datacenters;
pub(crate) mod dnsmasq;
pub(crate) mod files;
pub(crate) mod flood;
pub(crate) mod hanging_reads;
pub(crate) mod history;
pub(crate) mod host;
pub(crate) mod http;
mod invariants;
pub(crate) mod janitor;
pub(crate) mod konsulctl;
mod log_entry;
pub(crate) mod members;
pub(crate) mod mount;
pub(crate) mod net;
pub(crate) mod node;
mod port;
pub(crate) mod repeated;
pub(crate) mod rewording;
mod state_file;
pub(crate) mod stopped_threads;
mod subnet;
pub(crate) mod wait;
pub(crate) mod workload;
pub(crate) mod wrong_clock;

use std::io::Write;

pub(crate) use cluster::{Cluster, Options, Timing};
pub(crate) use http::{Http, Reply, RequestError};
pub(crate) use konsulctl::joined_cluster;
pub(crate) use node::{Node, send_as, send_without_sudo};
pub(crate) use port::own_address;
pub(crate) use wait::wait_until;
pub(crate) use workload::{Outcome, Writers, check_writes};

/// Prints why a test is skipped, in the form that `scripts/test` collects. Writes past the test harness, which shows only the output of
/// failed tests. The tests of plain `cargo test` never skip.
pub(crate) fn skip(why: &str) {
    let test = std::thread::current().name().unwrap_or("a test").to_owned();
    writeln!(std::io::stderr(), "SKIPPED {test}: {why}").unwrap();
}
