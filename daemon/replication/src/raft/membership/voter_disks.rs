//! Asks the members about their disks, and decides which of them may lead, and whether the cluster as a whole lacks space.

use super::super::messages::{
    DiskSpeed, EntryRefusal, LocalFault, LocalFaultsBySubject, MemberReport, PeerRefusal, PeerResult, Progress, Request,
};
use super::super::replica::{MemberStatus, OUTPACED_FACTOR, Peer, Replica, STALL_THRESHOLD};

use crate::clock::ticks::next_tick;
use futures_util::future::join_all;
use konsul_api::number::majority;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Time limit for a member's response to a request of a client. A member that is gone must not delay the response for longer.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);
/// Pause between two requests of a node with a full disk about the disks of the others.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The condition of a member's disk, as it reports it. Members are chosen as leader in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DiskCondition {
    Healthy,

    Full,
    /// The disk has space, but is stalled.
    Stalled,
    /// The disk shows no fault, but the member does not keep up or is not ready.
    MemberLagging,
    /// The member does not answer.
    MemberSilent,
}

/// A member and its disk.
#[derive(Debug)]
pub(super) struct MemberDisk {
    pub(super) peer: Peer,
    /// The number of entries behind the leader. A follower does not know it.
    lag_entries: Option<u64>,
    pub(super) condition: DiskCondition,
    speed: Option<DiskSpeed>,
    progress: Option<Progress>,
    local_faults: LocalFaultsBySubject,
}

impl MemberDisk {
    fn update(&mut self, has_space: bool, speed: DiskSpeed, progress: Progress) {
        self.condition = if !has_space {
            DiskCondition::Full
        } else if speed.stall_description.is_some() {
            DiskCondition::Stalled
        } else if progress.is_stalled() || progress.is_blocked_locally {
            DiskCondition::MemberLagging
        } else {
            DiskCondition::Healthy
        };
        self.speed = Some(speed);
        self.progress = Some(progress);
    }

    /// Returns the local faults first, and then that of the disk or the progress.
    fn into_faults(mut self) -> Vec<MemberFault> {
        let local = std::mem::take(&mut self.local_faults).into_iter();
        local.map(|(subject, fault)| MemberFault::Local { subject, fault }).chain(self.into_fault()).collect()
    }

    /// Returns the fault of the disk or of the progress, if the member has reported one. For a healthy member, only repeated hand-overs are
    /// a fault.
    fn into_fault(self) -> Option<MemberFault> {
        let refusal = self.progress.and_then(|progress| progress.next_entry_refusal);
        match self.condition {
            DiskCondition::Full if refusal == Some(EntryRefusal::DiskReadOnly) => Some(MemberFault::DiskReadOnly),
            DiskCondition::Full => Some(MemberFault::DiskFull),
            DiskCondition::Stalled => self.speed?.stall_description.map(MemberFault::DiskStalled),
            DiskCondition::MemberLagging => self.progress.filter(Progress::is_stalled).map(MemberFault::NoProgress),
            DiskCondition::Healthy => {
                let handovers = self.progress?.recent_handovers;
                (handovers > 1).then_some(MemberFault::RepeatedHandovers(handovers))
            }
            DiskCondition::MemberSilent => None,
        }
    }

    /// Whether this disk is clearly faster than that of the leader, which has been stalled for this time. So leadership stays where it is while
    /// all disks are slow. It returns to a disk that was slow a moment ago only if that of the leader is stalled, and not merely overdue.
    fn is_faster_than_leader(&self, stalled: Duration) -> bool {
        match &self.speed {
            Some(speed) if stalled >= STALL_THRESHOLD => {
                speed.slowest_write_last_2s.saturating_mul(OUTPACED_FACTOR) <= stalled
            }
            Some(speed) => speed.slowest_recent_write.saturating_mul(OUTPACED_FACTOR) <= stalled,
            None => false,
        }
    }
}

/// The fault that a member reports of itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberFault {
    /// As the leader, the member would refuse new data.
    DiskFull,
    DiskReadOnly,
    /// The description of the write that waits.
    DiskStalled(String),
    /// The member is stalled, and its disk does not explain that.
    NoProgress(Progress),
    /// The member was stalled as the leader this many times in the last ten minutes.
    RepeatedHandovers(usize),
    Local {
        subject: String,
        fault: LocalFault,
    },
}

/// The disks of all members. Cheap to clone.
#[derive(Clone)]
pub struct MemberDiskMonitor {
    replica: Arc<Replica>,
    /// Whether the disk of this node is full, but the cluster has space.
    has_space_elsewhere: Arc<AtomicBool>,
}

impl MemberDiskMonitor {
    pub(in crate::raft) fn new(replica: Arc<Replica>) -> MemberDiskMonitor {
        MemberDiskMonitor { replica, has_space_elsewhere: Arc::default() }
    }

    /// Returns the faults that the members report, by name. This works on every node.
    pub async fn faults_by_member(&self) -> BTreeMap<String, Vec<MemberFault>> {
        let members = self.replica.status().members;
        let disks =
            join_all(members.into_iter().map(|member| fetch_member_disk(&self.replica, member, RESPONSE_TIMEOUT)))
                .await;
        let faults = disks.into_iter().map(|disk| (disk.peer.info.name.clone(), disk.into_faults()));
        // While a member is replaced, two have its name.
        faults.filter(|(_, faults)| !faults.is_empty()).collect()
    }

    /// Returns the fault that one member reports of its disk or its progress.
    pub async fn fault_of(&self, member: MemberStatus) -> Option<MemberFault> {
        fetch_member_disk(&self.replica, member, RESPONSE_TIMEOUT).await.into_fault()
    }

    /// Returns the description of a state that has reached its size limit. That is the same on every node.
    pub fn state_full_message(&self) -> Option<String> {
        let reason = self.replica.space.read_only_reason()?;
        if self.replica.space.is_short_of_space() { None } else { Some(reason) }
    }

    /// Returns whether the cluster refuses new data under any leader: the state is full, or the disks of all voters are.
    pub async fn cluster_lacks_space(&self) -> bool {
        if self.replica.space.is_short_of_space() {
            return are_all_disks_full(&fetch_voter_disks(&self.replica, |_| true).await);
        }
        self.state_full_message().is_some()
    }

    /// Whether the cluster has space for old values, which the history of keys would keep, as far as this node knows.
    pub fn has_space_for_key_history(&self) -> bool {
        let space = &self.replica.space;
        space.has_space_for_key_history()
            || (space.is_short_of_space() && self.has_space_elsewhere.load(Ordering::Relaxed))
    }

    /// Checks whether another voter has space while the disk of this node is full, until the node stops.
    pub(in crate::raft) async fn watch_space_elsewhere(self) {
        let look = async {
            loop {
                next_tick(POLL_INTERVAL).await;
                let is_elsewhere = self.replica.space.is_short_of_space() && !self.cluster_lacks_space().await;
                self.has_space_elsewhere.store(is_elsewhere, Ordering::Relaxed);
            }
        };
        self.replica.tasks.stop.run_until_cancelled(look).await;
    }
}

/// Returns the voters that can lead instead of this one, best first.
pub(super) async fn ranked_successors(replica: &Replica, leader: &Peer) -> Vec<MemberDisk> {
    fetch_voter_disks(replica, |id| id != leader.id).await
}

/// Fetches the disk reports of the voters that `is_asked` selects, except fenced ones. Sorts them best first: by condition, then by lag.
pub(super) async fn fetch_voter_disks(replica: &Replica, is_asked: impl Fn(u64) -> bool) -> Vec<MemberDisk> {
    let fenced = replica.participation.fenced_members();
    let is_candidate =
        |member: &MemberStatus| member.is_voter && is_asked(member.peer.id) && !fenced.contains(&member.peer.id);
    let requested = replica.status().members.into_iter().filter(is_candidate);
    let limit = replica.settings.lease + replica.storage.log.election_grace().network_time_per_step();
    let mut disks = join_all(requested.map(|member| fetch_member_disk(replica, member, limit))).await;
    disks.sort_by_key(|disk| (disk.condition, disk.lag_entries.unwrap_or(u64::MAX), disk.peer.id));
    disks
}

/// Returns the disk of a member, which may be this node. A member that does not answer within `limit` counts as silent.
async fn fetch_member_disk(replica: &Replica, member: MemberStatus, limit: Duration) -> MemberDisk {
    let MemberStatus { peer, lag_entries, .. } = member;
    let mut disk = MemberDisk {
        peer,
        lag_entries,
        condition: DiskCondition::MemberSilent,
        speed: None,
        progress: None,
        local_faults: BTreeMap::new(),
    };
    if disk.peer.id == replica.identity.node_id {
        disk.update(replica.space.disk_full_reason().is_none(), replica.disk_meter().speed(), replica.progress());
        disk.local_faults = replica.participation.local_faults.all();
        return disk;
    }
    if let Ok(report) = replica.call::<MemberReport>(&disk.peer, &Request::MemberReport, limit).await {
        disk.update(report.has_space, report.disk_speed, report.progress);
        disk.local_faults = report.local_faults;
    }
    disk
}

/// Fills in the disk speed of silent successors by asking through the best successor, if that one is healthy. It can win an election with
/// voters that this leader does not reach.
pub(super) async fn probe_silent_via_successor(replica: &Replica, successors: &mut [MemberDisk]) {
    let Some((best, others)) = successors.split_first_mut() else { return };
    if best.condition != DiskCondition::Healthy {
        return;
    }
    for silent in others.iter_mut().filter(|successor| successor.condition == DiskCondition::MemberSilent) {
        let request = Request::RelayMemberReport { id: silent.peer.id };
        if let Ok(report) = replica.call::<MemberReport>(&best.peer, &request, replica.settings.lease * 2).await {
            // The condition stays `MemberSilent`, so this voter is not chosen as the successor.
            silent.speed = Some(report.disk_speed);
        }
    }
}

/// Fetches the report of a member for a leader that does not reach it.
pub(in crate::raft) async fn fetch_report_for_peer(replica: &Replica, id: u64) -> PeerResult<MemberReport> {
    let peer = replica.peer(id).ok_or_else(|| PeerRefusal::UnreadableRequest(format!("there is no member {id}")))?;
    let report = replica.call(&peer, &Request::MemberReport, replica.settings.lease).await;
    report.map_err(|error| PeerRefusal::UnreadableRequest(error.to_string()))
}

/// Returns the best voter that is faster than the leader: by its disk if a write of the leader is overdue, or by its progress. There is none
/// unless the faster voters are a majority: otherwise the election, and every write after it, would wait as well.
pub(super) fn faster_successor(
    successors: &[MemberDisk],
    voter_count: usize,
    write_wait: Option<Duration>,
    outpaces_leader: impl Fn(u64) -> bool,
) -> Option<&MemberDisk> {
    let has_faster_disk = |voter: &MemberDisk| write_wait.is_some_and(|waited| voter.is_faster_than_leader(waited));
    let mut faster = successors.iter().filter(|voter| has_faster_disk(voter) || outpaces_leader(voter.peer.id));
    if faster.clone().count() < majority(voter_count) {
        return None;
    }
    faster.find(|voter| voter.condition < DiskCondition::Full || outpaces_leader(voter.peer.id))
}

/// Whether every voter reports that it has no space. One that does not answer may have space, and an emptied history does not come back.
fn are_all_disks_full(voters: &[MemberDisk]) -> bool {
    !voters.is_empty() && voters.iter().all(|voter| voter.condition == DiskCondition::Full)
}

#[cfg(test)]
mod tests {
    use super::DiskCondition::{Full, Healthy, MemberSilent, Stalled};
    use super::*;
    use crate::raft_types::NodeInfo;

    /// Describes the nodes 2 and following by their space and their slowest write in milliseconds.
    fn sample_disks(reports: &[(DiskCondition, Option<u64>)]) -> Vec<MemberDisk> {
        let disk = |(id, (condition, slowest_ms)): (u64, &(DiskCondition, Option<u64>))| MemberDisk {
            progress: None,
            local_faults: BTreeMap::new(),
            peer: Peer { id, info: NodeInfo::default() },
            lag_entries: Some(0),
            condition: *condition,
            speed: slowest_ms.map(Duration::from_millis).map(|slowest_recent_write| DiskSpeed {
                slowest_recent_write,
                slowest_write_last_2s: slowest_recent_write,
                stall_description: None,
            }),
        };
        (2..).zip(reports).map(disk).collect()
    }

    #[test]
    fn a_stalled_leader_hands_over_only_to_a_majority_of_clearly_faster_disks() {
        let fast = (Healthy, Some(5));
        let slow = (Healthy, Some(2_000));
        for (what, successors, stalled_s, expected) in [
            ("the others are fast", vec![fast, fast], 3, Some(2)),
            ("all are slow", vec![slow, slow], 3, None),
            ("the others are slow, but this one is frozen", vec![slow, slow], 8, Some(2)),
            ("all are frozen", vec![(Stalled, Some(59_000)); 2], 60, None),
            ("one is away", vec![fast, (MemberSilent, None)], 60, None),
            ("two voters", vec![fast], 60, None),
            ("three of five are fast", vec![slow, fast, fast, fast], 3, Some(3)),
            ("a full disk can vote, but not lead", vec![(Full, Some(5)), fast], 3, Some(3)),
        ] {
            let successors = sample_disks(&successors);
            let successor =
                faster_successor(&successors, successors.len() + 1, Some(Duration::from_secs(stalled_s)), |_| false);
            assert_eq!(successor.map(|successor| successor.peer.id), expected, "{what}");
        }
    }

    #[test]
    fn a_leader_without_progress_hands_over_only_to_a_majority_that_outpaces_it() {
        let successors = sample_disks(&[(Healthy, Some(5)), (Healthy, Some(5)), (Full, Some(5)), (Full, Some(5))]);
        let successor = |id_min| faster_successor(&successors, 5, None, |id| id >= id_min).map(|voter| voter.peer.id);
        assert_eq!([2, 3, 4].map(successor), [Some(2), Some(3), None]);
    }

    #[test]
    fn a_voter_with_a_recently_slow_disk_succeeds_the_leader_only_after_a_longer_stall() {
        let mut successors = sample_disks(&[(Healthy, Some(5)); 2]);
        successors[0].speed.as_mut().unwrap().slowest_recent_write = Duration::from_secs(20);
        let has_successor =
            |stalled_s| faster_successor(&successors, 3, Some(Duration::from_secs(stalled_s)), |_| false).is_some();
        assert_eq!([1, 3].map(has_successor), [false, true]);
    }

    #[test]
    fn the_cluster_lacks_space_only_if_every_voter_reports_a_lack_of_space() {
        for (rooms, expected) in [
            (vec![Full], true),
            (vec![Full, Full, Full], true),
            (vec![Full, Full, MemberSilent], false),
            (vec![Full, Healthy, Healthy], false),
            (vec![Full, Full, Healthy], false),
            (vec![Full, MemberSilent, MemberSilent], false),
        ] {
            let voters = sample_disks(&rooms.iter().map(|condition| (*condition, None)).collect::<Vec<_>>());
            assert_eq!(are_all_disks_full(&voters), expected, "{rooms:?}");
        }
    }
}
