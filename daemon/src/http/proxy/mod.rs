//! The proxy of an agent, and of a server for linked datacenters: its requests, and what it caches or stores for an outage.
//! Knows nothing about: routes.
//!
//! A stale read is cached once it was repeated within 10 s with the same response, unless it has `?near=`, a missing
//! key or filtered results. Reads share a response if their path, parameters, token, `Accept-Encoding` and `Host` are
//! equal. For the limits, a client is a combination of `User-Agent`, token, method and family of routes, so renewals of
//! sessions do not wait behind writes.
//!
//! A lagging member's response never replaces a newer cached response. An agent never uses a cached response that predates the latest known
//! revocation of permissions, or after the client's token has expired (`http::validity`).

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
