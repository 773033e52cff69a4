//! Network partitions, and their end.

use crate::support::wait::ensure;
use crate::support::workload::{WriteRecord, read_all};
use crate::support::{
    Cluster, Http, Node, Options, Outcome, Timing, Writers, check_writes, konsulctl, net, skip, wait_until,
};
use konsul_api::kv::KvEntry;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Nodes without a leader answer sooner than by default, which keeps the tests short.
const SHORT_TIMEOUTS: &str = "hold = \"1s\"\npropose_timeout = \"2s\"";

fn three_in_a_network() -> Option<Cluster> {
    if let Some(why) = net::skip_reason() {
        skip(&why);
        return None;
    }
    Some(Cluster::with(Options {
        nodes: 3,
        raft: SHORT_TIMEOUTS,
        net: true,
        timing: Timing::Lan,
        ..Options::default()
    }))
}

impl Cluster {
    /// Returns all nodes except this one.
    fn others(&self, at: usize) -> Vec<&Node> {
        self.nodes.iter().enumerate().filter(|(other, _)| *other != at).map(|(_, node)| node).collect()
    }
}

/// The time at which each read was sent, and the value in its response.
type Reads = Vec<(Instant, Vec<u8>)>;

/// Reads a key in the default mode until `stop` is set. The first read has succeeded when this function returns.
fn spawn_reader(node: &Node, key: &'static str, stop: &Arc<AtomicBool>) -> JoinHandle<Reads> {
    let (mut client, stop) = (Http::new(node.http), Arc::clone(stop));
    let mut read = move || {
        let requested = Instant::now();
        let reply = client.get(&format!("/v1/kv/{key}")).map_err(|error| error.to_string())?;
        ensure(reply.status == 200, reply.to_string())?;
        let entries: Vec<KvEntry> = reply.json();
        Ok((requested, entries[0].value.clone()))
    };
    let mut reads = vec![wait_until("a first read", &mut read)];
    std::thread::spawn(move || {
        while !stop.load(Ordering::Relaxed) {
            reads.extend(read());
        }
        reads
    })
}

/// Writes through a majority until the write is committed, and returns the time of the acknowledgement.
fn write_through(nodes: &[&Node], key: &str, value: &[u8]) -> Instant {
    wait_until(&format!("{key} is written through the majority"), || {
        for node in nodes {
            let reply = node.client().put(key, "", value).map_err(|e| e.to_string())?;
            ensure(reply.is_true(), reply.to_string())?;
        }
        Ok(Instant::now())
    })
}

#[test]
fn a_minority_refuses_writes_and_leader_reads_within_a_lease_with_the_reason() {
    let Some(cluster) = three_in_a_network() else { return };
    let old = cluster.leader();
    let (isolated, majority) = (&cluster.nodes[old], cluster.others(old));
    write_through(&[isolated], "a", b"before");
    let stop = Arc::new(AtomicBool::new(false));
    let reads = spawn_reader(isolated, "a", &stop);

    cluster.net().isolate(&[old + 1]);
    let cut = Instant::now();
    // The leader's lease still allows default reads, but a consistent read always needs a majority.
    let mut client = isolated.client();
    let strong = std::thread::spawn(move || client.get("/v1/kv/a?consistent").unwrap());
    let noticed = wait_until("the isolated leader notices", || {
        let status = isolated.status()?;
        ensure(!status.has_quorum && status.leader.is_none(), format!("{status:?}"))?;
        Ok(cut.elapsed())
    });
    println!("the isolated leader noticed after {} ms", noticed.as_millis());
    let strong = strong.join().unwrap();
    assert_eq!((strong.status, strong.text().as_str()), (500, "No cluster leader"), "a leader alone confirmed itself");

    let mut client = isolated.client();
    for consistency in ["", "consistent"] {
        let reply = client.get(&format!("/v1/kv/a?{consistency}")).unwrap();
        assert_eq!((reply.status, reply.text().as_str()), (500, "No cluster leader"), "?{consistency}");
    }
    let stale = client.get("/v1/kv/a?stale").unwrap();
    assert_eq!((stale.status, stale.header("X-Consul-Knownleader")), (200, Some("false")), "{stale}");
    let silent_ms: u64 = stale.header("X-Consul-Lastcontact").unwrap().parse().unwrap();
    assert!(silent_ms > 0, "a leader that is cut off has just heard the leader");
    let write = client.put("a", "", b"lost").unwrap();
    assert!(write.status == 504 || write.text() == "No cluster leader", "a minority answered a write with {write}");
    let (code, reasons) = isolated.ready().unwrap();
    assert_eq!(code, 503);
    assert!(reasons.iter().any(|reason| reason.contains("no cluster leader: no contact for")), "{reasons:?}");
    let shown = konsulctl::run(isolated, "cluster status");
    let shown = String::from_utf8_lossy(&shown.stdout);
    assert!(shown.contains("(leader without a majority, version"), "{shown}");
    wait_until("the metrics say it", || {
        let (quorum, leads) =
            (isolated.metric("konsul_raft_has_quorum", "")?, isolated.metric("konsul_raft_is_leader", "")?);
        ensure(quorum == 0.0 && leads == 0.0, format!("has_quorum {quorum}, is_leader {leads}"))
    });

    // The majority continues, and no client reads an outdated value.
    let acknowledged = write_through(&majority, "a", b"after");
    std::thread::sleep(Duration::from_millis(500));
    stop.store(true, Ordering::Relaxed);
    let reads = reads.join().unwrap();
    let outdated = reads.iter().filter(|(requested, value)| *requested > acknowledged && value == b"before").count();
    assert_eq!(outdated, 0, "the isolated node answered {outdated} reads with what had been overwritten");
    assert!(reads.iter().any(|(_, value)| value == b"before"), "the reader read nothing at all");

    cluster.net().heal();
    cluster.wait_healthy();
    for node in &cluster.nodes {
        let values = read_all(node, "a");
        assert_eq!(values["a"], b"after", "{}", node.name);
    }
    cluster.assert_digests_equal();
}

#[test]
fn an_isolated_leader_returns_no_old_value_although_its_followers_have_a_shorter_timing() {
    let Some(cluster) = three_in_a_network() else { return };
    let (slow, majority) = (&cluster.nodes[0], cluster.others(0));
    slow.terminate();
    slow.replace_in_config("timing = \"lan\"", "timing = \"wan\"");
    slow.start();
    wait_until("the node with the long lease leads", || {
        konsulctl::run(slow, &format!("cluster transfer-leadership {}", slow.name));
        ensure(cluster.leader() == 0, "another node leads")
    });
    write_through(&[slow], "a", b"before");
    let stop = Arc::new(AtomicBool::new(false));
    let reads = spawn_reader(slow, "a", &stop);

    cluster.net().isolate(&[1]);
    let acknowledged = write_through(&majority, "a", b"after");
    wait_until("the isolated leader notices", || ensure(!slow.status()?.has_quorum, "it has a quorum"));
    stop.store(true, Ordering::Relaxed);
    let outdated = reads.join().unwrap().iter().filter(|(requested, _)| *requested > acknowledged).count();
    assert_eq!(outdated, 0, "reads that returned the overwritten value");
}

#[test]
fn a_partitioned_old_leader_and_the_new_one_never_both_acknowledge() {
    let Some(cluster) = three_in_a_network() else { return };
    let old = cluster.leader();
    let majority = cluster.others(old);
    let addresses: Vec<_> = majority.iter().map(|node| node.http).collect();
    let here = Writers::start(&[cluster.nodes[old].http], 8, "minority");
    let there = Writers::start(&addresses, 4, "majority");
    here.wait_progress(50);
    there.wait_progress(50);

    cluster.net().isolate(&[old + 1]);
    let cut = Instant::now();
    let new = cluster.leader_among(&majority);
    assert_ne!(new, old);
    there.wait_progress(200);
    here.wait_failures(12);
    let healed = Instant::now();
    cluster.net().heal();
    cluster.wait_healthy();
    here.wait_progress(50);
    let (here, there) = (here.finish(), there.finish());

    let acknowledged = |w: &&WriteRecord| w.outcome == Outcome::Acknowledged;
    let first = there.iter().filter(acknowledged).filter(|w| w.sent > cut).map(|w| w.finished).min().unwrap();
    let silent = first - cut;
    println!("the new leader's first acknowledgement came {} ms after the cut", silent.as_millis());
    // Every writer had a pending request that the old leader would never answer. None may have to wait for its timeout.
    let timed_out = there.iter().filter(|w| w.response.starts_with("broken off")).count();
    assert!(timed_out == 0, "{timed_out} writes waited for their timeout");
    let wrong: Vec<&WriteRecord> =
        here.iter().filter(acknowledged).filter(|w| w.sent > cut && w.finished < healed).collect();
    assert!(wrong.is_empty(), "the minority acknowledged {} writes, such as {:?}", wrong.len(), wrong[0]);
    let late = here.iter().filter(acknowledged).filter(|w| w.finished > first && w.finished < healed).count();
    assert_eq!(late, 0, "the old leader acknowledged {late} writes after the new one had begun to");
    assert!(here.iter().any(|w| w.sent > cut && w.finished < healed), "nothing was tried on the minority's side");

    let all: Vec<&Node> = cluster.nodes.iter().collect();
    check_writes(&all, "minority", &here);
    check_writes(&all, "majority", &there);
    cluster.assert_digests_equal();
}

#[test]
fn healing_a_partition_does_not_depose_a_healthy_leader() {
    let Some(cluster) = three_in_a_network() else { return };
    let before = cluster.wait_healthy();
    let away = cluster.followers()[0];
    let storm = Writers::start(&[cluster.nodes[cluster.leader()].http], 2, "w");
    cluster.net().isolate(&[away + 1]);
    // This time is enough for ten elections. Without pre-votes, the node's term would have risen by as much.
    wait_until("the follower was alone for long", || {
        let status = cluster.nodes[away].status()?;
        ensure(status.node.last_contact_ms.is_some_and(|ms| ms > 4_000), format!("{:?}", status.node))
    });
    storm.wait_progress(50);
    assert_eq!(cluster.nodes[away].status().unwrap().node.term, before.node.term, "the lonely node raised its term");
    cluster.net().heal();
    let after = cluster.wait_healthy();
    assert_eq!((after.leader, after.node.term), (before.leader, before.node.term), "the return deposed the leader");
    storm.wait_progress(50);
    check_writes(&cluster.nodes.iter().collect::<Vec<_>>(), "w", &storm.finish());
    cluster.assert_digests_equal();
}
