//! The functions that handle requests.

use crate::http::agent_api::AgentApiContext;
use crate::http::config::WaitingNode;
use crate::http::context::{ApiRequest, MemberContext, NodeState};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::upload::Upload;
use crate::http::read::Query;
use std::pin::Pin;
use std::sync::Arc;

/// A future response. On the heap, so that a connection that waits for a change is small.
pub(crate) type HandlerFuture<'a> = Pin<Box<dyn Future<Output = ApiResult> + Send + 'a>>;

/// Wraps a response that is already complete.
pub(crate) fn ready_future<'a>(response: ApiResult) -> HandlerFuture<'a> {
    Box::pin(std::future::ready(response))
}

type MemberHandler = for<'a> fn(&'a MemberContext, &'a ApiRequest<'a>, Upload) -> HandlerFuture<'a>;
type WaitingNodeHandler = for<'a> fn(&'a WaitingNode, &'a ApiRequest<'a>, Upload) -> HandlerFuture<'a>;
pub(crate) type AgentApiHandler = for<'a> fn(AgentApiContext<'a>, &'a ApiRequest<'a>, Upload) -> HandlerFuture<'a>;
type ProcessHandler = fn(NodeState<'_>, &ApiRequest<'_>) -> ApiResult;

/// The function that handles a route.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Handler {
    /// Returns the query that the request makes to the replicated state. The pipeline reads the response, and waits for a change
    /// if the request asks for that.
    StateQuery(fn(&ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError>),
    /// Handles requests on a member of a cluster.
    OnMember(MemberHandler),
    /// Handles requests about a host that belongs to a cluster. Cannot access the log, except through the catalog of the agent.
    AgentApi(AgentApiHandler),
    /// Makes the [`RequestedChange`](crate::http::change::RequestedChange) that the request describes. An agent stores it while no server
    /// can take it.
    QueueableChange,
    /// Handles requests about this process on any host, at once.
    AboutProcess(ProcessHandler),
    /// Handles requests on every node, even while it is in no cluster.
    OnAnyNode { on_member: MemberHandler, before_join: WaitingNodeHandler },
}
