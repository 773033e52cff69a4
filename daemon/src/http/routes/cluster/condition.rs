//! The health of each member. Every node can ask the leader for it. Without a leader, each node reports which members answer it.

use crate::leader::Report;
use konsul_api::cluster::MemberState;
use konsul_replication::raft::{Consensus, MemberFault, Status};
use konsul_replication::telemetry::chain;
use std::collections::BTreeMap;
use std::time::Duration;

/// A voter is unhealthy if the leader has had no contact with it for longer.
const LAST_CONTACT_THRESHOLD: Duration = Duration::from_secs(1);
/// How long the leader may take to send its report. A leader that hangs must not delay the response for longer.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The health of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MemberHealth {
    pub(super) state: MemberState,
    /// The reason why the member is not alive.
    pub(super) problem: Option<String>,
    pub(super) lag_entries: Option<u64>,
    /// The index of the last log entry that it has.
    pub(super) last_index: Option<u64>,
    pub(super) last_contact: Option<Duration>,
}

/// The health of all members, and the source of this information.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ClusterHealth {
    members: BTreeMap<u64, MemberHealth>,
    /// Whether the leader reports them, which also knows how many members may fail. Otherwise, this node has observed them.
    pub(super) is_from_leader: bool,
}

impl ClusterHealth {
    /// Asks for the health of all members. The leader is also asked whether its disk has stalled. Followers need not be asked, because a
    /// follower with a stalled disk falls silent.
    pub(super) async fn fetch(consensus: &Consensus, status: &Status) -> ClusterHealth {
        let leader = status.members.iter().find(|member| member.is_leader);
        let fetch_disk_fault = async { consensus.member_disks().fault_of(leader?.clone()).await };
        let (mut health, disk_fault) =
            tokio::join!(Box::pin(ClusterHealth::fetch_from_peers(consensus, status)), Box::pin(fetch_disk_fault));
        if let Some(MemberFault::DiskStalled(stall)) = disk_fault
            && let Some(leader_health) = leader.and_then(|leader| health.members.get_mut(&leader.peer.id))
        {
            leader_health.state = MemberState::Unhealthy;
            leader_health.problem = Some(stall);
        }
        health
    }

    /// Uses the first source that is available: this node's status if it leads and has heard from all members, the report of the leader,
    /// this node's incomplete status if it leads, or probes of all other members.
    async fn fetch_from_peers(consensus: &Consensus, status: &Status) -> ClusterHealth {
        // If a member has never answered a new leader, only the report says how long it has been silent.
        let has_heard_all = status.members.iter().all(|member| member.is_leader || member.last_contact.is_some());
        if status.contact.is_leader && has_heard_all {
            return ClusterHealth::from_leader_status(status);
        }
        if status.leader.is_some()
            && let Ok(Some(report)) =
                tokio::time::timeout(REPORT_TIMEOUT, consensus.membership().fetch_autopilot_report()).await
        {
            match Report::decode(&report) {
                Ok(report) => return ClusterHealth::from_report(&report),
                Err(error) => tracing::warn!(error = chain(&error), "the report of the leader cannot be read"),
            }
        }
        if status.contact.is_leader {
            return ClusterHealth::from_leader_status(status);
        }
        ClusterHealth::from_probes(status.node.id, consensus.reachability().await)
    }

    pub(super) fn from_leader_status(status: &Status) -> ClusterHealth {
        let mut members = BTreeMap::new();
        for member in &status.members {
            let silent = if member.is_leader { Some(Duration::ZERO) } else { member.last_contact };
            let doubt = if member.is_fenced {
                Some("fenced: its state differs from that of the majority".to_owned())
            } else {
                member.progress.and_then(|progress| progress.unhealthy_reason())
            };
            members
                .insert(member.peer.id, assess_member_health(silent, member.lag_entries, status.last_log_index, doubt));
        }
        ClusterHealth { members, is_from_leader: true }
    }

    pub(super) fn from_report(report: &Report) -> ClusterHealth {
        let leader_last_index =
            report.servers.iter().find(|server| server.leader).map_or(0, |leader| leader.last_index);
        let mut members = BTreeMap::new();
        for server in &report.servers {
            let silent = if server.leader { Duration::ZERO } else { Duration::from_micros(server.last_contact_us) };
            let lag = leader_last_index.saturating_sub(server.last_index);
            // A member may answer, and still not keep up, be fenced, or exceed the limits of autopilot.
            let doubt = if server.healthy || !server.alive {
                None
            } else if lag == 0 {
                Some("unhealthy: see `konsulctl doctor`".to_owned())
            } else {
                Some(format!("{lag} entries behind"))
            };
            members.insert(server.id, assess_member_health(Some(silent), Some(lag), leader_last_index, doubt));
        }
        ClusterHealth { members, is_from_leader: true }
    }

    pub(super) fn from_probes(myself: u64, others: BTreeMap<u64, Result<(), String>>) -> ClusterHealth {
        let mut members = BTreeMap::new();
        for (id, response) in others.into_iter().chain([(myself, Ok(()))]) {
            let state = if response.is_ok() { MemberState::Alive } else { MemberState::Down };
            let problem = response.err();
            members
                .insert(id, MemberHealth { state, problem, lag_entries: None, last_index: None, last_contact: None });
        }
        ClusterHealth { members, is_from_leader: false }
    }

    pub(super) fn get(&self, id: u64) -> Option<&MemberHealth> {
        self.members.get(&id)
    }

    /// Returns whether the leader can count on the vote of this member.
    pub(super) fn can_vote(&self, id: u64) -> bool {
        self.is_from_leader && self.get(id).is_some_and(|member| member.state == MemberState::Alive)
    }
}

/// Rates a member. `silent`: the time since its last response to the leader. `doubt`: why the leader does not count on it although it
/// answers.
fn assess_member_health(
    silent: Option<Duration>,
    lag_entries: Option<u64>,
    leader_last_index: u64,
    doubt: Option<String>,
) -> MemberHealth {
    let (state, problem) = match (silent, lag_entries) {
        (None, _) => (MemberState::Down, Some("it has not answered this leader yet".to_owned())),
        (Some(silent), _) if silent > LAST_CONTACT_THRESHOLD => {
            (MemberState::Down, Some(format!("silent for {} s", silent.as_secs())))
        }
        (Some(_), None) => (MemberState::Unhealthy, Some("the state of its log is not known yet".to_owned())),
        (Some(_), Some(_)) => match doubt {
            Some(doubt) => (MemberState::Unhealthy, Some(doubt)),
            None => (MemberState::Alive, None),
        },
    };
    let last_index = lag_entries.map(|lag_entries| leader_last_index.saturating_sub(lag_entries));
    MemberHealth { state, problem, lag_entries, last_index, last_contact: silent }
}
