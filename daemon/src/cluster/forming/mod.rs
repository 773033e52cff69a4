//! Forms a new cluster. Each way of doing that has a module, and `docs/internals/forming.md` has their rules.

pub mod access;
pub mod bootstrap_token;
pub mod init;
pub mod static_peers;
