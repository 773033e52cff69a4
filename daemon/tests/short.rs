//! The tests of the daemon that `cargo test` runs. They need neither root nor other programs, and none of them takes long.
//!
//! They are one binary, because each binary compiles `support` and links the daemon again.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::expect_used, reason = "tests")]

mod cluster;
mod dns;
mod identity;
mod peer;
#[allow(dead_code, unused_imports, clippy::explicit_write, reason = "the other tier uses the rest of it")]
mod support;
mod wire;
