//! Destinations of output and sources of archives: files, links, pipes and standard output.

use super::{
    run::{assert_code, konsulctl, run, run_with, stderr, stdout},
    server::Server,
    snapshot::archive,
};
use konsul_api::audit::AuditRow;
use std::{
    fs,
    os::unix::fs::{FileTypeExt as _, PermissionsExt as _, symlink},
    path::Path,
    process::{Command, Output, Stdio},
    thread,
};
use tempfile::{TempDir, tempdir};

fn set_up() -> (Server, TempDir) {
    let server = Server::start();
    server.put("color", b"blue");
    server.with(|s| s.archive = b"an archive".to_vec());
    (server, tempdir().expect("directory"))
}

const LINE: &str = "{\"key\":\"color\",\"value\":\"Ymx1ZQ==\",\"flags\":0}\n";

/// Runs the program while another thread reads the pipe, and returns both results.
fn read_from_pipe(server: &Server, dir: &Path, args: &[&str]) -> (Output, Vec<u8>) {
    let pipe = dir.join("pipe");
    assert!(Command::new("mkfifo").arg(&pipe).status().expect("mkfifo").success());
    let reader = thread::spawn({
        let pipe = pipe.clone();
        move || fs::read(pipe).expect("read the pipe")
    });
    let output = run(server, dir, args);
    let came = reader.join().expect("reader");
    assert!(fs::symlink_metadata(&pipe).expect("still there").file_type().is_fifo(), "the pipe was replaced");
    fs::remove_file(&pipe).expect("remove");
    (output, came)
}

#[test]
fn an_output_pipe_is_written_and_always_closed() {
    let (server, dir) = set_up();
    let (output, came) = read_from_pipe(&server, dir.path(), &["kv", "export", "--output", "pipe"]);
    assert_code(&output, 0);
    assert_eq!(String::from_utf8_lossy(&came), LINE);
    let (output, came) = read_from_pipe(&server, dir.path(), &["snapshot", "save", "pipe"]);
    assert_code(&output, 0);
    assert_eq!(came, b"an archive");
    assert!(stdout(&output).contains("Saved as pipe"), "{}", stdout(&output));
    // If the run fails, the reader sees the end of the stream at once, and receives no partial archive.
    server.with(|s| s.archive_is_damaged = true);
    let (output, came) = read_from_pipe(&server, dir.path(), &["snapshot", "save", "pipe"]);
    assert_code(&output, 4);
    assert!(came.is_empty(), "{came:?}");
}

#[test]
fn a_dash_as_the_destination_writes_only_the_data_to_stdout() {
    let (server, dir) = set_up();
    let output = run(&server, dir.path(), &["kv", "export", "-o", "-"]);
    assert_code(&output, 0);
    assert_eq!(stdout(&output), LINE);
    for name in ["-", "/dev/stdout"] {
        let output = run(&server, dir.path(), &["snapshot", "save", name]);
        assert_code(&output, 0);
        assert_eq!(output.stdout, b"an archive");
        assert!(stderr(&output).contains("Saved as standard output"), "{}", stderr(&output));
    }
    assert_eq!(fs::read_dir(dir.path()).expect("list").count(), 0);
}

#[test]
fn backups_and_exports_are_owner_only_and_preserve_symlinks() {
    let (server, dir) = set_up();
    let place = |name: &str| dir.path().join(name);
    symlink("real", place("link")).expect("link");
    for args in [&["kv", "export", "-o", "link"][..], &["snapshot", "save", "link"]] {
        fs::write(place("real"), "old").expect("write");
        assert_code(&run(&server, dir.path(), args), 0);
        assert!(fs::symlink_metadata(place("link")).expect("link").is_symlink());
        let real = fs::metadata(place("real")).expect("real");
        assert_eq!((real.permissions().mode() & 0o777, real.len() > 3), (0o600, true));
    }
}

#[test]
fn a_good_backup_is_read_from_a_pipe_and_a_stream_without_end_is_refused() {
    let (server, dir) = (Server::start(), tempdir().expect("directory"));
    let bytes = archive(b"the state", b"the state");
    let output = run_with(&server, dir.path(), &["snapshot", "inspect", "-", "--json"], &bytes);
    assert_code(&output, 0);
    assert!(stdout(&output).contains("\"index\": 508"), "{}", stdout(&output));
    let restore = ["snapshot", "restore", "/dev/stdin", "--yes", "--no-backup"];
    assert_code(&run_with(&server, dir.path(), &restore, &bytes), 0);
    assert!(server.with(|s| s.snapshot == bytes));
    let output = run(&server, dir.path(), &["snapshot", "inspect", "/dev/zero"]);
    assert_code(&output, 4);
    assert!(stderr(&output).contains("/dev/zero is neither an archive"), "{}", stderr(&output));
}

#[test]
fn kv_import_leaves_no_state_file_after_reading_a_pipe_or_refusing_a_file_of_another_format() {
    let (server, dir) = (Server::start(), tempdir().expect("directory"));
    fs::write(dir.path().join("export"), LINE).expect("write");
    fs::write(dir.path().join("picture.png"), b"\x89PNG\r\n\x1a\n").expect("write");
    let script = "mkfifo pipe && { cat export >pipe & } && \"$0\" kv import pipe && rm pipe";
    let mut command = Command::new("sh");
    command.args(["-c", script, env!("CARGO_BIN_EXE_konsulctl")]).env("KONSUL_HTTP_ADDR", server.url());
    assert_code(&command.current_dir(dir.path()).output().expect("run"), 0);
    assert!(server.with(|s| s.entries.contains_key("color")));
    let output = run(&server, dir.path(), &["kv", "import", "picture.png"]);
    assert_code(&output, 1);
    assert!(stderr(&output).contains("an export of `konsulctl kv export`"), "{}", stderr(&output));
    assert!(!stderr(&output).contains("--resume"), "{}", stderr(&output));
    assert_eq!(fs::read_dir(dir.path()).expect("list").count(), 2, "a state file was left");
}

#[test]
fn text_from_windows_editors_is_accepted() {
    let (server, dir) = (Server::start(), tempdir().expect("directory"));
    let export = "[\r\n{\"key\":\"color\",\"flags\":7,\"value\":\"eA==\"}\r\n]\r\n\r\n";
    let txn = "[{\"KV\":{\"Verb\":\"set\",\"Key\":\"t\",\"Value\":\"eA==\"}}]\r\n";
    let utf16 = |text: &str| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    let utf8 = |text: &str| format!("\u{feff}{text}").into_bytes();
    for save in [&utf8 as &dyn Fn(&str) -> Vec<u8>, &utf16] {
        server.with(|s| s.entries.clear());
        fs::write(dir.path().join("export"), save(export)).expect("write");
        assert_code(&run(&server, dir.path(), &["kv", "import", "export"]), 0);
        assert_code(&run_with(&server, dir.path(), &["txn", "-"], &save(txn)), 0);
        let keys: Vec<String> = server.with(|s| s.entries.keys().cloned().collect());
        assert_eq!(keys, ["color", "t"]);
    }
}

#[test]
fn snapshot_save_reports_to_the_cluster_and_succeeds_even_if_it_cannot_report() {
    let (server, dir) = set_up();
    let reports = |server: &Server| {
        server.with(|s| s.requests.iter().filter(|r| r.starts_with("PUT /v1/cluster/backup")).count())
    };
    assert_code(&run(&server, dir.path(), &["snapshot", "save", "b.kbs"]), 0);
    assert_eq!(reports(&server), 1);
    let status = run(&server, dir.path(), &["snapshot", "status"]);
    assert!(stdout(&status).contains("index 7, 10 bytes"), "{}", stdout(&status));
    server.with(|s| s.is_leaderless = true);
    let output = run(&server, dir.path(), &["snapshot", "save", "--stale", "b.kbs"]);
    assert_code(&output, 0);
    assert!(stderr(&output).contains("not reported to the cluster: it has no leader"), "{}", stderr(&output));
    assert_eq!(reports(&server), 1, "a report would wait for a leader");
}

/// Runs the program at a terminal, and returns everything that it prints there.
fn at_terminal(server: &Server, dir: &Path, line: &str) -> (Option<i32>, String) {
    let mut command = Command::new("script");
    let program = env!("CARGO_BIN_EXE_konsulctl");
    command.args(["--quiet", "--return", "--command", &format!("{program} {line}"), "/dev/null"]);
    command.env("KONSUL_HTTP_ADDR", server.url()).current_dir(dir).stdin(Stdio::null());
    let output = command.output().expect("run script");
    (output.status.code(), stdout(&output))
}

#[test]
fn kv_put_without_a_value_is_refused_at_a_terminal_and_prints_a_note_in_a_script() {
    let (server, dir) = set_up();
    let value = |key: &str| server.with(|s| s.entries.get(key).map(|entry| entry.value.clone()));
    let (code, text) = at_terminal(&server, dir.path(), "kv put color");
    assert_eq!((code, value("color")), (Some(2), Some(b"blue".to_vec())), "{text}");
    assert!(text.contains("kv put color VALUE`, or `konsulctl kv put color ''`"), "{text}");
    assert_eq!(at_terminal(&server, dir.path(), "kv put color --flags 7").0, Some(2));
    assert_eq!(
        (at_terminal(&server, dir.path(), "kv put flag --flags 7").0, value("flag")),
        (Some(0), Some(Vec::new()))
    );
    // In a loop over the lines of a file, stdin contains those lines, and not the value.
    let output = run_with(&server, dir.path(), &["kv", "put", "marker"], b"next\n");
    assert_code(&output, 0);
    assert_eq!((stdout(&output).as_str(), value("marker")), ("written: marker\n", Some(Vec::new())));
    assert!(stderr(&output).contains("marker gets an empty value"), "{}", stderr(&output));
    assert_code(&run_with(&server, dir.path(), &["kv", "put", "password", "old"], b""), 0);
    assert_code(&run_with(&server, dir.path(), &["kv", "put", "password"], b"new\n"), 2);
    assert_eq!(value("password"), Some(b"old".to_vec()));
}

#[test]
fn irreversible_deletions_need_a_confirmation_and_cause_a_note_in_a_script() {
    let (server, dir) = set_up();
    server.put("large/a", b"blue");
    let value = || server.with(|s| s.entries.get("large/a").map(|entry| entry.value.clone()));
    for line in ["kv delete large/a", "kv delete --recurse large/", "kv put large/a green"] {
        let (code, text) = at_terminal(&server, dir.path(), line);
        assert!(text.contains("this cannot be undone: there are too many values"), "{line}: {text}");
        assert_eq!((code, value()), (Some(1), Some(b"blue".to_vec())), "{line}: {text}");
    }
    let output = run(&server, dir.path(), &["kv", "delete", "--recurse", "large/"]);
    assert_code(&output, 0);
    assert!(stderr(&output).contains("this cannot be undone: there are too many values"), "{}", stderr(&output));
    assert_eq!(value(), None);
}

#[test]
fn kv_undo_is_refused_if_the_newest_deletion_is_missing_from_the_history() {
    let (server, dir) = set_up();
    let row = |time: &str, what: &str| AuditRow {
        id: format!("{time}.0"),
        time: time.to_owned(),
        event: "kv.delete".to_owned(),
        who: "anna".to_owned(),
        from: String::new(),
        node: "n1".to_owned(),
        what: what.to_owned(),
        outcome: "ok".to_owned(),
    };
    // The first row is that of the kept deletion, and the second one is about another prefix.
    let kept = row("2026-01-01T00:00:21.000Z", r#"the keys under "app/": about 2"#);
    let other = row("2026-01-02T00:00:00.000Z", r#"the keys under "web/": about 13500"#);
    server.with(|s| s.audit = vec![kept, other]);
    let undo = || run(&server, dir.path(), &["kv", "undo", "app/", "--recurse", "--yes"]);
    assert!(stdout(&undo()).starts_with("restored 2 keys"));
    server.with(|s| s.entries.retain(|key, _| !key.starts_with("app/")));
    server.with(|s| s.audit.push(row("2026-01-03T00:00:00.000Z", r#"the keys under "app/", "x/": about 13500"#)));
    let refused = undo();
    assert_code(&refused, 1);
    assert!(stderr(&refused).contains("did not keep the newest deletion (2026-01-03"), "{}", stderr(&refused));
}

#[test]
fn keys_and_values_are_escaped_for_terminals_and_exact_for_scripts() {
    let (server, dir) = set_up();
    server.with(|s| s.entries.clear());
    server.put("a\u{1b}[31m", b"\x1b]0;title\x07text");
    let named = ["kv list", "kv get \"$(printf 'a\\033[31m')\"", "kv get \"$(printf 'b\\033[31m')\""];
    for line in named {
        let (_, text) = at_terminal(&server, dir.path(), line);
        assert!(text.contains("\\x1b") && !text.contains('\u{1b}'), "{line}: {text:?}");
    }
    let (_, table) = at_terminal(&server, dir.path(), "kv get --recurse");
    assert!(!table.contains('\u{1b}'), "{table:?}");
    // The server's error repeats the text that it does not understand.
    let refused = run_with(&server, dir.path(), &["batch", "-"], br#"{"ops":[{"op":"\u001b[31m"}]}"#);
    assert_code(&refused, 1);
    assert!(stderr(&refused).contains("\\x1b[31m") && !stderr(&refused).contains('\u{1b}'), "{}", stderr(&refused));
    assert_eq!(stdout(&run(&server, dir.path(), &["kv", "list"])), "a\u{1b}[31m\n");
    let mut command = konsulctl(&server, dir.path());
    let output = command.args(["kv", "get", "a\u{1b}[31m", "--raw"]).output().expect("run");
    assert_eq!(output.stdout, b"\x1b]0;title\x07text");
}
