//! Allows only one process for each member. A copied disk creates a second one: both have the member's id, its name and its key, and two
//! nodes with one id could vote twice in one term.
//!
//! Each process draws a random number when it starts, and sends it when it greets other members, which is before it may campaign. A member
//! that receives an unknown number asks the node at the address where it knows that member. If another process answers there, that one
//! stays accepted, and the new one is rejected and stops. If no process answers, the member has moved or was restarted, and the new process
//! is accepted.

use super::super::messages::{ProcessId, Refusal, Request};
use super::super::replica::{CallFailed, Peer};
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
    pub rpc: String,
    /// The address at which the first process answers.
    pub first_rpc: String,
}

/// The process number of this node, and those of the other members.
pub(super) struct Processes {
    own: ProcessId,
    /// The process that is accepted as each member, as far as it was checked.
    accepted: Mutex<HashMap<u64, ProcessId>>,
    /// The last process that was rejected.
    last_duplicate: watch::Sender<Option<DuplicateProcess>>,
    /// Whether this process itself was rejected.
    is_rejected: AtomicBool,
}

impl Default for Processes {
    fn default() -> Processes {
        let (accepted, last_duplicate) = (Mutex::default(), watch::Sender::new(None));
        Processes { own: ProcessId::random(), accepted, last_duplicate, is_rejected: AtomicBool::new(false) }
    }
}

impl Announcer {
    pub(in crate::raft) fn process(&self) -> ProcessId {
        self.processes.own
    }

    /// Follows the processes that this node rejects because another one with the same identity runs.
    pub fn duplicate_processes(&self) -> watch::Receiver<Option<DuplicateProcess>> {
        self.processes.last_duplicate.subscribe()
    }

    /// Whether this node departs because another process with its identity runs.
    pub fn is_duplicate_process(&self) -> bool {
        self.processes.is_rejected.load(Ordering::SeqCst)
    }

    /// Makes this node depart, because a member reported another process with the same identity.
    pub(super) fn depart_as_duplicate(&self, by: &str) {
        self.processes.is_rejected.store(true, Ordering::SeqCst);
        let identity = &self.replica.identity;
        let (id, name) = (identity.node_id, &identity.name);
        let at = self.replica.peer(id).map(|peer| format!(" at {}", peer.info.rpc)).unwrap_or_default();
        self.replica
            .depart(format!("another process with the identity of node {id} ({name}) is running{at}, as {by} reports"));
    }

    /// Whether this process may act as that member, which claims to listen at `rpc`.
    pub(super) async fn accept_process(&self, member: &Peer, process: ProcessId, rpc: &str) -> bool {
        let processes = &self.processes;
        let seated = |id| lock(&processes.accepted).get(&id).copied();
        if seated(member.id) == Some(process) {
            return true;
        }
        let first = self.process_of(member).await;
        if first.is_none_or(|first| first == process) {
            let mut seated = lock(&processes.accepted);
            seated.insert(member.id, process);
            return true;
        }
        let (id, name, first_rpc) = (member.id, member.info.name.clone(), member.info.rpc.clone());
        tracing::error!(
            message_id = events::DUPLICATE_PROCESS,
            node = id,
            name,
            from = rpc,
            peer = first_rpc,
            "rejected a second process with the identity of a member; was its disk copied?"
        );
        self.replica.metrics.duplicate_processes.inc();
        processes.last_duplicate.send_replace(Some(DuplicateProcess { id, name, rpc: rpc.to_owned(), first_rpc }));
        false
    }

    /// Returns the process that answers at the known address of the member. For an earlier release, which has no process number, it returns
    /// zero.
    async fn process_of(&self, member: &Peer) -> Option<ProcessId> {
        match self.replica.call(member, &Request::Process, RESPONSE_TIMEOUT).await {
            Ok(process) => Some(process),
            Err(CallFailed::Refused(Refusal::Unreadable(_))) => Some(ProcessId(0)),
            // The process at that address may be starting, and is not a member yet.
            Err(_) => None,
        }
    }
}
