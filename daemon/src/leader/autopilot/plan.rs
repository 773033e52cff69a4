//! Determines the next change that autopilot makes, or the reasons why there is none. The plan is a pure function: the same inputs
//! give the same result.
//!
//! The order of the rules is their priority. Unfinished changes are completed first. Adding a ready member comes before removing a
//! dead one, because the former makes the cluster safer and the latter only tidier. Each round makes only the first change that is
//! due, so that the next round sees its effect.
//!
//! Three guarantees hold for all inputs:
//! - No change is started that the remaining voters could not commit.
//! - Silent and stopping voters keep their votes if fewer than [`voters_min`] voters would remain. A cluster that shrank to the reachable members
//!   could no longer distinguish a failed node from a partition.
//! - A silent voter loses its vote, but not its identity. When it returns it is a learner, and becomes a voter again as soon as it
//!   is stable. It is removed only if it stays away for days, or for an hour after a new server has replaced it.
//!
//! A learner becomes a voter as soon as it has caught up if it replaces a silent node of the same name, if voters are
//! missing, or if one is silent or stops. Otherwise it has to be stable first. Time in which the leader had no majority
//! counts neither as silence nor as stability.

use konsul_api::number::majority;
use konsul_replication::raft::AutopilotConfig;
use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

/// The inputs of one round. Times are milliseconds of the process clock.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(test, derive(serde::Deserialize), serde(deny_unknown_fields))]
pub(super) struct Inputs {
    /// The number of voters that the configuration names; 0: none.
    pub(super) configured_voters: usize,
    /// Whether a membership change is unfinished, so that two sets of voters have to agree.
    pub(super) joint: bool,
    /// Whether the newest membership is committed.
    pub(super) settled: bool,
    pub(super) servers: Vec<Server>,
}

/// A member.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(test, derive(serde::Deserialize), serde(deny_unknown_fields))]
pub(super) struct Server {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) voter: bool,
    #[cfg_attr(test, serde(default))]
    pub(super) leader: bool,
    /// Whether it must stay a learner.
    #[cfg_attr(test, serde(default))]
    pub(super) stays_learner: bool,
    /// Whether its removal is recorded, but not yet carried out.
    #[cfg_attr(test, serde(default))]
    pub(super) retired: bool,
    /// Whether a new server has taken its place: see `cluster::replaced_servers`.
    #[cfg_attr(test, serde(default))]
    pub(super) replaced: bool,
    /// Whether it has lost its vote, and no new server has taken its place.
    #[cfg_attr(test, serde(default))]
    pub(super) missed: bool,
    /// Whether it has announced that it shuts down.
    #[cfg_attr(test, serde(default))]
    pub(super) stopping: bool,
    /// Whether it answers and has caught up.
    pub(super) healthy: bool,
    /// The time since which `healthy` has its value.
    pub(super) stable_since: u64,
    /// The time of its last response, or of the beginning of this term.
    pub(super) heard_at: u64,
}

/// A change of the membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    /// Completes a change that another leader started.
    Flatten,
    /// Transfers leadership, because this leader is about to lose its vote.
    HandOver { to: u64 },
    /// Makes a learner a voter. It replaces earlier members with the same name, if there are any. In the same change, a silent
    /// voter may lose its vote.
    Promote { id: u64, replaces: BTreeSet<u64>, demotes: Option<u64> },
    /// Takes the vote of a voter until it returns.
    Demote { id: u64, why: Absence },
    /// Removes a member. Its id is never used again.
    Remove { id: u64, why: RemovalReason },
}

/// The reason for taking a vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Absence {
    Silent,
    Stopping,
}

/// The reason for removing a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RemovalReason {
    /// The member was retired earlier, and its removal was interrupted.
    Retired,
    /// A newer node has the same name, or has taken its place.
    Replaced,
    /// The member was silent for [`SILENT_MEMBER_REMOVAL_DELAY`].
    Dead,
}

/// The next change, and the reasons why others are not made.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Plan {
    pub(super) step: Option<Step>,
    /// Explanations for the operator: reasons for waiting or refusing.
    pub(super) notes: Vec<String>,
}

impl RemovalReason {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            RemovalReason::Retired => "retired",
            RemovalReason::Replaced => "replaced",
            RemovalReason::Dead => "dead",
        }
    }
}

/// Returns the next step. `now` is a time of the same clock as those in `inputs`.
pub(super) fn plan(policy: &AutopilotConfig, inputs: &Inputs, now: u64) -> Plan {
    let mut planner = Planner { policy, inputs, now, notes: Vec::new() };
    let step = if inputs.joint {
        Some(Step::Flatten)
    } else if inputs.settled {
        planner
            .resume_interrupted_removal()
            .or_else(|| planner.plan_promotion())
            .or_else(|| planner.remove_replaced())
            .or_else(|| planner.demote_silent_voter())
            .or_else(|| planner.demote_stopping_voter())
            .or_else(|| planner.remove_silent_learner())
    } else {
        planner.notes.push("the newest membership is not committed yet".to_owned());
        None
    };
    Plan { step, notes: planner.notes }
}

/// Returns the minimum number of voters that a clean-up may leave. The policy can set it. The default is a majority of the intended
/// voters, and at least three: with fewer, the cluster would not survive the next failure or partition.
pub(super) fn voters_min(policy: &AutopilotConfig, configured_voters: usize, voter_count: usize) -> usize {
    if policy.min_quorum > 0 {
        return usize::try_from(policy.min_quorum).unwrap_or(usize::MAX);
    }
    majority(configured_voters.max(voter_count)).max(FAULT_TOLERANT_VOTERS_MIN)
}

/// A member that was silent for this long is removed. The time is long enough to repair a host over a weekend. A new leader starts
/// to count again.
const SILENT_MEMBER_REMOVAL_DELAY: Duration = Duration::from_secs(72 * 3_600);

/// The delay for a server that was replaced. It would hold up upgrades and CA rotations, but may also just have been rebooting.
const REPLACED_MEMBER_REMOVAL_DELAY: Duration = Duration::from_secs(3_600);

/// An unhealthy voter loses its vote after this silence. The time can be short, because three voters remain, and the silent one votes again
/// when it returns.
pub(super) const DEMOTION_DELAY: Duration = Duration::from_secs(1);

/// With fewer voters, no voter may fail.
pub(super) const FAULT_TOLERANT_VOTERS_MIN: usize = 3;

impl Inputs {
    fn voters(&self) -> impl Iterator<Item = &Server> {
        self.servers.iter().filter(|server| server.voter)
    }

    fn learners(&self) -> impl Iterator<Item = &Server> {
        self.servers.iter().filter(|server| !server.voter)
    }

    /// Returns the voters with the name of this learner: earlier members on the same host.
    fn voters_with_same_name<'i>(&'i self, learner: &'i Server) -> impl Iterator<Item = &'i Server> {
        self.voters().filter(|voter| learner.succeeds(voter))
    }

    /// Returns the newest node with the same name, if one was admitted later.
    fn successor_of(&self, server: &Server) -> Option<&Server> {
        self.servers.iter().filter(|other| other.succeeds(server)).max_by_key(|other| other.id)
    }
}

impl Server {
    /// Returns whether this node has the name of that one, and was admitted later.
    fn succeeds(&self, other: &Server) -> bool {
        self.name.eq_ignore_ascii_case(&other.name) && self.id > other.id
    }
}

struct Planner<'i> {
    policy: &'i AutopilotConfig,
    inputs: &'i Inputs,
    now: u64,
    notes: Vec<String>,
}

impl<'i> Planner<'i> {
    fn add_note(&mut self, text: String) {
        self.notes.push(text);
    }

    fn age(&self, since: u64) -> Duration {
        Duration::from_millis(self.now.saturating_sub(since))
    }

    /// Completes removals that were recorded but not carried out, because their leader failed in between. If the removed server is the
    /// current leader, it first transfers leadership.
    fn resume_interrupted_removal(&mut self) -> Option<Step> {
        let retired: Vec<&Server> = self.inputs.servers.iter().filter(|server| server.retired).collect();
        for server in retired {
            if server.leader {
                match self.hand_over() {
                    Some(step) => return Some(step),
                    None => self.add_note(format!(
                        "{server} is the leader and was removed, but no other voter can become the leader"
                    )),
                }
                continue;
            }
            // A server with a ready replacement is left to `plan_promotion`, which swaps the two in a single change.
            if self.ready_replacement(server).is_none() && self.can_commit_without(server) {
                return Some(Step::Remove { id: server.id, why: RemovalReason::Retired });
            }
        }
        None
    }

    /// Transfers leadership to a healthy voter that stays.
    fn hand_over(&self) -> Option<Step> {
        let mut staying = self.inputs.voters().filter(|voter| !voter.retired && !voter.stopping);
        staying.find(|voter| !voter.leader && voter.healthy).map(|successor| Step::HandOver { to: successor.id })
    }

    /// Returns a learner with the same name that is ready to replace this voter.
    fn ready_replacement(&self, voter: &Server) -> Option<&'i Server> {
        self.inputs.learners().find(|learner| learner.succeeds(voter) && self.may_vote(learner) && learner.healthy)
    }

    fn may_vote(&self, server: &Server) -> bool {
        !server.stays_learner && !server.retired && !server.stopping && self.inputs.successor_of(server).is_none()
    }

    /// Returns whether the remaining voters have a healthy majority, and can therefore commit the removal of this server. If not, adds a
    /// note.
    fn can_commit_without(&mut self, removed: &Server) -> bool {
        if !removed.voter {
            return true;
        }
        let remaining: Vec<&Server> = self.inputs.voters().filter(|voter| voter.id != removed.id).collect();
        let healthy = remaining.iter().filter(|voter| voter.healthy).count();
        let needed = majority(remaining.len());
        let can_commit = !remaining.is_empty() && healthy >= needed;
        if !can_commit {
            let left = remaining.len();
            self.add_note(format!(
                "{removed} stays: without it, {healthy} of {left} voters would be healthy, but {needed} are needed"
            ));
        }
        can_commit
    }

    /// Promotes the ready learner that has been stable for longest. Adds a note for each candidate that is not ready.
    fn plan_promotion(&mut self) -> Option<Step> {
        let mut ready: Vec<&Server> = Vec::new();
        let inputs = self.inputs;
        let candidates: Vec<&Server> = inputs.learners().filter(|learner| self.may_vote(learner)).collect();
        for learner in candidates {
            let needed = self.stabilization_time(learner);
            // A server that has just stopped still counts as healthy for a moment, so only the time until its last response counts.
            let stable = Duration::from_millis(learner.heard_at.saturating_sub(learner.stable_since));
            if let Some(alive) = inputs.voters_with_same_name(learner).find(|voter| voter.healthy) {
                self.add_note(format!("{learner} has the same name as {alive}, which is running: rename one of them"));
            } else if !learner.healthy {
                self.add_note(format!("{learner} has not caught up, or does not answer"));
            } else if stable < needed {
                self.add_note(format!(
                    "{learner} has been stable for {} of {} ms",
                    stable.as_millis(),
                    needed.as_millis()
                ));
            } else {
                ready.push(learner);
            }
        }
        let learner = ready.into_iter().min_by_key(|learner| (learner.stable_since, learner.id))?;
        let replaces: BTreeSet<u64> = self.inputs.voters_with_same_name(learner).map(|voter| voter.id).collect();
        // A silent voter is demoted in the same change. With one more voter beside it, the stop of the next server would end the quorum.
        let may_demote = replaces.is_empty() && self.policy.cleanup_dead_servers;
        let demotes = if may_demote { self.silent_voters().first().map(|silent| silent.id) } else { None };
        Some(Step::Promote { id: learner.id, replaces, demotes })
    }

    /// Returns how long a learner must have been healthy before it becomes a voter. Waiting is the greater risk while the cluster lacks a
    /// vote, or is about to lose one. A server that returns waits for as long as its demotion took, so that it does not flap.
    fn stabilization_time(&self, learner: &'i Server) -> Duration {
        let inputs = self.inputs;
        let staying = inputs.voters().filter(|voter| !voter.stopping && !self.is_silent_for(voter, DEMOTION_DELAY));
        let intended = inputs.voters().count().max(inputs.configured_voters).max(FAULT_TOLERANT_VOTERS_MIN);
        if learner.missed || learner.replaced {
            DEMOTION_DELAY.min(self.policy.server_stabilization)
        } else if staying.count() < intended || inputs.voters_with_same_name(learner).next().is_some() {
            Duration::ZERO
        } else {
            self.policy.server_stabilization
        }
    }

    /// Removes a learner whose name a newer node has taken. If the names differ in case, only adds a note.
    fn remove_replaced(&mut self) -> Option<Step> {
        let inputs = self.inputs;
        for learner in inputs.learners() {
            let Some(successor) = inputs.successor_of(learner) else { continue };
            if successor.name == learner.name {
                return Some(Step::Remove { id: learner.id, why: RemovalReason::Replaced });
            }
            // Earlier releases admitted `N2` beside a running `n2`, which an upgrade must not remove.
            self.add_note(format!("{learner} has the same name as {successor}: rename or remove one of them"));
        }
        None
    }

    fn is_silent_for(&self, server: &Server, after: Duration) -> bool {
        !server.leader && !server.healthy && self.age(server.heard_at) >= after
    }

    /// Returns the voters that have been silent for long enough to lose their votes, the longest silence first.
    fn silent_voters(&self) -> Vec<&'i Server> {
        let mut dead: Vec<&Server> =
            self.inputs.voters().filter(|voter| self.is_silent_for(voter, DEMOTION_DELAY)).collect();
        dead.sort_by_key(|voter| (voter.heard_at, voter.id));
        dead
    }

    /// Returns whether a newer node with the same name is about to replace this voter.
    fn has_replacement(&self, dead: &Server) -> bool {
        let mut learners = self.inputs.learners();
        learners.any(|learner| learner.succeeds(dead) && self.may_vote(learner))
    }

    /// Takes the vote of a silent voter.
    fn demote_silent_voter(&mut self) -> Option<Step> {
        let voters = self.inputs.voters().count();
        let fewest = voters_min(self.policy, self.inputs.configured_voters, voters);
        for dead in self.silent_voters() {
            let silent_s = self.age(dead.heard_at).as_secs();
            if !self.policy.cleanup_dead_servers {
                self.add_note(format!(
                    "{dead} has been without contact for {silent_s} s; removing dead servers is disabled"
                ));
            } else if voters <= fewest {
                let left = voters - 1;
                self.add_note(format!(
                    "{dead} has been without contact for {silent_s} s and stays a voter: {left} voters are fewer than \
                     {fewest}"
                ));
            } else if self.has_replacement(dead) {
                self.add_note(format!(
                    "{dead} has been without contact for {silent_s} s; if it returns, it joins under another id"
                ));
            } else if self.can_commit_without(dead) {
                return Some(Step::Demote { id: dead.id, why: Absence::Silent });
            }
        }
        None
    }

    /// Takes the vote of a voter that shuts down, if the number of voters is even: the cluster then tolerates as many failures without it.
    /// An odd number stays, so that any majority can start again after all have stopped. A leader that shuts down comes last, and hands over.
    fn demote_stopping_voter(&mut self) -> Option<Step> {
        let inputs = self.inputs;
        let voters = inputs.voters().count();
        let has_surplus =
            voters.is_multiple_of(2) && voters > voters_min(self.policy, inputs.configured_voters, voters);
        if !self.policy.cleanup_dead_servers || !has_surplus {
            return None;
        }
        let stopping = inputs.voters().filter(|voter| voter.stopping).min_by_key(|voter| (voter.leader, voter.id))?;
        if !self.can_commit_without(stopping) {
            return None;
        }
        if stopping.leader { self.hand_over() } else { Some(Step::Demote { id: stopping.id, why: Absence::Stopping }) }
    }

    /// Removes a member that stays away.
    fn remove_silent_learner(&self) -> Option<Step> {
        if !self.policy.cleanup_dead_servers {
            return None;
        }
        // A learner on request may be the standby of a second site, and be cut off for days.
        for learner in self.inputs.learners().filter(|learner| !learner.stays_learner) {
            let delay = if learner.replaced { REPLACED_MEMBER_REMOVAL_DELAY } else { SILENT_MEMBER_REMOVAL_DELAY };
            if self.is_silent_for(learner, delay) {
                let why = if learner.replaced { RemovalReason::Replaced } else { RemovalReason::Dead };
                return Some(Step::Remove { id: learner.id, why });
            }
        }
        None
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (node {})", self.name, self.id)
    }
}

#[cfg(test)]
mod tests;
