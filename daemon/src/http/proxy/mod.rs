//! The proxy of an agent, and of a server for linked datacenters: its requests, and what it caches or stores for an outage.
//! Knows nothing about: routes.

mod client_queues;
pub(super) mod client_shares;
pub(super) mod coalesce;
pub(super) mod forwarded_read;
pub(super) mod pending;
pub(super) mod permission_cache;
pub(super) mod rebuild;
mod received_body;
pub(super) mod relay;
pub(super) mod response_cache;
