//! A small catalog with a partly failing service, and a host that is down.

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Response, header::HeaderValue};
use serde_json::{Value, json};

/// Returns the response to a catalog request, or `None` for any other request.
pub(crate) fn respond(path: &str, query: &str) -> Option<Value> {
    let is_passing = query.contains("passing");
    Some(match path {
        "/v1/cluster/services" => json!([
            {"name": "db", "passing": 1, "warning": 0, "critical": 0, "tags": []},
            {"name": "web", "passing": 1, "warning": 0, "critical": 1, "tags": ["v1", "v2"]},
        ]),
        "/v1/catalog/nodes" => json!([node("n1", 1), node("n2", 2)]),
        "/v1/cluster/nodes" => json!([
            {"name": "n1", "address": "10.0.0.1", "status": "passing", "services": 2, "kind": "server", "silent": false},
            {"name": "n2", "address": "10.0.0.2", "status": "critical", "services": 1, "kind": "agent", "silent": true,
                "version": "0.2.0", "heard": "2026-11-29T20:46:44.123Z"},
        ]),
        "/v1/cluster/upgrade" => json!({"cluster_version": 1, "newest": 1, "brings": [], "blocked": [],
            "members": [{"id": 1, "name": "n1", "voter": true, "version": "0.1.0"}]}),
        "/v1/health/service/web" if is_passing => json!([instance("n1", 1, &liveness_check("n1", true))]),
        "/v1/health/service/web" => {
            json!([instance("n1", 1, &liveness_check("n1", true)), instance("n2", 2, &liveness_check("n2", false))])
        }
        "/v1/health/state/any" => json!([liveness_check("n1", true), liveness_check("n2", false)]),
        "/v1/health/state/critical" | "/v1/health/node/n2" => json!([liveness_check("n2", false)]),
        "/v1/catalog/node-services/n2" => json!({"Node": node("n2", 2), "Services": [service(2)]}),
        path if path.starts_with("/v1/catalog/node-services/") => json!({"Node": null, "Services": null}),
        path if path.starts_with("/v1/health/") => json!([]),
        _ => return None,
    })
}

/// Returns the response of a host to a change of its services. `waits`: the host reaches no server.
pub(crate) fn change_response(waits: bool) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::default());
    if waits {
        response.headers_mut().insert("X-Konsul-Pending", HeaderValue::from_static("1"));
    }
    response
}

fn node(name: &str, number: u8) -> Value {
    json!({"ID": "", "Node": name, "Address": format!("10.0.0.{number}"), "Datacenter": "dc1", "TaggedAddresses": null,
        "Meta": {"rack": "a"}, "CreateIndex": 3, "ModifyIndex": 4})
}

fn service(number: u8) -> Value {
    json!({"ID": format!("web{number}"), "Service": "web", "Tags": [format!("v{number}")], "Address": "", "Meta": null,
        "Port": 80, "Weights": {"Passing": 1, "Warning": 1}, "EnableTagOverride": false})
}

fn liveness_check(name: &str, is_alive: bool) -> Value {
    let (status, output) =
        if is_alive { ("passing", "Agent alive and reachable") } else { ("critical", "Agent not live or unreachable") };
    json!({"Node": name, "CheckID": "serfHealth", "Name": "Serf Health Status", "Status": status, "Notes": "",
        "Output": output, "ServiceID": "", "ServiceName": "", "ServiceTags": [], "Type": "", "Definition": {}})
}

fn instance(name: &str, number: u8, check: &Value) -> Value {
    json!({"Node": node(name, number), "Service": service(number), "Checks": [check]})
}
