//! Keeps the address of a host without a server current in the catalog. A server accepts only the address from which the host connects.

use super::remote_catalog::RemoteCatalog;
use crate::checks::{Catalog as _, CatalogError};
use crate::cluster::local;
use crate::telemetry::chain;
use crate::upstream::Upstream;
use konsul_state::{CatalogWrite, Node, Registration};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Pause between two reads of the addresses of this host.
const LOOK: Duration = Duration::from_secs(5);
/// Pause after a refusal. Behind NAT, servers see another address than this host has.
const REFUSED: Duration = Duration::from_secs(600);

/// Writes each new address of this host. Never returns.
pub(super) async fn follow(catalog: Arc<RemoteCatalog>, upstream: Upstream, host: String) {
    loop {
        let pause = match write(&catalog, &upstream, &host).await {
            Ok(()) => LOOK,
            Err(error) => {
                tracing::debug!(error = chain(&error), "the new address of this host was not written to the catalog");
                if let CatalogError::Failed(_) = error { LOOK } else { REFUSED }
            }
        };
        sleep(pause).await;
    }
}

async fn write(catalog: &RemoteCatalog, upstream: &Upstream, host: &str) -> Result<(), CatalogError> {
    let rows = catalog.host(host).await?;
    let known = rows.node().map_err(|error| CatalogError::Failed(error.into()))?;
    // The leader registers a host that has just joined.
    let Some(known) = known.map(|row| row.value) else { return Ok(()) };
    let Some(address) = new_address(known.address, upstream.server()) else { return Ok(()) };
    let node = Node { address: &address, ..known.clone() };
    catalog.write(&CatalogWrite::Register(Registration { node, ..Registration::default() })).await?;
    tracing::info!(address, before = known.address, "this host has a new address");
    Ok(())
}

/// Returns the address from which this host reaches its server; `None`: it still has the known one.
fn new_address(known: &str, server: Option<String>) -> Option<String> {
    let ip: IpAddr = known.parse().ok()?;
    // The port has no meaning here.
    let (before, any) = (SocketAddr::new(ip, 1), SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), 1));
    let servers: Vec<String> = server.into_iter().collect();
    let now: SocketAddr = local::advertised_again(&before.to_string(), any, &servers).parse().ok()?;
    (now.ip() != ip).then(|| now.ip().to_string())
}
