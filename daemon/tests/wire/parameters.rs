//! The parameters and fields in the API documentation of Consul 2.1 that Konsul lacks. Each one is refused, or the manual names it.

use crate::support::{Cluster, Node, Reply, konsulctl, send_as};
use serde_json::{Value, json};

const MANUAL: &str = include_str!("../../docs/compatibility.md");

/// Each row has a request, a parameter, a value that is refused, and one that means nothing.
const REFUSED_PARAMETERS: [(&str, &str, &str, &str); 9] = [
    ("GET query/web/execute", "connect", "true", "false"),
    ("PUT agent/force-leave/none", "wan", "1", "false"),
    ("PUT agent/join/n1", "wan", "1", "false"),
    ("GET health/service/web", "passing", "yes", "false"),
    ("GET acl/tokens", "authmethod-ns", "team", "default"),
    ("GET agent/members", "segment", "alpha", "_all"),
    ("GET health/service/web", "peer", "other", ""),
    ("GET health/service/web", "sg", "group", ""),
    ("GET catalog/nodes", "partition", "team", "default"),
];

/// Each row has a request, the path of a field in its body, a value that is refused, and one that means nothing.
const REFUSED_FIELDS: [(&str, &str, &str, &str); 21] = [
    ("PUT agent/service/register", "Ports", r#"[{"name":"http","port":80}]"#, "[]"),
    ("PUT agent/service/register", "AI", r#"{"Role":"mcp-server"}"#, "{}"),
    ("PUT agent/service/register", "Kind", r#""mesh-gateway""#, r#""""#),
    ("PUT agent/service/register", "Connect", r#"{"Native":true}"#, r#"{"Native":false}"#),
    ("PUT agent/service/register", "Proxy", r#"{"DestinationServiceName":"db"}"#, r#"{"Expose":{}}"#),
    ("PUT agent/service/register", "Partition", r#""team""#, r#""default""#),
    ("PUT catalog/register", "Namespace", r#""team""#, r#""default""#),
    ("PUT catalog/register", "Service.Ports", r#"[{"name":"http","port":80}]"#, "[]"),
    ("PUT catalog/register", "Service.Kind", r#""mesh-gateway""#, r#""""#),
    ("POST query", "Session", r#""11111111-aaaa-4aaa-8aaa-111111111111""#, r#""""#),
    ("POST query", "Service.Connect", "true", "false"),
    ("POST query", "Service.SamenessGroup", r#""group""#, r#""""#),
    ("POST query", "Service.Failover.Targets", r#"[{"Peer":"other"}]"#, "[]"),
    ("PUT acl/token", "TemplatedPolicies", r#"[{"TemplateName":"builtin/dns"}]"#, "[]"),
    ("PUT acl/role", "TemplatedPolicies", r#"[{"TemplateName":"builtin/dns"}]"#, "[]"),
    ("PUT acl/auth-method", "TokenNameFormat", r#""${auth_method_name}""#, r#""""#),
    ("PUT acl/auth-method", "NamespaceRules", r#"[{"BindNamespace":"team"}]"#, "[]"),
    ("PUT acl/auth-method", "Namespace", r#""team""#, r#""default""#),
    ("PUT acl/binding-rule", "BindVars", r#"{"Name":"web"}"#, r#"{"Name":""}"#),
    ("PUT acl/binding-rule", "Partition", r#""team""#, r#""default""#),
    ("POST acl/login", "Namespace", r#""team""#, r#""default""#),
];

/// Each row has a request, a parameter without an effect, and a value.
const IGNORED_PARAMETERS: [(&str, &str, &str); 6] = [
    ("GET event/list", "node", "none"),
    ("GET event/list", "service", "none"),
    ("GET event/list", "tag", "none"),
    ("GET health/service/web", "merge-central-config", ""),
    ("GET acl/policies", "stale", ""),
    ("PUT agent/force-leave/none", "prune", "1"),
];

/// A server with access control, a service, a prepared query and an event.
struct Server {
    cluster: Cluster,
    root: String,
}

impl Server {
    fn start() -> Server {
        let cluster = Cluster::start(1);
        let root = konsulctl::enable_acl(&cluster.nodes[0], "");
        let server = Server { cluster, root };
        for request in ["PUT catalog/register", "POST query", "PUT event/fire/deploy"] {
            let reply = server.send(request, &body(request, "web").to_string());
            assert_eq!(reply.status, 200, "{request}: {reply}");
        }
        server
    }

    fn node(&self) -> &Node {
        &self.cluster.nodes[0]
    }

    fn send(&self, request: &str, body: &str) -> Reply {
        send_as(self.node(), &self.root, &request.replacen(' ', " /v1/", 1), body)
    }

    fn assert_no_effect(&self, request: &str, name: &str, value: &str) {
        let [with, without] = [&format!("{request}?{name}={value}"), request].map(|request| self.send(request, ""));
        assert_eq!((with.status, with.text()), (without.status, without.text()), "{request}?{name}={value}");
    }
}

/// Returns the body of a request, with this name for its object.
fn body(request: &str, name: &str) -> Value {
    match request {
        "PUT catalog/register" => json!({ "Node": "h1", "Address": "10.0.0.1", "Service": { "Service": name } }),
        "POST query" => json!({ "Name": name, "Service": { "Service": "web" } }),
        "PUT acl/binding-rule" | "POST acl/login" => json!({ "AuthMethod": "none" }),
        _ => json!({ "Name": name }),
    }
}

fn assert_names(reply: &Reply, name: &str) {
    let is_named = reply.text().to_lowercase().contains(&name.to_lowercase());
    assert!(reply.status >= 400 && is_named, "{name} is not refused: {reply}");
}

#[test]
fn every_consul_parameter_is_honoured_refused_or_listed_in_the_manual() {
    let server = Server::start();
    for (request, name, refused, nothing) in REFUSED_PARAMETERS {
        assert_names(&server.send(&format!("{request}?{name}={refused}"), ""), name);
        server.assert_no_effect(request, name, nothing);
    }
    for (row, (request, path, refused, nothing)) in REFUSED_FIELDS.into_iter().enumerate() {
        let with = |value: &str| {
            let mut body = body(request, &format!("with{row}"));
            *path.split('.').fold(&mut body, |object, name| &mut object[name]) = serde_json::from_str(value).unwrap();
            server.send(request, &body.to_string())
        };
        // Some errors name the field in the singular.
        assert_names(&with(refused), path.rsplit('.').next().unwrap().trim_end_matches('s'));
        let without = server.send(request, &body(request, &format!("without{row}")).to_string());
        let accepted = with(nothing);
        assert!(accepted.status == without.status && accepted.status != 400, "{request} {path}: {accepted}");
    }
    let (_, without_effect) = MANUAL.split_once("\n## Parameters without an effect\n").unwrap();
    for (request, name, value) in IGNORED_PARAMETERS {
        server.assert_no_effect(request, name, value);
        assert!(without_effect.contains(&format!("`{name}`")), "the manual lacks {name} of {request}");
    }
    let headers = format!("X-Consul-Token: {}\r\nAccept: application/openmetrics-text;version=1.0.0\r\n", server.root);
    let metrics = server.node().client().request_with("GET", "/v1/agent/metrics", &headers, b"").unwrap();
    assert!(metrics.text().starts_with("# "), "the format of Prometheus: {metrics}");
    let id = "11111111-aaaa-4aaa-8aaa-111111111111";
    server.send("PUT catalog/register", &json!({ "Node": "h2", "ID": id, "Address": "10.0.0.2" }).to_string());
    let by_id = server.send("PUT txn", &json!([{ "Node": { "Verb": "get", "Node": { "ID": id } } }]).to_string());
    assert_eq!(by_id.json::<Value>()["Results"][0]["Node"]["Node"], "h2", "{by_id}");
    server
        .send("PUT catalog/register", r#"{"Node":"h2","SkipNodeUpdate":true,"Check":{"Name":"c","Status":"passing"}}"#);
    server.send("PUT session/create", r#"{"Node":"h2","NodeChecks":[]}"#);
    for route in ["health", "session"] {
        let [by_id, by_name] =
            [id, "h2"].map(|host| server.send(&format!("GET {route}/node/{host}"), "").json::<Value>());
        assert!(by_id == by_name && by_id[0]["Node"] == "h2", "{route}: {by_id}");
    }
    assert_names(&server.send("GET health/state/critcal", ""), "critcal");
}
