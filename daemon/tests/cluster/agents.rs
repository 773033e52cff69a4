//! Hosts that join as agents, and the services on them.

use crate::support::agents::{
    WEB, addresses, agents, join, register, servers, token_of, wait_addresses, wait_ready, wait_status,
};
use crate::support::files::files;
use crate::support::send_as;
use crate::support::wait::ensure;
use crate::support::{Reply, wait_until};
use serde_json::{Value, json};
use std::fs;

#[track_caller]
fn expect_ok(reply: &Reply) {
    assert_eq!(reply.status, 200, "{reply}");
}

#[test]
fn an_agent_joins_by_token_file_or_request_and_serves_clients_without_a_copy_of_the_data() {
    let cluster = servers(3, 2);
    let [by_file, by_request] = [&cluster.spare[0], &cluster.spare[1]];
    let token = token_of(&cluster.nodes[0]);
    let file = cluster.dir.join("token");
    fs::write(&file, &token).unwrap();
    by_file.replace_in_config("[cluster]\n", &format!("[cluster]\njoin_token_file = {file:?}\n"));
    by_file.start();
    wait_ready(by_file);
    join(by_request, &token);

    // All values together are larger than the files of an agent may be.
    let value = vec![b'x'; 400_000];
    for (agent, key) in [(by_file, "big/1"), (by_file, "big/2"), (by_request, "big/3")] {
        assert!(agent.client().put(key, "", &value).unwrap().is_true());
    }
    assert!(cluster.nodes[0].get("/v1/kv/big/3?raw").unwrap().body == value);
    for agent in [by_file, by_request] {
        assert_eq!(agent.get("/v1/kv/big/?keys").unwrap().json::<Value>(), json!(["big/1", "big/2", "big/3"]));
        assert!(agent.get("/v1/kv/big/1?raw").unwrap().body == value, "a long answer arrives whole");
        assert_eq!(agent.get("/v1/catalog/service/consul").unwrap().json::<Vec<Value>>().len(), 3);
        wait_until(&format!("{} finds the servers by DNS", agent.name), || {
            let found = addresses(agent, "consul.service.consul.")?;
            ensure(found.len() == 3, format!("{found:?}"))
        });
        let stored = files(agent.data_dir.parent().unwrap());
        let bytes: usize = stored.iter().map(|(_, bytes)| bytes.len()).sum();
        let paths: Vec<_> = stored.iter().map(|(path, _)| path).collect();
        assert!(bytes < 1 << 20, "{} stores {bytes} bytes: {paths:?}", agent.name);
    }
}

#[test]
fn a_service_of_an_agent_is_found_through_every_host_with_its_current_status() {
    let cluster = agents(3, 2);
    let [agent, other] = [&cluster.spare[0], &cluster.spare[1]];
    let server = &cluster.nodes[cluster.followers()[0]];
    register(agent, &json!({ "Name": "web", "Address": WEB, "Check": { "CheckID": "beat", "TTL": "1h" } }));
    let found: Vec<Value> = server.get("/v1/catalog/service/web").unwrap().json();
    assert!(found.len() == 1 && found[0]["Node"] == agent.name.as_str(), "{found:?}");
    for (report, status, instances) in [("pass", "passing", 1), ("fail", "critical", 0)] {
        expect_ok(&send_as(agent, "", &format!("PUT /v1/agent/check/{report}/beat"), ""));
        wait_status(server, agent, "beat", status);
        wait_addresses(other, &[WEB][..instances]);
    }
}
