//! Clients record their operations and the responses while leaders are killed, paused, isolated and replaced, and while their disks
//! fail. For each key, the history must be that of a single register. The checker itself is tested too: it must reject a history with one
//! stale read.

use crate::support::cluster::Disk;
use crate::support::flood::flood;
use crate::support::history::{Event, Op, Ret, Value, check};
use crate::support::wait::ensure;
use crate::support::workload::{REQUEST_INTERVAL, outcome};
use crate::support::{
    Cluster, Http, Options, Outcome, Reply, RequestError, Timing, Writers, agents, mount, net, skip, wait_until,
};
use konsul_api::kv::KvEntry;
use konsul_api::session::SessionCreated;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const CLIENTS: usize = 8;
/// The search for a valid order can take exponential time, so there are many keys with short histories.
const OPS_PER_KEY: usize = 16;
/// Number of keys that are in use at the same time.
const KEYS_AT_A_TIME: usize = 4;

/// The state that the clients share.
struct Shared {
    stop: AtomicBool,
    /// Number of operations that have begun. It determines the keys in use.
    started_ops: AtomicUsize,
    /// Each value is used only once.
    last_value: AtomicU64,
}

impl Shared {
    fn new() -> Arc<Shared> {
        Arc::new(Shared {
            stop: AtomicBool::new(false),
            started_ops: AtomicUsize::new(0),
            last_value: AtomicU64::new(0),
        })
    }

    fn next_key(&self, rng: &mut SmallRng) -> usize {
        let begun = self.started_ops.fetch_add(1, Ordering::Relaxed);
        begun / (OPS_PER_KEY * KEYS_AT_A_TIME) * KEYS_AT_A_TIME + rng.random_range(0..KEYS_AT_A_TIME)
    }

    fn next_value(&self) -> u64 {
        self.last_value.fetch_add(1, Ordering::Relaxed) + 1
    }
}

/// Returns the value and the modify index in the response to a read, or `None` if the read was refused.
fn read(result: &Result<Reply, RequestError>) -> Option<(Value, u64)> {
    let reply = result.as_ref().ok()?;
    match reply.status {
        404 => Some((None, 0)),
        200 => {
            let entries: Vec<KvEntry> = reply.json();
            let value = String::from_utf8(entries[0].value.clone()).unwrap().parse().unwrap();
            Some((Some(value), entries[0].modify_index))
        }
        _ => None,
    }
}

/// Creates a session without a TTL, which ends only with its host.
fn session(nodes: &[SocketAddr]) -> String {
    wait_until("a session", || {
        let body = br#"{"NodeChecks":[],"LockDelay":"0s"}"#;
        let reply = Http::new(nodes[0]).request("PUT", "/v1/session/create", body).map_err(|e| e.to_string())?;
        ensure(reply.status == 200, reply.to_string())?;
        Ok(reply.json::<SessionCreated>().id)
    })
}

/// Runs one client: random operations through random nodes, until `stop` is set.
fn client(nodes: &[SocketAddr], number: usize, seed: u64, shared: &Shared) -> Vec<Event> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut clients: Vec<Http> = nodes.iter().map(|node| Http::with_timeout(*node, Duration::from_secs(2))).collect();
    let session = session(nodes);
    let mut events = Vec::new();
    // The last value that the client read, for compare-and-set.
    let mut seen: Option<(usize, Value, u64)> = None;
    while !shared.stop.load(Ordering::Relaxed) {
        let key = shared.next_key(&mut rng);
        let path = format!("l/{key}");
        let client = &mut clients[rng.random_range(0..nodes.len())];
        let invoked = Instant::now();
        let (op, result) = match rng.random_range(0..12) {
            0..=2 => {
                let value = shared.next_value();
                (Op::Put(value), client.put(&path, "", value.to_string().as_bytes()))
            }
            3..=4 if seen.is_some_and(|(known, _, _)| known == key) => {
                let (_, expected, index) = seen.unwrap();
                let new = shared.next_value();
                let result = client.put(&path, &format!("cas={index}"), new.to_string().as_bytes());
                (Op::Cas { expected, new }, result)
            }
            5 => (Op::Delete, client.request("DELETE", &format!("/v1/kv/{path}"), b"")),
            lock @ (10 | 11) => {
                let value = shared.next_value();
                let (op, how) =
                    if lock == 10 { (Op::Acquire(value), "acquire") } else { (Op::Release(value), "release") };
                (op, client.put(&path, &format!("{how}={session}"), value.to_string().as_bytes()))
            }
            6..=7 => (Op::Get, client.get(&format!("/v1/kv/{path}?consistent"))),
            _ => (Op::Get, client.get(&format!("/v1/kv/{path}"))),
        };
        let at = Instant::now();
        let event = |ret: Option<Ret>| {
            let returned = ret.map(|ret| (at, ret));
            Event { client: number, key, op: op.clone(), invoked, returned }
        };
        match &op {
            Op::Get => {
                if let Some((value, index)) = read(&result) {
                    seen = Some((key, value, index));
                    events.push(event(Some(Ret::Value(value))));
                }
            }
            Op::Put(_) | Op::Delete | Op::Cas { .. } | Op::Acquire(_) | Op::Release(_) => {
                let cas = !matches!(op, Op::Put(_) | Op::Delete);
                match (outcome(&result), &result) {
                    (Outcome::Acknowledged, _) => {
                        events.push(event(Some(if cas { Ret::Cas(true) } else { Ret::Done })));
                    }
                    (_, Ok(reply)) if cas && reply.status == 200 && reply.body == b"false" => {
                        events.push(event(Some(Ret::Cas(false))));
                    }
                    // The operation was certainly not performed, so it is not part of the history.
                    (Outcome::Refused, _) => {}
                    (Outcome::Unknown, _) => events.push(event(None)),
                }
            }
        }
        // A stopped node refuses at once, and a pause keeps the client from using up the keys. Otherwise half of the operations follow the
        // previous one immediately, because that reveals stale reads.
        if result.is_err() || rng.random() {
            std::thread::sleep(REQUEST_INTERVAL);
        }
    }
    events
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    Pause,
    Isolation,
    /// The voters elect the successor although their leases have not expired.
    Transfer,
    /// The node is stopped meanwhile, because a running one may return damaged records until its next check.
    DamagedState,
    SlowDisk,
    FrozenDisk,
    FailedCommit,
}

/// Causes a fault of the leader, checks the invariants while it lasts, and repairs it.
fn inject_fault(cluster: &Cluster, recording: &Recording, fault: Fault) {
    let leader = cluster.leader();
    let node = &cluster.nodes[leader];
    println!("{fault:?} of {}", node.name);
    let disk = node.data_dir.parent().unwrap();
    let wait_replaced = || {
        cluster.leader_among(&cluster.nodes_except(&[leader]));
        cluster.assert_invariants(&[leader]);
    };
    match fault {
        Fault::Kill => {
            node.kill9();
            wait_replaced();
            node.start();
        }
        Fault::Pause => {
            node.pause();
            wait_replaced();
            node.resume();
        }
        Fault::Isolation => {
            cluster.net().isolate(&[leader + 1]);
            wait_replaced();
            cluster.net().heal();
        }
        Fault::Transfer => wait_until("leadership is transferred", || {
            let reply = node.client().request("PUT", "/v1/cluster/transfer-leadership", b"{}");
            let reply = reply.map_err(|error| error.to_string())?;
            ensure(reply.status == 200, reply.to_string())
        }),
        Fault::DamagedState => {
            let older = std::fs::read(node.state_file()).unwrap();
            node.terminate();
            node.damage_state(&older, recording.seed);
            node.start();
            cluster.assert_invariants(&[leader]);
        }
        Fault::SlowDisk => {
            let _slow = mount::slow_down(disk);
            recording.wait_progress(50);
            cluster.assert_invariants(&[leader]);
        }
        Fault::FrozenDisk => {
            let _frozen = mount::freeze(disk);
            wait_replaced();
        }
        Fault::FailedCommit => {
            let file = node.state_file();
            mount::set_immutable(&file, true);
            assert_eq!(node.wait_exit().code(), Some(1));
            wait_replaced();
            mount::set_immutable(&file, false);
            node.start();
        }
    }
    cluster.wait_healthy();
}

/// Running clients, whose history is checked at the end.
pub(crate) struct Recording {
    shared: Arc<Shared>,
    seed: u64,
    clients: Vec<JoinHandle<Vec<Event>>>,
}

impl Recording {
    pub(crate) fn start(nodes: &[SocketAddr]) -> Recording {
        let seed: u64 = rand::rng().random();
        println!("seed {seed}");
        let shared = Shared::new();
        let clients = (0..CLIENTS).map(|number| {
            let (nodes, shared) = (nodes.to_vec(), Arc::clone(&shared));
            let seed = seed.wrapping_add(u64::try_from(number).unwrap());
            std::thread::spawn(move || client(&nodes, number, seed, &shared))
        });
        let clients = clients.collect();
        Recording { shared, seed, clients }
    }

    /// Waits until the clients have begun this many more operations.
    pub(crate) fn wait_progress(&self, more: usize) {
        let before = self.shared.started_ops.load(Ordering::Relaxed);
        wait_until(&format!("{more} more operations"), || {
            let now = self.shared.started_ops.load(Ordering::Relaxed) - before;
            ensure(now >= more, format!("{now} more"))
        });
    }

    /// Checks that the history of each key is that of a single register, and that there were at least this many operations.
    pub(crate) fn assert_linearizable(self, operations_min: usize) {
        let seed = self.seed;
        if let Err(why) = self.verdict(operations_min) {
            panic!("seed {seed}: {why}");
        }
    }

    fn verdict(mut self, operations_min: usize) -> Result<(), String> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let clients = std::mem::take(&mut self.clients).into_iter();
        let history: Vec<Event> = clients.flat_map(|client| client.join().unwrap()).collect();
        let unknown = history.iter().filter(|event| event.returned.is_none()).count();
        let keys = history.iter().map(|event| event.key).max().unwrap() + 1;
        println!("{} operations on {keys} keys, {unknown} without an answer", history.len());
        assert!(history.len() > operations_min, "too little was done to prove anything");
        check(&history)
    }
}

/// Stops the clients if a test fails, so that they do not disturb the next test. Their history is still checked, because a timeout
/// must not hide a wrong result.
impl Drop for Recording {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        let (clients, seed) = (std::mem::take(&mut self.clients), self.seed);
        // A second panic of this thread would abort all tests.
        let judge = std::thread::spawn(move || {
            let history: Vec<Event> = clients.into_iter().flat_map(|client| client.join().unwrap()).collect();
            check(&history).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
        });
        assert!(judge.join().is_ok() || std::thread::panicking(), "the history is wrong");
    }
}

/// Requests time out early, because every operation without a response makes the search longer.
const SHORT_TIMEOUTS: &str = "hold = \"1s\"\npropose_timeout = \"1s\"";

#[test]
fn a_recorded_history_is_linearizable() {
    assert_linearizable_under_faults(None, |_| {});
}

/// Starts a cluster with this binary, lets `prepare` change it, and records a history during each kind of fault.
pub(crate) fn assert_linearizable_under_faults(binary: Option<PathBuf>, prepare: impl FnOnce(&Cluster)) {
    let has_net = net::skip_reason().inspect(|why| skip(&format!("the part with partitions: {why}"))).is_none();
    let has_disks = mount::skip_reason().inspect(|why| skip(&format!("the part with disks: {why}"))).is_none();
    let mut faults = vec![Fault::Kill, Fault::Kill, Fault::Pause, Fault::Pause, Fault::DamagedState];
    faults.extend([Fault::Transfer; 2]);
    if has_net {
        faults.extend([Fault::Isolation; 2]);
    }
    if has_disks {
        faults.extend([Fault::SlowDisk, Fault::FrozenDisk, Fault::FailedCommit]);
    }
    let cluster = agents::with_agent(Options {
        nodes: 3,
        raft: SHORT_TIMEOUTS,
        net: has_net,
        disk: if has_disks { Disk::PerNode(mount::ext4) } else { Disk::Plain },
        timing: Timing::Lan,
        binary,
        ..Options::default()
    });
    prepare(&cluster);
    let recording = Recording::start(&cluster.addresses());
    let flood = flood(&cluster.addresses());
    faults.shuffle(&mut SmallRng::seed_from_u64(recording.seed));
    for fault in faults {
        // A period without faults.
        recording.wait_progress(200);
        inject_fault(&cluster, &recording, fault);
    }
    drop(flood);
    recording.assert_linearizable(1000);
    cluster.assert_digests_equal();
}

/// Runs the same clients against nodes that answer every default read from their own, possibly outdated state.
#[test]
fn a_history_with_leader_reads_made_stale_on_purpose_is_rejected() {
    let http = "default_consistency = \"stale\"";
    let cluster = Cluster::with(Options { nodes: 3, raft: SHORT_TIMEOUTS, http, ..Options::default() });
    let rejected = (0..5).find_map(|_| {
        let recording = Recording::start(&cluster.addresses());
        recording.wait_progress(2000);
        let verdict = recording.verdict(1000);
        // The next round uses the same keys again.
        cluster.nodes[0].client().request("DELETE", "/v1/kv/?recurse", b"").unwrap();
        verdict.err()
    });
    println!("rejected: {}", rejected.expect("stale reads passed for linearizable"));
    cluster.assert_digests_equal();
}

/// Adds a read of a paused or lagging follower, which `?stale` allows, to a history that is otherwise linearizable.
#[test]
fn the_linearizability_checker_rejects_a_history_with_a_stale_read() {
    let cluster = Cluster::start(3);
    let (leader, follower) = (cluster.leader(), cluster.followers()[0]);
    let other = cluster.followers()[1];
    let follower = &cluster.nodes[follower];
    let writer = [&cluster.nodes[leader], &cluster.nodes[other]];
    let mut history = Vec::new();
    let mut record = |client: usize, op: Op, invoked: Instant, ret: Ret| {
        history.push(Event { client, key: 0, op, invoked, returned: Some((Instant::now(), ret)) });
    };
    let put = |value: u64| {
        let reply = writer[0].client().put("l/0", "", value.to_string().as_bytes()).unwrap();
        assert!(reply.is_true(), "{reply}");
    };
    let get = |query: &str| read(&follower.client().get(&format!("/v1/kv/l/0{query}"))).unwrap().0;

    let began = Instant::now();
    put(1);
    record(0, Op::Put(1), began, Ret::Done);
    wait_until("the follower has the first value", || (get("?stale") == Some(1)).then_some(()).ok_or_else(String::new));
    // A paused follower lags. When it continues, it receives the read and the missed entries at the same time, and sometimes answers the
    // read first. The loop repeats until that happens.
    for value in 2.. {
        follower.pause();
        let began = Instant::now();
        put(value);
        record(0, Op::Put(value), began, Ret::Done);
        let mut client = follower.client();
        let reader = std::thread::spawn(move || {
            let began = Instant::now();
            (began, read(&client.get("/v1/kv/l/0?stale")).unwrap().0)
        });
        follower.resume();
        let (began, seen) = reader.join().unwrap();
        record(1, Op::Get, began, Ret::Value(seen));
        if seen != Some(value) {
            println!("{seen:?} was read after {value} had been written");
            break;
        }
        assert!(value < 40, "no stale read in {value} tries");
    }
    let why = check(&history).expect_err("a stale read passed for linearizable");
    println!("rejected: {why}");
    // Without that read, the same history is linearizable.
    history.pop();
    check(&history).unwrap();
    cluster.wait_healthy();
    cluster.assert_digests_equal();
}

/// Checks that concurrent writes of one key on all nodes get different indexes. Otherwise a client could overwrite the value of another one
/// by a `cas` with the index of its own write.
fn assert_writes_have_indexes_of_their_own(cluster: &Cluster) {
    let writers = (0..12).map(|writer: usize| {
        let mut client = Http::new(cluster.nodes[writer % 3].http);
        std::thread::spawn(move || {
            let mut index = |number| {
                let set = format!(r#"[{{"KV":{{"Verb":"set","Key":"hot","Value":"dg==","Flags":{number}}}}}]"#);
                let reply = client.request("PUT", "/v1/txn", set.as_bytes()).unwrap();
                assert_eq!(reply.status, 200, "{reply}");
                let response: serde_json::Value = reply.json();
                response["Results"][0]["KV"]["ModifyIndex"].as_u64().unwrap()
            };
            (0..50).map(|n| index(writer * 50 + n)).collect::<Vec<u64>>()
        })
    });
    let writers: Vec<_> = writers.collect();
    let mut indexes: Vec<u64> = writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect();
    indexes.sort_unstable();
    assert!(indexes.is_sorted_by(|one, next| one < next), "two writes have one index: {indexes:?}");
}

/// After a client has read a value on one node, it never reads an older one on any node.
#[test]
fn reads_are_monotonic_across_nodes() {
    let cluster = Cluster::start(3);
    // The clients end when this value is dropped, also if the test fails.
    let running = Arc::new(());
    let (mut writer, test) = (Http::new(cluster.nodes[cluster.leader()].http), Arc::downgrade(&running));
    let [written, reads]: [Arc<AtomicU64>; 2] = Default::default();
    let acknowledged = Arc::clone(&written);
    let writing = std::thread::spawn(move || {
        let mut last = 0u64;
        while test.strong_count() > 0 {
            last += 1;
            match outcome(&writer.put("c", "", last.to_string().as_bytes())) {
                Outcome::Acknowledged => drop(acknowledged.fetch_add(1, Ordering::Relaxed)),
                Outcome::Refused => {}
                // The write may take effect later, after a higher value. From then on, a lower value would be a correct response.
                Outcome::Unknown => break,
            }
        }
    });
    // More entries than the nodes apply at a time keep them at different positions of the log.
    let storm = Writers::start(&cluster.addresses(), 2, "w");
    let readers = (0..12).map(|number| {
        let (nodes, test, reads) = (cluster.addresses(), Arc::downgrade(&running), Arc::clone(&reads));
        std::thread::spawn(move || {
            let mut clients: Vec<Http> = nodes.iter().map(|node| Http::new(*node)).collect();
            let mut rng = SmallRng::seed_from_u64(number);
            let mut last = (0, 0, "");
            while test.strong_count() > 0 {
                let node = rng.random_range(0..clients.len());
                let query = ["", "?consistent"][rng.random_range(0..2)];
                // A busy machine may have no leader for a moment. The test only checks reads that were answered.
                let Some((value, _)) = read(&clients[node].get(&format!("/v1/kv/c{query}"))) else { continue };
                let value = value.unwrap_or(0);
                reads.fetch_add(1, Ordering::Relaxed);
                assert!(
                    value >= last.0,
                    "a read went back (value, node, mode): {last:?}, then {:?}",
                    (value, node, query)
                );
                last = (value, node, query);
            }
        })
    });
    let readers: Vec<_> = readers.collect();
    storm.wait_progress(500);
    wait_until("enough reads and writes to prove anything", || {
        let [reads, written] = [&reads, &written].map(|count| count.load(Ordering::Relaxed));
        ensure(reads > 5000 && written > 100, format!("{reads} reads of a key that was written {written} times"))
    });
    drop(running);
    readers.into_iter().chain([writing]).for_each(|client| client.join().unwrap());
    drop(storm.finish());
    assert_writes_have_indexes_of_their_own(&cluster);
    cluster.assert_digests_equal();
}
