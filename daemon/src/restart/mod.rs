//! Lets hosts restart and reboot one at a time.  Knows nothing about: how a cluster is formed.

pub mod reboot;
pub mod reboot_impact;
pub mod restart_lock;
