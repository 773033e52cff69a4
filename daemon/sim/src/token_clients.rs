//! Tests access control: tokens are created, used on every node and deleted, and access control is switched off from time to time.
//! The queried node authorizes its clients and may lag behind, while the write goes to the leader.

use crate::clients::Clients;
use crate::cluster::RunningNode;
use crate::event::Event;
use crate::lock_clients::{has_stopped, propose, propose_encoded};
use crate::mutant::Mutant;
use crate::runtime::SimInstant;
use crate::state_machine::ANONYMOUS_WRITE_KEY;
use crate::types::{now, sleep};
use konsul_state::{
    AclChecked, AclMode, AclToken, AclWrite, Command, KvWrite, Level, MANAGEMENT_POLICY_ID, Outcome, Proposal as _,
    Resource,
};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const STEP_DELAY: Duration = Duration::from_millis(20);
const TOKEN_CLIENT_COUNT: usize = 3;

/// The number of the token that is in use. Its accessor and its secret are derived from the number.
type CurrentToken = Arc<Mutex<Option<u64>>>;

fn secret(token: u64) -> [u8; 32] {
    let mut secret = [0; 32];
    secret[..8].copy_from_slice(&token.to_be_bytes());
    secret
}

fn accessor(token: u64) -> [u8; 16] {
    let mut accessor = [7; 16];
    accessor[..8].copy_from_slice(&token.to_be_bytes());
    accessor
}

/// Creates and deletes tokens until the clients are stopped.
pub(crate) async fn run(clients: Clients, seed: u64) {
    clients.running_count.fetch_add(1, Ordering::SeqCst);
    let mut rng = StdRng::seed_from_u64(seed);
    let (current, uses): (CurrentToken, Arc<AtomicU64>) = Default::default();
    for _ in 0..TOKEN_CLIENT_COUNT {
        crate::types::spawn(use_tokens(clients.clone(), Arc::clone(&current), Arc::clone(&uses), rng.random()));
    }
    crate::types::spawn(write_anonymously(clients.clone(), rng.random()));
    let mut is_on = false;
    let mut token = 0;
    while !has_stopped(&clients) {
        sleep(STEP_DELAY).await;
        if !is_on {
            is_on = propose(&clients, &Command::Acl(AclWrite::Mode(AclMode::On))).await.is_some();
            continue;
        }
        token += 1;
        let row = AclToken {
            accessor: accessor(token),
            secret_hash: secret(token),
            policies: vec![MANAGEMENT_POLICY_ID],
            ..AclToken::default()
        };
        if propose(&clients, &Command::Acl(AclWrite::Token(row))).await.is_none() {
            continue;
        }
        *current.lock().expect("nothing panics while it holds the lock") = Some(token);
        let until: SimInstant = now() + Duration::from_millis(rng.random_range(50..1_500));
        while now() < until && !has_stopped(&clients) {
            sleep(STEP_DELAY).await;
        }
        // Repeated until it is acknowledged, because the invariant applies from the acknowledgement on.
        while !has_stopped(&clients) {
            if propose(&clients, &Command::Acl(AclWrite::DeleteToken(accessor(token)))).await.is_some() {
                clients.cluster.oracle.record(Event::TokenDeleted { token });
                break;
            }
            sleep(STEP_DELAY).await;
        }
        if rng.random_bool(0.5) {
            // The outcome does not matter, because access control is switched on again before the next token.
            drop(propose(&clients, &Command::Acl(AclWrite::Mode(AclMode::Off))).await);
            is_on = false;
        }
    }
    clients.running_count.fetch_sub(1, Ordering::SeqCst);
}

/// Uses the newest token all the time, even after its deletion.
async fn use_tokens(clients: Clients, current: CurrentToken, uses: Arc<AtomicU64>, seed: u64) {
    clients.running_count.fetch_add(1, Ordering::SeqCst);
    let mut rng = StdRng::seed_from_u64(seed);
    while !has_stopped(&clients) {
        sleep(Duration::from_millis(rng.random_range(1..60))).await;
        let token = *current.lock().expect("nothing panics while it holds the lock");
        let nodes = clients.cluster.running();
        let (Some(token), false) = (token, nodes.is_empty()) else { continue };
        let number = uses.fetch_add(1, Ordering::SeqCst);
        clients.cluster.oracle.record(Event::TokenShown { token, number });
        let is_done = write_with_token(&clients, &nodes[rng.random_range(0..nodes.len())], token).await;
        if is_done {
            clients.cluster.oracle.record(Event::TokenAccepted { token, number });
        }
    }
    clients.running_count.fetch_sub(1, Ordering::SeqCst);
}

/// Writes without a token, on nodes that believe access control to be off.
async fn write_anonymously(clients: Clients, seed: u64) {
    clients.running_count.fetch_add(1, Ordering::SeqCst);
    let mut rng = StdRng::seed_from_u64(seed);
    while !has_stopped(&clients) {
        sleep(Duration::from_millis(rng.random_range(1..20))).await;
        let nodes = clients.cluster.running();
        let Some(view) =
            nodes.get(rng.random_range(0..nodes.len().max(1))).and_then(|node| node.state_machine.view().ok())
        else {
            continue;
        };
        let (Ok(AclMode::Off), Ok(known_revocation_index)) = (view.acl_mode(), view.revocation_index()) else {
            continue;
        };
        // A node sends the basis only if it has opened a view for the check.
        let basis = view.permission_basis(None, None).ok().filter(|_| rng.random());
        drop(view);
        let set = KvWrite::Set { key: ANONYMOUS_WRITE_KEY, value: b"", flags: rng.random() };
        let mut command = Vec::new();
        if clients.cluster.mutant == Mutant::TrustsOff {
            Command::Kv(set).encode(&mut command);
        } else {
            AclChecked { known_revocation_index, basis, attribution: None, proposal: &set }.encode(&mut command);
        }
        propose_encoded(&clients, &command).await;
    }
    clients.running_count.fetch_sub(1, Ordering::SeqCst);
}

/// Writes as konsuld does: the command carries the index up to which the node knew the permissions, and what they depend on.
async fn write_with_token(clients: &Clients, node: &RunningNode, token: u64) -> bool {
    let Ok(view) = node.state_machine.view() else { return false };
    let holder = view.resolve_acl_token(Some(&secret(token)), "dc1").ok().flatten();
    if !holder.is_some_and(|holder| holder.permissions.allows(Resource::Key, b"guarded", Level::Write)) {
        return false;
    }
    let named_token = (clients.cluster.mutant != Mutant::JudgesOnce).then(|| accessor(token));
    let (Ok(known_revocation_index), Ok(basis)) = (view.revocation_index(), view.permission_basis(named_token, None))
    else {
        return false;
    };
    drop(view);
    let set = KvWrite::Set { key: b"guarded", value: b"", flags: token };
    let mut command = Vec::new();
    AclChecked { known_revocation_index, basis: Some(basis), attribution: None, proposal: &set }.encode(&mut command);
    propose_encoded(clients, &command).await == Some(Outcome::Written(true))
}
