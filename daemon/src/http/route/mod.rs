//! The definition of a route. Each family of routes has a table of them beside its handlers, and `router` joins the tables.

mod handler;
mod request_body;

pub(crate) use handler::{Handler, ready_future};
pub use request_body::RequestBody;

use crate::http::protocol::error::ApiError;
use konsul_state::Resource;

/// One method of one path.
#[derive(Debug, Clone, Copy)]
pub struct Route {
    /// The HTTP method.
    pub method: Method,
    /// The paths that it handles.
    pub pattern: PathPattern,
    pub(crate) handler: Handler,
    /// Whether it changes replicated state. Such a request may be sent to the leader.
    pub writes_state: WritesState,
    /// The parameters for consistency and waiting that it supports.
    pub read_params: ReadParamSupport,
    /// Whether responses name the consistency that they were read with. Consul only does so for the catalog.
    pub(crate) reports_consistency: bool,
    /// The permission that the client's token needs if access control is on.
    pub permission: RequiredPermission,
    /// Whether a client may send it to a linked datacenter, with `?dc=`.
    pub(crate) link_support: LinkSupport,
    /// Whether errors are text, as in Consul, or JSON.
    pub error_format: ErrorFormat,
    /// The body of its requests, for the OpenAPI document.
    pub body: RequestBody,
    /// A one-line description.
    pub summary: &'static str,
    /// Its own parameters, including the variable part of the path. Those of `read_params` and `writes_state` are implied.
    pub params: &'static [Param],
}

/// An HTTP method that at least one route has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "HTTP's words")]
pub enum Method {
    Get,
    Put,
    Post,
    Delete,
}

/// The paths that a route handles: one path or, with a variable at the end (`/v1/kv/{key}`), every path that starts with the part
/// before the variable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathPattern {
    template: &'static str,
    /// The length of the part before the variable.
    fixed_prefix_len: usize,
}

/// Whether a route changes replicated state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WritesState {
    /// Never.
    No,
    /// Always.
    Yes,
    /// Depends on the operations in the body.
    DependsOnBody,
}

/// How a route handles `?stale`, `?consistent`, `?leader`, `?consistency=`, `?max_stale=`, `?index=` and `?wait=`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadParamSupport {
    /// Ignores them, because it reads no replicated state, or deliberately that of this node.
    Ignored,
    /// Rejects invalid ones, as Consul does, and otherwise ignores them.
    ValidatedOnly,
    /// Reads with the requested consistency.
    Consistency,
    /// Reads with the requested consistency, and can wait for a change.
    Blocking,
    /// Waits until this node has applied an index.
    WaitForIndex,
}

/// Whether a route is available in linked datacenters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkSupport {
    LocalOnly,
    Crosses {
        /// The kind of object that the variable part of the path names. The client's own datacenter checks the permission for it.
        path_names: Option<Resource>,
    },
}

/// The permission that a client needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequiredPermission {
    /// Every client may use the route.
    Public,
    /// The connection of an agent. Other clients cannot use the route.
    AgentConnection,
    /// The connection of a linked datacenter. Other clients cannot use the route.
    LinkConnection,
    /// The admin socket. An agent forwards such a request only for its own administrators.
    Administrator,
    /// The client's own token.
    OwnToken,
    /// Depends on the operations in the body.
    PerOperation,
    /// The permission to read each host, service and check, by name.
    CatalogRead,
    /// The permission to change each of them.
    CatalogWrite,
    /// The permission to read this resource. If such resources have names, it depends on the name.
    Read(Resource),
    /// The permission to change this resource.
    Write(Resource),
    /// The permission to change access control, because the route could be used to gain any other permission.
    Management,
}

/// The format of errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorFormat {
    /// Plain text.
    Text,
    /// `{"error": …}`.
    Json,
}

/// A parameter of the query string, or the variable part of the path.
#[derive(Debug, Clone, Copy)]
pub struct Param {
    /// The name of the parameter.
    pub name: &'static str,
    /// The description in the OpenAPI document.
    pub description: &'static str,
    /// The values that it accepts.
    pub kind: ParamKind,
}

/// The values of a parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ParamKind {
    /// Any text, which the handler parses.
    Text,
    /// True or false, where false means the same as leaving the parameter out. The pipeline removes a false flag from the request, so a
    /// handler only tests whether it is present.
    Flag,
    /// True or false, and leaving the parameter out means something else. The handler reads the value.
    Boolean,
}

impl Param {
    pub(crate) const fn new(name: &'static str, description: &'static str) -> Param {
        Param { name, description, kind: ParamKind::Text }
    }

    pub(crate) const fn flag(name: &'static str, description: &'static str) -> Param {
        Param { name, description, kind: ParamKind::Flag }
    }

    pub(crate) const fn boolean(name: &'static str, description: &'static str) -> Param {
        Param { name, description, kind: ParamKind::Boolean }
    }
}

/// The name of the datacenter. The pipeline checks it for each route that has this parameter.
pub(crate) const DC: Param = Param::new("dc", "Name of this datacenter. Another one is refused.");
/// The same for a route that crosses links.
pub(crate) const LINKED_DC: Param = Param::new("dc", "Name of this datacenter, or of a linked one.");
pub(crate) const PRETTY: Param = Param::flag("pretty", "Indent the JSON.");
pub(crate) const STALE: Param = Param::flag("stale", "Read the state of this node without delay; it may be outdated.");
pub(crate) const CONSISTENT: Param = Param::flag("consistent", "Let a quorum confirm the leader before the read.");
pub(crate) const LEADER: Param = Param::flag("leader", "Read the state of the leader.");
pub(crate) const CACHED: Param = Param::flag(
    "cached",
    "Accept a response from an agent's cache. Servers ignore it and answer from their own state.",
);
pub(crate) const LEADER_REDIRECT: Param =
    Param::flag("leader_redirect", "Respond with 307 and the leader's URL instead of forwarding the request.");
/// The flags that clients may add to any request of the API.
const COMMON_FLAGS: &[Param] = &[PRETTY, STALE, CONSISTENT, LEADER, CACHED, LEADER_REDIRECT];

/// A route that still lacks its handler.
#[derive(Clone, Copy)]
pub(crate) struct RouteBuilder(Route);

impl RouteBuilder {
    /// Begins a route with Consul's error format that needs no permissions.
    pub(crate) const fn new(method: Method, template: &'static str, summary: &'static str) -> RouteBuilder {
        RouteBuilder(Route {
            method,
            pattern: PathPattern::new(template),
            // Never called: `RouteBuilder::handler` replaces it, and nothing else returns the route.
            handler: Handler::AboutProcess(|_, _| Err(ApiError::UnknownPath)),
            writes_state: WritesState::No,
            read_params: ReadParamSupport::Ignored,
            reports_consistency: false,
            permission: RequiredPermission::Public,
            link_support: LinkSupport::LocalOnly,
            error_format: ErrorFormat::Text,
            body: RequestBody::None,
            summary,
            params: &[],
        })
    }

    pub(crate) const fn get(template: &'static str, summary: &'static str) -> RouteBuilder {
        RouteBuilder::new(Method::Get, template, summary)
    }

    /// Begins a route that changes replicated state, with Consul's error format.
    pub(crate) const fn write(method: Method, template: &'static str, summary: &'static str) -> RouteBuilder {
        RouteBuilder::new(method, template, summary).writes_state(WritesState::Yes)
    }

    /// Begins one of Konsul's own routes about the cluster: for operators, with errors in JSON.
    pub(crate) const fn cluster_api(method: Method, template: &'static str, summary: &'static str) -> RouteBuilder {
        let acl = match method {
            Method::Get => RequiredPermission::Read(Resource::Operator),
            Method::Put | Method::Post | Method::Delete => RequiredPermission::Write(Resource::Operator),
        };
        RouteBuilder::new(method, template, summary).permission(acl).params(&[PRETTY]).with_json_errors()
    }

    /// Begins such a route that changes replicated state.
    pub(crate) const fn cluster_api_write(
        method: Method,
        template: &'static str,
        summary: &'static str,
    ) -> RouteBuilder {
        RouteBuilder::cluster_api(method, template, summary).writes_state(WritesState::Yes)
    }

    /// Begins a read of the catalog, whose responses name their consistency.
    pub(crate) const fn catalog_read(template: &'static str, summary: &'static str) -> RouteBuilder {
        let route = RouteBuilder::get(template, summary)
            .read_params(ReadParamSupport::Blocking)
            .permission(RequiredPermission::CatalogRead);
        RouteBuilder(Route { reports_consistency: true, ..route.0 })
    }

    pub(crate) const fn writes_state(self, writes: WritesState) -> RouteBuilder {
        RouteBuilder(Route { writes_state: writes, ..self.0 })
    }

    pub(crate) const fn read_params(self, reads: ReadParamSupport) -> RouteBuilder {
        RouteBuilder(Route { read_params: reads, ..self.0 })
    }

    pub(crate) const fn permission(self, acl: RequiredPermission) -> RouteBuilder {
        RouteBuilder(Route { permission: acl, ..self.0 })
    }

    pub(crate) const fn with_json_errors(self) -> RouteBuilder {
        RouteBuilder(Route { error_format: ErrorFormat::Json, ..self.0 })
    }

    pub(crate) const fn body(self, body: RequestBody) -> RouteBuilder {
        RouteBuilder(Route { body, ..self.0 })
    }

    pub(crate) const fn params(self, params: &'static [Param]) -> RouteBuilder {
        RouteBuilder(Route { params, ..self.0 })
    }

    /// Lets clients send the request to a linked datacenter. The parameters include [`LINKED_DC`].
    pub(crate) const fn crosses_links(self) -> RouteBuilder {
        RouteBuilder(Route { link_support: LinkSupport::Crosses { path_names: None }, ..self.0 })
    }

    /// Does the same for a route whose path names a key, a service or a host.
    pub(crate) const fn crosses_links_naming(self, resource: Resource) -> RouteBuilder {
        RouteBuilder(Route { link_support: LinkSupport::Crosses { path_names: Some(resource) }, ..self.0 })
    }

    /// Completes the route.
    pub(crate) const fn handler(self, handler: Handler) -> Route {
        Route { handler, ..self.0 }
    }
}

impl Route {
    /// Returns the path, with the name of its variable part in braces.
    pub fn template(&self) -> &'static str {
        self.pattern.template
    }

    /// Returns whether a client may send the request to a linked datacenter.
    pub fn crosses_links(&self) -> bool {
        self.link_support != LinkSupport::LocalOnly
    }

    /// Returns whether the route is a part of the API, and not of the web UI, the probes or the protocols of other servers.
    pub(crate) fn is_in_api(&self) -> bool {
        self.template().starts_with("/v1/")
    }

    /// Returns whether another datacenter is refused. Consul ignores `dc` on some routes. Konsul's own routes, which have errors in JSON,
    /// ignore it only for health probes, OAuth and the description of the API.
    pub(crate) fn checks_datacenter(&self) -> bool {
        let is_about_cluster = self.is_in_api() && self.template() != "/v1/openapi.json";
        self.has_param(DC) || (self.error_format == ErrorFormat::Json && is_about_cluster)
    }

    /// Returns the parameters that are true or false: those of the route, and those that the whole API shares.
    pub fn boolean_params(&self) -> impl Iterator<Item = &'static Param> + use<> {
        let common = if self.is_in_api() { COMMON_FLAGS } else { &[] };
        self.params.iter().chain(common).filter(|param| param.kind != ParamKind::Text)
    }

    /// Returns whether the route has this parameter.
    pub(crate) fn has_param(&self, param: Param) -> bool {
        self.params.iter().any(|own| own.name == param.name)
    }
}

impl Method {
    /// Returns the name as sent over the wire.
    pub const fn name(self) -> &'static str {
        match self {
            Method::Get => "GET",
            Method::Put => "PUT",
            Method::Post => "POST",
            Method::Delete => "DELETE",
        }
    }
}

/// Routes about the cluster are also available without the version in their path.
const UNVERSIONED_PATH_PREFIX: &[u8] = b"/cluster/";

impl PathPattern {
    pub(crate) const fn new(template: &'static str) -> PathPattern {
        let bytes = template.as_bytes();
        let mut fixed_prefix_len = 0;
        while fixed_prefix_len < bytes.len() && bytes[fixed_prefix_len] != b'{' {
            fixed_prefix_len += 1;
        }
        PathPattern { template, fixed_prefix_len }
    }

    /// Returns the part before the variable, or the whole path.
    pub(crate) fn fixed_prefix(&self) -> &'static str {
        &self.template[..self.fixed_prefix_len]
    }

    /// Returns the name of the variable, if there is one.
    pub(crate) fn variable_name(&self) -> Option<&'static str> {
        self.template[self.fixed_prefix_len..].strip_prefix('{')?.strip_suffix('}')
    }

    /// Returns the value of the variable if `path` matches; empty if the pattern has no variable.
    pub(crate) fn match_suffix<'p>(&self, path: &'p [u8]) -> Option<&'p [u8]> {
        let fixed = self.fixed_prefix().as_bytes();
        let short = || fixed.strip_prefix(b"/v1").filter(|short| short.starts_with(UNVERSIONED_PATH_PREFIX));
        let rest = path.strip_prefix(fixed).or_else(|| path.strip_prefix(short()?))?;
        (rest.is_empty() || self.fixed_prefix_len < self.template.len()).then_some(rest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_pattern_matches_exactly_or_by_prefix_if_it_has_a_variable() {
        let table: [(&str, &str, Option<&str>); 10] = [
            ("/v1/kv/{key}", "/v1/kv/a/b", Some("a/b")),
            ("/v1/kv/{key}", "/v1/kv/", Some("")),
            ("/v1/kv/{key}", "/v1/kv", None),
            ("/v1/kv/{key}", "/kv/a", None),
            ("/v1/txn", "/v1/txn", Some("")),
            ("/v1/txn", "/v1/txn/", None),
            ("/", "/", Some("")),
            ("/", "/a", None),
            ("/v1/cluster/join-token/{id}", "/cluster/join-token/x", Some("x")),
            ("/v1/cluster/status", "/cluster/status", Some("")),
        ];
        for (template, path, expected) in table {
            let rest = PathPattern::new(template).match_suffix(path.as_bytes());
            assert_eq!(rest, expected.map(str::as_bytes), "{template} {path}");
        }
        assert_eq!(PathPattern::new("/v1/kv/{key}").variable_name(), Some("key"));
        assert_eq!(PathPattern::new("/v1/txn").variable_name(), None);
    }
}
