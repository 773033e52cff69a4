//! The history of keys names the client of each change, whichever host received its request.

use crate::support::agents::agents;
use crate::support::send_as;
use crate::support::{Cluster, Node, konsulctl};
use serde_json::{Value, json};

const HISTORY_REQUEST: &str = "GET /v1/cluster/history/app/color";

fn put(host: &Node, token: &str, value: &str) {
    let reply = send_as(host, token, "PUT /v1/kv/app/color", value);
    assert_eq!((reply.status, reply.text().as_str()), (200, "true"), "{}", host.name);
}

/// Returns the changes of a key, newest first.
fn changes(host: &Node, token: &str) -> Vec<Value> {
    let reply = send_as(host, token, HISTORY_REQUEST, "");
    assert_eq!(reply.status, 200, "{reply}");
    let history: Value = reply.json();
    assert_eq!(history["enabled"], true, "{history}");
    history["changes"].as_array().unwrap().clone()
}

#[test]
fn a_key_change_records_its_token_user_or_receiving_host_and_can_be_undone() {
    let cluster = agents(3, 1);
    let leader = &cluster.nodes[cluster.leader()];
    let follower = &cluster.nodes[cluster.followers()[0]];
    let agent = &cluster.spare[0];
    for (host, value) in [(leader, "1"), (follower, "2"), (agent, "3")] {
        put(host, "", value);
    }
    let of_hosts = changes(agent, "");
    let writers: Vec<&Value> = of_hosts.iter().map(|change| &change["writer"]).collect();
    let expected = [agent, follower, leader].map(|host| json!({ "kind": "node", "id": host.name, "name": host.name }));
    assert_eq!(writers, expected.iter().collect::<Vec<_>>());

    let root = konsulctl::enable_acl(leader, "--anonymous none");
    let made = send_as(
        leader,
        &root,
        "PUT /v1/acl/token",
        r#"{"Description":"deploy","Policies":[{"Name":"global-management"}]}"#,
    );
    let made: Value = made.json();
    put(agent, made["SecretID"].as_str().unwrap(), "4");
    let newest = &changes(follower, &root)[0];
    assert_eq!(newest["writer"], json!({ "kind": "token", "id": made["AccessorID"], "name": "deploy" }));
    assert_eq!(newest["old"]["value"], "Mw==");
    for host in [follower, agent] {
        for line in [HISTORY_REQUEST, "DELETE /v1/cluster/history/app/color", "DELETE /v1/cluster/history/app/?recurse"]
        {
            assert_eq!(send_as(host, "", line, "").status, 403, "{line} on {}", host.name);
        }
    }

    konsulctl::run_ok(follower, "kv undo app/color --yes");
    assert_eq!(send_as(agent, &root, "GET /v1/kv/app/color?raw", "").text(), "3");
    assert_eq!(changes(leader, &root)[0]["writer"]["kind"], "user");
    konsulctl::run_ok(leader, "kv delete app/ --recurse");
    konsulctl::run_ok(follower, "kv undo app/ --recurse --yes");
    assert_eq!(send_as(agent, &root, "GET /v1/kv/app/color?raw", "").text(), "3");
    konsulctl::run_ok(leader, "acl disable");
    cluster.assert_digests_equal();
}

#[test]
fn a_second_undo_is_refused_and_a_new_prefix_is_restored_completely() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    konsulctl::run_ok(node, "kv put app/color blue");
    put(node, "", "mistake");
    konsulctl::run_ok(node, "kv undo app/color --yes");
    let refusal = konsulctl::run_failing(node, "kv undo app/color --yes");
    assert!(refusal.contains("already restored") && refusal.contains("--to"), "{refusal}");
    assert_eq!(konsulctl::run_ok(node, "kv get app/color"), "blue");
    let undo = changes(node, "")[0]["index"].clone();
    konsulctl::run_ok(node, &format!("kv undo app/color --yes --to {undo}"));
    assert_eq!(konsulctl::run_ok(node, "kv get app/color"), "mistake");

    // A value that an ordinary write brings back is no undo, and quick writes lose only older values.
    for value in ["off", "on", "off", "on", "off", "on"] {
        konsulctl::run_ok(node, &format!("kv put flag {value}"));
    }
    konsulctl::run_ok(node, "kv undo flag --yes");
    assert_eq!(konsulctl::run_ok(node, "kv get flag"), "off");
    let history = konsulctl::run_ok(node, "kv history flag");
    assert!(history.contains("changed (undo)") && history.contains("changed (merged)"), "{history}");

    let names = ["app/color", "app/font", "app/size"];
    names.iter().for_each(|name| drop(konsulctl::run_ok(node, &format!("kv put {name} new"))));
    konsulctl::run_ok(node, "kv delete app/ --recurse");
    let back = konsulctl::run_ok(node, "kv undo app/ --recurse --yes");
    assert!(back.starts_with("restored 3 keys, deleted by the change of "), "{back}");
    assert!(konsulctl::run_failing(node, "kv undo app/ --recurse --yes").contains("nothing was restored"));

    konsulctl::run_ok(node, "kv forget app/ --recurse --always");
    let why = konsulctl::run_failing(node, "kv forget app/size --always=false");
    assert!(why.contains("a client excluded \"app/\""), "{why}");
    konsulctl::run_ok(node, "kv forget --all --always=false");
    assert_eq!(send_as(node, "", "GET /v1/cluster/history/app/?recurse", "").json::<Value>()["enabled"], true);
    assert!(konsulctl::run_failing(node, "kv forget app/colour").contains("no change of app/colour"));
}
