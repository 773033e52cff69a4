//! Requests of current clients that the recordings lack, sent to one server.

use crate::wire::Node;
use crate::wire::client::{self, Address, RawResponse, Request};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

const WAIT_MAX: Duration = Duration::from_secs(30);

#[test]
fn responses_to_unrecorded_requests_of_current_clients_match_consul() {
    let node = Node::start_with(&["node.meta=zone=z1"]);
    let server = Server(node.address);
    server.refuses_parts_that_do_not_exist();
    server.treats_null_as_absent();
    server.selects_and_orders_services();
    server.reaches_every_id();
    server.runs_prepared_queries_with_their_token();
    server.explains_whole_transactions();
    server.lists_the_events_for_its_host();
    server.keeps_metadata_of_members();
    server.describes_external_hosts();
    server.counts_response_memory();
}

struct Server(Address);

impl Server {
    fn send(&self, method: &str, path: &str, body: &str) -> RawResponse {
        let (method, path, body) = (method.to_owned(), path.to_owned(), Some(body.as_bytes().to_vec()));
        let body = body.filter(|_| method != "GET");
        client::send(self.0, &Request { method, path, body, ..Request::default() }).expect("a node that runs answers")
    }

    fn put(&self, path: &str, body: &Value) {
        let response = self.send("PUT", path, &body.to_string());
        assert_eq!(response.status, 200, "{path}: {}", String::from_utf8_lossy(&response.body));
    }

    fn get(&self, path: &str) -> Value {
        let response = self.send("GET", path, "");
        assert_eq!(response.status, 200, "{path}: {}", String::from_utf8_lossy(&response.body));
        serde_json::from_slice(&response.body).expect("answers are JSON")
    }

    fn wait_until(&self, what: &str, is_so: impl Fn(&Server) -> bool) {
        let end = Instant::now() + WAIT_MAX;
        while !is_so(self) {
            assert!(Instant::now() < end, "{what}: not within {WAIT_MAX:?}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn refuses_parts_that_do_not_exist(&self) {
        self.put("/v1/kv/app/color", &json!("blue"));
        for part in ["ns", "partition", "peer"] {
            assert_eq!(self.send("DELETE", &format!("/v1/kv/?recurse&{part}=team-a"), "").status, 400, "{part}");
        }
        let headers = vec![("X-Consul-Namespace".to_owned(), "team-a".to_owned())];
        let write =
            Request { method: "PUT".to_owned(), path: "/v1/kv/app/color".to_owned(), headers, ..Request::default() };
        assert_eq!(client::send(self.0, &write).expect("a node that runs answers").status, 400);
        for (path, body) in [
            ("/v1/session/create", r#"{"Namespace":"team-a"}"#),
            ("/v1/catalog/deregister", r#"{"Node":"wire","Partition":"team-a"}"#),
        ] {
            assert_eq!(self.send("PUT", path, body).status, 400, "{path}");
        }
        assert_eq!(self.get("/v1/kv/app/color?raw&ns=default&partition=default&peer="), "blue");
    }

    fn treats_null_as_absent(&self) {
        self.put("/v1/session/create", &json!({ "Name": "ansible", "Node": null, "TTL": null, "Behavior": null }));
        let service = json!({ "ID": null, "Service": "null", "Port": null, "Tags": null, "Unknown": null });
        self.put(
            "/v1/catalog/register",
            &json!({ "Node": "aa", "Address": "10.0.0.1", "ID": null, "Service": service }),
        );
    }

    fn selects_and_orders_services(&self) {
        for (node, port) in [("aa", 80), ("bb", 81), ("cc", 82)] {
            let service = json!({ "Service": "web", "Port": port, "Tags": [node] });
            self.put("/v1/catalog/register", &json!({ "Node": node, "Address": "10.0.0.1", "Service": service }));
        }
        self.put("/v1/agent/service/register", &json!({ "Name": "web", "Port": 83 }));
        let chosen = self.get("/v1/catalog/services?filter=ServicePort+%3D%3D+81");
        assert_eq!(chosen, json!({ "web": ["bb"] }));
        let definition = json!({ "Name": "own", "Service": { "Service": "web", "Near": "_agent" } });
        assert_eq!(self.send("POST", "/v1/query", &definition.to_string()).status, 200);
        let order = |path: &str| -> Vec<String> {
            let response = self.get(path);
            let instances = response["Nodes"].as_array().or(response.as_array()).expect("a list").clone();
            instances.iter().map(|it| it["Node"]["Node"].as_str().unwrap_or_default().to_owned()).collect()
        };
        for (path, order_count) in [("/v1/health/service/web?near=_agent", 1), ("/v1/query/own/execute", 6)] {
            let orders: BTreeSet<_> = (0..100).map(|_| order(path)).collect();
            assert!(orders.iter().all(|order| order[0] == "wire" && order.len() == 4), "{path}: {orders:?}");
            assert_eq!(orders.len(), order_count, "{path}: only a query has every order");
        }
        assert_eq!(order("/v1/query/own/execute?limit=2&near=bb")[0], "bb");
        assert_eq!(order("/v1/query/own/execute?limit=2").len(), 2);
        let of_elsewhere = r#"{"Name":"far","Service":{"Service":"web","Failover":{"Datacenters":["dc2"]}}}"#;
        assert_eq!(self.send("POST", "/v1/query", of_elsewhere).status, 200);
    }

    fn reaches_every_id(&self) {
        for (id, escaped) in
            [("/x", "%2Fx"), ("a//b/../c", "a%2F%2Fb%2F..%2Fc"), ("line\u{2028}end", "line%E2%80%A8end")]
        {
            self.put("/v1/agent/service/register", &json!({ "ID": id, "Name": "odd" }));
            self.put(&format!("/v1/agent/service/deregister/{escaped}"), &json!(null));
            assert_eq!(self.get("/v1/agent/services")[id], Value::Null, "{id:?} is still there");
        }
    }

    fn runs_prepared_queries_with_their_token(&self) {
        let definition = r#"{"Name":"guarded","Token":"a secret","Service":{"Service":"web"}}"#;
        let made = self.send("POST", "/v1/query", definition);
        let made: Value = serde_json::from_slice(&made.body).expect("answers are JSON");
        let path = format!("/v1/query/{}", made["ID"].as_str().expect("a query has an id"));
        assert_eq!(self.get(&path)[0]["Token"], "<hidden>");
        assert_eq!(self.send("PUT", &path, &definition.replace("a secret", "<hidden>")).status, 500);
    }

    fn explains_whole_transactions(&self) {
        let ops = r#"[{"KV":{"Verb":"lock","Key":"a"}},{"KV":{"Verb":"check-index","Key":"none","Index":7}}]"#;
        let response = self.send("PUT", "/v1/txn", ops);
        let response: Value = serde_json::from_slice(&response.body).expect("answers are JSON");
        let errors = json!([
            { "OpIndex": 0, "What": "missing session" },
            { "OpIndex": 1, "What": "failed to check index, key \"none\" doesn't exist" },
        ]);
        assert_eq!(response["Errors"], errors);
        let events = self.send("GET", "/v1/event/list", "");
        assert_eq!((events.header("X-Consul-Knownleader"), events.header("X-Consul-Index")), (None, Some("1")));
    }

    fn lists_the_events_for_its_host(&self) {
        for event in ["all", "here?node=%5Ewi", "elsewhere?node=%5Edb"] {
            self.put(&format!("/v1/event/fire/{event}"), &Value::Null);
        }
        let index = self.send("GET", "/v1/event/list", "").header("X-Consul-Index").map(str::to_owned);
        let events = self.get(&format!("/v1/event/list?wait=10ms&index={}", index.expect("a list has an index")));
        let names: Vec<&Value> = events.as_array().into_iter().flatten().map(|event| &event["Name"]).collect();
        assert_eq!(names, ["all", "here"]);
    }

    fn keeps_metadata_of_members(&self) {
        let has = |server: &Server, pair: &str| server.get(&format!("/v1/catalog/nodes?node-meta={pair}")) != json!([]);
        self.wait_until("the host has the metadata of its configuration", |server| has(server, "zone:z1"));
        let host = json!({ "Node": "wire", "Address": "127.0.0.1", "NodeMeta": { "rack": "r1" } });
        self.put("/v1/catalog/register", &host);
        // The client sent no id, and the leader knows the host's id.
        let has_id = |server: &Server| server.get("/v1/catalog/node/wire")["Node"]["ID"] != "";
        self.wait_until("the leader has registered the host again", has_id);
        assert!(has(self, "rack:r1"), "the leader left the metadata of the client as it was");
    }

    fn describes_external_hosts(&self) {
        let id = "40e4a748-2192-161a-0510-9bf59fe950b5";
        let checks = json!([
            {"Name": "a", "Definition": {"HTTP": "http://printer/", "TCP": "printer:631", "Interval": "1s"}},
            {"Name": "b", "Definition": {"HTTP": "http://printer/"}},
            {"Name": "c", "Type": "own", "Definition": {"TTL": "1s"}},
        ]);
        let service = json!({"Service": "print"});
        let host = json!({"Node": "printer", "ID": id, "Address": "10.0.0.9", "Service": service, "Checks": checks});
        self.put("/v1/catalog/register", &host);
        for route in ["node", "node-services"] {
            let read = |host: &str| self.get(&format!("/v1/catalog/{route}/{host}"));
            assert_eq!(read(id), read("printer"), "{route}");
        }
        assert_eq!(self.get("/v1/catalog/service/print")[0]["ServiceMeta"], json!({}));
        let checks = self.get("/v1/health/node/printer");
        assert_eq!([0, 1, 2].map(|at| checks[at]["Type"].as_str()), ["http", "", "own"].map(Some));
    }

    /// Checks that a response counts towards the memory limit for responses while its client does not read it.
    fn counts_response_memory(&self) {
        let note = "n".repeat(50_000);
        for n in 0..18 {
            let checks: Vec<Value> = (0..8)
                .map(|check| json!({ "Name": "c", "CheckID": format!("{n}-{check}"), "TTL": "1h", "Notes": note }))
                .collect();
            self.put("/v1/agent/service/register", &json!({ "Name": format!("s{n}"), "Checks": checks }));
        }
        let mut client = TcpStream::connect(self.0.0).expect("the server listens");
        let ask = "GET /v1/agent/checks HTTP/1.1\r\nHost: localhost\r\n\r\n";
        client.write_all(ask.as_bytes()).expect("send a request");
        client.read_exact(&mut [0]).expect("the answer begins");
        self.wait_until("the answer is counted", |server| {
            let metrics = String::from_utf8_lossy(&server.send("GET", "/metrics", "").body).into_owned();
            let held = metrics.lines().find(|line| line.starts_with("konsul_http_buffer_bytes{"));
            let held = held.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
            held.is_some_and(|held| held > 5_000_000.0)
        });
    }
}
