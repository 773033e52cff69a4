//! Notations that several commands read or write.

pub(crate) mod checksum;
pub(crate) mod duration;
pub(crate) mod hcl;
pub(crate) mod json;
pub(crate) mod shell;
