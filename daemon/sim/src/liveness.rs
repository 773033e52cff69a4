//! Checks that the cluster works again after all faults have ended, and that all nodes have the same state.

use crate::clients::{Clients, WRITE_TIMEOUT};
use crate::cluster::{Cluster, RunningNode};
use crate::event::Event;
use crate::lock_clients::{create_session, renew_session};
use crate::types::{now, sleep};
use rand::rngs::StdRng;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The simulated time in which the cluster must recover.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Ends all faults, waits until every node has applied a write, reports the final values, and checks that every node serves clients.
pub(crate) async fn heal_and_check_recovery(
    cluster: &Cluster,
    clients: &Clients,
    rng: &mut StdRng,
) -> Result<(), String> {
    let oracle = &cluster.oracle;
    clients.should_stop.store(true, Ordering::SeqCst);
    cluster.network.heal();
    for id in cluster.ids() {
        cluster.disk(id).slow_down(1);
        cluster.start(id).await?;
    }
    oracle.record(Event::Fault("all is mended".to_owned()));
    let until = now() + RECOVERY_TIMEOUT;
    while clients.running_count.load(Ordering::SeqCst) > 0 {
        if now() > until {
            oracle.record(Event::Stuck("requests end"));
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
    let mut attempt = 0;
    let last = loop {
        if now() > until {
            oracle.record(Event::Stuck("writes are acknowledged"));
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
        let Some(leader) = cluster.running().into_iter().find(|node| node.leads()) else { continue };
        attempt += 1;
        if clients.write(&leader, format!("last/{attempt}"), 1).await {
            break leader.state_machine.digest().map_err(|error| error.to_string())?.0;
        }
    };
    for node in cluster.running() {
        let waited = node.raft.wait(Some(RECOVERY_TIMEOUT)).applied_index_at_least(Some(last), "all is applied").await;
        if waited.is_err() {
            oracle.record(Event::Stuck("every node applies what is committed"));
            return Ok(());
        }
    }
    for node in cluster.running() {
        let (index, digest) = node.state_machine.digest().map_err(|error| error.to_string())?;
        oracle.record(Event::State { node: node.id, index, digest });
        for key in clients.keys() {
            let number = node.state_machine.read_key_as_number(&key).map_err(|error| error.to_string())?;
            oracle.record(Event::Left { node: node.id, key, number });
        }
    }
    check_nodes_serve(clients, rng, None).await;
    Ok(())
}

/// Checks that a write, a read and the renewal of a session succeed in time, through each running node except a faulty one.
pub(crate) async fn check_nodes_serve(clients: &Clients, rng: &mut StdRng, faulty_id: Option<u64>) {
    let until = now() + RECOVERY_TIMEOUT;
    for node in clients.cluster.running().into_iter().filter(|node| Some(node.id) != faulty_id) {
        while write_read_and_renew(clients, &node, rng).await.is_none() {
            if now() > until {
                return clients.cluster.oracle.record(Event::Stuck("every node serves writes, reads and renewals"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

async fn write_read_and_renew(clients: &Clients, node: &RunningNode, rng: &mut StdRng) -> Option<()> {
    let network = &clients.cluster.network;
    let leader = clients.cluster.node(node.leader()?)?;
    let from = (node.id, node.incarnation);
    let write = network.call(from, leader.id, WRITE_TIMEOUT, |_| async { Ok(create_session(clients, rng).await) });
    let session = write.await.ok()??.id;
    clients.catch_up_for_read(node, false).await.then_some(())?;
    let renew = |_| async { Ok(renew_session(clients, &leader, session).await) };
    network.call(from, leader.id, WRITE_TIMEOUT, renew).await.ok()?.then_some(())
}
