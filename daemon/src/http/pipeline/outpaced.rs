//! Sends agents to another server while this one is clearly behind the others. Clients of this host have no other server, so they wait.
//!
//! For an agent, such a server has no leader. The agent then changes to the first server that has one. If it reaches no other server, it
//! stays, and its writes and stale reads continue.

use super::query::accepts_stale_read;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers::{name, value};
use crate::http::route::{Method, RequiredPermission, Route};
use konsul_replication::raft::{self, ReadError};
use std::pin::Pin;

/// Returns whether the request is a read that needs the current state, and may be repeated at another server.
pub(super) fn is_retryable_fresh_read(context: &MemberContext, route: &Route, request: &ApiRequest<'_>) -> bool {
    route.method == Method::Get
        && !matches!(route.permission, RequiredPermission::AgentConnection | RequiredPermission::LinkConnection)
        && !accepts_stale_read(context, request)
}

/// Returns the response for an agent. A current read does not wait for a server that is outpaced or cannot store entries.
pub(super) async fn respond_unless_outpaced(
    context: &MemberContext,
    is_current_read: bool,
    response: Pin<&mut impl Future<Output = ApiResult>>,
) -> ApiResult {
    let consensus = &context.cluster.consensus;
    let mut response = tokio::select! {
        biased;
        result = response => match result {
            Err(ApiError::Read(ReadError::DiskFull { .. })) if is_current_read => Err(ReadError::Outpaced.into()),
            other => other,
        },
        () = raft::until_outpaced(consensus), if is_current_read => Err(ReadError::Outpaced.into()),
    }?;
    if raft::is_outpaced(consensus) {
        // The response reports no leader, so that the agent does not take it as proof that its cache is current.
        response.headers_mut().insert(name::KNOWN_LEADER, value::FALSE);
    }
    Ok(response)
}
