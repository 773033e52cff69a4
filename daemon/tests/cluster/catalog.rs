//! The catalog on followers, and during failures.

use crate::support::wait::ensure;
use crate::support::{Cluster, Http, Node, Options, wait_until};
use serde_json::{Value, json};
use std::time::Duration;

/// Longer than any wait in these tests.
const WAIT_TIMEOUT: Duration = Duration::from_secs(40);

fn register(node: &Node, body: &Value) {
    let reply = node.client().request("PUT", "/v1/catalog/register", body.to_string().as_bytes()).unwrap();
    assert!(reply.is_true(), "{reply}");
}

fn web(port: u16) -> Value {
    json!({ "Node": "outside", "Address": "10.1.1.1", "Service": { "Service": "web", "Port": port } })
}

fn rows(node: &Node, path: &str) -> Result<Vec<Value>, String> {
    let reply = node.get(path).map_err(|error| error.to_string())?;
    ensure(reply.status == 200, reply.to_string())?;
    Ok(reply.json())
}

/// Returns the names of the members that are listed as passing instances of the service `consul`.
fn passing(node: &Node) -> Result<Vec<String>, String> {
    let found = rows(node, "/v1/health/service/consul?passing&stale")?;
    Ok(found.iter().map(|instance| instance["Node"]["Node"].as_str().unwrap().to_owned()).collect())
}

fn wait_passing(node: &Node, names: &[&str]) {
    wait_until(&format!("{names:?} pass on {}", node.name), || {
        let found = passing(node)?;
        ensure(found == names, format!("{found:?}"))
    });
}

#[test]
fn the_catalog_survives_a_leader_failure_and_shows_members_that_are_down() {
    let cluster = Cluster::prepare(Options { nodes: 3, ..Options::default() });
    for node in &cluster.nodes {
        node.replace_in_config("[cluster]\n", "[cluster]\ncritical_after = \"2s\"\n");
    }
    cluster.init_and_join();
    let leader = cluster.leader();
    let followers = cluster.followers();
    let (requested, other) = (&cluster.nodes[followers[0]], &cluster.nodes[followers[1]]);
    wait_passing(requested, &["n1", "n2", "n3"]);

    // A follower forwards a registration to the leader. It answers queries from the leader's state or, if requested, from its own.
    register(requested, &web(80));
    for (query, consistency) in [("", "leader"), ("?stale", "stale"), ("?consistent", "consistent")] {
        let reply = requested.get(&format!("/v1/catalog/service/web{query}")).unwrap();
        assert_eq!(reply.header("x-consul-effective-consistency"), Some(consistency));
        assert_eq!(reply.header("x-consul-knownleader"), Some("true"));
        assert_eq!(reply.json::<Vec<Value>>().len(), 1, "{reply}");
    }

    // An agent without the service names the host that has it, so that no client believes it was removed.
    let own = json!({ "Name": "mine", "Check": { "CheckID": "beat", "TTL": "1h" } }).to_string();
    assert_eq!(requested.client().request("PUT", "/v1/agent/service/register", own.as_bytes()).unwrap().status, 200);
    assert_eq!(rows(other, "/v1/catalog/service/mine").unwrap().len(), 1);
    for (path, status) in [
        ("/v1/agent/check/pass/beat", 404),
        ("/v1/agent/check/deregister/beat", 404),
        ("/v1/agent/service/deregister/mine", 404),
        ("/v1/agent/service/deregister/nowhere", 200),
    ] {
        let reply = other.client().request("PUT", path, b"").unwrap();
        assert!(
            reply.status == status && (status == 200 || reply.to_string().contains(&requested.name)),
            "{path}: {reply}"
        );
    }

    // A blocking query on a follower receives a change that was made after the leader died.
    let seen = requested.get("/v1/health/service/web").unwrap().header("x-consul-index").unwrap().to_owned();
    let path = format!("/v1/health/service/web?index={seen}&wait=60s");
    let mut waiting = Http::with_timeout(requested.http, WAIT_TIMEOUT);
    let watch = std::thread::spawn(move || waiting.get(&path).unwrap());
    cluster.nodes[leader].kill9();
    wait_until("another node leads", || {
        let status = other.status()?;
        ensure(status.has_quorum, format!("{status:?}"))
    });
    register(other, &web(81));
    let woken: Vec<Value> = watch.join().unwrap().json();
    assert_eq!(woken[0]["Service"]["Port"], 81);

    // The dead leader becomes critical, and passes again after it returns.
    let dead = &cluster.nodes[leader];
    let mut alive = vec![requested.name.as_str(), &other.name];
    alive.sort_unstable();
    wait_passing(requested, &alive);
    let checks = rows(other, &format!("/v1/health/node/{}", dead.name)).unwrap();
    assert_eq!((&checks[0]["CheckID"], &checks[0]["Status"]), (&json!("serfHealth"), &json!("critical")));
    assert_eq!(rows(requested, "/v1/catalog/nodes").unwrap().len(), 4, "it is still a member");
    // Its services are kept, because they belong to programs that return with the host.
    let service = json!({ "Node": dead.name, "SkipNodeUpdate": true, "Service": { "Service": "db", "Port": 5432 } });
    register(requested, &service);
    let host = json!({ "Node": dead.name });
    let in_txn = json!([{ "Node": { "Verb": "delete", "Node": host } }]);
    for (path, body) in [("/v1/catalog/deregister", host), ("/v1/txn", in_txn)] {
        let refused = requested.client().request("PUT", path, body.to_string().as_bytes()).unwrap();
        assert!(refused.status == 409 && refused.text().contains("is a member of the cluster"), "{path}: {refused}");
    }
    assert_eq!(rows(requested, "/v1/catalog/service/db").unwrap().len(), 1);
    dead.start();
    wait_passing(requested, &["n1", "n2", "n3"]);
    cluster.wait_healthy();
    cluster.assert_digests_equal();
}

#[test]
fn a_too_expensive_filter_is_refused_and_a_typical_one_is_evaluated() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let check = json!({ "CheckID": "long", "Name": "long", "Notes": "a".repeat(60_000) });
    register(node, &json!({ "Node": "outside", "Address": "10.1.1.1", "Check": check }));
    let path = |pattern: &str| format!("/v1/health/node/outside?filter=Notes+matches+%22{pattern}%22");
    // Its worst case is too long for a thread that serves requests.
    assert_eq!(rows(node, &path("%5Ea%7B63%7D")).unwrap().len(), 1);
    let refused = node.client().get(&path("a%7B5000%7Db")).unwrap();
    assert!(refused.status == 500 && refused.text().contains("the filter takes too long"), "{refused}");
}
