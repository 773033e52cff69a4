//! The table of all routes, joined from the tables of the families. Dispatch, errors, the gating of writes, metrics, the
//! OpenAPI document and tests are derived from it.

mod openapi;

#[cfg(test)]
mod tests;

use crate::http::route::{ErrorFormat, Handler, Method, ReadParamSupport, RequiredPermission, Route, RouteBuilder};
use crate::http::routes::{
    acl, agent, agent_host, catalog, cluster, coordinate, event, health, identity, issuer, kv, link, migration,
    operator, overview, prepared_query, probes, problems, prometheus, reboot, restart_impact, session, settings,
    snapshot, status, txn, ui, upgrade,
};
use hyper::Method as HttpMethod;
use konsul_api::kv::LITERAL_KEY_PARAMETER;

/// One line for each family of routes, the most frequently used first.
const ROUTE_TABLES: &[&[Route]] = &[
    kv::ROUTES,
    txn::ROUTES,
    kv::batch::ROUTES,
    kv::history::ROUTES,
    health::ROUTES,
    catalog::ROUTES,
    prometheus::ROUTES,
    coordinate::ROUTES,
    session::ROUTES,
    status::ROUTES,
    agent::ROUTES,
    agent_host::ROUTES,
    snapshot::consul::ROUTES,
    cluster::ROUTES,
    cluster::compare::ROUTES,
    overview::ROUTES,
    problems::ROUTES,
    kv::key_page::ROUTES,
    restart_impact::ROUTES,
    event::ROUTES,
    acl::ROUTES,
    acl::login::ROUTES,
    issuer::ROUTES,
    identity::ROUTES,
    prepared_query::ROUTES,
    snapshot::archive::ROUTES,
    snapshot::log::ROUTES,
    cluster::join_token::ROUTES,
    settings::ROUTES,
    link::ROUTES,
    link::internal::ROUTES,
    cluster::sessions::ROUTES,
    upgrade::ROUTES,
    cluster::ca::ROUTES,
    cluster::init_or_join::ROUTES,
    cluster::membership::ROUTES,
    cluster::grants::ROUTES,
    operator::raft::ROUTES,
    operator::autopilot::ROUTES,
    migration::ROUTES,
    reboot::ROUTES,
    probes::ROUTES,
    ui::ROUTES,
    OPENAPI_ROUTES,
];

/// Every route.
pub static ROUTES: [Route; ROUTE_COUNT] = concat_routes();

const OPENAPI_ROUTES: &[Route] = &[RouteBuilder::get("/v1/openapi.json", "Read this document")
    .with_json_errors()
    .handler(Handler::AboutProcess(|_, request| Ok(request.respond_json(&openapi::build_document()))))];

const ROUTE_COUNT: usize = {
    let mut count = 0;
    let mut family = 0;
    while family < ROUTE_TABLES.len() {
        count += ROUTE_TABLES[family].len();
        family += 1;
    }
    count
};

/// Joins the tables into one array. A `const fn` cannot use iterators, and the first route only fills the array until it is overwritten.
const fn concat_routes() -> [Route; ROUTE_COUNT] {
    let mut routes = [ROUTE_TABLES[0][0]; ROUTE_COUNT];
    let mut next = 0;
    let mut family = 0;
    while family < ROUTE_TABLES.len() {
        let mut at = 0;
        while at < ROUTE_TABLES[family].len() {
            routes[next] = ROUTE_TABLES[family][at];
            next += 1;
            at += 1;
        }
        family += 1;
    }
    routes
}

/// The result of a search in the table.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RouteMatch<'p> {
    /// The matching route, and the rest of the path behind its fixed part.
    Matched {
        index: usize,
        suffix: &'p [u8],
    },
    /// An `OPTIONS` request, which is answered with the methods of the path.
    Options {
        allowed_methods: String,
    },
    /// The path exists, but not with this method. `error_format` is the error format of its routes.
    WrongMethod {
        allowed_methods: String,
        error_format: ErrorFormat,
    },
    /// The path lacks its final slash.
    MissingTrailingSlash,
    UnknownPath,
}

/// Returns the names of the methods that the route answers. `HEAD` works wherever `GET` does, except below `/v1/`, where Consul refuses it.
fn allowed_method_names(route: &Route) -> &'static str {
    match route.method {
        Method::Get if !route.is_in_api() => "GET,HEAD",
        method => method.name(),
    }
}

/// Finds the route of a request; `path` is decoded and clean. If several patterns match, the first one applies, for all methods.
pub(crate) fn find<'p>(method: &HttpMethod, path: &'p [u8]) -> RouteMatch<'p> {
    // The routes that have the first matching pattern, but another method.
    let mut others: Vec<&Route> = Vec::new();
    for (index, route) in ROUTES.iter().enumerate() {
        let Some(suffix) = route.pattern.match_suffix(path) else { continue };
        if others.first().is_some_and(|first| first.template() != route.template()) {
            continue;
        }
        if allowed_method_names(route).split(',').any(|name| name == method.as_str()) {
            return RouteMatch::Matched { index, suffix };
        }
        others.push(route);
    }
    let Some(first) = others.first() else {
        let matches_with_slash = ROUTES.iter().any(|route| {
            route.pattern.variable_name().is_some()
                && route.pattern.fixed_prefix().as_bytes().strip_suffix(b"/") == Some(path)
        });
        return if matches_with_slash { RouteMatch::MissingTrailingSlash } else { RouteMatch::UnknownPath };
    };
    let error_format = first.error_format;
    let allowed_methods = others
        .iter()
        .fold("OPTIONS".to_owned(), |allowed_methods, route| allowed_methods + "," + allowed_method_names(route));
    if method == HttpMethod::OPTIONS {
        RouteMatch::Options { allowed_methods }
    } else {
        RouteMatch::WrongMethod { allowed_methods, error_format }
    }
}

/// The kind of name in the variable part of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PathParamKind {
    /// The path has no variable part.
    None,
    Keys,
    /// Ids and names.
    IdOrName,
}

/// Returns the kind of name in this path, which is decoded but may not be clean.
pub(crate) fn path_param_kind(path: &[u8]) -> PathParamKind {
    let mut named = ROUTES.iter().filter(|route| route.pattern.match_suffix(path).is_some_and(|rest| !rest.is_empty()));
    match named.next() {
        None => PathParamKind::None,
        Some(route) if route.params.iter().any(|param| param.name == LITERAL_KEY_PARAMETER) => PathParamKind::Keys,
        Some(_) => PathParamKind::IdOrName,
    }
}

/// Returns whether a `GET` request for this path can wait for a change, as the heartbeats of agents do. The path is not decoded and includes
/// the query.
pub(crate) fn supports_blocking_query(path: &str) -> bool {
    let path = path.split('?').next().unwrap_or_default().as_bytes();
    let waits = |route: &Route| {
        (route.read_params == ReadParamSupport::Blocking || route.permission == RequiredPermission::AgentConnection)
            && route.method == Method::Get
    };
    ROUTES.iter().any(|route| waits(route) && route.pattern.match_suffix(path).is_some())
}
