//! A majority is lost for good and one node continues. Later, the lost nodes return.

use crate::support::ctl::konsulctl;
use crate::support::wait::ensure;
use crate::support::{Cluster, Http, Node, Options, Timing, net, skip, wait_until};
use konsul_api::cluster::JoinedResponse;
use konsul_api::epoch::recovery_count;
use konsul_api::join_token::JoinTokenResponse;
use konsul_api::recover::{RecoverResponse, StoppedNode};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// Timeout of requests to a node that is stopping and may not answer.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Exit code of a node that is no longer part of its cluster. A restart does not help.
const EXIT_REMOVED: i32 = 3;

/// Runs konsulctl, and returns its exit code, its output and its messages.
fn ctl(args: &[&str]) -> (i32, String, String) {
    let output = Command::new(konsulctl()).args(args).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    (output.status.code().unwrap(), text(&output.stdout), text(&output.stderr))
}

fn ctl_json<T: serde::de::DeserializeOwned>(args: &[&str]) -> T {
    let (code, out, err) = ctl(args);
    assert_eq!(code, 0, "konsulctl {args:?}: {out}{err}");
    serde_json::from_str(&out).unwrap()
}

fn path(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn put(node: &Node, key: &str, value: &str) {
    let reply = node.client().put(key, "", value.as_bytes()).unwrap();
    assert!(reply.is_true(), "{}: {reply}", node.name);
}

fn raw(node: &Node, key: &str) -> String {
    let reply = node.get(&format!("/v1/kv/{key}?raw&stale")).unwrap();
    assert_eq!(reply.status, 200, "{}: {reply}", node.name);
    reply.text()
}

/// Starts three nodes with the same log, and kills all of them at once.
fn killed_cluster() -> Cluster {
    let cluster = Cluster::start_static(3);
    (0..50).for_each(|n| put(&cluster.nodes[0], &format!("kept/{n}"), "v"));
    put(&cluster.nodes[0], "x", "before");
    cluster.assert_digests_equal();
    cluster.nodes.iter().for_each(Node::kill9);
    cluster
}

/// Locks a key with a new session, and returns the fencing token.
fn lock(node: &Node) -> u64 {
    let session = node.client().request("PUT", "/v1/session/create", br#"{"NodeChecks":[]}"#).unwrap();
    let session: serde_json::Value = session.json();
    let query = format!("acquire={}", session["ID"].as_str().unwrap());
    assert!(node.client().put("lock", &query, b"").unwrap().is_true());
    let locked: serde_json::Value = node.get("/v1/kv/lock").unwrap().json();
    locked[0]["LockIndex"].as_u64().unwrap()
}

/// Makes this node the only voter, and starts it.
fn recover(cluster: &Cluster, survivor: &Node) -> RecoverResponse {
    let plan = ["recover", "run", "--config", path(&survivor.config), "--dry-run"];
    let (code, out, err) = ctl(&plan);
    assert!(code == 0 && out.contains("are lost"), "{out}{err}");
    let began = Instant::now();
    let recovered = crate::support::konsulctl::recover(cluster, survivor);
    assert_eq!((recovery_count(recovered.epoch), &recovered.name), (1, &survivor.name));
    survivor.start();
    let mut client = Http::with_timeout(survivor.http, SHORT_TIMEOUT);
    wait_until("the survivor takes a write", || match client.put("x", "", b"after") {
        Ok(reply) if reply.is_true() => Ok(()),
        Ok(reply) => Err(reply.to_string()),
        Err(error) => Err(error.to_string()),
    });
    eprintln!("first write {:.2} s after the recovery began", began.elapsed().as_secs_f64());
    // The index jumps, because clients may have seen indexes that this node never had.
    let index: u64 = survivor.get("/v1/kv/x").unwrap().header("X-Consul-Index").unwrap().parse().unwrap();
    assert!(index > 1_000_000, "the log continues at {index}");
    let fence = lock(survivor);
    assert!(fence > 1_000_000 && fence <= index + 100, "a client may have seen the fencing token {fence}");
    recovered
}

/// Checks that the node stops by itself, logs the reason, and does not start again.
fn assert_left_behind(node: &Node) {
    assert_eq!(node.wait_exit().code(), Some(EXIT_REMOVED), "{}", node.log_text());
    node.wait_log(&["continued without this node", "epoch 1"]);
    node.start();
    assert_eq!(node.wait_exit().code(), Some(EXIT_REMOVED), "{}", node.log_text());
    let left: StoppedNode = ctl_json(&["recover", "inspect", path(&node.data_dir), "--json"]);
    assert!(left.left_behind.is_some(), "its data is kept, and says what became of it: {left:?}");
}

/// Restarts the other nodes with empty data directories, and checks that all three hold the survivor's data.
fn rejoin(cluster: &Cluster, others: &[&Node], x: &str) {
    for node in others {
        node.wipe();
        node.start();
    }
    cluster.wait_healthy();
    cluster.assert_digests_equal();
    for node in &cluster.nodes {
        assert_eq!((raw(node, "x").as_str(), raw(node, "kept/49").as_str()), (x, "v"), "{}", node.name);
    }
}

#[test]
fn excluded_nodes_that_return_after_a_recovery_acknowledge_no_write_and_stop() {
    let cluster = killed_cluster();
    let (config, other_data) = (path(&cluster.nodes[0].config), path(&cluster.nodes[1].data_dir));
    let (code, _, err) = ctl(&["recover", "run", "--config", config, "--dry-run", other_data]);
    assert_eq!(code, 3, "two of three are a majority: {err}");
    let [survivor, others @ ..] = cluster.nodes.as_slice() else { panic!("three nodes") };
    recover(&cluster, survivor);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        for node in others {
            let (address, stop) = (node.http, &stop);
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    if let Ok(reply) = Http::with_timeout(address, SHORT_TIMEOUT).put("x", "", b"from the old majority")
                    {
                        assert!(!reply.is_true(), "a write was acknowledged by a node that is left behind");
                    }
                    thread::sleep(Duration::from_millis(2));
                }
            });
        }
        others.iter().for_each(Node::start);
        others.iter().for_each(assert_left_behind);
        stop.store(true, Ordering::Relaxed);
    });
    assert_eq!(raw(survivor, "x"), "after");
    rejoin(&cluster, &others.iter().collect::<Vec<_>>(), "after");
}

#[test]
fn a_partitioned_old_majority_stops_when_it_reaches_the_recovered_node() {
    let cluster = killed_cluster();
    let [survivor, others @ ..] = cluster.nodes.as_slice() else { panic!("three nodes") };
    recover(&cluster, survivor);
    survivor.terminate();
    // They cannot detect the recovery, because they reach no node that knows of it.
    others.iter().for_each(Node::start);
    wait_until("the old majority takes a write", || {
        let reply = Http::with_timeout(others[0].http, SHORT_TIMEOUT).put("x", "", b"from the old majority");
        let reply = reply.map_err(|error| error.to_string())?;
        ensure(reply.is_true(), reply.to_string())
    });
    survivor.start();
    others.iter().for_each(assert_left_behind);
    wait_until("the survivor answers", || {
        ensure(survivor.get("/v1/kv/x?raw").is_ok_and(|reply| reply.text() == "after"), "something else")
    });
    // There were two states, but never in one cluster: a node with the other state serves no requests.
    rejoin(&cluster, &others.iter().collect::<Vec<_>>(), "after");
}

#[test]
fn excluded_nodes_that_start_without_a_network_acknowledge_no_write_once_connected() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::with(Options { nodes: 3, net: true, timing: Timing::Lan, ..Options::static_peers() });
    let [survivor, others @ ..] = cluster.nodes.as_slice() else { panic!("three nodes") };
    cluster.nodes.iter().for_each(Node::kill9);
    recover(&cluster, survivor);
    cluster.net().cut(&[(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)]);
    others.iter().for_each(Node::start);
    for node in others {
        wait_until("it serves without a leader", || ensure(!node.status()?.members.is_empty(), "it starts"));
        node.wait_log(&["peer not reached", "n1"]);
    }
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        for node in others {
            let stop = &stop;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let reply = Http::with_timeout(node.http, SHORT_TIMEOUT).put("x", "", b"from the old majority");
                    assert!(!reply.is_ok_and(|reply| reply.is_true()), "{} has acknowledged a write", node.name);
                    thread::sleep(Duration::from_millis(2));
                }
            });
        }
        cluster.net().heal();
        others.iter().for_each(assert_left_behind);
        stop.store(true, Ordering::Relaxed);
    });
}

/// Sends a request until the node answers with status 200.
fn post<T: serde::de::DeserializeOwned>(node: &Node, path: &str, body: &str) -> T {
    wait_until(&format!("{} takes {path}", node.name), || {
        let reply = node.client().request("POST", path, body.as_bytes()).map_err(|error| error.to_string())?;
        ensure(reply.status == 200, reply.to_string())?;
        Ok(reply.json())
    })
}

/// Lets the other nodes join with tokens of the first one.
fn join(first: &Node, others: &[Node]) {
    for node in others {
        let token: JoinTokenResponse = post(first, "/v1/cluster/join-token", "{}");
        let via = format!("{}:8300", first.http.ip());
        let body = format!("{{\"token\":\"{}\",\"via\":[\"{via}\"]}}", token.token);
        let _: JoinedResponse = post(node, "/v1/cluster/join", &body);
    }
}

#[test]
fn a_recovered_cluster_with_its_own_ca_serves_and_refuses_its_old_certificates() {
    let cluster = Cluster::prepare(Options { nodes: 3, ..Options::default() });
    let [survivor, others @ ..] = cluster.nodes.as_slice() else { panic!("three nodes") };
    cluster.nodes.iter().for_each(Node::start);
    let _: JoinedResponse = post(survivor, "/v1/cluster/init", "");
    join(survivor, others);
    cluster.wait_healthy();
    (0..50).for_each(|n| put(&cluster.nodes[0], &format!("kept/{n}"), "v"));
    cluster.assert_digests_equal();
    cluster.nodes.iter().for_each(Node::kill9);
    recover(&cluster, survivor);
    // The old servers stop although their CA is no longer trusted.
    crate::support::konsulctl::run_ok(survivor, "ca rotate --compromised");
    others.iter().for_each(Node::start);
    others.iter().for_each(assert_left_behind);
    others.iter().for_each(Node::wipe);
    others.iter().for_each(Node::start);
    join(survivor, others);
    cluster.wait_healthy();
    cluster.assert_digests_equal();
    for node in &cluster.nodes {
        assert_eq!((raw(node, "x").as_str(), raw(node, "kept/49").as_str()), ("after", "v"), "{}", node.name);
    }
}
