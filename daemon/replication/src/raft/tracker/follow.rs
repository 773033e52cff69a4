//! Follows the raft core: which node leads, the current term, and whether the core still runs.

use super::super::proposer::Proposer;
use super::super::replica::{LogPositions, OwnVoterRole, Replica, Role, role_of};
use super::pace;
use crate::clock::ticks::next_tick;
use crate::metrics::{Election, RoleMetric};
use crate::peer::LeaderQuorumStatus;
use crate::raft_types::{LogId, TypeConfig};
use crate::telemetry::events;
use openraft::async_runtime::watch::RecvError;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{RaftMetrics, ReadPolicy, ServerState};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Sleep, sleep};

/// The pause before the state is read again after a change, because openraft announces a change before all of it is visible. A leader
/// without a lease checks at the same interval whether a quorum has acknowledged it.
const REREAD_DELAY: Duration = Duration::from_millis(4);
/// A leader with a lease reads the state this many times per lease. Each acknowledgement counts from the time of its request.
const POLLS_PER_LEASE: u32 = 8;
/// Other nodes read the state at this interval. Changes of role, leader, term and membership are announced at once, so they seldom have to.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time that a byte takes on the slowest network that still counts as working: 1 Mbit/s.
const SLOW_NETWORK_TIME_PER_BYTE: Duration = Duration::from_micros(8);

/// The values that were seen last, to detect changes.
#[derive(Default)]
struct LastObserved {
    leader: Option<u64>,
    term: u64,
    state: Option<ServerState>,
    /// The log id of the membership.
    membership: Option<Option<LogId>>,
}

/// The task that passes on what the raft core publishes.
#[derive(Clone)]
pub(super) struct CoreObserver {
    pub(super) replica: Arc<Replica>,
    pub(super) proposer: Proposer,
}

impl CoreObserver {
    /// Reads the metrics of the raft core and passes them on: after each change that the core announces, again shortly after it, and
    /// otherwise at an interval. Ends when the node stops or the core fails.
    pub(super) async fn run(self) {
        let metrics = self.replica.raft.metrics();
        let mut server_metrics = self.replica.raft.server_metrics();
        let mut last_announcement = None;
        let mut seen = LastObserved::default();
        let mut was_announced = false;
        let mut has_core_ended = false;
        loop {
            // The guard is dropped at once, because the core waits for it.
            let now = metrics.borrow_watched().clone();
            let voter_lease = self.replica.pool.shortest_lease(now.membership_config.membership().voter_ids());
            self.replica.leadership.update(&now, voter_lease);
            self.switch_heartbeats(now.state);
            self.measure_progress(&now);
            if !self.replica.leads_without_quorum() {
                self.replica.pool.set_quorum_status(LeaderQuorumStatus::Acknowledged);
            }
            if let Err(fatal) = &now.running_state {
                if !self.replica.tasks.stop.is_cancelled() {
                    self.replica.participation.fail(fatal.to_string());
                }
                return;
            }
            if has_core_ended {
                self.replica.participation.fail("the raft core ended".to_owned());
                return;
            }
            self.record_changes(&now, &mut seen);
            if seen.membership != Some(*now.membership_config.log_id()) {
                // This happens at once, so that a member that moved is reachable at its new address.
                seen.membership = Some(*now.membership_config.log_id());
                self.replica
                    .pool
                    .update_members(now.membership_config.membership().nodes().map(|(id, info)| (*id, info)));
            }
            let pause = if was_announced { sleep(REREAD_DELAY) } else { self.next_poll(&now) };
            was_announced = tokio::select! {
                () = self.replica.tasks.stop.cancelled() => return,
                announcement = until_announcement(&mut server_metrics, &mut last_announcement) => {
                    // The state is read once more after the core has ended, because it may name the reason.
                    has_core_ended = announcement.is_err();
                    true
                }
                () = pause => false,
            };
        }
    }

    fn measure_progress(&self, now: &RaftMetrics<TypeConfig>) {
        let commit_index = now.local_committed.map_or(0, |id| id.index);
        let has_writes = now.last_log_index.unwrap_or(0) > commit_index || self.proposer.has_backlog();
        let applied_index = self.replica.watches().applied_index().get();
        let is_unconfirmed_leader = now.state == ServerState::Leader
            && now.last_quorum_acked.is_none()
            && OwnVoterRole::from_metrics(now) != OwnVoterRole::OnlyVoter;
        let sample = LogPositions {
            commit_index,
            applied_index,
            has_uncommitted: has_writes && self.replica.claims_leadership(),
            is_unconfirmed_leader,
        };
        if now.state != ServerState::Leader || is_unconfirmed_leader {
            self.replica.progress_meter().record_not_leading(self.replica.clock.now());
        }
        let bytes = u32::try_from(self.proposer.in_flight_bytes()).unwrap_or(u32::MAX);
        self.replica.progress_meter().record_positions(
            self.replica.clock.now(),
            sample,
            SLOW_NETWORK_TIME_PER_BYTE * bytes,
        );
        pace::update_outpaced(&self.replica);
    }

    /// Silences a leader that has lost contact with its majority.
    fn switch_heartbeats(&self, state: ServerState) {
        let sends_heartbeats = state != ServerState::Leader || self.replica.leadership.sends_heartbeats();
        let switches = self.replica.raft.runtime_config();
        // Each use of a switch wakes the core.
        if switches.is_heartbeat_enabled() != sends_heartbeats {
            switches.heartbeat(sends_heartbeats);
        }
    }

    /// Returns the pause until the state is read again. The task is not woken by each step of the core, because each write causes several.
    fn next_poll(&self, now: &RaftMetrics<TypeConfig>) -> Sleep {
        let is_only_member = now.membership_config.membership().nodes().count() == 1;
        match now.state {
            ServerState::Leader if !self.replica.leadership.has_lease() => sleep(REREAD_DELAY),
            // Its lease needs no acknowledgements.
            ServerState::Leader if is_only_member => next_tick(IDLE_POLL_INTERVAL),
            ServerState::Leader => sleep(self.replica.settings.lease / POLLS_PER_LEASE),
            ServerState::Learner | ServerState::Follower | ServerState::Candidate | ServerState::Shutdown => {
                next_tick(IDLE_POLL_INTERVAL)
            }
        }
    }

    /// Logs and counts the changes of leader, term and role since `seen`, and updates `seen`. A new leader begins to confirm its term.
    fn record_changes(&self, now: &RaftMetrics<TypeConfig>, seen: &mut LastObserved) {
        let raft = &self.replica.metrics.raft;
        let leads = now.state == ServerState::Leader;
        let led_before = seen.state == Some(ServerState::Leader);
        let leader_changed = now.current_leader != seen.leader && now.current_leader.is_some();
        if (now.current_leader, now.current_term, Some(now.state)) != (seen.leader, seen.term, seen.state) {
            let message_id = match (leads, led_before) {
                (true, _) => Some(events::LEADER_WON),
                (false, true) => Some(events::LEADER_LOST),
                (false, false) => None,
            };
            tracing::info!(
                message_id,
                term = now.current_term,
                leader = now.current_leader,
                state = ?now.state,
                node = now.id,
                "leadership changed"
            );
            raft.set_role(role_metric(now.state));
            self.replica.leadership.notify_changed();
        }
        if leader_changed {
            raft.leader_changes.inc();
        }
        if let Some(outcome) = election_outcome(seen, now) {
            raft.count_election(outcome);
        }
        let became_leader = leads && (!led_before || seen.term != now.current_term);
        if became_leader && !self.replica.leadership.is_term_confirmed(now.current_term) {
            let this = self.clone();
            let term = now.current_term;
            self.replica.tasks.spawn(async move { this.confirm_term(term).await });
        }
        if led_before && !leads {
            raft.clear_peer_progress();
        }
        seen.leader = now.current_leader;
        seen.term = now.current_term;
        seen.state = Some(now.state);
    }

    /// Confirms the term of a new leader. It answers by its lease only when it has applied everything that was acknowledged before.
    async fn confirm_term(self, term: u64) {
        let leads_term = || {
            let metrics = self.replica.raft.metrics();
            let now = metrics.borrow_watched();
            now.state == ServerState::Leader && now.current_term == term
        };
        while leads_term() && !self.replica.tasks.stop.is_cancelled() {
            // Each attempt sends a heartbeat.
            if self.replica.leadership.sends_heartbeats()
                && self.replica.raft.ensure_linearizable(ReadPolicy::ReadIndex).await.is_ok()
            {
                self.replica.leadership.confirm_term(term);
                return;
            }
            sleep(Duration::from_millis(2)).await;
        }
    }
}

/// Returns when the role, the vote, the leader or the membership differs from `last`. openraft also announces each message of the leader,
/// which would cost a follower a read of the whole state for each write.
async fn until_announcement(
    server: &mut WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    last: &mut Option<RaftServerMetrics<TypeConfig>>,
) -> Result<(), RecvError> {
    loop {
        server.changed().await?;
        let announced = Some(RaftServerMetrics { last_leader_contact: None, ..server.borrow_watched().clone() });
        if announced != *last {
            *last = announced;
            return Ok(());
        }
    }
}

/// Returns how a candidacy ended, if one did. A candidate that campaigns again in a later term has lost the previous election.
fn election_outcome(before: &LastObserved, now: &RaftMetrics<TypeConfig>) -> Option<Election> {
    let was_candidate = before.state == Some(ServerState::Candidate);
    if now.state == ServerState::Leader {
        let is_new_term = before.state != Some(ServerState::Leader) || before.term != now.current_term;
        return is_new_term.then_some(Election::Won);
    }
    let is_over = now.state != ServerState::Candidate || before.term != now.current_term;
    (was_candidate && is_over).then_some(Election::Lost)
}

fn role_metric(state: ServerState) -> RoleMetric {
    match role_of(state) {
        Role::Leader => RoleMetric::Leader,
        Role::Follower => RoleMetric::Follower,
        Role::Candidate => RoleMetric::Candidate,
        Role::Learner => RoleMetric::Learner,
        Role::Joining => RoleMetric::Recovering,
    }
}
