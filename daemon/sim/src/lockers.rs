//! Clients that compete for the same lock. Each has a session that it renews. It works while it holds the lock, and then releases
//! the lock or dies.

use crate::clients::{Clients, WRITE_TIMEOUT};
use crate::cluster::RunningNode;
use crate::event::Event;
use crate::mutant::Mutant;
use crate::types::{now, sleep};
use konsul_replication::raft_types::Proposal;
use konsul_state::{CatalogWrite, Command, LockWrite, Node, Outcome, Registration, Session, SessionWrite};
use openraft_rt::{AsyncRuntime, WatchReceiver};
use openraft_rt_sim::{SimInstant, SimRuntime};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::sync::atomic::Ordering;
use std::time::Duration;

const KEY: &str = "lock";
const HOST: &str = "host";
/// The TTL of a session. The server waits twice as long.
const SESSION_TTL: Duration = Duration::from_millis(500);
const STEP_DELAY: Duration = Duration::from_millis(40);

/// A session, as its client sees it.
struct Holder {
    id: [u8; 16],
    /// The node that renews the session, as long as it believes to be the leader.
    node: u64,
    /// The client relies on the session until this time.
    until: SimInstant,
}

impl Holder {
    fn is_trusted(&self) -> bool {
        now() < self.until
    }

    /// Returns the number of the session in events.
    fn name(&self) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = self.id;
        u64::from_be_bytes([a, b, c, d, e, f, g, h])
    }
}

/// Runs one client until it is stopped.
pub(crate) async fn run(clients: Clients, seed: u64) {
    clients.left.fetch_add(1, Ordering::SeqCst);
    let mut rng = StdRng::seed_from_u64(seed);
    while !has_stopped(&clients) {
        sleep(STEP_DELAY).await;
        let Some(mut holder) = create(&clients, &mut rng).await else { continue };
        while holder.is_trusted() && !has_stopped(&clients) {
            renew_if_due(&clients, &mut holder).await;
            let Some(token) = lock(&clients, &holder, true).await else {
                sleep(STEP_DELAY).await;
                continue;
            };
            if !holder.is_trusted() {
                break;
            }
            let session = holder.name();
            clients.cluster.oracle.record(Event::LockTaken { session, token });
            let dies = rng.random_bool(0.2);
            // Some clients need the lock for so long that others get it as soon as the session ends.
            let work_ms = if rng.random_bool(0.2) { 5_000 } else { rng.random_range(10..1_000) };
            let work = now() + Duration::from_millis(work_ms);
            while holder.is_trusted() && (dies || now() < work) {
                // A client never works longer than it may rely on its session.
                sleep(STEP_DELAY.min(holder.until - now())).await;
                if !dies {
                    renew_if_due(&clients, &mut holder).await;
                }
            }
            clients.cluster.oracle.record(Event::LockLeft { session });
            lock(&clients, &holder, false).await;
        }
    }
    clients.left.fetch_sub(1, Ordering::SeqCst);
}

pub(crate) fn has_stopped(clients: &Clients) -> bool {
    clients.stop.load(Ordering::SeqCst) || clients.cluster.oracle.is_violated()
}

/// Returns the node with the latest term of those that believe to be the leader.
fn leader(clients: &Clients) -> Option<RunningNode> {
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
    let node = leader(clients)?;
    let write = node.raft.client_write(Proposal(node.machine.entry(command)));
    Some(SimRuntime::timeout(WRITE_TIMEOUT, write).await.ok()?.ok()?.data)
}

async fn create(clients: &Clients, rng: &mut StdRng) -> Option<Holder> {
    let id = rng.random();
    let node = Node { name: HOST, ..Node::default() };
    let registration = Registration { node, ..Registration::default() };
    propose(clients, &Command::Catalog(CatalogWrite::Register(registration))).await?;
    let until = now() + SESSION_TTL;
    let ttl_ms = u64::try_from(SESSION_TTL.as_millis()).unwrap_or(u64::MAX);
    let session = Session { id, node: HOST, ttl_ms, lock_delay_ns: 100_000_000, ..Session::default() };
    let created = propose(clients, &Command::Session(SessionWrite::Create(session))).await?;
    (created == Outcome::None).then_some(Holder { id, node: leader(clients)?.id, until })
}

/// Renews the session when a third of its time is over.
async fn renew_if_due(clients: &Clients, holder: &mut Holder) {
    let sent = now();
    if sent + SESSION_TTL * 2 / 3 < holder.until {
        return;
    }
    // A client with a blocked request must not rely on its session for longer.
    let limit = holder.until - sent.min(holder.until);
    let same = clients.cluster.node(holder.node).filter(RunningNode::leads);
    if let Some(node) = same.or_else(|| leader(clients))
        && matches!(SimRuntime::timeout(limit, renew(clients, &node, holder.id)).await, Ok(true))
    {
        (holder.node, holder.until) = (node.id, sent + SESSION_TTL);
    }
}

/// Asks the node to renew the session. Returns whether it did.
async fn renew(clients: &Clients, node: &RunningNode, session: [u8; 16]) -> bool {
    let asks = clients.cluster.mutant != Mutant::RenewsUnasked;
    if !node.leads() || (asks && !clients.is_current(node, clients.by_lease).await) {
        return false;
    }
    node.machine.renew_session(session)
}

/// Takes or releases the lock. Returns the fencing token if that succeeded.
async fn lock(clients: &Clients, holder: &Holder, acquire: bool) -> Option<u64> {
    let write = LockWrite { acquire, key: KEY.as_bytes(), value: b"", flags: 0, session: holder.id };
    let op = konsul_state::TxnOp::Lock(write);
    match propose(clients, &Command::Txn(vec![op])).await? {
        Outcome::Txn(Ok(results)) => match results.first()? {
            konsul_state::TxnResult::Key(entry) => Some(entry.lock_index),
            _ => None,
        },
        _ => None,
    }
}
