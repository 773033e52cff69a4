//! The DNS resolver. It is created for each round, so that changes of resolv.conf take effect and no answer is cached longer
//! than it should be.

use hickory_resolver::TokioResolver;
use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig, ResolverOpts};
use hickory_resolver::lookup::Lookup;
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::{Record, RecordType};
use hickory_resolver::system_conf::parse_resolv_conf;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// Time limit for one query to one server. It is short, because a server that is down can only be detected by it. A server that
/// has to query others first will have the answer ready for the next round.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of times that each server is asked.
const ATTEMPTS: usize = 2;

/// Asks name servers in their order, as the C library does. hickory's own pool believes the fastest server, and if it is told to keep the
/// order, a silent server uses up the time of all.
pub(super) struct Resolver {
    servers: Vec<TokioResolver>,
}

impl Resolver {
    /// Creates a resolver that uses this server, or those of the system.
    pub(super) fn new(server: Option<SocketAddr>) -> Result<Resolver, NetError> {
        if let Some(server) = server {
            return Resolver::of(
                &ResolverConfig::from_name_servers(vec![name_server(server)]),
                ResolverOpts::default(),
            );
        }
        let text = match std::fs::read("/etc/resolv.conf") {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            read => read?,
        };
        // A file without a name server does not parse, so the default of resolv.conf(5) is added: the name server on this host. Addresses
        // and the names in /etc/hosts resolve even if none runs there.
        let (config, options) = match parse_resolv_conf(&text) {
            Ok(parsed) => parsed,
            Err(_) => parse_resolv_conf([&text[..], b"\nnameserver 127.0.0.1\n"].concat())?,
        };
        Resolver::of(&config, options)
    }

    /// Creates one resolver for each name server, without retries or a cache. [`Resolver::ask`] decides when to try the next server.
    fn of(config: &ResolverConfig, mut options: ResolverOpts) -> Result<Resolver, NetError> {
        options.timeout = QUERY_TIMEOUT;
        options.attempts = 0;
        options.cache_size = 0;
        let mut servers = Vec::new();
        for server in &config.name_servers {
            let single_server =
                ResolverConfig::from_parts(config.domain.clone(), config.search.clone(), vec![server.clone()]);
            let builder = TokioResolver::builder_with_config(single_server, TokioRuntimeProvider::default());
            servers.push(builder.with_options(options.clone()).build()?);
        }
        Ok(Resolver { servers })
    }

    /// Returns the first answer. "No such records" counts as an answer; after a refusal, a failure or silence, the next server is asked.
    async fn ask<'r, T, F>(&'r self, query: impl Fn(&'r TokioResolver) -> F) -> Result<T, NetError>
    where
        F: Future<Output = Result<T, NetError>>,
    {
        let mut failure = NetError::NoConnections;
        for _ in 0..ATTEMPTS {
            for server in &self.servers {
                match query(server).await {
                    Err(error) if !error.is_no_records_found() => failure = error,
                    answer => return answer,
                }
            }
        }
        Err(failure)
    }

    pub(super) async fn lookup_srv(&self, name: &str) -> Result<Lookup, NetError> {
        self.ask(|server| server.lookup(name, RecordType::SRV)).await
    }

    /// Returns the addresses of a host, and how long they are valid; `None`: there is no such host.
    pub(super) async fn lookup_addresses(&self, host: &str) -> Result<Option<(Vec<IpAddr>, Duration)>, NetError> {
        match self.ask(|server| server.lookup_ip(host)).await {
            Ok(lookup) => {
                let addresses: Vec<IpAddr> = lookup.iter().collect();
                if addresses.is_empty() {
                    return Ok(None);
                }
                Ok(Some((addresses, shortest_ttl(lookup.as_lookup().answers()))))
            }
            Err(error) if error.is_no_records_found() => Ok(None),
            Err(error) => Err(error),
        }
    }
}

fn name_server(address: SocketAddr) -> NameServerConfig {
    let mut connections = vec![ConnectionConfig::udp(), ConnectionConfig::tcp()];
    for connection in &mut connections {
        connection.port = address.port();
    }
    let trust_negative_responses = true;
    NameServerConfig::new(address.ip(), trust_negative_responses, connections)
}

/// Returns how long all of these records are valid.
pub(super) fn shortest_ttl(records: &[Record]) -> Duration {
    Duration::from_secs(records.iter().map(|record| u64::from(record.ttl)).min().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::UdpSocket;
    use tokio::task::JoinSet;

    const NO_ERROR: Option<u8> = Some(0);
    const SERVER_FAILURE: Option<u8> = Some(2);
    const NO_SUCH_NAME: Option<u8> = Some(3);
    const REFUSED: Option<u8> = Some(5);

    /// Answers every query with this code and no records, or not at all.
    async fn serve(socket: UdpSocket, code: Option<u8>, delay: Duration) {
        let mut packet = [0; 512];
        while let (Ok((length, client)), Some(code)) = (socket.recv_from(&mut packet).await, code) {
            packet[2] |= 0x80;
            packet[3] = code;
            tokio::time::sleep(delay).await;
            socket.send_to(&packet[..length], client).await.unwrap();
        }
        std::future::pending::<()>().await;
    }

    #[tokio::test]
    async fn a_faster_second_server_is_asked_only_if_the_first_gives_no_answer() {
        for (first, is_second_used) in [(NO_ERROR, false), (REFUSED, true), (SERVER_FAILURE, true), (None, true)] {
            let mut tasks = JoinSet::new();
            let mut servers = Vec::new();
            for (code, delay_ms) in [(first, 20), (NO_SUCH_NAME, 0)] {
                let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
                servers.push(name_server(socket.local_addr().unwrap()));
                tasks.spawn(serve(socket, code, Duration::from_millis(delay_ms)));
            }
            let resolver = Resolver::of(&ResolverConfig::from_name_servers(servers), ResolverOpts::default()).unwrap();
            let error = resolver.lookup_srv("_konsul._tcp.example.net.").await.unwrap_err();
            assert!(error.is_no_records_found() && error.is_nx_domain() == is_second_used, "{first:?}: {error}");
        }
    }
}
