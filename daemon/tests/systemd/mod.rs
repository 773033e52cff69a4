//! konsuld as a service: passed sockets, notifications, and the watchdog. The tests use real processes, descriptors and a notification
//! socket, but no service manager.

mod admin;
mod fd_store;
mod launch;
mod ready;
mod restart;
mod sockets;
mod start;
mod units;
mod watchdog;
