//! Finds contact points: addresses at which a member of the cluster may listen.  Knows nothing about: who is a member.
//!
//! Several methods may be used at once: DNS SRV records, a fixed list of seeds, tags of EC2 instances. They only find
//! addresses to connect to; trust comes from certificates and tokens. A method that fails is tried again after a growing,
//! jittered pause, and its earlier results stay in use meanwhile. Changes are logged once, and repeats at the level
//! debug.

mod aws;
mod dns_srv;
mod method_state;
mod resolver;
mod static_list;

pub use dns_srv::DnsConfig;

use crate::metrics::DiscoveryMetrics;
use futures_util::future::join_all;
use konsul_api::number::to_u64;
use konsul_api::sync::lock;
use konsul_replication::clock::Clock;
use konsul_replication::telemetry::chain;
use method_state::{DiscoveryResult, Failure, MethodState};
use rand::RngExt;
use std::collections::BTreeSet;
use std::error::Error;
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

/// The discovery methods to use, with their settings. A method without settings is not used.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiscoveryConfig {
    pub dns: Option<DnsConfig>,
    /// Addresses of seeds, each `host:port`.
    pub seeds: Vec<String>,
    pub aws: Option<AwsConfig>,
    /// The DNS server to use instead of the system's.
    pub dns_server: Option<SocketAddr>,
}

/// The EC2 instances that are contact points.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AwsConfig {
    /// AWS region; `None`: the region of the instance that this node runs on.
    pub region: Option<String>,
    pub tag_key: String,
    /// Required value of the tag; `None`: any value.
    pub tag_value: Option<String>,
    /// Address of EC2's API, instead of the region's.
    pub endpoint: Option<String>,
    /// Port on which the nodes listen.
    pub port: u16,
    pub environment: AwsEnvironment,
}

/// Environment variables that all AWS tools use. An empty value counts as not set.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct AwsEnvironment {
    pub access_key_id: Option<String>,
    pub secret_access_key: Option<String>,
    pub session_token: Option<String>,
    pub region: Option<String>,
    /// Address of the metadata service, instead of the instance's.
    pub metadata_endpoint: Option<String>,
}

impl AwsEnvironment {
    /// Reads the variables.
    pub fn read(variable: impl Fn(&str) -> Option<String>) -> AwsEnvironment {
        let non_empty = |name: &str| variable(name).filter(|value| !value.is_empty());
        AwsEnvironment {
            access_key_id: non_empty("AWS_ACCESS_KEY_ID"),
            secret_access_key: non_empty("AWS_SECRET_ACCESS_KEY"),
            session_token: non_empty("AWS_SESSION_TOKEN"),
            region: non_empty("AWS_REGION").or_else(|| non_empty("AWS_DEFAULT_REGION")),
            metadata_endpoint: non_empty("AWS_EC2_METADATA_SERVICE_ENDPOINT"),
        }
    }
}

// Leaves out secrets, because the configuration is sometimes printed.
impl fmt::Debug for AwsEnvironment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AwsEnvironment").field("region", &self.region).finish_non_exhaustive()
    }
}

/// A method to find contact points.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Method {
    Dns,
    Static,
    Aws,
}

impl Method {
    /// Returns the name in the configuration, logs and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Method::Dns => "dns",
            Method::Static => "static",
            Method::Aws => "aws",
        }
    }
}

/// An address at which a member of the cluster may listen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContactPoint {
    /// `ip:port`.
    pub address: String,
    pub source: Method,
}

/// All configured methods and their results.
#[derive(Debug)]
pub struct Discovery {
    providers: Vec<ProviderWithState>,
    clock: Clock,
    metrics: DiscoveryMetrics,
    /// Number of successive rounds without a new contact point.
    rounds_without_new_contact: Mutex<u32>,
}

#[derive(Debug)]
struct ProviderWithState {
    provider: Provider,
    state: Mutex<MethodState>,
}

#[derive(Debug)]
enum Provider {
    Dns { config: DnsConfig, server: Option<SocketAddr> },
    Static { seeds: Vec<String>, dns_server: Option<SocketAddr> },
    Aws(aws::AwsDiscovery),
}

/// Time limit for one method in a round. Failing methods delay the others by this time at most.
const QUERY_TIMEOUT: Duration = Duration::from_secs(6);
/// Longest pause between rounds: a node that has just started is found after this time at the latest.
const ROUND_INTERVAL_MAX: Duration = Duration::from_secs(5);

impl DiscoveryConfig {
    /// Returns whether no method is configured.
    pub fn is_off(&self) -> bool {
        self.dns.is_none() && self.seeds.is_empty() && self.aws.is_none()
    }
}

impl Discovery {
    /// Creates the methods. Sends no request yet.
    pub fn new(config: &DiscoveryConfig, clock: Clock, metrics: DiscoveryMetrics) -> Discovery {
        let dns_server = config.dns_server;
        let mut providers = Vec::new();
        if let Some(dns) = &config.dns {
            providers.push(Provider::Dns { config: dns.clone(), server: dns_server });
        }
        if !config.seeds.is_empty() {
            providers.push(Provider::Static { seeds: config.seeds.clone(), dns_server });
        }
        if let Some(aws) = &config.aws {
            providers.push(Provider::Aws(aws::AwsDiscovery::new(aws.clone(), clock)));
        }
        let providers = providers
            .into_iter()
            .map(|provider| ProviderWithState { provider, state: Mutex::new(MethodState::new()) })
            .collect();
        Discovery { providers, clock, metrics, rounds_without_new_contact: Mutex::new(0) }
    }

    /// Returns whether no method is configured.
    pub fn is_off(&self) -> bool {
        self.providers.is_empty()
    }

    /// Queries the methods whose results have expired. Returns the contact points of all methods, each address once and in the order
    /// in which to try them. Never fails, and ends within seconds. Also counts the rounds in a row that find the same addresses.
    pub async fn find_contact_points(&self) -> Vec<ContactPoint> {
        self.metrics.rounds.inc();
        let before = self.cached_contact_points();
        let now = self.clock.now();
        let due = self.providers.iter().filter(|source| source.state().is_due(now));
        join_all(due.map(|source| self.query(source))).await;
        let after = self.cached_contact_points();
        let mut idle_rounds = lock(&self.rounds_without_new_contact);
        if address_set(&before) == address_set(&after) {
            *idle_rounds = idle_rounds.saturating_add(1);
        } else {
            *idle_rounds = 0;
        }
        after
    }

    /// Returns the pause before the next round, for a caller that reached no contact point. It grows while nothing new is found,
    /// and is random, so that nodes do not send requests at the same time.
    pub fn next_pause(&self) -> Duration {
        method_state::backoff(*lock(&self.rounds_without_new_contact), ROUND_INTERVAL_MAX, jitter())
    }

    /// Returns the results of the last rounds without sending a request.
    pub fn cached_contact_points(&self) -> Vec<ContactPoint> {
        let mut seen = BTreeSet::new();
        let mut points = Vec::new();
        for source in &self.providers {
            for address in source.state().contact_points() {
                if seen.insert(address.clone()) {
                    points.push(ContactPoint { address, source: source.provider.method() });
                }
            }
        }
        points
    }

    /// Describes the records of the last rounds that lead nowhere, such as a name without an address.
    pub fn unusable_records(&self) -> Vec<String> {
        self.providers.iter().flat_map(|source| source.state().warnings().clone()).collect()
    }

    /// Returns the methods whose last query failed, each with the reason.
    pub fn failing_methods(&self) -> Vec<(Method, String)> {
        let mut failing = Vec::new();
        for source in &self.providers {
            if let Some(why) = source.state().failure() {
                failing.push((source.provider.method(), why.to_owned()));
            }
        }
        failing
    }

    /// Describes the query and the answer of each method that found nothing the last time; `None`: there is no such method.
    pub fn why_nothing_found(&self) -> Option<String> {
        let reasons: Vec<String> =
            self.providers.iter().filter_map(|source| source.state().why_nothing_found().map(str::to_owned)).collect();
        if reasons.is_empty() { None } else { Some(reasons.join("; ")) }
    }

    async fn query(&self, source: &ProviderWithState) {
        let method = source.provider.method();
        let outcome = match tokio::time::timeout(QUERY_TIMEOUT, source.provider.query()).await {
            Ok(outcome) => outcome,
            Err(_elapsed) => {
                let query = source.provider.describe_query();
                let operation = format!("{query}: no response within {} s", QUERY_TIMEOUT.as_secs());
                Err(Failure { why: operation.clone(), operation })
            }
        };
        let label = [("method", method.name())];
        let now = self.clock.now();
        let mut state = source.state();
        match outcome {
            Ok(response) => {
                let (is_new, new_warnings) = state.record_result(response, now, jitter());
                log_result(method, is_new, &new_warnings, &state);
            }
            Err(failure) => {
                self.metrics.failures.get_or_create(&label).inc();
                let why = failure.why.clone();
                let is_new = state.record_failure(failure, now, jitter());
                log_failure(method, is_new, &why, state.contact_points().len());
            }
        }
        let point_count = to_u64(state.contact_points().len());
        self.metrics.contact_points.get_or_create(&label).set(point_count);
    }
}

impl ProviderWithState {
    fn state(&self) -> MutexGuard<'_, MethodState> {
        lock(&self.state)
    }
}

impl Provider {
    fn method(&self) -> Method {
        match self {
            Provider::Dns { .. } => Method::Dns,
            Provider::Static { .. } => Method::Static,
            Provider::Aws(_) => Method::Aws,
        }
    }

    fn describe_query(&self) -> String {
        match self {
            Provider::Dns { config, .. } => format!("query DNS for {}.{}", config.service, config.domain),
            Provider::Static { seeds, .. } => format!("resolve the seeds {}", seeds.join(", ")),
            Provider::Aws(_) => "ask EC2 for instances".to_owned(),
        }
    }

    async fn query(&self) -> Result<DiscoveryResult, Failure> {
        match self {
            Provider::Dns { config, server: dns_server } => {
                let resolver = resolver::Resolver::new(*dns_server).map_err(|e| failure(&e))?;
                dns_srv::discover(config, &resolver).await.map_err(|e| failure(&e))
            }
            Provider::Static { seeds, dns_server } => {
                let resolver = resolver::Resolver::new(*dns_server).map_err(|e| failure(&e))?;
                static_list::discover(seeds, &resolver).await.map_err(|e| failure(&e))
            }
            Provider::Aws(aws) => aws.discover().await.map_err(|e| failure(&e)),
        }
    }
}

fn failure(error: &(dyn Error + 'static)) -> Failure {
    Failure { operation: error.to_string(), why: chain(error) }
}

fn address_set(points: &[ContactPoint]) -> BTreeSet<&str> {
    points.iter().map(|point| point.address.as_str()).collect()
}

fn log_result(method: Method, is_new: bool, new_warnings: &[String], state: &MethodState) {
    let method = method.name();
    for record in new_warnings {
        tracing::warn!(method, %record, "skipped an invalid record");
    }
    let contact_points = state.contact_points().join(" ");
    match (is_new, state.why_nothing_found()) {
        (true, Some(why)) => tracing::warn!(method, "found no contact points: {why}; retrying"),
        (true, None) => tracing::info!(method, contact_points, "contact points found"),
        (false, _) => tracing::debug!(method, contact_points, "found the same contact points"),
    }
}

fn log_failure(method: Method, is_new: bool, error: &str, kept: usize) {
    let method = method.name();
    if is_new {
        tracing::warn!(method, error, kept, "discovery failed; it is retried until it succeeds");
    } else {
        tracing::debug!(method, error, kept, "discovery failed again");
    }
}

/// Returns a random number from 0 to 1.
fn jitter() -> f64 {
    rand::rng().random()
}
