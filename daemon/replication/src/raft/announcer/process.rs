//! Allows only one process for each member. A copied disk creates a second one: both have the member's id, its name and its key, and two
//! nodes with one id could vote twice in one term.
//!
//! Each process draws a random number when it starts, and sends it when it announces itself to other members, which is before it may
//! campaign. A member that receives an unknown number asks the node at the address where it knows that member. If another process answers
//! there, that one stays accepted, and the new one is rejected and stops. If no process answers, the member has moved or was restarted, and
//! the new process is accepted.

use super::super::messages::{ProcessRunId, Request};
use super::super::replica::Peer;
use super::Announcer;
use crate::telemetry::events;
use konsul_api::sync::lock;
use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// A running process answers within this time. Otherwise its host is considered down.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A process that was rejected, because another one with the same identity runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DuplicateProcess {
    /// The id of the member that both processes claim to be.
    pub id: u64,
    pub name: String,
    /// The address at which the second process claims to listen.
    pub rpc_address: String,
    /// The address at which the first process answers.
    pub original_rpc_address: String,
}

/// The process number of this node, and those of the other members.
pub(super) struct MemberProcessTracker {
    own_id: ProcessRunId,
    /// The process that is accepted as each member, as far as it was checked.
    accepted_by_node: Mutex<HashMap<u64, ProcessRunId>>,
    /// The last process that was rejected.
    last_duplicate: watch::Sender<Option<DuplicateProcess>>,
    /// Whether this process itself was rejected.
    is_own_process_rejected: AtomicBool,
}

impl Default for MemberProcessTracker {
    fn default() -> MemberProcessTracker {
        let accepted_by_node = Mutex::default();
        let last_duplicate = watch::Sender::new(None);
        MemberProcessTracker {
            own_id: ProcessRunId::random(),
            accepted_by_node,
            last_duplicate,
            is_own_process_rejected: AtomicBool::new(false),
        }
    }
}

impl Announcer {
    pub(in crate::raft) fn own_process_id(&self) -> ProcessRunId {
        self.processes.own_id
    }

    /// Follows the processes that this node rejects because another one with the same identity runs.
    pub fn watch_duplicate_processes(&self) -> watch::Receiver<Option<DuplicateProcess>> {
        self.processes.last_duplicate.subscribe()
    }

    /// Whether this node departs because another process with its identity runs.
    pub fn is_duplicate_process(&self) -> bool {
        self.processes.is_own_process_rejected.load(Ordering::SeqCst)
    }

    /// Makes this node depart, because a member reported another process with the same identity.
    pub(super) fn depart_as_duplicate(&self, by: &str) {
        self.processes.is_own_process_rejected.store(true, Ordering::SeqCst);
        let identity = &self.replica.identity;
        let id = identity.node_id;
        let name = &identity.name;
        let at = self.replica.peer(id).map(|peer| format!(" at {}", peer.info.peer_address)).unwrap_or_default();
        self.replica
            .depart(format!("another process with the identity of node {id} ({name}) is running{at}, as {by} reports"));
    }

    /// Returns whether `process`, which claims to listen at `rpc`, may act as `member`. It is rejected and reported as a duplicate if
    /// another process answers at the known address of the member.
    pub(super) async fn accept_process(&self, member: &Peer, process: ProcessRunId, rpc: &str) -> bool {
        let processes = &self.processes;
        let accepted = lock(&processes.accepted_by_node).get(&member.id).copied();
        if accepted == Some(process) {
            return true;
        }
        let answering = self.fetch_process_id(member).await;
        if answering.is_none_or(|answering| answering == process) {
            lock(&processes.accepted_by_node).insert(member.id, process);
            return true;
        }
        let id = member.id;
        let name = member.info.name.clone();
        let original_rpc_address = member.info.peer_address.clone();
        tracing::error!(
            message_id = events::DUPLICATE_PROCESS,
            node = id,
            name,
            from = rpc,
            peer = original_rpc_address,
            "rejected a second process with the identity of a member; was its disk copied?"
        );
        self.replica.metrics.duplicate_processes.inc();
        processes.last_duplicate.send_replace(Some(DuplicateProcess {
            id,
            name,
            rpc_address: rpc.to_owned(),
            original_rpc_address,
        }));
        false
    }

    /// Returns the process that answers at the known address of the member. The process at that address may also be starting, and
    /// not be a member yet.
    async fn fetch_process_id(&self, member: &Peer) -> Option<ProcessRunId> {
        self.replica.call(member, &Request::ProcessRunId, RESPONSE_TIMEOUT).await.ok()
    }
}
