//! The files of the Raft log: nodes that are killed while they change them, disks that lose writes, and a slow follower.

use crate::support::cluster::Disk;
use crate::support::wait::{ensure, give_up};
use crate::support::workload::{REQUEST_INTERVAL, read_all};
use crate::support::{Cluster, Http, Node, Options, Writers, check_writes, mount, net, skip, wait_until};
use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;
static VALUE: [u8; 450_000] = [b'v'; 450_000];

fn directory(node: &Node) -> PathBuf {
    node.data_dir.join("raft/log")
}

fn names(node: &Node) -> BTreeSet<String> {
    let files = fs::read_dir(directory(node)).unwrap().flatten();
    files.map(|file| file.file_name().into_string().unwrap()).collect()
}

/// Returns the size of this node's log on its disk.
fn bytes(node: &Node) -> u64 {
    let files = fs::read_dir(directory(node)).unwrap().flatten();
    // A file may have been removed since it was listed.
    files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
}

/// Returns as soon as this many changes were observed: files that were created, renamed or removed.
fn wait_file_changes(node: &Node, count: usize) {
    let began = Instant::now();
    let (mut last, mut seen) = (names(node), 0);
    while seen < count {
        if began.elapsed() > Duration::from_secs(60) {
            give_up(began.elapsed(), &format!("{count} changes of files"), &format!("{seen} changes, {last:?}"));
        }
        let now = names(node);
        seen += usize::from(now != last);
        last = now;
    }
}

#[test]
fn a_node_that_is_killed_while_it_changes_the_files_of_its_log_loses_nothing() {
    // Snapshots are built frequently, so that log files are purged and reused.
    let storage = Some("free_reserve = \"16MiB\"\nballast = \"0B\"\nlog_keep = \"1MiB\"");
    let raft = "snapshot_entries = 20\nkeep_entries = 5";
    let cluster = Cluster::with(Options { nodes: 1, raft, storage, ..Options::default() });
    let node = &cluster.nodes[0];
    let mut last = Vec::new();
    for round in 0..15 {
        let address = node.http;
        // Each write replaces the previous value with its own number.
        let writer = std::thread::spawn(move || {
            let mut client = Http::new(address);
            let key = format!("k/{round:02}");
            let writes = (1..10_000).take_while(|number| {
                let value = format!("{number:0>60000}");
                client.put(&key, "", value.as_bytes()).is_ok_and(|reply| reply.is_true())
            });
            (key.clone(), writes.last().unwrap_or(0))
        });
        wait_file_changes(node, 1 + round);
        node.kill9();
        last.push(writer.join().unwrap());
        node.start();
        cluster.wait_healthy();
    }
    let found = read_all(node, "k/");
    for (key, acknowledged) in &last {
        let value = found.get(key).map_or(0, |value| String::from_utf8_lossy(value).parse().unwrap());
        // The interrupted write may have been performed.
        assert!((*acknowledged..=acknowledged + 1).contains(&value), "{key}: {value}, acknowledged {acknowledged}");
    }
    let writes: i32 = last.iter().map(|(_, count)| count).sum();
    println!("{writes} writes, killed 15 times; {:?}", names(node));
}

#[test]
fn nothing_acknowledged_is_lost_after_a_flush_that_fails() {
    if let Some(why) = mount::skip_reason() {
        skip(&why);
        return;
    }
    let cluster = Cluster::with(Options { nodes: 1, disk: Disk::PerNode(mount::ext4), ..Options::default() });
    let node = &cluster.nodes[0];
    let disk = node.data_dir.parent().unwrap();
    let mut written = Vec::new();
    let waits = || node.log_text().matches("the raft log waits for space").count();
    for round in 0..3 {
        let storm = Writers::start(&cluster.addresses(), 8, &format!("w/{round}"));
        storm.wait_progress(100);
        let before = waits();
        mount::limit_device(disk, MIB);
        // If the failure makes the file system read-only before the log flushes, the node waits.
        wait_until("the node ends or waits", || ensure(node.status().is_err() || waits() > before, "it continues"));
        node.kill9();
        written.extend(storm.finish());
        mount::limit_device(disk, 0);
        // The page cache still holds data that never reached the disk, so the state has to be rebuilt. If the file system has failed as
        // well, it is mounted again.
        if fs::remove_dir_all(&node.state_dir).is_err() {
            mount::mount_again(disk);
            fs::remove_dir_all(&node.state_dir).unwrap();
        }
        node.start();
        cluster.wait_healthy();
    }
    check_writes(&[node], "w", &written);
}

#[test]
fn a_full_thin_provisioned_disk_loses_no_acknowledged_write() {
    if let Some(why) = mount::skip_reason() {
        skip(&why);
        return;
    }
    let cluster =
        Cluster::with(Options { nodes: 1, disk: Disk::PerNode(mount::thin_provisioned), ..Options::default() });
    let node = &cluster.nodes[0];
    let mut client = node.client();
    let write = |n: &usize| client.put(&format!("k/{n}"), "", &VALUE[..100_000]).is_ok_and(|reply| reply.is_true());
    let acknowledged = (0..600).take_while(write).count();
    assert!((1..600).contains(&acknowledged), "{acknowledged} writes were acknowledged: the disk was never full");
    assert!(!node.wait_exit().success());
    mount::grow_device(node.data_dir.parent().unwrap());
    fs::remove_dir_all(&node.state_dir).unwrap();
    node.start();
    cluster.wait_healthy();
    let found = read_all(node, "k/");
    let missing = (0..acknowledged).find(|n| found.get(&format!("k/{n}")).is_none_or(|value| value.len() != 100_000));
    assert!(missing.is_none(), "k/{missing:?} of {acknowledged} is lost");
}

#[test]
fn the_log_stays_within_its_size_limit_although_a_follower_is_slow() {
    if let Some(why) = net::skip_reason() {
        skip(&why);
        return;
    }
    const RETAINED_BYTES: u64 = 8 * MIB;
    const VALUES: usize = 200;
    let storage = Some("free_reserve = \"16MiB\"\nballast = \"0B\"\nlog_keep = \"8MiB\"");
    let cluster = Cluster::with(Options { nodes: 3, storage, net: true, ..Options::default() });
    let slow = cluster.followers()[0];
    cluster.net().slow_down(slow + 1, Some(16_000));
    let mut client = cluster.nodes[cluster.leader()].client();
    let mut largest = 0;
    for number in 0..VALUES {
        wait_until("a write", || {
            let reply = client.put("one", &format!("flags={number}"), &VALUE).map_err(|error| error.to_string())?;
            if reply.is_true() { Ok(()) } else { Err(reply.to_string()) }
        });
        largest = cluster.nodes.iter().map(bytes).fold(largest, u64::max);
        // Purging runs twice per second. The amount of data written in between depends on the machine, not on the log.
        std::thread::sleep(REQUEST_INTERVAL);
    }
    println!("at most {} MiB for {} MB of values", largest / MIB, VALUES * VALUE.len() / 1_000_000);
    // The log consists of the kept part, the entries until the next snapshot is complete, and files for reuse.
    assert!(largest < 6 * RETAINED_BYTES, "the log took {} MiB", largest / MIB);
    cluster.net().slow_down(slow + 1, None);
    cluster.wait_healthy();
    cluster.assert_digests_equal();
}
