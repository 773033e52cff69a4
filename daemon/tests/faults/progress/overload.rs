//! Clients write more than the links between the servers carry.

use super::attempt;
use crate::support::repeated::Repeated;
use crate::support::wait::ensure;
use crate::support::{Cluster, Http, Options, net, skip, wait_until};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const LINK_KBIT: u32 = 10_000;
const WARNING: &str = "has refused large writes";

/// Starts clients that write values of this size to the leader, and give up after `timeout`. Meanwhile, small writes have to succeed.
fn assert_small_writes_continue(clients: usize, value_bytes: usize, timeout: Duration) {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::with(Options { nodes: 3, net: true, ..Options::default() });
    let term = cluster.wait_healthy().node.term;
    let leader = &cluster.nodes[cluster.leader()];
    cluster.followers().iter().for_each(|at| cluster.net().slow_down(at + 1, Some(LINK_KBIT)));
    let value = Arc::new(vec![b'v'; value_bytes]);
    let failures = Arc::new(AtomicUsize::new(0));
    let start_client = |number| {
        let (address, value, failures) = (leader.http, Arc::clone(&value), Arc::clone(&failures));
        Repeated::start(Duration::from_millis(100), move || {
            let reply = Http::with_timeout(address, timeout).put(&format!("large/{number}"), "", &value);
            assert!(reply.as_ref().ok().is_none_or(|reply| [200, 429].contains(&reply.status)), "{}", reply.unwrap());
            failures.fetch_add(usize::from(!reply.is_ok_and(|reply| reply.is_true())), Ordering::Relaxed);
        })
    };
    let flood: Vec<Repeated> = (0..clients).map(start_client).collect();
    wait_until("every large writer has failed twice, on average", || {
        for server in &cluster.nodes {
            let reply = server.client().put("small", "", b"v").unwrap();
            assert!(reply.is_true(), "{}: {reply}", server.name);
        }
        let count = failures.load(Ordering::Relaxed);
        ensure(count >= clients * 2, format!("{count} failures"))
    });
    let is_warned =
        wait_until("the problems", || attempt(leader, "GET", "/v1/cluster/problems", b"")).contains(WARNING);
    assert_eq!(
        is_warned,
        leader.metric("konsul_raft_apply_errors_total", "reason=\"busy\"").is_ok_and(|count| count > 0.0)
    );
    // One after the other, they would take minutes to end.
    std::thread::scope(|scope| flood.into_iter().for_each(|client| drop(scope.spawn(move || drop(client)))));
    assert_eq!(cluster.wait_healthy().node.term, term);
}

#[test]
fn large_writes_that_the_links_cannot_carry_get_429_and_small_ones_continue() {
    assert_small_writes_continue(48, 400_000, Duration::from_secs(30));
}

#[test]
fn clients_that_give_up_on_their_large_writes_do_not_fill_the_log() {
    assert_small_writes_continue(24, 400_000, Duration::from_secs(3));
}
