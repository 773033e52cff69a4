//! Prefers near servers. If a cluster has servers in two sites, its hosts would otherwise use the distant ones as often as their own.
//!
//! Among the near ones, a host returns to the one that it ranks first. Otherwise the server that was restarted last would have no agents.

use super::{CONNECT_TIMEOUT, Upstream, time_since_boot};
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How often this host checks whether it uses another server now, on average. Hosts that left a server together do not return together.
const SERVER_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// After this many checks, it measures again in any case.
const CHECKS_PER_MEASUREMENT_MAX: usize = 20;
/// Servers are equally near if the times to connect differ by less. It covers a busy server on the same network.
const LATENCY_MARGIN: Duration = Duration::from_millis(10);

/// Returns the number of servers among which this host chooses.
pub fn known_server_count(upstream: &Upstream) -> usize {
    upstream.state().servers.all().len()
}

impl Upstream {
    /// Leaves a server whose channel has fallen silent. For a while, this host returns only if the others fail.
    pub(super) fn avoid_server(&self, server: &str) {
        tracing::warn!(
            server,
            "the channel to this server fell silent, so this host prefers others; check firewalls and the MTU"
        );
        let mut state = self.state();
        let servers = state.servers.all();
        state.silent_channels.record(server, &servers, time_since_boot());
        state.switch_away_from(server);
    }

    /// Measures at intervals how long each server takes to accept a connection, and uses the near ones first. It measures again
    /// after a switch of servers, and sooner than usual, with a backoff, while a server that it would rather use is unavailable.
    pub async fn prefer_near_servers(self) {
        let mut backoff = 1;
        loop {
            let servers = self.state().servers.all();
            let mut checks_until_measurement = CHECKS_PER_MEASUREMENT_MAX;
            if servers.len() > 1 {
                let times = join_all(servers.into_iter().map(|server| self.measure_connect_time(server))).await;
                let mut state = self.state();
                if state.prefer_servers(&nearest_servers(times.clone())) {
                    tracing::info!(server = state.servers.current(), "using the preferred one of the near servers");
                }
                let awaits_better =
                    times.iter().any(|(server, time)| time.is_none() && state.servers.outranks_current(server));
                if awaits_better {
                    checks_until_measurement = backoff;
                    backoff = CHECKS_PER_MEASUREMENT_MAX.min(backoff * 2);
                } else {
                    backoff = 1;
                }
            }
            let used = self.current_server();
            for _ in 0..checks_until_measurement {
                sleep(SERVER_CHECK_INTERVAL.mul_f64(rand::random_range(0.5..1.5))).await;
                if self.current_server() != used {
                    break;
                }
            }
        }
    }

    /// Returns the server and the time to connect to it. The time is `None` if the server is avoided, is unreachable or has no leader, so
    /// that this host does not return to a server that it had to leave.
    async fn measure_connect_time(&self, server: String) -> (String, Option<Duration>) {
        if self.state().silent_channels.is_avoided(&server, time_since_boot()) {
            return (server, None);
        }
        let began = Instant::now();
        let connected = self.dialer(&server).connect(CONNECT_TIMEOUT).await;
        let time = began.elapsed();
        let Ok(connection) = connected else { return (server, None) };
        let has_leader =
            timeout(CONNECT_TIMEOUT, Box::pin(self.probe_has_leader(&server, &mut Some(connection)))).await;
        (server, (has_leader == Ok(Some(true))).then_some(time))
    }
}

/// Returns the servers that accept connections about as quickly as the fastest one.
fn nearest_servers(times: Vec<(String, Option<Duration>)>) -> BTreeSet<String> {
    let fastest = times.iter().filter_map(|(_, time)| *time).min().unwrap_or_default();
    let is_near = |time: Duration| time <= fastest * 2 + LATENCY_MARGIN;
    times.into_iter().filter(|(_, time)| time.is_some_and(is_near)).map(|(server, _)| server).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_of_the_same_site_are_equally_near() {
        let found = |times: &[(&str, Option<u64>)]| {
            let times = times.iter().map(|(name, ms)| ((*name).to_owned(), ms.map(Duration::from_millis)));
            nearest_servers(times.collect()).into_iter().collect::<Vec<_>>().join(" ")
        };
        assert_eq!(found(&[("a", Some(1)), ("b", Some(9)), ("c", Some(80))]), "a b");
        assert_eq!(found(&[("a", None), ("b", Some(80)), ("c", Some(120))]), "b c");
        assert_eq!(found(&[("a", None)]), "");
    }
}
