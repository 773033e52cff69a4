//! Simulates clusters of Konsul. They use openraft with konsuld's configuration and the replicated state of konsul-state. The
//! network, the disks and the clocks are simulated from a seed.
//!
//! A run takes about a minute of simulated time. Nodes lose their power or are paused, network paths are cut in one or both directions, firewalls block
//! connections, messages are lost or delayed, disks are slow or reset to an older state, leadership and votes move, and logs are purged.
//! Meanwhile clients write, read and lock. The module `invariants` has the properties that must hold, one in each file. A run can be repeated
//! exactly with its seed. [`Mutant`]s prove that the invariants detect a broken product.
//!
//! Threads, sockets, LMDB's files of the log, and konsuld's own reads by lease are not simulated. Tests with real processes cover
//! them.

mod clients;
mod cluster;
mod contending_writers;
mod disk;
mod disk_rollback;
mod distant_voters;
mod event;
mod faults;
mod firewalls;
mod first_vote;
mod handover;
mod invariants;
mod liveness;
mod lock_clients;
mod membership_changes;
mod mutant;
mod network;
mod new_member_reads;
mod oracle;
mod paused_leaders;
mod restores;
mod runtime;
mod sessions;
mod slow_disks;
mod state_machine;
mod token_clients;
mod types;

pub use faults::FaultScenario;
pub use mutant::Mutant;
pub use oracle::{Report, Violation};

use clients::Clients;
use cluster::Cluster;
use network::Network;
use openraft::async_runtime::AsyncRuntime;
use oracle::Oracle;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use runtime::SimRuntime;
use std::time::Duration;

const CLIENT_COUNT: usize = 4;
/// The number of clients that compete for the same lock.
const LOCK_CLIENT_COUNT: usize = 3;

/// The options of a run, apart from its seed.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// How long faults are injected, in simulated time.
    pub fault_duration: Duration,
    /// The types of faults.
    pub faults: FaultScenario,
    /// The deliberate defect.
    pub mutant: Mutant,
}

/// Runs a simulation. An error means that the simulation itself failed, not that an invariant was violated.
pub fn run(seed: u64, options: Options) -> Result<Report, String> {
    SimRuntime::with_seed(seed).block_on(simulate(seed, options))
}

async fn simulate(seed: u64, Options { fault_duration, faults, mutant }: Options) -> Result<Report, String> {
    let mut rng = StdRng::seed_from_u64(seed);
    let oracle = Oracle::new(seed);
    let nodes = if rng.random_bool(0.7) { 3 } else { 5 };
    // A leader behind a firewall hands over by itself.
    let transfers =
        rng.random_bool(0.5) || matches!(faults, FaultScenario::Firewalls | FaultScenario::AllBehindFirewalls);
    let cluster = Cluster::new(nodes, Network::new(rng.random(), mutant), oracle.clone(), mutant)?;
    cluster.form().await?;
    // Each write would also renew the lease, and a restore would replace what the clients have written.
    let is_idle = matches!(faults, FaultScenario::Distance | FaultScenario::AllDuringRestores);
    let client_count = if is_idle { 0 } else { CLIENT_COUNT };
    let allows_lease_reads = !transfers && faults != FaultScenario::PausedLeaders;
    let clients = Clients::new(cluster.clone(), client_count, allows_lease_reads);
    for client in 0..client_count {
        types::spawn(clients.clone().run(client, rng.random()));
    }
    // Other mutants have their own invariants, which must detect them first.
    let lockers =
        if !is_idle && matches!(mutant, Mutant::None | Mutant::RenewsUnasked) { LOCK_CLIENT_COUNT } else { 0 };
    for _ in 0..lockers {
        types::spawn(lock_clients::run(clients.clone(), rng.random()));
    }
    if !is_idle && matches!(mutant, Mutant::None | Mutant::JudgesOnce | Mutant::TrustsOff) {
        types::spawn(token_clients::run(clients.clone(), rng.random()));
    }
    if !is_idle && matches!(mutant, Mutant::None | Mutant::SharesIndexes) {
        types::spawn(contending_writers::run(clients.clone(), rng.random()));
    }
    if faults == FaultScenario::AllDuringRestores {
        types::spawn(restores::run(clients.clone(), rng.random()));
    }
    faults::run(&clients, &mut rng, (faults, fault_duration), transfers).await?;
    if !oracle.is_violated() {
        liveness::heal_and_check_recovery(&cluster, &clients, &mut rng).await?;
    }
    for id in cluster.ids() {
        cluster.kill(id).await;
    }
    // A later power cut would hide the panic. A mutant may break assertions, but its own invariant has to detect it.
    if mutant == Mutant::None && SimRuntime::has_task_panicked() {
        oracle.record(event::Event::Stuck("no task panics"));
    }
    Ok(oracle.report())
}
