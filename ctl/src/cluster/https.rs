//! How clients on other hosts reach the servers: the HTTPS port, and the CA that they have to trust.

use crate::{client::server::ServerAddress, context::Context};
use futures_util::future::join_all;
use konsul_api::ca::CaStatus;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How an operator opens the port.
pub(crate) const OPEN_PORT_ADVICE: &str = "set `listen = [\"0.0.0.0:8501\"]` under `[https]` in /etc/konsul/konsul.toml on each server, and restart one after the other";

/// Returns the certificates that sign those of the servers, as PEM.
pub(crate) fn ca_certificates(status: &CaStatus) -> Vec<&str> {
    match status.file_authorities.as_slice() {
        [] => status.authorities.iter().map(|ca| ca.certificate.trim_end()).collect(),
        roots => roots.iter().map(|root| root.trim_end()).collect(),
    }
}

/// Warns about the servers that accept no connection at these addresses.
pub(crate) async fn warn_about_closed_ports(servers: &[ServerAddress], context: &Context) {
    let is_open =
        async |server: &ServerAddress| konsul_net::connect(&server.authority(), CONNECT_TIMEOUT).await.is_ok();
    let results = join_all(servers.iter().map(is_open)).await;
    let closed = servers.iter().zip(results).filter(|(_, is_open)| !is_open);
    let closed: Vec<String> = closed.map(|(server, _)| server.to_string()).collect();
    if !closed.is_empty() {
        context
            .output
            .warn(&format!("Note: nothing answers at {}; to open the port, {OPEN_PORT_ADVICE}", closed.join(", ")));
    }
}
