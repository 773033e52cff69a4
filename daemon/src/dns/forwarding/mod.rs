//! Sends queries to a server that has the state: from an agent, or over `links` from a server to another datacenter.
//!
//! Equal queries share one `exchange` through the `query_coalescer`, and the `answer_store` keeps the replies for an outage.
//! `subscription` is the format between the two sides.

pub(super) mod answer_store;
pub(super) mod exchange;
pub(super) mod links;
pub(super) mod query_coalescer;
pub(super) mod subscription;
