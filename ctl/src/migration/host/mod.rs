//! The part of the move that each host runs for itself.

mod comparison;
pub(crate) mod config;
mod dependencies;
mod installation;
mod live;
mod markers;
mod ports;
mod probe;
mod relay;
pub(crate) mod removal;
mod services;
mod setup;
mod substitute;
pub(crate) mod system;
mod units;

pub(crate) use installation::{Installation, konsul_admin_client};
pub(crate) use live::LiveHost;
pub(crate) use markers::attempt_blocking_consul;
pub(crate) use markers::is_konsul_on_side_ports;
pub(crate) use ports::PEER_PORT;
pub(crate) use services::service_files::serve_reloads;
pub(crate) use setup::{KONSUL_CONFIG_PATH, Setup, find_api_address};
pub(super) use substitute::has_consul_placeholder;
