//! The observations of autopilot about the members: their present state, and how long it has lasted.
//!
//! A new leader has no observations from earlier terms. It waits for new contact with every member, and the time of stability
//! begins with the term.

use super::HealthLimits;
use super::plan::{Inputs, Server};
use super::report::{Report, ServerReport};
use crate::cluster::replaced_servers::ReplacedServers;
use konsul_api::time::millis;
use konsul_replication::clock::Timestamp;
use konsul_replication::raft::{ObservedMember, ObservedMembership};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// Entries younger than this do not count as missing, because under load some are always in transit.
const IN_FLIGHT_WINDOW: Duration = Duration::from_millis(200);

/// The observations about the members in this term.
#[derive(Debug)]
pub(super) struct HealthTracker {
    /// The beginning of the term.
    term_began_at: Timestamp,
    members: BTreeMap<u64, HealthHistory>,
    /// The end of the log at the times of the last rounds, oldest first.
    recent_last_indexes: VecDeque<(Timestamp, u64)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct HealthHistory {
    healthy: bool,
    /// The time since which `healthy` has its value.
    stable_since: Timestamp,
    heard_at: Timestamp,
}

impl HealthTracker {
    pub(super) fn new(term_began_at: Timestamp) -> HealthTracker {
        HealthTracker { term_began_at, members: BTreeMap::new(), recent_last_indexes: VecDeque::new() }
    }

    /// Records a new observation.
    pub(super) fn observe(&mut self, seen: &ObservedMembership, limits: &HealthLimits, now: Timestamp) {
        self.recent_last_indexes.push_back((now, seen.last_index));
        // A member should have the log as it was `IN_FLIGHT_WINDOW` ago. So the front is the newest index that is at least that old.
        while self.recent_last_indexes.get(1).is_some_and(|(at, _)| now.since(*at) >= IN_FLIGHT_WINDOW) {
            self.recent_last_indexes.pop_front();
        }
        let due_index = self.recent_last_indexes.front().map_or(seen.last_index, |(_, index)| *index);
        self.members.retain(|id, _| seen.member(*id).is_some());
        for member in &seen.members {
            let healthy = is_healthy(member, due_index, limits);
            let history = self.members.entry(member.peer.id).or_insert(HealthHistory {
                healthy,
                stable_since: now,
                heard_at: now,
            });
            if history.healthy != healthy {
                *history = HealthHistory { healthy, stable_since: now, ..*history };
            }
            if let Some(silent) = member.silent_for {
                let heard_at = Timestamp::from_start(now.since_clock_start().saturating_sub(silent));
                history.heard_at = history.heard_at.max(heard_at).max(self.term_began_at);
            }
        }
    }

    fn history(&self, member: &ObservedMember) -> HealthHistory {
        let unseen = HealthHistory { healthy: false, stable_since: self.term_began_at, heard_at: self.term_began_at };
        self.members.get(&member.peer.id).copied().unwrap_or(unseen)
    }

    /// Returns the inputs of the plan.
    pub(super) fn inputs(
        &self,
        seen: &ObservedMembership,
        configured_voters: usize,
        record: &ReplacedServers,
        stopping: &BTreeSet<u64>,
    ) -> Inputs {
        let servers = seen.members.iter().map(|member| self.server_input(member, record, stopping)).collect();
        Inputs { configured_voters, joint: seen.is_joint_config, settled: seen.is_committed, servers }
    }

    fn server_input(&self, member: &ObservedMember, record: &ReplacedServers, stopping: &BTreeSet<u64>) -> Server {
        let HealthHistory { healthy, stable_since, heard_at } = self.history(member);
        Server {
            id: member.peer.id,
            name: member.peer.info.name.clone(),
            voter: member.is_voter,
            leader: member.is_leader,
            stays_learner: member.stays_learner,
            retired: member.is_id_retired,
            replaced: !member.is_voter && record.is_replaced(member.peer.id),
            missed: record.is_missing(member.peer.id),
            stopping: stopping.contains(&member.peer.id),
            healthy,
            stable_since: stable_since.as_millis(),
            heard_at: heard_at.as_millis(),
        }
    }

    /// Returns the report for other nodes. `wall_ms`: the present time since 1970.
    pub(super) fn report(&self, seen: &ObservedMembership, now: Timestamp, wall_ms: u64, notes: &[String]) -> Report {
        let servers = seen.members.iter().map(|member| self.server_report(member, now, wall_ms)).collect();
        Report { term: seen.term, servers, notes: notes.to_vec() }
    }

    fn server_report(&self, member: &ObservedMember, now: Timestamp, wall_ms: u64) -> ServerReport {
        let HealthHistory { healthy, stable_since, heard_at } = self.history(member);
        let stable_ms = millis(now.since(stable_since));
        let silent = if member.is_leader { Duration::ZERO } else { now.since(heard_at) };
        ServerReport {
            id: member.peer.id,
            name: member.peer.info.name.clone(),
            rpc_address: member.peer.info.peer_address.clone(),
            http_address: member.peer.info.http_url.clone(),
            leader: member.is_leader,
            voter: member.is_voter,
            stays_learner: member.stays_learner,
            alive: member.is_responsive,
            healthy,
            stable_since_ms: wall_ms.saturating_sub(stable_ms),
            last_contact_us: u64::try_from(silent.as_micros()).unwrap_or(u64::MAX),
            last_term: member.matched_position.map_or(0, |at| at.term),
            last_index: member.matched_position.map_or(0, |at| at.index),
        }
    }
}

/// A member is healthy if it keeps up. The limits of the operator apply in addition. `due_index`: the last entry that it should have.
fn is_healthy(member: &ObservedMember, due_index: u64, limits: &HealthLimits) -> bool {
    let is_near_end_of_log = member
        .matched_position
        .is_some_and(|matched| matched.index.saturating_add(limits.trailing_logs_max) >= due_index);
    let has_recent_contact = member.silent_for.is_some_and(|silence| silence <= limits.last_contact_max);
    let is_within_limits = member.is_leader || (is_near_end_of_log && has_recent_contact);
    is_within_limits && member.keeps_up && !member.is_fenced
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_replication::raft::{LogPosition, Peer};
    use konsul_replication::raft_types::NodeInfo;

    const LIMITS: HealthLimits = HealthLimits { last_contact_max: Duration::from_millis(700), trailing_logs_max: 250 };

    fn at(ms: u64) -> Timestamp {
        Timestamp::from_start(Duration::from_millis(ms))
    }

    fn member(id: u64, matched: Option<u64>, silent_ms: Option<u64>) -> ObservedMember {
        ObservedMember {
            peer: Peer { id, info: NodeInfo { name: format!("n{id}"), ..NodeInfo::default() } },
            is_voter: true,
            is_leader: id == 1,
            stays_learner: false,
            is_id_retired: false,
            matched_position: matched.map(|index| LogPosition { term: 2, index }),
            silent_for: silent_ms.map(Duration::from_millis),
            is_responsive: silent_ms.is_some(),
            is_fenced: false,
            keeps_up: true,
        }
    }

    fn leader_view(last_index: u64, members: Vec<ObservedMember>) -> ObservedMembership {
        ObservedMembership::settled_for_test(2, last_index, members)
    }

    fn server(tracker: &HealthTracker, seen: &ObservedMembership, id: u64) -> Server {
        let inputs = tracker.inputs(seen, 3, &ReplacedServers::default(), &BTreeSet::new());
        inputs.servers.into_iter().find(|server| server.id == id).unwrap()
    }

    #[test]
    fn each_health_change_restarts_the_stabilization_time() {
        let mut tracker = HealthTracker::new(at(0));
        for (ms, silent, healthy, since) in [
            (100, 10, true, 100),
            (200, 20, true, 100),
            (900, 701, false, 900),
            (1000, 800, false, 900),
            (1100, 5, true, 1100),
        ] {
            let seen = leader_view(10, vec![member(1, Some(10), Some(0)), member(2, Some(10), Some(silent))]);
            tracker.observe(&seen, &LIMITS, at(ms));
            let two = server(&tracker, &seen, 2);
            assert_eq!((two.healthy, two.stable_since), (healthy, since), "at {ms}");
        }
    }

    #[test]
    fn a_trailing_log_makes_a_member_unhealthy_but_entries_in_flight_do_not() {
        let mut tracker = HealthTracker::new(at(0));
        let look = |tracker: &mut HealthTracker, ms, end, matched| {
            let seen = leader_view(end, vec![member(1, Some(end), Some(0)), member(2, matched, Some(1))]);
            tracker.observe(&seen, &LIMITS, at(ms));
            server(tracker, &seen, 2).healthy
        };
        assert!(!look(&mut tracker, 0, 1000, None), "nothing of its log is known");
        assert!(look(&mut tracker, 100, 5000, Some(1000)), "4000 entries came within the last moment");
        assert!(look(&mut tracker, 200, 9000, Some(1000)));
        assert!(!look(&mut tracker, 300, 9000, Some(1000)), "by now it should have those of the second round");
        assert!(look(&mut tracker, 500, 9000, Some(8750)));
        assert!(!look(&mut tracker, 600, 9000, Some(8749)));
    }

    #[test]
    fn a_fenced_member_is_unhealthy_even_if_it_responds() {
        let mut tracker = HealthTracker::new(at(0));
        for (ms, is_fenced) in [(100, false), (200, true), (300, false)] {
            let two = ObservedMember { is_fenced, ..member(2, Some(10), Some(1)) };
            let seen = leader_view(10, vec![member(1, Some(10), Some(0)), two]);
            tracker.observe(&seen, &LIMITS, at(ms));
            assert_eq!(server(&tracker, &seen, 2).healthy, !is_fenced, "at {ms}");
        }
    }

    #[test]
    fn time_without_a_majority_counts_neither_as_silence_nor_as_stability() {
        let mut tracker = HealthTracker::new(at(0));
        let members =
            |silent| vec![member(1, Some(9), Some(0)), member(2, Some(9), Some(1)), member(3, Some(9), silent)];
        tracker.observe(&leader_view(9, members(Some(0))), &LIMITS, at(1000));
        tracker.observe(&leader_view(9, members(Some(3000))), &LIMITS, at(4000));
        // The clock of the leader stands still for a minute.
        let after = leader_view(9, members(Some(64_000)));
        tracker.observe(&after, &LIMITS, at(5000));
        assert_eq!(server(&tracker, &after, 3).heard_at, 1000, "silent for 4 s, not for 64");
        assert_eq!(server(&tracker, &after, 2).stable_since, 1000);
    }

    #[test]
    fn silence_counts_from_the_last_contact_or_the_first_observation() {
        let mut tracker = HealthTracker::new(at(1000));
        let members = vec![member(1, Some(9), Some(0)), member(2, Some(9), Some(3000)), member(3, None, None)];
        let first = leader_view(9, members);
        tracker.observe(&first, &LIMITS, at(5000));
        assert_eq!(server(&tracker, &first, 2).heard_at, 5000, "it was first seen now");
        assert_eq!(server(&tracker, &first, 3).heard_at, 5000);
        let later =
            leader_view(9, vec![member(1, Some(9), Some(0)), member(2, Some(9), Some(500)), member(3, None, None)]);
        tracker.observe(&later, &LIMITS, at(7000));
        assert_eq!(server(&tracker, &later, 2).heard_at, 6500);
        assert_eq!(server(&tracker, &later, 3).heard_at, 5000);
        tracker.observe(&leader_view(9, vec![member(1, Some(9), Some(0))]), &LIMITS, at(8000));
        tracker.observe(&later, &LIMITS, at(9000));
        assert_eq!(server(&tracker, &later, 3).heard_at, 9000, "a member that was away is a new one");
    }
}
