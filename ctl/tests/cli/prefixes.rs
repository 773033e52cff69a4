//! The rule that all commands have for prefixes.

use super::{
    run::{assert_code, run_with, stderr},
    server::Server,
};
use tempfile::tempdir;

#[test]
fn every_command_refuses_a_prefix_without_a_final_slash_before_it_sends_a_request() {
    let server = Server::start();
    let dir = tempdir().expect("directory");
    for (line, input) in [
        ("kv get app --recurse", ""),
        ("kv get app --keys", ""),
        ("kv list app", ""),
        ("kv delete app --recurse", ""),
        ("kv delete app --recurse --forget", ""),
        ("kv forget app --recurse", ""),
        ("kv history app --recurse", ""),
        ("kv undo app --recurse --yes", ""),
        ("kv watch --prefix app", ""),
        ("kv export app", ""),
        ("kv import --prefix app", ""),
        ("kv import --strip-prefix app", ""),
        ("watch prefix app --directory files", ""),
        ("apply --init app config", ""),
        ("snapshot diff backups app --at-index 1", ""),
        ("bench put --prefix app", ""),
        ("txn -", r#"[{"KV":{"verb":"delete-tree","Key":"app"}}]"#),
        ("batch -", r#"{"ops":[{"op":"delete-tree","prefix":"app"}]}"#),
    ] {
        let output = run_with(&server, dir.path(), &line.split(' ').collect::<Vec<_>>(), input.as_bytes());
        assert!(stderr(&output).contains("end with a slash: write 'app/'"), "{line}: {}", stderr(&output));
        assert_code(&output, 2);
        assert_eq!(server.with(|s| s.requests.clone()), [""; 0], "{line}");
    }
}

#[test]
fn a_watch_that_writes_no_files_runs_without_the_slash_and_warns() {
    let server = Server::start();
    let dir = tempdir().expect("directory");
    let output = run_with(&server, dir.path(), &["watch", "prefix", "app", "--once", "--", "true"], b"");
    assert_code(&output, 0);
    assert!(stderr(&output).contains("write 'app/' to leave them out"), "{}", stderr(&output));
}
