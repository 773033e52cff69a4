//! Every route that takes a name or an id: it confirms no guess about hidden data, and records no secret that it gets by mistake.

use crate::support::agents::agents;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Reply, konsulctl, send_as, wait_until};
use konsuld::http::{Method, ROUTES, RequiredPermission, Route};
use serde_json::{Value, json};

/// The id of the hidden host, token, policy and role.
const HIDDEN_ID: &str = "11111111-aaaa-4aaa-8aaa-111111111111";
const UNKNOWN_ID: &str = "99999999-aaaa-4aaa-8aaa-999999999999";
/// Every client may run a query whose name or id it knows, as in Consul, so these are not hidden.
const QUERY_ROUTE: &str = "/v1/query/{query}";
/// The rules of a client that may read some objects of each kind, but none of the hidden ones.
const READER_RULES: &str = r#"service "open" { policy = "read" } node "open" { policy = "read" } key_prefix "open/" { policy = "read" }
    session "open" { policy = "read" } event "open" { policy = "read" } query "open" { policy = "read" }"#;

/// A server and an agent with access control, on which clients without a token may do nothing.
struct Hosts {
    cluster: Cluster,
    root: String,
}

impl Hosts {
    fn start() -> Hosts {
        let cluster = agents(1, 1);
        let root = konsulctl::enable_acl(&cluster.nodes[0], "--anonymous none");
        Hosts { cluster, root }
    }

    fn both(&self) -> [&Node; 2] {
        [&self.cluster.nodes[0], &self.cluster.spare[0]]
    }

    fn server(&self) -> &Node {
        &self.cluster.nodes[0]
    }

    #[track_caller]
    fn done_on(&self, host: &Node, line: &str, body: &Value) -> Value {
        let reply = send_as(host, &self.root, line, &body.to_string());
        assert_eq!(reply.status, 200, "{line}: {reply}");
        serde_json::from_slice(&reply.body).unwrap_or_default()
    }

    #[track_caller]
    fn done(&self, line: &str, body: &Value) -> Value {
        self.done_on(self.server(), line, body)
    }

    fn token(&self, name: &str, rules: &str) -> String {
        self.done("PUT /v1/acl/policy", &json!({ "Name": name, "Rules": rules }));
        text(&self.done("PUT /v1/acl/token", &json!({ "Policies": [{ "Name": name }] }))["SecretID"])
    }

    /// Creates an object of each kind with the name `hush`, and returns the id of the session.
    fn create_hidden_data(&self) -> String {
        self.done("PUT /v1/kv/hush", &json!("value"));
        self.done("PUT /v1/event/fire/hush", &json!("value"));
        let service = json!({ "Service": "hush", "Tags": ["hush"], "Meta": { "tier": "hush" } });
        let host = json!({ "Node": "hush", "ID": HIDDEN_ID, "Address": "hush", "NodeMeta": { "tier": "hush" }, "Service": service,
            "Check": { "Name": "hush", "Status": "warning" } });
        self.done("PUT /v1/catalog/register", &host);
        for host in self.both() {
            let service = json!({ "Name": "hush", "ID": "hush-1", "Check": { "CheckID": "hush-1", "TTL": "1h" } });
            self.done_on(host, "PUT /v1/agent/service/register", &service);
            self.done_on(host, "PUT /v1/agent/check/register", &json!({ "Name": "hush", "TTL": "1h" }));
        }
        self.done("PUT /v1/acl/token", &json!({ "AccessorID": HIDDEN_ID }));
        for kind in ["policy", "role"] {
            self.done(&format!("PUT /v1/acl/{kind}?id={HIDDEN_ID}"), &json!({ "Name": "hush" }));
        }
        text(&self.done("PUT /v1/session/create", &json!({ "Node": "hush", "NodeChecks": [] }))["ID"])
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

fn routes_with_id() -> impl Iterator<Item = &'static Route> {
    ROUTES.iter().filter(|route| route.template().contains('{') && route.permission != RequiredPermission::Public)
}

/// Returns the request for a route, with `ID` in place of its parameter, and a body that gets past the parser.
fn request_with_placeholder(route: &Route) -> (String, String) {
    let template = route.template();
    let query = if template.contains("maintenance") { "?enable=true" } else { "" };
    let body = match (route.method, template) {
        (Method::Get | Method::Delete, _) => "",
        (_, "/v1/agent/check/update/{id}") => r#"{"Status":"passing"}"#,
        _ => "{}",
    };
    (format!("{} {}ID{query}", route.method.name(), template.split('{').next().unwrap()), body.to_owned())
}

/// Returns all that a client learns from a response, except for the repetition of its own guess.
fn observed(reply: &Reply, guess: &str) -> String {
    let names = ["x-consul-index", "x-consul-results-filtered-by-acls", "x-consul-reason", "x-konsul-missing"];
    format!("{reply} {:?}", names.map(|name| reply.header(name))).replace(guess, "ID")
}

/// Asserts that a right and a wrong guess in place of `ID` get the same response.
fn assert_not_confirmed(host: &Node, token: &str, (line, body): (&str, &str), guesses: [&str; 2]) {
    // The index of a table may rise between the two requests.
    wait_until(&format!("{line} {body} does not confirm {}", guesses[0]), || {
        let [right, wrong] = guesses.map(|guess| {
            let body = body.replace("\"ID\",", &format!("\"{guess}\",")).replace("\"ID\"}", &format!("\"{guess}\"}}"));
            observed(&send_as(host, token, &line.replace("ID", guess), &body), guess)
        });
        ensure(right == wrong, format!("{right} for the right guess, and {wrong} for the wrong one"))
    });
}

#[test]
fn no_status_header_or_index_confirms_a_guess_about_hidden_data() {
    let hosts = Hosts::start();
    let session = hosts.create_hidden_data();
    let reader = hosts.token("reader", READER_RULES);
    let guesses = [["hush", "nope"], ["hush-1", "nope-1"], [HIDDEN_ID, UNKNOWN_ID], [&session, UNKNOWN_ID]];
    for token in ["", &reader] {
        for route in routes_with_id().filter(|route| route.template() != QUERY_ROUTE) {
            let (line, body) = request_with_placeholder(route);
            // An agent forwards the other requests.
            let host_count = if line.contains("/v1/agent/") { 2 } else { 1 };
            for host in &hosts.both()[..host_count] {
                guesses.into_iter().for_each(|guesses| assert_not_confirmed(host, token, (&line, &body), guesses));
            }
        }
        let host = &hosts.server().name;
        let of_check = format!(r#"{{"Node":"{host}","SkipNodeUpdate":true,"Check":{{"Name":"c","ServiceID":"ID"}}}}"#);
        let of_service = format!(r#"{{"Node":"{host}","ServiceID":"ID"}}"#);
        for (line, body, guesses) in [
            ("GET /v1/catalog/services?filter=ServiceMeta.tier==ID", "", guesses[0]),
            ("GET /v1/catalog/services?node-meta=tier:ID", "", guesses[0]),
            ("GET /v1/catalog/nodes?node-meta=tier:ID", "", guesses[0]),
            ("GET /v1/catalog/service/hush?tag=ID", "", guesses[0]),
            ("GET /v1/health/service/hush?tag=ID", "", guesses[0]),
            ("GET /v1/health/checks/hush?node-meta=tier:ID", "", guesses[0]),
            ("GET /v1/health/state/any?node-meta=tier:ID", "", guesses[0]),
            ("GET /v1/health/state/ID", "", ["warning", "unknown"]),
            ("GET /v1/prometheus/targets?service=ID", "", guesses[0]),
            ("GET /v1/prometheus/targets?tag=ID", "", guesses[0]),
            ("GET /v1/event/list?name=ID", "", guesses[0]),
            ("GET /v1/kv/ID?recurse", "", guesses[0]),
            ("GET /v1/kv/ID?keys", "", guesses[0]),
            ("PUT /v1/catalog/register", r#"{"Node":"ID","SkipNodeUpdate":true}"#, guesses[0]),
            ("PUT /v1/catalog/register", &of_check, guesses[1]),
            ("PUT /v1/catalog/deregister", r#"{"Node":"ID"}"#, [host, "nope"]),
            ("PUT /v1/catalog/deregister", &of_service, guesses[1]),
            ("PUT /v1/agent/check/register", r#"{"Name":"c","TTL":"1h","ServiceID":"ID"}"#, guesses[1]),
            ("PUT /v1/session/create", r#"{"Node":"ID"}"#, guesses[0]),
            ("PUT /v1/txn", r#"[{"KV":{"Verb":"get","Key":"ID"}}]"#, guesses[0]),
            ("PUT /v1/txn", r#"[{"Node":{"Verb":"get","Node":{"Node":"ID"}}}]"#, guesses[0]),
        ] {
            assert_not_confirmed(hosts.server(), token, (line, body), guesses);
        }
    }
    // A list by status or by metadata has only what the client may see, and is marked if anything is hidden.
    let of_all = hosts.token("all", r#"service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }"#);
    for line in ["GET /v1/health/state/warning", "GET /v1/catalog/services?node-meta=tier:hush"] {
        for (token, may_see) in [(&of_all, true), (&reader, false)] {
            let reply = send_as(hosts.server(), token, line, "");
            assert_eq!(reply.text().contains("hush"), may_see, "{line}: {reply}");
            assert_eq!(reply.header("x-consul-results-filtered-by-acls").is_none(), may_see, "{line}");
        }
    }
    // The names of services need no permission for their hosts, whose data stays hidden.
    let of_services = hosts.token("services", r#"service_prefix "" { policy = "read" }"#);
    for line in ["GET /v1/catalog/services?node-meta=tier:ID", "GET /v1/catalog/services?filter=Address==ID"] {
        assert_not_confirmed(hosts.server(), &of_services, (line, ""), guesses[0]);
    }
}

#[test]
fn a_secret_in_place_of_an_id_reaches_neither_the_log_nor_the_audit() {
    let hosts = Hosts::start();
    let secret = hosts.token("leaked", r#"operator = "read""#);
    let in_bodies = [
        ("POST /v1/cluster/remove", r#"{"node":"ID"}"#),
        ("POST /v1/acl/login", r#"{"AuthMethod":"ID","BearerToken":"a.b.c"}"#),
        ("PUT /v1/acl/policy", r#"{"Name":"of-ID"}"#),
        ("PUT /v1/agent/service/register", r#"{"Name":"ID","Check":{"HTTP":"h/?token=ID","Interval":"1s"}}"#),
        ("PUT /v1/kv/ID/a", "1"),
        ("DELETE /v1/kv/ID/?recurse", ""),
        ("DELETE /v1/operator/raft/peer?id=ID", ""),
    ];
    let in_bodies = in_bodies.map(|(line, body)| (line.to_owned(), body.to_owned()));
    for (line, body) in in_bodies.into_iter().chain(routes_with_id().map(request_with_placeholder)) {
        for host in hosts.both() {
            send_as(host, &hosts.root, &line.replace("ID", &secret), &body.replace("ID", &secret));
        }
    }
    send_as(hosts.server(), "", &format!("GET /v1/kv/{secret}"), "");
    let refusals = send_as(hosts.server(), &hosts.root, "GET /v1/acl/refusals", "").text();
    assert!(refusals.contains("hidden") && !refusals.contains(&secret), "{refusals}");
    let accessor = text(&send_as(hosts.server(), &secret, "GET /v1/acl/token/self", "").json::<Value>()["AccessorID"]);
    for kind in ["token", "policy", "role", "auth-method", "binding-rule"] {
        let delete = |id: &str| send_as(hosts.server(), &hosts.root, &format!("DELETE /v1/acl/{kind}/{id}"), "");
        for given in [secret.clone(), secret.to_uppercase(), secret.replace('-', "")] {
            let reply = delete(&given);
            assert!(reply.status == 404 && reply.text().ends_with(&accessor), "{kind}: {reply}");
        }
        assert!(delete(UNKNOWN_ID).is_true(), "{kind}: a deletion can be repeated");
    }
    assert_eq!(
        send_as(hosts.server(), &hosts.root, "PUT /v1/acl/token", &json!({ "AccessorID": secret }).to_string()).status,
        500
    );
    hosts.done("PUT /v1/acl/role", &json!({ "Name": "last" }));
    let audit = wait_until("the audit has the last event", || {
        let audit = send_as(hosts.server(), &secret, "GET /v1/cluster/audit", "").text();
        ensure(audit.contains("role last created"), audit.clone()).map(|()| audit)
    });
    assert!(audit.contains("policy of-<hidden> created") || audit.contains("policy of-\\u003chidden"), "{audit}");
    for recorded in hosts.both().map(Node::log_text).into_iter().chain([audit]) {
        let has_id = |line: &&str| line.to_lowercase().contains(&secret) || line.contains(UNKNOWN_ID);
        assert_eq!(recorded.lines().find(has_id), None);
    }
}
