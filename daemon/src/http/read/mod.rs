//! Reads of the replicated state: immediate, blocking, or in pieces.
//!
//! A query names its topics, and `watch` wakes it when one changes. Equal queries with equal permissions read and
//! encode their response once for each change, so a query has to contain everything that its response depends on.
//!
//! A response with more than 1,000 rows is read and encoded piece by piece on separate threads, so that it delays no
//! other client. A slow client must not keep the view open, because LMDB cannot reuse the pages that a view sees. So
//! after 5 s, the rest of its response goes to a temporary file.

pub(crate) mod blocking;
pub(crate) mod large;
pub(crate) mod query;
pub(crate) mod query_cache;
pub(crate) mod reader;

pub(crate) use query::{Query, QueryResponse, QueryWithCaller};
