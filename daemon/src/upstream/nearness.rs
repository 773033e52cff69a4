//! Prefers near servers. If a cluster has servers in two sites, its hosts would otherwise use the distant ones as often as their own.

use super::{CONNECT_MAX, Purpose, Upstream};
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How often this host looks whether it uses another server now, and how many looks later it measures again in any case.
const LOOK: Duration = Duration::from_secs(30);
const LOOKS_MAX: usize = 20;
/// Servers are equally near if the times to connect differ by less. It covers a busy server on the same network.
const SLACK: Duration = Duration::from_millis(10);

impl Upstream {
    /// Measures at intervals how long each server takes to accept a connection, and uses the near ones first.
    pub async fn prefer_near_servers(self) {
        loop {
            let servers = self.pool().servers.all();
            if servers.len() > 1 {
                let times = join_all(servers.into_iter().map(|server| self.measured(server))).await;
                if self.pool().prefer(&near(times)) {
                    tracing::info!(server = self.server(), "using a server that is nearer");
                }
            }
            let used = self.server();
            for _ in 0..LOOKS_MAX {
                sleep(LOOK).await;
                if self.server() != used {
                    break;
                }
            }
        }
    }

    /// Returns the time to connect. A server without a leader has none, so that this host does not return to one that it had to leave.
    async fn measured(&self, server: String) -> (String, Option<Duration>) {
        let began = Instant::now();
        let connected = timeout(CONNECT_MAX, self.connect(&server, Purpose::Others)).await;
        let time = began.elapsed();
        let Ok(Ok(connection)) = connected else { return (server, None) };
        let has_leader = timeout(CONNECT_MAX, Box::pin(self.has_leader(&server, &mut Some(connection)))).await;
        (server, (has_leader == Ok(Some(true))).then_some(time))
    }
}

/// Returns the servers that accept connections about as quickly as the fastest one.
fn near(times: Vec<(String, Option<Duration>)>) -> BTreeSet<String> {
    let fastest = times.iter().filter_map(|(_, time)| *time).min().unwrap_or_default();
    let is_near = |time: Duration| time <= fastest * 2 + SLACK;
    times.into_iter().filter(|(_, time)| time.is_some_and(is_near)).map(|(server, _)| server).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_of_the_same_site_are_equally_near() {
        let found = |times: &[(&str, Option<u64>)]| {
            let times = times.iter().map(|(name, ms)| ((*name).to_owned(), ms.map(Duration::from_millis)));
            near(times.collect()).into_iter().collect::<Vec<_>>().join(" ")
        };
        assert_eq!(found(&[("a", Some(1)), ("b", Some(9)), ("c", Some(80))]), "a b");
        assert_eq!(found(&[("a", None), ("b", Some(80)), ("c", Some(120))]), "b c");
        assert_eq!(found(&[("a", None)]), "");
    }
}
