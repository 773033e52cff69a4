//! New nodes whose configuration contains only a token and the name of a domain.

use crate::support::cluster::Formation;
use crate::support::ctl::konsulctl as program;
use crate::support::dnsmasq::{self, Dnsmasq};
use crate::support::konsulctl;
use crate::support::net::{self, Net};
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, own_address, send_without_sudo, skip, wait_until};
use std::net::SocketAddr;
use std::process::Command;

const SERVICE: &str = "_konsul._tcp.example.test";

fn prepare_cluster(options: Options) -> Cluster {
    let server = SocketAddr::new(Net::test_address(), dnsmasq::PORT);
    let lines = format!(
        "join_token_file = \"/nowhere\"\n[discovery]\ndns_domain = \"example.test\"\ndns_server = \"{server}\""
    );
    let cluster = Cluster::prepare(Options { net: true, formation: Formation::Custom(lines), ..options });
    for node in cluster.nodes.iter().chain(&cluster.spare) {
        // As in the packages, the token comes from the default credential.
        node.replace_in_config("join_token_file = \"/nowhere\"\n", "");
    }
    cluster
}

/// Returns an SRV record and the address that it needs for each of these nodes.
fn records(nodes: std::ops::RangeInclusive<usize>) -> Vec<String> {
    let both = nodes.flat_map(|n| {
        let srv = format!("srv-host={SERVICE},n{n}.example.test,8300,10,10");
        [srv, format!("host-record=n{n}.example.test,{}", net::address(n))]
    });
    both.collect()
}

fn serve_records(server: &mut Dnsmasq, records: &[String]) {
    server.restart(1, &records.iter().map(String::as_str).collect::<Vec<_>>());
}

pub(crate) fn bootstrap_token(nodes: usize) -> String {
    let mut make = Command::new(program());
    let made = make.args(["cluster", "generate-token", "--bootstrap", "--nodes", &nodes.to_string()]).output().unwrap();
    assert!(made.status.success(), "{made:?}");
    String::from_utf8(made.stdout).unwrap()
}

#[test]
fn a_node_that_is_known_by_host_name_can_form_a_cluster() {
    let cluster =
        Cluster::prepare(Options { nodes: 1, formation: Formation::Custom(String::new()), ..Options::default() });
    let node = &cluster.nodes[0];
    node.replace_in_config("[peer]\n", "[peer]\nadvertise = \"localhost:8300\"\n");
    node.give_credential("join-token", &bootstrap_token(1));
    node.start();
    let status = cluster.wait_healthy();
    assert_eq!(status.members[0].rpc, "localhost:8300");
}

/// Returns another address of a node's port for other nodes, as NAT provides it. It works until `runtime` is dropped.
fn translated_address(node: &Node, runtime: &tokio::runtime::Runtime) -> SocketAddr {
    let listener = runtime.block_on(tokio::net::TcpListener::bind(own_address())).unwrap();
    let (address, target) = (listener.local_addr().unwrap(), (node.http.ip(), 8300));
    runtime.spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            if let Ok(mut server) = tokio::net::TcpStream::connect(target).await {
                tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
            }
        }
    });
    address
}

#[test]
fn nodes_behind_nat_do_not_count_themselves_twice() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let cluster =
        Cluster::prepare(Options { nodes: 2, formation: Formation::Custom(String::new()), ..Options::default() });
    let seeds: Vec<String> = cluster.nodes.iter().map(|node| translated_address(node, &runtime).to_string()).collect();
    let token = bootstrap_token(2);
    for node in &cluster.nodes {
        node.replace_in_config("[cluster]", &format!("[discovery]\nseeds = {seeds:?}\n[cluster]"));
        node.give_credential("join-token", &token);
    }
    cluster.nodes[0].start();
    cluster.nodes[0].wait_log(&["2 nodes with the token reach each other, and has 1 so far"]);
    cluster.nodes[1].start();
    assert_eq!(cluster.wait_healthy().members.len(), 2);
}

/// Starts a node that forms a cluster with this token.
fn formed_with(token: &str) -> Cluster {
    let cluster =
        Cluster::prepare(Options { nodes: 1, formation: Formation::Custom(String::new()), ..Options::default() });
    cluster.nodes[0].give_credential("join-token", token);
    cluster.nodes[0].start();
    cluster.wait_healthy();
    cluster
}

#[test]
fn no_bootstrap_token_lets_every_client_administer_even_one_of_an_earlier_release() {
    let earlier = "konsul-bootstrap-v1.abcdefg2.1.gaytemzugu3doobzmfrggzdfmztwq2lk.fh5r";
    for token in [bootstrap_token(1).as_str(), earlier] {
        let cluster = formed_with(token);
        assert_eq!(send_without_sudo(&cluster.nodes[0], "POST /v1/cluster/join-token", "{}").status, 403);
        konsulctl::run_ok(&cluster.nodes[0], "cluster generate-token");
    }
}

#[test]
fn a_restart_does_not_revive_a_bootstrap_token() {
    let cluster = formed_with(&bootstrap_token(1));
    let node = &cluster.nodes[0];
    node.terminate();
    // The cluster does not know this token, like one that it has deleted after its expiry.
    node.give_credential("join-token", &bootstrap_token(3));
    node.start();
    cluster.wait_healthy();
    assert_eq!(konsulctl::run_ok(node, "cluster tokens --json"), "[]");
}

#[test]
fn two_of_three_nodes_say_whom_they_wait_for_and_form_with_one_that_has_no_record() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = prepare_cluster(Options { nodes: 3, ..Options::default() });
    let mut server = Dnsmasq::at(Net::test_address());
    let unresolved = vec![format!("srv-host={SERVICE},n4.example.test,8300,10,10")];
    serve_records(&mut server, &[records(1..=2), unresolved].concat());
    let token = bootstrap_token(3);
    cluster.nodes.iter().for_each(|node| node.give_credential("join-token", &token));
    cluster.nodes[..2].iter().for_each(Node::start);
    for node in &cluster.nodes[..2] {
        node.wait_log(&["3 nodes with the token", "has 2 so far (n1, n2)", "n4.example.test., which has no address"]);
    }
    cluster.nodes[2].start();
    assert_eq!(cluster.wait_healthy().members.len(), 3);
}

#[test]
fn three_fresh_nodes_with_a_domain_and_a_token_form_one_cluster_by_themselves_once_dns_answers() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = prepare_cluster(Options { nodes: 3, spare: 1, ..Options::default() });
    let token = bootstrap_token(3);
    for node in &cluster.nodes {
        node.give_credential("join-token", &token);
        node.start();
    }
    // No server answers for the domain.
    for node in &cluster.nodes {
        wait_until(&format!("{} says what it lacks", node.name), || {
            let (code, reasons) = node.ready()?;
            ensure(code == 503 && reasons.iter().any(|r| r.contains("no contact point")), format!("{code} {reasons:?}"))
        });
        node.wait_log(&["discovery failed"]);
    }
    let mut server = Dnsmasq::at(Net::test_address());
    let wrong = [
        format!("srv-host={SERVICE},nowhere.example.test,8300,1,10"),
        format!("srv-host={SERVICE},n1.example.test,0,2,10"),
        format!("srv-host={SERVICE},nobody.example.test,8300,3,10"),
        format!("host-record=nobody.example.test,{}", net::address(99)),
    ];
    serve_records(&mut server, &[records(1..=3), wrong.to_vec()].concat());
    let status = cluster.wait_healthy();
    for node in &cluster.nodes {
        assert_eq!(node.status().unwrap().cluster_id, status.cluster_id, "{}", node.name);
        node.wait_log(&["skipped an invalid record"]);
        let once = node.log_text().lines().filter(|line| line.contains("\"discovery failed\"")).count();
        assert!(once <= 1, "{} says {once} times that DNS fails", node.name);
    }
    let formed = cluster.nodes.iter().filter(|node| node.log_text().contains("forming a new cluster"));
    assert_eq!(formed.count(), 1);
    // The other nodes have used up the bootstrap token.
    let listed = konsulctl::run_ok(&cluster.nodes[1], "cluster tokens");
    assert!(listed.contains("used up") && listed.contains("2 of 2"), "{listed}");

    // A fourth node starts later in the same way. The bootstrap token is no longer valid for it, and the node reports that.
    let fourth = &cluster.spare[0];
    fourth.give_credential("join-token", &token);
    serve_records(&mut server, &records(1..=3));
    fourth.start();
    wait_until("n4 says why it is not admitted", || {
        let (_, reasons) = fourth.ready()?;
        ensure(reasons.iter().any(|reason| reason.contains("it needs a join token")), format!("{reasons:?}"))
    });
    fourth.kill9();
    fourth.give_credential("join-token", &konsulctl::run_ok(&cluster.nodes[2], "cluster generate-token"));
    fourth.start();
    let all: Vec<&Node> = cluster.nodes.iter().chain(&cluster.spare).collect();
    let status = cluster.wait_healthy_of(&all);
    assert_eq!(status.members.len(), 4);

    // Restarts need neither the token nor DNS, and connections remain encrypted without them.
    server.stop();
    for node in &all {
        std::fs::remove_dir_all(&node.credentials).unwrap();
        node.terminate();
        node.start();
        let status = cluster.wait_healthy_of(&all);
        assert_eq!(status.members.len(), 4);
    }
}
