//! The wire format of Consul and Go: paths, queries, headers, JSON, bodies and errors.

pub(crate) mod administrator;
pub(crate) mod body;
pub(crate) mod client;
pub(crate) mod error;
pub(crate) mod gzip;
pub(crate) mod headers;
pub(crate) mod json;
pub(crate) mod pace;
pub(crate) mod path;
pub(crate) mod query;
pub(crate) mod reason;
pub(crate) mod request_body;
pub(crate) mod upload;
