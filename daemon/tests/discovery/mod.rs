//! Discovery of contact points with real servers: dnsmasq, and moto for EC2.

mod aws;
mod dns;
pub(crate) mod moto;

use crate::support::wait::give_up;
use konsul_replication::clock::Clock;
use konsuld::cluster::discovery::{ContactPoint, Discovery, DiscoveryConfig};
use konsuld::metrics::Metrics;
use std::io::Write;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tracing::instrument::WithSubscriber;
use tracing_subscriber::fmt::MakeWriter;

/// Longer than any operation takes, even on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A simulated node that searches for contact points.
struct TestNode {
    discovery: Discovery,
    metrics: Metrics,
    log: Log,
}

/// Collects the lines that the node logs.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for Log {
    type Writer = Log;

    fn make_writer(&'a self) -> Log {
        self.clone()
    }
}

impl Log {
    fn count(&self, text: &str) -> usize {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap().lines().filter(|line| line.contains(text)).count()
    }
}

impl TestNode {
    fn new(config: &DiscoveryConfig) -> TestNode {
        let metrics = Metrics::new("n1", "c1");
        let discovery = Discovery::new(config, Clock::start(), metrics.discovery.clone());
        TestNode { discovery, metrics, log: Log::default() }
    }

    async fn discover(&self) -> Vec<String> {
        let layers = tracing_subscriber::fmt().with_writer(self.log.clone()).with_ansi(false);
        let subscriber = layers.with_max_level(tracing::Level::DEBUG).finish();
        let found = self.discovery.find_contact_points().with_subscriber(subscriber).await;
        assert_eq!(found, self.discovery.cached_contact_points());
        addresses(&found)
    }

    /// Searches repeatedly like a node, until `seen` returns true.
    async fn discover_until(&self, what: &str, seen: impl Fn(&[String]) -> bool) -> Vec<String> {
        let began = Instant::now();
        loop {
            let found = self.discover().await;
            if seen(&found) {
                return found;
            }
            if began.elapsed() > WAIT_TIMEOUT {
                give_up(began.elapsed(), what, &format!("{found:?}, {:?}", self.discovery.failing_methods()));
            }
            tokio::time::sleep(self.discovery.next_pause()).await;
        }
    }

    /// Returns the value of the series whose name and labels start like this.
    fn metric(&self, start: &str) -> u64 {
        let text = self.metrics.encode();
        let line = text.lines().find(|line| line.replace(r#"cluster="c1",node="n1","#, "").starts_with(start));
        line.unwrap_or_else(|| panic!("no {start} in {text}")).rsplit_once(' ').unwrap().1.parse().unwrap()
    }
}

fn addresses(points: &[ContactPoint]) -> Vec<String> {
    points.iter().map(|point| point.address.clone()).collect()
}
