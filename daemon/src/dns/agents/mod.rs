//! DNS for agents, which have no copy of the state.
//!
//! On an agent, `forwarder` answers clients from its `answer_store`, and sends the other queries to a server through the
//! `query_coalescer`. On a server, a thread in `server` answers these queries in `host_turns`, and sends each change of the
//! `shared_answers` that agents follow. `subscription` is the format between the two.

mod answer_store;
pub mod forwarder;
mod host_turns;
mod query_coalescer;
pub(super) mod server;
pub(super) mod shared_answers;
pub(super) mod subscription;
