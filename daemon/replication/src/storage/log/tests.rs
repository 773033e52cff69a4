//! Tests the log of a node across several starts.

use super::summary::LogSummary;
use super::{lmdb, segments};
use crate::raft_types::{
    CommittedLeaderId, EncodedCommand, Entry, EntryPayload, IOFlushed, LeaderId, LogId, LogState, Vote,
};
use crate::storage::tests::{open, refused};
use crate::storage::{Identity, Storage, member_name, newer_version_reason, offline_recovery};
use bytes::Bytes;
use openraft::RaftLogReader;
use openraft::storage::{RaftLogStorage, StorageHelper};
use std::fs;
use std::path::Path;

const MIB: usize = 1 << 20;

fn id(index: u64) -> LogId {
    LogId::new(CommittedLeaderId { term: 1, node_id: 1 }, index)
}

fn vote() -> Vote {
    Vote { leader_id: LeaderId { term: 3, node_id: 1 }, committed: true }
}

fn identity() -> Identity {
    Identity { cluster_id: [7; 16], node_id: 1, name: "n1".to_owned(), is_founder: true, epoch: 2 }
}

async fn append(storage: &mut Storage, indexes: std::ops::RangeInclusive<u64>, payload: EntryPayload) {
    storage.log.append(entries(indexes, &payload), IOFlushed::noop()).await.unwrap();
}

async fn indexes(storage: &Storage) -> Vec<u64> {
    let entries = storage.log.clone().get_log_reader().await.try_get_log_entries(..).await.unwrap();
    entries.iter().map(|entry| entry.log_id.index).collect()
}

/// Everything that the next start must read back.
#[derive(Debug, PartialEq)]
struct DurableState {
    log: LogState,
    vote: Option<Vote>,
    committed: Option<LogId>,
    identity: Option<Identity>,
    indexes: Vec<u64>,
}

async fn durable_state(storage: &mut Storage) -> DurableState {
    let log = storage.log.get_log_state().await.unwrap();
    let (vote, committed) = (storage.log.vote(), storage.log.read_committed().await.unwrap());
    DurableState { log, vote, committed, identity: storage.identity.clone(), indexes: indexes(storage).await }
}

async fn fill(storage: &mut Storage) {
    storage.become_member(identity()).await.unwrap();
    storage.log.save_vote(&vote()).await.unwrap();
    append(storage, 0..=40, EntryPayload::Normal(EncodedCommand(Bytes::from(vec![7; 1000])))).await;
    storage.log.purge(id(9)).await.unwrap();
    storage.log.truncate_after(Some(id(30))).await.unwrap();
    storage.log.save_committed(Some(id(25))).await.unwrap();
}

/// Leaves the log of a node in a cluster of version 2, with the same content as [`fill`].
async fn write_lmdb_log(dir: &Path) {
    // The state was closed, too.
    open(dir).close().await.unwrap();
    let log = LogSummary {
        vote: Some(vote()),
        committed: Some(id(25)),
        last_purged: Some(id(9)),
        identity: Some(identity()),
        ..LogSummary::default()
    };
    // Purged entries were deleted a little later.
    let payload = EntryPayload::Normal(EncodedCommand(Bytes::from(vec![7; 1000])));
    lmdb::testing::write_test_log(&dir.join("raft"), &log, &entries(5..=30, &payload));
}

fn entries(indexes: std::ops::RangeInclusive<u64>, payload: &EntryPayload) -> Vec<Entry> {
    indexes.map(|index| Entry { log_id: id(index), payload: payload.clone() }).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_is_unchanged_after_reopening() {
    let dir = tempfile::tempdir().unwrap();
    let mut storage = open(dir.path());
    fill(&mut storage).await;
    storage.close().await.unwrap();
    let before = durable_state(&mut storage).await;
    drop(storage);
    let mut storage = open(dir.path());
    assert_eq!(durable_state(&mut storage).await, before);
    assert_eq!(indexes(&storage).await, (10..=30).collect::<Vec<_>>());
    append(&mut storage, 31..=32, EntryPayload::Blank).await;
    // Another process writes the log meanwhile.
    assert_eq!(member_name(dir.path()).as_deref(), Some("n1"));
    storage.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_in_the_old_format_is_converted_to_segments() {
    let (new, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut storage = open(new.path());
    fill(&mut storage).await;
    storage.close().await.unwrap();
    let expected = durable_state(&mut storage).await;
    drop(storage);
    write_lmdb_log(dir.path()).await;
    assert_eq!(member_name(dir.path()).as_deref(), Some("n1"));
    let looked = offline_recovery::inspect_node(dir.path()).unwrap();
    assert_eq!((looked.identity, looked.last, looked.last_purged), (Some(identity()), Some(id(30)), Some(id(9))));
    // An earlier start was interrupted.
    fs::create_dir_all(dir.path().join("raft/log.tmp")).unwrap();
    fs::write(dir.path().join("raft/log.tmp/00000000000000000001.wal"), "half").unwrap();
    let mut storage = open(dir.path());
    assert_eq!(durable_state(&mut storage).await, expected);
    assert!(segments::exists(&dir.path().join("raft")) && !dir.path().join("raft/log.tmp").exists());
    // An older version finds a file that is not an environment.
    let note = fs::read_to_string(dir.path().join("raft/data.mdb")).unwrap();
    assert!(note.contains("install the newer one"), "{note}");
    append(&mut storage, 31..=32, EntryPayload::Blank).await;
    storage.close().await.unwrap();
    drop(storage);
    assert_eq!(member_name(dir.path()).as_deref(), Some("n1"));
    let looked = offline_recovery::inspect_node(dir.path()).unwrap();
    assert_eq!((looked.identity, looked.last, looked.last_purged), (Some(identity()), Some(id(32)), Some(id(9))));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conversion_that_was_interrupted_after_the_rename_is_finished() {
    const ENVIRONMENT: [&str; 2] = ["data.mdb", "lock.mdb"];
    // The old log is removed file by file, then the note is written.
    for left in [&ENVIRONMENT[..], &ENVIRONMENT[1..], &[]] {
        let dir = tempfile::tempdir().unwrap();
        write_lmdb_log(dir.path()).await;
        let (raft, kept) = (dir.path().join("raft"), dir.path().join("kept"));
        fs::create_dir(&kept).unwrap();
        for name in left {
            fs::copy(raft.join(name), kept.join(name)).unwrap();
        }
        let mut storage = open(dir.path());
        storage.close().await.unwrap();
        let before = durable_state(&mut storage).await;
        drop(storage);
        fs::remove_file(raft.join("data.mdb")).unwrap();
        for name in left {
            fs::copy(kept.join(name), raft.join(name)).unwrap();
        }
        let mut storage = open(dir.path());
        assert_eq!(durable_state(&mut storage).await, before, "{left:?} were left");
        let note = fs::read_to_string(raft.join("data.mdb"));
        assert!(note.is_ok_and(|note| note.contains("install the newer one")), "{left:?} were left");
        storage.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_log_is_not_recreated() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("raft/log");
    let mut storage = open(dir.path());
    fill(&mut storage).await;
    storage.close().await.unwrap();
    drop(storage);
    let before = fs::read_dir(&log).unwrap().count();
    // First the files are missing, then the directory is missing too.
    for file in fs::read_dir(&log).unwrap().map(|file| file.unwrap().path()) {
        fs::rename(&file, dir.path().join(file.file_name().unwrap())).unwrap();
    }
    for _ in 0..2 {
        let error = refused(dir.path());
        assert!(error.is_damage() && error.to_string().contains("its files are missing"), "{error}");
        drop(fs::remove_dir(&log));
    }
    assert!(before > 0 && !log.exists());
    fs::write(dir.path().join("raft/data.mdb"), "The raft log of this node is in another place.").unwrap();
    let error = refused(dir.path());
    assert!(newer_version_reason(&error).is_some_and(|why| why.contains("in another place")), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unused_log_in_the_old_format_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let raft = dir.path().join("raft");
    // A node that waited for `konsulctl cluster join` left this.
    lmdb::testing::write_test_log(&raft, &LogSummary::default(), &[]);
    let mut storage = open(dir.path());
    assert_eq!(fs::read_dir(&raft).unwrap().count(), 0);
    storage.become_member(identity()).await.unwrap();
    assert!(segments::exists(&raft));
    storage.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_index_ahead_of_the_log_does_not_keep_a_node_from_starting() {
    let dir = tempfile::tempdir().unwrap();
    // A crash of the machine left this if the entries of a long queue were not written yet.
    let log = LogSummary { committed: Some(id(9)), identity: Some(identity()), ..LogSummary::default() };
    lmdb::testing::write_test_log(&dir.path().join("raft"), &log, &entries(0..=5, &EntryPayload::Blank));

    let mut storage = open(dir.path());
    assert_eq!(storage.log.read_committed().await.unwrap(), Some(id(5)));
    let started = StorageHelper::new(&mut storage.log, &mut storage.state).with_id(1).get_initial_state().await;
    assert!(started.is_ok(), "{started:?}");
    storage.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn purged_segments_are_reused() {
    let dir = tempfile::tempdir().unwrap();
    let mut storage = open(dir.path());
    storage.become_member(identity()).await.unwrap();
    let payload = EntryPayload::Normal(EncodedCommand(Bytes::from(vec![7; MIB])));
    for round in 0..20 {
        let first = round * 4;
        append(&mut storage, first..=first + 3, payload.clone()).await;
        if round > 1 {
            storage.log.purge(id(first - 4)).await.unwrap();
        }
    }
    // A write that waits for the flush is durable only after everything before it.
    storage.log.save_vote(&vote()).await.unwrap();
    let used = storage.log.file_use();
    let all = used.used_bytes + used.free_bytes;
    assert!(all < 48 << 20, "{all} bytes for 80 MiB of which 7 are kept");
    assert_eq!(indexes(&storage).await, (73..=79).collect::<Vec<_>>());
    storage.close().await.unwrap();
}
