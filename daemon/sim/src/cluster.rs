//! The nodes of the cluster, which can be started and lose their power.

use crate::disk::Disk;
use crate::event::Event;
use crate::first_vote;
use crate::handover;
use crate::mutant::Mutant;
use crate::network::{AttachedNode, Network, RpcSender};
use crate::oracle::Oracle;
use crate::runtime::on_machine;
use crate::sessions;
use crate::state_machine::{Raft, SimStateMachine};
use crate::types::{now, sleep, spawn};
use konsul_replication::peer::DiskStateTracker;
use konsul_replication::raft::{QuorumContact, RaftConfig, Timing, handlers};
use konsul_replication::raft_types::NodeInfo;
use openraft::async_runtime::WatchReceiver;
use openraft::{Config, ServerState};
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// The lease in konsuld's default timing.
pub(crate) const LEASE_DURATION: Duration = Timing::LAN.election_max;

/// A running node.
#[derive(Clone)]
pub(crate) struct RunningNode {
    pub(crate) id: u64,
    pub(crate) incarnation: u64,
    pub(crate) raft: Raft,
    pub(crate) state_machine: SimStateMachine,
    pub(crate) peer_disk_states: DiskStateTracker,
}

impl RunningNode {
    /// Returns whether the node believes to be the leader.
    pub(crate) fn leads(&self) -> bool {
        self.raft.server_metrics().borrow_watched().state == ServerState::Leader
    }

    /// Returns the leader that the node knows.
    pub(crate) fn leader(&self) -> Option<u64> {
        self.raft.server_metrics().borrow_watched().current_leader
    }
}

/// A simulated cluster. Cloned handles refer to the same one.
#[derive(Clone)]
pub(crate) struct Cluster {
    nodes: Arc<Mutex<BTreeMap<u64, RunningNode>>>,
    /// The disks of the members. A node that joins again gets another id and another disk.
    disks: Arc<Mutex<BTreeMap<u64, Disk>>>,
    pub(crate) network: Network,
    pub(crate) oracle: Oracle,
    pub(crate) mutant: Mutant,
    newest_id: Arc<AtomicU64>,
    config: Arc<Config>,
}

/// Returns konsuld's configuration with its default timing. Snapshots and purging are disabled, because the faults trigger them.
fn raft_config() -> Result<Arc<Config>, String> {
    let Timing { heartbeat, election_min, election_max } = Timing::LAN;
    let config = RaftConfig {
        heartbeat,
        election_min,
        election_max,
        leader_wait: Duration::ZERO,
        propose_timeout: Duration::ZERO,
        inflight_bytes_max: 0,
        command_bytes_max: 0,
        entries_per_append_max: 64,
        snapshot_entries: 0,
        keep_entries: 10,
        keep_bytes: 1 << 20,
        address_hints: HashMap::new(),
    };
    config.to_openraft("simulated").map_err(|error| error.to_string())
}

impl Cluster {
    /// Creates the disks of `nodes` nodes, without starting any.
    pub(crate) fn new(nodes: u64, network: Network, oracle: Oracle, mutant: Mutant) -> Result<Cluster, String> {
        let disks = (1..=nodes).map(|id| (id, Disk::new(mutant))).collect();
        Ok(Cluster {
            nodes: Arc::default(),
            disks: Arc::new(Mutex::new(disks)),
            network,
            oracle,
            mutant,
            newest_id: Arc::new(AtomicU64::new(nodes)),
            config: raft_config()?,
        })
    }

    fn lock_nodes(&self) -> MutexGuard<'_, BTreeMap<u64, RunningNode>> {
        self.nodes.lock().expect("nothing panics while it holds the lock")
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        self.lock_disks().keys().copied().collect()
    }

    fn lock_disks(&self) -> MutexGuard<'_, BTreeMap<u64, Disk>> {
        self.disks.lock().expect("nothing panics while it holds the lock")
    }

    pub(crate) fn disk(&self, id: u64) -> Disk {
        self.lock_disks()[&id].clone()
    }

    /// Removes a node permanently, and adds one with a new id and an empty disk. Returns the new id.
    pub(crate) async fn replace_node(&self, id: u64) -> Result<u64, String> {
        self.kill(id).await;
        let fresh = self.newest_id.fetch_add(1, Ordering::SeqCst) + 1;
        {
            let mut disks = self.lock_disks();
            disks.remove(&id);
            disks.insert(fresh, Disk::new(self.mutant));
        }
        self.oracle.record(Event::Fault(format!("node {id} joins again as node {fresh}")));
        self.start(fresh).await?;
        Ok(fresh)
    }

    pub(crate) fn running(&self) -> Vec<RunningNode> {
        self.lock_nodes().values().cloned().collect()
    }

    pub(crate) fn node(&self, id: u64) -> Option<RunningNode> {
        self.lock_nodes().get(&id).cloned()
    }

    /// Starts all nodes for the first time, and forms the cluster.
    pub(crate) async fn form(&self) -> Result<(), String> {
        for id in self.ids() {
            self.start(id).await?;
        }
        let members = self.ids().into_iter().map(|id| (id, NodeInfo { name: format!("n{id}"), ..NodeInfo::default() }));
        let members: BTreeMap<u64, NodeInfo> = members.collect();
        let first = self.node(1).ok_or("node 1 does not run")?;
        first.raft.initialize(members).await.map_err(|error| error.to_string())
    }

    /// Starts a node with the data on its disk. A running node is not changed.
    pub(crate) async fn start(&self, id: u64) -> Result<(), String> {
        if self.node(id).is_some() {
            return Ok(());
        }
        on_machine(id, self.start_process(id)).await
    }

    async fn start_process(&self, id: u64) -> Result<(), String> {
        let disk = self.disk(id);
        let (log, incarnation) = disk.power_cycle();
        let disks = DiskStateTracker::default();
        let own = disk.clone();
        disks.set_own_state_reader(move || Some(own.state()));
        let state_machine = SimStateMachine::start(id, disk.clone(), self.oracle.clone(), self.mutant)
            .map_err(|error| format!("node {id}: {error}"))?;
        let election_grace = log.election_grace.clone();
        let sender = RpcSender {
            network: self.network.clone(),
            id,
            incarnation,
            known_disk_states: disks.clone(),
            election_grace: election_grace.clone(),
        };
        let raft = Raft::build(id, Arc::clone(&self.config), sender, log, state_machine.clone()).await;
        let raft = raft.map_err(|error| format!("node {id}: {error}"))?;
        raft.run();
        spawn(stop_heartbeats_without_quorum(raft.clone(), self.mutant));
        let node = AttachedNode {
            raft: raft.clone(),
            incarnation,
            known_disk_states: disks.clone(),
            disk,
            election_grace,
            first_vote: Arc::default(),
            has_heard_leader: Arc::default(),
        };
        self.network.attach(id, node.clone());
        self.oracle.record(Event::Fault(format!("node {id} starts")));
        self.lock_nodes()
            .insert(id, RunningNode { id, incarnation, raft: raft.clone(), state_machine, peer_disk_states: disks });
        spawn(first_vote::take_part_in_elections(self.network.clone(), id, node, LEASE_DURATION, self.mutant));
        spawn(self.clone().hand_over_if_faulty(id, incarnation));
        if let Some(RunningNode { incarnation, raft, state_machine, .. }) = self.node(id) {
            spawn(sessions::run_expiry(self.network.clone(), (id, incarnation), raft, state_machine));
        }
        let cluster = self.clone();
        spawn(async move {
            report_leadership(id, &raft, &cluster.oracle).await;
            if cluster.network.is_running(id, incarnation) {
                cluster.oracle.record(Event::Stuck("no raft core ends by itself"));
            }
        });
        Ok(())
    }

    /// Transfers leadership whenever this incarnation leads but cannot serve, as konsuld does.
    async fn hand_over_if_faulty(self, id: u64, incarnation: u64) {
        while let Some(node) = self.node(id).filter(|node| node.incarnation == incarnation) {
            if let Some(successor) =
                handover::find_successor(&self.network, &node.raft, (id, incarnation), self.mutant).await
            {
                self.transfer_leadership(id, successor).await;
            }
            sleep(LEASE_DURATION).await;
        }
    }

    /// Lets a node begin to transfer its leadership.
    pub(crate) async fn transfer_leadership(&self, from: u64, to: u64) {
        let Some(node) = self.network.node(from) else { return };
        // An error means that the node has lost its power meanwhile.
        drop(handlers::begin_leader_transfer(&node.raft, &node.election_grace, to, node.disk.flush_time()).await);
    }

    /// Cuts the power of a node.
    pub(crate) async fn kill(&self, id: u64) {
        let Some(node) = self.lock_nodes().remove(&id) else { return };
        self.network.detach(id);
        // From now on, this incarnation of the node writes nothing.
        drop(self.disk(id).power_cycle());
        self.oracle.record(Event::Fault(format!("node {id} loses its power")));
        // An error is expected, because the node has lost its disk.
        drop(node.raft.shutdown().await);
    }
}

/// Reports every term in which this incarnation of the node leads, until its Raft core ends.
async fn report_leadership(node: u64, raft: &Raft, oracle: &Oracle) {
    let mut metrics = raft.server_metrics();
    let mut reported = None;
    loop {
        let leads = {
            let now = metrics.borrow_watched();
            (now.state == ServerState::Leader).then(|| now.vote.leader_id.term)
        };
        if let Some(term) = leads
            && reported != Some(term)
        {
            reported = Some(term);
            let last = raft.data_metrics().borrow_watched().last_log.map_or(0, |id| id.index);
            oracle.record(Event::Leads { node, term, last });
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Silences this node while it leads without contact to a majority, as konsuld does. Ends with its Raft core.
async fn stop_heartbeats_without_quorum(raft: Raft, mutant: Mutant) {
    let mut contact = QuorumContact::new(LEASE_DURATION);
    loop {
        sleep(LEASE_DURATION / 8).await;
        let metrics = raft.metrics().borrow_watched().clone();
        if metrics.running_state.is_err() || metrics.state == ServerState::Shutdown {
            return;
        }
        let leads = metrics.state == ServerState::Leader;
        let acked = metrics.last_quorum_acked.map(|at| *at);
        if leads {
            let seen = acked.filter(|_| mutant == Mutant::SilentWithoutLease).unwrap_or_else(now);
            contact.record_quorum_ack(metrics.current_term, acked, seen);
        }
        raft.runtime_config().heartbeat(!leads || contact.sends_heartbeats(now()));
    }
}
