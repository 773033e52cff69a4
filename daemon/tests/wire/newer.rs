//! What newer versions of Consul have added or corrected since the recording.

use crate::support::agents::agents;
use crate::support::{Cluster, Node, konsulctl, send_as};
use serde_json::{Value, json};

#[track_caller]
fn done(node: &Node, token: &str, request: &str, body: &Value) -> Value {
    let reply = send_as(node, token, &request.replacen(' ', " /v1/", 1), &body.to_string());
    assert_eq!(reply.status, 200, "{request}: {reply}");
    serde_json::from_slice(&reply.body).unwrap_or_default()
}

#[track_caller]
fn get(node: &Node, token: &str, path: &str) -> Value {
    let reply = send_as(node, token, &format!("GET /v1/{path}"), "");
    assert_eq!(reply.status, 200, "{path}: {reply}");
    reply.json()
}

#[test]
fn services_and_hosts_are_read_back_with_the_newer_fields() {
    let cluster = agents(1, 1);
    let (server, agent) = (&cluster.nodes[0], &cluster.spare[0]);
    let locality = json!({ "Region": "eu", "Zone": "eu-1" });
    for (host, name) in [(server, "on-server"), (agent, "on-agent")] {
        let check = json!({ "TCP": host.http.to_string(), "Interval": "90s" });
        let service = json!({ "Name": name, "Locality": locality, "SocketPath": "/run/a", "Check": check });
        done(host, "", "PUT agent/service/register", &service);
        let own = &get(host, "", "agent/services?filter=SocketPath!=none")[name];
        assert_eq!(
            [&own["Locality"], &own["SocketPath"], &own["Datacenter"]],
            [&locality, &json!("/run/a"), &json!("dc1")]
        );
        let listed = &get(host, "", &format!("catalog/service/{name}"))[0];
        assert_eq!([&listed["ServiceLocality"], &listed["ServiceSocketPath"]], [&locality, &json!("/run/a")]);
        let check = &get(host, "", &format!("health/checks/{name}?filter=Interval==%221m30s%22"))[0];
        assert_eq!([&check["Interval"], &check["Timeout"]], ["1m30s", "10s"]);
    }
    let service = json!({ "Service": "db", "Locality": locality });
    done(
        server,
        "",
        "PUT catalog/register",
        &json!({ "Node": "h", "Address": "a", "Locality": locality, "Service": service }),
    );
    let instance = &get(server, "", "health/service/db")[0];
    assert_eq!([&instance["Node"]["Locality"], &instance["Service"]["Locality"]], [&locality; 2]);
    assert_eq!(get(agent, "", "agent/members?wan=1").as_array().unwrap().len(), 1, "only the server");
    assert_eq!(get(agent, "", "agent/self")["Stats"]["consul"]["known_servers"], "1");
}

#[test]
fn mistakes_of_clients_are_refused_with_their_reason_and_registrations_are_logged() {
    let cluster = agents(1, 1);
    for host in [&cluster.nodes[0], &cluster.spare[0]] {
        let id = format!("of-{}", host.name);
        for (kind, body) in
            [("service", json!({ "Name": "a", "ID": id })), ("check", json!({ "Name": "a", "ID": id, "TTL": "1h" }))]
        {
            done(host, "", &format!("PUT agent/{kind}/register"), &body);
            let by_name = send_as(host, "", &format!("PUT /v1/agent/{kind}/deregister/a"), "");
            assert!(by_name.status == 404 && by_name.text().ends_with(&id), "{by_name}");
            for id in [&id, &id, "a"] {
                done(host, "", &format!("PUT agent/{kind}/deregister/{id}"), &Value::Null);
            }
        }
        let other = send_as(host, "", "DELETE /v1/kv/?recurse&datacenter=dc2", "");
        assert!(other.status == 500 && other.text().contains("No path to datacenter"), "{other}");
        assert!(send_as(host, "", "GET /v1/config/mesh", "").text().contains("no such route"));
        let broken =
            json!({ "Name": "orders", "Check": { "HTTP": "http://h:80actuator/", "Interval": "1s" } }).to_string();
        (0..100).for_each(|_| assert_eq!(send_as(host, "", "PUT /v1/agent/service/register", &broken).status, 400));
        host.wait_log(&["a registration was refused", "orders", "80actuator"]);
        assert!(host.log_text().matches("a registration was refused").count() < 50);
    }
}

/// The node has formed its cluster alone, so it creates its CA only when it needs one.
#[test]
fn objects_of_access_control_are_read_back_as_they_were_written() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let root = &konsulctl::enable_acl(node, "");
    let end = "2099-01-01T00:00:00+02:00";
    let wanted =
        json!({ "Description": "app", "ExpirationTime": end, "Policies": [{ "Name": "builtin/global-read-only" }] });
    let token = done(node, root, "PUT acl/token", &wanted);
    let [accessor, secret] = ["AccessorID", "SecretID"].map(|name| token[name].as_str().unwrap());
    assert_eq!(done(node, root, &format!("PUT acl/token/{accessor}"), &token)["ExpirationTime"], end);
    for (client, shown) in [(root.as_str(), secret), (secret, "<hidden>")] {
        let tokens = get(node, client, "acl/tokens");
        let listed = tokens.as_array().unwrap().iter().find(|it| it["Description"] == "app").unwrap();
        assert_eq!([&listed["SecretID"], &listed["ExpirationTime"]], [shown, end]);
    }
    assert!(!konsulctl::run_ok(node, "acl token list --json").contains(secret));
    let denied = send_as(node, secret, "PUT /v1/kv/a", "1").text();
    let consuls_words =
        format!(r#"Permission denied: token with AccessorID '{accessor}' lacks permission 'key:write' on "a""#);
    assert!(denied.starts_with(&consuls_words), "{denied}");
    done(node, root, "PUT acl/token", &json!({ "ExpirationTTL": "8760h" }));
    let missing = send_as(node, root, "GET /v1/acl/policy/name/none", "");
    assert!(missing.status == 404 && missing.text().ends_with("ACL not found"), "{missing}");

    // A client of an earlier version creates the read-only policy itself.
    let own = done(node, root, "PUT acl/policy", &json!({ "Name": "builtin/global-read-only", "Rules": "" }));
    assert_eq!(own["ID"], token["Policies"][0]["ID"]);
    assert_eq!(send_as(node, secret, "GET /v1/acl/tokens", "").status, 403, "its rules apply at once");
}
