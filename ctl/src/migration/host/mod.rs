//! The part of the move that each host runs for itself.

mod comparison;
pub(crate) mod config;
mod configured_tokens;
mod consul_placeholder;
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
pub(crate) mod system;
mod units;

pub(super) use consul_placeholder::has_consul_placeholder;
pub(crate) use installation::{ConsulInstallation, konsul_admin_client};
pub(crate) use live::LiveHostEffects;
pub(crate) use markers::attempt_that_blocked_consul;
pub(crate) use markers::is_konsul_on_side_ports;
pub(crate) use ports::PEER_PORT;
pub(crate) use services::service_files::serve_reloads;
pub(crate) use setup::{HostSetupPlan, KONSUL_CONFIG_PATH, find_api_address};
