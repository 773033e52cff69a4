//! Keys in files, in batches of writes, and in text for users.

pub(crate) mod display;
pub(crate) mod entries;
pub(crate) mod prefix;
pub(crate) mod writes;
