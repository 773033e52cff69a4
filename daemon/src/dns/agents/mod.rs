//! DNS for agents, which have no copy of the state.
//!
//! On an agent, `forwarder` answers clients from its stored answers, and sends the other queries to a server. On a server, a thread in
//! `server` answers these queries in `host_turns`, and sends each change of the `shared_answers` that agents follow. It also answers linked
//! datacenters.

pub mod forwarder;
mod host_turns;
pub(super) mod server;
pub(super) mod shared_answers;
