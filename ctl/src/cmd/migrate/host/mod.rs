//! The part of the move that each host carries out for itself.

mod comparison;
mod dependencies;
mod forgotten;
mod initial_status;
mod installation;
mod konsul_toml;
mod live;
mod markers;
mod ports;
mod probe;
mod registrations;
mod relay;
pub(super) mod removal;
mod saved_checks;
mod self_signed;
mod service_files;
mod setup;
mod substitute;
mod surroundings;
pub(super) mod system;
mod units;
pub(super) mod validation;
mod way_back;

pub(super) use installation::{Installation, konsul};
pub(super) use live::LiveHost;
pub(super) use markers::blocked_by;
pub(crate) use markers::is_konsul_aside;
pub(super) use ports::PEER;
pub(super) use service_files::serve_reloads;
pub(super) use setup::{CONFIG, Setup, find_api};
pub(super) use substitute::has_substitute;
