//! What applications need beside their units: keys as files, and checks of hosts where nothing can be installed.
//! `packaging/tests/applications.bats` runs the units themselves.

use super::reboot::{HOUR_MS, take_turn};
use crate::support::agents::{NAME, addresses, agents, register, wait_addresses, wait_ready};
use crate::support::datacenters::{Datacenter, hosts};
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, ctl, konsulctl, own_address, send_as, wait_until};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

/// A watch of the prefix `web/`, which ends when it is dropped.
struct Watch {
    process: Child,
    files: PathBuf,
    log: PathBuf,
}

impl Watch {
    fn start(host: &Node, dir: &Path, token: &str, options: &[&str]) -> Watch {
        let [files, log] = ["files", "log"].map(|kind| dir.join(format!("{}.{kind}", host.name)));
        let output = File::options().create(true).append(true).open(&log).unwrap();
        let mut command = Command::new(ctl::konsulctl());
        command.env("KONSUL_HTTP_ADDR", format!("http://{}", host.http)).env("KONSUL_HTTP_TOKEN", token);
        command.current_dir(dir).args(["watch", "prefix", "web/", "--directory"]);
        command.arg(files.file_name().unwrap()).args(options);
        Watch { process: command.stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap(), files, log }
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.files.join(name)).unwrap_or_else(|_| "absent".to_owned())
    }

    fn wait_file(&self, name: &str, content: &str) {
        wait_until(&format!("{name} is {content}"), || ensure(self.read(name) == content, self.log_text()));
    }

    fn log_text(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    fn wait_log(&self, part: &str) {
        wait_until(part, || ensure(self.log_text().contains(part), self.log_text()));
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        // It may have ended by itself.
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

#[test]
fn a_directory_keeps_its_files_until_a_rebuilt_cluster_has_their_keys() {
    let [lost, rebuilt] = [(); 2].map(|()| Cluster::start(1));
    konsulctl::run_ok(&lost.nodes[0], "kv put web/password first");
    Watch::start(&lost.nodes[0], &lost.dir, "", &[]).wait_file("password", "first");

    let server = &rebuilt.nodes[0];
    konsulctl::run_ok(server, "kv put web/version 2");
    let watch = Watch::start(server, &lost.dir, "", &[]);
    watch.wait_log("this one lacks the key web/password");
    assert_eq!(watch.read("password"), "first");
    konsulctl::run_ok(server, "kv put web/password second");
    watch.wait_file("password", "second");
    konsulctl::run_ok(server, "kv delete web/password");
    watch.wait_file("password", "absent");
}

#[test]
fn a_directory_follows_a_restore_that_lacks_its_newest_key() {
    let [lost, rebuilt] = [(); 2].map(|()| Cluster::start(1));
    let archive = lost.dir.join("backup.kbs");
    konsulctl::run_ok(&lost.nodes[0], "kv put web/password first");
    konsulctl::run_ok(&lost.nodes[0], &format!("snapshot save {}", archive.display()));
    konsulctl::run_ok(&lost.nodes[0], "kv put web/late 1");
    Watch::start(&lost.nodes[0], &lost.dir, "", &[]).wait_file("late", "1");

    let server = &rebuilt.nodes[0];
    let watch = Watch::start(server, &lost.dir, "", &[]);
    watch.wait_log("this one lacks the key");
    let restore = format!("snapshot restore {} --allow-cluster-change --no-backup --yes", archive.display());
    konsulctl::run_ok(server, &restore);
    watch.wait_file("late", "absent");
    assert_eq!(watch.read("password"), "first");
}

fn send_ok(host: &Node, token: &str, line: &str, body: &Value) -> Value {
    let reply = send_as(host, token, line, &body.to_string());
    assert_eq!(reply.status, 200, "{reply}");
    serde_json::from_slice(&reply.body).unwrap_or_default()
}

#[test]
fn a_directory_follows_its_prefix_and_keeps_its_files_after_a_bad_key_or_a_lost_permission() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let root = &konsulctl::enable_acl(node, "");
    let write = |verb: &str, keys: &[String]| {
        let op = |key: &String| json!({ "KV": { "Verb": verb, "Key": format!("web/{key}"), "Value": "eA==" } });
        keys.chunks(64).for_each(|keys| drop(send_ok(node, root, "PUT /v1/txn", &keys.iter().map(op).collect())));
    };
    write("set", &(0..10_000).map(|n| format!("many/{n}")).collect::<Vec<_>>());
    let rules =
        |policy: &str| json!({ "Name": "web", "Rules": format!(r#"key_prefix "web/" {{ policy = "{policy}" }}"#) });
    let policy = send_ok(node, root, "PUT /v1/acl/policy", &rules("read"));
    let token = send_ok(node, root, "PUT /v1/acl/token", &json!({ "Policies": [{ "Name": "web" }] }));
    let mut watch = Watch::start(node, &cluster.dir, token["SecretID"].as_str().unwrap(), &[]);
    watch.wait_file("many/9999", "x");
    assert_eq!(fs::read_dir(watch.files.join("many")).unwrap().count(), 10_000);

    let version = fs::canonicalize(&watch.files).unwrap();
    konsulctl::run_ok(node, "kv put web/many/7 y");
    watch.wait_file("many/7", "y");
    assert_eq!(fs::canonicalize(&watch.files).unwrap(), version, "one changed key writes one file");

    for bad in ["../outside".to_owned(), "many".to_owned(), "x".repeat(256)] {
        write("set", &[bad.clone(), "new".to_owned()]);
        watch.wait_log(&format!("the key web/{bad} cannot be a file"));
        assert_eq!(watch.read("new"), "absent");
        write("delete", &[bad, "new".to_owned()]);
    }
    write("delete", &["many/7".to_owned()]);
    watch.wait_file("many/7", "absent");

    send_ok(node, root, &format!("PUT /v1/acl/policy/{}", policy["ID"].as_str().unwrap()), &rules("deny"));
    write("set", &["new".to_owned()]);
    let status = wait_until("the watch ends", || watch.process.try_wait().unwrap().ok_or_else(|| watch.log_text()));
    assert_eq!(
        (status.code(), watch.read("many/8"), watch.read("new")),
        (Some(1), "x".to_owned(), "absent".to_owned())
    );
}

#[test]
fn a_change_stops_at_the_first_host_whose_instance_does_not_work_again() {
    let cluster = agents(1, 1);
    let hosts = [&cluster.nodes[0], &cluster.spare[0]];
    for host in hosts {
        register(host, &json!({ "Name": "web", "Check": { "CheckID": "web", "TTL": "1h", "Status": "passing" } }));
    }
    konsulctl::run_ok(hosts[0], "kv put web/password first");
    let start = |at: usize| {
        Watch::start(hosts[at], &cluster.dir, "", &["--one-at-a-time", "web", "--", "sh", "-c", "! grep -q YmFk"])
    };
    let mut watches = [0, 1].map(start);
    watches.iter().for_each(|watch| watch.wait_file("password", "first"));
    let turn = || hosts[0].get("/v1/kv/konsul/restarts/web").unwrap();
    let wait_no_turn = || wait_until("no host has the turn", || ensure(turn().status == 404, turn().to_string()));
    wait_no_turn();

    // The command fails for this value, and so does the instance.
    konsulctl::run_ok(hosts[0], "kv put web/password bad");
    let first = wait_until("one host has the change", || {
        watches.iter().position(|watch| watch.read("password") == "bad").ok_or_else(String::new)
    });
    send_ok(hosts[first], "", "PUT /v1/agent/check/fail/web", &Value::Null);
    watches[first].wait_log("it runs again in 2s");
    watches[first].process.kill().unwrap();
    watches[first].process.wait().unwrap();
    watches[first] = start(first);
    konsulctl::run_ok(hosts[0], "kv put web/password second");
    watches[first].wait_file("password", "second");
    watches[1 - first].wait_log(&format!("{} holds the rollout lock until web works there", hosts[first].name));
    assert_eq!((turn().status, watches[1 - first].read("password")), (200, "first".to_owned()));

    send_ok(hosts[first], "", "PUT /v1/agent/check/pass/web", &Value::Null);
    watches[1 - first].wait_file("password", "second");
}

#[test]
fn a_change_of_a_service_without_instances_reaches_one_host_and_the_next_when_it_works_there() {
    let cluster = agents(1, 1);
    let hosts = [&cluster.nodes[0], &cluster.spare[0]];
    konsulctl::run_ok(hosts[0], "kv put web/password first");
    let watches = hosts.map(|host| Watch::start(host, &cluster.dir, "", &["--one-at-a-time", "web", "--", "true"]));
    watches.iter().for_each(|watch| watch.wait_file("password", "first"));
    let lock = || hosts[0].get("/v1/kv/konsul/restarts/web?raw").unwrap();
    wait_until("no host has the lock", || ensure(lock().status == 404, lock().to_string()));

    konsulctl::run_ok(hosts[0], "kv put web/password second");
    let first = wait_until("one host has the change", || {
        watches.iter().position(|watch| watch.read("password") == "second").ok_or_else(String::new)
    });
    watches[1 - first].wait_log("holds the rollout lock");
    assert_eq!(lock().json::<Value>(), json!({ "host": hosts[first].name, "working": 1 }));
    assert_eq!(watches[1 - first].read("password"), "first");
    register(hosts[first], &json!({ "Name": "web" }));
    watches[1 - first].wait_file("password", "second");
}

#[test]
fn a_change_from_another_datacenter_takes_the_rollout_lock_of_this_one_but_not_while_the_link_is_down() {
    let cluster = hosts(Options { nodes: 2, ..Options::default() });
    let dc1 = Datacenter::form("dc1", &cluster.nodes[..1], None);
    let dc2 = Datacenter::form("dc2", &cluster.nodes[1..], None);
    dc1.link_to(&dc2);
    dc2.set_link_policy("dc1", r#"key_prefix "web/" { policy = "read" }"#);
    dc2.run("kv put web/password first");
    register(dc1.server(), &json!({ "Name": "web" }));
    let options = ["--datacenter", "dc2", "--one-at-a-time", "web", "--", "false"];
    let lock_status = || dc1.server().get("/v1/kv/konsul/restarts/web").unwrap().status;
    dc1.run(r#"kv put konsul/restarts/web {"host":"other","working":1}"#);
    let watch = Watch::start(dc1.server(), &cluster.dir, "", &options);
    watch.wait_log("other holds the rollout lock");
    cluster.nodes[1].terminate();
    dc1.run("kv delete konsul/restarts/web");
    watch.wait_log("trying again");
    assert_eq!(lock_status(), 404);

    cluster.nodes[1].start();
    watch.wait_file("password", "first");
    assert_eq!(lock_status(), 200);
}

#[test]
fn a_change_waits_for_a_reboot_and_then_for_check_results_from_after_its_restart() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let address = own_address();
    let listener = TcpListener::bind(address).unwrap();
    let tolerant = json!({ "TCP": address, "Interval": "1s", "FailuresBeforeCritical": 1000 });
    register(node, &json!({ "Name": "db", "Check": tolerant }));
    register(node, &json!({ "Name": "web", "Check": { "CheckID": "web", "TTL": "15m", "Status": "passing" } }));
    konsulctl::run_ok(node, "kv put web/password first");
    assert_eq!(take_turn(node, HOUR_MS), None);
    let watch = Watch::start(node, &cluster.dir, "", &["--one-at-a-time", "web", "--", "true"]);
    watch.wait_log(&format!("the change waits: {} is rebooting", node.name));
    assert_eq!(watch.read("password"), "absent");

    send_ok(node, "", "PUT /v1/agent/check/pass/web", &Value::Null);
    konsulctl::run_ok(node, &format!("reboot --cancel {}", node.name));
    let wait_status = |path: &str, status| {
        wait_until(&format!("{path} returns {status}"), || ensure(node.get(path).unwrap().status == status, "not yet"));
    };
    wait_status("/v1/agent/health/service/id/db?passed-within-ms=3600000", 200);
    drop(listener);
    wait_status("/v1/agent/health/service/id/db?passed-within-ms=3600000", 503);
    assert_eq!(node.get("/v1/agent/health/service/id/db").unwrap().status, 200, "the threshold hides the failure");

    watch.wait_log("waiting until each check of web succeeds again");
    assert_eq!(node.get("/v1/kv/konsul/restarts/web").unwrap().status, 200);
    send_ok(node, "", "PUT /v1/agent/check/pass/web", &Value::Null);
    wait_status("/v1/kv/konsul/restarts/web", 404);
}

#[test]
fn a_lock_below_the_prefix_is_a_file_but_causes_no_restart() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    register(node, &json!({ "Name": "web", "Check": { "CheckID": "web", "TTL": "1h", "Status": "passing" } }));
    let instances = || node.get("/v1/health/service/web?passing").unwrap().json::<Vec<Value>>();
    wait_until("the instance works", || ensure(instances().len() == 1, "not yet"));
    konsulctl::run_ok(node, "kv put web/password first");
    // Like the restart of a standby, the command changes the lock.
    let restart = r#"echo restarted; "$0" lock web/lock -- true"#;
    let program = ctl::konsulctl();
    let options = ["--one-at-a-time", "web", "--", "sh", "-c", restart, program.to_str().unwrap()];
    let watch = Watch::start(node, &cluster.dir, "", &options);
    watch.wait_log("restarted");
    let has_turn = || node.get("/v1/kv/konsul/restarts/web").unwrap().status != 404;
    wait_until("the turn ends", || ensure(!has_turn(), watch.log_text()));
    // Go's `api.Lock` sets these flags.
    let lock = "/v1/kv/web/lock?flags=3304740253564472344";
    for (method, value, content) in [("PUT", "n1", "n1"), ("PUT", "n2", "n2"), ("DELETE", "", "absent")] {
        assert_eq!(send_as(node, "", &format!("{method} {lock}"), value).status, 200);
        watch.wait_file("lock", content);
    }
    let restarts = || watch.log_text().lines().filter(|line| *line == "restarted").count();
    assert_eq!((restarts(), has_turn()), (1, false));
    konsulctl::run_ok(node, "kv put web/password second");
    wait_until("a setting runs the command", || ensure(restarts() == 2, watch.log_text()));
}

#[test]
fn the_servers_check_an_external_host_that_a_command_or_a_directory_defines() {
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    let address = own_address();
    let database = TcpListener::bind(address).unwrap();
    let flags = format!("--address 10.7.7.7 --name web --interval 1s --tcp {address}");
    let register = |more: &str| konsulctl::run(agent, &format!("services register --host db1 {more}"));
    for (address, code, text) in [("10.7.7.7:80", 2, "without a port"), ("db.test", 0, "dns.recursors")] {
        let output = register(&flags.replace("10.7.7.7", address));
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(text), "{output:?}");
    }
    for wrong in ["retries=2", "timeout=3", "tls_skip_verify=yes"] {
        assert_eq!(register(&format!("{flags} --check {wrong}")).status.code(), Some(2), "{wrong}");
    }
    let output = register(&format!("{flags} --check timeout=2000ms --check failures_before_critical=2"));
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    let unmarked = json!({ "Node": "esm", "Address": "10.7.7.8", "Service": { "Service": "web" },
        "Check": { "Name": "c", "ServiceID": "web", "Definition": { "TCP": address, "Interval": "1s" } } });
    send_ok(server, "", "PUT /v1/catalog/register", &unmarked);
    wait_addresses(agent, &["10.7.7.7"]);
    assert_eq!(
        konsulctl::run(server, &format!("services register --host {} {flags}", agent.name)).status.code(),
        Some(2)
    );
    let script = json!({ "Node": "db2", "Address": "10.7.7.9", "NodeMeta": { "konsul-checked": "true" },
        "Check": { "Name": "c", "Definition": { "ScriptArgs": ["/bin/true"], "Interval": "1s" } } });
    assert_eq!(send_as(server, "", "PUT /v1/catalog/register", &script.to_string()).status, 400);

    let run_with_manifest = |command: &str, tags: &str, target: &str| {
        let service = format!(
            "host = 'db1'\naddress = '10.7.7.7'\nname = 'web'\ntags = {tags}\ninterval = '1000ms'\ntcp = '{target}'"
        );
        let dir = cluster.dir.join("config");
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("konsul-apply.toml"), format!("prefixes = []\n[[external_services]]\n{service}")).unwrap();
        konsulctl::run(server, &format!("{command} {}", dir.display())).status.code()
    };
    let target = &address.to_string();
    assert_eq!(run_with_manifest("diff", "[]", target), Some(0));
    let with_threshold = |count| format!("[]\ncheck = {{ timeout = '2s', failures_before_critical = {count} }}");
    assert_eq!(run_with_manifest("diff", &with_threshold(2), target), Some(0));
    assert_eq!(run_with_manifest("diff", &with_threshold(3), target), Some(1));
    assert_eq!(run_with_manifest("apply --yes", "[]", "no-port"), Some(2));
    assert_eq!(run_with_manifest("diff", "['a']", target), Some(1));
    assert_eq!(run_with_manifest("apply --yes", "['a']", target), Some(0));
    assert_eq!(server.get("/v1/health/service/web?passing&tag=a").unwrap().json::<Vec<Value>>().len(), 1);
    assert_eq!(run_with_manifest("apply --yes", &with_threshold(2), target), Some(0));
    let checks = server.get("/v1/health/node/db1").unwrap().json::<Vec<Value>>();
    assert_eq!(checks[0]["Definition"]["FailuresBeforeCritical"], 2);
    drop(database);
    wait_addresses(agent, &[]);
    konsulctl::run_ok(server, "services deregister web --host db1");
    konsulctl::run_failing(server, "services deregister web --host db1");
}

#[test]
fn an_agent_limits_the_addresses_of_an_answer_as_its_servers_do_unless_it_sets_its_own_limit() {
    let cluster = agents(1, 2);
    let [server, inheriting, own] = [&cluster.nodes[0], &cluster.spare[0], &cluster.spare[1]];
    server.replace_in_config("[http]\n", "[dns]\naddresses_max = 2\n[http]\n");
    own.replace_in_config("[dns]\n", "[dns]\naddresses_max = 1\n");
    for host in [server, own] {
        host.terminate();
        host.start();
        wait_ready(host);
    }
    for n in 0..10 {
        let instance =
            json!({ "Node": format!("h{n}"), "Address": format!("10.7.0.{n}"), "Service": { "Service": "web" } });
        send_ok(server, "", "PUT /v1/catalog/register", &instance);
    }
    for (agent, limit) in [(inheriting, 2), (own, 1)] {
        let mut seen = std::collections::BTreeSet::new();
        // The first answers are forwarded, and the later ones come from the agent itself.
        wait_until("each instance is in some answer", || {
            let found = addresses(agent, NAME)?;
            assert!(found.len() <= limit, "{found:?}");
            seen.extend(found);
            ensure(seen.len() == 10, format!("{seen:?}"))
        });
    }
}
