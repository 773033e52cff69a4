//! Mistakes with `konsulctl snapshot restore` and `snapshot rollback`. Each is refused with the next step, or ends right.

use crate::support::agents::{join, token_of, wait_status};
use crate::support::archives::put;
use crate::support::ctl::konsulctl as program;
use crate::support::{Cluster, Node, Options, entered, konsulctl};
use serde_json::Value;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

const REFUSED: i32 = 3;
const PARTIAL: i32 = 7;

/// Checks the exit code and the output of a command.
#[track_caller]
fn ends(node: &Node, line: &str, code: i32, words: &str) {
    let output = konsulctl::run(node, line);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(code) && text.contains(words), "{line}: {}: {text}", output.status);
}

fn spawn(node: &Node, line: &str) -> Child {
    let mut command = Command::new(program());
    command.env("KONSUL_HTTP_ADDR", konsulctl::admin(node)).args(line.split(' '));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Writes this value to two keys.
fn paint(node: &Node, color: &str) {
    for key in ["a", "b"] {
        put(node, key, color);
    }
}

/// Returns the value of both keys, which a restore never mixes.
fn color(node: &Node) -> String {
    let [a, b] = ["a", "b"].map(|key| node.client().get(&format!("/v1/kv/{key}?raw")).unwrap().text());
    assert_eq!(a, b);
    a
}

/// Saves a backup with this value, and returns its file.
fn save(node: &Node, place: &str, color: &str) -> String {
    paint(node, color);
    let saved: Value =
        serde_json::from_str(&konsulctl::done(node, &format!("snapshot save --to {place} --json"))).unwrap();
    saved["file"].as_str().unwrap().to_owned()
}

#[test]
fn mistakes_in_a_restore_are_refused_or_end_right() {
    let cluster = entered(Options { nodes: 3, spare: 1, ..Options::default() });
    let ([n1, n2, n3], [agent]) = (cluster.nodes.as_slice(), cluster.spare.as_slice()) else { panic!("four hosts") };
    join(agent, &token_of(n1));
    wait_status(n1, agent, "serfHealth", "passing");
    agent.kill9();
    let [on_n1, on_n2] = ["n1", "n2"].map(|host| cluster.dir.join(format!("backups-{host}")).display().to_string());
    let (red, blue) = (save(n1, &on_n1, "red"), save(n2, &on_n2, "blue"));
    let rollback =
        |place: &str| format!("snapshot rollback --cluster {} --from {place}", n1.status().unwrap().cluster_id);
    paint(n1, "now");

    // On the wrong host, and for the wrong cluster.
    ends(n1, &rollback(&on_n1), REFUSED, "Run this on the host that saved it");
    ends(n1, &format!("snapshot restore {on_n1} --dry-run"), 0, "the newer backup of");
    ends(n1, &format!("snapshot rollback --cluster other --from {on_n2}"), REFUSED, "not other");
    let empty_host = format!("snapshot restore {blue} --empty-host --config {}", n1.config.display());
    ends(n1, &empty_host, REFUSED, "already contains the data of a node");
    assert_eq!(color(n1), "now");

    // Interrupted after its backup of the current state. A second run must not mistake that backup for the wanted one.
    let mut first = spawn(n2, &rollback(&on_n2));
    let mut lines = BufReader::new(first.stdout.as_mut().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().starts_with("Saved as")));
    first.kill().unwrap();
    first.wait().unwrap();
    ends(n2, &rollback(&on_n2), REFUSED, &format!("or {blue} for the backup before it"));
    ends(n2, &format!("{} {blue}", rollback(&on_n2)), 0, "All 3 hold the same state");
    assert_eq!(color(n1), "blue");

    // Twice.
    ends(n2, &rollback(&on_n2), REFUSED, "to undo that rollback");
    ends(n3, &format!("snapshot restore {blue} --yes"), 0, "restored");
    assert_eq!(color(n1), "blue");

    on_two_hosts_at_once(&cluster, [(&red, "red"), (&blue, "blue")]);

    // While a server and an agent are off.
    n3.terminate();
    wait_status(n1, agent, "serfHealth", "critical");
    let output = konsulctl::run(n1, &format!("{} {red}", rollback(&on_n1)));
    let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(out.contains("until they reach a server: n4") && err.contains("not confirmed by n3"), "{out}{err}");
    assert_eq!((output.status.code(), color(n1).as_str()), (Some(PARTIAL), "red"));
    n3.start();
    cluster.wait_healthy();
    konsulctl::done(n1, "acl enable --watch");
    ends(n1, "acl refusals", PARTIAL, "these agents are silent: n4");
}

/// `archives`: the file and its value, for the first two nodes.
fn on_two_hosts_at_once(cluster: &Cluster, archives: [(&str, &str); 2]) {
    paint(&cluster.nodes[0], "now");
    let restore = |at: usize| spawn(&cluster.nodes[at], &format!("snapshot restore {} --yes", archives[at].0));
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
    assert!(restored.contains(&color(&cluster.nodes[0])), "{restored:?}");
    cluster.assert_digests_equal();
}
