//! `can-restart` says yes exactly when the node then starts.

use super::{CA_EXTENSIONS, CompanyCa, files_of, prepare, start, start_waiting, wait_problem};
use crate::support::agents::{self, use_token_file, wait_ready};
use crate::support::konsulctl::{self, run_ok};
use crate::support::node::own_binary;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, wait_until};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

const NOBODY: &str = "65534:65534";

enum Damage {
    /// Only root can read the file.
    Unreadable,
    Missing,
    Content(String),
}

/// Lets root start these hosts as another user, as systemd does.
fn run_unprivileged(cluster: &Cluster, hosts: &[&Node]) {
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let (script, binary) = (cluster.dir.join("as-nobody"), own_binary());
    // Written by another process: a child of another test could inherit an open file, which then cannot be executed.
    let line = format!("exec setpriv --reuid=65534 --regid=65534 --clear-groups {binary:?} \"$@\"");
    let write = format!("printf '#!/bin/sh\\n%s\\n' \"$1\" >\"$0\" && chmod 755 \"$0\" && chown -R {NOBODY} \"$2\"");
    assert!(
        Command::new("sh").args(["-c", &write]).arg(&script).arg(line).arg(&cluster.dir).status().unwrap().success()
    );
    hosts.iter().for_each(|host| host.install(&script));
}

/// Gives the host every kind of file that a start reads.
fn add_files(host: &Node, ca: &CompanyCa) {
    let file = |end| host.config.with_extension(end);
    fs::copy(files_of(host).cert_file, file("https-pem")).unwrap();
    fs::copy(files_of(host).key_file, file("https-key")).unwrap();
    fs::write(file("clients"), ca.read("root.pem")).unwrap();
    fs::write(file("default"), "secret").unwrap();
    fs::create_dir(file("services")).unwrap();
    fs::write(file("services").join("web.json"), "{}").unwrap();
    let sections = format!(
        "[https]\nlisten = [\"{}:8501\"]\ncert_file = {:?}\nkey_file = {:?}\nclient_ca_file = {:?}\n\
         [agent]\nservices_dir = {:?}\n[http]\ndefault_token_file = {:?}\n",
        host.http.ip(),
        file("https-pem"),
        file("https-key"),
        file("clients"),
        file("services"),
        file("default"),
    );
    host.replace_in_config("[http]\n", &sections);
}

/// Returns a certificate for the key of this host.
fn certificate(ca: &CompanyCa, host: &Node, offset: &str, name: &str) -> String {
    let options = format!(
        "-key {} -CA issuing.pem -CAkey issuing.key -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:{name}",
        files_of(host).key_file.display()
    );
    ca.request_at(offset, "other", &options);
    ca.read("other.pem") + &ca.read("issuing.pem")
}

/// Returns each file with a damage, and whether the host starts with it.
fn damages(host: &Node, ca: &CompanyCa, is_server: bool) -> Vec<(PathBuf, Damage, bool)> {
    use Damage::{Content, Missing, Unreadable};
    let file = |end| host.config.with_extension(end);
    let config = fs::read_to_string(&host.config).unwrap();
    let expired = certificate(ca, host, "-40d", &host.name);
    ca.request_at("-40d", "former", &format!("-newkey ed25519 {CA_EXTENSIONS}"));
    let of_role = match is_server {
        true => (host.data_dir.join("secrets/sealing.key"), Unreadable, false),
        false => (file("token"), Missing, true),
    };
    vec![
        (file("toml"), Content(format!("mistyped = 1\n{config}")), false),
        (file("toml"), Unreadable, false),
        (file("toml"), Content(config.replace(&format!("name = {:?}", host.name), "name = \"n7\"")), !is_server),
        (file("toml"), Content(config.replace("data_dir = \"", "data_dir = \"/usr")), false),
        (file("toml"), Content(config.replace(&format!("{}:8501", host.http.ip()), "192.0.2.1:8501")), false),
        (file("key"), Unreadable, false),
        (file("key"), Content(ca.read("issuing.key")), false),
        (file("pem"), Content(expired.clone()), false),
        (file("pem"), Content(certificate(ca, host, "-0", "n7")), false),
        (file("pem"), Content(certificate(ca, host, "-0", &host.name)), true),
        (file("ca"), Missing, false),
        (file("ca"), Content(ca.read("former.pem")), false),
        (file("ca"), Content(ca.read("former.pem") + &ca.read("root.pem")), true),
        (file("https-key"), Unreadable, false),
        (file("https-key"), Content(ca.read("issuing.key")), false),
        (file("https-pem"), Content(expired), true),
        (file("clients"), Content("no certificate".to_owned()), false),
        (file("default"), Unreadable, false),
        (file("default"), Content(String::new()), false),
        (file("services").join("web.json"), Content("{".to_owned()), true),
        of_role,
    ]
}

/// Damages the file, and returns the repair.
fn apply(path: &Path, damage: &Damage) -> impl FnOnce() {
    let (content, mode) = (fs::read(path).unwrap(), fs::metadata(path).unwrap().permissions());
    let aside = path.with_extension("aside");
    match damage {
        Damage::Unreadable => fs::set_permissions(path, Permissions::from_mode(0o000)).unwrap(),
        Damage::Missing => fs::rename(path, &aside).unwrap(),
        Damage::Content(text) => fs::write(path, text).unwrap(),
    }
    move || {
        if aside.exists() {
            fs::rename(aside, path).unwrap();
        }
        fs::set_permissions(path, mode).unwrap();
        fs::write(path, content).unwrap();
    }
}

/// Starts a server and an agent with all kinds of files.
fn start_with_all_files() -> (Cluster, CompanyCa) {
    let (cluster, ca) = prepare(1, 1);
    let (server, agent) = (&cluster.nodes[0], &cluster.spare[0]);
    ca.equip(agent);
    use_token_file(agent, "", &agent.config.with_extension("token"));
    [server, agent].into_iter().for_each(|host| add_files(host, &ca));
    run_unprivileged(&cluster, &[server, agent]);
    start_waiting(server);
    konsulctl::form(server);
    fs::write(agent.config.with_extension("token"), agents::token_of(server)).unwrap();
    agent.start();
    wait_ready(agent);
    (cluster, ca)
}

fn assert_verdicts_are_true(host: &Node, ca: &CompanyCa, is_server: bool) {
    for (row, (path, damage, starts)) in damages(host, ca, is_server).into_iter().enumerate() {
        let repair = apply(&path, &damage);
        let verdict = konsulctl::run(host, "cluster can-restart");
        let names_mistake = String::from_utf8_lossy(&verdict.stdout).contains("would not start again");
        host.terminate();
        let has_started = host.try_start();
        let seen = [verdict.status.success(), !names_mistake, has_started];
        assert_eq!(seen, [starts; 3], "row {row}, {}: {verdict:?}", path.display());
        repair();
        if !has_started {
            assert!(host.try_start(), "row {row} was not repaired");
        }
    }
}

#[test]
fn can_restart_says_yes_exactly_when_an_agent_then_starts() {
    let (cluster, ca) = start_with_all_files();
    let agent = &cluster.spare[0];
    assert_verdicts_are_true(agent, &ca, false);

    // The host would start, but as a new one.
    let used = agent.data_dir.display().to_string();
    let mistyped = fs::read_to_string(&agent.config).unwrap().replace(&format!("{used}\""), &format!("{used}s\""));
    let damage = Damage::Content(mistyped);
    let repair = apply(&agent.config, &damage);
    let verdict = konsulctl::run(agent, "cluster can-restart");
    assert!(String::from_utf8_lossy(&verdict.stdout).contains("not the directory that the node uses"), "{verdict:?}");
    repair();

    fs::set_permissions(agent.config.with_extension("default"), Permissions::from_mode(0o000)).unwrap();
    let doctor = konsulctl::run(agent, "doctor");
    assert!(String::from_utf8_lossy(&doctor.stdout).contains("problem with its configuration"), "{doctor:?}");
}

#[test]
#[ignore = "a variation that takes long; scripts/test recoveries runs it"]
fn can_restart_says_yes_exactly_when_a_server_then_starts() {
    let (cluster, ca) = start_with_all_files();
    assert_verdicts_are_true(&cluster.nodes[0], &ca, true);
}

#[test]
fn servers_whose_files_expire_together_name_that_as_the_cause() {
    let (cluster, ca) = start(3, 0);
    for node in &cluster.nodes {
        // Its life of 30 days ends in 20 s.
        ca.issue_at("-2591980", node, "serverAuth,clientAuth");
        node.sighup();
    }
    for node in &cluster.nodes {
        for fault in ["needs new certificate files", "has no valid certificate"] {
            wait_problem(node, &[&format!("{} {fault}", node.name), "expired on"]);
        }
    }
}

#[test]
fn an_expired_certificate_for_https_is_reported_until_a_valid_one_is_in_use() {
    let (cluster, ca) = start_with_all_files();
    let hosts = [&cluster.nodes[0], &cluster.spare[0]];
    let install = |host: &Node, offset| {
        fs::write(host.config.with_extension("https-pem"), certificate(&ca, host, offset, &host.name)).unwrap();
    };
    let end = |host: &Node| host.metric("konsul_tls_cert_not_after_timestamp_seconds", "cert=\"https\"");
    for host in hosts {
        host.terminate();
        install(host, "-40d");
        assert!(host.try_start());
    }
    let expired = hosts.map(|host| {
        wait_problem(hosts[0], &[&format!("{} needs new certificate files for HTTPS", host.name), "expired on"]);
        let expired = end(host).unwrap();
        // The clock of its CA is ahead.
        install(host, "+7");
        expired
    });
    for (host, expired) in hosts.into_iter().zip(expired) {
        wait_until("the new certificate is in use", || {
            let health = host.get("/health/ready").map_err(|error| error.to_string())?.text();
            ensure(end(host)? > expired && !health.contains("HTTPS"), health)
        });
    }
}

#[test]
fn a_server_that_is_forgotten_in_a_change_of_the_ca_does_not_count_for_a_restart() {
    let (cluster, ca) = start(3, 0);
    let [first, second, forgotten] = &cluster.nodes[..] else { panic!("three servers") };
    let successor = CompanyCa::create(cluster.dir.join("successor"));
    fs::write(files_of(forgotten).ca_file, ca.read("root.pem") + &successor.read("root.pem")).unwrap();
    for host in [first, second] {
        successor.issue(host);
        fs::write(files_of(host).ca_file, successor.read("root.pem")).unwrap();
    }
    wait_problem(first, &["n3 ", "cannot open new connections to n1, n2"]);
    wait_until("the restart is refused", || {
        let verdict = String::from_utf8(konsulctl::run(first, "cluster can-restart").stdout).unwrap();
        ensure(verdict.ends_with("not healthy: n3\n"), verdict)
    });
    successor.issue(forgotten);
    run_ok(first, "cluster can-restart --wait 60s");
}
