//! The HTTP API: converts between Consul's wire format and the replicated state, and chooses all status codes. Does not depend on LMDB
//! or on openraft types.
//!
//! `server` reads a request from a connection, `pipeline` finds its route and performs the checks that all routes share, and the handler of
//! the route reads a view through the consistency gate, or proposes a command. There is no other way to access the state.
//!
//! `routes` has the families of routes, and `proxy` the parts that only an agent uses. The other modules are the machinery of both.
//!
//! A family of routes is a module in `routes` with a table `ROUTES`, and a line in `ROUTE_TABLES` of `router`.
//! Dispatch, `Allow`, metric labels, the OpenAPI document and the tests follow from that table. The parser, the errors
//! and the schema of a JSON body follow from its `impl Object`.
//!
//! Routes that Consul does not have use `snake_case` in JSON and `.with_json_errors()`. They convert the errors of proposals with
//! `ApiError::conflict_if_refused`, so that a refused command returns 409.
//!
//! Each write of a client carries the latest revocation of permissions that its node knows. The state machine refuses the write if a later
//! revocation affects the client's token, roles or policies, or if access control was enabled since.

mod agent_api;
mod audited;
mod change;
mod cluster_info;
mod config;
mod context;
mod filter;
mod forward;
mod host_grants;
mod limits;
mod local_view;
mod permissions;
mod pipeline;
mod protocol;
mod proxy;
mod read;
mod refusal_log;
mod remote_view;
mod route;
mod router;
mod routes;
mod server;
mod validity;
mod waiter;
mod workers;

pub use config::{
    AgentResources, ClusterHandles, DefaultTokenError, HostContext, HttpConfig, HttpsConfig, ListenSocket,
    NonLeaderWrites, WaitingNode,
};
pub use limits::{HttpLimits, LiveLimits};
pub use protocol::client::PortKind;
pub use proxy::pending::PendingChanges;
pub use route::{
    ErrorFormat, Method, Param, ParamKind, PathPattern, ReadParamSupport, RequestBody, RequiredPermission, Route,
    WritesState,
};
pub use router::ROUTES;
pub use server::{AdminSocketError, BecomeMemberRequest, Listeners, TlsPort, bind_admin_socket, serve, serve_agent};
