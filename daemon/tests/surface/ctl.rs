//! konsulctl with a real cluster: it covers every operation of the route table, and each command has the documented effect.

mod access;
mod coverage;
mod restart;

use crate::support::ctl::konsulctl;
use crate::support::http::advised_admin_socket;
use crate::support::wait::ensure;
use crate::support::{Cluster, wait_until};
use crate::surface::three_voters;
use coverage::COVERAGE;
use konsuld::http::{Method, ROUTES, Route};
use serde_json::Value;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::process::{Command, Output, Stdio};

/// Runs konsulctl in a separate directory, and records its command lines.
struct Ctl {
    dir: tempfile::TempDir,
    commands: RefCell<Vec<String>>,
    /// The access token for the servers. Empty if there is none.
    token: RefCell<String>,
}

impl Ctl {
    fn new() -> Ctl {
        Ctl { dir: tempfile::tempdir().unwrap(), commands: RefCell::default(), token: RefCell::default() }
    }

    fn command(&self, node: SocketAddr, line: &str) -> Command {
        self.commands.borrow_mut().push(line.to_owned());
        let mut command = Command::new(konsulctl());
        command.env("XDG_STATE_HOME", self.dir.path());
        command.env("KONSUL_HTTP_ADDR", format!("http://{node}")).current_dir(self.dir.path());
        command.env("KONSUL_HTTP_TOKEN", self.token.borrow().as_str());
        command.args(line.split(' ')).stdin(Stdio::null());
        command
    }

    fn run(&self, node: SocketAddr, line: &str) -> Output {
        let output = self.command(node, line).output().unwrap();
        // Like an operator, it repeats an administrative command on the admin socket.
        let printed = [&output.stderr, &output.stdout].map(|bytes| String::from_utf8_lossy(bytes)).concat();
        match advised_admin_socket(&printed) {
            Some(socket) => {
                self.command(node, line).env("KONSUL_HTTP_ADDR", format!("unix://{socket}")).output().unwrap()
            }
            None => output,
        }
    }

    /// Returns the output of a command, which must succeed.
    #[track_caller]
    fn run_ok(&self, node: SocketAddr, line: &str) -> String {
        let output = self.run(node, line);
        let (out, err) = (text(&output.stdout), text(&output.stderr));
        assert_eq!(output.status.code(), Some(0), "konsulctl {line}\nstdout: {out}\nstderr: {err}");
        out
    }

    #[track_caller]
    fn json(&self, node: SocketAddr, line: &str) -> Value {
        serde_json::from_str(&self.run_ok(node, &format!("{line} --json"))).unwrap()
    }

    /// Returns the error message of a command, which must fail with code 1.
    #[track_caller]
    fn run_failing(&self, node: SocketAddr, line: &str) -> String {
        let output = self.run(node, line);
        let (out, err) = (text(&output.stdout), text(&output.stderr));
        assert_eq!(output.status.code(), Some(1), "konsulctl {line}\nstdout: {out}\nstderr: {err}");
        err
    }

    /// Runs a command with this text on stdin, and returns its exit code and output.
    fn with_stdin(&self, node: SocketAddr, line: &str, stdin: &str) -> (Option<i32>, String) {
        let mut command = self.command(node, line);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(stdin.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        (output.status.code(), text(&output.stdout))
    }

    fn file(&self, name: &str) -> String {
        std::fs::read_to_string(self.dir.path().join(name)).unwrap()
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

fn count(listed: &str) -> usize {
    listed.lines().count()
}

/// Routes for programs: for the web page, for registration and discovery by Consul's clients and Prometheus, for signed tokens and their keys, and for
/// agents. konsulctl has its own commands for users, which use some of these routes.
const APPLICATION_ROUTES: [&str; 19] = [
    "/.well-known/",
    "/v1/acl/bootstrap",
    "/v1/acl/list",
    "/v1/agent/",
    "/v1/catalog/",
    "/v1/cluster/keys/",
    "/v1/cluster/restart-impact/",
    "/v1/coordinate/",
    "/v1/event/",
    "/v1/health/",
    "/v1/internal/agent/",
    "/v1/internal/link/",
    // packaging/tests/migrate.bats covers these, because they need Consul and systemd.
    "/v1/internal/migration/",
    // tests/cluster/reboot.rs and packaging/tests/reboots.bats cover these.
    "/v1/internal/reboot/",
    // tests/faults/settings.rs covers these, with the services that use them.
    "/v1/internal/settings/",
    "/v1/prometheus/",
    "/v1/query",
    "/v1/session/",
    "/t/",
];

/// Returns whether a route is only another spelling of an operation, or is meant for programs.
fn needs_no_command(route: &Route) -> bool {
    let is_for_clients = APPLICATION_ROUTES.iter().any(|family| route.template().starts_with(family));
    let by_put = |other: &Route| other.method == Method::Put && other.template() == route.template();
    let is_greeting = route.template() == "/";
    // In these routes, POST creates an object and PUT changes it.
    let is_spelling = route.method == Method::Post && !route.template().starts_with("/v1/identity/");
    is_greeting || is_for_clients || (is_spelling && ROUTES.iter().any(by_put))
}

#[test]
fn the_coverage_table_of_konsulctl_matches_the_route_table() {
    let named = |route: &'static Route| (route.method.name(), route.template());
    let routes: BTreeSet<_> = ROUTES.iter().filter(|route| !needs_no_command(route)).map(named).collect();
    let covered: BTreeSet<_> = COVERAGE.iter().map(|(method, path, _)| (*method, *path)).collect();
    assert_eq!(covered, routes);
}

/// These need no trial, so no service has to run.
fn settings(ctl: &Ctl, node: SocketAddr) {
    assert_eq!(ctl.run_ok(node, "settings set proxy.except=localhost"), "changed: proxy.except\n");
    assert_eq!(ctl.run_ok(node, "settings set proxy.except=localhost"), "unchanged\n");
    assert_eq!(ctl.run_ok(node, "settings show"), "proxy.except  localhost\n");
    assert_eq!(ctl.json(node, "settings unset proxy.except")["changed"][0], "proxy.except");
    assert!(ctl.run_failing(node, "settings set backup.to=/mnt/backups").contains("would reveal every key"));
    assert!(ctl.run_failing(node, "settings import").contains("no backup service"));
}

fn keys(ctl: &Ctl, node: SocketAddr) {
    ctl.run_ok(node, "kv put app/color blue --flags 42");
    assert_eq!(ctl.run_ok(node, "kv get app/color"), "blue\n");
    assert_eq!(ctl.run_ok(node, "kv get app/color --raw --consistent"), "blue");
    let entry = ctl.json(node, "kv get app/color");
    assert_eq!((&entry["Value"], &entry["Flags"]), (&"Ymx1ZQ==".into(), &42.into()));
    let index = entry["ModifyIndex"].as_u64().unwrap();
    ctl.run_ok(node, &format!("kv cas app/color green --index {index}"));
    ctl.run_failing(node, &format!("kv cas app/color red --index {index}"));
    assert_eq!(ctl.run_ok(node, "kv get app/color"), "green\n");
    ctl.run_ok(node, "kv cas app/size 10 --index 0");
    assert_eq!(ctl.run_ok(node, "kv list app/"), "app/color\napp/size\n");
    assert_eq!(ctl.run_ok(node, "kv list --separator /"), "app/\n");
    ctl.run_ok(node, "kv delete app/size");
    assert!(ctl.run_failing(node, "kv get app/size").contains("no such key: app/size"));
    ctl.run_ok(node, "kv delete app/ --recurse");
    assert_eq!(ctl.run_ok(node, "kv list"), "");
}

fn multi_key_commands(ctl: &Ctl, node: SocketAddr) {
    let set = r#"[{"KV":{"Verb":"set","Key":"t/a","Value":"MQ=="}},{"KV":{"Verb":"get","Key":"t/a"}}]"#;
    let (code, out) = ctl.with_stdin(node, "txn -", set);
    assert_eq!(code, Some(0));
    assert!(out.contains("t/a"), "{out}");
    let check = r#"[{"KV":{"Verb":"check-not-exists","Key":"t/a"}},{"KV":{"Verb":"set","Key":"t/b","Value":"MQ=="}}]"#;
    assert_eq!(ctl.with_stdin(node, "txn -", check).0, Some(1));
    ctl.run_failing(node, "kv get t/b");
    let batch = r#"{"ops":[{"op":"set","key":"t/c","value":"MQ=="},{"op":"delete","key":"t/a"}]}"#;
    let (code, out) = ctl.with_stdin(node, "batch -", batch);
    assert_eq!(code, Some(0));
    assert!(out.starts_with("2 of 2 operations applied"), "{out}");
    assert_eq!(ctl.run_ok(node, "kv list t/"), "t/c\n");
    let stale =
        r#"{"atomic":true,"ops":[{"op":"cas","key":"t/c","value":"Mg==","index":1},{"op":"delete","key":"t/c"}]}"#;
    assert_eq!(ctl.with_stdin(node, "batch -", stale).0, Some(1));
    assert_eq!(ctl.run_ok(node, "kv get t/c"), "1\n");
}

fn watch(ctl: &Ctl, cluster: &Cluster) {
    let (follower, leader) = (cluster.nodes[cluster.followers()[0]].http, cluster.nodes[cluster.leader()].http);
    ctl.run_ok(leader, "kv put w/key before");
    let mut command = ctl.command(follower, "kv watch --prefix w/ --once --json");
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut line = || -> Value { serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap() };
    let first = line();
    assert_eq!((&first["event"], &first["key"]), (&"present".into(), &"w/key".into()));
    ctl.run_ok(leader, "kv put w/key after");
    let second = line();
    assert_eq!((&second["event"], &second["value"]), (&"set".into(), &"YWZ0ZXI=".into()));
    assert!(second["index"].as_u64() > first["index"].as_u64());
    assert_eq!(child.wait().unwrap().code(), Some(0), "--once ends after the change");
}

fn export_and_import(ctl: &Ctl, cluster: &Cluster, node: SocketAddr) {
    let lines: String =
        (0..1500).map(|n| format!("{{\"key\":\"i/{n:04}\",\"value\":\"dg==\",\"flags\":{n}}}\n")).collect();
    std::fs::write(ctl.dir.path().join("in.ndjson"), lines).unwrap();
    ctl.run_ok(node, "kv import in.ndjson --batch 100");
    assert_eq!(count(&ctl.run_ok(node, "kv list i/")), 1500);
    cluster.assert_digests_equal();
    ctl.run_ok(node, "kv export i/ --output out.ndjson");
    ctl.run_ok(node, "kv delete i/ --recurse");
    ctl.run_ok(node, "kv import out.ndjson --prefix copy/");
    ctl.run_ok(node, "kv export copy/ -o again.ndjson");
    assert_eq!(ctl.file("again.ndjson").replace("copy/", ""), ctl.file("out.ndjson"));
    assert_eq!(ctl.json(node, "kv get copy/i/0007")["Flags"], 7);
    cluster.assert_digests_equal();
}

fn backups(ctl: &Ctl, cluster: &Cluster, node: SocketAddr) {
    let saved = ctl.json(node, "snapshot save --format consul backup.snap");
    assert_eq!(saved, ctl.json(node, "snapshot inspect backup.snap"));
    let before = ctl.run_ok(node, "kv export");
    assert!(count(&before) >= 1500);
    ctl.run_ok(node, "kv put after/backup 1");
    ctl.run_ok(node, "snapshot follow --to followed --once");
    ctl.run_ok(node, "kv delete copy/ --recurse");
    assert_eq!(ctl.run(node, "snapshot restore backup.snap").status.code(), Some(2), "the restore was not confirmed");
    ctl.run_ok(node, "kv get after/backup");
    ctl.run_ok(node, "snapshot restore backup.snap --yes");
    assert_eq!(ctl.run_ok(node, "kv export"), before);
    cluster.assert_digests_equal();
    std::fs::write(ctl.dir.path().join("bad.snap"), "no backup").unwrap();
    for line in ["snapshot inspect bad.snap", "snapshot restore bad.snap --yes"] {
        assert_eq!(ctl.run(node, line).status.code(), Some(4), "{line}");
    }
    assert_eq!(ctl.run_ok(node, "kv export"), before);
}

fn archives(ctl: &Ctl, cluster: &Cluster, node: SocketAddr) {
    assert!(ctl.json(node, "snapshot status")["saved"]["index"].is_u64(), "each save reports itself");
    let reported = ctl.json(node, "snapshot save --verify --report reported.kbs");
    let status = ctl.json(node, "snapshot status");
    for done in ["saved", "verified"] {
        assert_eq!(
            (&status[done]["index"], &status[done]["bytes"]),
            (&reported["index"], &reported["bytes"]),
            "{done}"
        );
    }
    std::fs::write(ctl.dir.path().join("none.kbs"), "no backup").unwrap();
    assert_eq!(ctl.run(node, "snapshot verify --report none.kbs").status.code(), Some(4));
    assert_eq!(ctl.json(node, "snapshot status"), status, "a failure is counted, and changes nothing else");
    let metrics = ctl.run_ok(node, "metrics");
    let failures = |kind: &str, count: &str| {
        let is_it = |line: &str| line.starts_with("konsul_backup_failures_total{") && line.contains(kind);
        metrics.lines().any(|line| is_it(line) && line.ends_with(count))
    };
    assert!(failures("kind=\"rehearsal\"", " 1") && failures("kind=\"base\"", " 0"), "{metrics}");
    // Audit rows and reported failures are written in the background.
    let (digest, saved) = wait_until("nothing is written between a digest and a save", || {
        let _ = std::fs::remove_file(ctl.dir.path().join("backup.kbs"));
        let digest = ctl.json(node, "cluster digest");
        let saved = ctl.json(node, "snapshot save --verify backup.kbs");
        ensure(digest["index"] == saved["index"], format!("{digest} and {saved}")).map(|()| (digest, saved))
    });
    assert_eq!(saved["verified"], true);
    let inspected = ctl.json(node, "snapshot inspect backup.kbs");
    let verified = ctl.json(node, "snapshot verify backup.kbs");
    assert_eq!((&verified["archive"], &verified["digest"]), (&inspected, &inspected["digest"]));
    assert_eq!(digest["digest"], saved["digest"]);
    let before = ctl.run_ok(node, "kv export");
    ctl.run_ok(node, "kv put after/archive 1");
    assert_eq!(ctl.run(node, "snapshot restore backup.kbs").status.code(), Some(2), "the restore was not confirmed");
    let would = ctl.json(node, "snapshot restore backup.kbs --dry-run");
    assert_eq!((&would["dry_run"], &would["keys"]), (&true.into(), &saved["keys"]));
    ctl.run_ok(node, "kv get after/archive");
    let restored = ctl.json(node, "cluster snapshot restore --file backup.kbs --yes");
    assert_eq!((&restored["keys"], &restored["dry_run"]), (&saved["keys"], &false.into()));
    assert!(restored["index"].as_u64().unwrap() > saved["index"].as_u64().unwrap());
    assert_eq!(ctl.run_ok(node, "kv export"), before);
    cluster.assert_digests_equal();
    damaged_archives(ctl, node);
    assert_eq!(ctl.run_ok(node, "kv export"), before);
}

fn damaged_archives(ctl: &Ctl, node: SocketAddr) {
    let path = ctl.dir.path().join("bad.kbs");
    let good = std::fs::read(ctl.dir.path().join("backup.kbs")).unwrap();
    for at in [0, 9, 40, good.len() / 2, good.len() - 1] {
        let mut bad = good.clone();
        bad[at] ^= 1;
        std::fs::write(&path, &bad).unwrap();
        for line in ["snapshot inspect bad.kbs", "snapshot verify bad.kbs", "snapshot restore bad.kbs --yes"] {
            let output = ctl.run(node, line);
            assert_eq!(output.status.code(), Some(4), "{line}, byte {at}: {}", text(&output.stderr));
            assert!(text(&output.stderr).contains("damaged"), "{line}: {}", text(&output.stderr));
        }
    }
}

fn backup_destination(ctl: &Ctl, node: SocketAddr) {
    let mut files = Vec::new();
    for round in 0..3 {
        ctl.run_ok(node, &format!("kv put retention/{round} 1"));
        files.push(ctl.json(node, "snapshot save --to retention")["file"].as_str().unwrap().to_owned());
    }
    let listed = |line: &str| -> Vec<String> {
        let rows = ctl.json(node, line);
        rows.as_array().unwrap().iter().map(|row| row["file"].as_str().unwrap().to_owned()).collect()
    };
    files.reverse();
    assert_eq!(listed("snapshot list retention"), files);
    assert_eq!(ctl.run(node, "snapshot prune retention").status.code(), Some(2), "no rule");
    let planned = ctl.json(node, "snapshot prune retention --keep-last 1 --dry-run");
    let kept: Vec<bool> = planned.as_array().unwrap().iter().map(|row| row["kept"].as_bool().unwrap()).collect();
    assert_eq!(kept, [true, false, false]);
    assert_eq!(listed("snapshot list retention"), files);
    ctl.run_ok(node, "snapshot prune retention --keep-last 1");
    assert_eq!(listed("snapshot list retention"), files[..1]);
}

fn cluster_commands(ctl: &Ctl, cluster: &Cluster, node: SocketAddr) {
    let leader = &cluster.nodes[cluster.leader()].name;
    let status = ctl.json(node, "cluster status");
    assert_eq!((&status["leader"]["name"], status["members"].as_array().unwrap().len()), (&leader.as_str().into(), 3));
    let words = ctl.run_ok(node, "cluster status");
    assert!(words.contains("Quorum") && words.contains("2 of 3 voters"), "{words}");
    assert_eq!(ctl.json(node, "cluster leader")["name"], leader.as_str());
    assert_eq!(ctl.json(node, "cluster peers").as_array().unwrap().len(), 3);
    let index = status["node"]["applied_index"].as_u64().unwrap();
    let digest = ctl.json(node, &format!("cluster digest --index {index}"));
    assert!(digest["index"].as_u64() >= Some(index));
    assert_eq!(digest["digest"].as_str().unwrap().len(), 64);
    let snapshot = ctl.json(node, "cluster snapshot");
    assert!(snapshot["index"].as_u64() >= Some(index));
    let address = ctl.run_ok(node, "status leader");
    assert!(ctl.run_ok(node, "status peers").lines().any(|peer| peer == address.trim_end()), "{address}");
    assert_eq!(count(&ctl.run_ok(node, "status peers")), 3);
}

/// This cluster has static peers and has issued no join token, so it has no CA.
fn tokens_and_audit(ctl: &Ctl, node: SocketAddr) {
    assert!(ctl.run_failing(node, "cluster generate-token --ttl 30s").contains("a token lasts from 1m to 720h"));
    let token = ctl.run_ok(node, "cluster generate-token --bootstrap --nodes 3");
    assert!(token.starts_with("konsul-bootstrap-v1."));
    // A member can neither form another cluster nor join one.
    for command in ["cluster init".to_owned(), format!("cluster join {}", token.trim())] {
        let why = ctl.run_failing(node, &command);
        assert!(why.contains("already"), "{command}: {why}");
    }
    assert_eq!(ctl.json(node, "cluster tokens"), serde_json::json!([]));
    assert!(ctl.run_failing(node, "cluster revoke-token abcdefg2").contains("the token abcdefg2 does not exist"));
    for command in ["ca status", "ca rotate"] {
        let why = ctl.run_failing(node, command);
        assert!(why.contains("no certificate authority of its own"), "{command}: {why}");
    }
    // The first events: the cluster was formed, and two nodes joined and got their votes.
    let audit = ctl.json(node, "audit --limit 1000");
    let rows: Vec<(&str, &str)> = audit
        .as_array()
        .unwrap()
        .iter()
        .map(|row| (row["event"].as_str().unwrap(), row["who"].as_str().unwrap()))
        .collect();
    assert_eq!(rows[0], ("cluster.init", "configuration"), "{rows:?}");
    let of = |event: &str| rows.iter().filter(|(found, _)| *found == event).count();
    assert_eq!((of("join"), of("member.promote")), (2, 2), "{rows:?}");
}

fn node_commands(ctl: &Ctl, node: SocketAddr, name: &str) {
    assert_eq!(ctl.run_ok(node, "health"), "live\nready\n");
    assert_eq!(ctl.run_ok(node, "health --live"), "live\n");
    assert_eq!(ctl.run_ok(node, "health --ready"), "ready\n");
    assert!(ctl.run_ok(node, "metrics").contains("konsul_raft_is_leader{"));
    assert_eq!(ctl.json(node, "agent self")["Config"]["NodeName"], name);
    assert!(ctl.run_ok(node, "ui").contains("ssh -L"), "the page is served");
    let document: Value = serde_json::from_str(&ctl.run_ok(node, "openapi")).unwrap();
    for route in &ROUTES {
        let operation = &document["paths"][route.template()][route.method.name().to_ascii_lowercase()];
        assert!(operation.is_object(), "{} {} is not in the document", route.method.name(), route.template());
    }
}

fn leadership(ctl: &Ctl, cluster: &Cluster) {
    let (from, to) = (cluster.leader(), cluster.followers()[0]);
    let name = &cluster.nodes[to].name;
    // The request goes to the third node, which is neither the old nor the new leader.
    let requested = cluster.nodes[3 - from - to].http;
    let moved = ctl.json(requested, &format!("cluster transfer-leadership --to {name}"));
    assert_eq!(moved["to"]["name"], name.as_str());
    wait_until("it leads", || {
        let now = cluster.leader();
        if now == to { Ok(()) } else { Err(format!("node {now} leads")) }
    });
    ctl.run_failing(requested, "cluster transfer-leadership --to n9");
    ctl.run_ok(requested, "cluster transfer-leadership");
    wait_until("another one leads", || {
        let now = cluster.leader();
        if now == to { Err(format!("node {now} leads")) } else { Ok(()) }
    });
}

fn states_and_versions(ctl: &Ctl, node: SocketAddr) {
    let compared = ctl.json(node, "cluster compare");
    let agreed = &compared["agreed"];
    assert!(compared["same"] == true && agreed.as_str().is_some_and(|digest| digest.len() == 64), "{compared}");
    let members = compared["members"].as_array().unwrap();
    assert!(
        members.len() == 3 && members.iter().all(|it| it["digest"] == *agreed && it["fenced"] == false),
        "{compared}"
    );
    assert!(ctl.run_ok(node, "cluster compare").contains("All 3 hold the same state"));
    let status = ctl.json(node, "upgrade status");
    assert!(status["cluster_version"] == status["newest"] && status["blocked"] == serde_json::json!([]), "{status}");
    assert!(ctl.run_ok(node, "upgrade status").contains("nothing"));
    let finalized = ctl.json(node, "upgrade finalize");
    assert_eq!(finalized["from"], finalized["to"]);
    assert!(ctl.run_ok(node, "cluster can-restart --wait 20s").starts_with("yes"));
}

fn locks(ctl: &Ctl, node: SocketAddr) {
    ctl.run_ok(node, "lock jobs/backup -- true");
    assert_eq!(ctl.run_ok(node, "sessions list"), "no sessions\n");
    assert_eq!(ctl.run_ok(node, "sessions"), "no sessions\n");
    assert!(ctl.run_failing(node, "sessions end 8d2c9f0e-5f0b-4a6e-9d5c-1f2e3a4b5c6d").contains("no such session"));
    ctl.run_ok(node, "kv delete jobs/backup");
}

fn discovery(ctl: &Ctl, node: SocketAddr, name: &str) {
    assert!(ctl.run_ok(node, "services").contains("consul"));
    assert!(ctl.run_ok(node, "nodes").contains(name));
    assert!(ctl.run_ok(node, &format!("nodes allow {name} web")).starts_with("unchanged"));
    assert!(ctl.run_failing(node, &format!("nodes withdraw {name} web")).contains("is a server"));
}

fn autopilot(ctl: &Ctl, cluster: &Cluster, node: SocketAddr) {
    assert_eq!(ctl.json(node, "autopilot get")["ServerStabilizationTime"], "10s");
    let set = ctl.json(node, "autopilot set --server-stabilization-time 7s --min-quorum 1");
    assert_eq!((&set["ServerStabilizationTime"], &set["MinQuorum"]), (&"7s".into(), &1.into()));
    // Settings that the command does not name remain unchanged.
    ctl.run_ok(node, "autopilot set --max-trailing-logs 500");
    let words = ctl.run_ok(node, "autopilot get");
    assert!(words.contains("500") && words.contains("7s"), "{words}");
    assert_eq!(ctl.run(node, "autopilot set").status.code(), Some(2));
    let leader = &cluster.nodes[cluster.leader()].name;
    // The leader is new, and has to hear from every server first.
    let health = wait_until("all servers are well", || {
        let output = ctl.run(node, "autopilot health --json");
        if output.status.success() { Ok(output.stdout) } else { Err(text(&output.stdout)) }
    });
    let health: Value = serde_json::from_slice(&health).unwrap();
    assert_eq!((&health["Healthy"], &health["FailureTolerance"]), (&true.into(), &1.into()));
    let words = ctl.run_ok(node, "autopilot health");
    assert!(words.contains("alive") && words.contains(leader), "{words}");
    let state = ctl.json(node, "autopilot state");
    assert_eq!(state["Servers"][state["Leader"].as_str().unwrap()]["Name"], leader.as_str());
    assert_eq!(state["Voters"].as_array().unwrap().len(), 3);
    assert!(ctl.run_ok(node, "autopilot state").contains("voter"));
}

fn consul_member_commands(ctl: &Ctl, cluster: &Cluster, node: SocketAddr) {
    let raft = ctl.json(node, "operator raft list-peers");
    let servers = raft["Servers"].as_array().unwrap();
    assert_eq!(servers.len(), 3);
    assert_eq!(count(&ctl.run_ok(node, "operator raft list-peers")), 4, "a header and a line each");
    let (before, target) = (cluster.leader(), servers.iter().find(|server| server["Leader"] == false).unwrap());
    let (id, name) = (target["ID"].as_str().unwrap(), target["Node"].as_str().unwrap());
    ctl.run_ok(node, &format!("operator raft transfer-leader --id {id}"));
    wait_until("it leads", || {
        let now = cluster.leader();
        if cluster.nodes[now].name == name { Ok(()) } else { Err(format!("node {now} leads, {before} did")) }
    });
    assert!(ctl.run_failing(node, "operator raft transfer-leader --id nobody").contains("was not found"));
    // This command has the same safety checks as `cluster remove`.
    assert!(ctl.run_failing(node, &format!("operator raft remove-peer --id {id}")).contains("none of them could fail"));
    assert!(ctl.run_failing(node, "operator raft remove-peer --address 1.2.3.4:1").contains("was not found"));
    assert_eq!(ctl.run(node, "operator raft remove-peer").status.code(), Some(2));
}

/// These static peers have no CA, so they cannot encrypt private keys.
fn identities(ctl: &Ctl, node: SocketAddr) {
    let refused = ctl.run_failing(node, "tenant create acme --issuer https://id.example.net/t/acme");
    assert!(refused.contains("`konsulctl cluster generate-token` creates one"), "{refused}");
    assert_eq!(ctl.json(node, "tenant list"), serde_json::json!([]));
    let client = "--tenant acme";
    for line in [
        "tenant show acme".to_owned(),
        "tenant set acme --ttl 5m".to_owned(),
        "tenant rotate acme".to_owned(),
        "tenant delete acme".to_owned(),
        format!("client list {client}"),
        format!("client show web {client}"),
        format!("client create web {client} --audience orders"),
        format!("client set web {client} --scope read"),
        format!("client secret web {client}"),
        format!("client delete web {client}"),
    ] {
        assert!(ctl.run_failing(node, &line).contains("the tenant \"acme\" does not exist"), "{line}");
    }
}

/// Removes nodes until one is left.
fn membership(ctl: &Ctl, cluster: &Cluster) {
    let [first, second] = cluster.followers()[..] else { panic!("three nodes have two followers") };
    let (leader, first, second) = (&cluster.nodes[cluster.leader()], &cluster.nodes[first], &cluster.nodes[second]);
    assert!(ctl.run_failing(leader.http, &format!("cluster demote {}", first.name)).contains("--force"));
    let demoted = ctl.json(leader.http, &format!("cluster demote {} --force", first.name));
    assert_eq!((&demoted["voters"], &demoted["failure_tolerance"]), (&2.into(), &0.into()));
    let words = ctl.run_ok(second.http, &format!("cluster promote {}", first.name));
    assert!(words.contains("votes") && words.contains("3 voters; the cluster tolerates 1 failure"), "{words}");
    assert!(ctl.run_failing(leader.http, "cluster remove n9").contains("no member"));
    assert!(ctl.run_failing(second.http, "cluster leave").contains("--force"));
    let words = ctl.run_ok(leader.http, &format!("cluster remove {} --force", first.name));
    assert!(words.contains("was removed from the cluster; 2 voters"), "{words}");
    assert_eq!(first.wait_exit().code(), Some(3));
    let left = ctl.json(second.http, "cluster leave");
    assert_eq!((&left["name"], &left["voters"]), (&second.name.as_str().into(), &1.into()));
    assert_eq!(second.wait_exit().code(), Some(3));
    assert!(ctl.run_failing(leader.http, "cluster leave --force").contains("the only voter"));
    assert_eq!(ctl.json(leader.http, "cluster peers").as_array().unwrap().len(), 1);
    assert!(leader.client().put("last", "", b"key").unwrap().is_true());
    assert!(leader.client().request("DELETE", "/v1/kv/?recurse", b"").unwrap().is_true());
    // Audit rows are written with a short delay.
    wait_until("all of it is in the audit", || {
        let audit = ctl.run_ok(leader.http, "audit --limit 1000");
        let members = ["member.demote", "member.promote", "member.remove", "member.leave", "leader.transfer"];
        let others =
            ["autopilot.set", "kv.restore", "kv.delete", "the keys under \"app/\": about 1", "all keys: about"];
        if members.iter().chain(&others).all(|kind| audit.contains(kind)) { Ok(()) } else { Err(audit) }
    });
}

#[test]
fn every_command_works_on_a_follower() {
    let cluster = Cluster::start_static(3);
    let ctl = Ctl::new();
    let follower = &cluster.nodes[cluster.followers()[0]];
    keys(&ctl, follower.http);
    multi_key_commands(&ctl, follower.http);
    locks(&ctl, follower.http);
    discovery(&ctl, follower.http, &follower.name);
    watch(&ctl, &cluster);
    export_and_import(&ctl, &cluster, follower.http);
    backups(&ctl, &cluster, follower.http);
    archives(&ctl, &cluster, follower.http);
    backup_destination(&ctl, follower.http);
    cluster_commands(&ctl, &cluster, follower.http);
    tokens_and_audit(&ctl, follower.http);
    node_commands(&ctl, follower.http, &follower.name);
    states_and_versions(&ctl, follower.http);
    leadership(&ctl, &cluster);
    autopilot(&ctl, &cluster, follower.http);
    consul_member_commands(&ctl, &cluster, follower.http);
    membership(&ctl, &cluster);
    access::acl_commands(&ctl, follower.http, &format!("--server unix://{}/admin.sock", follower.data_dir.display()));
    identities(&ctl, follower.http);
    settings(&ctl, follower.http);
    let requested = ctl.commands.borrow();
    // The tests of the cluster try `notify` with receivers, and links with another datacenter.
    for (method, path, command) in COVERAGE.iter().filter(|(_, _, it)| *it != "notify" && !it.contains("link")) {
        let was_asked = requested.iter().any(|line| line == command || line.starts_with(&format!("{command} ")));
        assert!(was_asked, "`konsulctl {command}`, which reaches {method} {path}, was not tried");
    }
}

#[test]
fn konsulctl_reports_an_unreachable_server_and_tries_the_next_one() {
    let cluster = three_voters("");
    let ctl = Ctl::new();
    let (gone, rest) = (&cluster.nodes[cluster.followers()[0]], &cluster.nodes[cluster.leader()]);
    gone.kill9();
    let why = ctl.run_failing(gone.http, "kv get a");
    assert!(why.contains(&gone.http.to_string()), "{why}");
    let line = format!("--server http://{},http://{} kv put a b", gone.http, rest.http);
    ctl.run_ok(gone.http, &line);
    assert_eq!(ctl.run_ok(rest.http, "kv get a"), "b\n");
}
