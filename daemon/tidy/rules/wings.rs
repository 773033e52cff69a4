//! Checks the three wings of `http`: the families of routes, the proxy of an agent, and the machinery of both.

use super::shape::paths;
use super::{daemon_sources, words};
use std::collections::BTreeSet;

/// More modules are hard to survey in one list.
const MODULES_MAX: usize = 25;
/// The parts of the machinery that dispatch to routes, or answer a request with the functions of a family.
const CALLERS_OF_ROUTES: [&str; 6] = ["local_view", "pipeline", "remote_view", "router", "routes", "server"];
/// The parts of `http` that the proxy may use.
const BELOW_THE_PROXY: [&str; 6] = ["change", "limits", "protocol", "proxy", "validity", "workers"];

/// Returns the module directly below `http` that contains this path.
fn part_of_http(path: &[String]) -> Option<&str> {
    path.get(1).filter(|_| path[0] == "http").map(String::as_str)
}

#[test]
fn http_has_few_modules() {
    let sources = daemon_sources();
    let parts: BTreeSet<&str> = sources.iter().filter_map(|(module, _)| part_of_http(module)).collect();
    assert!(parts.contains("routes") && parts.contains("proxy"), "{parts:?}");
    assert!(parts.len() <= MODULES_MAX, "at most {MODULES_MAX} modules: {parts:?}");
}

#[test]
fn routes_are_defined_in_the_routes_module() {
    let mut wrong = Vec::new();
    for (module, source) in daemon_sources() {
        let may_define = matches!(part_of_http(&module), Some("route" | "router" | "routes"));
        if !may_define && words(&source.non_test_code, "RouteBuilder").next().is_some() {
            wrong.push(source.path);
        }
    }
    assert!(wrong.is_empty(), "families of routes belong in http/routes: {wrong:?}");
}

#[test]
fn each_part_of_http_imports_only_what_the_architecture_allows() {
    let mut wrong = Vec::new();
    for (module, source) in daemon_sources() {
        let Some(own) = part_of_http(&module) else { continue };
        for (import, line) in paths(&source.non_test_code, &module) {
            let Some(used) = part_of_http(&import.path) else { continue };
            let reaches_into_routes = used == "routes" && !CALLERS_OF_ROUTES.contains(&own);
            let leaves_the_proxy = own == "proxy" && !BELOW_THE_PROXY.contains(&used);
            let route_uses_the_proxy = own == "routes" && used == "proxy";
            if reaches_into_routes || leaves_the_proxy || route_uses_the_proxy {
                wrong.push(format!("{}:{line}: `{own}` uses `{used}`", source.path));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
