//! `bench`: its effects on a server, and its output.

use super::{
    run::{assert_code, konsulctl, run, stderr, stdout},
    server::Server,
};
use serde_json::Value;
use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    process::Stdio,
    time::{Duration, Instant},
};

fn bench(server: &Server, args: &[&str]) -> Value {
    let dir = tempfile::tempdir().expect("directory");
    let output = run(server, dir.path(), &[&["--json", "bench"], args].concat());
    assert_code(&output, 0);
    serde_json::from_str(&stdout(&output)).expect("json")
}

fn count_requests(server: &Server, word: &str) -> usize {
    server.with(|s| s.requests.iter().filter(|r| r.contains(word)).count())
}

#[test]
fn the_requested_number_of_operations_is_done_and_reported() {
    let server = Server::start();
    let args = ["put", "--clients", "3", "--requests", "100", "--warmup", "0s", "--keys", "10", "--value-size", "100"];
    let report = bench(&server, &[&args[..], &["--keep"]].concat());
    assert_eq!(
        (&report["op"], &report["ops"], &report["errors"]),
        (&"put".into(), &100.into(), &serde_json::json!({}))
    );
    assert_eq!(count_requests(&server, "PUT /v1/kv/bench/"), 100);
    assert!(server.with(|s| !s.entries.is_empty() && s.entries.values().all(|e| e.value.len() == 100)));
    let at = |name: &str| report[name].as_u64().expect(name);
    assert!(at("p50_us") > 0 && at("p50_us") <= at("p90_us") && at("p90_us") <= at("p99_us"), "{report}");
    assert!(at("p99_us") <= at("p999_us") && at("p999_us") <= at("max_us") && at("ops_per_s") > 0, "{report}");
}

#[test]
fn a_run_removes_its_own_keys_and_no_others() {
    let (server, dir) = (Server::start(), tempfile::tempdir().expect("directory"));
    server.put("app/color", b"blue");
    server.put("bench/notes", b"mine");
    let left = || server.with(|s| s.entries.keys().cloned().collect::<Vec<_>>());
    let args = ["--clients", "2", "--requests", "50", "--warmup", "0s", "--keys", "20"];
    for run_of in ["put", "get", "mixed", "cas"] {
        let output = run(&server, dir.path(), &[&["bench", run_of], &args[..]].concat());
        assert_code(&output, 0);
        assert!(stderr(&output).contains("this cluster holds data"), "{}", stderr(&output));
        assert_eq!(left(), ["app/color", "bench/notes"], "after {run_of}");
    }
    // Existing keys are used and kept.
    bench(&server, &["load", "--keys", "20"]);
    let output = run(&server, dir.path(), &[&["bench", "put"], &args[..]].concat());
    assert!(stderr(&output).contains("not removed"), "{}", stderr(&output));
    assert_eq!(left().len(), 22);
}

#[test]
fn the_rate_limit_is_respected() {
    let server = Server::start();
    let args = ["put", "--clients", "2", "--rate", "20", "--requests", "10", "--warmup", "0s"];
    let report = bench(&server, &args);
    assert_eq!(report["ops"], 10);
    assert!(report["seconds"].as_f64().expect("seconds") >= 0.4, "{report}");
    // At this rate, the second operation of the first client would start only after a hundred seconds.
    let args = ["put", "--clients", "100", "--rate", "1", "--duration", "300ms", "--warmup", "0s"];
    let report = bench(&server, &args);
    assert_eq!(report["ops"], 1);
    assert!(report["seconds"].as_f64().expect("seconds") < 50.0, "{report}");
}

#[test]
fn reads_load_missing_keys_and_use_the_given_consistency() {
    let server = Server::start();
    let common = ["--clients", "2", "--requests", "50", "--warmup", "0s", "--keys", "200", "--keep"];
    let report = bench(&server, &[&["get", "--mode", "stale"], &common[..]].concat());
    assert_eq!(
        (&report["ops"], &report["mode"], &report["errors"]),
        (&50.into(), &"stale".into(), &serde_json::json!({}))
    );
    assert_eq!((count_requests(&server, "PUT /v1/txn"), count_requests(&server, "?stale")), (4, 50));
    let report = bench(&server, &[&["mixed", "--mode", "strong", "--write-percent", "50"], &common[..]].concat());
    assert_eq!(report["ops"], 50);
    let (reads, writes) = (count_requests(&server, "?consistent"), count_requests(&server, "PUT /v1/kv/"));
    assert!(reads + writes == 50 && reads > 5 && writes > 5, "{reads} reads, {writes} writes");
}

#[test]
fn cas_conflicts_are_counted_separately() {
    let server = Server::start();
    let args = ["cas", "--clients", "8", "--requests", "400", "--warmup", "0s", "--keys", "1"];
    let report = bench(&server, &args);
    let ops = report["ops"].as_u64().expect("ops");
    let conflicts = report["errors"]["cas_conflict"].as_u64().unwrap_or(0);
    assert_eq!(ops + conflicts, 400, "{report}");
    assert!(ops > 0 && conflicts > 0, "{report}");
}

#[test]
fn every_watcher_is_woken_in_every_round() {
    let server = Server::start();
    let report = bench(&server, &["watch", "--watchers", "20", "--rounds", "3", "--settle", "20ms"]);
    assert_eq!(
        (&report["ops"], &report["errors"], &report["watchers"]),
        (&3.into(), &serde_json::json!({}), &20.into())
    );
    assert_eq!(count_requests(&server, "&wait="), 60);
}

#[test]
fn every_load_method_writes_each_key_once() {
    for (via, requests) in [("txn", "PUT /v1/txn"), ("batch", "PUT /v1/batch"), ("put", "PUT /v1/kv/")] {
        let server = Server::start();
        bench(&server, &["load", "--keys", "130", "--value-size", "64", "--via", via, "--clients", "2"]);
        assert_eq!(server.with(|s| (s.entries.len(), s.index)), (130, 140), "{via}");
        assert!(count_requests(&server, requests) > 0, "{via}");
    }
}

#[test]
fn failures_are_reported_by_kind_and_a_run_without_a_success_fails() {
    let (server, dir) = (Server::start(), tempfile::tempdir().expect("directory"));
    server.with(|s| s.is_leaderless = true);
    let args = ["--json", "bench", "put", "--clients", "2", "--requests", "10", "--warmup", "0s"];
    let output = run(&server, dir.path(), &args);
    assert_code(&output, 10);
    let report: Value = serde_json::from_str(&stdout(&output)).expect("json");
    assert_eq!(report["errors"], serde_json::json!({"status_500": 10}));
}

#[test]
fn the_leader_is_found_and_a_dead_server_is_skipped() {
    let server = Server::start();
    let servers = format!("http://127.0.0.1:1,{}", server.url());
    for how in ["--leader-only", "--spread"] {
        let args = ["--server", &servers, "put", how, "--clients", "2", "--requests", "10", "--warmup", "0s"];
        assert_eq!(bench(&server, &args)["ops"], 10, "{how}");
    }
}

/// Runs `bench put --acked` with 40 keys, each written once.
fn put_acked(server: &Server, dir: &Path) {
    let args = ["bench", "put", "--acked", "acked", "--clients", "3", "--requests", "40", "--warmup", "0s", "--json"];
    let output = run(server, dir, &args);
    assert_code(&output, 0);
    let report: Value = serde_json::from_str(&stdout(&output)).expect("json");
    assert_eq!((&report["ops"], &report["keys"]), (&40.into(), &40.into()));
    assert!(report["longest_gap_ms"].is_u64(), "{report}");
}

#[test]
fn bench_records_each_acknowledged_key_once_and_uses_new_keys_in_each_run() {
    let (server, dir) = (Server::start(), tempfile::tempdir().expect("directory"));
    for runs in 1..=2 {
        put_acked(&server, dir.path());
        let acked = fs::read_to_string(dir.path().join("acked")).expect("acked");
        let keys: BTreeSet<&str> = acked.lines().collect();
        assert_eq!(keys.len(), 40);
        server.with(|s| {
            assert!(keys.iter().all(|key| s.entries.contains_key(*key)));
            assert_eq!(s.entries.len(), 40 * runs);
        });
    }
}

#[test]
fn keys_that_were_not_acknowledged_are_not_recorded() {
    let (server, dir) = (Server::start(), tempfile::tempdir().expect("directory"));
    server.with(|s| s.is_leaderless = true);
    let args = ["bench", "put", "--acked", "acked", "--clients", "2", "--requests", "10", "--warmup", "0s"];
    assert_code(&run(&server, dir.path(), &args), 10);
    assert_eq!(fs::read_to_string(dir.path().join("acked")).expect("acked"), "");
    let output = run(&server, dir.path(), &["bench", "check", "--acked", "acked"]);
    assert_code(&output, 1);
    assert!(stderr(&output).contains("nothing was acknowledged"), "{}", stderr(&output));
}

#[test]
fn bench_check_reads_every_key_from_every_server_and_lists_the_missing_keys() {
    let (server, other) = (Server::start(), Server::start());
    let dir = tempfile::tempdir().expect("directory");
    put_acked(&server, dir.path());
    let acked = fs::read_to_string(dir.path().join("acked")).expect("acked");
    let lost = acked.lines().nth(7).expect("a key").to_owned();
    acked.lines().filter(|key| *key != lost).for_each(|key| other.put(key, b"x"));

    let output = run(&server, dir.path(), &["bench", "check", "--acked", "acked"]);
    assert_code(&output, 0);
    assert_eq!(count_requests(&server, "?consistent"), 40);

    let servers = format!("{},{}", server.url(), other.url());
    let args = ["--server", &servers, "--json", "bench", "check", "--acked", "acked", "--mode", "stale"];
    let output = run(&server, dir.path(), &args);
    assert_code(&output, 1);
    let report: Value = serde_json::from_str(&stdout(&output)).expect("json");
    assert_eq!((&report["keys"], &report["missing"]), (&40.into(), &1.into()));
    assert_eq!(report["missing_keys"], serde_json::json!([lost]));
    let missing: Vec<&Value> = report["servers"].as_array().expect("servers").iter().map(|s| &s["missing"]).collect();
    assert_eq!(missing, [0, 1]);
    assert_eq!((count_requests(&server, "?stale"), count_requests(&other, "?stale")), (40, 40));
}

#[test]
fn bench_check_fails_if_a_server_cannot_be_read() {
    let (server, dir) = (Server::start(), tempfile::tempdir().expect("directory"));
    put_acked(&server, dir.path());
    let servers = format!("{},http://127.0.0.1:1", server.url());
    let output = run(&server, dir.path(), &["--server", &servers, "bench", "check", "--acked", "acked"]);
    assert_code(&output, 1);
    assert!(stderr(&output).contains("read from http://127.0.0.1:1: connect"), "{}", stderr(&output));
}

#[test]
fn bench_continues_after_a_leaderless_period_and_reports_it_as_the_longest_gap() {
    let (server, dir) = (Server::start(), tempfile::tempdir().expect("directory"));
    let mut bench = konsulctl(&server, dir.path());
    bench.args(["bench", "put", "--clients", "2", "--duration", "3s", "--warmup", "0s", "--json"]);
    let child = bench.stdout(Stdio::piped()).spawn().expect("run konsulctl");
    server.wait_until(|s| s.entries.len() > 10);
    server.with(|s| s.is_leaderless = true);
    let (begin, seen) = (Instant::now(), server.with(|s| s.requests.len()));
    server.wait_until(|s| s.requests.len() > seen + 100 && begin.elapsed() > Duration::from_millis(200));
    let (index, gap) = (server.with(|s| s.index), begin.elapsed());
    server.with(|s| s.is_leaderless = false);
    server.wait_until(|s| s.index > index);
    let output = child.wait_with_output().expect("wait");
    assert_code(&output, 0);
    let report: Value = serde_json::from_str(&stdout(&output)).expect("json");
    let reported = Duration::from_millis(report["longest_gap_ms"].as_u64().expect("gap") + 1);
    // The last response before the gap may arrive after its beginning.
    assert!(reported >= gap / 2, "{reported:?} reported, {gap:?} made");
}
