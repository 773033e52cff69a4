//! Changes of the membership that an operator requests on any node: leave, remove, promote, demote.
//!
//! The leader makes the change if the rules of `guard` and the configuration of autopilot allow it. Each request names the desired state,
//! not the change, so it can be repeated when a response was lost or the leader changed. A leader that is about to lose its own vote
//! transfers leadership first, and the next leader completes the request.

use super::super::messages::{
    Answer, Answered, Done, MembershipDone, MembershipError, MembershipOp, MembershipRequest, NotCommitted, Refusal,
    Request,
};
use super::super::proposer::ProposeError;
use super::super::replica::{MemberStatus, PAUSE};
use super::Membership;
use super::autopilot_config::AutopilotConfig;
use super::guard::{self, Voter};
use super::leader_changes::{Change, ChangeError, MemberSeen, Seen};
use super::learners::RecordError;
use super::transfer::TransferError;
use crate::peer::CallError;
use crate::telemetry::chain;
use bytes::Bytes;
use konsul_api::number::to_u64;
use konsul_api::time::millis;
use konsul_state::{StateError, View};
use std::time::Duration;
use tokio::time::Instant;

/// A request is given up after this time. Autopilot completes a change that takes longer.
const PATIENCE: Duration = Duration::from_secs(20);
/// Time limit for one response of the leader, which transfers leadership, writes, and changes the membership in that time.
const ANSWER: Duration = Duration::from_secs(15);
/// Attempts at a change that other changes overtake.
const TRIES: usize = 8;
/// A node that is further behind than this many entries cannot vote for new ones.
const LAG_MAX: u64 = 1000;

/// The result of a request that a leader processed.
type Changed = Result<MembershipDone, MembershipError>;

/// The reason why an attempt ended without a result.
enum Stop {
    /// Another node leads or is about to lead, and must be asked instead.
    NotLeader,
    /// The membership changed meanwhile, so the attempt must be repeated.
    Again,
    Failed(MembershipError),
}

impl From<StateError> for Stop {
    fn from(error: StateError) -> Stop {
        Stop::Failed(MembershipError::Failed { why: format!("read the state: {error}") })
    }
}

impl From<RecordError> for Stop {
    fn from(error: RecordError) -> Stop {
        match error {
            RecordError::Propose {
                source: ProposeError::NotCommitted(NotCommitted::NoLeader { .. } | NotCommitted::Stopping),
                ..
            } => Stop::NotLeader,
            error => Stop::Failed(MembershipError::Failed { why: chain(&error) }),
        }
    }
}

impl From<ChangeError> for Stop {
    fn from(error: ChangeError) -> Stop {
        match error {
            ChangeError::NotLeader => Stop::NotLeader,
            ChangeError::Overtaken => Stop::Again,
            ChangeError::Retire {
                source: ProposeError::NotCommitted(NotCommitted::NoLeader { .. } | NotCommitted::Stopping),
                ..
            } => Stop::NotLeader,
            ChangeError::TimedOut { waited_ms } => Stop::Failed(MembershipError::Unknown { waited_ms }),
            error @ (ChangeError::State { .. } | ChangeError::Retire { .. } | ChangeError::Refused { .. }) => {
                Stop::Failed(MembershipError::Failed { why: chain(&error) })
            }
        }
    }
}

impl Membership {
    /// Makes the requested change. If this node itself is removed, it stops by itself soon after.
    pub async fn change_membership(&self, mut request: MembershipRequest) -> Result<MembershipDone, MembershipError> {
        self.name_by_id(&mut request);
        let leaves = request.op == MembershipOp::Leave && request.node == self.replica.identity.node_id.to_string();
        if !leaves {
            return self.request_change(request).await;
        }
        // Set before the request, because the node may learn of its removal before it receives the response.
        self.replica.participation.set_leaving(true);
        let done = self.request_change(request).await;
        self.replica.participation.set_leaving(done.is_ok());
        done
    }

    /// Replaces the name of the node by its id. When the request is repeated, the name may be gone or belong to another node.
    fn name_by_id(&self, request: &mut MembershipRequest) {
        if let Some(member) =
            self.replica.status().members.into_iter().find(|member| member.peer.info.name == request.node)
        {
            let same_name = |other: &&MemberStatus| other.peer.info.name == request.node;
            if self.replica.status().members.iter().filter(same_name).count() == 1 {
                request.node = member.peer.id.to_string();
            }
        }
    }

    async fn request_change(&self, request: MembershipRequest) -> Result<MembershipDone, MembershipError> {
        let (started, mut backoff, mut asked) = (Instant::now(), PAUSE, false);
        loop {
            let answer = if self.replica.leads() {
                Some(self.serve_change(request.clone()).await)
            } else {
                self.ask_leader(&request, &mut asked).await
            };
            match answer {
                Some(Ok(Ok(done))) => {
                    self.note_departure(&request, &done);
                    return Ok(done);
                }
                Some(Ok(Err(error))) => return Err(error),
                Some(Err(Refusal::Unreadable(why))) => {
                    let why = format!("the leader does not support the request, and may run an older version: {why}");
                    return Err(MembershipError::Failed { why });
                }
                Some(Err(Refusal::NotLeader)) | None => {}
            }
            let waited = started.elapsed();
            let patience = if self.replica.leader().is_some() { PATIENCE } else { self.replica.settings.hold };
            if waited >= patience {
                let waited_ms = millis(waited);
                return Err(if asked {
                    MembershipError::Unknown { waited_ms }
                } else {
                    MembershipError::NoLeader { waited_ms }
                });
            }
            self.replica.leadership.pause(&mut backoff).await;
        }
    }

    /// Returns `None` if there was no leader to ask, or if the response was lost. In the second case `asked` is set.
    async fn ask_leader(&self, request: &MembershipRequest, asked: &mut bool) -> Option<Answered<Changed>> {
        let leader = self.replica.claimed_leader()?;
        let bytes = Bytes::from(Request::Change { request: request.clone() }.encode());
        match self.replica.pool.call(leader.id, &leader.info, bytes, ANSWER).await {
            Ok(answer) => {
                Answer::decode(&answer).map_err(|error| tracing::warn!(%error, "no response to a change")).ok()
            }
            Err(CallError::NotSent { .. }) => None,
            Err(CallError::Lost { .. }) => {
                *asked = true;
                None
            }
        }
    }

    /// Makes this node depart if the request removed it, without waiting for other members to report that.
    fn note_departure(&self, request: &MembershipRequest, done: &MembershipDone) {
        let goes = match request.op {
            MembershipOp::Leave | MembershipOp::Remove => true,
            MembershipOp::Promote | MembershipOp::Demote => false,
        };
        if goes && done.id == self.replica.identity.node_id {
            self.replica.departs(format!("node {} ({}) has left the cluster, as requested", done.id, done.name));
        }
    }

    /// Makes the change as the leader, in a separate task, so that a client that disconnects does not leave it half done.
    pub(in crate::raft) async fn serve_change(&self, request: MembershipRequest) -> Answered<Changed> {
        let this = self.clone();
        let change = async move { this.change_here(&request).await };
        let done = self.replica.tasks.spawn(change).await;
        // The task ends early only if the runtime stops.
        done.unwrap_or(Err(Refusal::NotLeader))
    }

    async fn change_here(&self, request: &MembershipRequest) -> Answered<Changed> {
        let Some(_turn) = self.change_turn().await else { return Err(Refusal::NotLeader) };
        for _ in 0..TRIES {
            match self.try_change(request).await {
                Ok(done) => {
                    tracing::info!(op = ?request.op, node = done.id, name = %done.name, done = ?done.done, "membership request");
                    return Ok(Ok(done));
                }
                Err(Stop::Again) => tokio::time::sleep(PAUSE).await,
                Err(Stop::NotLeader) => return Err(Refusal::NotLeader),
                Err(Stop::Failed(error)) => {
                    tracing::warn!(op = ?request.op, node = %request.node, %error, "a membership request failed");
                    return Ok(Err(error));
                }
            }
        }
        let why = "other clients repeatedly changed the membership; try again".to_owned();
        Ok(Err(MembershipError::Failed { why }))
    }

    async fn try_change(&self, request: &MembershipRequest) -> Result<MembershipDone, Stop> {
        let seen = self.seen_afresh().await?.ok_or(Stop::NotLeader)?;
        if seen.joint {
            self.carry_out(&seen, &Change::Flatten).await?;
            return Err(Stop::Again);
        }
        if !seen.settled {
            return Err(Stop::Again);
        }
        let Some(member) = find(&seen, &request.node).map_err(Stop::Failed)? else {
            return gone_already(&self.replica.state().view()?, &seen, &request.node);
        };
        let member = member.clone();
        let done = match request.op {
            MembershipOp::Leave | MembershipOp::Remove => self.remove(&seen, &member, request).await?,
            MembershipOp::Promote => self.promote(&seen, &member).await?,
            MembershipOp::Demote => self.demote(&seen, &member, request).await?,
        };
        let after = self.seen()?.unwrap_or(seen);
        let voters = voters(&after);
        Ok(MembershipDone {
            id: member.peer.id,
            name: member.peer.info.name,
            done,
            voters: to_u64(voters.len()),
            tolerance: to_u64(guard::tolerance(&voters)),
        })
    }

    async fn remove(&self, seen: &Seen, member: &MemberSeen, request: &MembershipRequest) -> Result<Done, Stop> {
        if request.op == MembershipOp::Leave && !member.answers {
            let name = &member.peer.info.name;
            let why =
                format!("{name} does not answer, so it cannot leave; `konsulctl cluster remove {name}` removes it");
            return Err(Stop::Failed(MembershipError::Refused { why, force_helps: false }));
        }
        if member.voter {
            check_without(&self.autopilot_config()?.config, seen, member, request.force)?;
            self.lead_no_more(seen, member).await?;
        }
        self.carry_out(seen, &Change::Remove { id: member.peer.id }).await?;
        Ok(Done::Now)
    }

    async fn demote(&self, seen: &Seen, member: &MemberSeen, request: &MembershipRequest) -> Result<Done, Stop> {
        if member.voter {
            check_without(&self.autopilot_config()?.config, seen, member, request.force)?;
            self.lead_no_more(seen, member).await?;
        }
        self.keep_learner(member.peer.id, true).await?;
        if !member.voter {
            return Ok(if member.stays_learner { Done::Already } else { Done::Now });
        }
        self.carry_out(seen, &Change::Demote { id: member.peer.id }).await?;
        Ok(Done::Now)
    }

    async fn promote(&self, seen: &Seen, member: &MemberSeen) -> Result<Done, Stop> {
        let name = &member.peer.info.name;
        if member.retired {
            let why = format!("{name} is being removed; to join again, it gets another id");
            return Err(Stop::Failed(MembershipError::Refused { why, force_helps: false }));
        }
        self.keep_learner(member.peer.id, false).await?;
        if member.voter {
            return Ok(Done::Already);
        }
        let lag = member.matched.map_or(seen.last_index, |at| seen.last_index.saturating_sub(at.index));
        if !member.answers {
            return Ok(Done::Later(format!(
                "{name} does not answer; autopilot promotes it when it answers and is stable"
            )));
        }
        if lag > LAG_MAX {
            let why =
                format!("{name} is {lag} entries behind; autopilot promotes it when it has caught up and is stable");
            return Ok(Done::Later(why));
        }
        let same_name = |other: &&MemberSeen| other.voter && other.peer.info.name == *name;
        let former: Vec<&MemberSeen> = seen.members.iter().filter(same_name).collect();
        if let Some(alive) = former.iter().find(|other| other.answers) {
            let why = format!(
                "node {} has the same name, {name}, and is running; remove or rename one of them",
                alive.peer.id
            );
            return Err(Stop::Failed(MembershipError::Refused { why, force_helps: false }));
        }
        let replaces = former.iter().map(|other| other.peer.id).collect();
        self.carry_out(seen, &Change::Promote { id: member.peer.id, replaces, demotes: None }).await?;
        Ok(Done::Now)
    }

    /// Transfers leadership if this leader is about to lose its vote, so that the next leader continues.
    async fn lead_no_more(&self, seen: &Seen, member: &MemberSeen) -> Result<(), Stop> {
        if !member.leader {
            return Ok(());
        }
        let heirs = seen
            .members
            .iter()
            .filter(|heir| heir.voter && !heir.leader && !heir.retired && heir.answers && heir.keeps_up);
        let heir = heirs.max_by_key(|heir| heir.matched.map_or(0, |at| at.index));
        let Some(heir) = heir else {
            let why = format!("{} is the leader, and no other reachable voter can replace it", member.peer.info.name);
            return Err(Stop::Failed(MembershipError::Refused { why, force_helps: false }));
        };
        match self.step_down(heir.peer.id).await {
            Ok(()) | Err(TransferError::NoLeader | TransferError::AlreadyLeads { .. }) => Err(Stop::NotLeader),
            Err(
                error @ (TransferError::NoSuchMember { .. }
                | TransferError::Learner { .. }
                | TransferError::Alone
                | TransferError::Full { .. }
                | TransferError::Stalled { .. }
                | TransferError::Unfit { .. }
                | TransferError::TimedOut { .. }),
            ) => Err(Stop::Failed(MembershipError::Failed { why: format!("transfer leadership first: {error}") })),
        }
    }
}

/// Finds a member by id, or by name if only one member has it.
fn find<'s>(seen: &'s Seen, node: &str) -> Result<Option<&'s MemberSeen>, MembershipError> {
    if let Some(member) = node.parse().ok().and_then(|id| seen.member(id)) {
        return Ok(Some(member));
    }
    let named: Vec<&MemberSeen> = seen.members.iter().filter(|member| member.peer.info.name == node).collect();
    if named.len() > 1 {
        let ids: Vec<String> = named.iter().map(|member| member.peer.id.to_string()).collect();
        let why = format!("several members are called {node:?}; use the id: {}", ids.join(" or "));
        return Err(MembershipError::Refused { why, force_helps: false });
    }
    Ok(named.first().copied())
}

fn voters(seen: &Seen) -> Vec<Voter> {
    let votes = seen.members.iter().filter(|member| member.voter);
    votes
        .map(|member| Voter {
            id: member.peer.id,
            name: member.peer.info.name.clone(),
            alive: member.answers && member.keeps_up,
        })
        .collect()
}

/// Answers a repeated request whose node was already removed.
fn gone_already(view: &View, seen: &Seen, node: &str) -> Result<MembershipDone, Stop> {
    if let Ok(id) = node.parse()
        && let Some(known) = view.member(id)?.filter(|known| known.retired)
    {
        let (name, voters) = (known.name.to_owned(), voters(seen));
        let tolerance = to_u64(guard::tolerance(&voters));
        return Ok(MembershipDone { id, name, done: Done::Already, voters: to_u64(voters.len()), tolerance });
    }
    let names = seen.members.iter().map(|m| format!("{} ({})", m.peer.info.name, m.peer.id));
    let members = names.collect::<Vec<String>>().join(", ");
    Err(Stop::Failed(MembershipError::NoSuchMember { node: node.to_owned(), members }))
}

fn check_without(policy: &AutopilotConfig, seen: &Seen, member: &MemberSeen, force: bool) -> Result<(), Stop> {
    guard::without(&voters(seen), member.peer.id, policy.min_quorum, force).map_err(|refusal| {
        let guard::Refusal { why, force_helps } = refusal;
        Stop::Failed(MembershipError::Refused { why, force_helps })
    })
}
