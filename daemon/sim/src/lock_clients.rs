//! Clients that compete for the same lock. Each has a session that it renews. It works while it holds the lock, and then releases
//! the lock or dies.

use crate::clients::{Clients, WRITE_TIMEOUT};
use crate::cluster::RunningNode;
use crate::event::Event;
use crate::mutant::Mutant;
use crate::runtime::{SimInstant, SimRuntime};
use crate::types::{now, sleep};
use konsul_replication::raft::handlers;
use konsul_replication::raft_types::EncodedCommand;
use konsul_state::{CatalogWrite, Command, LockWrite, Node, Outcome, Registration, Session, SessionWrite};
use openraft::async_runtime::{AsyncRuntime, WatchReceiver};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::sync::atomic::Ordering;
use std::time::Duration;

const LOCK_KEY: &str = "lock";
const SESSION_HOST_NAME: &str = "host";
/// The TTL of a session. The server waits twice as long.
const SESSION_TTL: Duration = Duration::from_millis(500);
const STEP_DELAY: Duration = Duration::from_millis(40);

/// A session, as its client sees it.
pub(crate) struct ClientSession {
    pub(crate) id: [u8; 16],
    /// The node that renews the session, as long as it believes to be the leader.
    renewing_node: u64,
    /// The client relies on the session until this time.
    valid_until: SimInstant,
}

impl ClientSession {
    fn is_still_valid(&self) -> bool {
        now() < self.valid_until
    }

    /// Returns the number of the session in events.
    fn name(&self) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = self.id;
        u64::from_be_bytes([a, b, c, d, e, f, g, h])
    }
}

/// Runs one client until it is stopped.
pub(crate) async fn run(clients: Clients, seed: u64) {
    clients.running_count.fetch_add(1, Ordering::SeqCst);
    let mut rng = StdRng::seed_from_u64(seed);
    while !has_stopped(&clients) {
        sleep(STEP_DELAY).await;
        let Some(mut holder) = create_session(&clients, &mut rng).await else { continue };
        while holder.is_still_valid() && !has_stopped(&clients) {
            renew_if_due(&clients, &mut holder).await;
            let Some(token) = acquire_or_release(&clients, &holder, true).await else {
                sleep(STEP_DELAY).await;
                continue;
            };
            if !holder.is_still_valid() {
                break;
            }
            let session = holder.name();
            clients.cluster.oracle.record(Event::LockTaken { session, token });
            let dies = rng.random_bool(0.2);
            // Some clients need the lock for so long that others get it as soon as the session ends.
            let work_ms = if rng.random_bool(0.2) { 5_000 } else { rng.random_range(10..1_000) };
            let work = now() + Duration::from_millis(work_ms);
            while holder.is_still_valid() && (dies || now() < work) {
                // A client never works longer than it may rely on its session.
                sleep(STEP_DELAY.min(holder.valid_until - now())).await;
                if !dies {
                    renew_if_due(&clients, &mut holder).await;
                }
            }
            clients.cluster.oracle.record(Event::LockLeft { session });
            acquire_or_release(&clients, &holder, false).await;
        }
    }
    clients.running_count.fetch_sub(1, Ordering::SeqCst);
}

pub(crate) fn has_stopped(clients: &Clients) -> bool {
    clients.should_stop.load(Ordering::SeqCst) || clients.cluster.oracle.is_violated()
}

/// Returns the node with the latest term of those that believe to be the leader.
fn newest_leader(clients: &Clients) -> Option<RunningNode> {
    let term = |node: &RunningNode| node.raft.server_metrics().borrow_watched().vote.leader_id.term;
    clients.cluster.running().into_iter().filter(RunningNode::leads).max_by_key(term)
}

/// Sends a command to the leader. Returns its response, if there is one.
pub(crate) async fn propose(clients: &Clients, command: &Command<'_>) -> Option<Outcome> {
    let mut encoded = Vec::new();
    command.encode(&mut encoded);
    propose_encoded(clients, &encoded).await
}

pub(crate) async fn propose_encoded(clients: &Clients, command: &[u8]) -> Option<Outcome> {
    let node = newest_leader(clients)?;
    let write = node.raft.client_write(EncodedCommand(node.state_machine.timestamped_entry(command)));
    Some(SimRuntime::timeout(WRITE_TIMEOUT, write).await.ok()?.ok()?.data)
}

pub(crate) async fn create_session(clients: &Clients, rng: &mut StdRng) -> Option<ClientSession> {
    let id = rng.random();
    let node = Node { name: SESSION_HOST_NAME, ..Node::default() };
    let registration = Registration { node, ..Registration::default() };
    propose(clients, &Command::Catalog(CatalogWrite::Register(registration))).await?;
    let valid_until = now() + SESSION_TTL;
    let ttl_ms = u64::try_from(SESSION_TTL.as_millis()).unwrap_or(u64::MAX);
    let session = Session { id, node: SESSION_HOST_NAME, ttl_ms, lock_delay_ns: 100_000_000, ..Session::default() };
    let created = propose(clients, &Command::Session(SessionWrite::Create(session))).await?;
    (created == Outcome::None).then_some(ClientSession { id, renewing_node: newest_leader(clients)?.id, valid_until })
}

/// Renews the session when a third of its time is over.
async fn renew_if_due(clients: &Clients, holder: &mut ClientSession) {
    let sent = now();
    if sent + SESSION_TTL * 2 / 3 < holder.valid_until {
        return;
    }
    // A client with a blocked request must not rely on its session for longer.
    let limit = holder.valid_until - sent.min(holder.valid_until);
    let same = clients.cluster.node(holder.renewing_node).filter(RunningNode::leads);
    if let Some(node) = same.or_else(|| newest_leader(clients))
        && matches!(SimRuntime::timeout(limit, renew_session(clients, &node, holder.id)).await, Ok(true))
    {
        holder.renewing_node = node.id;
        holder.valid_until = sent + SESSION_TTL;
    }
}

/// Asks the node to renew the session. Returns whether it did.
pub(crate) async fn renew_session(clients: &Clients, node: &RunningNode, session: [u8; 16]) -> bool {
    let asks = clients.cluster.mutant != Mutant::RenewsUnasked;
    // In konsuld, a leader without a vote has no lease.
    let may_have_lease = node.leads() && !handlers::leads_as_learner(&node.raft);
    if !may_have_lease || (asks && !clients.catch_up_for_read(node, false).await) {
        return false;
    }
    node.state_machine.renew_session(session)
}

/// Takes or releases the lock. Returns the fencing token if that succeeded.
async fn acquire_or_release(clients: &Clients, holder: &ClientSession, acquire: bool) -> Option<u64> {
    let write = LockWrite { acquire, key: LOCK_KEY.as_bytes(), value: b"", flags: 0, session: holder.id };
    let op = konsul_state::TxnOp::Lock(write);
    match propose(clients, &Command::Txn(vec![op])).await? {
        Outcome::Txn(Ok(results)) => match results.first()? {
            konsul_state::TxnResult::Key(entry) => Some(entry.lock_index),
            _ => None,
        },
        _ => None,
    }
}
