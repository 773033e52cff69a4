//! Derives Konsul's configuration on this host from Consul's, and validates it.

pub(super) mod konsul_toml;
pub(super) mod self_signed;
pub(super) mod unit_environment;
pub(crate) mod validation;
