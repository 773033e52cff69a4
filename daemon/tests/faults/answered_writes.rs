//! Writes of keys are answered before the state is committed. The audit sees them nevertheless.

use crate::support::wait::ensure;
use crate::support::{Cluster, Writers, wait_until};
use konsul_api::audit::AuditRow;
use serde_json::{Value, json};

const ROUNDS: usize = 20;

#[test]
fn the_audit_has_each_deletion_of_keys_that_were_just_written() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    // With other writers, the transaction of the state stays open.
    let storm = Writers::start(&cluster.addresses(), 4, "w");
    let mut client = node.client();
    for round in 0..ROUNDS {
        let set = |key| json!({"KV": {"Verb": "set", "Key": format!("tree{round}/{key}"), "Value": ""}});
        let sets: Value = (0..99).map(set).collect();
        assert_eq!(client.request("PUT", "/v1/txn", sets.to_string().as_bytes()).unwrap().status, 200);
        assert!(client.put(&format!("tree{round}/last"), "", b"").unwrap().is_true());
        assert!(client.request("DELETE", &format!("/v1/kv/tree{round}/?recurse"), b"").unwrap().is_true());
    }
    storm.finish();
    wait_until("the audit has all deletions", || {
        let rows: Vec<AuditRow> = node.get("/v1/cluster/audit").map_err(|error| error.to_string())?.json();
        let gone = rows.iter().filter_map(|row| row.what.rsplit_once("about ")?.1.parse::<u64>().ok());
        let counted = gone.filter(|gone| *gone >= 100);
        ensure(counted.count() == ROUNDS, format!("{rows:?}"))
    });
}
