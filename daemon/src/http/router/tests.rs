//! Tests of the route table.

use super::*;
use crate::http::route::WritesState;

fn find_route(method: &str, path: &'static str) -> RouteMatch<'static> {
    find(&HttpMethod::from_bytes(method.as_bytes()).unwrap(), path.as_bytes())
}

/// Returns a path that the pattern matches.
fn example(route: &Route) -> String {
    route.template().replace("{key}", "some/key").replace("{id}", "abcdefg2")
}

#[test]
fn no_two_routes_match_the_same_request() {
    for (at, route) in ROUTES.iter().enumerate() {
        let path = example(route);
        let matching: Vec<usize> = (0..ROUTES.len())
            .filter(|n| ROUTES[*n].method == route.method && ROUTES[*n].pattern.match_suffix(path.as_bytes()).is_some())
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
            "/v1/internal/link/dns",
            "/v1/internal/validate/policy",
            "/v1/internal/validate/registration",
            "/v1/internal/validate/role",
            "/v1/cluster/snapshot",
            "/v1/cluster/compare",
            "/v1/cluster/transfer-leadership",
            "/v1/cluster/restart-turn",
            "/v1/cluster/settings",
            "/v1/cluster/settings/import",
            "/v1/internal/settings/host",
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
            || ["/v1/agent/", "/v1/internal/agent/", "/v1/internal/migration/", "/v1/internal/reboot/"]
                .iter()
                .any(|family| route.template().starts_with(family));
        match route.method {
            Method::Get => assert_eq!(route.writes_state, WritesState::No, "{name}"),
            Method::Put | Method::Post | Method::Delete => {
                assert_eq!(route.writes_state == WritesState::No, acts_here, "{name}");
            }
        }
    }
}

#[test]
fn agent_routes_have_no_member_handlers() {
    for route in ROUTES.iter().filter(|route| route.template().starts_with("/v1/agent/")) {
        assert!(matches!(route.handler, Handler::AgentApi(_) | Handler::QueueableChange), "{}", route.template());
    }
}

#[test]
fn the_kv_route_takes_the_rest_of_the_path_as_the_key() {
    assert_eq!(find_route("GET", "/v1/kv/a/b"), RouteMatch::Matched { index: 0, suffix: b"a/b" });
    assert_eq!(find_route("GET", "/v1/kv/"), RouteMatch::Matched { index: 0, suffix: b"" });
    assert_eq!(find_route("PUT", "/v1/kv"), RouteMatch::MissingTrailingSlash);
    assert_eq!(find_route("GET", "/v1/nothing/list"), RouteMatch::UnknownPath);
    assert_eq!(find_route("GET", "/v1/txn/"), RouteMatch::UnknownPath);
}

#[test]
fn a_fixed_path_takes_precedence_over_a_variable() {
    let allow = |methods: &str| RouteMatch::WrongMethod {
        allowed_methods: format!("OPTIONS,{methods}"),
        error_format: ErrorFormat::Text,
    };
    assert_eq!(find_route("GET", "/v1/agent/service/register"), allow("PUT"));
    assert_eq!(find_route("PUT", "/v1/agent/service/web"), allow("GET"));
    assert!(matches!(find_route("GET", "/v1/agent/service/web"), RouteMatch::Matched { suffix: b"web", .. }));
}

#[test]
fn a_wrong_method_yields_the_allowed_methods_in_order() {
    let allow = || "OPTIONS,GET,PUT,DELETE".to_owned();
    for method in ["POST", "PATCH", "HEAD"] {
        assert_eq!(
            find_route(method, "/v1/kv/a"),
            RouteMatch::WrongMethod { allowed_methods: allow(), error_format: ErrorFormat::Text }
        );
    }
    assert_eq!(find_route("OPTIONS", "/v1/kv/a"), RouteMatch::Options { allowed_methods: allow() });
    let txn = RouteMatch::WrongMethod { allowed_methods: "OPTIONS,PUT".to_owned(), error_format: ErrorFormat::Text };
    assert_eq!(find_route("POST", "/v1/txn"), txn);
}

#[test]
fn get_routes_outside_the_api_also_accept_head() {
    for path in ["/", "/ui/", "/ui/0123456789abcdef/app.js", "/health/ready", "/metrics"] {
        assert!(matches!(find_route("GET", path), RouteMatch::Matched { .. }), "{path}");
        assert_eq!(find_route("HEAD", path), find_route("GET", path));
        assert_eq!(find_route("OPTIONS", path), RouteMatch::Options { allowed_methods: "OPTIONS,GET,HEAD".to_owned() });
    }
}

#[test]
fn cluster_routes_match_with_and_without_the_version_prefix() {
    for path in ["/v1/cluster/status", "/cluster/status"] {
        let RouteMatch::Matched { index, .. } = find_route("GET", path) else { panic!("{path} is not found") };
        assert_eq!(ROUTES[index].template(), "/v1/cluster/status");
    }
    for path in ["/v1/cluster/join-token/abcdefg2", "/cluster/join-token/abcdefg2"] {
        let RouteMatch::Matched { index, suffix: b"abcdefg2" } = find_route("DELETE", path) else {
            panic!("{path} is not found")
        };
        assert_eq!(ROUTES[index].template(), "/v1/cluster/join-token/{id}");
    }
    assert_eq!(find_route("GET", "/txn"), RouteMatch::UnknownPath);
}

#[test]
fn a_route_declares_its_path_variable_as_its_first_parameter() {
    for route in &ROUTES {
        if let Some(variable) = route.pattern.variable_name() {
            assert_eq!(route.params.first().map(|param| param.name), Some(variable), "{}", route.template());
        }
    }
}

#[test]
fn only_reads_of_replicated_state_support_blocking_queries() {
    for (path, expected) in [
        ("/v1/kv/a?index=7", true),
        ("/v1/health/service/web", true),
        ("/v1/catalog/register", false),
        ("/v1/kv", false),
        ("/v1/cluster/digest", false),
    ] {
        assert_eq!(supports_blocking_query(path), expected, "{path}");
    }
}

#[test]
fn a_route_that_crosses_links_declares_what_its_path_names() {
    use crate::http::route::LinkSupport;
    for route in &ROUTES {
        let LinkSupport::Crosses { path_names } = route.link_support else { continue };
        // The status of a check is no object with permissions.
        let variable = route.pattern.variable_name().filter(|name| *name != "state");
        assert_eq!(path_names.map(|resource| resource.keyword()), variable, "{}", route.template());
    }
}
