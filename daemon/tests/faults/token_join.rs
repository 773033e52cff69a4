//! Clusters whose nodes joined with a token: a slow node, a node that lost its data, and a node whose address changed.

use crate::faults::by_domain::bootstrap_token;
use crate::support::agents::{servers, with_agent};
use crate::support::cluster::Formation;
use crate::support::joined_cluster;
use crate::support::konsulctl;
use crate::support::members::wait_members;
use crate::support::net;
use crate::support::wait::ensure;
use crate::support::workload::longest_gap;
use crate::support::{Cluster, Node, Options, Outcome, Writers, check_writes, own_address, skip, wait_until};
use konsul_api::cluster::{ClusterStatus, Member};
use rustix::process::geteuid;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::unix::fs::chown;
use std::process::Command;
use std::time::Instant;

fn member(status: &ClusterStatus, name: &str) -> Result<Member, String> {
    let found = status.members.iter().find(|member| member.name == name).cloned();
    found.ok_or_else(|| format!("{name} is no member"))
}

fn join(node: &Node, by: &Node) {
    node.start();
    node.wait_joinable();
    let token = konsulctl::run_ok(by, "cluster generate-token");
    konsulctl::run_ok(node, &format!("cluster join {token}"));
}

#[test]
fn a_slow_joiner_holds_up_neither_the_cluster_nor_another_joiner() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    // A new node gets a vote after the same leader has found it stable for a while, so a busy machine must not cause a change of leader.
    let cluster = joined_cluster(Options { nodes: 3, spare: 2, net: true, ..Options::default() });
    let leader = &cluster.nodes[cluster.leader()];
    // The new node has to fetch this data, which takes minutes at its limited rate.
    let value = vec![b'x'; 256 << 10];
    for n in 0..48 {
        assert!(leader.client().put(&format!("big/{n}"), "", &value).unwrap().is_true());
    }
    let [slow, quick] = [&cluster.spare[0], &cluster.spare[1]];
    let storm = Writers::start(&cluster.addresses(), 4, "w");
    storm.wait_progress(50);
    let from = Instant::now();
    cluster.net().slow_down(4, Some(800));
    join(slow, leader);
    wait_until("the slow one is on its way", || {
        let member = member(&leader.status()?, &slow.name)?;
        ensure(!member.voter && member.lag.is_some_and(|lag| lag > 0), format!("{member:?}"))
    });
    join(quick, leader);
    wait_until("the quick one votes", || {
        let member = member(&leader.status()?, &quick.name)?;
        ensure(member.voter, format!("{member:?}"))
    });
    storm.wait_progress(200);
    let is_slow = member(&leader.status().unwrap(), &slow.name).unwrap();
    assert!(!is_slow.voter && is_slow.lag.is_some_and(|lag| lag > 0), "it was not slow at all: {is_slow:?}");
    let to = Instant::now();
    cluster.net().slow_down(4, None);
    let all: Vec<&Node> = cluster.nodes.iter().chain(&cluster.spare).collect();
    cluster.wait_healthy_of(&all);
    let written = storm.finish();
    let gap = longest_gap(&written, from, to);
    let failed = written.iter().filter(|w| w.outcome != Outcome::Acknowledged).count();
    println!("{} writes; at most {} ms between two acknowledgements", written.len(), gap.as_millis());
    assert_eq!(failed, 0, "writes failed while a node joined");
    check_writes(&all, "w", &written);
}

/// Starts a node without any configuration, and prepares another one that waits for a token.
fn single_node_and_spare() -> Cluster {
    let cluster = Cluster::prepare(Options {
        nodes: 1,
        spare: 1,
        formation: Formation::Custom(String::new()),
        ..Options::default()
    });
    cluster.spare[0].replace_in_config("[cluster]\n", "[cluster]\nform = \"init\"\n");
    cluster.nodes[0].start();
    cluster.wait_healthy();
    cluster
}

#[test]
fn a_host_does_not_become_a_voter_while_it_reaches_no_server_at_its_advertised_address() {
    let cluster = single_node_and_spare();
    let [first, joiner] = [&cluster.nodes[0], &cluster.spare[0]];
    // On the joining host, this address leads to another listener.
    let dead_end = TcpListener::bind(own_address()).unwrap();
    let advertise = format!("[peer]\nadvertise = \"{}\"\n", dead_end.local_addr().unwrap());
    first.terminate();
    first.replace_in_config("[peer]\n", &advertise);
    first.start();
    cluster.wait_healthy_of(&[first]);
    joiner.start();
    joiner.wait_joinable();
    let token = konsulctl::run_ok(first, "cluster generate-token");
    let join = format!("cluster join {token} --via {}:8300", first.http.ip());
    let why = konsulctl::run_failing(joiner, &join);
    assert!(why.contains("set peer.advertise on that server"), "{why}");
    assert!(first.client().put("a", "", b"kept").unwrap().is_true());

    first.terminate();
    first.replace_in_config(&advertise, "[peer]\n");
    first.start();
    wait_until("the host joins with the same token", || {
        let joined = konsulctl::run(joiner, &join);
        ensure(joined.status.success(), format!("{joined:?}"))
    });
    cluster.wait_healthy_of(&[first, joiner]);
}

#[test]
fn the_status_reports_a_server_without_the_sealing_key() {
    let cluster = joined_cluster(Options { nodes: 1, ..Options::default() });
    let node = &cluster.nodes[0];
    konsulctl::run_ok(node, "cluster generate-token");
    node.terminate();
    std::fs::remove_file(node.data_dir.join("secrets/sealing.key")).unwrap();
    node.start();
    wait_until("the status names the server", || {
        let status = String::from_utf8(konsulctl::run(node, "status").stdout).unwrap();
        ensure(status.contains("n1 lacks the sealing key"), status)
    });
}

#[test]
fn a_standalone_node_accepts_joins_after_its_first_token() {
    let cluster = single_node_and_spare();
    let [alone, joiner] = [&cluster.nodes[0], &cluster.spare[0]];
    let advice = String::from_utf8(konsulctl::run(alone, "doctor").stdout).unwrap();
    assert!(advice.contains("konsulctl cluster generate-token"), "{advice}");
    // The node needs no port for other nodes until then, so it can start while another process uses that port.
    let other = TcpListener::bind((alone.http.ip(), 8300)).unwrap();
    let why = konsulctl::run_failing(alone, "cluster generate-token");
    assert!(why.contains("set peer.listen"), "{why}");
    drop(other);
    let reported = konsulctl::run(alone, "cluster generate-token");
    let note = String::from_utf8(reported.stderr).unwrap();
    assert!(note.contains("Only nodes on the same host") && note.contains("peer.advertise"), "{note}");
    join(joiner, alone);
    let both = [alone, joiner];
    cluster.wait_healthy_of(&both);
    assert!(alone.client().put("a", "", b"kept").unwrap().is_true());
    // With the same command line, it is now a member of the larger cluster.
    alone.terminate();
    alone.start();
    cluster.wait_healthy_of(&both);
    cluster.assert_digests_equal();
}

#[test]
fn a_node_that_formed_a_cluster_by_itself_joins_another_one_while_it_has_no_data() {
    let cluster = single_node_and_spare();
    let [alone, first] = [&cluster.nodes[0], &cluster.spare[0]];
    first.start();
    first.wait_joinable();
    konsulctl::form(first);
    let join = format!("cluster join {}", konsulctl::run_ok(first, "cluster generate-token --role learner"));
    assert!(alone.client().put("a", "", b"kept").unwrap().is_true());
    let why = konsulctl::run_failing(alone, &join);
    assert!(why.contains("already node 1"), "{why}");
    assert_eq!(alone.client().request("DELETE", "/v1/kv/a", b"").unwrap().status, 200);
    konsulctl::run_ok(alone, &join);
    wait_until("the first node knows it", || member(&first.status()?, &alone.name).map(drop));
    // Every member can admit others, also if it is the last one.
    let key = alone.data_dir.join("secrets/sealing.key");
    wait_until("the learner can sign certificates", || ensure(key.exists(), "no sealing key".to_owned()));
}

#[test]
fn a_joining_node_that_the_leader_cannot_reach_is_refused_with_the_reason() {
    let cluster = servers(1, 1);
    let [first, closed] = [&cluster.nodes[0], &cluster.spare[0]];
    let address = format!("{}:8399", closed.http.ip());
    closed.replace_in_config("[peer]\n", &format!("[peer]\nadvertise = \"{address}\"\n"));
    closed.start();
    closed.wait_joinable();
    let why =
        konsulctl::run_failing(closed, &format!("cluster join {}", konsulctl::run_ok(first, "cluster generate-token")));
    assert!(why.contains(&address) && why.contains("open this port"), "{why}");
    assert_eq!(first.status().unwrap().members.len(), 1);
}

#[test]
fn a_standalone_node_gets_a_ca_when_it_is_configured_to_accept_joins() {
    let cluster = single_node_and_spare();
    let [alone, joiner] = [&cluster.nodes[0], &cluster.spare[0]];
    assert!(alone.client().put("a", "", b"kept").unwrap().is_true());
    assert!(!alone.data_dir.join("tls").exists(), "as earlier releases leave it");
    alone.terminate();
    alone.replace_in_config("[cluster]\n", "[cluster]\nform = \"init\"\n");
    alone.start();
    wait_until("it has a certificate of its own CA", || {
        let certificate = alone.status()?.node.certificate;
        ensure(certificate.as_ref().is_some_and(|own| own.authority.is_some()), format!("{certificate:?}"))
    });
    join(joiner, alone);
    cluster.wait_healthy_of(&[alone, joiner]);
    assert_eq!(joiner.get("/v1/kv/a?raw").unwrap().body, b"kept");
}

#[test]
fn a_host_that_lost_its_data_returns_with_a_new_token_under_a_new_id() {
    let cluster = joined_cluster(Options { nodes: 3, ..Options::default() });
    let lost = &cluster.nodes[cluster.followers()[0]];
    let others: Vec<&Node> = cluster.nodes.iter().filter(|node| node.name != lost.name).collect();
    let storm = Writers::start(&others.iter().map(|node| node.http).collect::<Vec<_>>(), 2, "w");
    storm.wait_progress(20);
    let before = lost.status().unwrap().node.id;
    let token = konsulctl::run_ok(others[0], "cluster generate-token");
    // While the lost node still seems to be alive, no other node can take its name.
    let impostor = konsulctl::run_failing(lost, &format!("cluster join {token}"));
    assert!(impostor.contains("already"), "{impostor}");
    lost.kill9();
    lost.wipe();
    lost.start();
    lost.wait_joinable();
    wait_until("its name is free", || {
        let leader = &cluster.nodes[cluster.leader_among(&others)];
        let silent = member(&leader.status()?, &lost.name)?.last_contact_ms;
        ensure(silent.is_none_or(|ms| ms > 2_000), format!("{silent:?}"))
    });
    konsulctl::run_ok(lost, &format!("cluster join {token}"));
    let status = cluster.wait_healthy();
    let member = member(&status, &lost.name).unwrap();
    assert!(member.id > before && member.voter, "it was {before}: {member:?}");
    storm.wait_progress(20);
    check_writes(&cluster.nodes.iter().collect::<Vec<_>>(), "w", &storm.finish());
    let audit = konsulctl::run_ok(others[0], "audit --limit 1000");
    let reported = |what: &str| audit.lines().any(|line| line.contains(what) && line.contains(&lost.name));
    assert!(reported(" join "), "{audit}");
    cluster.assert_digests_equal();
}

#[test]
fn a_host_with_another_address_after_its_restart_announces_it() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let mut cluster = wildcard_cluster(3);
    let before = cluster.wait_healthy();
    let at = cluster.followers()[0];
    cluster.nodes[at].terminate();
    let to: IpAddr = net::address(100 + at);
    cluster.net().move_host(at + 1, to);
    cluster.nodes[at].http = SocketAddr::new(to, 8500);
    cluster.nodes[at].start();
    let name = cluster.nodes[at].name.clone();
    wait_until("the others know where it is", || {
        let leader = &cluster.nodes[cluster.leader()];
        let member = member(&leader.status()?, &name)?;
        ensure(member.rpc == format!("{to}:8300"), format!("{member:?}"))
    });
    let after = cluster.wait_healthy();
    let ids = |status: &ClusterStatus| status.members.iter().map(|m| (m.id, m.voter)).collect::<Vec<_>>();
    assert_eq!(ids(&after), ids(&before));
    // The others use its new address, so it can become the leader.
    let moved = format!("cluster transfer-leadership --to {name}");
    konsulctl::run_ok(&cluster.nodes[at], &moved);
    wait_members(&cluster.nodes.iter().collect::<Vec<_>>(), 3, 0);
}

#[test]
fn servers_started_before_their_addresses_are_assigned_publish_them_and_any_later_change() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let mut cluster = wildcard_cluster(3);
    for (node, host) in cluster.nodes.iter().zip(1..) {
        node.terminate();
        // The only address of the host is that of a second network, which does not lead to the others.
        for args in
            ["addr flush dev eth0", "link add lan type bridge", "addr add 172.17.0.1/16 dev lan", "link set lan up"]
        {
            cluster.net().ip(host, args);
        }
    }
    let starts = |node: &Node| node.log_text().matches("serving").count();
    let before: Vec<usize> = cluster.nodes.iter().map(starts).collect();
    cluster.nodes.iter().for_each(Node::start);
    for (node, before) in cluster.nodes.iter().zip(before) {
        wait_until("it runs without its address", || ensure(starts(node) > before, node.log_text()));
    }
    (1..=3).for_each(|host| cluster.net().move_host(host, net::address(host)));
    wait_published(&cluster);

    let at = cluster.followers()[0];
    let to = net::address(100);
    cluster.net().move_host(at + 1, to);
    cluster.nodes[at].http = SocketAddr::new(to, 8500);
    wait_published(&cluster);
}

/// Waits until the cluster is healthy, and has the address of each host for its node.
fn wait_published(cluster: &Cluster) {
    wait_until("the members have the addresses of their hosts", || {
        let status = cluster.nodes[0].status()?;
        cluster.nodes.iter().try_for_each(|node| {
            let member = member(&status, &node.name)?;
            ensure(member.rpc == format!("{}:8300", node.http.ip()), format!("{member:?}"))
        })
    });
    cluster.wait_healthy();
}

#[test]
fn a_new_member_address_is_refused_if_the_member_does_not_respond_there() {
    let cluster = joined_cluster(Options { nodes: 3, ..Options::default() });
    let node = &cluster.nodes[cluster.followers()[0]];
    node.terminate();
    node.replace_in_config("[peer]\n", &format!("[peer]\nadvertise = \"{}\"\n", own_address()));
    node.start();
    node.wait_log(&["a member does not accept the address of this node"]);
    wait_published(&cluster);
}

#[test]
fn a_member_that_is_renamed_while_it_is_stopped_keeps_its_id_and_can_lead() {
    let cluster = with_agent(Options { nodes: 3, ..Options::default() });
    let at = cluster.followers()[0];
    let (node, taken) = (&cluster.nodes[at], &cluster.nodes[(at + 1) % 3].name);
    let before = node.status().unwrap().node.id;
    let key = node.data_dir.join("secrets/sealing.key");
    wait_until("it can sign", || ensure(key.exists(), "no sealing key".to_owned()));
    node.terminate();
    let konsuld = |args: &[&str]| {
        Command::new(env!("CARGO_BIN_EXE_konsuld")).arg("--config").arg(&node.config).args(args).output().unwrap()
    };
    let rename = |name: &str| konsuld(&["data", "rename", name]);
    node.replace_in_config(&format!("name = \"{}\"", node.name), "name = \"web\"");
    if geteuid().is_root() {
        // The files of a service belong to another user.
        chown(node.data_dir.join("raft/data.mdb"), Some(65534), None).unwrap();
    }
    for args in [&["--check-config"][..], &[]] {
        let failed = konsuld(args);
        assert!(String::from_utf8_lossy(&failed.stderr).contains("konsuld data rename web"), "{failed:?}");
    }
    for taken in [taken, &cluster.spare[0].name] {
        let refused = rename(taken);
        assert_eq!(refused.status.code(), Some(3), "{refused:?}");
    }
    let renamed = rename("web");
    assert!(renamed.status.success(), "{renamed:?}");
    assert!(String::from_utf8_lossy(&renamed.stderr).contains("register their services again"), "{renamed:?}");
    node.start();
    wait_until("the others know its new name", || {
        let leader = &cluster.nodes[cluster.leader()];
        let member = member(&leader.status()?, "web")?;
        ensure(member.id == before && member.voter, format!("{member:?}"))
    });
    let leader = &cluster.nodes[cluster.leader()];
    konsulctl::run_ok(leader, "cluster transfer-leadership --to web");
}

#[test]
fn members_reconnect_through_discovery_after_all_their_addresses_changed() {
    let mut cluster = joined_cluster(Options { nodes: 3, ..Options::default() });
    assert!(cluster.nodes[0].client().put("a", "", b"kept").unwrap().is_true());
    cluster.nodes.iter().for_each(Node::terminate);
    (0..3).for_each(|at| cluster.move_node(at, &[]));
    let seeds: Vec<String> = cluster.nodes.iter().map(|node| format!("\"{}:8300\"", node.http.ip())).collect();
    for node in &cluster.nodes {
        node.replace_in_config("[cluster]\n", &format!("[discovery]\nseeds = [{}]\n[cluster]\n", seeds.join(", ")));
        node.start();
    }
    cluster.wait_moved();
    let reply = cluster.nodes[0].get("/v1/kv/a?raw&consistent").unwrap();
    assert_eq!((reply.status, reply.body.as_slice()), (200, &b"kept"[..]));
}

/// Starts nodes with the default settings: they listen on every address, and determine at which one other nodes reach them.
fn wildcard_cluster(nodes: usize) -> Cluster {
    let own = Formation::Custom("form = \"init\"".to_owned());
    let cluster = Cluster::prepare(Options { nodes, net: true, formation: own, ..Options::default() });
    for node in &cluster.nodes {
        let ip = node.http.ip();
        node.replace_in_config(&format!("[peer]\nlisten = \"{ip}:8300\"\n"), "");
        node.replace_in_config(&format!("listen = [\"{ip}:8500\"]"), "listen = [\"0.0.0.0:8500\"]");
        node.start();
        node.wait_joinable();
    }
    konsulctl::form_and_join(&cluster.nodes);
    cluster.wait_healthy();
    cluster
}

#[test]
fn the_founder_of_a_cluster_advertises_the_network_of_its_contact_points() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let formation = Formation::Custom("form = \"init\"".to_owned());
    let cluster = Cluster::prepare(Options { nodes: 2, net: true, formation, ..Options::default() });
    let seeds = format!("[discovery]\nseeds = [\"{}:8300\", \"{}:8300\"]\n[cluster]", net::address(1), net::address(2));
    let token = bootstrap_token(2);
    for (node, number) in cluster.nodes.iter().zip(1..) {
        // The default route leads to a network on which the hosts cannot reach each other.
        for args in ["link add public type veth peer name uplink", "link set public up", "link set uplink up"] {
            cluster.net().ip(number, args);
        }
        cluster.net().ip(number, &format!("addr add 198.51.100.{number}/24 dev public"));
        cluster.net().ip(number, "route replace default via 198.51.100.254");
        node.replace_in_config(&format!("listen = \"{}:8300\"", net::address(number)), "listen = \"0.0.0.0:8300\"");
        node.replace_in_config("[cluster]", &seeds);
        node.give_credential("join-token", &token);
        node.start();
    }
    wait_published(&cluster);
}
