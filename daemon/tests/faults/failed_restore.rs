//! A restore that fails at each of its steps. Its error says what has changed, and each repetition gets one step further.
//!
//! The servers are far apart, and the archive needs many round trips for each step. So the test can act while a step runs.

mod switch;

use super::distance::relay;
use crate::support::archives::put;
use crate::support::cluster::Formation;
use crate::support::members::wait_members;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, joined_cluster, konsulctl, send_as, wait_until};
use serde_json::{Value, json};
use std::fs;
use std::net::SocketAddr;
use std::thread;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::watch;

const ROUND_TRIP: Duration = Duration::from_millis(150);
/// Each of them is staged in a log entry of its own, two at a time.
const LARGE_KEYS: usize = 16;
/// They are written 64 at a time.
const POLICIES: usize = 512;
/// The number of exclusions from the history, of services, and of clients. They are written one at a time.
const OBJECTS: usize = 12;
const TOKEN_WARNING: &str = "Find them with `konsulctl acl token list`, and delete them again";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Leader,
    Follower,
    Learner,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    IndexJump,
    Staging,
    /// The part with this position in `PARTS`.
    Part(usize),
    Commit,
}

/// A part of the state besides the keys.
struct Part {
    /// Its name in the log of the server.
    logged: &'static str,
    /// Its name in errors.
    name: &'static str,
    /// The result of `count_restored` for all of it.
    whole: usize,
}

const PARTS: [Part; 4] = [
    Part { logged: "AccessControl", name: "access control", whole: POLICIES + 1 },
    Part { logged: "Settings", name: "settings", whole: OBJECTS + 1 },
    Part { logged: "Registrations", name: "registrations", whole: OBJECTS },
    Part { logged: "Tenants", name: "tenants", whole: OBJECTS },
];

/// A new cluster of three voters and a learner, and the archive of a lost one.
struct Scene {
    cluster: Cluster,
    round_trip: watch::Sender<Duration>,
    /// The arguments of the restore.
    line: String,
    /// The management token of the archive.
    root: String,
    /// The keys of the new cluster, in Consul's format.
    old_keys: Vec<u8>,
}

#[track_caller]
fn send_ok(node: &Node, token: &str, line: &str, body: &Value) {
    let reply = send_as(node, token, line, &body.to_string());
    assert_eq!(reply.status, 200, "{line}: {reply}");
}

/// Saves the archive of a cluster that has every part, and returns its management token.
fn save_lost_cluster(file: &str) -> String {
    let cluster = joined_cluster(Options { nodes: 1, ..Options::default() });
    let node = &cluster.nodes[0];
    put(node, "color", "archived");
    (0..LARGE_KEYS).for_each(|n| put(node, &format!("large/{n}"), &"x".repeat(256 << 10)));
    for line in
        ["cluster generate-token", "tenant create acme --issuer https://id.test/t/acme", "autopilot set --min-quorum 5"]
    {
        konsulctl::run_ok(node, line);
    }
    for n in 0..OBJECTS {
        konsulctl::run_ok(node, &format!("kv forget secret/{n} --always"));
        konsulctl::run_ok(node, &format!("client create c{n} --tenant acme --audience orders"));
        let service = json!({ "Node": "outside", "Address": "10.9.9.9", "Service": { "Service": format!("db{n}") } });
        send_ok(node, "", "PUT /v1/catalog/register", &service);
    }
    // In this mode, the test needs no token to observe the cluster.
    let root = konsulctl::enable_acl(node, "--watch");
    (0..POLICIES).for_each(|n| send_ok(node, &root, "PUT /v1/acl/policy", &json!({ "Name": format!("app{n}") })));
    konsulctl::run_ok(node, &format!("snapshot save {file}"));
    root
}

/// Starts the servers and forms their cluster. Returns the round-trip time between them, which is zero at first.
fn start_behind_relays(cluster: &Cluster, relays: &Runtime) -> watch::Sender<Duration> {
    let round_trip = watch::Sender::new(Duration::ZERO);
    for node in cluster.nodes.iter().chain(&cluster.spare) {
        let listener = relays.block_on(TcpListener::bind((node.http.ip(), 8301))).unwrap();
        node.replace_in_config("[peer]\n", &format!("[peer]\nadvertise = \"{}\"\n", listener.local_addr().unwrap()));
        relays.spawn(relay(listener, SocketAddr::new(node.http.ip(), 8300), round_trip.subscribe()));
        node.start();
        node.wait_joinable();
    }
    konsulctl::form_and_join(&cluster.nodes);
    cluster.wait_healthy();
    round_trip
}

impl Scene {
    fn new(relays: &Runtime) -> Scene {
        let formation = Formation::Custom("form = \"init\"".to_owned());
        let raft = "propose_timeout = \"4s\"\nhold = \"4s\"";
        let cluster = Cluster::prepare(Options { nodes: 3, spare: 1, formation, raft, ..Options::default() });
        let file = cluster.dir.join("lost.kbs").display().to_string();
        let root = save_lost_cluster(&file);
        let round_trip = start_behind_relays(&cluster, relays);
        let token = konsulctl::run_ok(&cluster.nodes[0], "cluster generate-token --role learner");
        konsulctl::run_ok(&cluster.spare[0], &format!("cluster join {token}"));
        put(&cluster.nodes[0], "color", "old");
        let old_keys = cluster.nodes[0].client().get("/v1/snapshot").unwrap().body;
        let line = format!("snapshot restore {file} --allow-cluster-change --yes --no-backup");
        Scene { cluster, round_trip, line, root, old_keys }
    }

    fn servers(&self) -> Vec<&Node> {
        self.cluster.nodes.iter().chain(&self.cluster.spare).collect()
    }

    /// Waits until all servers work and n1 leads. Returns the one with this role.
    fn server_with(&self, role: Role) -> &Node {
        let leader = &self.cluster.nodes[0];
        wait_members(&self.servers(), 3, 1);
        wait_until("n1 leads, and all servers are ready", || {
            if self.cluster.leader() != 0 {
                return Err(format!("{:?}", konsulctl::run(leader, "cluster transfer-leadership n1")));
            }
            ensure(leader.status()?.healthy == Some(true), "not healthy")?;
            self.servers().iter().try_for_each(|node| ensure(node.ready()?.0 == 200, node.name.clone()))
        });
        match role {
            Role::Leader => leader,
            Role::Follower => &self.cluster.nodes[1],
            Role::Learner => &self.cluster.spare[0],
        }
    }

    /// Runs a restore, and `fault` when the node has logged `words` and has applied two more entries. Returns the error.
    fn fail_after(&self, node: &Node, words: &str, fault: impl FnOnce()) -> String {
        let logged = || node.log_text().matches(words).count();
        let before = logged();
        let applied = || node.metric("konsul_raft_applied_index", "");
        self.round_trip.send_replace(ROUND_TRIP);
        let error = thread::scope(|scope| {
            let restore = scope.spawn(|| konsulctl::run(node, &self.line));
            wait_until(words, || ensure(logged() > before || restore.is_finished(), "not logged"));
            let first = applied().unwrap();
            wait_until("two entries", || ensure(applied()? >= first + 2.0 || restore.is_finished(), "fewer"));
            fault();
            restore.join().unwrap()
        });
        self.round_trip.send_replace(Duration::ZERO);
        assert!(!error.status.success() && logged() > before, "{words}: {error:?}");
        String::from_utf8(error.stderr).unwrap()
    }

    /// Runs a restore that loses the majority.
    fn cut_off_after(&self, node: &Node, words: &str) -> String {
        let others = || self.cluster.nodes.iter().filter(|other| other.name != node.name);
        let error = self.fail_after(node, words, || others().for_each(Node::pause));
        others().for_each(Node::resume);
        error
    }

    /// Runs a restore that fails at this step, and returns its error.
    fn fail_at(&self, step: Step, role: Role) -> String {
        const STAGING: &str = "the restore stages the keys";
        let node = self.server_with(role);
        match step {
            Step::IndexJump if role == Role::Learner => {
                let [plan, error] =
                    [" --dry-run", ""].map(|more| konsulctl::run_failing(node, &format!("{}{more}", self.line)));
                assert!(
                    [&plan, &error].iter().all(|text| text.contains("send the request to a voter")),
                    "{plan}{error}"
                );
                error
            }
            Step::IndexJump => {
                let [snapshots, aside] = ["snap", "snap.aside"].map(|name| node.data_dir.join(name));
                fs::rename(&snapshots, &aside).unwrap();
                let error = konsulctl::run_failing(node, &self.line);
                fs::rename(&aside, &snapshots).unwrap();
                assert!(error.contains("write the snapshot"), "{error}");
                error
            }
            Step::Staging if role == Role::Leader => self.cut_off_after(node, STAGING),
            Step::Staging => {
                // The index jump makes a server the leader, so an earlier attempt has to complete it.
                self.cut_off_after(self.server_with(Role::Follower), STAGING);
                self.cut_off_after(self.server_with(role), STAGING)
            }
            Step::Part(at) => self.cut_off_after(node, &format!("\"part\":\"{}\"", PARTS[at].logged)),
            // Another restore discards the staged keys.
            Step::Commit => self.fail_after(node, "\"part\":\"Tenants\"", || {
                let path = format!("/v1/snapshot?token={}", self.root);
                let reply = self.cluster.nodes[0].client().request("PUT", &path, &self.old_keys).unwrap();
                assert_eq!(reply.status, 200, "{reply}");
            }),
        }
    }

    /// Counts the objects of the archive that the cluster has, for each of `PARTS`.
    fn count_restored(&self) -> [usize; 4] {
        let node = self.server_with(Role::Leader);
        let count = |path: &str, words: &str| {
            let reply = send_as(node, &self.root, &format!("GET {path}"), "");
            // Access control is off, or the tenant does not exist.
            assert!(matches!(reply.status, 200 | 401 | 404), "{path}: {reply}");
            reply.text().matches(words).count()
        };
        let excluded = (0..OBJECTS).map(|n| count(&format!("/v1/cluster/history/secret/{n}"), "a client excluded"));
        [
            count("/v1/acl/policies", "\"Name\":\"app") + count("/v1/acl/token/self", "\"AccessorID\""),
            excluded.sum::<usize>() + count("/v1/operator/autopilot/configuration", "\"MinQuorum\":5"),
            count("/v1/catalog/services", "\"db"),
            count("/v1/identity/clients/acme", "\"orders\""),
        ]
    }

    /// Returns the value of one key, and the number of all keys.
    fn keys(&self) -> (String, usize) {
        let get = |path| send_as(&self.cluster.nodes[0], "", path, "");
        (get("GET /v1/kv/color?raw").text(), get("GET /v1/kv/?keys").json::<Vec<String>>().len())
    }
}

fn fail_at_each_step_and_complete(role: Role) {
    let relays = Runtime::new().unwrap();
    let scene = Scene::new(&relays);
    let mut before = [0; 4];
    for step in
        [Step::IndexJump, Step::Staging].into_iter().chain((0..PARTS.len()).map(Step::Part)).chain([Step::Commit])
    {
        let error = scene.fail_at(step, role);
        println!("{role:?}, {step:?}: {error}");
        let after = scene.count_restored();
        assert_eq!(scene.keys(), ("old".to_owned(), 1));
        for (at, Part { name, whole, .. }) in PARTS.iter().enumerate() {
            let is_uncertain = error.contains(&format!("{name} may be partly restored"));
            assert_eq!(is_uncertain, step == Step::Part(at), "{name}");
            if ["was", "were"].iter().any(|verb| error.contains(&format!("{name} {verb} restored"))) {
                assert!(before[at] < *whole && after[at] == *whole, "{name}: {before:?}, then {after:?}");
            } else if !is_uncertain {
                assert_eq!(after[at], before[at], "{name}");
            }
        }
        let end = match step {
            Step::IndexJump | Step::Staging => "; nothing was changed",
            Step::Part(_) | Step::Commit => ", no key was replaced. Repeat the command to complete it",
        };
        assert!(error.contains(end));
        before = after;
        // The tokens are written, but not in force yet.
        if step == Step::Part(0) {
            let plan = konsulctl::run_ok(scene.server_with(role), &format!("{} --dry-run", scene.line));
            assert!(plan.contains("Access control would be restored") && plan.contains(TOKEN_WARNING), "{plan}");
        }
    }
    let summary = konsulctl::run_ok(scene.server_with(role), &scene.line);
    for words in ["Access control was restored earlier", TOKEN_WARNING, "Kept as they are now: existing registrations"]
    {
        assert!(summary.contains(words), "{summary}");
    }
    assert_eq!(scene.count_restored(), PARTS.map(|part| part.whole));
    assert_eq!(scene.keys(), ("archived".to_owned(), LARGE_KEYS + 1));
    scene.cluster.assert_digests_equal();
}

#[test]
fn a_failed_restore_on_the_leader_says_what_has_changed_and_its_repetition_completes_it() {
    fail_at_each_step_and_complete(Role::Leader);
}

#[test]
fn a_failed_restore_on_a_follower_says_what_has_changed_and_its_repetition_completes_it() {
    fail_at_each_step_and_complete(Role::Follower);
}

#[test]
fn a_failed_restore_on_a_learner_says_what_has_changed_and_its_repetition_completes_it() {
    fail_at_each_step_and_complete(Role::Learner);
}
