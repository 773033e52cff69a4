//! Locks when an archive is restored: in the cluster that is running, and in the archive.

use crate::support::archives::{archive, restore};
use crate::support::{Cluster, Node, konsulctl};
use konsul_api::archive::RestoreResponse;
use konsul_api::session::SessionCreated;
use serde_json::{Value, json};

/// Creates a session, and returns its id. `behavior` is the effect of its end on its keys.
fn session(node: &Node, behavior: &str) -> String {
    let wanted = json!({ "TTL": "1h", "Behavior": behavior, "LockDelay": "60s", "NodeChecks": [] });
    let reply = node.client().request("PUT", "/v1/session/create", wanted.to_string().as_bytes()).unwrap();
    assert_eq!(reply.status, 200, "{reply}");
    reply.json::<SessionCreated>().id
}

/// Tries to lock a key, and returns whether the session has it.
fn lock(node: &Node, key: &str, session: &str) -> bool {
    let reply = node.client().put(key, &format!("acquire={session}"), b"holder").unwrap();
    assert_eq!(reply.status, 200, "{reply}");
    reply.is_true()
}

fn set(node: &Node, key: &str) {
    let reply = node.client().put(key, "", b"value").unwrap();
    assert!(reply.is_true(), "{reply}");
}

/// Returns the status of reading a key: 200 or 404.
fn status(node: &Node, key: &str) -> u16 {
    node.get(&format!("/v1/kv/{key}")).unwrap().status
}

#[test]
fn a_restore_ends_lock_sessions_and_restores_no_ephemeral_key() {
    let cluster = Cluster::start(3);
    let node = &cluster.nodes[cluster.followers()[0]];
    set(node, "app/color");
    let leader = session(node, "delete");
    assert!(lock(node, "app/leader", &leader));
    let (facts, bytes) = archive(node, "");
    let (holder, waiting) = (session(node, "release"), session(node, "release"));
    assert!(lock(node, "job", &holder) && !lock(node, "job", &waiting));

    let counts = |response: &RestoreResponse| (response.archive.keys, response.keys, response.keys_left_out);
    assert_eq!(facts.keys, 2);
    assert_eq!(counts(&restore(node, "?dry-run", &bytes)), (2, 1, 1));
    assert!(lock(node, "job", &holder), "a dry run ends no session");
    assert_eq!(counts(&restore(node, "", &bytes)), (2, 1, 1));

    let renewed = |id: &str| node.client().request("PUT", &format!("/v1/session/renew/{id}"), b"").unwrap().status;
    assert_eq!([&leader, &holder, &waiting].map(|id| renewed(id)), [404, 404, 200]);
    assert_eq!(["app/color", "app/leader", "job"].map(|key| status(node, key)), [200, 404, 404]);
    for key in ["job", "app/leader"] {
        assert!(!lock(node, key, &waiting), "the lock delay of {key} has not passed");
    }
    cluster.assert_digests_equal();
}

#[test]
fn konsulctl_restores_no_ephemeral_key_without_its_session() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let place = tempfile::tempdir().unwrap();
    let place = place.path().display();
    set(node, "app/color");
    let leader = session(node, "delete");
    assert!(lock(node, "app/leader", &leader));
    let saved: Value =
        serde_json::from_str(&konsulctl::run_ok(node, &format!("snapshot save --to {place} --json"))).unwrap();
    konsulctl::run_ok(node, "kv delete app/color");
    konsulctl::run_ok(node, &format!("sessions end {leader}"));
    let get = format!("snapshot get {place} app/ --at-index {} --restore", saved["index"]);
    let restored = konsulctl::run_ok(node, &get);
    assert!(restored.starts_with("restored: 1 key; 1 key is left out"), "{restored}");
    assert_eq!(["app/color", "app/leader"].map(|key| status(node, key)), [200, 404]);
    let refused = konsulctl::run_failing(node, &get.replace("app/ ", "app/leader "));
    assert!(refused.contains("nothing was restored; 1 key is left out"), "{refused}");
}

#[test]
fn konsulctl_restores_no_value_into_a_lock_or_a_semaphore() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let place = tempfile::tempdir().unwrap();
    let place = place.path().display();
    let keys = ["app/color", "app/leader", "app/workers/.lock"];
    keys.iter().for_each(|key| set(node, key));
    let saved: Value =
        serde_json::from_str(&konsulctl::run_ok(node, &format!("snapshot save --to {place} --json"))).unwrap();
    keys.iter().for_each(|key| drop(konsulctl::run_ok(node, &format!("kv put {key} later"))));
    assert!(lock(node, "app/leader", &session(node, "release")));
    let get = format!("snapshot get {place} app/ --at-index {} --restore", saved["index"]);
    assert_eq!(konsulctl::run_ok(node, &get), "restored: 1 key; 2 locks left unchanged");
    assert_eq!(keys.map(|key| konsulctl::run_ok(node, &format!("kv get {key}"))), ["value", "holder", "later"]);
}
