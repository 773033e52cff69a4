//! Tests of the route table.

use super::*;
use crate::http::route::Writes;

fn found(method: &str, path: &'static str) -> Found<'static> {
    find(&HttpMethod::from_bytes(method.as_bytes()).unwrap(), path.as_bytes())
}

/// Returns a path that the pattern matches.
fn example(route: &Route) -> String {
    route.template().replace("{key}", "some/key").replace("{id}", "abcdefg2")
}

#[test]
fn no_two_routes_answer_the_same_request() {
    for (at, route) in ROUTES.iter().enumerate() {
        let path = example(route);
        let matching: Vec<usize> = (0..ROUTES.len())
            .filter(|n| ROUTES[*n].method == route.method && ROUTES[*n].pattern.rest(path.as_bytes()).is_some())
            .collect();
        assert_eq!(matching, [at], "{} {path}", route.method.name());
    }
}

#[test]
fn every_route_except_get_declares_whether_it_writes() {
    for route in &ROUTES {
        let name = format!("{} {}", route.method.name(), route.template());
        // These act on the cluster or on the node, not on replicated state, and work on every node.
        let acts_here = [
            "/t/{path}",
            "/v1/coordinate/update",
            "/v1/internal/acl/authorize",
            "/v1/internal/validate/policy",
            "/v1/internal/validate/role",
            "/v1/cluster/snapshot",
            "/v1/cluster/compare",
            "/v1/cluster/transfer-leadership",
            "/v1/cluster/restart-turn",
            "/v1/cluster/init",
            "/v1/cluster/join",
            "/v1/cluster/leave",
            "/v1/cluster/remove",
            "/v1/cluster/promote",
            "/v1/cluster/demote",
            "/v1/operator/raft/peer",
            "/v1/operator/raft/transfer-leader",
        ]
        .contains(&route.template())
            || ["/v1/agent/", "/v1/internal/agent/", "/v1/internal/migration/"]
                .iter()
                .any(|family| route.template().starts_with(family));
        match route.method {
            Method::Get => assert_eq!(route.writes, Writes::No, "{name}"),
            Method::Put | Method::Post | Method::Delete => {
                assert_eq!(route.writes == Writes::No, acts_here, "{name}");
            }
        }
    }
}

#[test]
fn no_handler_of_an_agent_receives_the_cluster() {
    for route in ROUTES.iter().filter(|route| route.template().starts_with("/v1/agent/")) {
        assert!(matches!(route.handler, Handler::Agent(_) | Handler::Change), "{}", route.template());
    }
}

#[test]
fn keys_are_whatever_follows_the_prefix() {
    assert_eq!(found("GET", "/v1/kv/a/b"), Found::Route { at: 0, rest: b"a/b" });
    assert_eq!(found("GET", "/v1/kv/"), Found::Route { at: 0, rest: b"" });
    assert_eq!(found("PUT", "/v1/kv"), Found::Slash);
    assert_eq!(found("GET", "/v1/nothing/list"), Found::Unknown);
    assert_eq!(found("GET", "/v1/txn/"), Found::Unknown);
}

#[test]
fn a_fixed_path_takes_precedence_over_a_variable() {
    let allow = |methods: &str| Found::OtherMethod { allow: format!("OPTIONS,{methods}"), errors: Errors::Text };
    assert_eq!(found("GET", "/v1/agent/service/register"), allow("PUT"));
    assert_eq!(found("PUT", "/v1/agent/service/web"), allow("GET"));
    assert!(matches!(found("GET", "/v1/agent/service/web"), Found::Route { rest: b"web", .. }));
}

#[test]
fn a_wrong_method_gets_the_allowed_ones_in_order() {
    let allow = || "OPTIONS,GET,PUT,DELETE".to_owned();
    for method in ["POST", "PATCH", "HEAD"] {
        assert_eq!(found(method, "/v1/kv/a"), Found::OtherMethod { allow: allow(), errors: Errors::Text });
    }
    assert_eq!(found("OPTIONS", "/v1/kv/a"), Found::Options { allow: allow() });
    let txn = Found::OtherMethod { allow: "OPTIONS,PUT".to_owned(), errors: Errors::Text };
    assert_eq!(found("POST", "/v1/txn"), txn);
}

#[test]
fn head_works_wherever_get_does_outside_of_the_api() {
    for path in ["/", "/ui/", "/ui/0123456789abcdef/app.js", "/health/ready", "/metrics"] {
        assert!(matches!(found("GET", path), Found::Route { .. }), "{path}");
        assert_eq!(found("HEAD", path), found("GET", path));
        assert_eq!(found("OPTIONS", path), Found::Options { allow: "OPTIONS,GET,HEAD".to_owned() });
    }
}

#[test]
fn the_cluster_has_two_names() {
    for path in ["/v1/cluster/status", "/cluster/status"] {
        let Found::Route { at, .. } = found("GET", path) else { panic!("{path} is not found") };
        assert_eq!(ROUTES[at].template(), "/v1/cluster/status");
    }
    for path in ["/v1/cluster/join-token/abcdefg2", "/cluster/join-token/abcdefg2"] {
        let Found::Route { at, rest: b"abcdefg2" } = found("DELETE", path) else { panic!("{path} is not found") };
        assert_eq!(ROUTES[at].template(), "/v1/cluster/join-token/{id}");
    }
    assert_eq!(found("GET", "/txn"), Found::Unknown);
}

#[test]
fn the_variable_of_a_path_is_the_first_parameter() {
    for route in &ROUTES {
        if let Some(variable) = route.pattern.variable() {
            assert_eq!(route.params.first().map(|param| param.name), Some(variable), "{}", route.template());
        }
    }
}

#[test]
fn only_reads_of_replicated_state_may_wait_for_a_change() {
    for (path, expected) in [
        ("/v1/kv/a?index=7", true),
        ("/v1/health/service/web", true),
        ("/v1/catalog/register", false),
        ("/v1/kv", false),
        ("/v1/cluster/digest", false),
    ] {
        assert_eq!(may_wait(path), expected, "{path}");
    }
}
