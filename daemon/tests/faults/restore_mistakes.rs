//! Mistakes with `konsulctl snapshot restore`. Each is refused with the next step, or ends right.

use crate::support::agents::{join, token_of, wait_status};
use crate::support::archives::put;
use crate::support::ctl::konsulctl as program;
use crate::support::{Cluster, Node, Options, joined_cluster, konsulctl, send_as};
use serde_json::{Value, json};
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

const EXIT_REFUSED: i32 = 3;
const EXIT_PARTIAL: i32 = 7;
const READ_ALL: &str = r#"key_prefix "" { policy = "read" }"#;

/// Checks the exit code and the output of a command.
#[track_caller]
fn assert_exit(node: &Node, line: &str, code: i32, words: &str) {
    let output = konsulctl::run(node, line);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(code) && text.contains(words), "{line}: {}: {text}", output.status);
}

fn spawn(node: &Node, line: &str) -> Child {
    let mut command = Command::new(program());
    command.env("KONSUL_HTTP_ADDR", konsulctl::admin_socket(node)).args(line.split(' '));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Writes this value to two keys.
fn write_color(node: &Node, color: &str) {
    for key in ["a", "b"] {
        put(node, key, color);
    }
}

/// Returns the value of both keys, which a restore never mixes.
fn read_color(node: &Node) -> String {
    let [a, b] = ["a", "b"].map(|key| node.client().get(&format!("/v1/kv/{key}?raw")).unwrap().text());
    assert_eq!(a, b);
    a
}

/// Saves a backup with this value, and returns its file.
fn save(node: &Node, destination: &str, color: &str) -> String {
    write_color(node, color);
    let saved: Value =
        serde_json::from_str(&konsulctl::run_ok(node, &format!("snapshot save --to {destination} --json"))).unwrap();
    saved["file"].as_str().unwrap().to_owned()
}

#[test]
fn operator_mistakes_in_a_restore_are_refused_or_harmless() {
    let cluster = joined_cluster(Options { nodes: 3, spare: 1, ..Options::default() });
    let ([n1, n2, n3], [agent]) = (cluster.nodes.as_slice(), cluster.spare.as_slice()) else { panic!("four hosts") };
    join(agent, &token_of(n1));
    wait_status(n1, agent, "serfHealth", "passing");
    agent.kill9();
    let [on_n1, on_n2] = ["n1", "n2"].map(|host| cluster.dir.join(format!("backups-{host}")).display().to_string());
    let (red, blue) = (save(n1, &on_n1, "red"), save(n2, &on_n2, "blue"));
    let restore = |source: &str, backup_to: &str| {
        format!("snapshot restore {source} --cluster {} --backup-to {backup_to}", n1.status().unwrap().cluster_id)
    };
    write_color(n1, "now");

    // On the wrong host, and for the wrong cluster.
    assert_exit(n1, &format!("snapshot restore {on_n1} --dry-run"), 0, "the newer backup of");
    assert_exit(n1, &format!("snapshot restore {on_n2} --cluster other"), EXIT_REFUSED, "not other");
    assert_exit(n1, &restore(&red, "/absent"), EXIT_REFUSED, "--no-backup");
    let empty_host = format!("snapshot restore {blue} --empty-host --config {}", n1.config.display());
    assert_exit(n1, &empty_host, EXIT_REFUSED, "already contains the data of a node");
    assert_eq!(read_color(n1), "now");

    // Interrupted after its backup of the current state. A second run must not mistake that backup for the wanted one.
    let mut first = spawn(n2, &restore(&on_n2, &on_n2));
    let mut lines = BufReader::new(first.stderr.as_mut().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().starts_with("Saved the current state")));
    first.kill().unwrap();
    first.wait().unwrap();
    assert_exit(n2, &restore(&on_n2, &on_n2), EXIT_REFUSED, "the state before an earlier restore");
    assert_exit(n2, &restore(&blue, &on_n2), 0, "All 3 hold the same state");
    assert_eq!(read_color(n1), "blue");

    // Twice.
    assert_exit(n2, &restore(&on_n2, &on_n2), EXIT_REFUSED, "to undo that restore");
    assert_exit(n3, &format!("snapshot restore {blue} --yes"), 0, "restored");
    assert_eq!(read_color(n1), "blue");

    on_two_hosts_at_once(&cluster, [(&red, "red"), (&blue, "blue")]);

    // While a server and an agent are off.
    n3.terminate();
    wait_status(n1, agent, "serfHealth", "critical");
    let output = konsulctl::run(n1, &restore(&red, &on_n1));
    let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(out.contains("until they reach a server: n4") && err.contains("not confirmed by n3"), "{out}{err}");
    assert_eq!((output.status.code(), read_color(n1).as_str()), (Some(EXIT_PARTIAL), "red"));
    n3.start();
    cluster.wait_healthy();
    konsulctl::run_ok(n1, "acl enable --watch");
    assert_exit(n1, "acl refusals", EXIT_PARTIAL, "these agents are silent: n4");
}

/// `archives`: the file and its value, for the first two nodes.
fn on_two_hosts_at_once(cluster: &Cluster, archives: [(&str, &str); 2]) {
    write_color(&cluster.nodes[0], "now");
    let restore =
        |at: usize| spawn(&cluster.nodes[at], &format!("snapshot restore {} --yes --no-backup", archives[at].0));
    let mut restored = Vec::new();
    for (child, (_, color)) in [restore(0), restore(1)].into_iter().zip(archives) {
        let output = child.wait_with_output().unwrap();
        if output.status.success() {
            restored.push(color.to_owned());
        } else {
            let why = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.code() == Some(1) && why.contains("start it again"), "{output:?}");
        }
    }
    assert!(restored.contains(&read_color(&cluster.nodes[0])), "{restored:?}");
    cluster.assert_digests_equal();
}

/// Creates a policy, and a token with it. Returns the accessor and the secret.
fn token_with(node: &Node, root: &str, policy: &Value) -> [String; 2] {
    assert_eq!(send_as(node, root, "PUT /v1/acl/policy", &policy.to_string()).status, 200);
    let body = json!({ "Policies": [{ "Name": policy["Name"] }] });
    let token: Value = send_as(node, root, "PUT /v1/acl/token", &body.to_string()).json();
    ["AccessorID", "SecretID"].map(|name| token[name].as_str().unwrap().to_owned())
}

#[test]
fn a_restore_names_deleted_policies_and_tokens_and_brings_back_only_the_chosen_ones() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    write_color(node, "red");
    let root = konsulctl::enable_acl(node, "");
    let [accessor, secret] = token_with(node, &root, &json!({ "Name": "app", "Rules": READ_ALL }));
    let [revoked, revoked_secret] = token_with(node, &root, &json!({ "Name": "old", "Rules": READ_ALL }));
    let role: Value = send_as(node, &root, "PUT /v1/acl/role", r#"{"Name":"team"}"#).json();
    let file = cluster.dir.join("a.kbs").display().to_string();
    konsulctl::run_ok(node, &format!("snapshot save {file}"));
    let changed = format!("PUT /v1/acl/role/{}", role["ID"].as_str().unwrap());
    assert_eq!(send_as(node, &root, &changed, r#"{"Name":"team","Description":"new"}"#).status, 200);
    for line in ["kv put a blue", "acl policy delete app --allow-in-use", "acl policy delete old --allow-in-use"] {
        konsulctl::run_ok(node, line);
    }
    for token in [&accessor, &revoked] {
        konsulctl::run_ok(node, &format!("acl token delete {token}"));
    }
    token_with(node, &root, &json!({ "Name": "old", "Rules": "" }));

    let plan = konsulctl::run_ok(node, &format!("snapshot restore {file} --dry-run"));
    for words in ["Newest write: ", "now: policies", "policy:app (deleted)", "role:team (changed)", accessor.as_str()] {
        assert!(plan.contains(words), "{plan}");
    }
    let only = format!("snapshot restore {file} --only token:{accessor} --only policy:app --only role:team");
    assert_exit(node, &only, 2, "use --yes");
    assert_exit(
        node,
        &format!("snapshot restore {file} --only token:{accessor} --yes"),
        EXIT_REFUSED,
        "add `--only policy:app`",
    );
    assert_exit(node, &format!("{only} --dry-run"), 0, "Would restore these");
    assert_exit(node, &format!("{only} --only app --yes"), EXIT_REFUSED, "the archive has no app");
    assert_exit(node, &format!("{only} --only policy:old --yes"), EXIT_REFUSED, "rename or delete that one");
    let path = format!("/v1/cluster/archive/acl?only=policy:app&token={root}");
    let remote = node.client().request("PUT", &path, &fs::read(&file).unwrap()).unwrap();
    assert!(remote.status == 403 && remote.text().contains("only administrators"), "{remote}");
    assert_eq!(send_as(node, &secret, "GET /v1/kv/a?raw", "").status, 403);
    assert_exit(node, &format!("{only} --yes"), 0, "Restored these");
    assert_eq!(send_as(node, &secret, "GET /v1/kv/a?raw", "").text(), "blue");
    assert_eq!(send_as(node, &revoked_secret, "GET /v1/acl/token/self", "").status, 403);
    assert_exit(node, &format!("{only} --yes"), 0, "Nothing was changed");
}

#[test]
fn a_new_cluster_does_not_silently_restore_its_own_empty_backup_or_another_datacenter() {
    const NAME: &str = "datacenter = \"fra1\"\n";
    let first = Cluster::with(Options { nodes: 1, http: NAME, ..Options::static_peers() });
    let lost = &first.nodes[0];
    let destination = first.dir.join("backups").display().to_string();
    let without_acl = save(lost, &destination, "red");
    let root = konsulctl::enable_acl(lost, "");
    let [_, secret] = token_with(lost, &root, &json!({ "Name": "app", "Rules": READ_ALL, "Datacenters": ["fra1"] }));
    konsulctl::run_ok(lost, &format!("snapshot follow --to {destination} --once"));
    assert_exit(lost, &format!("snapshot inspect {without_acl}"), 0, "fra1");
    lost.kill9();

    let second = Cluster::start_static(1);
    let new = &second.nodes[0];
    konsulctl::run_ok(new, &format!("snapshot save --to {destination}"));
    assert_exit(new, &format!("snapshot restore {destination} --yes"), EXIT_REFUSED, "--allow-cluster-change");
    assert_exit(new, &format!("snapshot restore {destination} --dry-run"), EXIT_REFUSED, " --dry-run`");
    assert_exit(
        new,
        &format!("snapshot restore {without_acl} --allow-cluster-change --yes"),
        0,
        "was fra1, and is dc1",
    );
    let restore = format!("snapshot restore {destination} --allow-cluster-change --yes");
    assert_exit(new, &restore, EXIT_REFUSED, NAME.trim_end());
    for words in ["was fra1, and is dc1", "copies of token secrets"] {
        assert_exit(new, &format!("{restore} --allow-datacenter-change --dry-run"), 0, words);
    }
    new.terminate();
    new.replace_in_config("[http]\n", &format!("[http]\n{NAME}"));
    new.start();
    second.wait_healthy();
    konsulctl::run_ok(new, &restore);
    assert_eq!(send_as(new, &secret, "GET /v1/kv/a?raw&dc=fra1", "").text(), "red");

    // An empty host takes the name from the archive.
    lost.wipe();
    lost.replace_in_config(NAME, "");
    konsulctl::run_ok(lost, &format!("snapshot restore {without_acl} --empty-host --config {}", lost.config.display()));
    lost.start();
    first.wait_healthy();
    assert_eq!(send_as(lost, "", "GET /v1/kv/a?raw&dc=fra1", "").text(), "red");
}

#[test]
fn a_new_cluster_gets_the_settings_of_the_lost_one_and_the_summary_names_the_rest() {
    let first = Cluster::with(Options { nodes: 1, http: "datacenter = \"fra1\"\n", ..Options::default() });
    let lost = &first.nodes[0];
    let destination = first.dir.join("backups").display().to_string();
    for line in ["kv forget secret/ --recurse --always", "autopilot set --min-quorum 5", "kv put secret/db first"] {
        konsulctl::run_ok(lost, line);
    }
    assert_eq!(send_as(lost, "", "PUT /v1/session/create", "").status, 200);
    let file = save(lost, &destination, "red");
    // No policy names the datacenter, so its other name is no obstacle.
    konsulctl::run_ok(lost, "acl enable");
    konsulctl::run_ok(lost, "kv put a blue");
    konsulctl::run_ok(lost, &format!("snapshot follow --to {destination} --once"));
    konsulctl::run_ok(lost, "autopilot set --min-quorum 7");
    assert_exit(lost, &format!("snapshot restore {file} --dry-run"), 0, "Not restored: the settings of autopilot");
    lost.kill9();

    let second = Cluster::start(1);
    let new = &second.nodes[0];
    let line = format!("snapshot restore {destination} --allow-cluster-change --yes");
    let summary = konsulctl::run_ok(new, &line);
    let restored = "from the archive: the settings of autopilot; the exclusion of \"secret/\" from the history";
    for words in [restored, "sessions and their locks", "the history of keys", "the same state"] {
        assert!(summary.contains(words), "{summary}");
    }
    assert_eq!(konsulctl::run_ok(new, "kv get a"), "blue");
    assert_eq!(serde_json::from_str::<Value>(&konsulctl::run_ok(new, "autopilot get --json")).unwrap()["MinQuorum"], 5);
    konsulctl::run_ok(new, "kv put secret/db second");
    let history = konsulctl::run_ok(new, "kv history secret/db");
    assert!(!history.contains("first"), "{history}");
}

#[test]
fn if_the_newest_archive_is_damaged_the_suggested_command_restores_the_newest_state() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let destination = cluster.dir.join("backups").display().to_string();
    let archive_log = || konsulctl::run_ok(node, &format!("snapshot follow --to {destination} --once"));
    save(node, &destination, "red");
    write_color(node, "green");
    archive_log();
    let newest = save(node, &destination, "blue");
    write_color(node, "last");
    archive_log();
    fs::write(newest, "").unwrap();
    for options in ["--dry-run", "--only policy:app", "--empty-host --config absent.toml"] {
        assert_exit(node, &format!("snapshot restore {destination} {options}"), 4, &format!(" {options}`"));
    }
    for line in [format!("snapshot restore {destination} --yes"), format!("snapshot restore {destination} --dry-run")] {
        write_color(node, "now");
        let output = konsulctl::run(node, &line);
        let why = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(4), "{why}");
        let (_, named) = why.split_once("run `konsulctl ").expect(&why);
        let named = format!("{} --yes", named.split('`').next().unwrap());
        if line.ends_with("--dry-run") {
            konsulctl::run_ok(node, &named);
            assert_eq!(read_color(node), "now");
        }
        konsulctl::run_ok(node, &named.replace(" --dry-run", ""));
        assert_eq!(read_color(node), "last");
    }
}

#[test]
fn a_restore_is_refused_without_the_decryption_key_and_succeeds_with_it() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let [destination, key] = ["backups", "key"].map(|name| cluster.dir.join(name).display().to_string());
    let pair = String::from_utf8(Command::new("age-keygen").output().unwrap().stdout).unwrap();
    let recipient = pair.split_whitespace().find(|word| word.starts_with("age1")).unwrap();
    save(node, &format!("{destination} --recipient {recipient}"), "red");
    write_color(node, "now");
    let restore = format!("snapshot restore {destination} --yes");
    assert_exit(node, &restore, EXIT_REFUSED, "use --identity");
    fs::write(&key, recipient).unwrap();
    assert_exit(node, &format!("{restore} --identity {key}"), EXIT_REFUSED, "no valid private key");
    fs::write(&key, pair.replace('\n', "  \r\n ")).unwrap();
    konsulctl::run_ok(node, &format!("{restore} --identity {key}"));
    assert_eq!(read_color(node), "red");
}

#[test]
fn of_discarded_writes_only_plain_values_can_be_imported() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let file = cluster.dir.join("discarded-writes-e0.jsonl");
    let import = format!("kv import {}", file.display());
    let write = |op: &str| fs::write(&file, json!({ "op": op, "key": "a", "value": "eA==" }).to_string()).unwrap();
    for op in ["cas", "delete", "delete-cas", "delete-tree", "lock", "unlock"] {
        write(op);
        assert_exit(node, &import, 1, &format!("discarded `{op}` request"));
    }
    assert_eq!(send_as(node, "", "GET /v1/kv/a", "").status, 404);
    write("set");
    konsulctl::run_ok(node, &import);
    assert_eq!(konsulctl::run_ok(node, "kv get a"), "x");
}
