//! Passes appends, votes and transfers to openraft, with Konsul's rules for slow disks and hand-overs. The simulator runs the same functions.

use crate::raft_types::{AppendResponse, ElectionCause, KonsulTypes, Membership};
use crate::storage::ElectionGrace;
use futures_util::future::{join, join_all};
use openraft::alias::InstantOf;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{
    AppendEntriesRequest, TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::storage::RaftStateMachine;
use openraft::type_config::TypeConfigExt as _;
use openraft::{Raft, ServerState};
use std::time::Duration;

/// Pause between two checks whether a stopped disk works again.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Handles entries or a heartbeat. `is_disk_working` returns false while the disk is not only slow, but has stopped.
///
/// openraft accepts a heartbeat without waiting for the flush of later entries, so a slow disk costs the leader no lease. A node whose disk
/// has stopped withholds that response, so that the leader stops counting on it.
pub async fn handle_append_entries<C: KonsulTypes, SM: RaftStateMachine<C>>(
    raft: &Raft<C, SM>,
    election_grace: &ElectionGrace<InstantOf<C>>,
    request: AppendEntriesRequest<C>,
    is_disk_working: impl Fn() -> bool + Send + Sync,
) -> Result<AppendResponse, RaftError<C>> {
    let leader = request.vote.leader_id;
    if request.leader_commit.is_some_and(|committed| committed.leader_id == leader) {
        election_grace.record_leader_established(leader.term);
    }
    let is_heartbeat = request.entries.is_empty();
    let response = AppendResponse::from(raft.append_entries(request).await?);
    while is_heartbeat && response == AppendResponse::Accepted && !is_disk_working() {
        C::sleep(POLL_INTERVAL).await;
    }
    Ok(response)
}

/// Handles a request for a vote.
///
/// In a transfer, openraft ignores the lease of the leader that the request names. The message names none, so this node assumes its own
/// leader, if that has the term before the candidate's. A delayed request cannot end the lease of another leader of that term: a leader
/// relies on its lease only after a majority has its first entry, and these voters refuse a candidate without it.
pub async fn handle_vote<C: KonsulTypes, SM: RaftStateMachine<C>>(
    raft: &Raft<C, SM>,
    mut request: VoteRequest<C>,
    cause: ElectionCause,
) -> Result<VoteResponse<C>, RaftError<C>> {
    if cause == ElectionCause::Transfer {
        let own_vote = raft.with_raft_state(|core| *core.vote_ref()).await?;
        let is_term_before = request.vote.leader_id.term.checked_sub(1) == Some(own_vote.leader_id.term);
        request.leadership_transfer_from = is_term_before.then_some(own_vote);
    }
    raft.vote(request).await
}

/// Returns whether this node leads although it is a learner. openraft lets a voter campaign until its demotion is committed, and makes only
/// a removed leader step down.
pub fn leads_as_learner<C: KonsulTypes<Membership = Membership>, SM: RaftStateMachine<C>>(raft: &Raft<C, SM>) -> bool {
    let metrics = raft.server_metrics();
    let now = metrics.borrow_watched();
    now.state == ServerState::Leader && now.membership_config.membership().non_write_voter_ids().any(|id| id == now.id)
}

/// Returns whether a candidate and the voters that it reaches in both directions are at least `needed`. `reaches` tries one direction.
pub async fn is_connected_to_majority<F: Future<Output = bool>>(
    candidate_id: u64,
    voter_ids: &[u64],
    needed: usize,
    reaches: impl Fn(u64, u64) -> F,
) -> bool {
    let others = voter_ids.iter().copied().filter(|id| *id != candidate_id);
    let attempts: Vec<_> = others.map(|id| join(reaches(candidate_id, id), reaches(id, candidate_id))).collect();
    let connected = join_all(attempts).await.into_iter().filter(|(there, back)| *there && *back).count();
    // The candidate has its own vote.
    connected + 1 >= needed
}

/// Begins a transfer as the leader. `flush`: how long a flush takes at present.
pub async fn begin_leader_transfer<C: KonsulTypes, SM: RaftStateMachine<C>>(
    raft: &Raft<C, SM>,
    election_grace: &ElectionGrace<InstantOf<C>>,
    successor_id: u64,
    flush: Duration,
) -> Result<(), Fatal<C>> {
    let term = raft.server_metrics().borrow_watched().vote.leader_id.term;
    election_grace.hand_over(term + 1, flush, Duration::from_millis(raft.config().election_timeout_max));
    raft.trigger().transfer_leader(successor_id).await
}

/// Handles the announcement of a transfer. `flush` is how long a flush takes at present; the voters leave the successor time for its
/// flushes.
///
/// The successor campaigns when it has flushed the leader's entries, but openraft waits only one election timeout for that. So the request
/// is repeated while the log is not flushed and the election is still under way. That is as safe as a delayed message: the leader has given
/// up its lease for the rest of its term, and openraft ignores the request once this node has another vote.
pub async fn handle_leader_transfer<C: KonsulTypes, SM: RaftStateMachine<C>>(
    raft: &Raft<C, SM>,
    election_grace: &ElectionGrace<InstantOf<C>>,
    request: TransferLeaderRequest<C>,
    flush: Duration,
) -> Result<TransferLeaderResponse<C>, Fatal<C>> {
    election_grace.expect_election(request.from_leader().leader_id.term + 1, flush);
    loop {
        let response = raft.handle_transfer_leader(request.clone()).await?;
        let is_behind = matches!(response, Err(TransferLeaderError::LogNotFlushed { .. }));
        let should_retry = is_behind && election_grace.check_pre_vote_allowed().is_err();
        if !should_retry {
            return Ok(response);
        }
    }
}
