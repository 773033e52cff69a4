//! Copies access control, the catalog and keys from another cluster or from a file.

pub(crate) mod acl;
pub(crate) mod discovery;
pub(crate) mod kv;
pub(crate) mod transfer;
