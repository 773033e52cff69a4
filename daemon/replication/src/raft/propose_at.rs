//! Sends the requests of a member whose consensus cannot run.

use super::messages::{
    Committed, MembershipStatus, NotCommitted, PeerResponse as _, PeerResult, ProcessRunId, Request,
};
use crate::peer::Pool;
use crate::raft_types::NodeInfo;
use bytes::Bytes;
use konsul_api::error::root_cause_text;
use konsul_state::Proposal;
use std::time::Duration;

/// Returns whether the member at this address finds another process with the identity of this node, which then is a clone. The error is the
/// reason in words.
pub async fn is_original_running(pool: &Pool, address: &str, info: NodeInfo, limit: Duration) -> Result<bool, String> {
    let request = Bytes::from(Request::Announce { info, run_id: ProcessRunId::random() }.encode());
    let (_, response) = pool.call_address(address, request, limit).await.map_err(|error| root_cause_text(&error))?;
    // A member refuses the address at which this node does not answer, but only after it has looked for the original.
    let status = PeerResult::<MembershipStatus>::decode(&response).map_err(|error| error.to_string())?;
    Ok(matches!(status, Ok(MembershipStatus::Duplicate)))
}

/// Proposes a command to the member at this address, which has to be the leader. The error is the reason in words. After an error, the
/// command may still be committed.
pub async fn propose_at_address<P: Proposal>(
    pool: &Pool,
    address: &str,
    proposal: &P,
    limit: Duration,
) -> Result<P::Outcome, String> {
    let mut command = Vec::new();
    proposal.encode(&mut command);
    let request = Bytes::from(Request::Propose { command: &command }.encode());
    let (_, response) = pool.call_address(address, request, limit).await.map_err(|error| root_cause_text(&error))?;
    let response =
        PeerResult::<Result<Committed, NotCommitted>>::decode(&response).map_err(|error| error.to_string())?;
    let commit_result = response.map_err(|refusal| refusal.to_string())?;
    let committed = commit_result.map_err(|not_committed| not_committed.to_string())?;
    P::convert_outcome(committed.outcome).map_err(|error| error.to_string())
}
