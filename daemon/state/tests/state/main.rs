//! The tests of the state machine, on a real LMDB database. They are one binary, which compiles `common` once.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod acl;
mod agents;
mod cluster;
mod common;
mod coordination;
mod formats;
mod golden;
mod grants;
mod history;
mod limits;
mod links;
mod locks;
#[path = "../../../tests/mangled/mod.rs"]
mod mangled;
mod model;
mod restore;
mod store;
