//! Forms a new cluster. Each way of doing that has a module.
//!
//! The founder writes the id of the cluster, then its access control, and last its own admission. It serves no client
//! before that, and repeats the steps after a crash. A node without any configuration forms a cluster of one by itself,
//! as `init` does.

pub mod access;
pub mod bootstrap_token;
pub mod init;
pub mod static_peers;
