//! Reads of the replicated state: immediate, blocking, or in pieces.

pub(crate) mod blocking;
pub(crate) mod large;
pub(crate) mod query;
pub(crate) mod query_cache;
pub(crate) mod reader;

pub(crate) use query::{Query, QueryResponse, QueryWithCaller};
