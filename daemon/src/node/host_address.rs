//! Keeps the address of an agent current in the catalog: that of `node.address`, or else the one from which it connects to the servers.

use super::remote_catalog::RemoteCatalog;
use crate::checks::{Catalog as _, CatalogError, RowSelection};
use crate::cluster::catalog_address::AddressSelector;
use crate::cluster::local_address;
use crate::config::NodeSection;
use crate::upstream::Upstream;
use konsul_replication::raft::{LocalFault, LocalFaults};
use konsul_replication::telemetry::chain;
use konsul_state::{CatalogWrite, Node, Registration};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

/// Pause between two reads of the addresses of this host.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Pause until the leader has registered this host, and after a write, which a concurrent one of the same row may undo.
const CATALOG_RECHECK_DELAY: Duration = Duration::from_millis(250);
/// Pause before a refused address is proposed again. Behind NAT, servers see another address than this host has.
const REFUSED_BACKOFF: Duration = Duration::from_secs(600);
const EARLIER_ADDRESSES_MAX: usize = 8;
const FAULT_SUBJECT: &str = "address";

#[derive(Debug, thiserror::Error)]
enum AddressError {
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    #[error("no address of this host matches {0}; check node.address")]
    NoMatch(AddressSelector),
    #[error("the server refuses {0}")]
    Refused(IpAddr, #[source] CatalogError),
}

/// The addresses that this host has had in the catalog since its start, the oldest first. It returns to the oldest that it has. Otherwise
/// it would keep a floating address that it took while its own was missing.
#[derive(Default)]
struct EarlierAddresses(Vec<IpAddr>);

impl EarlierAddresses {
    /// Remembers `known`, the address in the catalog. Returns the oldest remembered address that is among `own`, those of the host.
    fn record_and_find_assigned(&mut self, known: Option<IpAddr>, own: &[(String, IpAddr)]) -> Option<IpAddr> {
        if let Some(known) = known
            && !self.0.contains(&known)
        {
            self.0.truncate(EARLIER_ADDRESSES_MAX - 1);
            self.0.push(known);
        }
        self.0.iter().copied().find(|earlier| own.iter().any(|(_, ip)| ip == earlier))
    }
}

/// The address that a server has refused last. Only that one waits: while a host has no route to a server, it may propose an address that
/// is wrong a moment later.
#[derive(Default)]
struct RefusedAddress(Option<(String, Instant)>);

impl RefusedAddress {
    fn allows(&self, address: &str, now: Instant) -> bool {
        match &self.0 {
            Some((refused, refused_at)) if refused == address => now.duration_since(*refused_at) >= REFUSED_BACKOFF,
            Some(_) | None => true,
        }
    }
}

/// Writes each new address of this host. Never returns.
pub(super) async fn keep_address_current(
    catalog: Arc<RemoteCatalog>,
    upstream: Upstream,
    host: NodeSection,
    faults: LocalFaults,
) {
    let mut earlier = EarlierAddresses::default();
    let mut refused = RefusedAddress::default();
    loop {
        let pause = match write_address_if_changed(&catalog, &upstream, &host, &mut earlier, &mut refused).await {
            Ok(pause) => {
                faults.set(FAULT_SUBJECT, None);
                pause
            }
            Err(AddressError::Catalog(error)) => {
                tracing::debug!(error = chain(&error), "the new address of this host was not written to the catalog");
                POLL_INTERVAL
            }
            Err(error @ (AddressError::NoMatch(_) | AddressError::Refused(..))) => {
                let text = "keeps its former address in the catalog".to_owned();
                let fault = LocalFault { text, cause: chain(&error), prevents_serving: false };
                let is_new_fault = faults.set(FAULT_SUBJECT, Some(fault));
                if is_new_fault {
                    tracing::warn!(
                        error = chain(&error),
                        "this host keeps its present address in the catalog, and tries again"
                    );
                }
                POLL_INTERVAL
            }
        };
        sleep(pause).await;
    }
}

/// Writes the address if the catalog has another one. Returns the pause before the next comparison.
///
/// With `node.address`, the host uses the address that it selects, and fails if none matches. Without that setting, it uses an earlier
/// address that it still has or, if it has lost the known one, proposes the address from which it reaches its server.
async fn write_address_if_changed(
    catalog: &RemoteCatalog,
    upstream: &Upstream,
    host: &NodeSection,
    earlier: &mut EarlierAddresses,
    refused: &mut RefusedAddress,
) -> Result<Duration, AddressError> {
    let rows = catalog.selected_rows(&host.name, &RowSelection::default()).await?;
    let known = rows.node().map_err(|error| CatalogError::Unavailable(error.into()))?;
    let Some(known) = known.map(|row| row.value) else { return Ok(CATALOG_RECHECK_DELAY) };
    let own = local_address::permanent_addresses();
    let chosen = match &host.address {
        Some(choice) => Some(choice.select(&own).ok_or_else(|| AddressError::NoMatch(choice.clone()))?),
        None => earlier.record_and_find_assigned(known.address.parse().ok(), &own),
    };
    let address = match chosen {
        Some(ip) => Some(ip.to_string()),
        None => replacement_address(known.address, upstream.current_server()).await,
    };
    let Some(address) = address else { return Ok(POLL_INTERVAL) };
    let was_refused_recently = chosen.is_none() && !refused.allows(&address, Instant::now());
    if address == known.address || was_refused_recently {
        return Ok(POLL_INTERVAL);
    }
    let node = Node { address: &address, ..known.clone() };
    let write = CatalogWrite::Register(Registration { node, ..Registration::default() });
    if let Some(ip) = chosen {
        catalog.write_chosen_address(&write).await.map_err(|error| match error {
            CatalogError::Unavailable(_) => AddressError::Catalog(error),
            CatalogError::Refused(_) | CatalogError::PermissionDenied { .. } => AddressError::Refused(ip, error),
        })?;
    } else if let Err(error) = catalog.write(&write).await {
        let is_refusal = !matches!(error, CatalogError::Unavailable(_));
        if is_refusal {
            refused.0 = Some((address.clone(), Instant::now()));
        }
        return Err(AddressError::Catalog(error));
    }
    tracing::info!(address, before = known.address, "this host has a new address");
    Ok(CATALOG_RECHECK_DELAY)
}

/// Returns the address from which this host reaches its server, if the host has lost the `known` address. Returns `None` if it still has
/// that address, or if no other one can be determined.
async fn replacement_address(known: &str, server: Option<String>) -> Option<String> {
    let known_ip: IpAddr = known.parse().ok()?;
    let resolved = timeout(POLL_INTERVAL, lookup_host(server?)).await.ok()?.ok()?;
    let servers: Vec<String> = resolved.map(|address| address.to_string()).collect();
    // `current_address` takes socket addresses, but only their IP addresses matter here.
    let unused_port = 1;
    let before = SocketAddr::new(known_ip, unused_port);
    let wildcard = SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), unused_port);
    let current: SocketAddr = local_address::current_address(&before.to_string(), wildcard, &servers).parse().ok()?;
    (current.ip() != known_ip).then(|| current.ip().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_host_that_lost_its_address_takes_the_one_toward_its_server_also_if_that_has_a_name() {
        for server in ["127.0.0.1:8300", "localhost:8300"] {
            let found = replacement_address("192.0.2.77", Some(server.to_owned())).await;
            assert!(found.unwrap().parse::<IpAddr>().unwrap().is_loopback(), "{server}");
        }
    }

    #[test]
    fn a_refusal_delays_only_the_refused_address() {
        let now = Instant::now();
        let refused = RefusedAddress(Some(("fd00::7".to_owned(), now)));
        assert!(refused.allows("10.0.0.8", now) && !refused.allows("fd00::7", now));
        assert!(refused.allows("fd00::7", now + REFUSED_BACKOFF));
    }

    #[test]
    fn a_host_switches_from_a_floating_address_back_to_its_usual_one_when_available() {
        let [usual, floating] = [7, 100].map(|last| IpAddr::from([10, 0, 0, last]));
        let both = [floating, usual].map(|ip| ("eth0".to_owned(), ip));
        let mut earlier = EarlierAddresses::default();
        assert_eq!(earlier.record_and_find_assigned(Some(usual), &both), Some(usual));
        assert_eq!(earlier.record_and_find_assigned(Some(usual), &both[..1]), None);
        assert_eq!(earlier.record_and_find_assigned(Some(floating), &both[..1]), Some(floating));
        assert_eq!(earlier.record_and_find_assigned(Some(floating), &both), Some(usual));
    }
}
