//! Mistakes with `konsulctl recover run` and `recover rejoin`. Each is refused with the next step, or ends right.

use crate::support::archives::put;
use crate::support::cluster::Disk;
use crate::support::ctl::konsulctl as program;
use crate::support::members::wait_audited;
use crate::support::wait::ensure;
use crate::support::{
    Cluster, Node, Options, agents, joined_cluster, konsulctl, mount, send_as, skip, wait_until, wrong_clock,
};
use konsul_api::archive::ArchiveInfo;
use konsul_api::problems::Problems;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

const EXIT_REFUSED: i32 = 3;
const EXIT_INTERRUPTED: i32 = 130;

/// What a command asks of the service manager, which this test plays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Stop,
    Start,
}

/// A running `konsulctl recover`. It waits at each step until the test has performed it.
struct Recover<'n> {
    node: &'n Node,
    child: Child,
}

/// The file that exists while the command waits for this step.
fn step_file(node: &Node, step: Step) -> PathBuf {
    node.config.with_extension(format!("{step:?}"))
}

impl<'n> Recover<'n> {
    fn start(node: &'n Node, line: &str) -> Recover<'n> {
        let waits = |step| format!(": >{0:?}; while [ -e {0:?} ]; do sleep 0.05; done", step_file(node, step));
        let mut command = Command::new(program());
        command.env("KONSUL_HTTP_ADDR", konsulctl::admin_socket(node)).arg("recover").args(line.split(' '));
        command.arg("--config").arg(&node.config).args(["--stop", &waits(Step::Stop), "--start", &waits(Step::Start)]);
        let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        Recover { node, child }
    }

    /// Waits for the next step. `None`: the command has ended.
    fn next_step(&mut self) -> Option<Step> {
        wait_until("the next step of the command", || {
            let step = [Step::Stop, Step::Start].into_iter().find(|step| step_file(self.node, *step).exists());
            ensure(step.is_some() || self.child.try_wait().unwrap().is_some(), "it runs").map(|()| step)
        })
    }

    fn perform(&self, step: Step) {
        match (step, self.node.is_running()) {
            (Step::Stop, true) => self.node.terminate(),
            (Step::Start, false) => self.node.start(),
            (Step::Stop, false) | (Step::Start, true) => {}
        }
        fs::remove_file(step_file(self.node, step)).unwrap();
    }

    /// Performs the remaining steps, and checks the exit code and the output. Returns these steps.
    #[track_caller]
    fn assert_exit(mut self, code: i32, words: &str) -> Vec<Step> {
        let mut steps = Vec::new();
        while let Some(step) = self.next_step() {
            self.perform(step);
            steps.push(step);
        }
        let output = self.child.wait_with_output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.code() == Some(code) && text.contains(words), "{}, not {words:?}: {text}", output.status);
        steps
    }

    /// Kills the command when it has changed the data, before the node starts.
    fn kill_before_the_start(mut self) {
        while self.next_step() == Some(Step::Stop) {
            self.perform(Step::Stop);
        }
        self.child.kill().unwrap();
        let removed = fs::remove_file(step_file(self.node, Step::Start));
        let output = self.child.wait_with_output().unwrap();
        assert!(removed.is_ok(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}

/// Checks that the command is refused with these words, and neither stops nor starts the node.
#[track_caller]
fn assert_refused(node: &Node, line: &str, words: &str) {
    assert_eq!(Recover::start(node, line).assert_exit(EXIT_REFUSED, words), [], "recover {line} on {}", node.name);
}

fn wait_for(node: &Node, path: &str, words: &str) {
    wait_until(&format!("{path} on {} has {words:?}", node.name), || {
        let reply = node.get(path).map_err(|error| error.to_string())?;
        ensure(reply.status == 200 && reply.text().contains(words), reply.to_string())
    });
}

/// Waits until the node serves as a member, and knows that it has no leader.
fn wait_leaderless(node: &Node) {
    wait_until(&format!("{} has no leader", node.name), || {
        let status = node.status()?;
        ensure(!status.members.is_empty() && status.leader.is_none(), format!("{status:?}"))
    });
}

/// Starts the voters n1 to n3, and the learners n4 and n5. A service is registered on n5.
fn two_sites() -> Cluster {
    let cluster = joined_cluster(Options { nodes: 3, spare: 2, ..Options::default() });
    for learner in &cluster.spare {
        learner.start();
        learner.wait_joinable();
        let token = konsulctl::run_ok(&cluster.nodes[0], "cluster generate-token --role learner");
        konsulctl::run_ok(learner, &format!("cluster join {token}"));
        wait_until("the learner has the sealing key", || {
            ensure(learner.data_dir.join("secrets/sealing.key").exists(), "no")
        });
    }
    wait_until("n5 registers a service", || {
        let reply = send_as(&cluster.spare[1], "", "PUT /v1/agent/service/register", r#"{"Name":"web","Port":80}"#);
        ensure(reply.status == 200, reply.to_string())
    });
    cluster
}

#[test]
fn operator_mistakes_in_a_recovery_are_refused_or_harmless() {
    let cluster = two_sites();
    let ([n1, ..], [n4, n5]) = (cluster.nodes.as_slice(), cluster.spare.as_slice()) else { panic!("two sites") };
    let run = format!("run --dead n1 --dead n2 --dead n3 --cluster {}", n1.status().unwrap().cluster_id);

    // While the first site works.
    n5.terminate();
    assert!(n1.client().put("late", "", b"kept").unwrap().is_true());
    wait_for(n4, "/v1/kv/late?raw&stale", "kept");
    assert_refused(n5, &run, "would stop n1, n2, n3 for good");

    cluster.nodes.iter().for_each(Node::kill9);
    wait_leaderless(n4);
    let moved = konsulctl::run(n4, "cluster move n4 --force");
    assert!(String::from_utf8_lossy(&moved.stderr).contains("take over: sudo konsulctl recover run"), "{moved:?}");
    assert_refused(n4, &run, "then add --dead n5");
    n5.start();
    wait_leaderless(n5);
    assert_refused(n5, &run, "run this on n4");
    let (key, elsewhere) = (n4.data_dir.join("secrets/sealing.key"), cluster.dir.join("sealing.key"));
    fs::rename(&key, &elsewhere).unwrap();
    assert_refused(n4, &run, "n4 lacks the sealing key");
    fs::rename(&elsewhere, &key).unwrap();
    assert_eq!(Recover::start(n4, "run --dry-run").assert_exit(0, "n3 could not be asked"), []);

    on_two_hosts_at_once(n4, n5, &run);
    interrupted_at_each_step(n4, n5, &run);
    assert_refused(n4, &run, "nothing has to be recovered\n");
    assert_refused(n5, &run, "continues on n4");
    rejoins(n4, n1, n5);
    wait_for(n5, "/v1/kv/late?raw", "kept");
    wait_for(n4, "/v1/health/service/web?passing", "n5");
}

fn on_two_hosts_at_once(n4: &Node, n5: &Node, run: &str) {
    let mut both = [Recover::start(n4, run), Recover::start(n5, &format!("{run} --allow-lost-writes"))];
    both.iter_mut().for_each(|one| assert_eq!(one.next_step(), Some(Step::Stop)));
    n5.terminate();
    both.iter().for_each(|one| one.perform(Step::Stop));
    both.iter_mut().for_each(|one| assert_eq!(one.next_step(), Some(Step::Start)));
    for one in both {
        one.assert_exit(EXIT_REFUSED, "another take-over may have begun");
    }
    wait_leaderless(n4);
    wait_leaderless(n5);
}

fn interrupted_at_each_step(n4: &Node, n5: &Node, run: &str) {
    n5.terminate();
    let run = format!("{run} --dead n5");
    let mut first = Recover::start(n4, &run);
    assert_eq!(first.next_step(), Some(Step::Stop));
    kill_process(Pid::from_child(&first.child), Signal::INT).unwrap();
    assert_eq!(first.assert_exit(EXIT_INTERRUPTED, "interrupted"), [Step::Stop, Step::Start]);
    wait_leaderless(n4);
    // A run that is killed after its copy leaves this directory.
    fs::create_dir(n4.data_dir.join("before-recovery-e1")).unwrap();
    Recover::start(n4, &run).kill_before_the_start();
    assert_eq!(Recover::start(n4, &run).assert_exit(0, "the node leads"), [Step::Start]);
}

fn rejoins(survivor: &Node, n1: &Node, n5: &Node) {
    let rejoin = || format!("rejoin {}", konsulctl::run_ok(survivor, "cluster generate-token --role learner"));
    let is_marked = |node: &Node| node.data_dir.join("SET_ASIDE").exists();
    let for_one_host = rejoin();
    survivor.terminate();
    assert_refused(survivor, &for_one_host, "names no host other than this one");
    assert!(!is_marked(survivor));
    survivor.start();
    wait_for(survivor, "/v1/kv/late?raw", "kept");

    // Interrupted before the data is set aside, and after it.
    Recover::start(n1, &for_one_host).kill_before_the_start();
    survivor.terminate();
    n1.start();
    n1.wait_log(&["moved aside"]);
    n1.wait_log(&["joining with a token"]);
    n1.kill9();
    survivor.start();
    wait_for(survivor, "/v1/kv/late?raw", "kept");
    Recover::start(n1, &for_one_host).assert_exit(0, "n1 is a member again");

    assert_refused(n5, &for_one_host, "already used");
    assert!(!is_marked(n5));
    Recover::start(n5, &rejoin()).assert_exit(0, "Discarded: no write of this host");
}

#[test]
fn a_host_with_a_wrong_clock_or_without_its_certificate_does_not_take_running_servers_for_dead() {
    let cluster = joined_cluster(Options { nodes: 3, ..Options::default() });
    let host = &cluster.nodes[2];
    host.terminate();
    let assert_refused_with_clock = |offset: &str, words: &str| {
        let mut command = wrong_clock::command(offset, program());
        command.args(["recover", "run", "--dry-run"]);
        command.arg("--config").arg(&host.config).env("KONSUL_HTTP_ADDR", konsulctl::admin_socket(host));
        let output = command.output().unwrap();
        let why = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(EXIT_REFUSED) && why.contains(words), "{offset}: {output:?}");
    };
    assert_refused_with_clock("+400d", "would stop n1, n2 for good");
    assert_refused_with_clock("-400d", "would stop n1, n2 for good");
    fs::remove_file(host.data_dir.join("tls/node.pem")).unwrap();
    assert_refused_with_clock("+0", "the other members cannot be asked");
}

#[test]
fn two_competing_recoveries_are_reported_and_the_discarded_writes_are_listed() {
    let cluster = joined_cluster(Options { nodes: 3, ..Options::default() });
    let [n1, n2, n3] = cluster.nodes.as_slice() else { panic!("three nodes") };
    let id = n1.status().unwrap().cluster_id;
    put(n1, "color", "before");
    cluster.assert_digests_equal();
    n1.terminate();
    put(n3, "late", "lost");
    wait_for(n3, "/v1/kv/late?raw&stale", "lost");
    cluster.nodes.iter().for_each(Node::kill9);

    // Each host takes over while the other one is off.
    let of_n2 = format!("run --dead n1 --dead n3 --cluster {id}");
    Recover::start(n2, &of_n2).kill_before_the_start();
    Recover::start(n1, &format!("run --dead n2 --dead n3 --cluster {id}")).assert_exit(0, "the node leads");
    assert_refused(n2, &of_n2, "continues on n1");
    Recover::start(n2, &format!("{of_n2} --allow-two-clusters")).assert_exit(0, "the node leads");
    wait_audited(n1, "cluster.recover", &["n1", "excluded members: 2"]);
    put(n1, "color", "one");
    put(n2, "color", "two");
    wait_for(n1, "/v1/cluster/problems", "The cluster also continues on n2");
    wait_for(n2, "/v1/cluster/problems", "recover rejoin --allow-lost-writes");
    a_restore_follows_one_side(&cluster, [(n1, "one"), (n2, "two")]);

    let rejoin = format!("rejoin {}", konsulctl::run_ok(n1, "cluster generate-token --role learner --uses 2"));
    assert_refused(n2, &rejoin, "override: --allow-lost-writes");
    Recover::start(n2, &format!("{rejoin} --allow-lost-writes"))
        .assert_exit(0, "Discarded: at least 1 write of this host");
    assert_eq!(discarded_writes(n2), [r#""set" "color" "dHdv""#]);
    Recover::start(n3, &rejoin).assert_exit(0, "Discarded: 1 write of this host, listed in");
    assert_eq!(discarded_writes(n3), [r#""set" "late" "bG9zdA==""#]);
    wait_for(n2, "/v1/kv/color?raw", "one");
    // A repetition does not deny the loss.
    n3.terminate();
    wait_for(n1, "/v1/health/state/critical", "n3");
    let again = format!("rejoin {}", konsulctl::run_ok(n1, "cluster generate-token --role learner"));
    Recover::start(n3, &again).assert_exit(0, "an earlier run has listed");
    wait_until("the split has ended", || {
        let found: Problems = n2.get("/v1/cluster/problems").map_err(|error| error.to_string())?.json();
        ensure(found.problems.iter().all(|problem| problem.id != "split"), found.headline)
    });
}

#[test]
fn recovery_is_refused_after_the_majority_returns_and_succeeds_on_the_last_surviving_node() {
    let cluster = two_sites();
    let ([n1, ..], [n4, n5]) = (cluster.nodes.as_slice(), cluster.spare.as_slice()) else { panic!("two sites") };
    let run = format!("run --dead n1 --dead n2 --dead n3 --cluster {}", n1.status().unwrap().cluster_id);
    let (on_n4, on_n5) = (format!("{run} --dead n5"), format!("{run} --dead n4"));
    let rejoin = |to: &Node| format!("rejoin {}", konsulctl::run_ok(to, "cluster generate-token --role learner"));
    n5.terminate();
    put(n1, "color", "before");
    wait_for(n4, "/v1/kv/color?raw&stale", "before");

    // The first site returns between an interrupted command and its repetition.
    cluster.nodes.iter().for_each(Node::kill9);
    wait_leaderless(n4);
    Recover::start(n4, &on_n4).kill_before_the_start();
    cluster.nodes.iter().for_each(Node::start);
    wait_for(n1, "/v1/kv/color?raw", "before");
    put(n1, "color", "later");
    assert_refused(n4, &on_n4, "answered with newer writes");
    let line = rejoin(n1);
    assert_refused(n4, &line, "only voter of its cluster");
    Recover::start(n4, &format!("{line} --allow-lost-writes")).assert_exit(0, "Discarded: no write of this host");
    wait_for(n4, "/v1/kv/color?raw&stale", "later");

    // The survivor is lost before the other learner has joined it.
    n5.start();
    wait_for(n5, "/v1/kv/color?raw&stale", "later");
    cluster.nodes.iter().for_each(Node::kill9);
    wait_leaderless(n4);
    Recover::start(n4, &format!("{run} --allow-lost-writes")).assert_exit(0, "the node leads");
    n5.wait_exit();
    n4.kill9();
    assert_refused(n5, &on_n5, "--allow-two-clusters");
    Recover::start(n5, &format!("{on_n5} --allow-two-clusters")).assert_exit(0, "the node leads");
    wait_for(n5, "/v1/kv/color?raw", "later");
}

#[test]
fn a_node_that_goes_back_to_the_copy_of_its_recovery_follows_its_old_cluster_again() {
    let cluster = two_sites();
    let ([n1, ..], [n4, n5]) = (cluster.nodes.as_slice(), cluster.spare.as_slice()) else { panic!("two sites") };
    let run = format!("run --dead n1 --dead n2 --dead n3 --dead n5 --cluster {}", n1.status().unwrap().cluster_id);
    n5.terminate();
    cluster.nodes.iter().for_each(Node::kill9);
    wait_leaderless(n4);
    Recover::start(n4, &run).assert_exit(0, "the node leads");
    put(n4, "color", "of the recovery");

    n4.terminate();
    let put_back = |part: &str| {
        fs::remove_dir_all(n4.data_dir.join(part)).unwrap();
        fs::rename(n4.data_dir.join("before-recovery-e1").join(part), n4.data_dir.join(part)).unwrap();
    };
    put_back("raft");
    n4.start();
    n4.wait_exit();
    n4.wait_log(&["is newer than the log, so the data directory mixes two copies"]);
    put_back("snap");
    n4.start();
    n4.wait_log(&["the log was replaced by an older copy"]);
    cluster.nodes.iter().for_each(Node::start);
    wait_for(n1, "/v1/status/leader", ":");
    put(n1, "color", "of the old cluster");
    wait_for(n4, "/v1/kv/color?raw&stale", "of the old cluster");
}

#[test]
fn the_last_surviving_node_keeps_serving_after_a_foreign_join_token_and_with_a_full_disk() {
    if let Some(why) = mount::skip_reason() {
        return skip(&why);
    }
    let cluster =
        joined_cluster(Options { nodes: 3, spare: 1, disk: Disk::PerNode(mount::small_tmpfs), ..Options::default() });
    let ([n1, n2, n3], [new]) = (cluster.nodes.as_slice(), cluster.spare.as_slice()) else { panic!("four hosts") };
    let run = format!("run --dead n2 --cluster {}", n1.status().unwrap().cluster_id);
    put(n1, "color", "kept");
    wait_for(n1, "/v1/kv/color?raw&stale", "kept");
    n2.kill9();
    n3.kill9();
    wait_leaderless(n1);
    assert_refused(n1, &run, "start its node there");

    new.start();
    new.wait_joinable();
    konsulctl::form(new);
    let rejoin = format!("rejoin {}", konsulctl::run_ok(new, "cluster generate-token"));
    assert_eq!(
        Recover::start(n1, &rejoin).assert_exit(EXIT_REFUSED, "perhaps its last copy"),
        [Step::Stop, Step::Start]
    );
    assert_eq!(new.status().unwrap().members.len(), 1);
    wait_leaderless(n1);

    let run = format!("{run} --dead n3");
    let filler = n1.data_dir.join("filler");
    let fill = || std::io::copy(&mut std::io::repeat(1), &mut fs::File::create(&filler).unwrap()).unwrap_err();
    fill();
    assert_refused(n1, "run --dry-run", "Free at least");
    assert_refused(n1, &run, "Free at least");
    wait_for(n1, "/v1/kv/color?raw&stale", "kept");
    fs::remove_file(&filler).unwrap();
    Recover::start(n1, &run).assert_exit(0, "the node leads");
    Recover::start(n1, &format!("{rejoin} --allow-lost-writes")).assert_exit(0, "it joins another cluster");
}

/// `sides`: the leader of each side, with its value of the key `color`.
fn a_restore_follows_one_side(cluster: &Cluster, sides: [(&Node, &str); 2]) {
    let (place, node) = (cluster.dir.join("backups").display().to_string(), sides[0].0);
    let saved = sides.map(|(node, _)| konsulctl::run_ok(node, &format!("snapshot save --to {place} --json")));
    let output = konsulctl::run(node, &format!("snapshot restore {place} --yes"));
    let why = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(EXIT_REFUSED) && why.contains("choose one with --of-epoch"), "{output:?}");
    konsulctl::run_ok(node, &format!("snapshot prune {place} --keep-last 1"));
    for (saved, (_, color)) in saved.iter().zip(sides) {
        let ArchiveInfo { epoch, index, .. } = serde_json::from_str(saved).unwrap();
        let line = format!("snapshot get {place} color --at-index {index} --of-epoch {epoch}");
        assert_eq!(konsulctl::run_ok(node, &line), color);
    }
}

/// Returns operation, key and value of each write that a rejoin has listed.
fn discarded_writes(node: &Node) -> Vec<String> {
    let mut files = fs::read_dir(&node.data_dir).unwrap().map(|entry| entry.unwrap().path());
    let file = files.find(|path| path.extension().is_some_and(|extension| extension == "jsonl")).unwrap();
    let described = |write: Value| format!("{} {} {}", write["op"], write["key"], write["value"]);
    fs::read_to_string(file).unwrap().lines().map(|line| described(serde_json::from_str(line).unwrap())).collect()
}

#[test]
fn a_recovery_on_an_agent_is_refused_with_the_advice_to_use_a_server() {
    let cluster = joined_cluster(Options { nodes: 1, spare: 1, ..Options::default() });
    let (server, agent) = (&cluster.nodes[0], &cluster.spare[0]);
    agents::join(agent, &agents::token_of(server));
    agents::wait_status(server, agent, "serfHealth", "passing");
    assert_refused(agent, "run --dry-run", "on a server");
    server.kill9();
    wait_until("the agent is not ready", || ensure(agent.ready()?.0 != 200, "it is ready"));
    assert_refused(agent, "run --dry-run", "on a server");
}
