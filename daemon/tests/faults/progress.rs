//! Whatever stops a server from making progress, its agents leave it, it does not count as a reserve, and the headline names it. Servers
//! that are all slow keep their roles and their agents. With `--nocapture`, each cell of the table prints its times.

mod lapses;
mod overload;

use crate::faults::disk::fill_with;
use crate::support::agents::{self, NAME, addresses};
use crate::support::cluster::Disk;
use crate::support::hanging_reads::{self, HangingReads};
use crate::support::repeated::Repeated;
use crate::support::stopped_threads::StoppedThreads;
use crate::support::wait::ensure;
use crate::support::{Cluster, Http, Node, Options, Timing, konsulctl, mount, net, send_as, skip, wait_until};
use konsul_api::health::Health;
use konsul_api::problems::Problems;
use konsul_api::session::SessionCreated;
use serde_json::json;
use std::any::Any;
use std::time::{Duration, Instant};

/// The timeout of a client that repeats its request.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// A value that needs more than one packet.
pub(crate) const LARGE: [u8; 3_000] = [b'v'; 3_000];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    FullDisk,
    ReadOnlyDisk,
    FrozenDisk,
    HangingReads,
    WrongMtu,
    StalledApply,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Leader,
    Follower,
}

/// Causes the fault on the server at this position. It lasts at least until the result is dropped.
fn inject_fault(cluster: &Cluster, at: usize, fault: Fault) -> Box<dyn Any> {
    let server = &cluster.nodes[at];
    let disk = server.data_dir.parent().unwrap();
    match fault {
        Fault::FullDisk => {
            let filler = disk.join("filler");
            fill_with(&filler, 0);
            return Box::new(Repeated::start(Duration::from_millis(100), move || fill_with(&filler, 0)));
        }
        Fault::FrozenDisk => return Box::new(mount::freeze(disk)),
        Fault::HangingReads => return Box::new(HangingReads::start(server)),
        Fault::StalledApply => return Box::new(stall_apply(server)),
        Fault::ReadOnlyDisk => mount::make_read_only(disk),
        Fault::WrongMtu => cluster.net().drop_large_packets(at + 1),
    }
    Box::new(())
}

fn stall_apply(server: &Node) -> StoppedThreads {
    StoppedThreads::named(server.process_id(), "apply")
}

/// Sends one request, and returns the body of a successful response.
pub(crate) fn attempt(node: &Node, method: &str, path: &str, body: &[u8]) -> Result<String, String> {
    let reply = Http::with_timeout(node.http, ATTEMPT_TIMEOUT).request(method, path, body);
    let reply = reply.map_err(|error| format!("{method} {path}: {error}"))?;
    ensure(reply.status == 200, format!("{method} {path}: {reply}")).map(|()| reply.text())
}

pub(crate) fn put_repeatedly(node: &Node, pause: Duration, path: String, body: &'static [u8]) -> Repeated {
    let address = node.http;
    Repeated::start(pause, move || drop(Http::with_timeout(address, ATTEMPT_TIMEOUT).request("PUT", &path, body)))
}

pub(crate) fn set_address(node: &Node, address: &str) {
    let service = json!({ "Node": "outside", "Address": address, "Service": { "Service": "web" } }).to_string();
    wait_until("the service is registered", || attempt(node, "PUT", "/v1/catalog/register", service.as_bytes()));
}

/// Returns the position of the server that the agent uses.
pub(crate) fn server_of(cluster: &Cluster) -> usize {
    let server = cluster.spare[0].get("/health/ready").unwrap().json::<Health>().server.unwrap();
    cluster.nodes.iter().position(|node| server.starts_with(&format!("{}:", node.http.ip()))).unwrap()
}

/// Gives this role to the server of the agent, and returns its position.
pub(crate) fn assign_role(cluster: &Cluster, role: Role) -> usize {
    wait_until(&format!("the agent uses a {role:?}"), || {
        cluster.wait_healthy();
        let at = server_of(cluster);
        let wanted = if role == Role::Leader { at } else { (at + 1) % cluster.nodes.len() };
        if cluster.leader() == wanted {
            return Ok(at);
        }
        let to = json!({ "to": cluster.nodes[wanted].name }).to_string();
        Err(send_as(&cluster.nodes[wanted], "", "PUT /v1/cluster/transfer-leadership", &to).to_string())
    })
}

pub(crate) fn wait_reported(requested: &Node, server: &Node) -> String {
    wait_until(&format!("the headline of {} names {}", requested.name, server.name), || {
        let reply = requested.get("/v1/cluster/problems").map_err(|error| error.to_string())?;
        ensure(reply.status == 200, reply.to_string())?;
        let Problems { headline, cluster, .. } = reply.json();
        ensure(headline.contains(&server.name) && cluster.may_fail == 0, reply.to_string()).map(|()| headline)
    })
}

pub(crate) fn wait_restart_refused(requested: &Node, server: &Node) {
    wait_until(&format!("{} may not restart", requested.name), || {
        let output = konsulctl::run(requested, "cluster can-restart");
        let text = String::from_utf8_lossy(&output.stdout);
        ensure(output.status.code() == Some(1) && text.contains(&format!("not healthy: {}", server.name)), text)
    });
}

fn run_case(fault: Fault, role: Role) {
    if let Some(why) = net::skip_reason().or_else(hanging_reads::skip_reason) {
        return skip(&why);
    }
    let disk = Disk::PerNode(if fault == Fault::FullDisk { mount::small_tmpfs } else { mount::ext4 });
    let cluster = agents::with_agent(Options { nodes: 3, net: true, disk, timing: Timing::Lan, ..Options::default() });
    let agent = &cluster.spare[0];
    set_address(agent, "10.7.7.1");
    agents::wait_addresses(agent, &["10.7.7.1"]);
    let created = wait_until("a session", || attempt(agent, "PUT", "/v1/session/create", br#"{"TTL":"15s"}"#));
    let session = serde_json::from_str::<SessionCreated>(&created).unwrap().id;
    wait_until("the lock", || attempt(agent, "PUT", &format!("/v1/kv/lock?acquire={session}"), b""));
    let renewal = format!("/v1/session/renew/{session}");
    let _renewals = put_repeatedly(agent, Duration::from_secs(5), renewal.clone(), b"");
    let at = assign_role(&cluster, role);
    let healthy = cluster.nodes_except(&[at]);

    let _fault = inject_fault(&cluster, at, fault);
    let began = Instant::now();
    // A large value that is sent to the leader itself enters its log in spite of a wrong MTU.
    let _writes: Vec<Repeated> = [&cluster.nodes[at], healthy[0]]
        .map(|server| put_repeatedly(server, Duration::from_millis(250), "/v1/kv/large".to_owned(), &LARGE))
        .into();
    wait_until("the agent leaves its server", || {
        drop(attempt(agent, "GET", "/v1/kv/lock", b""));
        ensure(server_of(&cluster) != at, "it stays")
    });
    set_address(agent, "10.7.7.2");
    wait_until("writes, reads, renewals and DNS are current", || {
        attempt(agent, "PUT", "/v1/kv/after", &LARGE)?;
        attempt(agent, "GET", "/v1/kv/after", b"")?;
        attempt(agent, "PUT", &renewal, b"")?;
        addresses(agent, NAME).and_then(|found| ensure(found == ["10.7.7.2"], format!("{found:?}")))
    });
    let served = began.elapsed();
    let headline = wait_reported(agent, &cluster.nodes[at]);
    healthy.iter().for_each(|server| drop(wait_reported(server, &cluster.nodes[at])));
    println!("{fault:?} of a {role:?}: served after {served:.1?}, named after {:.1?}: {headline}", began.elapsed());
    assert_eq!(fault == Fault::FullDisk, headline.contains("is full"), "{headline}");
    healthy.iter().for_each(|server| wait_restart_refused(server, &cluster.nodes[at]));
    cluster.assert_invariants(&[at]);
    let lock = wait_until("the lock is read", || attempt(agent, "GET", "/v1/kv/lock", b""));
    assert!(lock.contains(&session), "the lock was lost: {lock}");
}

/// Defines a module with two tests for each row, so that the cells run in parallel.
macro_rules! fault_matrix {
    ($($row:ident: $fault:ident),*) => {$(
        mod $row {
            use super::{Fault, Role, run_case};

            #[test]
            fn on_the_leader_is_noticed_and_avoided() {
                run_case(Fault::$fault, Role::Leader);
            }

            #[test]
            fn on_a_follower_is_noticed_and_avoided() {
                run_case(Fault::$fault, Role::Follower);
            }
        }
    )*};
}

fault_matrix! {
    a_full_disk: FullDisk,
    a_read_only_disk: ReadOnlyDisk,
    a_frozen_disk: FrozenDisk,
    a_hanging_read: HangingReads,
    a_wrong_mtu: WrongMtu,
    a_stalled_apply: StalledApply
}

fn wait_stalled_for(server: &Node, seconds: f64) {
    wait_until(&format!("an entry has waited for {seconds} s on {}", server.name), || {
        let waited = server.metric("konsul_raft_progress_wait_seconds", "")?;
        ensure(waited >= seconds, format!("{waited} s"))
    });
}

#[test]
fn an_entry_that_is_slow_on_all_servers_causes_no_leader_change_and_no_agent_failover() {
    let cluster = agents::agents(3, 1);
    let at = assign_role(&cluster, Role::Leader);
    let term = cluster.wait_healthy().node.term;
    let last = stall_apply(&cluster.nodes[at]);
    let others: Vec<StoppedThreads> = cluster.nodes_except(&[at]).into_iter().map(stall_apply).collect();
    drop(attempt(&cluster.spare[0], "PUT", "/v1/kv/a", b""));
    wait_stalled_for(&cluster.nodes[at], 6.0);
    drop(others);
    wait_stalled_for(&cluster.nodes[at], 9.0);
    drop(last);
    assert_eq!(cluster.wait_healthy().node.term, term);
    assert_eq!(server_of(&cluster), at);
}

fn age_ms(server: &Node) -> Result<u64, String> {
    let reply = server.get("/v1/kv/a?stale").map_err(|error| error.to_string())?;
    reply.header("x-consul-lastcontact").and_then(|age| age.parse().ok()).ok_or_else(|| reply.to_string())
}

#[test]
fn a_stalled_or_restarted_server_reports_the_age_of_its_state() {
    let cluster = Cluster::with(Options { nodes: 3, raft: "hold = \"1s\"", ..Options::default() });
    let leader = &cluster.nodes[cluster.leader()];
    let follower = &cluster.nodes[cluster.followers()[0]];
    let stalled = stall_apply(follower);
    let mut watcher = follower.client();
    let watch = std::thread::spawn(move || watcher.get("/v1/kv/a?max_stale=2s&index=999999&wait=5s").unwrap().status);
    assert!(leader.client().put("a", "", b"new").unwrap().is_true());
    wait_stalled_for(follower, 3.0);
    assert!(age_ms(follower).unwrap() >= 3_000);
    assert_eq!(follower.client().get("/v1/kv/a?max_stale=2s").unwrap().status, 503);
    assert_eq!(watch.join().unwrap(), 503, "a blocking query has the same limit");
    wait_until("it is not ready", || follower.ready().and_then(|(code, _)| ensure(code == 503, "it is ready")));
    let to = json!({ "to": follower.name }).to_string();
    let assert_no_successor = || {
        let refused = send_as(leader, "", "PUT /v1/cluster/transfer-leadership", &to);
        assert!(refused.status == 409 && refused.text().contains("does not answer or does not keep up"), "{refused}");
    };
    assert_no_successor();
    drop(stalled);
    // The refused transfer has added a row to the audit, so the state may be only just older than the kill.
    wait_until("it has caught up", || attempt(follower, "GET", "/v1/kv/a?consistent", b""));
    follower.kill9();
    let killed = Instant::now();
    assert_no_successor();
    cluster.nodes.iter().for_each(Node::kill9);
    follower.start();
    let (since_kill, age) = wait_until("it answers without a leader", || Ok((killed.elapsed(), age_ms(follower)?)));
    assert!(u128::from(age) >= since_kill.as_millis(), "an age of {age} ms, {since_kill:?} after the kill");
}

#[test]
fn can_restart_fails_in_an_idle_cluster_if_another_voter_has_a_frozen_disk() {
    if let Some(why) = mount::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::with(Options { nodes: 3, disk: Disk::PerNode(mount::ext4), ..Options::default() });
    let [frozen, other] = [0, 1].map(|at| &cluster.nodes[cluster.followers()[at]]);
    konsulctl::run_ok(other, "cluster can-restart --wait 1m");
    let _frozen = mount::freeze(frozen.data_dir.parent().unwrap());
    konsulctl::run_failing(other, "cluster can-restart --hand-over");
}

#[test]
fn a_leader_that_repeatedly_stalls_on_large_writes_is_reported_as_a_problem() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::with(Options { nodes: 3, net: true, timing: Timing::Lan, ..Options::default() });
    let mut former = Vec::new();
    let twice = loop {
        let leader = cluster.leader();
        cluster.net().drop_large_packets(leader + 1);
        drop(attempt(&cluster.nodes[leader], "PUT", "/v1/kv/large", &LARGE));
        cluster.leader_among(&cluster.nodes_except(&[leader]));
        cluster.net().heal();
        cluster.wait_healthy();
        former.push(leader);
        if cluster.nodes[leader].log_text().matches("this node makes no progress").count() > 1 {
            break &cluster.nodes[leader];
        }
        assert!(former.len() < 10, "no leader handed over twice: {former:?}");
    };
    wait_until("the headline names that server", || {
        let found = attempt(&cluster.nodes[0], "GET", "/v1/cluster/problems", b"")?;
        ensure(found.contains(&format!("{} repeatedly made no progress", twice.name)), found)
    });
}

#[test]
fn a_frozen_leader_that_reaches_only_one_follower_transfers_leadership() {
    if let Some(why) = net::skip_reason().or_else(mount::skip_reason) {
        return skip(&why);
    }
    let cluster =
        Cluster::with(Options { nodes: 3, net: true, disk: Disk::PerNode(mount::ext4), ..Options::default() });
    let leader = cluster.leader();
    let [near, far] = [0, 1].map(|at| cluster.followers()[at]);
    cluster.net().cut(&[(leader + 1, far + 1), (far + 1, leader + 1)]);
    let _frozen = mount::freeze(cluster.nodes[leader].data_dir.parent().unwrap());
    wait_until("a write succeeds", || attempt(&cluster.nodes[near], "PUT", "/v1/kv/a", b""));
}
