//! Opens every connection of `konsuld` and `konsulctl` to a host name, so that all of them survive the same faults of name servers and
//! addresses.
//!
//! This crate knows nothing about TLS, or about the purpose of a connection.

mod connect;
mod host_names;
mod web_proxy;

pub use connect::{ConnectError, connect, connect_after, connect_to_peer};
pub use web_proxy::{InvalidProxy, ProxyRefusal, RequestForm, WebProxy, connect_to_url};
