//! Agents: hosts without a copy of the data, which serve their programs through the servers of a cluster.

use crate::support::agents::{
    EXIT_REMOVED, WEB, agents, register, servers, token_of, use_token_file, wait_addresses, wait_ready, wait_status,
};
use crate::support::members::{call, wait_audited};
use crate::support::send_as;
use crate::support::wait::ensure;
use crate::support::{Reply, konsulctl, wait_until};
use konsul_replication::raft::SupportedVersions;
use konsul_replication::tls::{PeerTls, TlsCredentials, TlsVersion};
use konsuld::cluster::agent_entry::AgentIdentity;
use konsuld::cluster::datacenter::ReportedDatacenter;
use konsuld::cluster::enrol::{self, JoinOutcome, JoiningNode};
use konsuld::cluster::identity::IdentityFiles;
use konsuld::cluster::token::{Purpose, Token};
use rcgen::{CertificateParams, KeyPair, SanType};
use rustls::pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;
use std::thread;
use std::time::{Duration, Instant};

#[track_caller]
fn expect_ok(reply: &Reply) {
    assert_eq!(reply.status, 200, "{reply}");
}

#[test]
fn a_client_of_an_agent_gets_every_response_while_a_server_is_killed() {
    let cluster = agents(3, 1);
    let agent = &cluster.spare[0];
    let mut client = agent.client();
    assert!(client.put("a", "", b"kept").unwrap().is_true());
    // The agent forwards this request, so the response names the server that it uses.
    let server = &cluster.nodes[cluster.position(&agent.status().unwrap().node.name)];
    let mut longest = Duration::ZERO;
    thread::scope(|scope| {
        for n in 0..300 {
            if n == 100 {
                scope.spawn(|| server.kill9());
            }
            let began = Instant::now();
            let reply = client.get("/v1/kv/a?raw").unwrap_or_else(|error| panic!("read {n}: {error}"));
            longest = longest.max(began.elapsed());
            assert_eq!((reply.status, reply.text().as_str()), (200, "kept"), "read {n}");
            thread::sleep(Duration::from_millis(10));
        }
    });
    println!("the longest read took {} ms", longest.as_millis());
    assert_ne!(agent.status().unwrap().node.name, server.name);
}

#[test]
fn a_dead_agent_is_omitted_from_dns_and_reappears_with_its_services_after_a_restart() {
    let cluster = agents(1, 2);
    let [server, agent, other] = [&cluster.nodes[0], &cluster.spare[0], &cluster.spare[1]];
    register(agent, &json!({ "Name": "web", "Address": WEB }));
    wait_status(server, agent, "serfHealth", "passing");
    wait_addresses(other, &[WEB]);
    agent.kill9();
    wait_status(server, agent, "serfHealth", "critical");
    wait_addresses(other, &[]);
    agent.start();
    wait_status(server, agent, "serfHealth", "passing");
    wait_addresses(other, &[WEB]);
    wait_ready(agent);
    assert_eq!(agent.get("/v1/agent/services").unwrap().json::<Value>()["web"]["Address"], WEB);
}

#[test]
fn the_doctor_on_an_agent_names_its_server_and_skips_the_checks_of_server_data() {
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    let report: Value = serde_json::from_slice(&konsulctl::run(agent, "doctor --json").stdout).unwrap();
    let findings = report["findings"].as_array().unwrap();
    let found = |check: &str| findings.iter().find(|finding| finding["check"] == check);
    let reached = found("server").unwrap_or_else(|| panic!("{report}"));
    assert_eq!(reached["verdict"], "ok", "{report}");
    assert!(reached["found"].as_str().unwrap().contains(&server.http.ip().to_string()), "{report}");
    for check in ["free space", "flush", "backups", "certificate", "clocks"] {
        assert_eq!(found(check), None);
    }
}

#[test]
fn a_removed_agent_stops_and_its_key_is_refused_from_then_on() {
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    let (identity, copy) = (agent.data_dir.join("agent.json"), cluster.dir.join("copy.json"));
    fs::copy(&identity, &copy).unwrap();
    konsulctl::run_ok(server, &format!("cluster remove {}", agent.name));
    assert_eq!(agent.wait_exit().code(), EXIT_REMOVED);
    // A copy of its disk does not come back. The host waits for a token, and joins again under a new key.
    fs::copy(&copy, &identity).unwrap();
    agent.start();
    agent.wait_joinable();
    expect_ok(&send_as(agent, "", "POST /v1/cluster/join", &json!({ "token": token_of(server) }).to_string()));
    wait_ready(agent);
}

#[test]
fn an_agent_removed_while_offline_rejoins_with_its_token_file() {
    let cluster = servers(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    let token = konsulctl::run_ok(server, "cluster generate-token --role agent --autoscale");
    use_token_file(agent, &token, &cluster.dir.join("token"));
    agent.start();
    wait_ready(agent);
    // First the host is off, and then its agent is paused.
    for is_off in [true, false] {
        if is_off {
            agent.kill9()
        } else {
            agent.pause()
        }
        wait_status(server, agent, "serfHealth", "critical");
        konsulctl::run_ok(server, &format!("cluster remove {}", agent.name));
        if is_off {
            agent.start()
        } else {
            agent.resume()
        }
        wait_status(server, agent, "serfHealth", "passing");
        wait_ready(agent);
    }
}

#[test]
fn a_host_whose_token_is_refused_reports_it_and_joins_with_another_one() {
    let cluster = servers(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    let refused = token_of(server);
    let id = Token::parse(&refused).unwrap().id().to_string();
    konsulctl::run_ok(server, &format!("cluster revoke-token {id}"));
    use_token_file(agent, &refused, &cluster.dir.join("token"));
    agent.start();
    wait_until("the host says what it needs", || {
        let waiting = agent.status()?.node.waiting.unwrap_or_default();
        ensure(waiting.contains("revoked") && waiting.contains("cluster join -"), waiting)
    });
    konsulctl::run_ok(agent, &format!("cluster join {}", token_of(server)));
    wait_ready(agent);
}

#[test]
fn a_host_whose_servers_have_all_moved_finds_them_by_a_new_token_or_discovery_and_keeps_its_services() {
    let mut cluster = agents(1, 1);
    register(&cluster.spare[0], &json!({ "Name": "web" }));
    cluster.spare[0].terminate();
    cluster.nodes[0].terminate();
    cluster.move_node(0, &[]);
    cluster.nodes[0].start();
    cluster.wait_moved();
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    let identity = agent.data_dir.join("agent.json");
    let old = fs::read(&identity).unwrap();
    agent.start();
    wait_until("it says that no server answers", || ensure(agent.ready()?.0 != 200, "it is ready"));
    konsulctl::run_ok(agent, &format!("cluster join {}", token_of(server)));
    wait_ready(agent);
    let why = konsulctl::run_failing(agent, &format!("cluster join {}", token_of(server)));
    assert!(why.contains("already uses a cluster"), "{why}");

    agent.terminate();
    fs::write(&identity, old).unwrap();
    let seeds = format!("[discovery]\nseeds = [\"{}:8300\"]\n[cluster]\n", server.http.ip());
    agent.replace_in_config("[cluster]\n", &seeds);
    agent.start();
    wait_ready(agent);
    assert_eq!(agent.get("/v1/agent/services").unwrap().json::<Value>()["web"]["Service"], "web");
}

#[test]
fn an_agent_becomes_a_server_although_its_token_file_still_has_the_agent_token() {
    let cluster = servers(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    use_token_file(agent, &token_of(server), &cluster.dir.join("token"));
    agent.start();
    wait_ready(agent);
    konsulctl::run_ok(agent, &format!("cluster join {}", konsulctl::run_ok(server, "cluster generate-token")));
    cluster.wait_healthy_of(&[server, agent]);
}

#[test]
fn a_client_of_an_agent_has_the_permissions_of_its_token_and_no_others() {
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    // Every client of a server may administer this cluster, but no client of an agent.
    for (host, expected) in [(server, 200), (agent, 403)] {
        let reply = send_as(host, "", "POST /v1/cluster/join-token", "{}");
        assert_eq!(reply.status, expected, "{}: {reply}", host.name);
    }
    let refused = send_as(agent, "", "POST /v1/cluster/join-token", "{}");
    assert!(refused.text().contains(&format!("run it on a server, for example {}", server.name)), "{refused}");
    let root = konsulctl::enable_acl(server, "--anonymous none");
    let rules = r#"key_prefix "app/" { policy = "write" } service "web" { policy = "write" }"#;
    expect_ok(&send_as(server, &root, "PUT /v1/acl/policy", &json!({ "Name": "app", "Rules": rules }).to_string()));
    let made = send_as(server, &root, "PUT /v1/acl/token", r#"{"Policies":[{"Name":"app"}]}"#);
    expect_ok(&made);
    let made: Value = made.json();
    let token = made["SecretID"].as_str().unwrap();
    for (line, body, expected) in [
        ("PUT /v1/kv/app/color", "blue", 200),
        ("GET /v1/kv/app/color", "", 200),
        ("PUT /v1/kv/other", "blue", 403),
        ("PUT /v1/agent/service/register", r#"{"Name":"web"}"#, 200),
        ("PUT /v1/agent/service/register", r#"{"Name":"db"}"#, 403),
    ] {
        let [with, without] = [token, ""].map(|token| send_as(agent, token, line, body));
        assert_eq!((with.status, without.status), (expected, 403), "{line} {body}: {with}, without a token {without}");
    }
    expect_ok(&send_as(agent, &root, "PUT /v1/agent/service/register", r#"{"Name":"db"}"#));
    for (token, expected) in [(root.as_str(), vec!["db", "web"]), (token, vec!["web"]), ("", vec![])] {
        let shown: BTreeMap<String, Value> = send_as(agent, token, "GET /v1/agent/services", "").json();
        assert_eq!(shown.keys().collect::<Vec<_>>(), expected);
    }
}

#[test]
fn the_key_of_an_agent_is_refused_for_member_connections() {
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    let key = KeyPair::from_pem(&AgentIdentity::load(&agent.data_dir).unwrap().unwrap().key_pem).unwrap();
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![SanType::URI(format!("konsul://node/{}", agent.name).try_into().unwrap())];
    let chain = vec![params.self_signed(&key).unwrap().into()];
    let roots = IdentityFiles::in_data_dir(&server.data_dir).load().unwrap().unwrap().roots;
    let material = TlsCredentials {
        chain,
        key: PrivateKeyDer::Pkcs8(key.serialize_der().into()),
        roots,
        cross_signed: Vec::new(),
    };
    // This client does not offer the protocol of agents.
    let called = call(PeerTls::from_credentials(&material, TlsVersion::V1_3).unwrap(), &agent.name, 2, server);
    assert!(called.is_err(), "{called:?}");
    wait_audited(server, "peer.refused", &["certificate"]);
}

/// Returns a token for members with the id and the secret of a token for agents.
fn as_member_token(token: &Token) -> Token {
    let Purpose::Agent { ca_pin } = token.purpose() else { panic!("a token for agents") };
    let digit = |c: u8| if c.is_ascii_lowercase() { c - b'a' } else { c - b'2' + 26 };
    let id = token.id().bytes().into_iter().fold(0, |bits: u64, c| bits << 5 | u64::from(digit(c)));
    let random = [&id.to_be_bytes()[3..], token.secret()].concat();
    Token::from_random(Purpose::Join { ca_pin }, Vec::new(), &random.try_into().unwrap())
}

#[test]
fn a_token_for_agents_admits_no_member() {
    let cluster = agents(1, 1);
    let server = &cluster.nodes[0];
    let status = || server.get("/v1/cluster/status").unwrap().json::<Value>();
    assert_eq!(status()["agents"], json!({ "count": 1, "silent": 0 }));
    let token = as_member_token(&Token::parse(&token_of(server)).unwrap());
    let applicant = JoiningNode {
        link: None,
        files: None,
        name: "n9".to_owned(),
        rpc_address: "127.0.0.1:9".to_owned(),
        http_url: String::new(),
        versions: SupportedVersions::THIS_BINARY,
        datacenter: ReportedDatacenter(None),
        key: KeyPair::generate().unwrap(),
    };
    let address = format!("{}:8300", server.http.ip());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    wait_until("the leader answers", || {
        let response = runtime.block_on(enrol::request_join(&token, &address, &applicant));
        let is_certified =
            matches!(&response, Ok(JoinOutcome::Admitted(given)) if !given.tls_credentials.chain.is_empty());
        assert!(!is_certified, "it has the certificate of a member");
        ensure(!matches!(response, Ok(JoinOutcome::NotLeader { .. })), "it does not lead")
    });
    assert_eq!(status()["members"].as_array().unwrap().len(), 1);
}

#[test]
fn a_token_without_an_address_is_refused_at_once() {
    let cluster = servers(1, 1);
    let [server, host] = [&cluster.nodes[0], &cluster.spare[0]];
    host.start();
    for token in [token_of(server), konsulctl::run_ok(server, "cluster generate-token")] {
        let (without_address, _) = token.split_once('@').unwrap();
        host.wait_joinable();
        // The command would otherwise wait for longer than the test may run.
        let why = konsulctl::run_failing(host, &format!("cluster join {without_address} --timeout 24h"));
        assert!(why.contains("no contact point is known"), "{why}");
    }
}
