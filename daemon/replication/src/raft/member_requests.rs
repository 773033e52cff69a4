//! Requests between members that are not about consensus. This module transports them, and a `MemberRequestHandler` interprets them.

use super::messages::{MemberServiceResponse, PeerRefusal, Request};
use super::replica::{CallFailed, Peer, Replica};
use crate::peer::CallError;
use bytes::Bytes;
use std::error::Error;
use std::time::Duration;

/// The member that sent a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestingMember {
    pub node_id: u64,
    pub name: String,
    /// Whether its certificate contains this node id. Otherwise the id is only a claim.
    pub is_id_certified: bool,
}

/// Answers requests of members that are not about consensus.
pub trait MemberRequestHandler: Send + Sync {
    fn respond(&self, from: RequestingMember, request: Bytes) -> impl Future<Output = Bytes> + Send;
}

/// The reason why a member did not answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemberCallError {
    #[error("ask {name}: {why}")]
    NoResponse { name: String, why: String },
    #[error("{name} does not support the request: {why}; see `konsulctl upgrade status`")]
    UnsupportedRequest { name: String, why: String },
}

/// Sends a request to another member. Returns the response of its [`MemberRequestHandler`].
pub(super) async fn call_member(
    replica: &Replica,
    peer: &Peer,
    request: &[u8],
    limit: Duration,
) -> Result<Bytes, MemberCallError> {
    let name = peer.info.name.clone();
    match replica.call(peer, &Request::MemberService { request }, limit).await {
        Ok(MemberServiceResponse(response)) => Ok(response),
        Err(CallFailed::Transport(error)) => Err(MemberCallError::NoResponse { name, why: failure_cause(&error) }),
        Err(CallFailed::Refused(PeerRefusal::UnreadableRequest(why))) => {
            Err(MemberCallError::UnsupportedRequest { name, why })
        }
        Err(error) => Err(MemberCallError::UnsupportedRequest { name, why: error.to_string() }),
    }
}

/// Returns the cause, which is more useful than the error itself: that one only says that a request was not sent.
pub(super) fn failure_cause(error: &CallError) -> String {
    error.source().map_or_else(|| error.to_string(), ToString::to_string)
}
