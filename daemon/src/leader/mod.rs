//! The duties of the leader. This module does not depend on HTTP.
//!
//! Each term of leadership has a [`LeaderTerm`], which starts the duties. When it ends, the duties are cancelled and awaited before
//! those of another term start. They continue while no majority answers, because consensus rejects their writes then, and a leader with
//! frequent lapses would otherwise never finish one. A duty that judges silence must not count that time: see [`LeaderClock`].

mod agents;
mod autopilot;
mod ca;
mod comparison;
mod expiry;
mod external_checks;
mod handover;
mod history;
mod member_addresses;
mod members;
mod origin;
mod reboot;
mod restores;
mod services;
mod sessions;
mod signing_keys;

pub use autopilot::resignation::{MESSAGE_TAG as RESIGNATION_TAG, Resignations};
pub use autopilot::{Report, ServerReport};
pub(crate) use members::CONSUL_SERVICE_NAME;
pub use members::CONSUL_VERSION;

use crate::audit::Audit;
use crate::checks::ExternalChecks;
use crate::cluster::catalog_address::CatalogAddressResolver;
use crate::cluster::identity::ClusterCa;
use crate::cluster::liveness::AgentLiveness;
use crate::issuer::Issuer;
use crate::metrics::Metrics;
use crate::problems::record_datacenter_name;
use konsul_replication::clock::Clock;
use konsul_replication::clock::leader::LeaderClock;
use konsul_replication::clock::ticks::next_tick;
use konsul_replication::raft::{Consensus, Role, has_served_version};
use konsul_replication::tasks::TaskTracker;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The parts that duties use.
#[derive(Clone)]
pub struct LeaderDeps {
    pub consensus: Consensus,
    pub metrics: Metrics,
    pub audit: Audit,
    pub clock: Clock,
    pub config: LeaderConfig,
    /// The name that this node uses for its datacenter.
    pub datacenter: String,
    /// The cluster's own CA; `None`: the nodes use certificates from the operator, or none.
    pub ca: Option<ClusterCa>,
    /// The issuer, whose signing keys are rotated.
    pub issuer: Issuer,
    /// When each agent was heard last.
    pub agent_liveness: AgentLiveness,
    pub address_resolver: CatalogAddressResolver,
    pub external_checks: ExternalChecks,
    pub resignations: Resignations,
}

/// The settings of the duties.
#[derive(Debug, Clone, Copy)]
pub struct LeaderConfig {
    /// The number of voters that the configuration names; 0: none.
    pub configured_voters: usize,
    /// A host that has been silent for this long is critical in the catalog.
    pub critical_after: Duration,
    /// Pause between two comparisons of the members' states; `None`: they are compared only on request.
    pub comparison_interval: Option<Duration>,
    /// Retention of audit rows; `None`: until the maximum number is reached.
    pub audit_retention: Option<Duration>,
}

/// A term in which this node leads.
struct LeaderTerm {
    term: u64,
    /// Cancelled when the term ends.
    stop: CancellationToken,
    clock: LeaderClock,
    tasks: TaskTracker,
}

/// The pause after which a leader checks again whether a majority answers it. Only changes of its role are signalled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl LeaderTerm {
    fn begin(deps: &LeaderDeps, term: u64) -> LeaderTerm {
        let clock = LeaderClock::start(deps.clock);
        let stop = CancellationToken::new();
        let tasks = TaskTracker::new();
        tracing::info!(term, "this node is the leader and starts its duties");
        tasks.spawn(autopilot::run(deps.clone(), term, clock.clone(), stop.clone()));
        tasks.spawn(reboot::run(deps.clone(), stop.clone()));
        tasks.spawn(members::run(deps.clone(), stop.clone()));
        tasks.spawn(agents::run(deps.clone(), stop.clone()));
        tasks.spawn(comparison::run(deps.clone(), stop.clone()));
        tasks.spawn(sessions::run(deps.clone(), term, clock.clone(), stop.clone()));
        tasks.spawn(services::run(deps.clone(), stop.clone()));
        tasks.spawn(external_checks::run(deps.clone(), clock.clone(), stop.clone()));
        tasks.spawn(history::run(deps.consensus.clone(), stop.clone()));
        tasks.spawn(restores::run(deps.clone(), stop.clone()));
        tasks.spawn(expiry::run(deps.clone(), stop.clone()));
        tasks.spawn(origin::run(deps.consensus.clone(), stop.clone()));
        let LeaderDeps { consensus, datacenter, .. } = deps.clone();
        let recording = Box::pin(async move { record_datacenter_name(&consensus, &datacenter).await });
        tasks.spawn(stop.clone().run_until_cancelled_owned(recording));
        if let Some(ca) = deps.ca.clone() {
            tasks.spawn(ca::run(ca, stop.clone()));
            tasks.spawn(signing_keys::run(deps.issuer.clone(), stop.clone()));
        }
        LeaderTerm { term, stop, clock, tasks }
    }

    /// Stops the duties, and returns when all have ended.
    async fn end(self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        tracing::info!(term = self.term, "this node is no longer the leader and has ended its duties");
    }
}

/// Does the work of a leader whenever this node is one, until `stop`.
pub async fn run(deps: LeaderDeps, stop: CancellationToken) {
    tokio::join!(run_terms(&deps, &stop), handover::run(&deps.consensus, &stop));
}

/// Starts and ends terms until `stop`.
async fn run_terms(deps: &LeaderDeps, stop: &CancellationToken) {
    let mut leading: Option<LeaderTerm> = None;
    let mut changes = deps.consensus.leadership_changes();
    loop {
        let status = deps.consensus.status();
        let is_leader = status.role == Role::Leader;
        if let Some(ended_term) = leading.take_if(|leading| !is_leader || leading.term != status.term) {
            ended_term.end().await;
            continue;
        }
        // A cluster that is too old to be served only elects and replicates, until it has raised its version.
        if is_leader && deps.consensus.leading_term() == Some(status.term) && has_served_version(&deps.consensus) {
            let term = leading.get_or_insert_with(|| LeaderTerm::begin(deps, status.term));
            term.clock.keep_running();
        }
        tokio::select! {
            () = stop.cancelled() => break,
            () = next_tick(POLL_INTERVAL), if is_leader => {}
            _ = changes.changed() => {}
        }
    }
    if let Some(ended_term) = leading.take() {
        ended_term.end().await;
    }
}
