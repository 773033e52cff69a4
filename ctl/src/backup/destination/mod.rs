//! A backup destination, which is a directory or a bucket: its files, their names, and their retention.

pub(crate) mod bucket;
pub(crate) mod cluster_backups;
pub(crate) mod history;
pub(crate) mod listing;
pub(super) mod local_disk;
pub(crate) mod location;
pub(super) mod log_end;
pub(crate) mod log_retention;
pub(super) mod pending_archive;
pub(crate) mod prune;
pub(crate) mod read_back;
pub(crate) mod retention;
