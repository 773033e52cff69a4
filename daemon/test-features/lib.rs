//! This crate has no code. It uses all dependencies of the workspace, and the tests of each other crate depend on it.
//!
//! Cargo compiles a dependency with the features that the selected crates ask for. Without this crate, `cargo test -p CRATE` would select
//! other features than `cargo test`, and compile many dependencies again.
