//! Nodes with one bootstrap token form exactly one cluster, whatever fails meanwhile.

use crate::faults::by_domain::bootstrap_token;
use crate::support::cluster::{Disk, Formation};
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, Timing, konsulctl, mount, net, send_without_sudo, skip, wait_until};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

/// Prepares nodes that find all others, including the spare ones, and have a token for `options.nodes`.
pub(crate) fn prepare(options: Options) -> Cluster {
    let cluster = Cluster::prepare(Options { formation: Formation::Custom("form = \"init\"".to_owned()), ..options });
    let token = bootstrap_token(cluster.nodes.len());
    let all = || cluster.nodes.iter().chain(&cluster.spare);
    let seeds: Vec<String> = all().map(|node| format!("{}:8300", node.http.ip())).collect();
    for node in all() {
        node.replace_in_config("[cluster]", &format!("[discovery]\nseeds = {seeds:?}\n[cluster]"));
        node.give_credential("join-token", &token);
    }
    cluster
}

fn wait_reason(node: &Node, text: &str) {
    wait_until(&format!("{} says {text:?}", node.name), || {
        let (code, reasons) = node.ready()?;
        ensure(code == 503 && reasons.iter().any(|reason| reason.contains(text)), format!("{code} {reasons:?}"))
    });
}

/// Returns the ids of all clusters that these nodes have begun to form.
fn formed_cluster_ids(nodes: &[Node]) -> BTreeSet<String> {
    let logs: String = nodes.iter().map(Node::log_text).collect();
    let lines = logs.lines().filter(|line| line.contains("forming a new cluster"));
    lines.filter_map(|line| Some(line.split("\"cluster\":\"").nth(1)?[..36].to_owned())).collect()
}

#[test]
fn no_cluster_forms_while_a_node_is_behind_a_firewall() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = prepare(Options { nodes: 3, net: true, ..Options::default() });
    let [walled, second, third] = cluster.nodes.as_slice() else { panic!("three nodes") };
    cluster.net().add_host_rule(1, "filter hook input", "tcp dport 8300 drop");
    walled.start();
    second.start();
    wait_reason(walled, "n2 does not reach this node at");
    third.start();
    for node in [second, third] {
        wait_reason(node, &format!("has 2 so far (n2, n3); no answer from {}:8300", walled.http.ip()));
    }
    assert!(formed_cluster_ids(&cluster.nodes).is_empty());
}

#[test]
fn a_spare_host_forms_no_second_cluster_while_two_others_restart() {
    let cluster = prepare(Options { nodes: 3, spare: 1, ..Options::default() });
    let (early, late) = ([&cluster.nodes[0], &cluster.nodes[1]], [&cluster.nodes[2], &cluster.spare[0]]);
    for pair in [early, late] {
        pair.into_iter().for_each(Node::start);
        pair.into_iter().for_each(|node| wait_reason(node, "has 2 so far"));
        pair.into_iter().for_each(Node::kill9);
    }
    assert!(formed_cluster_ids(&cluster.nodes).is_empty() && formed_cluster_ids(&cluster.spare).is_empty());
    cluster.nodes.iter().for_each(Node::start);
    cluster.wait_healthy();
}

#[test]
fn nodes_form_a_cluster_although_the_record_of_one_is_stale() {
    let cluster = prepare(Options { nodes: 2, ..Options::default() });
    let [first, second] = cluster.nodes.as_slice() else { panic!("two nodes") };
    second.replace_in_config(
        &format!("[\"{}:8300\"", first.http.ip()),
        &format!("[\"{}:8300\"", cluster.other_address(1)),
    );
    cluster.nodes.iter().for_each(Node::start);
    cluster.wait_healthy();
}

#[test]
fn a_founder_serves_no_client_before_a_majority_has_joined() {
    let cluster = prepare(Options { nodes: 2, raft: "hold = \"1s\"", ..Options::default() });
    let [founder, other] = cluster.nodes.as_slice() else { panic!("two nodes") };
    // The other node votes, but is not admitted.
    other.replace_in_config("form = \"init\"", "form = \"never\"");
    other.replace_in_config("[http]\n", "[http]\ndatacenter = \"elsewhere\"\n");
    cluster.nodes.iter().for_each(Node::start);
    for _ in 0..2 {
        wait_reason(founder, "serves clients when 2 nodes have joined, and has 1");
        assert_eq!(founder.get("/v1/kv/a?stale").unwrap().status, 503);
        founder.kill9();
        // The founder keeps the token until its cluster is complete.
        drop(std::fs::remove_file(founder.credentials.join("join-token")));
        founder.start();
    }
    other.terminate();
    other.replace_in_config("datacenter = \"elsewhere\"\n", "");
    other.start();
    cluster.wait_healthy();
    let kept = std::fs::read_to_string(founder.data_dir.join("bootstrap-tokens.json")).unwrap();
    assert!(kept.contains("\"used\"") && !kept.contains("konsul-bootstrap"), "{kept}");
}

#[test]
fn replacements_with_a_used_token_form_no_cluster_even_after_the_first_one_is_gone() {
    let cluster = prepare(Options { nodes: 1, spare: 2, ..Options::default() });
    let first = &cluster.nodes[0];
    first.start();
    cluster.wait_healthy();
    first.terminate();
    // The cluster itself remembers the token, and not only its founder.
    first.remove_credential("join-token");
    std::fs::remove_file(first.data_dir.join("bootstrap-tokens.json")).unwrap();
    first.start();
    cluster.wait_healthy();
    let [early, late] = cluster.spare.as_slice() else { panic!("two spare nodes") };
    early.start();
    wait_reason(early, "it needs a join token");
    first.kill9();
    early.kill9();
    early.start();
    wait_reason(early, "has already formed a cluster");
    late.start();
    wait_reason(late, "has already formed a cluster");
    assert!(formed_cluster_ids(&cluster.spare).is_empty());
}

#[test]
fn each_power_cut_while_a_cluster_forms_leaves_exactly_one() {
    if let Some(why) = mount::skip_reason() {
        return skip(&why);
    }
    let cuts = std::env::var("KONSUL_TEST_POWER_CUTS").map_or(6, |count| count.parse().unwrap());
    let cluster =
        prepare(Options { nodes: 3, timing: Timing::Lan, disk: Disk::PerNode(mount::ext4), ..Options::default() });
    let began = Instant::now();
    cluster.nodes.iter().for_each(Node::start);
    cluster.wait_healthy();
    let forming_time = began.elapsed();
    for seed in 0..cuts {
        let mut random = StdRng::seed_from_u64(seed);
        for node in &cluster.nodes {
            node.kill9();
            node.wipe();
            std::fs::write(cluster.dir.join(format!("{}.log", node.name)), "").unwrap();
            rustix::fs::syncfs(std::fs::File::open(node.data_dir.parent().unwrap()).unwrap()).unwrap();
        }
        cluster.nodes.iter().for_each(Node::start);
        thread::sleep(forming_time.mul_f64(random.random_range(0.1..1.0)).min(Duration::from_secs(5)));
        // Every second cut hits all nodes.
        let chosen = if seed % 2 == 0 { 0b111 } else { random.random_range(1..0b111) };
        let hit: Vec<&Node> = (0..3).filter(|at| chosen >> at & 1 == 1).map(|at| &cluster.nodes[at]).collect();
        hit.iter().for_each(|node| mount::cut_power(node.data_dir.parent().unwrap()));
        let formed_before = formed_cluster_ids(&cluster.nodes).len();
        for node in hit {
            node.kill9();
            mount::mount_again(node.data_dir.parent().unwrap());
            node.start();
        }
        cluster.wait_healthy();
        assert_eq!(formed_cluster_ids(&cluster.nodes).len(), 1, "seed {seed}");
        let refused = send_without_sudo(&cluster.nodes[0], "POST /v1/cluster/join-token", "{}");
        assert_eq!(refused.status, 403, "seed {seed}: every client may administer the cluster");
        println!(
            "seed {seed}: nodes {chosen:03b} were hit {} the election",
            if formed_before == 0 { "during" } else { "after" }
        );
    }
}

#[test]
#[ignore = "needs the previous version: scripts/test upgrade"]
fn nodes_of_the_previous_version_and_of_this_one_form_one_cluster_with_its_token() {
    let previous = crate::faults::upgraded::previous_binary();
    for (node_count, old) in [(3, &[0][..]), (3, &[2]), (3, &[0, 1]), (3, &[1, 2]), (5, &[0, 3]), (5, &[0, 1, 4])] {
        let cluster = prepare(Options { nodes: node_count, ..Options::default() });
        for at in old {
            cluster.nodes[*at].install(&previous);
            cluster.nodes[*at].start();
            wait_until("the node runs", || cluster.nodes[*at].ready());
        }
        cluster.nodes.iter().filter(|node| !node.is_running()).for_each(Node::start);
        cluster.wait_healthy();
        assert_eq!(formed_cluster_ids(&cluster.nodes).len(), 1, "{old:?} of {node_count}");
        let listed = konsulctl::run_ok(&cluster.nodes[0], "cluster tokens");
        assert!(listed.contains("used up"), "{listed}");
    }
}
