//! The families of routes. Each is a module with a table `ROUTES` beside its handlers, and one line in `router`.

pub(super) mod acl;
pub(super) mod agent;
pub(super) mod agent_host;
pub(super) mod catalog;
pub(super) mod cluster;
pub(super) mod coordinate;
pub(super) mod event;
pub(super) mod health;
pub(super) mod identity;
pub(super) mod issuer;
pub(super) mod kv;
pub(crate) mod link;
pub(super) mod migration;
pub(super) mod operator;
pub(super) mod overview;
pub(super) mod prepared_query;
pub(super) mod probes;
pub(super) mod problems;
pub(super) mod prometheus;
pub(super) mod reboot;
pub(super) mod session;
pub(super) mod snapshot;
pub(super) mod status;
pub(super) mod txn;
pub(super) mod ui;
