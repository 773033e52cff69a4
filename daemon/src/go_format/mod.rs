//! Reads and writes JSON, durations, quoted strings and regular expressions as Go does, because Consul's clients and files use these formats.

pub(crate) mod json;
pub(crate) mod object;
pub(crate) mod regexp;

pub(crate) use konsul_api::{duration, quote::quoted};
