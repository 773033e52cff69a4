//! One journey for each source of certificates. After a restart, a renewal, an online restore, a forced recovery and a restore on empty
//! hosts, clients work, and no other host passes as a server.

use super::{CompanyCa, HostNames, ask_without_token, assert_serves, files_of, prepare_hosts, rpc_of, start_waiting};
use crate::support::konsulctl::{self, run_ok};
use crate::support::members::{call, wait_members};
use crate::support::wait::{ensure, wait_with_extra};
use crate::support::{Cluster, Node, agents, ctl, wait_until};
use konsul_replication::peer::CallError;
use konsul_replication::telemetry::chain;
use konsul_replication::tls::{MemberId, PeerTls, TlsConfig, TlsCredentials};
use konsuld::cluster::agent_entry::AgentIdentity;
use konsuld::cluster::identity::{IdentityFiles, encode_pem};
use rcgen::{CertificateParams, KeyPair, SanType};
use std::fs;
use std::process::Command;
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    ClusterCa,
    /// The certificates have only DNS names.
    FilesWithTokens,
    FilesWithPeers,
}

/// Three servers, an agent, a server that is removed, and a host that never joins.
struct Site {
    source: Source,
    cluster: Cluster,
    ca: CompanyCa,
    /// From before the removal.
    archive: String,
    removed_id: u64,
}

impl Site {
    fn start(source: Source) -> Site {
        let cluster = prepare_hosts(3, 3);
        let ([first, ..], [agent, removed, _]) = (&cluster.nodes[..], &cluster.spare[..]) else { panic!("six hosts") };
        let names = if source == Source::FilesWithPeers { HostNames::UriAndDns } else { HostNames::Dns };
        let ca = CompanyCa { names, ..CompanyCa::create(cluster.dir.join("company")) };
        for host in cluster.nodes.iter().chain([agent, removed]) {
            if source == Source::ClusterCa { ca.issue(host) } else { ca.equip(host) }
        }
        first.replace_in_config("[peer]\n", &format!("[https]\nlisten = [\"{}:8501\"]\n[peer]\n", first.http.ip()));
        if source == Source::FilesWithPeers {
            let peer = |(node, id): (&Node, u64)| format!("\"{id}={}@{}\"", node.name, rpc_of(node));
            let peers = format!("peers = [{}]", cluster.nodes.iter().zip(1..).map(peer).collect::<Vec<_>>().join(", "));
            cluster.nodes.iter().for_each(|node| node.replace_in_config("form = \"init\"", &peers));
        }
        form(source, &cluster);
        agents::join(agent, &agents::token_of(first));
        start_waiting(removed);
        run_ok(removed, &format!("cluster join {}", run_ok(first, "cluster generate-token --role learner")));
        wait_members(&[first, removed], 3, 1);
        let removed_id = removed.status().unwrap().node.id;
        let archive = cluster.dir.join("backup.kbs").display().to_string();
        run_ok(first, "kv put saved yes");
        run_ok(first, &format!("snapshot save {archive}"));
        removed.kill9();
        run_ok(first, &format!("cluster remove {} --force", removed.name));
        Site { source, cluster, ca, archive, removed_id }
    }

    fn server(&self) -> &Node {
        &self.cluster.nodes[0]
    }

    fn agent(&self) -> &Node {
        &self.cluster.spare[0]
    }

    fn hosts(&self) -> impl Iterator<Item = &Node> {
        self.cluster.nodes.iter().chain([self.agent()])
    }

    fn restart(&self) {
        self.hosts().for_each(Node::kill9);
        self.hosts().for_each(Node::start);
        self.cluster.wait_healthy();
    }

    fn renew(&self) {
        if self.source != Source::ClusterCa {
            self.hosts().for_each(|host| self.ca.issue(host));
            self.hosts().for_each(|host| host.wait_log(&["new certificate files are in use"]));
        }
        run_ok(self.server(), "ca rotate");
        wait_until("the rotation of the cluster's own CA ends", || {
            let status = run_ok(self.server(), "--json ca status");
            ensure(status.contains("\"rotating\": false"), status)
        });
    }

    fn restore_online(&self) {
        run_ok(self.server(), "kv put saved no");
        run_ok(self.server(), &format!("snapshot restore {} --yes", self.archive));
    }

    fn force_recovery(&self) {
        let survivor = self.server();
        self.cluster.assert_digests_equal();
        self.cluster.nodes.iter().for_each(Node::kill9);
        konsulctl::recover(&self.cluster, survivor);
        survivor.start();
    }

    /// Only static peers keep the id of their cluster. The others form a new one, as the refusal of `--empty-host` advises.
    fn restore_on_empty_hosts(&self) {
        let (server, agent) = (self.server(), self.agent());
        self.hosts().for_each(Node::kill9);
        self.cluster.nodes.iter().for_each(Node::wipe);
        let restore = format!("snapshot restore {}", self.archive);
        let offline = konsulctl::run(server, &format!("{restore} --empty-host --config {}", server.config.display()));
        assert_eq!(offline.status.success(), self.source == Source::FilesWithPeers, "{offline:?}");
        form(self.source, &self.cluster);
        if self.source != Source::FilesWithPeers {
            run_ok(server, &format!("{restore} --allow-cluster-change --yes"));
        }
        // Before the first join token, which would create a CA, too.
        wait_until("the server can sign", || {
            let status = run_ok(server, "--json ca status");
            ensure(status.contains("\"can_sign\": true"), status)
        });
        self.assert_only_servers_pass();
        let token = agents::token_of(server);
        agent.start();
        wait_until("the agent joins again", || {
            let output = konsulctl::run(agent, &format!("cluster join {token}"));
            ensure(output.status.success(), format!("{output:?}"))
        });
    }

    fn assert_clients_work(&self, step: &str) {
        let server = self.server();
        assert_serves(server, step);
        assert_serves(self.agent(), step);
        let exported = self.cluster.dir.join("exported.pem");
        fs::write(&exported, run_ok(server, "ca export")).unwrap();
        let mut get = Command::new(ctl::konsulctl());
        get.args(["--server", &format!("https://{}:8501", server.http.ip()), "kv", "get", "saved"]);
        let output = get.env("KONSUL_CACERT", exported).env("CONSUL_TLS_SERVER_NAME", &server.name).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), "yes", "{step}: {output:?}");
    }

    fn assert_only_servers_pass(&self) {
        let [agent, removed, stranger] = &self.cluster.spare[..] else { panic!("three hosts") };
        let agent_key = KeyPair::from_pem(&AgentIdentity::load(&agent.data_dir).unwrap().unwrap().key_pem).unwrap();
        let of_removed = IdentityFiles::in_data_dir(&removed.data_dir).load().unwrap().unwrap();
        self.assert_refused(&files_of(agent), &agent.name, 77, &self.forged_proof(&agent_key, &agent.name, 77));
        self.assert_refused(&files_of(removed), &removed.name, self.removed_id, &of_removed);

        // The certificate of a web server that runs on the host of a server.
        let name = &self.cluster.nodes[1].name;
        let id = self.server().status().unwrap().members.iter().find(|it| it.name == *name).map_or(77, |it| it.id);
        self.ca.write_files("-0", &files_of(stranger), &format!("subjectAltName=DNS:{name}"));
        self.assert_refused(&files_of(stranger), name, id, &self.forged_proof(&KeyPair::generate().unwrap(), name, id));

        if self.source == Source::FilesWithPeers {
            fs::write(self.cluster.dir.join("n9.log"), "").unwrap();
            let asking = ask_without_token(&self.cluster, agent, &files_of(agent).ca_file, self.server());
            asking.wait_log(&["not admitted", "n4 is not in cluster.peers"]);
            asking.kill9();
        }
    }

    /// Returns a certificate of a member that this key has signed itself.
    fn forged_proof(&self, key: &KeyPair, name: &str, node_id: u64) -> TlsCredentials {
        let cluster_id = uuid::Uuid::parse_str(&self.server().status().unwrap().cluster_id).unwrap().into_bytes();
        let uris = [format!("konsul://node/{name}"), MemberId { cluster_id, node_id }.to_string()];
        let mut params = CertificateParams::default();
        params.subject_alt_names = uris.map(|uri| SanType::URI(uri.try_into().unwrap())).into();
        let chain = vec![params.self_signed(key).unwrap().into()];
        let key = key.serialize_der().try_into().unwrap();
        TlsCredentials { chain, key, roots: Vec::new(), cross_signed: Vec::new() }
    }

    /// Connects as a member that accepts the server, so that only the server can refuse.
    fn connect(&self, files: TlsConfig, name: &str, id: u64, proof: TlsCredentials) -> Result<(), String> {
        let identity = IdentityFiles::in_data_dir(&self.server().data_dir);
        let roots = wait_until("the server has a certificate", || {
            identity.load().map_err(|error| chain(&error))?.map(|own| own.roots).ok_or_else(|| "none".to_owned())
        });
        let ca_file = self.cluster.dir.join("both.pem");
        let of_cluster: String = roots.iter().map(|root| encode_pem("CERTIFICATE", root)).collect();
        fs::write(&ca_file, self.ca.read("root.pem") + &of_cluster).unwrap();
        let tls = PeerTls::open_for_host(TlsConfig { ca_file, ..files }, name).unwrap();
        tls.replace_credentials(&TlsCredentials { roots, ..proof }).unwrap();
        match call(tls, name, id, self.server()) {
            Ok(_) | Err(CallError::NoResponse { .. }) => Ok(()),
            Err(error @ CallError::NotSent { .. }) => Err(chain(&error)),
        }
    }

    fn assert_refused(&self, files: &TlsConfig, name: &str, id: u64, proof: &TlsCredentials) {
        wait_until(&format!("the server refuses {name}"), || {
            let why = self.connect(files.clone(), name, id, proof.clone()).expect_err(name);
            ensure(why.contains("refused by the peer") || why.contains("receive the first message"), why)
        });
    }

    /// Shows that `connect` can succeed.
    fn assert_a_server_passes(&self) {
        let other = &self.cluster.nodes[1];
        let proof = IdentityFiles::in_data_dir(&other.data_dir).load().unwrap().unwrap();
        let id = other.status().unwrap().node.id;
        wait_until("a server passes", || self.connect(files_of(other), &other.name, id, proof.clone()));
    }
}

fn form(source: Source, cluster: &Cluster) {
    if source == Source::FilesWithPeers {
        cluster.nodes.iter().for_each(Node::start);
    } else {
        cluster.nodes.iter().for_each(start_waiting);
        konsulctl::form_and_join(&cluster.nodes);
    }
    cluster.wait_healthy();
}

fn run_journey(source: Source) {
    let site = Site::start(source);
    site.assert_a_server_passes();
    let steps = [
        ("restart", Site::restart as fn(&Site)),
        ("renewal", Site::renew),
        ("online restore", Site::restore_online),
        ("forced recovery", Site::force_recovery),
        ("restore on empty hosts", Site::restore_on_empty_hosts),
    ];
    for (name, step) in steps {
        eprintln!("{source:?}: {name}");
        step(&site);
        site.assert_clients_work(name);
        site.assert_only_servers_pass();
    }
}

#[test]
#[ignore = "a variation that takes long; scripts/test recoveries runs it"]
fn with_the_ca_of_the_cluster_no_operation_stops_clients_or_admits_an_outsider() {
    run_journey(Source::ClusterCa);
}

#[test]
fn with_files_and_tokens_no_operation_stops_clients_or_admits_an_outsider() {
    run_journey(Source::FilesWithTokens);
}

#[test]
#[ignore = "a variation that takes long; scripts/test recoveries runs it"]
fn with_files_and_static_peers_no_operation_stops_clients_or_admits_an_outsider() {
    run_journey(Source::FilesWithPeers);
}

#[test]
#[ignore = "a variation that takes long; scripts/test recoveries runs it"]
fn a_tenant_signs_again_after_a_restore_on_an_empty_host() {
    for nodes in [1, 2] {
        let cluster = Cluster::start_static(nodes);
        let (server, archive) = (&cluster.nodes[0], cluster.dir.join("backup.kbs").display().to_string());
        if nodes > 1 {
            agents::token_of(server);
        }
        run_ok(server, "tenant create acme --issuer https://id.example.net/t/acme");
        let secret = run_ok(server, "client create web --tenant acme --audience orders");
        run_ok(server, &format!("snapshot save {archive}"));
        cluster.nodes.iter().for_each(Node::kill9);
        cluster.nodes.iter().for_each(Node::wipe);
        run_ok(server, &format!("snapshot restore {archive} --empty-host --config {}", server.config.display()));
        cluster.nodes.iter().for_each(Node::start);
        let form = format!("grant_type=client_credentials&client_id=web&client_secret={secret}");
        let header = "Content-Type: application/x-www-form-urlencoded\r\n";
        // The leader checks the signing keys once a minute.
        wait_with_extra(Duration::from_secs(60), "the tenant signs", || {
            let reply = server.client().request_with("POST", "/t/acme/token", header, form.as_bytes());
            let reply = reply.map_err(|error| error.to_string())?;
            ensure(reply.status == 200, reply.to_string())
        });
    }
}
