//! Remembers how far the disks of the other members were, to detect a disk that was rolled back to an older state (see
//! `disk_state` for what that means).
//!
//! Each node remembers the highest state that it saw of every other disk: a leader from the acknowledgements of followers, a
//! candidate from votes, and a follower from what the leader reports of all members. In each handshake, a node tells the other
//! one the state that it remembers of it. The other node compares that with its own disk. Only that node can do so reliably:
//! it may acknowledge more entries between the two messages of a handshake, so only a state that it reads afterwards is
//! certainly not older. The connecting node compares as well: the state in the response with what it remembered before it
//! connected.
//!
//! A greeting also says where the log of the sender begins. A follower whose log ends before knows from the first contact with its
//! leader on that it needs a snapshot.
//!
//! All of this is kept in memory. `daemon/docs/internals/storage.md` lists the cases that this does not cover.

use super::disk_state::DiskState;
use super::greeting::Greeting;
use crate::raft_types::LogId;
use konsul_api::sync::lock;
use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use tokio::sync::watch;

type OwnDiskStateReader = Box<dyn Fn() -> Option<DiskState> + Send + Sync>;

/// The disk states that one node remembers. Clones share them.
#[derive(Clone, Default)]
pub struct DiskStateTracker {
    shared: Arc<DiskStateTrackerInner>,
}

#[derive(Default)]
struct DiskStateTrackerInner {
    read_own_state: OnceLock<OwnDiskStateReader>,
    members: Mutex<MemberDiskStates>,
    /// Whether the disk of this node was rolled back. An atomic, because every request reads it.
    is_own_disk_rolled_back: AtomicBool,
    /// Whether it only counts as rolled back, because the cluster has continued without entries that this node has committed.
    has_discarded_entries: AtomicBool,
    /// The reason why the disk of this node counts as rolled back.
    own_rollback_reason: watch::Sender<Option<String>>,
    /// Index of the last log entry that this node can no longer send.
    purged_index: AtomicU64,
    /// Highest index for which this node needed a snapshot; 0: it never needed one.
    needed_snapshot_index: AtomicU64,
}

#[derive(Default)]
struct MemberDiskStates {
    highest_seen_by_node: HashMap<u64, DiskState>,
    /// The end of each member's log, as it said in its last greeting. It may not have flushed these entries, so they prove no rollback.
    greeted_log_ends: HashMap<u64, Option<LogId>>,
    /// Members whose disks hold less than was seen earlier.
    rolled_back_ids: BTreeSet<u64>,
    /// The two voters of a cluster of two: see [`DiskStateTracker::set_indispensable_voters`]. `None`: the membership was not read yet.
    indispensable_voters: Option<BTreeSet<u64>>,
}

impl fmt::Debug for DiskStateTracker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disks").field("seen", &self.lock().highest_seen_by_node).finish_non_exhaustive()
    }
}

impl DiskStateTracker {
    /// Sets the function that reads the state of this node's disk. Until then nothing is compared.
    pub fn set_own_state_reader(&self, read: impl Fn() -> Option<DiskState> + Send + Sync + 'static) {
        assert!(self.shared.read_own_state.set(Box::new(read)).is_ok(), "a node has one disk");
    }

    /// Returns the state of this node's disk.
    pub fn own_state(&self) -> Option<DiskState> {
        self.shared.read_own_state.get().and_then(|read| read())
    }

    fn lock(&self) -> MutexGuard<'_, MemberDiskStates> {
        lock(&self.shared.members)
    }

    /// Records that a member's disk has reached this state.
    pub fn record(&self, node_id: u64, state: DiskState) {
        let mut members = self.lock();
        let seen = members.highest_seen_by_node.entry(node_id).or_default();
        *seen = state.max(*seen);
    }

    /// Returns the highest state that was seen of a member's disk.
    pub fn highest_seen(&self, node_id: u64) -> Option<DiskState> {
        self.lock().highest_seen_by_node.get(&node_id).copied()
    }

    /// Returns the highest state that was seen of every disk.
    pub fn highest_seen_by_node(&self) -> Vec<(u64, DiskState)> {
        let mut all: Vec<(u64, DiskState)> =
            self.lock().highest_seen_by_node.iter().map(|(id, seen)| (*id, *seen)).collect();
        all.sort_by_key(|(id, _)| *id);
        all
    }

    /// Records the end of a member's log, as its greeting names it.
    pub fn record_log_end(&self, node_id: u64, log_end: Option<LogId>) {
        self.lock().greeted_log_ends.insert(node_id, log_end);
    }

    /// Returns the end of the newest log among these members when this node last connected to them, if it is newer than its own.
    pub fn newer_log_end(&self, node_ids: impl Iterator<Item = u64>) -> Option<LogId> {
        let own = self.own_state()?.last_log_id;
        let members = self.lock();
        node_ids.filter_map(|id| *members.greeted_log_ends.get(&id)?).max().filter(|end| Some(*end) > own)
    }

    /// Forgets nodes that are not members.
    pub(super) fn retain(&self, is_member: impl Fn(u64) -> bool) {
        let mut members = self.lock();
        members.highest_seen_by_node.retain(|id, _| is_member(*id));
        members.greeted_log_ends.retain(|id, _| is_member(*id));
        members.rolled_back_ids.retain(|id| is_member(*id));
    }

    /// Sets the voters without which there is no majority, whatever their disks hold: the two voters of a cluster of two. The other
    /// voter has every committed entry. If the disk of one was rolled back, it is therefore brought up to date in place, and is not
    /// told to join again as a new member.
    pub fn set_indispensable_voters(&self, voters: BTreeSet<u64>) {
        self.lock().indispensable_voters = Some(voters);
    }

    /// Returns whether this node is such a voter.
    pub fn is_indispensable_voter(&self, node_id: u64) -> bool {
        self.lock().indispensable_voters.as_ref().is_some_and(|voters| voters.contains(&node_id))
    }

    /// Returns the members whose disks were rolled back.
    pub fn rolled_back_members(&self) -> BTreeSet<u64> {
        self.lock().rolled_back_ids.clone()
    }

    /// Forgets what was seen of a member's disk, so that it is brought up to date from its current state.
    pub fn accept_rollback(&self, node_id: u64) {
        let mut members = self.lock();
        members.highest_seen_by_node.remove(&node_id);
        members.rolled_back_ids.remove(&node_id);
    }

    /// Adds to a greeting the disk states that the member needs to know. An indispensable node does not learn that its disk was put
    /// back: it would stop taking part, and the other voter would never have a majority again. This node decides that, because the
    /// membership on a disk that was rolled back is out of date.
    pub(super) fn fill_greeting(&self, node_id: u64, greeting: &mut Greeting) {
        let members = self.lock();
        let can_be_missed = members.indispensable_voters.as_ref().is_some_and(|voters| !voters.contains(&node_id));
        greeting.seen_receiver_disk =
            if can_be_missed { members.highest_seen_by_node.get(&node_id).copied() } else { None };
        drop(members);
        greeting.sender_disk = self.own_state();
        greeting.purged_index = Some(self.shared.purged_index.load(Ordering::Relaxed)).filter(|purged| *purged > 0);
    }

    /// Records a member's greeting, and compares it with `before`, the state of its disk that was seen before this node connected.
    /// Returns whether the disk was rolled back.
    pub(super) fn detect_peer_rollback(&self, node_id: u64, before: Option<DiskState>, greeting: &Greeting) -> bool {
        // A node sends no disk state before its consensus runs.
        let Some(now) = greeting.sender_disk else { return false };
        let is_rolled_back = before.is_some_and(|before| now < before);
        self.record_log_end(node_id, now.last_log_id);
        let mut members = self.lock();
        if is_rolled_back {
            members.rolled_back_ids.insert(node_id);
        } else {
            members.rolled_back_ids.remove(&node_id);
        }
        is_rolled_back
    }

    /// Compares this node's disk with a state that another node saw earlier. Returns whether this disk was rolled back at any time.
    pub fn detect_own_rollback(&self, by: &str, seen: Option<DiskState>) -> bool {
        if let (Some(seen), Some(now)) = (seen, self.own_state())
            && now < seen
        {
            self.record_own_rollback(&format!("{by} saw it at {seen}, but now it is at {now}"));
        }
        self.is_own_disk_rolled_back()
    }

    /// Records the last log entry that this node can no longer send.
    pub fn set_purged_index(&self, index: u64) {
        self.shared.purged_index.store(index, Ordering::Relaxed);
    }

    /// Compares the log of this node with the last entry that its leader can no longer send.
    pub(super) fn expect_snapshot_if_behind(&self, purged: Option<u64>) {
        if let (Some(purged), Some(own)) = (purged, self.own_state())
            && own.last_log_id.map_or(0, |last| last.index) < purged
        {
            self.expect_snapshot(purged);
        }
    }

    /// Records that this node needs a snapshot, which has the state at this index or later.
    pub(super) fn expect_snapshot(&self, index: u64) {
        self.shared.needed_snapshot_index.fetch_max(index, Ordering::SeqCst);
    }

    /// Returns the highest index for which this node needed a snapshot; 0: it never needed one.
    pub fn needed_snapshot_index(&self) -> u64 {
        self.shared.needed_snapshot_index.load(Ordering::SeqCst)
    }

    /// Records that the disk of this node was rolled back to an older state, and how that was detected.
    pub fn record_own_rollback(&self, how: &str) {
        self.require_rejoin(format!("its disk was reset to an older state ({how})"));
    }

    /// Records that a majority has continued without entries that this node has committed. `last_index`: the last of them.
    pub fn record_discarded_entries(&self, last_index: u64) {
        self.shared.has_discarded_entries.store(true, Ordering::SeqCst);
        self.require_rejoin(format!(
            "committed writes up to log index {last_index} were discarded, because a majority with older disks has continued \
             without them"
        ));
    }

    pub fn has_discarded_entries(&self) -> bool {
        self.shared.has_discarded_entries.load(Ordering::SeqCst)
    }

    /// Makes the disk of this node count as rolled back. The first reason is kept.
    pub fn require_rejoin(&self, reason: String) {
        self.shared.own_rollback_reason.send_if_modified(|why| {
            let is_new = why.is_none();
            why.get_or_insert(reason);
            is_new
        });
        self.shared.is_own_disk_rolled_back.store(true, Ordering::SeqCst);
    }

    pub fn is_own_disk_rolled_back(&self) -> bool {
        self.shared.is_own_disk_rolled_back.load(Ordering::SeqCst)
    }

    /// Returns the reason why the disk of this node counts as rolled back; `None`: it does not.
    pub fn own_rollback_reason(&self) -> Option<String> {
        if self.is_own_disk_rolled_back() { self.shared.own_rollback_reason.borrow().clone() } else { None }
    }

    /// Waits until the disk of this node is found to have been rolled back. Returns the reason.
    pub async fn until_own_rollback(&self) -> String {
        let mut changes = self.shared.own_rollback_reason.subscribe();
        let why = changes.wait_for(Option::is_some).await.map(|why| why.clone());
        // `self` keeps the sender alive, so waiting does not fail.
        why.ok().flatten().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::{CommittedLeaderId, LeaderId};
    use std::sync::atomic::AtomicU64;

    fn disk_state(term: u64, index: u64) -> DiskState {
        let last = LogId::new(CommittedLeaderId { term, node_id: 1 }, index);
        DiskState { vote: Some(LeaderId { term, node_id: 1 }), last_log_id: Some(last) }
    }

    fn greeting(from: &DiskStateTracker, to: u64) -> Greeting {
        let mut greeting = Greeting::default();
        from.fill_greeting(to, &mut greeting);
        greeting
    }

    /// Returns the disk states of two nodes, and the last log index of the second one.
    fn two_nodes() -> (DiskStateTracker, DiskStateTracker, Arc<AtomicU64>) {
        let (one, two, index) =
            (DiskStateTracker::default(), DiskStateTracker::default(), Arc::new(AtomicU64::new(100)));
        one.set_indispensable_voters(BTreeSet::new());
        let read = Arc::clone(&index);
        two.set_own_state_reader(move || Some(disk_state(5, read.load(Ordering::SeqCst))));
        (one, two, index)
    }

    #[test]
    fn both_ends_of_a_connection_detect_a_restored_disk() {
        let (one, two, index) = two_nodes();
        one.record(2, disk_state(5, 100));
        one.record(2, disk_state(5, 90));
        assert!(!two.detect_own_rollback("one", greeting(&one, 2).seen_receiver_disk), "nothing is missing");
        assert!(!one.detect_peer_rollback(2, one.highest_seen(2), &greeting(&two, 1)));
        index.store(99, Ordering::SeqCst);
        assert!(two.detect_own_rollback("one", greeting(&one, 2).seen_receiver_disk));
        let why = two.own_rollback_reason().unwrap();
        assert!(why.ends_with("(one saw it at term 5, log index 100, but now it is at term 5, log index 99)"), "{why}");
        assert!(one.detect_peer_rollback(2, one.highest_seen(2), &greeting(&two, 1)));
        assert_eq!(one.rolled_back_members(), BTreeSet::from([2]));
        one.retain(|id| id != 2);
        assert_eq!((one.rolled_back_members(), one.highest_seen(2)), (BTreeSet::new(), None));
    }

    #[test]
    fn entries_acknowledged_during_a_handshake_are_not_counted_as_lost() {
        let (one, two, index) = two_nodes();
        one.record(2, disk_state(5, 100));
        let (before, greeting) = (one.highest_seen(2), greeting(&two, 1));
        index.store(120, Ordering::SeqCst);
        one.record(2, disk_state(5, 120));
        assert!(!one.detect_peer_rollback(2, before, &greeting));
    }

    #[test]
    fn a_rollback_of_one_of_two_voters_is_detected_by_its_peer_but_not_reported_to_the_voter() {
        let (one, two, index) = two_nodes();
        one.record(2, disk_state(5, 100));
        one.set_indispensable_voters(BTreeSet::from([1, 2]));
        index.store(50, Ordering::SeqCst);
        assert!(!two.detect_own_rollback("one", greeting(&one, 2).seen_receiver_disk));
        assert!(one.detect_peer_rollback(2, one.highest_seen(2), &greeting(&two, 1)), "but the other one knows");
        one.accept_rollback(2);
        assert!(!one.detect_peer_rollback(2, one.highest_seen(2), &greeting(&two, 1)));
    }

    #[test]
    fn a_node_accepts_a_rollback_report_even_if_its_own_old_membership_makes_it_indispensable() {
        let (one, two, index) = two_nodes();
        one.record(2, disk_state(5, 100));
        // The first node's disk is from a time with two voters. The cluster has three by now.
        two.set_indispensable_voters(BTreeSet::from([1, 2]));
        index.store(50, Ordering::SeqCst);
        assert!(two.detect_own_rollback("one", greeting(&one, 2).seen_receiver_disk));
        // Before the membership is known, nothing is reported.
        let fresh = DiskStateTracker::default();
        fresh.record(2, disk_state(5, 100));
        assert_eq!(greeting(&fresh, 2).seen_receiver_disk, None);
    }

    #[test]
    fn a_follower_behind_the_log_of_its_leader_learns_from_the_greeting_that_it_needs_a_snapshot() {
        let (one, two, index) = two_nodes();
        one.set_purged_index(100);
        two.expect_snapshot_if_behind(greeting(&one, 2).purged_index);
        assert_eq!(two.needed_snapshot_index(), 0, "the leader still has the next entry");
        index.store(99, Ordering::SeqCst);
        two.expect_snapshot_if_behind(None);
        assert_eq!(two.needed_snapshot_index(), 0, "an earlier program does not say where its log begins");
        two.expect_snapshot_if_behind(greeting(&one, 2).purged_index);
        assert_eq!(two.needed_snapshot_index(), 100);
    }

    #[test]
    fn greetings_show_whether_one_of_the_given_members_has_a_newer_log() {
        let (_, two, _) = two_nodes();
        for (id, term, index) in [(1, 5, 100), (3, 5, 101), (4, 6, 90), (5, 4, 200)] {
            two.detect_peer_rollback(
                id,
                None,
                &Greeting { sender_disk: Some(disk_state(term, index)), ..Greeting::default() },
            );
        }
        let newer = |ids: &[u64]| two.newer_log_end(ids.iter().copied()).map(|end| end.index);
        assert_eq!([newer(&[1, 5, 6]), newer(&[1, 3, 5]), newer(&[3, 4])], [None, Some(101), Some(90)]);
    }

    #[test]
    fn a_greeting_without_disk_states_detects_no_rollback() {
        let (one, two, _) = two_nodes();
        one.record(2, disk_state(5, 100));
        assert!(!one.detect_peer_rollback(2, one.highest_seen(2), &Greeting::default()));
        assert!(!two.detect_own_rollback("one", None));
    }
}
