//! Reads through an agent: many clients share one blocking query, and cached responses replace the servers during an outage.

use crate::support::agents::{agents, register, wait_status};
use crate::support::send_as;
use crate::support::wait::{ensure, wait_within};
use crate::support::{Http, Node, Reply, konsulctl, wait_until};
use konsul_api::time::{millis, rfc3339};
use serde_json::{Value, json};
use std::io::Write as _;
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Longer than a request waits for a server.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Shorter than that.
const SHORT_TIMEOUT: Duration = Duration::from_secs(5);
const WATCHERS: u32 = 50;
/// More connections than a server of version 0.2.0 accepts from one host.
const MANY_CONNECTIONS: u32 = 300;
const SERVICE: &str = "/v1/health/service/web";
/// The label of these requests in metrics.
const SERVICE_ROUTE: &str = "/v1/health/service";
/// Without a report of a change, the next regular response has it after this time.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) fn wait_blocking_queries(node: &Node, expected: u32) {
    wait_until(&format!("{expected} queries wait on {}", node.name), || {
        let waiting = node.metric("konsul_blocking_queries", "")?;
        ensure(waiting == f64::from(expected), format!("{waiting} wait"))
    });
}

fn get(node: &Node, path: &str) -> Reply {
    Http::with_timeout(node.http, WAIT_TIMEOUT).get(path).unwrap()
}

/// Returns the blocking query for the next change of the service.
fn next_change(node: &Node) -> String {
    let reply = get(node, SERVICE);
    format!("{SERVICE}?index={}&wait=10m", reply.header("X-Consul-Index").unwrap())
}

#[test]
fn watchers_of_one_service_on_an_agent_share_one_query_that_ends_when_they_disconnect() {
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    register(agent, &json!({ "Name": "web", "Address": "10.7.7.7" }));
    wait_status(server, agent, "serfHealth", "passing");
    let second = "10.7.7.8";
    // Other changes of the host may end a query earlier. Then the client sends the next one, as clients do.
    let watch = || {
        let mut index = "0".to_owned();
        loop {
            let reply = get(agent, &format!("{SERVICE}?index={index}&wait=10m"));
            if reply.json::<Value>()[0]["Service"]["Address"] == second {
                break;
            }
            reply.header("X-Consul-Index").unwrap().clone_into(&mut index);
        }
    };
    thread::scope(|scope| {
        (0..WATCHERS).for_each(|_| drop(scope.spawn(watch)));
        wait_blocking_queries(agent, WATCHERS);
        wait_blocking_queries(server, 1);
        register(agent, &json!({ "Name": "web", "Address": second }));
    });
    let query = next_change(agent);
    let mut clients = [(); 2].map(|()| TcpStream::connect(agent.http).unwrap());
    for client in &mut clients {
        write!(client, "GET {query} HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
    }
    wait_blocking_queries(agent, 2);
    let [first, second] = clients;
    drop(first);
    wait_blocking_queries(agent, 1);
    wait_blocking_queries(server, 1);
    drop(second);
    wait_blocking_queries(server, 0);
}

#[test]
fn blocking_queries_on_an_agent_starve_no_other_request() {
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    let watchers: Vec<TcpStream> = (0..MANY_CONNECTIONS)
        .map(|n| {
            let mut client = TcpStream::connect(agent.http).unwrap();
            write!(client, "GET /v1/kv/job{n}?index=1000000&wait=10m HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
            client
        })
        .collect();
    wait_blocking_queries(server, MANY_CONNECTIONS);
    assert!(agent.client().put("a", "", b"1").unwrap().is_true());
    assert_eq!(get(agent, "/v1/kv/a?raw").text(), "1");
    drop(watchers);
    wait_blocking_queries(server, 0);
}

#[test]
fn a_stale_read_gets_the_response_cached_for_its_token_while_no_server_responds() {
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    let (read, stale) = ("/v1/kv/a?raw", "/v1/kv/a?raw&stale");
    let write = |value: &[u8]| assert!(agent.client().put("a", "", value).unwrap().is_true());
    for value in ["first", "second"] {
        write(value.as_bytes());
        for path in [read, stale] {
            let reply = get(agent, path);
            assert_eq!((reply.text().as_str(), reply.header("Age")), (value, None), "{path}");
        }
    }
    server.kill9();
    let reply = get(agent, stale);
    assert_eq!((reply.status, reply.text().as_str()), (200, "second"));
    let number = |name| reply.header(name).unwrap().parse::<u64>().unwrap();
    assert_eq!(number("Age"), number("X-Consul-LastContact") / 1_000);
    assert_eq!(get(agent, read).status, 500);
    let other =
        Http::with_timeout(agent.http, WAIT_TIMEOUT).request_with("GET", stale, "X-Consul-Token: other\r\n", b"");
    assert_eq!(other.unwrap().status, 500);
    // No server has answered for long, so the agent does not wait for one any more.
    assert_eq!(Http::with_timeout(agent.http, SHORT_TIMEOUT).get(stale).unwrap().text(), "second");
    server.start();
    wait_until("the server answers again", || {
        let reply = get(agent, read);
        ensure(reply.status == 200, reply.to_string())
    });
    assert_eq!(get(agent, stale).header("Age"), None, "a cached response");
}

#[test]
fn a_cached_response_is_not_served_once_its_token_is_invalid() {
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    wait_status(server, agent, "serfHealth", "passing");
    let root = konsulctl::enable_acl(server, "--anonymous none");
    let done = |line: &str, body: &Value| -> Value {
        let reply = send_as(server, &root, line, &body.to_string());
        assert_eq!(reply.status, 200, "{reply}");
        reply.json()
    };
    let rules = r#"key "a" { policy = "read" }"#;
    done("PUT /v1/kv/a", &json!("value"));
    done("PUT /v1/acl/policy", &json!({ "Name": "reader", "Rules": rules }));
    let read = |token: &Value| {
        let token = format!("X-Consul-Token: {}\r\n", token["SecretID"].as_str().unwrap());
        let mut client = Http::with_timeout(agent.http, WAIT_TIMEOUT);
        client.request_with("GET", "/v1/kv/a?raw&stale", &token, b"").unwrap().status
    };

    let [deleted, spare, other] =
        [(); 3].map(|()| done("PUT /v1/acl/token", &json!({ "Policies": [{ "Name": "reader" }] })));
    assert_eq!(read(&deleted), 200);
    // The agent's request for its own rows is answered when clients lose permissions.
    let responses = || server.metric("konsul_http_requests_total", "/v1/internal/agent/rows");
    // The first response may be about an earlier change, and the second one contains the deletion of the first token in any case.
    for token in [&deleted, &spare] {
        let before = responses().unwrap();
        let delete = format!("DELETE /v1/acl/token/{}", token["AccessorID"].as_str().unwrap());
        assert!(send_as(server, &root, &delete, "").is_true());
        wait_until("the agent hears of a deletion", || {
            let now = responses()?;
            ensure(now > before, now.to_string())
        });
    }
    let end = SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + Duration::from_secs(20);
    let wanted = json!({ "Policies": [{ "Name": "reader" }], "ExpirationTime": rfc3339(millis(end)) });
    let expiring = done("PUT /v1/acl/token", &wanted);
    assert_eq!([&other, &expiring].map(read), [200, 200]);

    server.kill9();
    assert_eq!([&deleted, &other].map(read), [500, 200]);
    wait_until("the other token has expired", || {
        let status = read(&expiring);
        ensure(status == 500, status.to_string())
    });
    assert_eq!(read(&other), 200);
}

/// A client that may read the services, and reads them from an agent with `?stale`.
struct StaleReader<'c> {
    agent: &'c Node,
    token: String,
}

impl StaleReader<'_> {
    fn read(&self) -> Reply {
        self.read_with("passing&stale")
    }

    fn read_with(&self, parameters: &str) -> Reply {
        send_as(self.agent, &self.token, &format!("GET {SERVICE}?{parameters}"), "")
    }

    /// Waits until the agent needs none of these servers for the read.
    fn wait_cached(&self, servers: &[&Node]) {
        let forwarded = || -> f64 {
            let requests = |server: &&Node| server.metric("konsul_http_requests_total", SERVICE_ROUTE).unwrap_or(0.0);
            servers.iter().map(requests).sum()
        };
        wait_until("the agent answers from its cache", || {
            let before = forwarded();
            let are_local = (0..50).all(|_| self.read().header("Age").is_some());
            ensure(are_local && forwarded() == before, "reads are forwarded")
        });
    }

    /// Changes the status of the service, and waits until the response has so many instances.
    fn wait_changed(&self, root: &str, change: &str, instances: usize) {
        let reply = send_as(self.agent, root, &format!("PUT /v1/agent/check/{change}/beat"), "");
        assert_eq!(reply.status, 200, "{reply}");
        let began = Instant::now();
        wait_within(REFRESH_INTERVAL / 2, &format!("{instances} instances after {change}"), || {
            let reply = self.read();
            ensure(reply.status == 200 && reply.json::<Vec<Value>>().len() == instances, reply.to_string())
        });
        println!("the agent has the change after {:?}", began.elapsed());
    }
}

#[test]
fn an_agent_serves_repeated_stale_reads_from_a_cache_that_tracks_changes() {
    let cluster = agents(3, 1);
    let agent = &cluster.spare[0];
    let root = konsulctl::enable_acl(&cluster.nodes[0], "--anonymous none");
    let done = |line: &str, body: &Value| -> Reply {
        let reply = send_as(agent, &root, line, &body.to_string());
        assert_eq!(reply.status, 200, "{reply}");
        reply
    };
    let check = json!({ "CheckID": "beat", "TTL": "1h", "Status": "passing" });
    done("PUT /v1/agent/service/register", &json!({ "Name": "web", "Check": check }));
    let rules = r#"service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }"#;
    done("PUT /v1/acl/policy", &json!({ "Name": "reader", "Rules": rules }));
    let token: Value = done("PUT /v1/acl/token", &json!({ "Policies": [{ "Name": "reader" }] })).json();
    let reader = StaleReader { agent, token: token["SecretID"].as_str().unwrap().to_owned() };

    let servers: Vec<&Node> = cluster.nodes.iter().collect();
    reader.wait_cached(&servers);
    wait_until("the answer comes from the cache", || {
        let reply = reader.read_with("cached");
        ensure(
            reply.header("X-Cache") == Some("HIT") && reply.header("X-Consul-KnownLeader") == Some("true"),
            reply.to_string(),
        )
    });
    for parameters in ["passing", "consistent", "stale&near=_agent"] {
        for _ in 0..5 {
            assert_eq!(reader.read_with(parameters).header("Age"), None, "{parameters}: only a server may answer");
        }
    }
    reader.wait_changed(&root, "fail", 0);
    reader.wait_changed(&root, "pass", 1);
    let waits = |server: &&Node| server.metric("konsul_blocking_queries", "").unwrap() > 0.0;
    let (used, others) = wait_until("one server reports the changes", || {
        let (used, others): (Vec<&Node>, Vec<&Node>) = servers.iter().copied().partition(waits);
        ensure(used.len() == 1, format!("{} servers", used.len())).map(|()| (used[0], others))
    });
    used.kill9();
    reader.wait_changed(&root, "fail", 0);
    reader.wait_cached(&others);
    reader.wait_changed(&root, "pass", 1);

    done(&format!("DELETE /v1/acl/token/{}", token["AccessorID"].as_str().unwrap()), &Value::Null);
    wait_until("the deleted token is refused", || {
        let reply = reader.read();
        ensure(reply.status == 403, reply.to_string())
    });
}
