//! An operator who restores an archive again and again, and clients that acquire locks meanwhile. Each lock has a key and a session of its
//! own, and is never released, so only the end of that session may take it away.

use crate::clients::Clients;
use crate::event::Event;
use crate::lock_clients::{create_session, has_stopped, propose, propose_encoded};
use crate::mutant::Mutant;
use crate::types::{sleep, spawn};
use konsul_state::{
    Command, EndSessionsAndRestore, LockWrite, Outcome, Proposal as _, Restore, StagedEntry, StateError, TxnOp,
    TxnResult, UpgradeCluster, VERSION_OF_KEY_SWITCH, VERSION_OF_SAFE_DEFAULTS, View,
};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::sync::atomic::Ordering;
use std::time::Duration;

const LOCK_CLIENT_COUNT: usize = 4;
const RETRY_DELAY: Duration = Duration::from_millis(40);
const ARCHIVE: [StagedEntry<'static>; 1] =
    [StagedEntry { key: b"archived", value: b"", flags: 0, create_index: 1, lock_index: 1 }];

/// A lock that a client was granted.
struct GrantedLock {
    key: String,
    session: [u8; 16],
    index: u64,
}

/// Restores until the clients are stopped.
pub(crate) async fn run(clients: Clients, seed: u64) {
    clients.running_count.fetch_add(1, Ordering::SeqCst);
    let mut rng = StdRng::seed_from_u64(seed);
    for _ in 0..LOCK_CLIENT_COUNT {
        spawn(acquire_locks(clients.clone(), rng.random()));
    }
    // Before version 8, the switch itself ends no session.
    let reads_holders = clients.cluster.mutant == Mutant::ReadsHoldersFirst;
    let target_version = if reads_holders { VERSION_OF_KEY_SWITCH } else { VERSION_OF_SAFE_DEFAULTS };
    repeat_until_confirmed(&clients, &Command::Upgrade(UpgradeCluster { target_version })).await;
    while !has_stopped(&clients) {
        sleep(Duration::from_millis(rng.random_range(50..500))).await;
        let id = rng.random();
        if propose(&clients, &Command::Restore(Restore::Begin { id })).await != Some(Outcome::Restored { entries: 0 }) {
            continue;
        }
        repeat_until_confirmed(&clients, &Command::Restore(Restore::Stage { id, entries: ARCHIVE.to_vec() })).await;
        let commit = Restore::Commit { id, entries: 1 };
        let mut command = Vec::new();
        if reads_holders {
            EndSessionsAndRestore { session_ids: &lock_holders(&clients), step: &commit }.encode(&mut command);
        } else {
            commit.encode(&mut command);
        }
        let outcome = propose_encoded(&clients, &command).await;
        clients.cluster.oracle.record(Event::Fault(format!("a restore ends with {outcome:?}")));
    }
    clients.running_count.fetch_sub(1, Ordering::SeqCst);
}

async fn repeat_until_confirmed(clients: &Clients, command: &Command<'_>) {
    while !has_stopped(clients) && propose(clients, command).await.is_none() {
        sleep(RETRY_DELAY).await;
    }
}

/// Returns the sessions that hold keys in the newest state that any node has.
fn lock_holders(clients: &Clients) -> Vec<[u8; 16]> {
    let views = clients.cluster.running().into_iter().filter_map(|node| node.state_machine.view().ok());
    let newest = views.max_by_key(|view| view.applied_index().ok());
    newest.and_then(|view| view.lock_holders().ok()).unwrap_or_default()
}

/// Acquires one lock after the other, and looks for each one on every node until its session has ended.
async fn acquire_locks(clients: Clients, seed: u64) {
    clients.running_count.fetch_add(1, Ordering::SeqCst);
    let mut rng = StdRng::seed_from_u64(seed);
    let mut granted = Vec::new();
    while !has_stopped(&clients) {
        sleep(Duration::from_millis(rng.random_range(1..100))).await;
        granted.extend(acquire_lock(&clients, &mut rng).await);
        for node in clients.cluster.running() {
            let Ok(view) = node.state_machine.view() else { continue };
            granted.retain(|lock| match observe(node.id, &view, lock) {
                Ok(Some(event)) => {
                    clients.cluster.oracle.record(event);
                    false
                }
                Ok(None) | Err(_) => true,
            });
        }
    }
    clients.running_count.fetch_sub(1, Ordering::SeqCst);
}

async fn acquire_lock(clients: &Clients, rng: &mut StdRng) -> Option<GrantedLock> {
    let session = create_session(clients, rng).await?.id;
    let key = format!("job/{:x}", rng.random::<u64>());
    let write = LockWrite { acquire: true, key: key.as_bytes(), value: b"", flags: 0, session };
    let outcome = propose(clients, &Command::Txn(vec![TxnOp::Lock(write)])).await?;
    let Outcome::Txn(Ok(results)) = outcome else { return None };
    let TxnResult::Key(entry) = results.first()? else { return None };
    Some(GrantedLock { key, session, index: entry.modify_index })
}

/// Returns an event if this state has applied the acquisition, and no longer has the lock.
fn observe(node: u64, view: &View, lock: &GrantedLock) -> Result<Option<Event>, StateError> {
    let (entry, _) = view.kv_get(lock.key.as_bytes())?;
    let is_held = entry.is_some_and(|entry| entry.session == Some(lock.session));
    if is_held || view.applied_index()?.get() < lock.index {
        return Ok(None);
    }
    let is_session_alive = view.session(lock.session)?.is_some();
    Ok(Some(Event::LockGone { node, key: lock.key.clone(), is_session_alive }))
}
