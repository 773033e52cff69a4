//! Decides when a node may vote and campaign after its start. The simulator runs the same code.
//!
//! The disk of the node may have been restored to an older state, and may lack entries that the node has acknowledged. Only other members can
//! know that, so the node consults them first. The rule only withholds votes, and has time limits, because a silent member must not prevent
//! an election. It is final: a restored disk is outside of Raft's fault model, and the production guide states the limit.
//!
//! The node waits up to 1.5 s for the members. If a voter has a newer log, the node supports only that log, until it
//! hears a leader or ten leases have passed.

use crate::raft_types::{KonsulTypes, LogId, Membership};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use konsul_api::number::majority;
use konsul_api::sync::lock;
use openraft::Instant as _;
use openraft::alias::InstantOf;
use openraft::type_config::TypeConfigExt as _;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::Notify;

/// The maximum time to wait for the responses of all members.
pub const CONSULT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// For this many leases, a node that has started supports only the newest log. The limit matters if the voter with that log cannot win.
const NEWEST_LOG_LEASE_PERIODS: u32 = 10;
/// The pause before a member is asked again, because servers that start together do not open their ports at the same moment.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Interval at which the node checks whether it has heard a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The part that a node may take in elections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum ElectionRole {
    #[default]
    None,
    /// The node votes for no candidate whose log ends before `log_end_min`.
    Voter {
        log_end_min: Option<LogId>,
    },
    Candidate,
}

/// The knowledge that a node has gathered since its start.
#[derive(Debug, Clone, Copy, Default)]
struct Evidence {
    /// Whether the members could report a recovery, or another process with the identity of this node.
    is_announced: bool,
    has_heard_leader: bool,
    /// The greetings after the first request for a vote. A node that reaches no majority may still be part of a candidate's.
    after_request: Option<Greetings>,
    /// The greetings after a majority has responded. Earlier ones prove nothing: the network may be up later than this node.
    after_majority: Option<Greetings>,
}

/// The result of greeting every member.
#[derive(Debug, Clone, Copy)]
struct Greetings {
    /// The uptime at which all had responded, or the time limit had passed.
    ended_at: Duration,
    /// The end of the newest log of a voter, if it is newer than that of this node.
    newer_log_end: Option<LogId>,
}

impl Greetings {
    /// Returns the uptime until which the node supports only the newer log; `None`: no voter has one.
    fn favored_until(&self, lease: Duration) -> Option<Duration> {
        self.newer_log_end?;
        Some(self.ended_at + lease * NEWEST_LOG_LEASE_PERIODS)
    }

    /// Whether the node does not have to wait for a voter with a newer log, or no longer has to.
    fn is_settled(&self, uptime: Duration, lease: Duration) -> bool {
        self.favored_until(lease).is_none_or(|until| until <= uptime)
    }
}

/// Returns the role that the evidence allows at this uptime. A node that may not campaign yet votes once it has greeted the members. If the
/// last greetings showed a newer log, it supports only such a log, until a waiting period has passed.
fn election_role(evidence: &Evidence, uptime: Duration, lease: Duration) -> ElectionRole {
    let is_settled = evidence.after_majority.is_some_and(|greetings| greetings.is_settled(uptime, lease));
    if evidence.is_announced && (evidence.has_heard_leader || is_settled) {
        return ElectionRole::Candidate;
    }
    let greeting_rounds = evidence.after_request.iter().chain(&evidence.after_majority);
    let Some(last) = greeting_rounds.clone().max_by_key(|greetings| greetings.ended_at) else {
        return ElectionRole::None;
    };
    // A period that ended before the last greetings does not count, because these may show another log.
    let mut period_ends = greeting_rounds.filter_map(|greetings| greetings.favored_until(lease));
    let has_period_passed = period_ends.any(|until| last.ended_at < until && until <= uptime);
    ElectionRole::Voter { log_end_min: if has_period_passed { None } else { last.newer_log_end } }
}

/// The connections of a node that has started.
pub trait StartingNode: Sync {
    /// Announces the node to every member once.
    fn announce(&self) -> impl Future<Output = ()> + Send;

    /// Returns whether a member responds.
    fn probe(&self, id: u64) -> impl Future<Output = bool> + Send;

    /// Returns whether a member responds on a new connection. A member that remembers a newer disk of this node fences it with its greeting.
    fn greet(&self, id: u64) -> impl Future<Output = bool> + Send;

    fn has_heard_leader(&self) -> bool;

    /// Returns the id of the node, and the members that it knows.
    fn id_and_membership(&self) -> (u64, Membership);

    /// Returns the end of the newest log in the greetings of these voters, if it is newer than that of the node.
    fn newer_log_end(&self, voter_ids: impl Iterator<Item = u64>) -> Option<LogId>;
}

/// Applies the rule to one node.
#[derive(Debug, Default)]
pub struct FirstVote {
    role: Mutex<ElectionRole>,
    vote_requested: Notify,
    votes_allowed: Notify,
}

impl FirstVote {
    /// Waits until the node may vote. Returns an error if it must not vote for a candidate whose log ends with this entry.
    pub async fn check_candidate(&self, log_end: Option<LogId>) -> Result<(), &'static str> {
        self.vote_requested.notify_one();
        let allowed = self.votes_allowed.notified();
        if self.role() == ElectionRole::None {
            allowed.await;
        }
        debug_assert!(self.role() != ElectionRole::None, "a node votes only after it has consulted the other members");
        if matches!(self.role(), ElectionRole::Voter { log_end_min } if log_end < log_end_min) {
            return Err("this node has just started, and another voter has a newer log");
        }
        Ok(())
    }

    pub fn may_campaign(&self) -> bool {
        self.role() == ElectionRole::Candidate
    }

    /// Ends the limits. The caller has waited for [`FirstVote::consult_members`], and no member has rejected the node.
    pub fn allow_campaign(&self) {
        self.set_role(ElectionRole::Candidate);
    }

    /// Gathers the evidence, and allows votes as the rule decides. Returns when the node may campaign.
    pub async fn consult_members<C: KonsulTypes>(&self, node: &impl StartingNode, lease: Duration) {
        let start = C::now();
        let mut announced = pin!(C::timeout(CONSULT_TIMEOUT, node.announce()).fuse());
        let mut after_request = pin!(greet_all_after::<C>(self.vote_requested.notified(), node, start).fuse());
        let mut after_majority = pin!(greet_all_after::<C>(until_majority_responds::<C>(node), node, start).fuse());
        let mut evidence = Evidence::default();
        loop {
            evidence.has_heard_leader = node.has_heard_leader();
            let role = election_role(&evidence, start.elapsed(), lease);
            let favors_a_log = |role| matches!(role, ElectionRole::Voter { log_end_min: Some(_) });
            let stops_favoring = favors_a_log(self.role()) && !favors_a_log(role);
            if stops_favoring && !evidence.has_heard_leader {
                tracing::warn!(
                    "the voter with the newest log has not become the leader; this node now supports others too"
                );
            }
            match role {
                ElectionRole::None => {}
                ElectionRole::Voter { .. } => self.set_role(role),
                // The caller sets this role, with `allow_campaign`.
                ElectionRole::Candidate => return,
            }
            tokio::select! {
                biased;
                _ = &mut announced => evidence.is_announced = true,
                greetings = &mut after_request, if !evidence.has_heard_leader => evidence.after_request = Some(greetings),
                greetings = &mut after_majority, if !evidence.has_heard_leader => evidence.after_majority = Some(greetings),
                () = C::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    fn role(&self) -> ElectionRole {
        *lock(&self.role)
    }

    fn set_role(&self, role: ElectionRole) {
        debug_assert!(
            role == ElectionRole::Candidate || !self.may_campaign(),
            "the limits after a start do not return"
        );
        *lock(&self.role) = role;
        self.votes_allowed.notify_waiters();
    }
}

async fn greet_all_after<C: KonsulTypes>(
    event: impl Future<Output = ()> + Send,
    node: &impl StartingNode,
    start: InstantOf<C>,
) -> Greetings {
    event.await;
    let (myself, membership) = node.id_and_membership();
    let others: Vec<u64> = membership.nodes().map(|(id, _)| *id).filter(|id| *id != myself).collect();
    let greetings = join_all(others.into_iter().map(|id| until_success::<C, _>(id, |id| node.greet(id))));
    drop(C::timeout(CONSULT_TIMEOUT, greetings).await);
    Greetings { ended_at: start.elapsed(), newer_log_end: node.newer_log_end(membership.voter_ids()) }
}

/// Waits until a majority of the voters has responded. Returns at once if this node has no vote.
async fn until_majority_responds<C: KonsulTypes>(node: &impl StartingNode) {
    let (myself, membership) = node.id_and_membership();
    let mut voter_ids: BTreeSet<u64> = membership.voter_ids().collect();
    if !voter_ids.remove(&myself) {
        return;
    }
    let mut responses: FuturesUnordered<_> =
        voter_ids.into_iter().map(|id| until_success::<C, _>(id, |id| node.probe(id))).collect();
    let mut heard = BTreeSet::from([myself]);
    while membership.get_joint_config().iter().any(|set| set.intersection(&heard).count() < majority(set.len()))
        && let Some(id) = responses.next().await
    {
        heard.insert(id);
    }
}

/// Repeats a request to a member. Returns its id when it has responded.
async fn until_success<C: KonsulTypes, F: Future<Output = bool>>(id: u64, request: impl Fn(u64) -> F) -> u64 {
    while !request(id).await {
        C::sleep(RETRY_DELAY).await;
    }
    id
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::LeaderId;

    #[test]
    fn a_node_votes_after_greetings_campaigns_after_those_of_a_majority_and_favors_a_newer_log_for_ten_leases() {
        let newer = Some(LogId::new(LeaderId { term: 2, node_id: 1 }, 40));
        let ended = |s, newer_log_end| Some(Greetings { ended_at: Duration::from_secs(s), newer_log_end });
        let announced = Evidence { is_announced: true, ..Evidence::default() };
        let greeted = |after_request, after_majority| Evidence { after_request, after_majority, ..announced };
        let voter = |log_end_min| ElectionRole::Voter { log_end_min };
        for (evidence, uptime_s, expected) in [
            (announced, 900, ElectionRole::None),
            (Evidence { has_heard_leader: true, ..Evidence::default() }, 1, ElectionRole::None),
            (Evidence { has_heard_leader: true, ..greeted(None, ended(1, newer)) }, 2, ElectionRole::Candidate),
            (Evidence { is_announced: false, ..greeted(None, ended(1, None)) }, 1, voter(None)),
            (greeted(None, ended(1, None)), 1, ElectionRole::Candidate),
            (greeted(None, ended(1, newer)), 10, voter(newer)),
            (greeted(None, ended(1, newer)), 11, ElectionRole::Candidate),
            (greeted(ended(1, None), None), 900, voter(None)),
            (greeted(ended(1, newer), None), 10, voter(newer)),
            (greeted(ended(1, newer), None), 11, voter(None)),
            (greeted(ended(1, newer), ended(2, newer)), 11, voter(None)),
            (greeted(ended(1, newer), ended(60, newer)), 69, voter(newer)),
        ] {
            let role = election_role(&evidence, Duration::from_secs(uptime_s), Duration::from_secs(1));
            assert_eq!(role, expected, "{evidence:?} after {uptime_s} s");
        }
    }
}
