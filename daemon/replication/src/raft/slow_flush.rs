//! Handles the messages of a leader on a node whose flushes take longer than openraft waits. The simulator runs the same functions.

use crate::raft_types::{LeaderId, Vote};
use crate::storage::ElectionGrace;
use openraft::alias::InstantOf;
use openraft::async_runtime::Select2;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse,
};
use openraft::storage::RaftStateMachine;
use openraft::type_config::TypeConfigExt as _;
use openraft::{Raft, RaftTypeConfig};
use std::pin::pin;
use std::time::Duration;

/// Pause between two checks whether a heartbeat can be answered. On a fast disk, the core answers before the first one.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Handles entries or a heartbeat. `is_working` returns whether the disk is only slow. If it has stopped, this node falls silent, so that
/// the leader stops counting on it.
///
/// openraft answers a heartbeat only after the flush of all entries that arrived before, so a leader would lose its lease during each slow
/// flush. This function answers earlier, as soon as both claims of the response are true:
///
/// 1. *The vote for this leader and its log up to `prev_log_id` are on the disk.* The flush point of openraft says so. It names a vote, and
///    the last entry that is flushed and known to match the log of that leader.
/// 2. *This node votes for no other one during a lease from the time of the request.* The core enforces that, counted from when it last
///    renewed the leader's vote. So the core is asked whether it still holds this vote, and has renewed it since the request arrived.
///
/// The response therefore means the same as that of openraft, also to a leader of an earlier release. Entries are never answered early.
pub async fn handle_append_entries<C, SM>(
    raft: &Raft<C, SM>,
    election_grace: &ElectionGrace<InstantOf<C>>,
    request: AppendEntriesRequest<C>,
    is_working: impl Fn() -> bool + Send + Sync,
) -> Result<AppendEntriesResponse<C>, RaftError<C>>
where
    C: RaftTypeConfig<NodeId = u64, Term = u64, LeaderId = LeaderId, Vote = Vote>,
    SM: RaftStateMachine<C>,
{
    let (vote, previous) = (request.vote, request.prev_log_id);
    if request.leader_commit.is_some_and(|committed| committed.leader_id == vote.leader_id) {
        election_grace.record_leader_established(vote.leader_id.term);
    }
    if !request.entries.is_empty() {
        return raft.append_entries(request).await;
    }
    let arrived = C::now();
    let is_true = async {
        loop {
            C::sleep(POLL_INTERVAL).await;
            if !is_working() {
                // Only the core answers now, which may take minutes.
                return std::future::pending().await;
            }
            let flushed = raft.watch_log_progress().get();
            let is_flushed = flushed.is_some_and(|flushed| flushed.vote == vote && flushed.last_log_id >= previous);
            if !is_flushed {
                continue;
            }
            let is_renewed = raft
                .with_raft_state(move |core| *core.vote_ref() == vote && core.vote_last_modified() >= Some(arrived));
            if is_renewed.await? {
                return Ok(AppendEntriesResponse::Success);
            }
        }
    };
    match C::select2(pin!(raft.append_entries(request)), pin!(is_true)).await {
        Select2::First(response) | Select2::Second(response) => response,
    }
}

/// Handles the announcement of a transfer. `flush`: how long a flush takes at present.
///
/// The other voters leave the successor time for its flushes. The successor campaigns when it has flushed the leader's entries, for which
/// openraft waits only one election timeout. Trying again is as safe as a delayed message: the leader has given up its lease for the rest
/// of its term, and openraft ignores the request once this node has another vote.
pub async fn handle_leader_transfer<C, SM>(
    raft: &Raft<C, SM>,
    election_grace: &ElectionGrace<InstantOf<C>>,
    request: TransferLeaderRequest<C>,
    flush: Duration,
) -> Result<TransferLeaderResponse<C>, Fatal<C>>
where
    C: RaftTypeConfig<NodeId = u64, Term = u64, LeaderId = LeaderId, Vote = Vote>,
    SM: RaftStateMachine<C>,
{
    election_grace.expect_election(request.from_leader().leader_id.term + 1, flush);
    loop {
        let response = raft.handle_transfer_leader(request.clone()).await?;
        let is_behind = matches!(response, Err(TransferLeaderError::LogNotFlushed { .. }));
        if !is_behind || election_grace.check_pre_vote_allowed().is_ok() {
            return Ok(response);
        }
    }
}
