//! Large responses that reach an agent as differences.

use crate::support::agents::{agents, register};
use crate::support::wait::ensure;
use crate::support::{Node, Reply, konsulctl, send_as, wait_until};
use serde_json::{Value, json};
use std::io::Read as _;
use std::thread;

const GZIP: &str = "Accept-Encoding: gzip\r\n";
const COMPARED_HEADERS: [&str; 6] = [
    "Content-Type",
    "Content-Encoding",
    "Vary",
    "X-Consul-Index",
    "X-Consul-Effective-Consistency",
    "X-Consul-Results-Filtered-By-ACLs",
];

fn put(node: &Node, token: &str, path: &str, body: &Value) -> Reply {
    let reply = send_as(node, token, &format!("PUT {path}"), &body.to_string());
    assert_eq!(reply.status, 200, "{reply}");
    reply
}

fn get(node: &Node, path: &str, headers: &str) -> Reply {
    let mut reply = node.client().request_with("GET", path, headers, b"").unwrap();
    assert_eq!(reply.status, 200, "{reply}");
    if reply.header("Content-Encoding") == Some("gzip") {
        let packed = std::mem::take(&mut reply.body);
        flate2::read::GzDecoder::new(&packed[..]).read_to_end(&mut reply.body).unwrap();
    }
    reply
}

/// Returns how many partial, whole and damaged differences a node has counted.
fn counts(node: &Node) -> [f64; 3] {
    ["partial", "whole", "damaged"].map(|result| node.metric("konsul_http_differences_total", result).unwrap())
}

#[test]
fn an_agent_receives_differences_and_its_clients_get_the_responses_of_the_server() {
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    let root = konsulctl::enable_acl(server, "--anonymous none");
    let rules = |denied: &str| {
        let rules = r#"key_prefix "app/" { policy = "read" } node_prefix "" { policy = "read" }"#;
        json!({ "Name": "app", "Rules": format!(r#"{rules} key "app/{denied}" {{ policy = "deny" }}"#) })
    };
    let policy: Value = put(server, &root, "/v1/acl/policy", &rules("none")).json();
    let create_token =
        || put(server, &root, "/v1/acl/token", &json!({ "Policies": [{ "Name": "app" }] })).json::<Value>();
    let token = format!("X-Consul-Token: {}\r\n", create_token()["SecretID"].as_str().unwrap());
    // A server streams these keys, and writes the list of hosts at once.
    let write = |number: usize, version: usize| {
        let text = format!("{number} {version} ").repeat(100);
        put(server, &root, &format!("/v1/kv/app/{number}"), &json!(text.repeat(4)));
        let host =
            json!({ "Node": format!("host-{number}"), "Address": "10.9.9.9", "NodeMeta": { "text": &text[..400] } });
        put(server, &root, "/v1/catalog/register", &host);
    };
    (0..40).for_each(|number| write(number, 0));
    let mut expected = counts(agent);
    let mut assert_reads = |token: &str, partial: f64, whole: f64| {
        for path in ["/v1/kv/app/?recurse&index=1", "/v1/catalog/nodes?index=1"] {
            for headers in [token.to_owned(), format!("{token}{GZIP}")] {
                let [received, fresh] = [agent, server].map(|node| get(node, path, &headers));
                assert!(received.body == fresh.body, "{path} {headers}");
                COMPARED_HEADERS
                    .iter()
                    .for_each(|name| assert_eq!(received.header(name), fresh.header(name), "{name}"));
            }
        }
        expected = [expected[0] + partial, expected[1] + whole, 0.0];
        assert_eq!(counts(agent), expected);
    };
    assert_reads(&token, 0.0, 4.0);
    write(7, 1);
    assert_reads(&token, 4.0, 0.0);
    // The permissions of other clients do not matter, and no client gets a difference to the response of another.
    let other = format!("X-Consul-Token: {}\r\n", create_token()["SecretID"].as_str().unwrap());
    assert_reads(&token, 4.0, 0.0);
    assert_reads(&other, 0.0, 4.0);
    put(server, &root, &format!("/v1/acl/policy/{}", policy["ID"].as_str().unwrap()), &rules("7"));
    // The list of hosts is the same under the new rules, so its second read names a response that the first one has just got.
    assert_reads(&token, 1.0, 3.0);

    let offer = format!("{token}Accept-Encoding: konsul-difference\r\nX-Konsul-Bytes-Max: 1000000\r\n");
    for node in [agent, server] {
        let keys: Vec<Value> = get(node, "/v1/kv/app/?recurse", &offer).json();
        assert_eq!(keys.len(), 39, "a client cannot ask for a difference");
    }
}

#[test]
fn an_agent_receives_the_removal_of_its_own_service_as_a_difference() {
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    for number in 0..10 {
        register(agent, &json!({ "Name": format!("web-{number}"), "Tags": [number.to_string().repeat(1_000)] }));
    }
    let before = counts(server);
    put(agent, "", "/v1/agent/service/deregister/web-3", &Value::Null);
    let services: Value = agent.get("/v1/agent/services").unwrap().json();
    assert!(services.as_object().unwrap().len() == 9 && services.get("web-3").is_none(), "{services}");
    assert!(counts(server)[0] > before[0], "{before:?}");
}

#[test]
fn the_watchers_of_all_tokens_get_differences_although_their_lists_together_exceed_the_buffer() {
    const TOKENS: u8 = 40;
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    server.replace_in_config("[http]\n", "[http]\nbuffer_bytes_max = \"16MiB\"\n");
    server.sighup();
    server.wait_log(&["buffer_bytes_max"]);
    let root = konsulctl::enable_acl(server, "--anonymous none");
    put(server, &root, "/v1/acl/policy", &json!({ "Name": "app", "Rules": r#"key_prefix "" { policy = "read" }"# }));
    let write = |number: usize| put(server, &root, &format!("/v1/kv/app/{number}"), &json!("x".repeat(30_000)));
    (0..10).for_each(|number| drop(write(number)));
    let create_token = |_| {
        let token: Value = put(server, &root, "/v1/acl/token", &json!({ "Policies": [{ "Name": "app" }] })).json();
        format!("X-Consul-Token: {}\r\n", token["SecretID"].as_str().unwrap())
    };
    let tokens: Vec<String> = (0..TOKENS).map(create_token).collect();
    // All at once, as when the agent has lost its server.
    let first_reads: Vec<Reply> = thread::scope(|scope| {
        let reads: Vec<_> =
            tokens.iter().map(|token| scope.spawn(|| get(agent, "/v1/kv/app/?recurse", token))).collect();
        reads.into_iter().map(|read| read.join().unwrap()).collect()
    });
    let watch = format!("/v1/kv/app/?recurse&index={}", first_reads[0].header("X-Consul-Index").unwrap());
    let before = counts(server)[0];
    thread::scope(|scope| {
        for token in &tokens {
            scope.spawn(|| get(agent, &watch, token));
        }
        wait_until("all clients wait", || {
            let waiting = server.metric("konsul_blocking_queries", "")?;
            ensure(waiting >= f64::from(TOKENS), waiting.to_string())
        });
        write(10);
    });
    assert_eq!(counts(server)[0] - before, f64::from(TOKENS));
}
