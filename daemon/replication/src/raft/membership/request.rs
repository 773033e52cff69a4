//! Changes of the membership that an operator requests on any node: leave, remove, promote, demote.
//!
//! The leader makes the change if the rules of `removal_guard` and the configuration of autopilot allow it. Each request names the desired
//! state, not the change, so it can be repeated when a response was lost or the leader changed. A leader that is about to lose its own vote
//! transfers leadership first, and the next leader completes the request.

use super::super::messages::{
    Completion, MembershipError, MembershipOp, MembershipOutcome, MembershipRequest, NotCommitted, PeerRefusal,
    PeerResponse, PeerResult, Request,
};
use super::super::proposer::ProposeError;
use super::super::replica::RETRY_BACKOFF_MIN;
use super::Membership;
use super::autopilot_config::AutopilotConfig;
use super::leader_changes::{Change, ChangeError, ObservedMember, ObservedMembership};
use super::learners::RecordWriteError;
use super::removal_guard::{self, Voter};
use super::transfer::TransferError;
use crate::peer::CallError;
use crate::requester::Requester;
use crate::telemetry::chain;
use bytes::Bytes;
use konsul_api::number::to_u64;
use konsul_api::time::millis;
use konsul_state::{StateError, View};
use std::time::Duration;
use tokio::time::Instant;

/// A request is given up after this time. Autopilot completes a change that takes longer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit for one response of the leader, which transfers leadership, writes, and changes the membership in that time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// Attempts at a change that other changes overtake.
const CHANGE_ATTEMPTS_MAX: usize = 8;
/// A node that is further behind than this many entries cannot vote for new ones.
const VOTER_LAG_ENTRIES_MAX: u64 = 1000;

/// The result of a request that a leader processed.
type ChangeResult = Result<MembershipOutcome, MembershipError>;

/// The reason why an attempt ended without a result.
enum AttemptError {
    /// Another node leads or is about to lead, and must be asked instead.
    NotLeader,
    /// The membership changed meanwhile, so the attempt must be repeated.
    ConcurrentChange,
    Failed(MembershipError),
}

impl From<StateError> for AttemptError {
    fn from(error: StateError) -> AttemptError {
        AttemptError::Failed(MembershipError::Failed { why: format!("read the state: {error}") })
    }
}

impl From<RecordWriteError> for AttemptError {
    fn from(error: RecordWriteError) -> AttemptError {
        match error {
            RecordWriteError::Propose {
                source: ProposeError::NotCommitted(NotCommitted::NoLeader { .. } | NotCommitted::Stopping),
                ..
            } => AttemptError::NotLeader,
            error => AttemptError::Failed(MembershipError::Failed { why: chain(&error) }),
        }
    }
}

impl From<ChangeError> for AttemptError {
    fn from(error: ChangeError) -> AttemptError {
        match error {
            ChangeError::NotLeader => AttemptError::NotLeader,
            ChangeError::ConcurrentChange => AttemptError::ConcurrentChange,
            ChangeError::RetireNodeId {
                source: ProposeError::NotCommitted(NotCommitted::NoLeader { .. } | NotCommitted::Stopping),
                ..
            } => AttemptError::NotLeader,
            ChangeError::TimedOut { waited_ms } => AttemptError::Failed(MembershipError::OutcomeUnknown { waited_ms }),
            error @ (ChangeError::ReadState { .. }
            | ChangeError::RetireNodeId { .. }
            | ChangeError::RefusedByRaft { .. }) => {
                AttemptError::Failed(MembershipError::Failed { why: chain(&error) })
            }
        }
    }
}

impl Membership {
    /// Makes the requested change. If this node itself is removed, it stops by itself soon after.
    pub async fn change_membership(
        &self,
        mut request: MembershipRequest,
    ) -> Result<MembershipOutcome, MembershipError> {
        self.resolve_node_id(&mut request);
        let leaves =
            request.op == MembershipOp::Leave && request.node_id_or_name == self.replica.identity.node_id.to_string();
        if !leaves {
            return self.request_change_with_retry(request).await;
        }
        // Set before the request, because the node may learn of its removal before it receives the response.
        self.replica.participation.set_leaving(true);
        let done = self.request_change_with_retry(request).await;
        self.replica.participation.set_leaving(done.is_ok());
        done
    }

    /// Replaces the name of the node by its id. When the request is repeated, the name may be gone or belong to another node.
    fn resolve_node_id(&self, request: &mut MembershipRequest) {
        let mut named = self.replica.status().members;
        named.retain(|member| member.peer.info.name.eq_ignore_ascii_case(&request.node_id_or_name));
        if let [member] = named.as_slice() {
            request.node_id_or_name = member.peer.id.to_string();
        }
    }

    /// Makes the change as the leader, or forwards it to the leader, and retries until a leader answers or the time is up. After a lost
    /// response the change may have been made, so a timeout then means that the outcome is unknown.
    async fn request_change_with_retry(
        &self,
        request: MembershipRequest,
    ) -> Result<MembershipOutcome, MembershipError> {
        let started = Instant::now();
        let mut backoff = RETRY_BACKOFF_MIN;
        let mut has_lost_response = false;
        loop {
            if !has_lost_response && Requester::current().has_given_up() {
                return Err(MembershipError::NoLeader { waited_ms: millis(started.elapsed()) });
            }
            let response = if self.replica.claims_leadership() {
                Some(self.change_in_own_task(request.clone()).await)
            } else {
                self.forward_to_leader(&request, &mut has_lost_response).await
            };
            match response {
                Some(Ok(Ok(done))) => {
                    Requester::current().mark_started();
                    self.depart_if_removed(&request, &done);
                    return Ok(done);
                }
                Some(Ok(Err(error))) => return Err(error),
                Some(Err(PeerRefusal::UnreadableRequest(why))) => {
                    let why = format!("the leader does not support the request: {why}; see `konsulctl upgrade status`");
                    return Err(MembershipError::Failed { why });
                }
                // No leader has answered, so the request is repeated.
                Some(Err(PeerRefusal::NotLeader)) | None => {}
            }
            let waited = started.elapsed();
            let wait_max =
                if self.replica.leader().is_some() { REQUEST_TIMEOUT } else { self.replica.settings.leader_wait };
            if waited >= wait_max {
                let waited_ms = millis(waited);
                return Err(if has_lost_response {
                    MembershipError::OutcomeUnknown { waited_ms }
                } else {
                    MembershipError::NoLeader { waited_ms }
                });
            }
            self.replica.leadership.back_off(&mut backoff).await;
        }
    }

    /// Returns `None` if there was no leader to ask, or if the response was lost. In the second case `has_lost_response` is set.
    async fn forward_to_leader(
        &self,
        request: &MembershipRequest,
        has_lost_response: &mut bool,
    ) -> Option<PeerResult<ChangeResult>> {
        // If the lost response was to the removal of this node, the leader sends it nothing any more.
        let leader = if *has_lost_response { self.replica.claimed_leader() } else { self.replica.leader_for_writes() }?;
        let bytes = Bytes::from(Request::ChangeMembership { request: request.clone() }.encode());
        match self.replica.pool.call(leader.id, &leader.info, bytes, RESPONSE_TIMEOUT).await {
            Ok(response) => match PeerResponse::decode(&response) {
                Ok(result) => Some(result),
                Err(error) => {
                    tracing::warn!(%error, "no response to a change");
                    *has_lost_response = true;
                    None
                }
            },
            Err(CallError::NotSent { .. }) => None,
            Err(CallError::NoResponse { .. }) => {
                *has_lost_response = true;
                None
            }
        }
    }

    /// Makes this node depart if the request removed it, without waiting for other members to report that.
    fn depart_if_removed(&self, request: &MembershipRequest, done: &MembershipOutcome) {
        let is_removal = match request.op {
            MembershipOp::Leave | MembershipOp::Remove => true,
            MembershipOp::Promote | MembershipOp::Demote => false,
        };
        if is_removal && done.id == self.replica.identity.node_id {
            self.replica.depart(format!("node {} ({}) has left the cluster, as requested", done.id, done.name));
        }
    }

    /// Makes the change as the leader, in a separate task, so that a client that disconnects does not leave it half done.
    pub(in crate::raft) async fn change_in_own_task(&self, request: MembershipRequest) -> PeerResult<ChangeResult> {
        let this = self.clone();
        let change = async move { this.change_as_leader(&request).await };
        let done = self.replica.tasks.spawn(change).await;
        // The task ends early only if the runtime stops.
        done.unwrap_or(Err(PeerRefusal::NotLeader))
    }

    /// Makes the change, and retries after a concurrent one. The outer error means that this node does not lead; the inner one is the
    /// failure of the change itself.
    async fn change_as_leader(&self, request: &MembershipRequest) -> PeerResult<ChangeResult> {
        let Some(_permit) = self.acquire_change_permit().await else { return Err(PeerRefusal::NotLeader) };
        for _ in 0..CHANGE_ATTEMPTS_MAX {
            match self.try_change(request).await {
                Ok(done) => {
                    tracing::info!(op = ?request.op, node = done.id, name = %done.name, done = ?done.completion, "membership request");
                    return Ok(Ok(done));
                }
                Err(AttemptError::ConcurrentChange) => tokio::time::sleep(RETRY_BACKOFF_MIN).await,
                Err(AttemptError::NotLeader) => return Err(PeerRefusal::NotLeader),
                Err(AttemptError::Failed(error)) => {
                    tracing::warn!(op = ?request.op, node = %request.node_id_or_name, %error, "a membership request failed");
                    return Ok(Err(error));
                }
            }
        }
        let why = "other clients repeatedly changed the membership; try again".to_owned();
        Ok(Err(MembershipError::Failed { why }))
    }

    /// Makes one attempt as the leader. An earlier change has to be complete first: until then, the result is `ConcurrentChange`, and the
    /// caller retries.
    async fn try_change(&self, request: &MembershipRequest) -> Result<MembershipOutcome, AttemptError> {
        let seen = self.observe_fresh_as_leader().await?.ok_or(AttemptError::NotLeader)?;
        if seen.is_joint_config {
            self.apply_change(&seen, &Change::Flatten).await?;
            return Err(AttemptError::ConcurrentChange);
        }
        if !seen.is_committed {
            return Err(AttemptError::ConcurrentChange);
        }
        let Some(member) = find_member(&seen, &request.node_id_or_name).map_err(AttemptError::Failed)? else {
            return outcome_if_already_removed(&self.replica.state().view()?, &seen, request);
        };
        let member = member.clone();
        let completion = match request.op {
            MembershipOp::Leave | MembershipOp::Remove => self.remove(&seen, &member, request).await?,
            MembershipOp::Promote => self.promote(&seen, &member).await?,
            MembershipOp::Demote => self.demote(&seen, &member, request).await?,
        };
        let after = self.observe_as_leader()?.unwrap_or(seen);
        let voters = observed_voters(&after);
        Ok(MembershipOutcome {
            id: member.peer.id,
            name: member.peer.info.name,
            completion,
            voter_count: to_u64(voters.len()),
            failure_tolerance: to_u64(removal_guard::failure_tolerance(&voters)),
        })
    }

    async fn remove(
        &self,
        seen: &ObservedMembership,
        member: &ObservedMember,
        request: &MembershipRequest,
    ) -> Result<Completion, AttemptError> {
        if request.op == MembershipOp::Leave && !member.is_responsive {
            let name = &member.peer.info.name;
            let why =
                format!("{name} does not answer, so it cannot leave; `konsulctl cluster remove {name}` removes it");
            return Err(AttemptError::Failed(MembershipError::Refused { why, force_helps: false }));
        }
        if member.is_voter {
            check_voter_removal(&self.autopilot_config()?.config, seen, member, request.force)?;
            self.step_down_if_target(seen, member).await?;
        }
        self.apply_change(seen, &Change::Remove { id: member.peer.id }).await?;
        Ok(Completion::Now)
    }

    async fn demote(
        &self,
        seen: &ObservedMembership,
        member: &ObservedMember,
        request: &MembershipRequest,
    ) -> Result<Completion, AttemptError> {
        if member.is_voter {
            check_voter_removal(&self.autopilot_config()?.config, seen, member, request.force)?;
            self.step_down_if_target(seen, member).await?;
        }
        self.set_permanent_learner(member.peer.id, true).await?;
        if !member.is_voter {
            return Ok(if member.stays_learner { Completion::Already } else { Completion::Now });
        }
        self.apply_change(seen, &Change::Demote { id: member.peer.id }).await?;
        Ok(Completion::Now)
    }

    /// Ends the status of a permanent learner, and gives the member a vote. If it is silent or lags, autopilot gives it the vote later. It
    /// replaces silent voters of the same name.
    async fn promote(&self, seen: &ObservedMembership, member: &ObservedMember) -> Result<Completion, AttemptError> {
        let name = &member.peer.info.name;
        if member.is_id_retired {
            let why = format!("{name} is being removed; to join again, it gets another id");
            return Err(AttemptError::Failed(MembershipError::Refused { why, force_helps: false }));
        }
        self.set_permanent_learner(member.peer.id, false).await?;
        if member.is_voter {
            return Ok(Completion::Already);
        }
        let lag = member.matched_position.map_or(seen.last_index, |at| seen.last_index.saturating_sub(at.index));
        if !member.is_responsive {
            return Ok(Completion::Later(format!(
                "{name} does not answer; autopilot promotes it when it answers and is stable"
            )));
        }
        if lag > VOTER_LAG_ENTRIES_MAX {
            let why =
                format!("{name} is {lag} entries behind; autopilot promotes it when it has caught up and is stable");
            return Ok(Completion::Later(why));
        }
        let same_name = |other: &&ObservedMember| other.is_voter && other.peer.info.name.eq_ignore_ascii_case(name);
        let namesakes: Vec<&ObservedMember> = seen.members.iter().filter(same_name).collect();
        if let Some(alive) = namesakes.iter().find(|other| other.is_responsive) {
            let why = format!(
                "node {} has the same name, {name}, and is running; remove or rename one of them",
                alive.peer.id
            );
            return Err(AttemptError::Failed(MembershipError::Refused { why, force_helps: false }));
        }
        let replaces = namesakes.iter().map(|other| other.peer.id).collect();
        // As with autopilot, the new voter takes the vote of a silent one.
        let may_demote = namesakes.is_empty() && self.autopilot_config()?.config.cleanup_dead_servers;
        let silent = seen.members.iter().find(|other| may_demote && other.is_voter && !other.is_responsive);
        let demotes = silent.map(|silent| silent.peer.id);
        self.apply_change(seen, &Change::Promote { id: member.peer.id, replaces, demotes }).await?;
        Ok(Completion::Now)
    }

    /// Transfers leadership if this leader is about to lose its vote, so that the next leader continues. After a transfer the result is
    /// `NotLeader`; `Ok` means that `member` is not the leader.
    async fn step_down_if_target(
        &self,
        seen: &ObservedMembership,
        member: &ObservedMember,
    ) -> Result<(), AttemptError> {
        if !member.is_leader {
            return Ok(());
        }
        let successors = seen.members.iter().filter(|successor| {
            successor.is_voter
                && !successor.is_leader
                && !successor.is_id_retired
                && successor.is_responsive
                && successor.keeps_up
        });
        let successor = successors.max_by_key(|successor| successor.matched_position.map_or(0, |at| at.index));
        let Some(successor) = successor else {
            let why = format!("{} is the leader, and no other reachable voter can replace it", member.peer.info.name);
            return Err(AttemptError::Failed(MembershipError::Refused { why, force_helps: false }));
        };
        match self.step_down_to(successor.peer.id).await {
            Ok(()) | Err(TransferError::NoLeader | TransferError::AlreadyLeads { .. }) => Err(AttemptError::NotLeader),
            Err(
                error @ (TransferError::NoSuchMember { .. }
                | TransferError::TargetIsLearner { .. }
                | TransferError::NoOtherVoter
                | TransferError::TargetDiskFull { .. }
                | TransferError::TargetDiskStalled { .. }
                | TransferError::TargetUnhealthy { .. }
                | TransferError::TimedOut { .. }),
            ) => Err(AttemptError::Failed(MembershipError::Failed {
                why: format!("transfer leadership first: {error}"),
            })),
        }
    }
}

/// Finds a member by id, or by name if only one member has it. The exact spelling does not decide between `n2` and `N2`, because
/// a repeated removal would then take both.
fn find_member<'s>(seen: &'s ObservedMembership, node: &str) -> Result<Option<&'s ObservedMember>, MembershipError> {
    if let Some(member) = node.parse().ok().and_then(|id| seen.member(id)) {
        return Ok(Some(member));
    }
    let named: Vec<&ObservedMember> =
        seen.members.iter().filter(|member| member.peer.info.name.eq_ignore_ascii_case(node)).collect();
    if named.len() > 1 {
        let ids: Vec<String> = named.iter().map(|member| member.peer.id.to_string()).collect();
        let why = format!("several members are called {node:?}; use the id: {}", ids.join(" or "));
        return Err(MembershipError::Refused { why, force_helps: false });
    }
    Ok(named.first().copied())
}

fn observed_voters(seen: &ObservedMembership) -> Vec<Voter> {
    let votes = seen.members.iter().filter(|member| member.is_voter);
    votes
        .map(|member| Voter {
            id: member.peer.id,
            name: member.peer.info.name.clone(),
            is_alive: member.is_responsive && member.keeps_up,
        })
        .collect()
}

/// Answers a request for a node that is not a member. It succeeds if `node` is the id of a removed member, as in a repeated request.
fn outcome_if_already_removed(
    view: &View,
    seen: &ObservedMembership,
    request: &MembershipRequest,
) -> Result<MembershipOutcome, AttemptError> {
    let node = &request.node_id_or_name;
    if request.op != MembershipOp::Promote
        && let Ok(id) = node.parse()
        && let Some(known) = view.member(id)?.filter(|known| known.retired)
    {
        let name = known.name.to_owned();
        let voters = observed_voters(seen);
        let failure_tolerance = to_u64(removal_guard::failure_tolerance(&voters));
        return Ok(MembershipOutcome {
            id,
            name,
            completion: Completion::Already,
            voter_count: to_u64(voters.len()),
            failure_tolerance,
        });
    }
    let names = seen.members.iter().map(|m| format!("{} ({})", m.peer.info.name, m.peer.id));
    let members = names.collect::<Vec<String>>().join(", ");
    Err(AttemptError::Failed(MembershipError::NoSuchMember { node: node.to_owned(), members }))
}

fn check_voter_removal(
    policy: &AutopilotConfig,
    seen: &ObservedMembership,
    member: &ObservedMember,
    force: bool,
) -> Result<(), AttemptError> {
    removal_guard::check_removal(&observed_voters(seen), member.peer.id, policy.min_quorum, force).map_err(|refusal| {
        let removal_guard::RemovalRefusal { reason, can_be_forced } = refusal;
        AttemptError::Failed(MembershipError::Refused { why: reason, force_helps: can_be_forced })
    })
}
