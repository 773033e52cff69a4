//! Hosts bring certificates of the operator's CA, and tokens decide which of them are servers and agents.

mod adoption;
mod restarts;
mod sources;

use crate::support::agents::{self, EXIT_REMOVED, use_token_file, wait_ready};
use crate::support::cluster::Formation;
use crate::support::konsulctl::{self, run_failing, run_ok};
use crate::support::members::{call, wait_audited, wait_members};
use crate::support::node::own_binary;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, Outcome, Writers, check_writes, send_as, wait_until, wrong_clock};
use konsul_api::problems::Problems;
use konsul_replication::telemetry::chain;
use konsul_replication::tls::{PeerTls, TlsConfig, TlsVersion};
use konsuld::cluster::identity::IdentityFiles;
use serde_json::json;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const CA_EXTENSIONS: &str = "-addext basicConstraints=critical,CA:TRUE -addext keyUsage=critical,keyCertSign";

/// A root CA and an intermediate one, which `openssl` has created.
struct CompanyCa {
    dir: PathBuf,
    names: HostNames,
}

/// How the certificate of a host names it.
enum HostNames {
    UriAndDns,
    Dns,
}

impl CompanyCa {
    fn create(dir: PathBuf) -> CompanyCa {
        fs::create_dir(&dir).unwrap();
        let ca = CompanyCa { dir, names: HostNames::UriAndDns };
        ca.request("root", &format!("-newkey rsa:2048 {CA_EXTENSIONS}"));
        ca.request("issuing", &format!("-newkey rsa:2048 -CA root.pem -CAkey root.key {CA_EXTENSIONS}"));
        ca
    }

    fn request(&self, name: &str, options: &str) {
        self.request_at("-0", name, options);
    }

    /// `offset`: when the certificate is created, for libfaketime.
    fn request_at(&self, offset: &str, name: &str, options: &str) {
        let line = format!("req -x509 -nodes -days 30 -subj /CN={name} -keyout {name}.key -out {name}.pem {options}");
        let output =
            wrong_clock::command(offset, "openssl").args(line.split(' ')).current_dir(&self.dir).output().unwrap();
        assert!(output.status.success(), "openssl {line}: {}", String::from_utf8_lossy(&output.stderr));
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.dir.join(file)).unwrap()
    }

    /// Writes a new key and certificate into the files of the host.
    fn issue(&self, host: &Node) {
        self.issue_for(host, "serverAuth,clientAuth");
    }

    fn issue_for(&self, host: &Node, usages: &str) {
        self.issue_at("-0", host, usages);
    }

    fn issue_at(&self, offset: &str, host: &Node, usages: &str) {
        let name = &host.name;
        let names = match self.names {
            HostNames::UriAndDns => format!("URI:konsul://node/{name},DNS:{name}"),
            HostNames::Dns => format!("DNS:{name}"),
        };
        self.write_files(offset, &files_of(host), &format!("extendedKeyUsage={usages} -addext subjectAltName={names}"));
    }

    fn write_files(&self, offset: &str, files: &TlsConfig, extensions: &str) {
        let options = format!(
            "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -CA issuing.pem -CAkey issuing.key -addext basicConstraints=CA:FALSE \
             -addext {extensions}"
        );
        self.request_at(offset, "host", &options);
        fs::copy(self.dir.join("host.key"), &files.key_file).unwrap();
        fs::write(&files.cert_file, self.read("host.pem") + &self.read("issuing.pem")).unwrap();
    }

    /// Gives the host its first certificate, and names the files in its configuration.
    fn equip(&self, host: &Node) {
        self.issue(host);
        let TlsConfig { cert_file, key_file, ca_file, .. } = files_of(host);
        fs::write(&ca_file, self.read("root.pem")).unwrap();
        let section = format!("[tls]\ncert_file = {cert_file:?}\nkey_file = {key_file:?}\nca_file = {ca_file:?}\n");
        host.replace_in_config("[peer]\n", &format!("{section}[peer]\n"));
    }
}

fn files_of(host: &Node) -> TlsConfig {
    let [cert_file, key_file, ca_file] = ["pem", "key", "ca"].map(|end| host.config.with_extension(end));
    TlsConfig { cert_file, key_file, ca_file, min_version: TlsVersion::V1_3 }
}

fn rpc_of(host: &Node) -> String {
    format!("{}:8300", host.http.ip())
}

/// Prepares hosts that wait for `init` or `join`, and the CA that has certified the servers among them.
fn prepare(nodes: usize, spare: usize) -> (Cluster, CompanyCa) {
    let cluster = prepare_hosts(nodes, spare);
    let ca = CompanyCa::create(cluster.dir.join("company"));
    cluster.nodes.iter().for_each(|node| ca.equip(node));
    (cluster, ca)
}

fn prepare_hosts(nodes: usize, spare: usize) -> Cluster {
    let formation = Formation::Custom("form = \"init\"".to_owned());
    Cluster::prepare(Options { nodes, spare, formation, ..Options::default() })
}

fn start(nodes: usize, spare: usize) -> (Cluster, CompanyCa) {
    let (cluster, ca) = prepare(nodes, spare);
    cluster.nodes.iter().for_each(start_waiting);
    konsulctl::form_and_join(&cluster.nodes);
    cluster.wait_healthy();
    (cluster, ca)
}

fn start_waiting(host: &Node) {
    host.start();
    host.wait_joinable();
}

/// Lets a host that was prepared as a static peer wait for a token.
pub(crate) fn remove_static_peers(host: &Node) {
    let text = fs::read_to_string(&host.config).unwrap();
    let (before, _) = text.split_once("[cluster]\n").unwrap();
    fs::write(&host.config, format!("{before}[cluster]\nform = \"init\"\n")).unwrap();
}

pub(crate) fn assert_serves(host: &Node, value: &str) {
    wait_until(&format!("{} accepts a write", host.name), || {
        let reply =
            host.client().request("PUT", "/v1/kv/color", value.as_bytes()).map_err(|error| error.to_string())?;
        ensure(reply.status == 200, reply.to_string())
    });
    assert_eq!(host.get("/v1/kv/color?raw").unwrap().text(), value);
}

/// Starts an empty node with the certificate of `host` that asks this server to admit it without a token.
fn ask_without_token(cluster: &Cluster, host: &Node, ca_file: &Path, server: &Node) -> Node {
    let TlsConfig { cert_file, key_file, .. } = files_of(host);
    let config = format!(
        "[tls]\ncert_file = {cert_file:?}\nkey_file = {key_file:?}\nca_file = {ca_file:?}\n[cluster]\nform = \"never\"\n\
         peers = [{{ id = 1, name = {:?}, rpc = {:?} }}]\n",
        server.name,
        rpc_of(server)
    );
    let node = cluster.extra_node(9, &config);
    node.replace_in_config("name = \"n9\"", &format!("name = {:?}", host.name));
    node.wipe();
    node.start();
    node
}

/// Checks that the certificate of `host` does not pass as that of a server with this id.
fn assert_is_no_server(tls: PeerTls, host: &Node, id: u64, server: &Node) {
    let why = chain(&call(tls, &host.name, id, server).unwrap_err());
    assert!(why.contains("no valid proof that it is a server"), "{why}");
}

#[test]
fn servers_and_an_agent_join_by_token_and_their_files_are_renewed_without_a_failed_request() {
    let (cluster, ca) = start(3, 1);
    let (first, agent) = (&cluster.nodes[0], &cluster.spare[0]);
    ca.equip(agent);
    agents::join(agent, &agents::token_of(first));
    let hosts: Vec<&Node> = cluster.nodes.iter().chain([agent]).collect();
    let writers = Writers::start(&hosts.iter().map(|host| host.http).collect::<Vec<_>>(), 4, "w");
    writers.wait_progress(20);

    hosts.iter().for_each(|host| ca.issue(host));
    hosts.iter().for_each(|host| host.wait_log(&["new certificate files are in use"]));
    run_ok(first, "ca rotate");
    wait_until("the rotation of the cluster's own CA ends", || {
        let status = run_ok(first, "--json ca status");
        ensure(status.contains("\"rotating\": false"), status)
    });
    writers.wait_progress(20);
    let written = writers.finish();
    assert_eq!(written.iter().find(|write| write.outcome != Outcome::Acknowledged).map(|write| &write.response), None);

    // All connections are new afterwards, and only the agent keeps what it has in memory.
    for node in &cluster.nodes {
        node.terminate();
        node.start();
        cluster.wait_healthy();
    }
    assert_serves(agent, "renewed");
    check_writes(&hosts[..3], "w/", &written);
}

fn wait_problem(server: &Node, parts: &[&str]) {
    wait_until(&format!("a problem has {parts:?}"), || {
        let found: Problems = server.get("/v1/cluster/problems").map_err(|error| error.to_string())?.json();
        let mut texts = found.problems.iter().map(|one| format!("{} {}", one.text, one.explanation.cause));
        ensure(texts.any(|text| parts.iter().all(|part| text.contains(part))), format!("{:?}", found.problems))
    });
}

#[test]
fn the_cluster_reports_the_files_of_each_host_before_it_is_cut_off() {
    let (cluster, ca) = start(3, 1);
    let ([first, second, third], agent) = (&cluster.nodes[..], &cluster.spare[0]) else { panic!("three servers") };
    ca.equip(agent);
    agents::join(agent, &agents::token_of(first));
    for host in [second, agent] {
        ca.issue_for(host, "serverAuth");
        wait_problem(first, &[&format!("{} needs new certificate files", host.name), "serverAuth and clientAuth"]);
    }

    // Its life of 30 days ends tomorrow.
    ca.request_at("-29d", "issuing", &format!("-newkey rsa:2048 -CA root.pem -CAkey root.key {CA_EXTENSIONS}"));
    ca.issue(third);
    wait_problem(first, &["n3 needs new certificate files", "an intermediate CA in tls.cert_file expires on"]);

    agent.terminate();
    let other = CompanyCa::create(cluster.dir.join("other"));
    other.issue(agent);
    fs::write(files_of(agent).ca_file, other.read("root.pem")).unwrap();
    agent.start();
    wait_until("the agent names the reason", || {
        let said = String::from_utf8(konsulctl::run(agent, "cluster status").stderr).unwrap();
        ensure(said.contains("not valid for the CAs in tls.ca_file of this host"), said)
    });
}

#[test]
fn a_valid_token_admits_no_host_without_a_certificate_of_the_ca() {
    let (cluster, _) = start(1, 3);
    let (server, [without, foreign, trusting]) = (&cluster.nodes[0], &cluster.spare[..]) else { panic!("three hosts") };
    let other = CompanyCa::create(cluster.dir.join("other"));
    other.equip(foreign);
    other.equip(trusting);
    let both = other.read("root.pem") + &fs::read_to_string(files_of(server).ca_file).unwrap();
    fs::write(files_of(trusting).ca_file, both).unwrap();
    let tokens = [run_ok(server, "cluster generate-token"), agents::token_of(server)];
    for (host, reason) in [
        (without, "each host needs a certificate of your CA besides the token"),
        (foreign, "not valid for the CAs in tls.ca_file of this host"),
        (trusting, "not valid for the CAs in tls.ca_file of the servers"),
    ] {
        start_waiting(host);
        for token in &tokens {
            let why = run_failing(host, &format!("cluster join {token}"));
            assert!(why.contains(reason), "{why}");
        }
        run_failing(server, &format!("cluster join --node-id {} --address {}", host.name, rpc_of(host)));
    }
    wait_members(&[server], 1, 0);
    assert!(!run_ok(server, "nodes").contains("agent"));
}

#[test]
fn the_valid_certificate_of_an_agent_or_a_removed_host_makes_no_server() {
    let (cluster, ca) = start(3, 1);
    let (first, removed, agent) = (&cluster.nodes[0], &cluster.nodes[2], &cluster.spare[0]);
    ca.equip(agent);
    agents::join(agent, &agents::token_of(first));
    let open = |host| PeerTls::open(files_of(host)).unwrap();
    let removed_id = removed.status().unwrap().node.id;
    assert_is_no_server(open(agent), agent, 77, first);
    assert_is_no_server(open(removed), removed, removed_id, first);

    for host in [agent, removed] {
        run_ok(first, &format!("cluster remove {} --force", host.name));
        assert_eq!(host.wait_exit().code(), EXIT_REMOVED);
        let returning = ask_without_token(&cluster, host, &files_of(host).ca_file, first);
        first.wait_log(&["peer connection refused", &format!("{} has a certificate of your CA, but no", host.name)]);
        returning.kill9();
    }
    let with_proof = open(removed);
    with_proof.replace_credentials(&IdentityFiles::in_data_dir(&removed.data_dir).load().unwrap().unwrap()).unwrap();
    let why = chain(&call(with_proof, &removed.name, removed_id, first).unwrap_err());
    assert!(why.contains("was removed from the cluster"), "{why}");
    wait_members(&[first], 2, 0);

    // Another host with the same name replaces it, which does not help the holder of the old certificate.
    let old = open(removed);
    removed.wipe();
    ca.issue(removed);
    start_waiting(removed);
    run_ok(removed, &format!("cluster join {}", run_ok(first, "cluster generate-token")));
    cluster.wait_healthy();
    assert_is_no_server(old, removed, removed.status().unwrap().node.id, first);
}

#[test]
fn a_host_does_not_join_a_false_cluster_that_an_agents_certificate_has_formed() {
    let (cluster, ca) = start(1, 2);
    let (server, impostor, host) = (&cluster.nodes[0], &cluster.spare[0], &cluster.spare[1]);
    [impostor, host].into_iter().for_each(|host| ca.equip(host));
    start_waiting(impostor);
    konsulctl::form(impostor);
    start_waiting(host);
    run_ok(host, &format!("cluster join --via {} {}", rpc_of(impostor), agents::token_of(server)));
    assert_serves(host, "true");
    assert_eq!(server.get("/v1/kv/color?raw").unwrap().text(), "true");
}

#[test]
fn a_server_adds_the_node_that_waits_at_an_address() {
    let (cluster, ca) = start(1, 2);
    let (server, by_command, by_request) = (&cluster.nodes[0], &cluster.spare[0], &cluster.spare[1]);
    for host in [by_command, by_request] {
        ca.equip(host);
        start_waiting(host);
    }
    let why = run_failing(server, &format!("cluster join --node-id n3 --address {}", rpc_of(by_command)));
    assert!(why.contains("its certificate is for \"n2\", not \"n3\""), "{why}");
    let added = run_ok(server, &format!("cluster join --node-id n2 --address {}", rpc_of(by_command)));
    assert!(added.starts_with("n2 is node "), "{added}");
    let why = run_failing(server, &format!("cluster join --node-id n2 --address {}", rpc_of(by_command)));
    assert!(why.contains("n2 is node ") && why.contains("it is in a cluster already"), "{why}");

    let add = |token: &str| {
        let body = json!({ "node_id": "n3", "address": rpc_of(by_request), "join_token": token });
        send_as(by_command, "", "POST /cluster/join", &body.to_string())
    };
    let token = run_ok(server, "cluster generate-token");
    let unknown = run_ok(server, "cluster generate-token --bootstrap --nodes 3");
    for refused in ["", "abc", &unknown, &agents::token_of(server)] {
        assert_eq!(add(refused).status, 403, "{refused}");
    }
    wait_audited(server, "join", &["n3", "refused"]);
    assert_eq!(send_as(server, "", "POST /cluster/join", r#"{"node_id": 5, "join_token": "a"}"#).status, 400);
    wait_ready(by_command);
    assert_eq!([add(&token).status, add(&token).status], [200, 403]);
    cluster.wait_healthy_of(&[server, by_command, by_request]);
    wait_audited(server, "join", &["n3", " ok"]);
}

#[test]
fn a_cluster_that_issues_its_certificates_names_the_commands_that_add_a_node() {
    let cluster = konsulctl::joined_cluster(Options { nodes: 1, spare: 1, ..Options::default() });
    let (server, host) = (&cluster.nodes[0], &cluster.spare[0]);
    let why = run_failing(server, &format!("cluster join --node-id n2 --address {}", rpc_of(host)));
    assert!(why.contains("`sudo konsulctl cluster join -` on the new host"), "{why}");
    assert!(!run_ok(server, "cluster tokens").contains("valid"));

    CompanyCa::create(cluster.dir.join("company")).equip(host);
    start_waiting(host);
    let why = run_failing(host, &format!("cluster join {}", run_ok(server, "cluster generate-token")));
    assert!(why.contains("or none sets tls.cert_file"), "{why}");
}

#[test]
fn a_node_that_has_formed_its_cluster_by_itself_admits_an_agent_after_a_restart() {
    let (cluster, ca) = prepare(1, 1);
    let (server, agent) = (&cluster.nodes[0], &cluster.spare[0]);
    server.replace_in_config("form = \"init\"", "");
    server.start();
    cluster.wait_healthy();
    let token = agents::token_of(server);
    server.terminate();
    server.start();
    cluster.wait_healthy();
    ca.equip(agent);
    agents::join(agent, &token);
    assert_serves(agent, "alone");
}

#[test]
fn a_single_node_with_certificate_files_changes_only_for_a_join_token() {
    let (cluster, ca) = prepare(1, 1);
    let (server, other) = (&cluster.nodes[0], &cluster.spare[0]);
    server.replace_in_config("form = \"init\"", "");
    // A node without peers may have a certificate with any name.
    ca.issue(other);
    fs::copy(files_of(other).cert_file, files_of(server).cert_file).unwrap();
    fs::copy(files_of(other).key_file, files_of(server).key_file).unwrap();
    server.start();
    cluster.wait_healthy();
    run_ok(server, "acl enable");
    run_ok(server, "acl token create --management");
    let why = run_failing(server, "ca status");
    assert!(why.contains("`konsulctl cluster generate-token` creates one"), "{why}");
    let why = run_failing(server, "cluster generate-token");
    assert!(why.contains("other nodes would refuse the certificate of this one") && why.contains("n2"), "{why}");

    server.terminate();
    server.start();
    wait_ready(server);
    assert!(IdentityFiles::in_data_dir(&server.data_dir).load().unwrap().is_none());
}

#[test]
fn a_single_node_needs_a_certificate_for_clients_only_for_a_join_token() {
    let (cluster, ca) = prepare(1, 0);
    let server = &cluster.nodes[0];
    server.replace_in_config("form = \"init\"", "");
    server.start();
    cluster.wait_healthy();
    ca.issue_for(server, "serverAuth");
    server.wait_log(&["new certificate files are in use"]);
    let checked =
        Command::new(own_binary()).arg("--check-config").arg("--config").arg(&server.config).output().unwrap();
    assert!(checked.status.success(), "{checked:?}");
    let why = run_failing(server, "cluster generate-token");
    assert!(why.contains("serverAuth and clientAuth"), "{why}");

    ca.issue(server);
    run_ok(server, "cluster generate-token");
    ca.issue_for(server, "serverAuth");
    wait_problem(server, &["n1 needs new certificate files", "serverAuth and clientAuth"]);
}

#[test]
fn the_first_token_of_static_peers_changes_nothing_while_a_server_is_down() {
    let cluster = Cluster::with(Options { nodes: 3, ..Options::static_peers() });
    let (asked, down) = (&cluster.nodes[cluster.followers()[0]], &cluster.nodes[cluster.leader()]);
    down.kill9();
    assert_serves(asked, "two");
    let why = run_failing(asked, "cluster generate-token");
    assert!(why.contains(&down.name), "{why}");
    let why = run_failing(asked, "ca status");
    assert!(why.contains("no certificate authority of its own"), "{why}");

    down.start();
    cluster.wait_healthy();
    run_ok(asked, "cluster generate-token");
    assert_serves(down, "three");
}

#[test]
fn hosts_with_certificates_find_each_other_and_a_damaged_one_returns() {
    let (cluster, _) = prepare(3, 0);
    let token = run_ok(&cluster.nodes[0], "cluster generate-token --bootstrap --nodes 3");
    let seeds: Vec<String> = cluster.nodes.iter().map(rpc_of).collect();
    for node in &cluster.nodes {
        use_token_file(node, &token, &node.config.with_extension("token"));
        node.replace_in_config("[peer]\n", &format!("[discovery]\nseeds = {seeds:?}\n[peer]\n"));
        node.start();
    }
    cluster.wait_healthy();
    assert_returns_after_damage(&cluster);
}

fn assert_returns_after_damage(cluster: &Cluster) {
    let node = &cluster.nodes[cluster.followers()[0]];
    let id = node.status().unwrap().node.id;
    node.terminate();
    let files = fs::read_dir(node.data_dir.join("raft/log")).unwrap().map(|file| file.unwrap().path());
    files.filter(|path| path.extension() == Some("wal".as_ref())).for_each(|segment| fs::write(segment, b"").unwrap());
    node.start();
    wait_until("the damaged node has another id", || {
        let members = node.status()?.members;
        ensure(members.len() == 3 && members.iter().all(|it| it.voter && it.id != id), format!("{members:?}"))
    });
    cluster.wait_healthy();
}

#[test]
fn static_peers_admit_hosts_by_token_and_then_no_stranger_by_its_certificate() {
    let cluster = Cluster::with(Options { nodes: 3, spare: 2, ..Options::static_peers() });
    let (first, agent, server) = (&cluster.nodes[0], &cluster.spare[0], &cluster.spare[1]);
    let ca_file = cluster.dir.join("ca.pem");
    [agent, server].into_iter().for_each(remove_static_peers);
    agents::join(agent, &agents::token_of(first));
    assert_serves(agent, "static");

    let stranger = ask_without_token(&cluster, agent, &ca_file, first);
    stranger.wait_log(&["not admitted", "n4 is not in cluster.peers"]);
    stranger.kill9();
    assert_is_no_server(PeerTls::open(TlsConfig { ca_file, ..files_of(agent) }).unwrap(), agent, 77, first);

    // A listed peer still returns without a token.
    let wiped = &cluster.nodes[cluster.followers()[0]];
    wiped.terminate();
    wiped.wipe();
    wiped.start();
    cluster.wait_healthy();
    wiped.wait_log(&["proves its membership"]);
    assert_returns_after_damage(&cluster);

    start_waiting(server);
    run_ok(first, &format!("cluster join --node-id n5 --address {}", rpc_of(server)));
    wait_ready(server);
    for node in &cluster.nodes {
        node.terminate();
        remove_static_peers(node);
        node.start();
        wait_ready(node);
    }
    assert_serves(server, "without a list");
}

#[test]
fn a_take_over_is_refused_if_the_other_servers_run_but_cannot_be_asked() {
    let (cluster, ca) = start(3, 0);
    let host = &cluster.nodes[0];
    host.terminate();
    let assert_refused = |words: &str| {
        let output = konsulctl::run(host, &format!("recover run --dry-run --config {}", host.config.display()));
        let why = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(3) && why.contains(words), "{output:?}");
    };
    fs::remove_file(files_of(host).key_file).unwrap();
    assert_refused("the other members cannot be asked");

    let other = CompanyCa::create(cluster.dir.join("other"));
    other.issue(host);
    fs::write(files_of(host).ca_file, other.read("root.pem")).unwrap();
    assert_refused("would stop n2, n3 for good");

    // As after a rotation of the cluster's own CA that this host has missed.
    ca.issue(host);
    fs::write(files_of(host).ca_file, ca.read("root.pem")).unwrap();
    let identity = IdentityFiles::in_data_dir(&host.data_dir);
    identity.store_roots(&PeerTls::open(files_of(host)).unwrap().file_credentials().unwrap().roots).unwrap();
    assert_refused("would stop n2, n3 for good");
}

#[test]
fn static_peers_admit_no_stranger_by_its_certificate_after_a_restore_on_an_empty_host() {
    let cluster = Cluster::with(Options { nodes: 3, spare: 1, ..Options::static_peers() });
    let (first, agent) = (&cluster.nodes[0], &cluster.spare[0]);
    let (ca_file, archive) = (cluster.dir.join("ca.pem"), cluster.dir.join("backup.kbs").display().to_string());
    remove_static_peers(agent);
    agents::join(agent, &agents::token_of(first));
    run_ok(first, &format!("snapshot save {archive}"));
    cluster.nodes.iter().chain([agent]).for_each(Node::kill9);
    cluster.nodes.iter().for_each(Node::wipe);
    run_ok(first, &format!("snapshot restore {archive} --empty-host --config {}", first.config.display()));
    cluster.nodes.iter().for_each(Node::start);
    cluster.wait_healthy();

    let stranger = ask_without_token(&cluster, agent, &ca_file, first);
    stranger.wait_log(&["not admitted", "n4 is not in cluster.peers"]);
    stranger.kill9();
    let tls = PeerTls::open(TlsConfig { ca_file, ..files_of(agent) }).unwrap();
    assert_is_no_server(tls, agent, 77, first);

    let token = agents::token_of(first);
    agent.start();
    wait_until("the agent joins again", || {
        let output = konsulctl::run(agent, &format!("cluster join {token}"));
        ensure(output.status.success(), format!("{output:?}"))
    });
    assert_serves(agent, "restored");
}

#[test]
fn a_renewal_is_used_although_it_arrives_early_and_beside_roots_that_end() {
    let (cluster, ca) = start(1, 0);
    let server = &cluster.nodes[0];
    for (offset, name) in [("-40d", "expired"), ("-29d", "expiring"), ("+9d", "next")] {
        ca.request_at(offset, name, &format!("-newkey ed25519 {CA_EXTENSIONS}"));
    }
    let roots = ["expired", "expiring", "next", "root"].map(|name| ca.read(&format!("{name}.pem")));
    ca.issue_at("+8", server, "serverAuth,clientAuth");
    fs::write(files_of(server).ca_file, roots.concat()).unwrap();
    server.wait_log(&["new certificate files are in use"]);
    assert_eq!(server.status().unwrap().node.warnings.iter().find(|warning| warning.contains("expire")), None);
    server.terminate();
    server.start();
    wait_ready(server);
}
