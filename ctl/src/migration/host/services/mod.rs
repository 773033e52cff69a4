//! Carries the services and checks of this host from one system to the other.

pub(super) mod initial_status;
pub(super) mod registrations;
pub(super) mod reregistration;
mod saved_checks;
pub(super) mod service_files;
pub(super) mod write_back;
