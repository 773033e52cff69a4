//! Clients that write and read during the faults. Each writes its own keys with ascending numbers, and reads the keys of all.

use crate::cluster::{Cluster, LEASE_DURATION, RunningNode};
use crate::event::Event;
use crate::mutant::Mutant;
use crate::network::AttachedNode;
use crate::runtime::{SimRuntime, on_machine};
use crate::types::sleep;
use konsul_replication::raft_types::EncodedCommand;
use konsul_state::{Command, KvWrite};
use openraft::async_runtime::AsyncRuntime;
use openraft::{LinearizerOption, ReadPolicy};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Pause between two requests of one client.
const REQUEST_PAUSE_US: std::ops::Range<u64> = 500..20_000;
/// The outcome of a write is unknown after this time.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// Data that all clients share.
#[derive(Clone)]
pub(crate) struct Clients {
    pub(crate) cluster: Cluster,
    /// The number of the key that each client writes at the moment. After a write with an unknown outcome, the client continues
    /// with a new key.
    current_key_numbers: Arc<Mutex<Vec<u64>>>,
    next_read_id: Arc<AtomicU64>,
    pub(crate) should_stop: Arc<AtomicBool>,
    pub(crate) running_count: Arc<AtomicU64>,
    /// Whether some reads rely on the lease, as those with `?leader` do. That is wrong if leadership is transferred or a clock stops.
    pub(crate) allows_lease_reads: bool,
}

fn key(client: usize, number: u64) -> String {
    format!("c{client}/{number}")
}

impl Clients {
    pub(crate) fn new(cluster: Cluster, count: usize, allows_lease_reads: bool) -> Clients {
        Clients {
            cluster,
            current_key_numbers: Arc::new(Mutex::new(vec![0; count])),
            next_read_id: Arc::default(),
            should_stop: Arc::default(),
            running_count: Arc::new(AtomicU64::new(0)),
            allows_lease_reads,
        }
    }

    fn current_key_numbers(&self) -> Vec<u64> {
        self.current_key_numbers.lock().expect("nothing panics while it holds the lock").clone()
    }

    /// Returns all keys that were ever written.
    pub(crate) fn keys(&self) -> Vec<String> {
        self.current_key_numbers()
            .iter()
            .enumerate()
            .flat_map(|(client, last)| (0..=*last).map(move |n| key(client, n)))
            .collect()
    }

    /// Runs one client until it is stopped.
    pub(crate) async fn run(self, client: usize, seed: u64) {
        self.running_count.fetch_add(1, Ordering::SeqCst);
        let mut rng = StdRng::seed_from_u64(seed);
        let mut number = 0;
        while !self.should_stop.load(Ordering::SeqCst) && !self.cluster.oracle.is_violated() {
            sleep(Duration::from_micros(rng.random_range(REQUEST_PAUSE_US))).await;
            let nodes = self.cluster.running();
            if nodes.is_empty() {
                continue;
            }
            let node = &nodes[rng.random_range(0..nodes.len())];
            if rng.random_bool(0.5) {
                let current = self.current_key_numbers();
                let whose = rng.random_range(0..current.len());
                let by_lease = self.allows_lease_reads && rng.random_bool(0.5);
                self.read(node, key(whose, current[whose]), by_lease).await;
            } else if node.leads() {
                number += 1;
                let mine = key(client, self.current_key_numbers()[client]);
                if !self.write(node, mine, number).await {
                    self.current_key_numbers.lock().expect("nothing panics while it holds the lock")[client] += 1;
                    number = 0;
                }
            }
        }
        self.running_count.fetch_sub(1, Ordering::SeqCst);
    }

    /// Writes a number. Returns whether the write was acknowledged; if not, its outcome is unknown.
    pub(crate) async fn write(&self, node: &RunningNode, key: String, number: u64) -> bool {
        let oracle = &self.cluster.oracle;
        oracle.record(Event::WriteBegan { key: key.clone(), number });
        let value = number.to_string();
        let mut command = Vec::new();
        Command::Kv(KvWrite::Set { key: key.as_bytes(), value: value.as_bytes(), flags: 0 }).encode(&mut command);
        let write = node.raft.client_write(EncodedCommand(node.state_machine.timestamped_entry(&command)));
        match SimRuntime::timeout(WRITE_TIMEOUT, write).await {
            Ok(Ok(_)) => {
                oracle.record(Event::WriteAcknowledged { key, number });
                true
            }
            Ok(Err(_)) | Err(_) => false,
        }
    }

    /// Performs a linearizable read on any node.
    pub(crate) async fn read(&self, node: &RunningNode, key: String, by_lease: bool) {
        let read = self.next_read_id.fetch_add(1, Ordering::SeqCst);
        let oracle = &self.cluster.oracle;
        oracle.record(Event::ReadBegan { read, node: node.id, key: key.clone() });
        if !self.catch_up_for_read(node, by_lease).await {
            return;
        }
        if let Ok(number) = node.state_machine.read_key_as_number(&key) {
            oracle.record(Event::ReadEnded { read, node: node.id, key, number });
        }
    }

    /// Waits until this node has applied everything that was committed at the time of the call. Returns whether it succeeded.
    pub(crate) async fn catch_up_for_read(&self, node: &RunningNode, by_lease: bool) -> bool {
        let by_lease = by_lease || self.cluster.mutant == Mutant::ReadsByLease;
        on_machine(node.id, self.wait_for_read_index(node, by_lease)).await
    }

    async fn wait_for_read_index(&self, node: &RunningNode, by_lease: bool) -> bool {
        if node.peer_disk_states.is_own_disk_rolled_back() {
            return false;
        }
        let policy = if by_lease { ReadPolicy::LeaseRead } else { ReadPolicy::ReadIndex };
        let option = LinearizerOption::from(policy).with_wait_timeout(LEASE_DURATION);
        if node.leads() {
            if self.cluster.mutant == Mutant::ReadsUnasked {
                return true;
            }
            return node.raft.ensure_linearizable(option).await.is_ok();
        }
        let Some(leader) = node.leader() else { return false };
        let ask = |there: AttachedNode| async move {
            let requested = there.raft.get_read_linearizer(option).await.map_err(|error| error.to_string())?;
            Ok(requested.read_log_id().index())
        };
        let from = (node.id, node.incarnation);
        let Ok(index) = self.cluster.network.call(from, leader, WRITE_TIMEOUT, ask).await else { return false };
        node.raft.wait(Some(WRITE_TIMEOUT)).applied_index_at_least(Some(index), "read index").await.is_ok()
    }
}
