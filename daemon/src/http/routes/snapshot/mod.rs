//! Saves and restores all data as a file: in the format of Consul's tools, and as Konsul's own archive, which has checksums.

pub(crate) mod archive;
pub(crate) mod consul;
pub(crate) mod log;
pub(crate) mod restore_steps;
mod trial;
mod work_file;
