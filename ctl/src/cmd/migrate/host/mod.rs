//! The part of the move that each host carries out for itself.

mod follower;
mod forgotten;
mod initial_status;
mod installation;
mod konsul_toml;
mod ports;
mod registrations;
mod relay;
mod setup;
pub(super) mod surroundings;
pub(super) mod system;
mod units;

pub(super) use follower::follow;
pub(super) use installation::{Installation, Raft, konsul};
pub(super) use ports::{PEER, Target};
pub(super) use setup::{CONFIG, Setup, find_api};
pub(super) use units::blocked_by;
pub(crate) use units::is_konsul_aside;
