//! Full and frozen disks, and power cuts.

use crate::support::cluster::Disk;
use crate::support::wait::ensure;
use crate::support::workload::read_all;
use crate::support::{
    Cluster, Node, Options, Writers, agents, check_writes, konsulctl, mount, send_as, skip, wait_until,
};
use konsul_api::cluster::ClusterStatus;
use serde_json::Value;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::Path;

const MIB: u64 = 1 << 20;

/// Fills the node's disk until this many bytes are left.
fn fill(node: &Node, left: u64) {
    fill_with(&node.filler(), left);
}

/// Extends this file until so many bytes are left on its disk.
pub(crate) fn fill_with(filler: &Path, left: u64) {
    let mut file = OpenOptions::new().create(true).append(true).open(filler).unwrap();
    let zeros = vec![0; 64 << 10];
    loop {
        let stat = rustix::fs::statvfs(filler).unwrap();
        // The last write may fail because the disk is full, which is the purpose of this loop.
        if stat.f_bavail * stat.f_frsize <= left || file.write_all(&zeros).is_err() {
            return;
        }
    }
}

impl Node {
    fn filler(&self) -> std::path::PathBuf {
        self.data_dir.parent().unwrap().join("filler")
    }
}

fn wait_disk_full(node: &Node) {
    wait_until(&format!("{} says that its disk is full", node.name), || {
        let (code, reasons) = node.ready()?;
        ensure(
            code == 503 && reasons.iter().any(|reason| reason.contains("disk full")),
            format!("{code} {reasons:?}"),
        )?;
        let read_only = node.metric("konsul_store_read_only", "")?;
        ensure(read_only == 1.0, format!("konsul_store_read_only {read_only}"))
    });
}

fn wait_headline(node: &Node, beginning: &str) {
    wait_until(&format!("the headline begins with {beginning:?}"), || {
        let reply = node.get("/v1/cluster/problems?stale").map_err(|error| error.to_string())?;
        ensure(reply.text().contains(&format!(r#""headline":"{beginning}"#)), reply.to_string())
    });
}

fn transfer_to(requested: &Node, target: &Node) -> String {
    let to = format!(r#"{{"to":"{}"}}"#, target.name);
    let reply = requested.client().request("PUT", "/v1/cluster/transfer-leadership", to.as_bytes()).unwrap();
    format!("{} {}", reply.status, reply.text())
}

fn wait_written(cluster: &Cluster, key: &str) {
    for node in &cluster.nodes {
        wait_until(&format!("{} takes a write", node.name), || {
            let reply = node.client().put(key, "", node.name.as_bytes()).map_err(|e| e.to_string())?;
            ensure(reply.is_true(), reply.to_string())
        });
    }
}

#[test]
fn a_node_with_a_full_disk_turns_read_only_and_recovers() {
    if let Some(why) = mount::skip_reason() {
        skip(&why);
        return;
    }
    let storage = Some("free_reserve = \"16MiB\"\nballast = \"4MiB\"");
    let cluster =
        Cluster::with(Options { nodes: 3, storage, disk: Disk::PerNode(mount::small_tmpfs), ..Options::default() });
    wait_written(&cluster, "a");

    // A full disk of one follower does not affect the cluster, and clients can even write through that node.
    let follower = &cluster.nodes[cluster.followers()[0]];
    fill(follower, 8 * MIB);
    wait_disk_full(follower);
    wait_written(&cluster, "b");
    // The follower cannot become the leader, because that would stop all writes.
    let leader = &cluster.nodes[cluster.leader()];
    let refused = transfer_to(leader, follower);
    assert!(refused.starts_with("409") && refused.contains("is full, so it would refuse writes"), "{refused}");
    wait_headline(leader, &format!("The disk of {} is full", follower.name));
    // The leader's disk becomes full as well. The third node has free space and takes over.
    fill(leader, 8 * MIB);
    leader.wait_log(&["leadership was transferred to a member with free space"]);
    wait_written(&cluster, "b");
    let third = &cluster.nodes[cluster.leader()];
    assert!(third.name != leader.name && third.name != follower.name, "{} leads", third.name);

    // All disks are full, in the second round completely: writes fail, but reads work and no node stops.
    for left in [8 * MIB, 0] {
        for node in &cluster.nodes {
            fill(node, left);
        }
        cluster.nodes.iter().for_each(wait_disk_full);
        for node in &cluster.nodes {
            wait_until(&format!("{} refuses writes", node.name), || {
                let reply = node.client().put("c", "", b"x").map_err(|e| e.to_string())?;
                ensure(reply.status == 503 && reply.text().starts_with("read-only: disk full"), reply.to_string())
            });
            assert!(read_all(node, "").contains_key("b"), "{} reads nothing", node.name);
        }
    }
    // A restart does not need free space either.
    follower.kill9();
    follower.start();
    wait_disk_full(follower);
    for node in &cluster.nodes {
        assert!(node.status().is_ok(), "{} fell", node.name);
        fs::remove_file(node.filler()).unwrap();
    }
    wait_written(&cluster, "d");
    cluster.wait_healthy();
    assert!(!read_all(&cluster.nodes[0], "").contains_key("c"), "a refused write was done");
    cluster.assert_digests_equal();
}

/// Waits until the history of this key has a change or has none. `expected`: whether it has one.
fn wait_history(node: &Node, key: &str, expected: bool) {
    wait_until(&format!("the history has {key}: {expected}"), || {
        let reply = node.get(&format!("/v1/cluster/history/{key}")).map_err(|error| error.to_string())?;
        ensure(reply.status == 200, reply.to_string())?;
        let history: Value = reply.json();
        ensure(history["changes"].as_array().unwrap().is_empty() != expected, history.to_string())
    });
}

#[test]
fn the_key_history_is_retained_until_no_voter_has_disk_space() {
    if let Some(why) = mount::skip_reason() {
        skip(&why);
        return;
    }
    let storage = Some("free_reserve = \"16MiB\"\nballast = \"4MiB\"");
    let cluster =
        Cluster::with(Options { nodes: 3, storage, disk: Disk::PerNode(mount::small_tmpfs), ..Options::default() });
    let delete = |node: &Node, key: &str| drop(node.client().request("DELETE", &format!("/v1/kv/{key}"), b""));
    wait_written(&cluster, "precious");
    delete(&cluster.nodes[0], "precious");
    wait_history(&cluster.nodes[0], "precious", true);
    for round in 0..2 {
        let leader = &cluster.nodes[cluster.leader()];
        fill(leader, 8 * MIB);
        leader.wait_log(&["leadership was transferred to a member with free space"]);
        wait_written(&cluster, "a");
        wait_history(leader, "precious", true);
        let mut attempts = 0..;
        wait_until("a deletion through the full node keeps the old value", || {
            let key = format!("other-{round}-{}", attempts.next().unwrap());
            // Changes of one client that follow each other count as one.
            drop(cluster.nodes[cluster.leader()].client().put(&key, "", b"kept"));
            delete(leader, &key);
            let reply = leader.get(&format!("/v1/cluster/history/{key}?full")).map_err(|error| error.to_string())?;
            ensure(reply.text().contains("a2VwdA=="), reply.to_string())
        });
    }
    let last = &cluster.nodes[cluster.leader()];
    fill(last, 8 * MIB);
    wait_history(last, "precious", false);
}

#[test]
fn a_leader_with_a_frozen_disk_transfers_leadership_and_the_disk_is_reported() {
    if let Some(why) = mount::skip_reason() {
        skip(&why);
        return;
    }
    let cluster = agents::with_agent(Options { nodes: 3, disk: Disk::PerNode(mount::ext4), ..Options::default() });
    let storm = Writers::start(&cluster.addresses(), 3, "w");
    storm.wait_progress(20);
    let (leader, other) = (&cluster.nodes[cluster.leader()], &cluster.nodes[cluster.followers()[0]]);
    let frozen = mount::freeze(leader.data_dir.parent().unwrap());
    leader.wait_log(&["leadership was transferred to a member with a faster disk"]);
    cluster.assert_invariants(&[cluster.position(&leader.name)]);
    // The former leader forwards the writes of its clients.
    wait_written(&cluster, "a");
    let (code, reasons) = leader.ready().unwrap();
    assert!(code == 503 && reasons.iter().any(|reason| reason.starts_with("disk stalled")), "{code} {reasons:?}");
    wait_headline(other, &format!("The disk of {} is stalled", leader.name));
    let refused = transfer_to(other, leader);
    assert!(refused.starts_with("409") && refused.contains("is stalled, so writes would wait"), "{refused}");
    drop(frozen);
    // The disk that has just recovered is needed for the next majority.
    cluster.wait_healthy();
    let second = &cluster.nodes[cluster.leader()];
    let frozen = mount::freeze(second.data_dir.parent().unwrap());
    second.wait_log(&["leadership was transferred to a member with a faster disk"]);
    cluster.assert_invariants(&[cluster.position(&second.name)]);
    drop(frozen);
    let written = storm.finish();
    cluster.wait_healthy();
    check_writes(&cluster.nodes.iter().collect::<Vec<_>>(), "w", &written);
    cluster.assert_digests_equal();
}

/// The cluster is idle, so the leader may begin the transfer before the successor has noticed its fault.
#[test]
fn a_transfer_to_a_voter_whose_disk_has_just_failed_ends_and_writes_continue() {
    if let Some(why) = mount::skip_reason() {
        skip(&why);
        return;
    }
    let cluster = agents::with_agent(Options { nodes: 3, disk: Disk::PerNode(mount::ext4), ..Options::default() });
    let assert_transfer_ends = |successor: usize| {
        let leader = cluster.leader_among(&cluster.nodes_except(&[successor]));
        println!("{}", transfer_to(&cluster.nodes[leader], &cluster.nodes[successor]));
        cluster.assert_invariants(&[successor]);
    };
    let successor = cluster.followers()[0];
    let frozen = mount::freeze(cluster.nodes[successor].data_dir.parent().unwrap());
    assert_transfer_ends(successor);
    drop(frozen);
    cluster.wait_healthy();

    let successor = cluster.followers()[0];
    fill(&cluster.nodes[successor], 0);
    assert_transfer_ends(successor);
    fs::remove_file(cluster.nodes[successor].filler()).unwrap();
    cluster.wait_healthy();
    cluster.assert_digests_equal();
}

#[test]
fn a_single_node_with_a_frozen_disk_is_not_healthy() {
    if let Some(why) = mount::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::with(Options { nodes: 1, disk: Disk::PerNode(mount::ext4), ..Options::default() });
    let node = &cluster.nodes[0];
    let storm = Writers::start(&cluster.addresses(), 1, "w");
    storm.wait_progress(1);
    let frozen = mount::freeze(node.data_dir.parent().unwrap());
    wait_until("its status names the disk", || {
        // If a committed entry waits for the disk, the check of permissions takes as long as `raft.hold`.
        let status: ClusterStatus = node.client().get("/v1/cluster/status").map_err(|error| error.to_string())?.json();
        let problem = status.members[0].problem.clone().unwrap_or_default();
        ensure(status.healthy == Some(false) && problem.starts_with("disk stalled"), format!("{status:?}"))
    });
    drop(frozen);
    check_writes(&[node], "w", &storm.finish());
    cluster.wait_healthy();
}

#[test]
fn a_node_with_a_frozen_disk_renews_sessions_until_permissions_are_revoked() {
    if let Some(why) = mount::skip_reason() {
        skip(&why);
        return;
    }
    let raft = "hold = \"2s\"";
    let cluster = Cluster::with(Options { nodes: 3, raft, disk: Disk::PerNode(mount::ext4), ..Options::default() });
    let (leader, follower) = (&cluster.nodes[cluster.leader()], &cluster.nodes[cluster.followers()[0]]);
    let root = konsulctl::enable_acl(leader, "");
    let created = |line: &str, body: &str, member: &str| {
        let reply = send_as(leader, &root, line, body);
        assert_eq!(reply.status, 200, "{reply}");
        reply.json::<Value>()[member].as_str().unwrap().to_owned()
    };
    let token = created("PUT /v1/acl/token", r#"{"Policies":[{"Name":"global-management"}]}"#, "SecretID");
    let accessor = send_as(leader, &token, "GET /v1/acl/token/self", "").json::<Value>()["AccessorID"].clone();
    let [kept, ended] = [(); 2].map(|()| created("PUT /v1/session/create", r#"{"TTL":"1h","NodeChecks":[]}"#, "ID"));
    let renew = |session: &str| send_as(follower, &token, &format!("PUT /v1/session/renew/{session}"), "");
    let wait_renewal = |session: &str, status: u16| {
        wait_until(&format!("the renewal gets {status}"), || {
            let reply = renew(session);
            ensure(reply.status == status, reply.to_string())
        });
    };
    wait_renewal(&ended, 200);

    let _frozen = mount::freeze(follower.data_dir.parent().unwrap());
    assert!(send_as(leader, &root, &format!("PUT /v1/session/destroy/{ended}"), "").is_true());
    wait_renewal(&kept, 200);
    // The state of the follower still contains this session, and then this token.
    wait_renewal(&ended, 404);
    assert!(send_as(leader, &root, &format!("DELETE /v1/acl/token/{}", accessor.as_str().unwrap()), "").is_true());
    let refused = renew(&kept);
    assert!(refused.status >= 500, "{refused}");
}

#[test]
fn a_member_that_cannot_store_new_entries_refuses_reads_with_the_reason() {
    if let Some(why) = mount::skip_reason() {
        skip(&why);
        return;
    }
    let storage = Some("free_reserve = \"16MiB\"\nballast = \"4MiB\"");
    let cluster =
        Cluster::with(Options { nodes: 3, storage, disk: Disk::PerNode(mount::small_tmpfs), ..Options::default() });
    wait_written(&cluster, "a");
    let follower = &cluster.nodes[cluster.followers()[0]];
    let leader = &cluster.nodes[cluster.leader()];
    let read = |query: &str| follower.client().get(&format!("/v1/kv/a?raw{query}")).map_err(|error| error.to_string());
    fill(follower, 8 * MIB);
    wait_disk_full(follower);
    wait_until("the follower names its full disk", || {
        // The node has deleted its ballast meanwhile.
        fill(follower, 0);
        assert!(leader.client().put("b", "", b"x").unwrap().is_true());
        let reply = read("")?;
        ensure(reply.status == 503 && reply.text().contains("disk full"), reply.to_string())
    });
    assert_eq!(read("&stale").unwrap().status, 200);
    fs::remove_file(follower.filler()).unwrap();
    wait_until("the follower answers again", || {
        let reply = read("")?;
        ensure(reply.status == 200, reply.to_string())
    });
}

#[test]
fn a_read_only_disk_refuses_writes_while_reads_continue() {
    if let Some(why) = mount::skip_reason() {
        skip(&why);
        return;
    }
    let cluster = Cluster::with(Options { nodes: 1, disk: Disk::PerNode(mount::ext4), ..Options::default() });
    let node = &cluster.nodes[0];
    wait_written(&cluster, "a");
    mount::make_read_only(node.data_dir.parent().unwrap());
    drop(node.client().put("b", "", b"x"));
    wait_disk_full(node);
    assert_eq!(node.get("/v1/kv/a?raw&stale").unwrap().text(), node.name);
    let refused = node.client().put("c", "", b"x").unwrap();
    assert!(refused.status == 503 && refused.text().contains("read-only: disk full or read-only"), "{refused}");
}

/// Mounts a small disk, and another one on the directory of the state, so that the state can run out of space before the log.
fn two_disks(home: &Path) {
    mount::small_tmpfs(home);
    let state = home.join("data/state");
    fs::create_dir_all(&state).unwrap();
    mount::small_tmpfs(&state);
}

#[test]
fn followers_wait_while_another_process_fills_their_disks() {
    if let Some(why) = mount::skip_reason() {
        skip(&why);
        return;
    }
    let cluster = Cluster::with(Options { nodes: 3, disk: Disk::PerNode(two_disks), ..Options::default() });
    let storm = Writers::start(&cluster.addresses(), 4, "w");
    storm.wait_progress(20);
    let leader = &cluster.nodes[cluster.leader()];
    let followers: Vec<&Node> = cluster.followers().into_iter().map(|at| &cluster.nodes[at]).collect();
    followers.iter().for_each(|follower| fill_with(&follower.state_dir.join("filler"), 0));
    // The log still has space. The followers cannot apply this value, or refuse it already.
    drop(leader.client().put("big", "", &VALUE));
    for follower in &followers {
        wait_disk_full(follower);
        fill(follower, 0);
    }
    // A node can be stopped and started meanwhile.
    followers[0].terminate();
    followers[0].start();
    wait_until("the follower answers", || followers[0].ready());
    followers.iter().for_each(|follower| assert!(follower.ready().is_ok(), "{} fell", follower.name));
    // A start with an empty state waits for space, too.
    followers[1].terminate();
    fs::remove_dir_all(followers[1].state_dir.join("gen-1")).unwrap();
    fill_with(&followers[1].state_dir.join("filler"), 0);
    followers[1].start();
    followers[1].wait_log(&["the state waits for space on the disk"]);
    for follower in &followers {
        fs::remove_file(follower.filler()).unwrap();
        fs::remove_file(follower.state_dir.join("filler")).unwrap();
    }
    storm.wait_progress(20);
    let written = storm.finish();
    cluster.wait_healthy();
    check_writes(&cluster.nodes.iter().collect::<Vec<_>>(), "w", &written);
    cluster.assert_digests_equal();
}

#[test]
fn a_file_system_without_inodes_refuses_writes_and_recovers() {
    if let Some(why) = mount::skip_reason() {
        skip(&why);
        return;
    }
    let cluster = Cluster::with(Options { nodes: 1, disk: Disk::PerNode(mount::few_inodes), ..Options::default() });
    let node = &cluster.nodes[0];
    let others = node.filler();
    fs::create_dir(&others).unwrap();
    let made = (0..).take_while(|n| fs::write(others.join(n.to_string()), "").is_ok()).count();
    assert!(made > 50, "{made} files");
    wait_disk_full(node);
    let refused = node.client().put("c", "", &VALUE).unwrap();
    assert!(refused.status == 503 && refused.text().contains("no free inodes"), "{refused}");
    assert_eq!(node.get("/v1/kv/c?raw").unwrap().status, 404);
    fs::remove_dir_all(&others).unwrap();
    wait_written(&cluster, "d");
}

/// The largest value that a node accepts with this configuration.
static VALUE: [u8; 512 << 10] = [b'v'; 512 << 10];

#[test]
fn a_node_whose_log_filled_the_disk_accepts_writes_again_automatically() {
    if let Some(why) = mount::skip_reason() {
        skip(&why);
        return;
    }
    let storage = Some("free_reserve = \"16MiB\"\nballast = \"4MiB\"");
    let cluster =
        Cluster::with(Options { nodes: 1, storage, disk: Disk::PerNode(mount::small_tmpfs), ..Options::default() });
    let node = &cluster.nodes[0];
    // One key is written repeatedly: much more log than the disk holds, and hardly any data.
    let mut refused = 0;
    for round in 0..240 {
        wait_until("the node takes a write", || {
            let reply = node.client().put("one", &format!("flags={round}"), &VALUE).map_err(|e| e.to_string())?;
            refused += u32::from(reply.status == 503);
            ensure(reply.is_true(), reply.to_string())
        });
    }
    assert!(refused > 0, "the disk was never full: this proves nothing");
    let log = node.metric("konsul_raft_log_size_bytes", "").unwrap();
    assert!(log < 80e6, "the log takes {log} bytes");
}

/// Returns bytes that cannot be compressed.
fn random_bytes(bytes: usize) -> Vec<u8> {
    let mut last = 1u64;
    let next = || {
        last ^= last << 13;
        last ^= last >> 7;
        last ^= last << 17;
        last.to_le_bytes()
    };
    std::iter::repeat_with(next).flatten().take(bytes).collect()
}

/// Fills the disk with values until the node rejects writes, then deletes them. There are no other writes.
fn fill_with_values(storage: &'static str, log: &str, disk: fn(&Path)) {
    if let Some(why) = mount::skip_reason() {
        skip(&why);
        return;
    }
    let options = Options { nodes: 1, storage: Some(storage), disk: Disk::PerNode(disk), ..Options::default() };
    let cluster = Cluster::prepare(options);
    let node = &cluster.nodes[0];
    node.replace_in_config("log_prealloc = \"1MiB\"", log);
    cluster.init_and_join();
    let value = random_bytes(VALUE.len());
    let mut client = node.client();
    let mut rounds = Vec::new();
    // The space becomes free shortly afterwards, when the node has built a snapshot without the values.
    for round in 0..6 {
        let written = (0..4000).find_map(|n| {
            let reply = client.put(&format!("big/{round}/{n}"), "", &value).unwrap();
            (!reply.is_true()).then_some((n, reply))
        });
        let (written, refusal) = written.expect("2 GB fit the disk");
        assert!(refusal.status == 503 && refusal.text().starts_with("read-only: disk full"), "{refusal}");
        rounds.push(written);
        assert_eq!(client.get("/v1/kv/big/0/0?raw").unwrap().status, if round == 0 { 200 } else { 404 });
        wait_until("the values are deleted", || {
            let reply = client.request("DELETE", "/v1/kv/big/?recurse", b"").map_err(|error| error.to_string())?;
            ensure(reply.is_true(), reply.to_string())
        });
        wait_written(&cluster, "after");
        if round > 0 && written > rounds[0] / 2 {
            break;
        }
    }
    println!("{rounds:?} values until the disk was full");
    assert!(rounds.last().is_some_and(|last| *last > rounds[0] / 2), "{rounds:?}: the space did not come back");
    cluster.wait_healthy();
}

#[test]
fn a_node_whose_values_filled_the_disk_accepts_writes_again_after_their_deletion() {
    let storage = "free_reserve = \"16MiB\"\nballast = \"4MiB\"\nlog_keep = \"8MiB\"";
    fill_with_values(storage, "log_prealloc = \"1MiB\"", mount::small_tmpfs);
}

#[test]
#[ignore = "writes 1 GB; scripts/test upgrade runs it"]
fn a_node_with_a_full_disk_of_one_gibibyte_accepts_writes_again_with_default_settings() {
    fill_with_values("", "", mount::ext4_gibibyte);
}

#[test]
fn a_full_state_refuses_writes_while_reads_and_deletes_work() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    node.terminate();
    node.replace_in_config("map_size = \"1GiB\"", "map_size = \"64MiB\"");
    node.start();
    cluster.wait_healthy();
    let refusal = (0..200).find_map(|n| {
        let reply = node.client().put(&format!("big/{n}"), "", &VALUE).unwrap();
        (!reply.is_true()).then_some(reply)
    });
    let refusal = refusal.expect("100 MB fit a state of 64 MiB");
    assert!(refusal.status == 503 && refusal.text().contains("read-only: the state is full"), "{refusal}");
    // The node stays ready, because other nodes would refuse these writes as well, and clients still need it for reads.
    assert_eq!(node.ready().unwrap().0, 200);
    wait_headline(node, "The state is full, so writes fail");
    assert!(read_all(node, "big/").len() > 100);
    let deleted = node.client().request("DELETE", "/v1/kv/big/?recurse", b"").unwrap();
    assert!(deleted.is_true(), "{deleted}");
    wait_written(&cluster, "small");
}

#[test]
fn a_restore_needs_space_for_one_more_copy_of_the_keys_and_is_refused_without_it() {
    if let Some(why) = mount::skip_reason() {
        return skip(&why);
    }
    let disk = Disk::PerNode(|home| {
        mount::small_tmpfs(home);
        mount::grow_tmpfs(home, 192);
    });
    let cluster = Cluster::with(Options { nodes: 3, disk, ..Options::default() });
    let node = &cluster.nodes[cluster.followers()[0]];
    // This node also has to verify the archive.
    mount::grow_tmpfs(node.data_dir.parent().unwrap(), 512);
    // The others have space for these keys, their restore and the reserve, but not for a second restore beside more keys.
    for n in 0..68 {
        assert!(node.client().put(&format!("big/{n}"), "", &VALUE).unwrap().is_true());
    }
    let archive = cluster.dir.join("big.kbs");
    konsulctl::run_ok(node, &format!("snapshot save {}", archive.display()));
    let restore = |options: &str| format!("snapshot restore {} {options}", archive.display());
    konsulctl::run_ok(node, &restore("--yes"));
    cluster.nodes[cluster.leader()].wait_log(&["had replaced or abandoned were deleted"]);
    for n in 0..68 {
        assert!(node.client().put(&format!("more/{n}"), "", &VALUE).unwrap().is_true());
    }
    wait_written(&cluster, "later");
    for options in ["--dry-run", "--yes"] {
        let refusal = konsulctl::run_failing(node, &restore(options));
        assert!(refusal.contains("too few servers have space") && refusal.contains("nothing was changed"), "{refusal}");
    }
    wait_written(&cluster, "after");
    assert_eq!(node.get("/v1/kv/later").unwrap().status, 200);
}

#[test]
fn a_power_cut_loses_nothing_acknowledged() {
    if let Some(why) = mount::skip_reason() {
        skip(&why);
        return;
    }
    // All three nodes share one disk, so that no node has data that the others lost.
    let cluster = Cluster::with(Options { nodes: 3, disk: Disk::Shared(mount::ext4), ..Options::default() });
    let disk = cluster.dir.join("nodes");
    let mut written = Vec::new();
    for round in 0..3 {
        let storm = Writers::start(&cluster.addresses(), 8, &format!("w/{round}"));
        storm.wait_progress(200);
        mount::cut_power(&disk);
        // A node that cannot flush must stop by itself, without acknowledging anything before.
        wait_until("no node goes on", || {
            let gone = cluster.nodes.iter().filter(|node| node.status().is_err()).count();
            ensure(gone >= 2, format!("{gone} of 3 ended"))
        });
        cluster.nodes.iter().for_each(Node::kill9);
        written.extend(storm.finish());
        mount::mount_again(&disk);
        cluster.nodes.iter().for_each(Node::start);
        cluster.wait_healthy();
        for node in &cluster.nodes {
            let rebuilt = node.log_text().matches("the state is rebuilt").count();
            assert_eq!(rebuilt, round + 1, "{} trusted a state that was never flushed", node.name);
        }
    }
    check_writes(&cluster.nodes.iter().collect::<Vec<_>>(), "w", &written);
    cluster.assert_digests_equal();
}
