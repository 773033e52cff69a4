//! Parameters that are true or false. The tables of routes say which ones exist.

use crate::support::wait::ensure;
use crate::support::{Cluster, Node, send_as, wait_until};
use konsuld::http::{Param, ParamKind, ROUTES, Route};

fn send(node: &Node, line: &str) -> (u16, String) {
    let reply = send_as(node, "", line, "");
    (reply.status, reply.text())
}

/// Returns the start of a request for the route. Its path names an object that does not exist.
fn request_line(route: &Route) -> String {
    format!("{} {}?", route.method.name(), route.template().replace(['{', '}'], ""))
}

/// Returns whether a valid value is sent to this route. The flags that all routes share are tried on keys, because some of the other
/// routes would end the node.
fn is_tried_with_valid_values(route: &Route, param: &Param) -> bool {
    let is_own = param.name != "pretty" && route.params.iter().any(|own| own.name == param.name);
    is_own || route.template() == "/v1/kv/{key}"
}

#[test]
fn every_flag_is_true_without_a_value_false_when_absent_and_refused_with_any_other_value() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let mut tried = Vec::new();
    for route in &ROUTES {
        let line = request_line(route);
        for param in route.boolean_params() {
            let name = param.name;
            let (status, text) = send(node, &format!("{line}{name}=nonsense"));
            assert!(status == 400 && text.contains(&format!("Invalid value for {name}")), "{line}{name}: {text}");
            if !is_tried_with_valid_values(route, param) {
                continue;
            }
            let means_the_same = |one: &str, other: &str| {
                // The index of a response may rise between the two requests.
                wait_until(&format!("{line}{one} means {line}{other}"), || {
                    let responses = [one, other].map(|query| send(node, &format!("{line}{query}")));
                    let is_refused = responses[0].1.contains("Invalid value for");
                    ensure(responses[0] == responses[1] && !is_refused, format!("{responses:?}"))
                });
            };
            means_the_same(&format!("{name}=true"), name);
            let unset = if param.kind == ParamKind::Flag { String::new() } else { format!("{name}=0") };
            means_the_same(&format!("{name}=false"), &unset);
            tried.push(name);
        }
    }
    for name in ["recurse", "stale", "passing", "enable", "dry-run"] {
        assert!(tried.contains(&name), "{name} is not among {tried:?}");
    }
}

#[test]
fn a_false_flag_concerns_one_key_and_leaves_the_response_plain() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    for key in ["jobs/1", "jobs/10"] {
        assert_eq!(send_as(node, "", &format!("PUT /v1/kv/{key}"), "v").status, 200);
    }
    let plain = send(node, "GET /v1/kv/jobs/1");
    for flag in ["recurse", "keys", "raw", "pretty"] {
        assert_eq!(send(node, &format!("GET /v1/kv/jobs/1?{flag}=false")), plain, "{flag}");
        assert_ne!(send(node, &format!("GET /v1/kv/jobs/1?{flag}=true")), plain, "{flag}");
    }
    assert_eq!(send(node, "GET /v1/kv/jobs/1?stale=false&consistent"), plain);
    assert_eq!(send(node, "GET /v1/kv/jobs//1?literal=false").0, 301);
    assert_eq!(send(node, "DELETE /v1/kv/jobs/1?recurse=false&cas=1").1, "false");
    assert_eq!(send(node, "DELETE /v1/kv/jobs/1?recurse=False").1, "true");
    assert_eq!(send(node, "GET /v1/kv/?keys").1, r#"["jobs/10"]"#);
}
