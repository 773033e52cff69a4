//! The stored settings, with the services of each server as real processes.

use super::notifications::{SECRET, Webhook};
use crate::discovery::moto::Moto;
use crate::support::archives::put;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, agents, ctl, konsulctl, send_without_sudo, wait_until};
use konsul_api::problems::Problems;
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::Ordering;

/// A server with the commands of its units.
struct Server<'n> {
    node: &'n Node,
    dir: PathBuf,
    services: Vec<Child>,
}

impl<'n> Server<'n> {
    fn start(cluster: &Cluster, node: &'n Node) -> Server<'n> {
        let dir = cluster.dir.join(format!("{}.host", node.name));
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("backup.conf"), "").unwrap();
        let mut server = Server { node, dir, services: Vec::new() };
        server.start_service("settings serve");
        server.start_service("notify --scheduled");
        server
    }

    fn all(cluster: &'n Cluster) -> Vec<Server<'n>> {
        cluster.nodes.iter().map(|node| Server::start(cluster, node)).collect()
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(ctl::konsulctl());
        let socket = format!("unix://{}", self.node.data_dir.join("admin.sock").display());
        command.env("KONSUL_HTTP_ADDR", socket).args(line.split(' ')).current_dir(&self.dir);
        for variable in ["CREDENTIALS_DIRECTORY", "RUNTIME_DIRECTORY", "STATE_DIRECTORY", "XDG_STATE_HOME"] {
            command.env(variable, &self.dir);
        }
        command.env("KONSUL_STORAGE_DATA_DIR", &self.node.data_dir);
        command
    }

    fn start_service(&mut self, line: &str) {
        let service = self.command(line).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        self.services.push(service.unwrap());
    }

    fn stop_services(&mut self) {
        for mut service in self.services.drain(..) {
            service.kill().unwrap();
            service.wait().unwrap();
        }
    }

    fn run(&self, line: &str, input: &str) -> Output {
        let mut child =
            self.command(line).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        child.wait_with_output().unwrap()
    }

    #[track_caller]
    fn run_ok(&self, line: &str, input: &str) -> String {
        let output = self.run(line, input);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[track_caller]
    fn refusal(&self, line: &str, input: &str) -> String {
        let output = self.run(line, input);
        assert_eq!(output.status.code(), Some(1), "{line}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Stores this directory as the unencrypted destination, and the webhook as the receiver.
    fn store(&self, destination: &Path, webhook: &Webhook) {
        fs::create_dir_all(destination).unwrap();
        let backups = format!("backup.to={} backup.recipient=none", destination.display());
        self.run_ok(&format!("settings set {backups} notify.to=- notify.after=1s"), &webhook.url());
        webhook.received.lock().unwrap().clear();
    }
}

impl Drop for Server<'_> {
    fn drop(&mut self) {
        self.stop_services();
    }
}

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

fn count_with_extension(dir: &Path, extension: &str) -> usize {
    files_below(dir).iter().filter(|file| file.extension().is_some_and(|found| found == extension)).count()
}

fn wait_message(webhook: &Webhook, text: &str) {
    wait_until(&format!("a message says {text:?}"), || {
        let received = format!("{:?}", webhook.received.lock().unwrap());
        ensure(received.contains(text), received)
    });
}

/// Waits until the node has a problem whose id begins like this, and returns its cause.
fn wait_cause(node: &Node, id: &str) -> String {
    wait_until(&format!("{id} is a problem"), || {
        let reply = node.admin_request("GET", "/v1/cluster/problems", b"").map_err(|error| format!("{error:?}"))?;
        ensure(reply.status == 200, reply.to_string())?;
        let found: Problems = reply.json();
        let problem = found.problems.iter().find(|problem| problem.id.starts_with(id));
        problem.map(|problem| problem.explanation.cause.clone()).ok_or_else(|| format!("{:?}", found.problems))
    })
}

#[test]
fn a_change_that_one_voter_cannot_use_changes_nothing_and_a_voter_that_is_down_gets_it_later() {
    let cluster = Cluster::start(3);
    let mut servers = Server::all(&cluster);
    let (leader, other) = (cluster.leader(), cluster.followers()[0]);
    // Each process resolves this path in its own working directory, like a share that only some hosts have mounted.
    let set = "settings set backup.to=/proc/self/cwd/share backup.recipient=none";
    for (position, server) in servers.iter().enumerate() {
        if position != other {
            fs::create_dir(server.dir.join("share")).unwrap();
        }
    }
    let name = &cluster.nodes[other].name;
    let refusal = servers[leader].refusal(set, "");
    assert!(refusal.contains(&format!("{name}: the services cannot write to")), "{refusal}");
    assert!(servers[leader].run_ok("settings show", "").starts_with("no settings"));

    servers[other].stop_services();
    let refusal = servers[leader].refusal(set, "");
    assert!(refusal.contains(&format!("{name}: konsul-settings.service does not answer")), "{refusal}");

    cluster.nodes[other].kill9();
    wait_cause(&cluster.nodes[leader], "member");
    let said = servers[leader].run_ok(set, "");
    assert!(said.contains(&format!("a server that is down: {name}")), "{said}");
    assert_eq!(servers[leader].run_ok(set, ""), "unchanged\n");
    cluster.nodes[other].start();
    cluster.wait_healthy();
    wait_until("the server that was down has the destination", || {
        let reply = cluster.nodes[other].admin_request("GET", "/v1/internal/settings/host", b"").unwrap().to_string();
        ensure(reply.contains("/proc/self/cwd/share"), reply)
    });
}

#[test]
fn a_follower_that_could_not_take_over_the_backups_is_a_problem_until_it_is_repaired() {
    let cluster = Cluster::start(2);
    let mut servers = Server::all(&cluster);
    let store = Moto::<serde_json::Value>::start(include_str!("../support/s3.py"));
    let info = |name: &str| store.startup_info[name].as_str().unwrap().to_owned();
    let set = format!(
        "settings set backup.to=s3://backups/konsul backup.endpoint={} backup.region=us-east-1 backup.recipient={} \
         backup.log_options=--every=1s backup.credentials=-",
        info("endpoint"),
        super::backup_jobs::new_key(&cluster.dir.join("key"))
    );
    servers[cluster.leader()].run_ok(&set, &format!("{}:{}", info("access_key_id"), info("secret_access_key")));

    // Like a host that has joined later, and lacks `age`.
    let follower = &mut servers[cluster.followers()[0]];
    let archiver = follower.command("snapshot job log").env("PATH", &follower.dir).stderr(Stdio::null()).spawn();
    follower.services.push(archiver.unwrap());
    let cause = wait_cause(follower.node, &format!("backup-log/{}", follower.node.name));
    assert!(cause.contains("cannot take over the backups: run age"), "{cause}");

    let path = std::env::var_os("PATH").unwrap();
    let age = std::env::split_paths(&path).map(|dir| dir.join("age")).find(|file| file.exists()).unwrap();
    std::os::unix::fs::symlink(age, follower.dir.join("age")).unwrap();
    super::backup_jobs::wait_problems(follower.node, &[]);
}

#[test]
fn a_new_destination_needs_a_recipient_and_the_archived_log_follows_it_without_a_restart() {
    let cluster = Cluster::start(1);
    let mut server = Server::start(&cluster, &cluster.nodes[0]);
    let [plain, encrypted] = ["plain", "encrypted"].map(|name| server.dir.join(name));
    for dir in [&plain, &encrypted] {
        fs::create_dir(dir).unwrap();
    }
    let to = |dir: &Path| format!("settings set backup.to={}", dir.display());
    assert!(server.refusal(&to(&plain), "").contains("would reveal every key"));
    assert!(server.refusal(&format!("{} backup.recipient=age1wrong", to(&plain)), "").contains("age"));
    assert!(
        server.refusal("settings set backup.keep=--keep-all-of-it", "").contains("backup.keep: unexpected argument")
    );
    server.run_ok(&format!("{} backup.recipient=none --dry-run", to(&plain)), "");
    assert!(files_below(&plain).is_empty(), "{:?}", files_below(&plain));
    server.run_ok(&format!("{} backup.recipient=none", to(&plain)), "");
    assert_eq!(count_with_extension(&plain, "kbs"), 1);
    server.start_service("snapshot job log");
    put(server.node, "color", "blue");
    wait_until("the log is archived", || ensure(count_with_extension(&plain, "kls") > 0, "no segment"));

    assert!(server.refusal(&to(&encrypted), "").contains("would reveal every key"));
    let key = Command::new("age-keygen").arg("-o").arg(server.dir.join("key")).output().unwrap();
    let recipient = String::from_utf8(key.stderr).unwrap().trim().rsplit(' ').next().unwrap().to_owned();
    server.run_ok(&format!("{} backup.recipient={recipient}", to(&encrypted)), "");
    put(server.node, "color", "red");
    let entry: serde_json::Value = serde_json::from_str(&server.run_ok("kv get color --json", "")).unwrap();
    let get = format!("snapshot get {} color --identity key --at-index {}", encrypted.display(), entry["ModifyIndex"]);
    wait_until("the new destination has the write", || {
        let output = server.run(&get, "");
        ensure(output.stdout.starts_with(b"red"), format!("{output:?}"))
    });
    server.run_ok("snapshot job saved", "");
    server.run_ok("snapshot job verified", "");
    assert_eq!(count_with_extension(&encrypted, "kbs") + count_with_extension(&encrypted, "kls"), 0);
    assert!(server.refusal("settings unset backup.recipient", "").contains("would reveal every key"));
}

#[test]
fn secrets_are_no_arguments_and_reach_neither_the_disk_nor_an_agent_nor_the_network() {
    let cluster = agents::with_agent(Options { nodes: 1, ..Options::default() });
    let (server, webhook) = (Server::start(&cluster, &cluster.nodes[0]), Webhook::start());
    let as_argument = server.run(&format!("settings set notify.to={}", webhook.url()), "");
    assert_eq!(as_argument.status.code(), Some(2), "{as_argument:?}");
    server.store(&server.dir.join("backups"), &webhook);
    server.run_ok("settings set backup.credentials=-", &format!("id:{SECRET}"));
    let shown = ["settings show", "settings show --json", "audit"].map(|line| server.run_ok(line, "")).concat();
    assert!(shown.contains("backup.credentials") && !shown.contains(SECRET), "{shown}");
    assert!(!server.node.log_text().contains(SECRET));
    for file in files_below(&server.node.data_dir).iter().filter(|file| file.is_file()) {
        let bytes = fs::read(file).unwrap_or_default();
        assert!(!bytes.windows(SECRET.len()).any(|window| window == SECRET.as_bytes()), "{}", file.display());
    }

    let path = "/v1/internal/settings/host";
    assert!(server.node.admin_request("GET", path, b"").unwrap().to_string().contains(SECRET));
    assert_eq!(cluster.spare[0].admin_request("GET", path, b"").unwrap().status, 403);
    assert_eq!(send_without_sudo(server.node, &format!("GET {path}"), "").status, 403);
    for node in [server.node, &cluster.spare[0]] {
        let change = r#"{"unset": ["notify.to"]}"#;
        assert_eq!(send_without_sudo(node, "PUT /v1/cluster/settings", change).status, 403);
    }
}

#[test]
fn a_change_that_is_interrupted_during_its_trial_is_not_stored() {
    let cluster = Cluster::start(1);
    let mut server = Server::start(&cluster, &cluster.nodes[0]);
    // Without the services, the trial waits.
    server.stop_services();
    let has_trial = |expected: bool| {
        let reply = cluster.nodes[0].admin_request("GET", "/v1/internal/settings/host", b"").unwrap();
        ensure(reply.json::<serde_json::Value>()["trial"].is_object() == expected, reply.to_string())
    };
    let command = server.command("settings set notify.after=1m").stderr(Stdio::piped()).spawn().unwrap();
    wait_until("the trial has begun", || has_trial(true));
    kill_process(Pid::from_child(&command), Signal::INT).unwrap();
    let output = command.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(130), "{output:?}");
    server.start_service("notify --scheduled");
    wait_until("the trial has ended", || has_trial(false));
    assert_eq!(server.run_ok("settings set notify.after=1m", ""), "changed: notify.after\n");
}

#[test]
fn settings_cannot_lock_an_operator_out() {
    let cluster = Cluster::with(Options { nodes: 1, http: "value_bytes_max = \"1KiB\"", ..Options::default() });
    let server = Server::start(&cluster, &cluster.nodes[0]);
    for name in ["http.listen", "tls.mode", "raft.timing", "http.value_bytes_max"] {
        assert_eq!(server.run(&format!("settings set {name}=1"), "").status.code(), Some(2), "{name}");
    }
    let exceptions = ["host.example.net"; 200].join(",");
    server.run_ok(&format!("settings set proxy.url=http://127.0.0.1:9 proxy.except={exceptions}"), "");
    server.run_ok("settings unset proxy.url proxy.except", "");
    assert!(server.run_ok("settings show", "").starts_with("no settings"));
}

#[test]
fn a_restore_brings_no_settings_and_a_new_cluster_finds_the_lost_one_beside_its_own_backups() {
    let (production, staging) = (Cluster::start(1), Cluster::start(1));
    let mut lost = Server::start(&production, &production.nodes[0]);
    let new = Server::start(&staging, &staging.nodes[0]);
    let (on_call, developers) = (Webhook::start(), Webhook::start());
    let bucket = production.dir.join("bucket");
    put(lost.node, "color", "blue");
    lost.store(&bucket, &on_call);
    on_call.is_up.store(false, Ordering::Relaxed);
    agents::register(lost.node, &serde_json::json!({ "Name": "billing", "Check": { "TTL": "1h" } }));
    wait_cause(lost.node, "notifications");
    lost.run_ok("snapshot backup", "");
    lost.stop_services();
    lost.node.kill9();

    new.store(&bucket, &developers);
    new.run_ok("settings set notify.after=7m", "");
    let before = new.run_ok("settings show", "");
    let summary = new.run_ok(&format!("snapshot restore {} --allow-cluster-change --yes", bucket.display()), "");
    assert!(summary.contains("the settings of backups, notifications and the proxy"), "{summary}");
    assert_eq!(konsulctl::run_ok(new.node, "kv get color"), "blue");
    assert_eq!(new.run_ok("settings show", ""), before);
    new.run_ok("notify --test", "");
    wait_message(&developers, "a test message");
    wait_until("the waiting message of the other cluster is gone", || {
        let record = konsulctl::run_ok(new.node, "kv get konsul/notifications");
        ensure(!record.contains("billing"), record)
    });
    assert!(!format!("{:?}", developers.received.lock().unwrap()).contains("billing"));
    assert!(on_call.received.lock().unwrap().is_empty());
}

#[test]
fn a_recovery_keeps_the_settings_and_a_restore_on_an_empty_host_drops_them() {
    let cluster = Cluster::start_static(2);
    let mut servers = Server::all(&cluster);
    let destination = cluster.dir.join("backups");
    servers[0].store(&destination, &Webhook::start());
    let before = servers[0].run_ok("settings show", "");
    servers.truncate(1);
    let server = &servers[0];
    cluster.nodes.iter().for_each(Node::kill9);
    konsulctl::recover(&cluster, server.node);
    server.node.start();
    cluster.wait_healthy_of(&[server.node]);
    assert_eq!(server.run_ok("settings show", ""), before);

    server.run_ok("snapshot save last.kbs", "");
    server.node.kill9();
    server.node.wipe();
    server.run_ok(&format!("snapshot restore last.kbs --empty-host --config {}", server.node.config.display()), "");
    server.node.start();
    cluster.wait_healthy_of(&[server.node]);
    assert!(server.run_ok("settings show", "").starts_with("no settings"));
    wait_until("the notifier has forgotten the receiver", || {
        ensure(!fs::read_to_string(server.dir.join("settings.json")).unwrap().contains(SECRET), "it has not")
    });
}

#[test]
fn the_notifier_reports_a_lost_leader_and_starts_with_the_receiver_while_its_daemon_is_dead() {
    let cluster = Cluster::start(2);
    let (mut servers, webhook) = (Server::all(&cluster), Webhook::start());
    servers[0].store(&cluster.dir.join("backups"), &webhook);
    for server in &servers {
        let copy = server.dir.join("settings.json");
        wait_until("the notifier has a copy", || {
            ensure(fs::read_to_string(&copy).is_ok_and(|it| it.contains(SECRET)), "no")
        });
        assert_eq!(fs::metadata(&copy).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(!fs::read_to_string(&copy).unwrap().contains("backup."));
    }
    servers[1].stop_services();
    cluster.nodes[1].kill9();
    wait_message(&webhook, "no quorum");
    servers[1].start_service("notify --scheduled");
    wait_message(&webhook, "does not answer");
    servers[1].run_ok("notify --test", "");
}

#[test]
fn a_message_that_the_webhook_refuses_is_a_problem_and_arrives_when_the_webhook_works_again() {
    let cluster = Cluster::start(1);
    let (server, webhook) = (Server::start(&cluster, &cluster.nodes[0]), Webhook::start());
    server.store(&cluster.dir.join("backups"), &webhook);
    webhook.failure_status.store(400, Ordering::Relaxed);
    webhook.is_up.store(false, Ordering::Relaxed);
    assert!(server.refusal("settings set notify.format=chat", "").contains("400"));
    agents::register(server.node, &serde_json::json!({ "Name": "billing", "Check": { "TTL": "1h" } }));
    let cause = wait_cause(server.node, "notifications");
    assert!(cause.contains("400") && !cause.contains(SECRET), "{cause}");
    webhook.is_up.store(true, Ordering::Relaxed);
    wait_message(&webhook, "billing");
}

#[test]
fn an_outage_that_the_webhook_has_missed_is_announced_after_its_end() {
    let cluster = Cluster::start(1);
    let (server, webhook) = (Server::start(&cluster, &cluster.nodes[0]), Webhook::start());
    server.store(&cluster.dir.join("backups"), &webhook);
    server.run_ok("notify --test", "");
    webhook.is_up.store(false, Ordering::Relaxed);
    server.node.kill9();
    wait_until("the notifier has tried to announce it", || {
        let state = fs::read_to_string(server.dir.join("outage")).unwrap_or_default();
        ensure(state.contains("does not answer"), state)
    });
    server.node.start();
    wait_cause(server.node, "notifications");
    webhook.is_up.store(true, Ordering::Relaxed);
    wait_message(&webhook, "does not answer");
}

#[test]
fn a_second_site_saves_to_a_destination_of_its_own() {
    let cluster = Cluster::start(2);
    let servers = Server::all(&cluster);
    let (first, second) = (&servers[cluster.leader()], &servers[cluster.followers()[0]]);
    let own = second.dir.join("own");
    fs::create_dir(&own).unwrap();
    let host = format!("--host {}", second.node.name);
    assert!(
        first.refusal(&format!("settings set {host} notify.after=1m"), "").contains("only the settings of backups")
    );
    assert!(first.refusal("settings set --host absent backup.to=/a", "").contains("not a server"));
    first.run_ok(&format!("settings set {host} backup.to={} backup.recipient=none", own.display()), "");
    wait_until("the second site saves a backup", || {
        let output = second.run("snapshot job saved", "");
        ensure(count_with_extension(&own, "kbs") > 0, format!("{output:?}"))
    });
    assert!(first.run_ok("snapshot status", "").contains("Own copy"));
}

#[test]
fn a_file_overrides_nothing_and_is_a_problem_until_it_is_imported() {
    let cluster = Cluster::start(1);
    let mut server = Server::start(&cluster, &cluster.nodes[0]);
    let (stored, in_file) = (server.dir.join("stored"), server.dir.join("in-file"));
    server.store(&stored, &Webhook::start());
    fs::create_dir(&in_file).unwrap();
    let file = format!("KONSUL_BACKUP_TO={}\nKONSUL_BACKUP_KEEP=--keep-last 3\n", in_file.display());
    fs::write(server.dir.join("backup.conf"), file).unwrap();
    // systemd also passes the file as the environment.
    assert!(server.command("snapshot job saved").env("KONSUL_BACKUP_TO", &in_file).output().unwrap().status.success());
    assert_eq!((count_with_extension(&stored, "kbs"), files_below(&in_file).len()), (2, 0));
    assert!(wait_cause(server.node, "backup-settings").contains("settings without effect"));

    assert!(server.refusal("settings import", "").contains("would reveal every key"));
    fs::write(server.dir.join("backup.conf"), "KONSUL_BACKUP_KEEP=--keep-last 3\n").unwrap();
    assert!(server.run_ok("settings import", "").contains("changed: backup.keep"));
    server.start_service("snapshot job log");
    super::backup_jobs::wait_problems(server.node, &[]);
}
