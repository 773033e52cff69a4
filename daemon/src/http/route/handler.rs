//! The functions that handle requests.

use crate::http::config::WaitingNode;
use crate::http::context::{ApiRequest, Context, NodeState};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::upload::Upload;
use crate::http::read::Query;
use crate::http::servers::AgentContext;
use std::pin::Pin;
use std::sync::Arc;

/// A future response. On the heap, so that a connection that waits for a change is small.
pub(crate) type Pending<'a> = Pin<Box<dyn Future<Output = ApiResult> + Send + 'a>>;

/// Wraps a response that is already complete.
pub(crate) fn done<'a>(answer: ApiResult) -> Pending<'a> {
    Box::pin(std::future::ready(answer))
}

type ByMember = for<'a> fn(&'a Context, &'a ApiRequest<'a>, Upload) -> Pending<'a>;
type ByWaitingNode = for<'a> fn(&'a WaitingNode, &'a ApiRequest<'a>, Upload) -> Pending<'a>;
pub(crate) type ByAgent = for<'a> fn(AgentContext<'a>, &'a ApiRequest<'a>, Upload) -> Pending<'a>;
type ByProcess = fn(NodeState<'_>, &ApiRequest<'_>) -> ApiResult;

/// The function that handles a route.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Handler {
    /// Returns the query that the request makes to the replicated state. The pipeline reads the response, and waits for a change
    /// if the request asks for that.
    Query(fn(&ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError>),
    /// Handles requests on a member of a cluster.
    Member(ByMember),
    /// Handles requests about a host that belongs to a cluster. Cannot access the log, except through the catalog of the agent.
    Agent(ByAgent),
    /// Makes the [`Change`](crate::http::change::Change) that the request describes. An agent stores it while no server can
    /// take it.
    Change,
    /// Handles requests about this process on any host, at once.
    Process(ByProcess),
    /// Handles requests on every node, even while it is in no cluster.
    Node { member: ByMember, waiting: ByWaitingNode },
}
