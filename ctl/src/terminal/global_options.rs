//! The options that every command accepts.

use crate::{
    client::server::{self, AddressOrigin, ServerAddress},
    format::duration,
};
use std::time::Duration;

/// Options of every command.
#[derive(Debug, clap::Args)]
pub(crate) struct GlobalArgs {
    /// Server to use; repeat the option, or separate servers by commas, to use the first that can be reached [default:
    /// unix:///run/konsul/admin.sock if this user may open it, else those of ~/.config/konsul/config.toml, else
    /// http://127.0.0.1:8500]
    #[arg(long, global = true, value_name = "URL", value_delimiter = ',', help_heading = "Global options")]
    server: Vec<ServerAddress>,
    /// How long to wait for a response
    #[arg(
        long,
        global = true,
        value_name = "DURATION",
        default_value = "30s",
        value_parser = duration::parse,
        help_heading = "Global options"
    )]
    pub(crate) timeout: Duration,
    /// Print JSON, errors included
    #[arg(long, global = true, help_heading = "Global options")]
    pub(crate) json: bool,
    /// Print all columns of a table, even if the terminal is too narrow
    #[arg(long, global = true, help_heading = "Global options")]
    pub(crate) wide: bool,
}

impl GlobalArgs {
    /// Returns the servers to use, at least one, and where they are configured.
    pub(crate) fn servers(&self) -> anyhow::Result<(Vec<ServerAddress>, AddressOrigin)> {
        if !self.server.is_empty() {
            return Ok((self.server.clone(), AddressOrigin::Flag));
        }
        server::default_servers()
    }
}
