//! Asks the members about their disks, and decides which of them may lead, and whether the cluster as a whole lacks space.

use super::super::messages::{DiskSpeed, Examined, Request};
use super::super::replica::{CallFailed, MemberStatus, Peer, Replica, STALLED};
use crate::raft_types::FLUSH_MAX;
use futures_util::future::join_all;
use konsul_api::number::majority;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// A disk is faster than a stalled one if this many of its slowest recent writes fit into the stall. So leadership stays where it is while
/// all disks are slow. It returns to a disk that was slow a moment ago only if that of the leader is stalled, and not merely overdue.
const FASTER: u32 = 4;
/// Time limit for a member's answer to a question of a client. A member that is gone must not delay the response for longer.
const ANSWER: Duration = Duration::from_millis(300);
/// Pause between two questions of a node with a full disk about the disks of the others.
const LOOK: Duration = Duration::from_millis(500);

/// The condition of a member's disk, as it reports it. Members are chosen as leader in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Room {
    Enough,
    /// The version of the member does not report it.
    Unknown,
    Full,
    /// The disk has space, but is stalled.
    Stalled,
    /// The member does not answer.
    Silent,
}

/// A member and its disk.
#[derive(Debug)]
pub(super) struct MemberDisk {
    pub(super) peer: Peer,
    /// The number of entries behind the leader. A follower does not know it.
    lag: Option<u64>,
    pub(super) room: Room,
    speed: Option<DiskSpeed>,
}

impl MemberDisk {
    fn report(self) -> Option<DiskReport> {
        match self.room {
            Room::Full => Some(DiskReport::Full),
            Room::Stalled => self.speed?.stall.map(DiskReport::Stalled),
            Room::Enough | Room::Unknown | Room::Silent => None,
        }
    }

    /// Whether this disk is clearly faster than that of the leader, which has been stalled for this time.
    fn is_faster(&self, stalled: Duration) -> bool {
        match &self.speed {
            Some(speed) if stalled >= STALLED => speed.slowest_now.saturating_mul(FASTER) <= stalled,
            Some(speed) => speed.slowest.saturating_mul(FASTER) <= stalled,
            // An earlier release does not report its speed. It has flushed entries that the leader could not flush for a long time.
            None => self.room != Room::Silent && self.lag == Some(0) && stalled >= FLUSH_MAX,
        }
    }
}

/// The fault that a member reports of its disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiskReport {
    /// As the leader, the member would refuse new data.
    Full,
    /// The description of the write that waits.
    Stalled(String),
}

/// The disks of all members. Cheap to clone.
#[derive(Clone)]
pub struct MemberDisks {
    replica: Arc<Replica>,
    /// Whether the disk of this node is full, but the cluster has space.
    is_room_elsewhere: Arc<AtomicBool>,
}

impl MemberDisks {
    pub(in crate::raft) fn new(replica: Arc<Replica>) -> MemberDisks {
        MemberDisks { replica, is_room_elsewhere: Arc::default() }
    }

    /// Returns the members that report a full or stalled disk, by name. This works on every node.
    pub async fn reports(&self) -> BTreeMap<String, DiskReport> {
        let members = self.replica.status().members;
        let disks = join_all(members.into_iter().map(|member| disk_of(&self.replica, member, ANSWER))).await;
        disks.into_iter().filter_map(|disk| Some((disk.peer.info.name.clone(), disk.report()?))).collect()
    }

    /// Returns the report of one member, if its disk is full or stalled.
    pub async fn report_of(&self, member: MemberStatus) -> Option<DiskReport> {
        disk_of(&self.replica, member, ANSWER).await.report()
    }

    /// Returns the description of a state that has reached its size limit. That is the same on every node.
    pub fn full_state(&self) -> Option<String> {
        self.replica.space.read_only().filter(|_| !self.replica.space.is_short())
    }

    /// Returns whether no change of the leader would make the cluster accept new data again.
    pub async fn lacks_space(&self) -> bool {
        if self.replica.space.is_short() {
            return are_full(&voters(&self.replica, |_| true).await);
        }
        self.full_state().is_some()
    }

    /// Whether the cluster has room for old values, which the history of keys would keep, as far as this node knows.
    pub fn has_room_for_history(&self) -> bool {
        let space = &self.replica.space;
        space.has_room_for_history() || (space.is_short() && self.is_room_elsewhere.load(Ordering::Relaxed))
    }

    /// Checks whether another voter has room while the disk of this node is full, until the node stops.
    pub(in crate::raft) async fn watch_room(self) {
        let look = async {
            loop {
                tokio::time::sleep(LOOK).await;
                let is_elsewhere = self.replica.space.is_short() && !self.lacks_space().await;
                self.is_room_elsewhere.store(is_elsewhere, Ordering::Relaxed);
            }
        };
        self.replica.tasks.stop.run_until_cancelled(look).await;
    }
}

pub(super) fn voter_count(replica: &Replica) -> usize {
    replica.status().members.iter().filter(|member| member.voter).count()
}

/// Returns the voters that can lead instead of this one, best first.
pub(super) async fn heirs(replica: &Replica, of: &Peer) -> Vec<MemberDisk> {
    voters(replica, |id| id != of.id).await
}

/// Asks the voters with these ids, unless they are fenced. Returns those with room first, and among them the one that is least behind.
pub(super) async fn voters(replica: &Replica, is_asked: impl Fn(u64) -> bool) -> Vec<MemberDisk> {
    let fenced = replica.participation.fenced_members();
    let may = |m: &MemberStatus| m.voter && is_asked(m.peer.id) && !fenced.contains(&m.peer.id);
    let asked = replica.status().members.into_iter().filter(may);
    let mut disks = join_all(asked.map(|member| disk_of(replica, member, replica.settings.lease))).await;
    disks.sort_by_key(|disk| (disk.room, disk.lag.unwrap_or(u64::MAX), disk.peer.id));
    disks
}

async fn disk_of(replica: &Replica, member: MemberStatus, limit: Duration) -> MemberDisk {
    let MemberStatus { peer, lag, .. } = member;
    let (has_room, speed) = if peer.id == replica.identity.node_id {
        (Some(replica.space.disk_full().is_none()), Some(replica.disk().speed()))
    } else {
        match replica.ask::<Examined>(&peer, &Request::Examine, limit).await {
            Ok(examined) => (examined.has_room, examined.speed),
            Err(CallFailed::Refused(_)) => (None, None),
            Err(CallFailed::Call(_) | CallFailed::Answer(_)) => {
                return MemberDisk { peer, lag, room: Room::Silent, speed: None };
            }
        }
    };
    let room = match has_room {
        None => Room::Unknown,
        Some(false) => Room::Full,
        Some(true) if speed.as_ref().is_some_and(|speed| speed.stall.is_some()) => Room::Stalled,
        Some(true) => Room::Enough,
    };
    MemberDisk { peer, lag, room, speed }
}

/// Returns the successor of a leader whose disk has been stalled for this time. There is none unless the faster voters are a majority:
/// otherwise the election, and every write after it, would wait for a stalled disk as well.
pub(super) fn faster_heir(heirs: &[MemberDisk], voter_count: usize, stalled: Duration) -> Option<&MemberDisk> {
    let mut faster = heirs.iter().filter(|heir| heir.is_faster(stalled));
    let is_majority = faster.clone().count() >= majority(voter_count);
    faster.find(|heir| is_majority && heir.room < Room::Full)
}

/// Whether every voter reports that it has no room. One that does not answer may have room, and an emptied history does not come back.
fn are_full(voters: &[MemberDisk]) -> bool {
    !voters.is_empty() && voters.iter().all(|voter| voter.room == Room::Full)
}

#[cfg(test)]
mod tests {
    use super::Room::{Enough, Full, Silent, Stalled, Unknown};
    use super::*;
    use crate::raft_types::NodeInfo;

    /// Describes the nodes 2 and following by their room and their slowest write in milliseconds.
    fn disks(reports: &[(Room, Option<u64>)]) -> Vec<MemberDisk> {
        let disk = |(id, (room, slowest_ms)): (u64, &(Room, Option<u64>))| MemberDisk {
            peer: Peer { id, info: NodeInfo::default() },
            lag: Some(0),
            room: *room,
            speed: slowest_ms.map(Duration::from_millis).map(|slowest| DiskSpeed {
                slowest,
                slowest_now: slowest,
                stall: None,
            }),
        };
        (2..).zip(reports).map(disk).collect()
    }

    #[test]
    fn a_stalled_leader_hands_over_only_to_a_majority_of_clearly_faster_disks() {
        let (fast, slow, old) = ((Enough, Some(5)), (Enough, Some(2_000)), (Enough, None));
        for (what, heirs, stalled_s, expected) in [
            ("the others are fast", vec![fast, fast], 3, Some(2)),
            ("all are slow", vec![slow, slow], 3, None),
            ("the others are slow, but this one is frozen", vec![slow, slow], 8, Some(2)),
            ("all are frozen", vec![(Stalled, Some(59_000)); 2], 60, None),
            ("one is away", vec![fast, (Silent, None)], 60, None),
            ("two voters", vec![fast], 60, None),
            ("three of five are fast", vec![slow, fast, fast, fast], 3, Some(3)),
            ("a full disk can vote, but not lead", vec![(Full, Some(5)), fast], 3, Some(3)),
            ("earlier releases may be as slow", vec![old, old], 3, None),
            ("earlier releases have kept up for long", vec![old, old], 5, Some(2)),
        ] {
            let heirs = disks(&heirs);
            let heir = faster_heir(&heirs, heirs.len() + 1, Duration::from_secs(stalled_s));
            assert_eq!(heir.map(|heir| heir.peer.id), expected, "{what}");
        }
    }

    #[test]
    fn a_disk_that_has_recovered_takes_over_from_a_stalled_leader_but_not_from_an_overdue_one() {
        let mut heirs = disks(&[(Enough, Some(5)); 2]);
        heirs[0].speed.as_mut().unwrap().slowest = Duration::from_secs(20);
        let has_heir = |stalled_s| faster_heir(&heirs, 3, Duration::from_secs(stalled_s)).is_some();
        assert_eq!([1, 3].map(has_heir), [false, true]);
    }

    #[test]
    fn the_cluster_lacks_space_only_if_every_voter_says_so() {
        for (rooms, expected) in [
            (vec![Full], true),
            (vec![Full, Full, Full], true),
            (vec![Full, Full, Silent], false),
            (vec![Full, Enough, Enough], false),
            (vec![Full, Full, Enough], false),
            (vec![Full, Full, Unknown], false),
            (vec![Full, Silent, Silent], false),
        ] {
            let voters = disks(&rooms.iter().map(|room| (*room, None)).collect::<Vec<_>>());
            assert_eq!(are_full(&voters), expected, "{rooms:?}");
        }
    }
}
