//! The leader runs the checks of external hosts, through changes of the leader and partitions.

use crate::support::net::Net;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, konsulctl, net, send_as, skip, wait_until};
use serde_json::{Value, json};
use std::fs;
use std::net::TcpListener;

const CHECKS: usize = 1_000;

/// Returns the number of checks of the service that pass, and the index of their last change.
fn passing(node: &Node) -> Result<(usize, u64), String> {
    let reply = node.get("/v1/health/checks/db").map_err(|error| error.to_string())?;
    ensure(reply.status == 200, reply.to_string())?;
    let checks: Vec<Value> = reply.json();
    let index = checks.iter().filter_map(|check| check["ModifyIndex"].as_u64()).max().unwrap_or(0);
    Ok((checks.iter().filter(|check| check["Status"] == "passing").count(), index))
}

/// Waits until this node has had so many further results.
fn wait_results(node: &Node, result: &str, more: u32) {
    let runs = || node.metric("konsul_agent_check_runs_total", result);
    let before = runs().unwrap();
    wait_until("the checks have run", || ensure(runs()? >= before + f64::from(more), format!("{:?}", runs())));
}

#[test]
fn a_thousand_external_checks_cause_no_write_and_no_election_and_outlast_a_leader_that_is_cut_off() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::with(Options { nodes: 3, net: true, ..Options::default() });
    let database = TcpListener::bind((Net::test_address(), 0)).unwrap();
    rustix::net::listen(&database, 4_096).unwrap();
    let address = database.local_addr().unwrap();
    std::thread::spawn(move || database.incoming().for_each(drop));
    let at = cluster.leader();
    let leader = &cluster.nodes[at];
    let term = leader.status().unwrap().node.term;
    for n in 0..CHECKS {
        let host = json!({ "Node": format!("db{n}"), "Address": "10.7.7.7", "NodeMeta": { "konsul-checked": "true" },
            "Service": { "Service": "db" },
            "Check": { "Name": "c", "ServiceID": "db", "Definition": { "TCP": address, "Interval": "10s" } } });
        assert_eq!(send_as(leader, "", "PUT /v1/catalog/register", &host.to_string()).status, 200);
    }
    let settled = wait_until("all checks pass", || {
        passing(leader).and_then(|found| ensure(found.0 == CHECKS, format!("{found:?}")).map(|()| found))
    });
    let entries = || leader.status().unwrap().node.last_log_index;
    let entries_before = entries();
    wait_results(leader, "passing", 2_000);
    assert_eq!((passing(leader), leader.status().unwrap().node.term), (Ok(settled), term));
    assert!(entries() - entries_before < 5, "only the leader's other duties write");

    // The leader sees its checks fail at once, and believes for some seconds that it still leads.
    cluster.net().isolate(&[at + 1]);
    cluster.net().add_host_rule(
        at + 1,
        "filter hook output",
        &format!("tcp dport {} reject with tcp reset", address.port()),
    );
    wait_results(leader, "critical", 1);
    let others: Vec<&Node> = cluster.nodes.iter().filter(|node| node.name != leader.name).collect();
    let next = &cluster.nodes[cluster.leader_among(&others)];
    cluster.net().heal();
    cluster.wait_healthy();
    wait_results(next, "passing", 1_000);
    assert_eq!(passing(next), Ok(settled));
}

#[test]
fn only_a_client_that_may_write_an_external_host_defines_its_checks() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    for (name, meta) in [("checked", json!({ "konsul-checked": "true" })), ("plain", json!({}))] {
        let host = json!({ "Node": name, "Address": "10.7.7.7", "NodeMeta": meta, "Service": { "Service": "web" } });
        assert_eq!(send_as(node, "", "PUT /v1/catalog/register", &host.to_string()).status, 200);
    }
    konsulctl::run_ok(node, "acl enable");
    let secret = |token: Value| token["SecretID"].as_str().unwrap().to_owned();
    let admin = secret(serde_json::from_str(&konsulctl::run_ok(node, "--json acl token create --management")).unwrap());
    let identity = r#"{"ServiceIdentities":[{"ServiceName":"web"}]}"#;
    let of_service = secret(send_as(node, &admin, "PUT /v1/acl/token", identity).json());
    let tcp = json!({ "TCP": node.http, "Interval": "10s" });
    for (token, host, definition, expected) in [
        (&of_service, "checked", &tcp, [403, 409]),
        (&of_service, "checked", &json!({}), [200, 200]),
        (&of_service, "plain", &tcp, [200, 200]),
        (&admin, "checked", &tcp, [200, 200]),
    ] {
        let check = json!({ "Node": host, "CheckID": "c", "Name": "c", "ServiceID": "web", "Definition": definition });
        let register = json!({ "Node": host, "Address": "10.7.7.7", "SkipNodeUpdate": true, "Check": check });
        let txn = json!([{ "Check": { "Verb": "set", "Check": check } }]);
        let requests = [("PUT /v1/catalog/register", register), ("PUT /v1/txn", txn)];
        assert_eq!(
            requests.map(|(line, body)| send_as(node, token, line, &body.to_string()).status),
            expected,
            "{check}"
        );
    }
}

#[test]
fn no_client_reads_the_headers_of_a_check_that_the_servers_run() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    for (name, meta, is_shown) in [("checked", json!({ "konsul-checked": "true" }), false), ("plain", json!({}), true)]
    {
        let url = format!("http://{}/health/live", node.http);
        let definition = json!({ "HTTP": url, "Interval": "10s", "Header": { "X-Key": ["secret"] } });
        let host = json!({ "Node": name, "Address": "10.7.7.7", "NodeMeta": meta, "Service": { "Service": name },
            "Check": { "CheckID": "c", "Name": "c", "ServiceID": name, "Definition": definition } });
        assert_eq!(send_as(node, "", "PUT /v1/catalog/register", &host.to_string()).status, 200);
        let get = json!({ "Check": { "Verb": "get", "Check": { "Node": name, "CheckID": "c" } } });
        let set = json!({ "KV": { "Verb": "set", "Key": "k" } });
        let paths =
            [format!("node/{name}"), format!("checks/{name}"), format!("service/{name}"), "state/any".to_owned()];
        let reads = paths.map(|path| send_as(node, "", &format!("GET /v1/health/{path}"), ""));
        let transactions =
            [json!([get]), json!([get, set])].map(|ops| send_as(node, "", "PUT /v1/txn", &ops.to_string()));
        for reply in reads.iter().chain(&transactions) {
            assert!(reply.text().contains(&url) && reply.text().contains("secret") == is_shown, "{name}: {reply}");
        }
    }
}

#[test]
fn the_password_in_a_url_is_never_shown_and_survives_round_trips() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let url = |password: &str| format!("http://probe:{password}@{}/missing", node.http);
    let dir = cluster.dir.join("config");
    fs::create_dir(&dir).unwrap();
    let run_with_password = |command: &str, password: &str| {
        let service = format!("host = 'db1'\naddress = '10.7.7.7'\nname = 'db'\nhttp = '{}'", url(password));
        fs::write(dir.join("konsul-apply.toml"), format!("prefixes = []\n[[external_services]]\n{service}")).unwrap();
        let output = konsulctl::run(node, &format!("{command} {}", dir.display()));
        assert!(!format!("{output:?}").contains("s3cret"), "{output:?}");
        output.status.code().unwrap()
    };
    assert_eq!(run_with_password("apply --yes", "s3cret1"), 0);
    assert_eq!([run_with_password("diff", "s3cret1"), run_with_password("diff", "s3cret2")], [0, 1]);
    assert_eq!([run_with_password("apply --yes", "s3cret2"), run_with_password("diff", "s3cret2")], [0, 0]);
    let own = json!({ "Name": "web", "Check": { "HTTP": url("s3cret3"), "Interval": "10s" } });
    assert_eq!(send_as(node, "", "PUT /v1/agent/service/register", &own.to_string()).status, 200);
    let mut check = wait_until("both checks show the masked URL", || {
        let checks: Vec<Value> = node.get("/v1/health/state/critical").unwrap().json();
        let masked = checks.iter().filter(|check| check["Output"].as_str().unwrap().contains(&url("***")));
        ensure(masked.count() == 2, format!("{checks:?}"))?;
        Ok(checks.into_iter().find(|check| check["Node"] == "db1").unwrap())
    });
    let paths = ["/v1/health/state/any", "/v1/agent/checks", "/v1/cluster/problems", "/v1/cluster/audit"];
    for text in paths.map(|path| node.get(path).unwrap().text()).into_iter().chain([node.log_text()]) {
        assert!(!text.contains("s3cret"), "{text}");
    }

    let register = |check: &Value| {
        let host =
            json!({ "Node": "db1", "Address": "10.7.7.7", "NodeMeta": { "konsul-checked": "true" }, "Check": check });
        send_as(node, "", "PUT /v1/catalog/register", &host.to_string()).status
    };
    assert_eq!((register(&check), run_with_password("diff", "s3cret2")), (200, 0));
    check["ModifyIndex"] = 0.into();
    let txn = json!([{ "Check": { "Verb": "set", "Check": check } }]);
    assert_eq!(send_as(node, "", "PUT /v1/txn", &txn.to_string()).status, 200);
    assert_eq!(run_with_password("diff", "s3cret2"), 0);
    check["Definition"]["HTTP"] = format!("{}/other", url("***")).into();
    assert_eq!(register(&check), 400, "another URL does not get the stored password");
    let txn = json!([{ "Check": { "Verb": "set", "Check": check } }]);
    assert_eq!(send_as(node, "", "PUT /v1/txn", &txn.to_string()).status, 400);
    let of_check = json!({ "Node": "db1", "SkipNodeUpdate": true, "Check": check });
    assert_eq!(send_as(node, "", "PUT /v1/catalog/register", &of_check.to_string()).status, 400);
    assert_eq!(run_with_password("diff", "s3cret2"), 0);
    assert_eq!(run_with_password("diff", "s3cret2@host' x"), 2, "the error quotes the line");

    konsulctl::run_ok(node, "acl enable");
    let guess = json!({ "Node": "db1", "Address": "10.7.7.7" }).to_string();
    assert_eq!(send_as(node, "", "POST /v1/internal/validate/registration?compare-urls", &guess).status, 403);
}
