//! `snapshot save`, `restore` and `inspect`.

use super::{
    run::{assert_code, konsulctl, run, stderr, stdout},
    server::Server,
};
use flate2::{Compression, write::GzEncoder};
use rustix::process::{Pid, Signal, kill_process};
use sha2::{Digest as _, Sha256};
use std::{
    fs,
    io::{self, Read as _},
    process::Stdio,
};

const META: &[u8] = br#"{"Version":1,"ID":"2-508-1","Index":508,"Term":2,"Size":9}"#;

fn checksum(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|b| format!("{b:02x}")).collect()
}

/// Returns an archive of `state` with the checksums of `summed`.
pub(crate) fn archive(state: &[u8], summed: &[u8]) -> Vec<u8> {
    let sums = format!("{}  meta.json\n{}  state.bin\n", checksum(META), checksum(summed));
    let mut tar = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
    for (name, bytes) in [("meta.json", META), ("state.bin", state), ("SHA256SUMS", sums.as_bytes())] {
        let mut header = tar::Header::new_gnu();
        header.set_size(u64::try_from(bytes.len()).expect("size"));
        header.set_mode(0o600);
        header.set_cksum();
        tar.append_data(&mut header, name, bytes).expect("append");
    }
    tar.into_inner().expect("tar").finish().expect("gzip")
}

#[test]
fn a_saved_snapshot_is_verified_inspected_and_restored_byte_for_byte() {
    let (server, dir) = (Server::start(), tempfile::tempdir().expect("directory"));
    let state = vec![7; 300_000];
    let bytes = archive(&state, &state);
    server.with(|s| s.snapshot = bytes.clone());
    assert_code(&run(&server, dir.path(), &["snapshot", "save", "--format", "consul", "b.snap"]), 0);
    assert_eq!(fs::read(dir.path().join("b.snap")).expect("read"), bytes);
    let output = run(&server, dir.path(), &["snapshot", "inspect", "b.snap", "--json"]);
    assert_code(&output, 0);
    let reported: serde_json::Value = serde_json::from_str(&stdout(&output)).expect("json");
    assert_eq!((&reported["index"], &reported["state_sha256"]), (&508.into(), &checksum(&state).into()));

    server.with(|s| s.snapshot.clear());
    let output = run(&server, dir.path(), &["snapshot", "restore", "b.snap"]);
    assert_code(&output, 2);
    assert!(stderr(&output).contains("--yes"), "{}", stderr(&output));
    assert!(server.with(|s| s.snapshot.is_empty()));
    assert_code(&run(&server, dir.path(), &["snapshot", "restore", "b.snap", "--yes", "--no-backup"]), 0);
    assert!(server.with(|s| s.snapshot == bytes));
}

#[test]
fn ctrl_c_after_the_keys_were_replaced_does_not_report_a_failed_restore() {
    let (server, dir) = (Server::start(), tempfile::tempdir().expect("directory"));
    fs::write(dir.path().join("b.snap"), archive(b"the state", b"the state")).expect("write");
    // The comparison never ends.
    server.with(|s| s.is_leaderless = true);
    server.with(|s| s.waits_for_leader = true);
    let mut command = konsulctl(&server, dir.path());
    command.args(["snapshot", "restore", "b.snap", "--yes", "--no-backup"]);
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("run");
    server.wait_until(|s| s.requests.iter().any(|request| request.contains("/v1/cluster/compare")));
    kill_process(Pid::from_child(&child), Signal::INT).expect("kill");
    let output = child.wait_with_output().expect("wait");
    assert_code(&output, 7);
    assert!(stderr(&output).contains("the archive was restored"), "{}", stderr(&output));
}

/// Returns a small archive with a file name of 64 MiB, compressed to some KB.
fn long_name_archive() -> Vec<u8> {
    let mut tar = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::GNULongName);
    header.set_size(64 << 20);
    header.set_path("././@LongLink").expect("path");
    header.set_cksum();
    tar.append(&header, io::repeat(b'n').take(64 << 20)).expect("append");
    tar.into_inner().expect("tar").finish().expect("gzip")
}

#[test]
fn damaged_and_truncated_snapshots_are_neither_saved_nor_restored() {
    let (server, dir) = (Server::start(), tempfile::tempdir().expect("directory"));
    let mut cut = archive(b"the state", b"the state");
    cut.truncate(cut.len() - 4);
    for (bytes, reason) in [
        (archive(b"the state", b"other bytes"), "damaged"),
        (cut, "incomplete"),
        (long_name_archive(), "is not part of a snapshot"),
        (b"nonsense".to_vec(), "not a snapshot"),
    ] {
        server.with(|s| s.snapshot = bytes.clone());
        let output = run(&server, dir.path(), &["snapshot", "save", "--format", "consul", "b.snap"]);
        assert_code(&output, 1);
        assert!(stderr(&output).contains(reason), "{}", stderr(&output));
        assert_eq!(fs::read_dir(dir.path()).expect("list").count(), 0, "a file was left");
        fs::write(dir.path().join("b.snap"), &bytes).expect("write");
        assert_code(&run(&server, dir.path(), &["snapshot", "restore", "b.snap", "--yes"]), 4);
        assert!(server.with(|s| s.requests.iter().all(|r| !r.starts_with("PUT"))), "it was sent to the server");
        fs::remove_file(dir.path().join("b.snap")).expect("remove");
    }
}

#[test]
fn snapshot_get_says_that_it_needs_a_backup_destination_instead_of_a_file() {
    let (server, dir) = (Server::start(), tempfile::tempdir().expect("directory"));
    fs::write(dir.path().join("b.kbs"), "").expect("write");
    let output = run(&server, dir.path(), &["snapshot", "get", "b.kbs", "key", "--at-index", "5"]);
    assert_code(&output, 1);
    assert!(stderr(&output).contains("b.kbs is a file; name the backup destination"), "{}", stderr(&output));
}
