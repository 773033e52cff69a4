//! Messages of konsulctl on one host while other nodes are dead. By default, the nodes serve only clients on their own hosts, so all of
//! them announce the same address. And the responses of a node that starts alone.

use crate::support::wait::{ensure, retry_on_eintr};
use crate::support::{Cluster, Node, Options, konsulctl, wait_until};
use konsul_api::cluster::{ClusterStatus, Member, MemberState};
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

/// Many resolvers wait this long for a reply.
const RESOLVER_TIMEOUT: Duration = Duration::from_secs(2);
/// A DNS query for the SOA record of `consul`, which a node answers only from its state.
const QUERY: &[u8] = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x06consul\x00\x00\x06\x00\x01";

/// Commands that need a leader.
const LEADER_COMMANDS: [&str; 25] = [
    "kv get a",
    "kv list",
    "kv put a 1",
    "kv cas a 1 --index 0",
    "kv delete a",
    "kv watch a --once",
    "kv export",
    "cluster leader",
    "cluster compare",
    "cluster can-restart",
    "cluster generate-token",
    "cluster tokens",
    "cluster promote n2",
    "cluster remove n2",
    "cluster transfer-leadership",
    "status leader",
    "status peers",
    "health",
    "audit",
    "autopilot get",
    "autopilot health",
    "autopilot state",
    "operator raft list-peers",
    "snapshot save archive.kbs",
    "bench put --clients 1 --requests 1 --warmup 0s",
];
/// Commands that show the state of this node.
const LOCAL_COMMANDS: [&str; 6] =
    ["cluster status", "cluster peers", "cluster digest", "upgrade status", "kv get a --stale", "kv list --stale"];

fn state(status: &ClusterStatus, name: &str) -> Option<MemberState> {
    let found: Option<&Member> = status.members.iter().find(|member| member.name == name);
    found.and_then(|member| member.state)
}

/// Runs a command, and returns its exit code and its complete output.
fn run_line(node: &Node, line: &str) -> (Option<i32>, String) {
    let output = konsulctl::run(node, line);
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    (output.status.code(), format!("{out}{err}"))
}

#[test]
fn konsulctl_on_the_surviving_host_reports_how_many_nodes_respond() {
    let cluster = Cluster::prepare(Options { nodes: 3, raft: "hold = \"300ms\"", ..Options::default() });
    for node in &cluster.nodes {
        node.replace_in_config("[http]\n", "[http]\nadvertise = \"http://127.0.0.1:8500\"\n");
    }
    cluster.init_and_join();
    konsulctl::run_ok(&cluster.nodes[0], "kv put a 1");

    // One node is dead. A follower reports that too, and that no other node may fail.
    let followers = cluster.followers();
    let (dead, survivor) = (&cluster.nodes[followers[0]], &cluster.nodes[followers[1]]);
    dead.kill9();
    let status = wait_until("a follower sees the dead node", || {
        let status = survivor.status()?;
        ensure(state(&status, &dead.name) == Some(MemberState::Down), format!("{:?}", status.members))?;
        Ok(status)
    });
    assert_eq!((status.healthy, status.failure_tolerance), (Some(false), 0));
    assert!(konsulctl::run_ok(survivor, "cluster status").contains("down"));
    let (_, reported) = run_line(survivor, "doctor");
    assert!(reported.contains("the next failure stops the cluster"), "{reported}");

    // Two of three nodes are dead.
    cluster.running().find(|node| node.name != survivor.name).expect("two run").kill9();
    wait_until("the survivor knows no leader", || {
        let status = survivor.status()?;
        ensure(!status.has_quorum && status.failure_tolerance == 0, format!("{status:?}"))
    });
    assert_eq!(survivor.get("/v1/status/peers").unwrap().json::<Vec<String>>().len(), 3, "as in Consul");
    let mut wrong = Vec::new();
    for (lines, expected) in [(&LEADER_COMMANDS[..], 10), (&LOCAL_COMMANDS[..], 0), (&["doctor"][..], 10)] {
        for line in lines {
            let (code, reported) = run_line(survivor, line);
            if code != Some(expected) || !reported.contains("1 of 3 nodes reachable") {
                wrong.push(format!("konsulctl {line}: code {code:?}, not {expected}\n{reported}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_member_that_restarts_alone_answers_dns_before_resolvers_give_up() {
    let cluster = Cluster::prepare(Options { nodes: 3, ..Options::default() });
    let node = &cluster.nodes[0];
    let server = SocketAddr::new(node.http.ip(), 8600);
    node.replace_in_config("[http]\n", &format!("[dns]\nlisten = [\"{server}\"]\n[http]\n"));
    cluster.init_and_join();
    cluster.nodes.iter().for_each(Node::kill9);
    node.start();
    wait_until("the node answers from its state", || {
        let reply = node.get("/v1/kv/a?stale").map_err(|error| error.to_string())?;
        ensure(reply.status == 404, reply.to_string())
    });
    let socket = UdpSocket::bind((node.http.ip(), 0)).unwrap();
    socket.set_read_timeout(Some(RESOLVER_TIMEOUT)).unwrap();
    socket.send_to(QUERY, server).unwrap();
    let mut reply = [0; 512];
    let length = retry_on_eintr(|| socket.recv(&mut reply)).expect("a reply before resolvers give up");
    // The last four bits of the flags are the response code.
    assert!(length > QUERY.len() && reply[..2] == QUERY[..2] && reply[3] & 0xf == 0, "{:?}", &reply[..length]);
}
