//! A single archive or bundle of log segments: its format, encryption and checksum.

pub(crate) mod age;
pub(super) mod bundle;
pub(crate) mod consul;
pub(crate) mod daemon;
pub(super) mod extra_copy_key;
pub(crate) mod format;
pub(crate) mod key_reader;
pub(super) mod stamp;
pub(crate) mod unit_environment;
