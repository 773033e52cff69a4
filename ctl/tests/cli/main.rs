//! Tests of the konsulctl binary, run against a small server.

#![expect(clippy::disallowed_methods, reason = "tests spawn and write as they like")]

mod acl;
mod audit;
mod bench;
mod buckets;
mod destinations;
mod discovery;
mod handlers;
mod history;
mod outage;
mod prefixes;
mod run;
mod server;
mod sessions;
mod snapshot;
mod status;
mod terminal;
mod tls;
mod transfer;
mod watch;
