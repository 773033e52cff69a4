//! konsuld as a service: passed sockets, notifications, and the watchdog. The tests use real processes, descriptors and a notification
//! socket, but no service manager.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::expect_used, reason = "tests")]

mod admin;
mod fd_store;
mod launch;
mod ready;
mod restart;
mod sockets;
mod start;
#[allow(dead_code, unused_imports, clippy::explicit_write, reason = "shared with tests that use the rest of it")]
#[path = "../support/mod.rs"]
mod support;
mod units;
mod watchdog;
