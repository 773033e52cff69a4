//! Paused processes, and rolling restarts.

use crate::support::wait::ensure;
use crate::support::workload::REQUEST_INTERVAL;
use crate::support::{Cluster, Http, Node, Reply, RequestError, Writers, check_writes, wait_until};
use konsul_api::cluster::Role;
use konsul_api::kv::KvEntry;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

#[test]
fn a_leader_stopped_for_ten_seconds_is_replaced_and_returns_as_a_follower() {
    let cluster = Cluster::start(3);
    let old = cluster.leader();
    let (paused, others): (&Node, Vec<&Node>) =
        (&cluster.nodes[old], cluster.nodes.iter().enumerate().filter(|(at, _)| *at != old).map(|(_, n)| n).collect());
    assert!(paused.client().put("a", "", b"before").unwrap().is_true());
    let storm = Writers::start(&cluster.addresses(), 4, "w");
    storm.wait_progress(50);

    paused.pause();
    let began = Instant::now();
    let new = cluster.leader_among(&others);
    println!("replaced after {} ms", began.elapsed().as_millis());
    assert!(others[0].client().put("a", "", b"after").unwrap().is_true());
    // These reads are sent now, and answered when the old leader continues and still assumes that it leads.
    let requested: Vec<_> = ["", "?consistent"]
        .into_iter()
        .cycle()
        .take(20)
        .map(|query| {
            let mut client = Http::with_timeout(paused.http, Duration::from_secs(25));
            std::thread::spawn(move || client.get(&format!("/v1/kv/a{query}")))
        })
        .collect();
    storm.wait_progress(100);
    // The test makes a claim about ten seconds.
    std::thread::sleep(Duration::from_secs(10).saturating_sub(began.elapsed()));
    paused.resume();
    for reader in requested {
        if let Ok(reply) = reader.join().unwrap()
            && reply.status == 200
        {
            let entries: Vec<KvEntry> = reply.json();
            assert_eq!(entries[0].value, b"after", "the old leader answered with what had been overwritten");
        }
    }
    let status = cluster.wait_healthy();
    assert_eq!(status.leader.unwrap().name, cluster.nodes[new].name, "its return deposed the leader");
    assert_eq!(paused.status().unwrap().node.role, Role::Follower);
    storm.wait_progress(50);
    check_writes(&cluster.nodes.iter().collect::<Vec<_>>(), "w", &storm.finish());
    cluster.assert_digests_equal();
}

/// The lease of a leader outlasts the pause of its followers by more than a second, so only a read that asks them notices it.
#[test]
fn by_default_a_leader_answers_no_read_and_renews_no_session_without_asking_a_majority() {
    let cluster = Cluster::start(3);
    let leader = &cluster.nodes[cluster.leader()];
    assert!(leader.client().put("a", "", b"1").unwrap().is_true());
    let created: serde_json::Value =
        leader.client().request("PUT", "/v1/session/create", br#"{"TTL":"60s"}"#).unwrap().json();
    let renewal = format!("/v1/session/renew/{}", created["ID"].as_str().unwrap());
    cluster.followers().into_iter().for_each(|at| cluster.nodes[at].pause());
    let requests =
        [("GET", "/v1/kv/a"), ("GET", "/v1/kv/a?index=1"), ("GET", "/v1/health/state/any"), ("PUT", &renewal)];
    std::thread::scope(|scope| {
        for (method, path) in requests {
            scope.spawn(move || {
                let reply = leader.client().request(method, path, b"");
                assert!(!reply.is_ok_and(|reply| reply.status == 200), "{method} {path} was answered");
            });
        }
    });
}

/// The state that the clients of a rolling restart share.
pub(crate) struct Shared {
    pub(crate) stop: AtomicBool,
    pub(crate) done: AtomicU64,
    /// Position of the node that is being restarted, counted from 0.
    pub(crate) restarting: AtomicUsize,
}

/// Stops the clients when a test ends, also if it fails: the next cluster may get the same addresses.
pub(crate) struct StopsClients(pub(crate) Arc<Shared>);

impl Drop for StopsClients {
    fn drop(&mut self) {
        self.0.stop.store(true, Ordering::SeqCst);
    }
}

/// Value of `restarting` if no node is being restarted.
pub(crate) const NONE: usize = usize::MAX;

/// Returns whether a correct client would retry at the next node.
fn may_retry(result: &Result<Reply, RequestError>, restarting: bool) -> bool {
    match result {
        Ok(reply) if reply.status == 429 || reply.status == 503 => true,
        Ok(reply) => reply.status == 500 && reply.text() == "No cluster leader",
        Err(RequestError::NotSent(_) | RequestError::Unanswered(_)) => restarting,
        Err(RequestError::Broken(_)) => false,
    }
}

/// Writes and reads the client's own keys until `stop` is set. Returns the failures, and the duration of the longest request.
pub(crate) fn client(nodes: &[SocketAddr], number: usize, shared: &Shared) -> (Vec<String>, Duration) {
    let mut clients: Vec<Http> = nodes.iter().map(|node| Http::new(*node)).collect();
    let (mut failures, mut longest) = (Vec::new(), Duration::ZERO);
    let mut at = number % nodes.len();
    for round in 0u64.. {
        if shared.stop.load(Ordering::SeqCst) {
            break;
        }
        let (key, value) = (format!("r/{number}/{}", round / 3), format!("{number} {}", round / 3));
        let began = Instant::now();
        loop {
            let restarting_before = shared.restarting.load(Ordering::SeqCst) == at;
            let result = match round % 3 {
                0 => clients[at].put(&key, "", value.as_bytes()),
                1 => clients[at].get(&format!("/v1/kv/{key}?raw")),
                _ => clients[at].get(&format!("/v1/kv/{key}?raw&consistent")),
            };
            let good = match (&result, round % 3) {
                (Ok(reply), 0) => reply.is_true(),
                (Ok(reply), _) => reply.status == 200 && reply.body == value.as_bytes(),
                (Err(_), _) => false,
            };
            if good {
                break;
            }
            let restarting = restarting_before || shared.restarting.load(Ordering::SeqCst) == at;
            let seen = result.as_ref().map_or_else(ToString::to_string, ToString::to_string);
            if !may_retry(&result, restarting) || began.elapsed() > Duration::from_secs(15) {
                let kind = ["put", "get", "get?consistent"][usize::try_from(round % 3).unwrap()];
                failures.push(format!("{kind} {key} at {}: {seen} after {:?}", nodes[at], began.elapsed()));
                break;
            }
            at = (at + 1) % nodes.len();
        }
        longest = longest.max(began.elapsed());
        shared.done.fetch_add(1, Ordering::SeqCst);
        std::thread::sleep(REQUEST_INTERVAL);
    }
    (failures, longest)
}

#[test]
fn a_rolling_restart_under_load_fails_no_request() {
    let cluster = Cluster::start(3);
    let shared =
        Arc::new(Shared { stop: AtomicBool::new(false), done: AtomicU64::new(0), restarting: AtomicUsize::new(NONE) });
    let _ended = StopsClients(Arc::clone(&shared));
    let clients = (0..9).map(|number| {
        let (nodes, shared) = (cluster.addresses(), Arc::clone(&shared));
        std::thread::spawn(move || client(&nodes, number, &shared))
    });
    let clients: Vec<_> = clients.collect();
    let progress = |more: u64| {
        let before = shared.done.load(Ordering::SeqCst);
        wait_until(&format!("{more} more requests"), || {
            let now = shared.done.load(Ordering::SeqCst) - before;
            ensure(now >= more, format!("{now} more"))
        });
    };
    progress(100);
    let (mut order, last) = (cluster.followers(), cluster.leader());
    order.push(last);
    for at in order {
        shared.restarting.store(at, Ordering::SeqCst);
        cluster.nodes[at].terminate();
        cluster.nodes[at].start();
        cluster.wait_healthy();
        shared.restarting.store(NONE, Ordering::SeqCst);
        progress(100);
    }
    shared.stop.store(true, Ordering::SeqCst);
    let results: Vec<_> = clients.into_iter().map(|client| client.join().unwrap()).collect();
    let longest = results.iter().map(|(_, longest)| *longest).max().unwrap();
    println!("{} requests, the longest took {} ms", shared.done.load(Ordering::SeqCst), longest.as_millis());
    let failures: Vec<&String> = results.iter().flat_map(|(failures, _)| failures).collect();
    assert!(failures.is_empty(), "{} requests failed: {failures:#?}", failures.len());
    cluster.assert_digests_equal();
}
