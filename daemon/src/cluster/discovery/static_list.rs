//! Finds contact points in a fixed list of `host:port`. Names are resolved each time, because the nodes may
//! have new addresses.

use super::method_state::DiscoveryResult;
use super::resolver::Resolver;
use futures_util::future::join_all;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// How long the result for a list of IP addresses is valid. It never changes, so any long time will do.
const IP_LITERAL_TTL: Duration = Duration::from_secs(3600);

/// The error if no seed could be resolved, for another reason than that the names do not exist.
#[derive(Debug, thiserror::Error)]
#[error("resolve the seeds {seeds}")]
pub(super) struct SeedsError {
    seeds: String,
    source: Box<hickory_resolver::net::NetError>,
}

/// Returns the addresses of the seeds, in the order of the list.
pub(super) async fn discover(seeds: &[String], resolver: &Resolver) -> Result<DiscoveryResult, SeedsError> {
    let mut response = DiscoveryResult::new(IP_LITERAL_TTL);
    let mut last_error = None;
    let lookups = join_all(seeds.iter().map(|seed| resolve(seed, resolver))).await;
    for (seed, lookup) in seeds.iter().zip(lookups) {
        match lookup {
            Ok(Some(ResolvedSeed { addresses, port, ttl })) => {
                response.ttl = response.ttl.min(ttl);
                response.add_host(&addresses, port);
            }
            Ok(None) => {
                response.warnings.push(format!("the seed {seed} has no address"));
            }
            Err(source) => {
                response.warnings.push(format!("the address of the seed {seed} could not be resolved"));
                last_error = Some(source);
            }
        }
    }
    match last_error {
        Some(source) if !response.has_contact_points() => {
            Err(SeedsError { seeds: seeds.join(", "), source: Box::new(source) })
        }
        Some(_) | None => Ok(response),
    }
}

struct ResolvedSeed {
    addresses: Vec<IpAddr>,
    port: u16,
    ttl: Duration,
}

/// Returns `None` if there is no such host.
async fn resolve(seed: &str, resolver: &Resolver) -> Result<Option<ResolvedSeed>, hickory_resolver::net::NetError> {
    if let Ok(address) = seed.parse::<SocketAddr>() {
        return Ok(Some(ResolvedSeed { addresses: vec![address.ip()], port: address.port(), ttl: IP_LITERAL_TTL }));
    }
    let (host, port) = seed.rsplit_once(':').expect("the configuration takes host:port only");
    let port: u16 = port.parse().expect("the configuration takes ports only");
    let Some((addresses, ttl)) = resolver.lookup_addresses(host).await? else { return Ok(None) };
    Ok(Some(ResolvedSeed { addresses, port, ttl }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn bare_addresses_need_no_dns() {
        // No DNS server runs at this address.
        let nobody = Resolver::new(Some("127.0.0.1:9".parse().unwrap())).unwrap();
        let seeds = ["10.0.0.2:8300".to_owned(), "[fd00::1]:8300".to_owned()];
        let response = discover(&seeds, &nobody).await.unwrap();
        assert_eq!(response.contact_points, seeds);
        assert_eq!((response.ttl, response.warnings.len()), (IP_LITERAL_TTL, 0));
    }
}
