//! The DNS resolver. It is created for each round, so that changes of resolv.conf take effect and no answer is cached longer
//! than it should be.

use hickory_resolver::TokioResolver;
use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::Record;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// Time limit for one query to one server. It is short, because a server that is down can only be detected by it. A server that
/// has to query others first will have the answer ready for the next round.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of further tries after the first.
const RETRIES: usize = 1;

/// Creates a resolver that uses this server, or those of the system.
pub(super) fn resolver(server: Option<SocketAddr>) -> Result<TokioResolver, NetError> {
    let mut builder = match server {
        Some(server) => TokioResolver::builder_with_config(single_server(server), TokioRuntimeProvider::default()),
        None => TokioResolver::builder_tokio()?,
    };
    let options = builder.options_mut();
    options.timeout = QUERY_TIMEOUT;
    options.attempts = RETRIES;
    options.cache_size = 0;
    builder.build()
}

fn single_server(server: SocketAddr) -> ResolverConfig {
    let with_port = |mut connection: ConnectionConfig| {
        connection.port = server.port();
        connection
    };
    let connections = [ConnectionConfig::udp(), ConnectionConfig::tcp()].map(with_port).to_vec();
    ResolverConfig::from_name_servers(vec![NameServerConfig::new(server.ip(), true, connections)])
}

/// Returns the addresses of a host, and how long they are valid; `None`: there is no such host.
pub(super) async fn lookup_addresses(
    resolver: &TokioResolver,
    host: &str,
) -> Result<Option<(Vec<IpAddr>, Duration)>, NetError> {
    match resolver.lookup_ip(host).await {
        Ok(found) => {
            let addresses: Vec<IpAddr> = found.iter().collect();
            let ttl = shortest_ttl(found.as_lookup().answers());
            Ok(Some((addresses, ttl)).filter(|(addresses, _)| !addresses.is_empty()))
        }
        Err(error) if error.is_no_records_found() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns how long all of these records are valid.
pub(super) fn shortest_ttl(records: &[Record]) -> Duration {
    Duration::from_secs(records.iter().map(|record| u64::from(record.ttl)).min().unwrap_or(0))
}
