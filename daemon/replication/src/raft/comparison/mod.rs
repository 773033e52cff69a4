//! Compares the states of all members at a check point of the log: equal logs must have produced equal states.
//!
//! The state that a majority of the voters holds is right, and a node with another state is fenced (see `fence`). Without such
//! a majority, as when two of two voters differ, or two of three while the third is down, the right state is unknown. Then no
//! node is fenced: fencing all of them would stop the cluster, and fencing one would be a guess. Each comparison logs an error
//! instead.
//!
//! Checksums cannot replace this comparison, because they cannot detect that an intact state differs from other members' copies.

mod fence;

use super::member_requests::failure_cause;
use super::membership::Membership;
use super::messages::{
    ComparisonResult, FenceStatus, IsFenced, MajorityDigest, MemberDigest, MemberReport, NotCommitted,
    NotComparedReason, PeerRefusal, PeerResult, Request,
};
use super::proposer::{AttemptResult, Proposer};
use super::replica::{CallFailed, Peer, Replica};
use crate::storage::IndexedDigest;
use crate::telemetry::events;
use bytes::Bytes;
use futures_util::future::join_all;
use konsul_api::number::to_u64;
use konsul_api::time::millis;
use konsul_state::{CheckPoint, Digest, Index, Proposal};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

/// A member that does not answer within this time is asked again.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between requests to a member that has not reached the check point.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A member that never answers is given up after this time.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time in which a member must apply the log up to the check point and read its state.
const COLLECT_DIGESTS_TIMEOUT: Duration = Duration::from_secs(60);

/// The reason why the states were not compared.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CompareError {
    #[error("no cluster leader, so states cannot be compared; see `konsulctl cluster status`")]
    NoLeader,
    #[error("the check point was not written: {0}")]
    WriteCheckPoint(NotCommitted),
    #[error("{0}")]
    Failed(String),
}

/// The data that a member has reported so far.
#[derive(Debug, Clone)]
struct PolledMember {
    peer: Peer,
    is_voter: bool,
    /// `None` if the member has not reported a digest yet.
    digest: Option<Result<Digest, String>>,
    fence: FenceStatus,
    /// The reason to report if the member is given up without a digest.
    no_digest_reason: String,
    has_responded: bool,
}

/// Returns the digest that a majority of the voters holds, the number of voters that hold it, and the number of all voters.
fn majority_digest(polled: &[PolledMember]) -> Option<(Digest, u64, u64)> {
    let voters = polled.iter().filter(|member| member.is_voter).count();
    let mut holders: BTreeMap<[u8; 32], usize> = BTreeMap::new();
    for member in polled.iter().filter(|member| member.is_voter) {
        if let Some(Ok(digest)) = member.digest {
            *holders.entry(digest.0).or_default() += 1;
        }
    }
    let (digest, agree) = holders.into_iter().max_by_key(|(_, agree)| *agree)?;
    (agree > voters / 2).then(|| (Digest(digest), to_u64(agree), to_u64(voters)))
}

/// Compares the states of all members, and fences a node whose state differs from that of the majority. Cheap to clone.
#[derive(Clone)]
pub struct StateComparer {
    replica: Arc<Replica>,
    proposer: Proposer,
    membership: Membership,
    runs: Arc<ComparisonTracker>,
}

/// The comparisons of this node.
struct ComparisonTracker {
    /// Held during a comparison, so that only one runs at a time.
    run_lock: Mutex<()>,
    /// The last comparison that this node made as the leader.
    last_result: watch::Sender<Option<ComparisonResult>>,
    /// Whether this node was fenced before its start and has not been compared since.
    needs_fence_recheck: AtomicBool,
}

impl StateComparer {
    pub(super) fn new(replica: Arc<Replica>, proposer: Proposer, membership: Membership) -> StateComparer {
        let needs_fence_recheck = AtomicBool::new(replica.storage.fence.is_fenced());
        let progress = ComparisonTracker {
            run_lock: Mutex::default(),
            last_result: watch::Sender::new(None),
            needs_fence_recheck,
        };
        StateComparer { replica, proposer, membership, runs: Arc::new(progress) }
    }

    /// Compares the states of all members now. This works on every node. Without a leader it waits for one, as writes do.
    pub async fn compare(&self) -> Result<ComparisonResult, CompareError> {
        let started = Instant::now();
        loop {
            match self.try_compare().await {
                Err(CompareError::NoLeader) if started.elapsed() < self.replica.settings.leader_wait => {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                done => return done,
            }
        }
    }

    async fn try_compare(&self) -> Result<ComparisonResult, CompareError> {
        if self.replica.claims_leadership() {
            return self.compare_as_leader().await;
        }
        let leader = self.replica.claimed_leader().ok_or(CompareError::NoLeader)?;
        match self.replica.call(&leader, &Request::CompareStates, COLLECT_DIGESTS_TIMEOUT + RESPONSE_TIMEOUT * 4).await
        {
            Ok(Ok(comparison)) => Ok(comparison),
            Ok(Err(NotComparedReason(why))) => Err(CompareError::Failed(why)),
            Err(CallFailed::Refused(PeerRefusal::NotLeader)) => Err(CompareError::NoLeader),
            Err(error) => Err(CompareError::Failed(format!("ask {}: {error}", leader.info.name))),
        }
    }

    /// Compares the states at the request of another member, as the leader.
    pub(super) async fn compare_for_peer(&self) -> PeerResult<Result<ComparisonResult, NotComparedReason>> {
        match self.compare_as_leader().await {
            Ok(comparison) => Ok(Ok(comparison)),
            Err(CompareError::NoLeader) => Err(PeerRefusal::NotLeader),
            Err(error) => Ok(Err(NotComparedReason(error.to_string()))),
        }
    }

    /// Follows the comparisons that this node makes as the leader.
    pub fn watch_comparisons(&self) -> watch::Receiver<Option<ComparisonResult>> {
        self.runs.last_result.subscribe()
    }

    /// Asks every member for its report, as the leader, and updates the record of which members are fenced. Returns whether a fenced member
    /// is waiting for a comparison.
    pub async fn any_member_needs_fence_recheck(&self) -> bool {
        let members = self.replica.status().members;
        let requested =
            members.iter().map(|member| async move { (member.peer.id, self.fetch_report(&member.peer).await.ok()) });
        let responses = join_all(requested).await;
        let participation = &self.replica.participation;
        participation.retain_fenced(|id| members.iter().any(|member| member.peer.id == id));
        let mut needs_recheck = false;
        for (id, response) in &responses {
            // A member that does not answer keeps its last known status.
            let Some(report) = response else { continue };
            participation.set_fenced(*id, report.fence.is_fenced());
            needs_recheck |= report.fence == FenceStatus::WantsRecheck;
        }
        needs_recheck
    }

    /// Returns the report of a member about itself, or the reason why there is none.
    pub async fn fetch_report(&self, peer: &Peer) -> Result<MemberReport, String> {
        if peer.id == self.replica.identity.node_id {
            return Ok(self.own_report());
        }
        self.replica
            .call(peer, &Request::MemberReport, RESPONSE_TIMEOUT)
            .await
            .map_err(|error| describe_call_failure(&error))
    }

    /// Writes a check point, collects the digests of all members at it, and sends them the digest of the majority, if there is one.
    async fn compare_as_leader(&self) -> Result<ComparisonResult, CompareError> {
        let _running = self.runs.run_lock.lock().await;
        let index = self.write_check_point().await?;
        let mut polled = self.collect_digests(index).await;
        let agreed = majority_digest(&polled);
        if let Some((digest, agreeing_voters, voter_count)) = agreed {
            self.send_majority_digest(
                &mut polled,
                &MajorityDigest { check_point: IndexedDigest { index, digest }, agreeing_voters, voter_count },
            )
            .await;
        }
        let comparison = ComparisonResult {
            index,
            at_ms: self.replica.clock.wall().as_millis(),
            majority_digest: agreed.map(|(digest, _, _)| digest),
            members: polled.into_iter().map(member_digest).collect(),
        };
        self.record_result(&comparison);
        self.runs.last_result.send_replace(Some(comparison.clone()));
        Ok(comparison)
    }

    async fn write_check_point(&self) -> Result<Index, CompareError> {
        let mut encoded = Vec::new();
        CheckPoint.encode(&mut encoded);
        // This bypasses the checks for client writes: a leader that is the only voter and fenced must be able to compare itself.
        match self.proposer.propose_as_leader(&Bytes::from(encoded), &[]).await {
            AttemptResult::Done(Ok(committed)) => {
                self.replica.metrics.raft.applied_commands.count_command(CheckPoint.label());
                Ok(committed.index)
            }
            AttemptResult::Done(Err(error)) => Err(CompareError::WriteCheckPoint(error)),
            AttemptResult::NotAppended => Err(CompareError::NoLeader),
        }
    }

    /// Asks every member until it has reported its digest, or until there is a reason not to wait for it.
    async fn collect_digests(&self, index: Index) -> Vec<PolledMember> {
        let started = Instant::now();
        let members = self.replica.status().members.into_iter();
        let mut polled: Vec<PolledMember> = members
            .map(|member| PolledMember {
                peer: member.peer,
                is_voter: member.is_voter,
                digest: None,
                fence: FenceStatus::Unfenced,
                no_digest_reason: String::new(),
                has_responded: false,
            })
            .collect();
        loop {
            let pending = polled.iter_mut().filter(|member| member.digest.is_none());
            join_all(pending.map(|member| async move {
                match self.fetch_report(&member.peer).await {
                    Ok(report) => member.record_report(index, &report),
                    Err(why) => member.no_digest_reason = why,
                }
            }))
            .await;
            // A member whose time is up gets the last reason as its result, and is not asked again.
            let waited = started.elapsed();
            for member in polled.iter_mut().filter(|member| member.digest.is_none()) {
                let wait_max = if member.has_responded { COLLECT_DIGESTS_TIMEOUT } else { SILENCE_TIMEOUT };
                if waited >= wait_max {
                    member.digest = Some(Err(std::mem::take(&mut member.no_digest_reason)));
                }
            }
            if polled.iter().all(|member| member.digest.is_some()) || self.replica.tasks.stop.is_cancelled() {
                return polled;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends the digest of the majority to every member that reported a digest, and notes in `polled` whether the member is fenced
    /// afterwards. A member that does not answer learns the digest from the next comparison.
    async fn send_majority_digest(&self, polled: &mut [PolledMember], verdict: &MajorityDigest) {
        debug_assert!(verdict.agreeing_voters > verdict.voter_count / 2, "only the state of a majority fences a node");
        let holders = polled.iter_mut().filter(|member| matches!(member.digest, Some(Ok(_))));
        let deliveries = holders.map(|member| async move {
            let fenced = if member.peer.id == self.replica.identity.node_id {
                Ok(self.apply_majority_digest(verdict).await)
            } else {
                let response = self.replica.call(&member.peer, &Request::MajorityDigest { majority: *verdict }, RESPONSE_TIMEOUT).await;
                response.map(|IsFenced(fenced)| fenced).map_err(|error| describe_call_failure(&error))
            };
            match fenced {
                Ok(true) => member.fence = FenceStatus::Fenced,
                Ok(false) => member.fence = FenceStatus::Unfenced,
                Err(why) => {
                    tracing::warn!(node = %member.peer.info.name, %why, "a member did not receive the result of the comparison");
                }
            }
        });
        join_all(deliveries).await;
    }

    fn record_result(&self, comparison: &ComparisonResult) {
        let index = comparison.index.get();
        for member in &comparison.members {
            self.replica.participation.set_fenced(member.id, member.is_fenced);
        }
        if comparison.majority_digest.is_some() {
            self.replica.metrics.raft.comparisons_with_majority.inc();
        }
        if !comparison.states_differ() {
            tracing::info!(index, "all members have the same state");
            return;
        }
        self.replica.metrics.raft.state_digest_mismatch.inc();
        let message_id = events::STATES_DIFFER;
        let digests: Vec<String> = comparison
            .members
            .iter()
            .filter_map(|member| Some(format!("{} {}", member.name, member.digest.as_ref().ok()?)))
            .collect();
        let digests = digests.join(", ");
        let deviating: Vec<&str> = comparison.deviating_members().map(|member| member.name.as_str()).collect();
        match comparison.majority_digest {
            Some(_) => tracing::error!(
                message_id,
                index,
                deviating = deviating.join(", "),
                digests,
                "the states of the members differ; members that deviate from the majority are fenced"
            ),
            None => tracing::error!(
                message_id,
                index,
                digests,
                "the states of the members differ, and no majority has the same state: the correct state is unknown, \
                 and no node is fenced; see the runbook corrupted-storage"
            ),
        }
    }
}

impl PolledMember {
    /// Records a member's report for the check point at `index`. If the member has not reached that check point, `digest` is left
    /// unchanged, and only the reason for a later timeout is noted.
    fn record_report(&mut self, index: Index, report: &MemberReport) {
        self.has_responded = true;
        self.fence = report.fence;
        match report.digest {
            Some(taken) if taken.index == index => self.digest = Some(Ok(taken.digest)),
            Some(taken) if taken.index > index => {
                self.digest = Some(Err(format!("it is already at a later check point, {}", taken.index)));
            }
            Some(_) | None => {
                self.no_digest_reason =
                    format!("it did not reach the check point within {} ms", millis(COLLECT_DIGESTS_TIMEOUT));
            }
        }
    }
}

fn describe_call_failure(error: &CallFailed) -> String {
    match error {
        CallFailed::Transport(error) => format!("it does not answer: {}", failure_cause(error)),
        CallFailed::Decode(_) | CallFailed::Refused(_) => error.to_string(),
    }
}

fn member_digest(polled: PolledMember) -> MemberDigest {
    MemberDigest {
        id: polled.peer.id,
        name: polled.peer.info.name,
        is_voter: polled.is_voter,
        digest: polled.digest.unwrap_or_else(|| Err("this node is stopping".to_owned())),
        is_fenced: polled.fence.is_fenced(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::NodeInfo;

    fn polled_member(id: u64, is_voter: bool, digest: Option<u8>) -> PolledMember {
        let info = NodeInfo { name: format!("n{id}"), ..NodeInfo::default() };
        let found = digest.map_or_else(|| Err("away".to_owned()), |byte| Ok(Digest([byte; 32])));
        let (fence, no_digest_reason) = (FenceStatus::Unfenced, String::new());
        PolledMember {
            peer: Peer { id, info },
            is_voter,
            digest: Some(found),
            fence,
            no_digest_reason,
            has_responded: digest.is_some(),
        }
    }

    fn members_with_digests(voters: &[Option<u8>], learners: &[Option<u8>]) -> Vec<PolledMember> {
        let all = voters.iter().map(|digest| (true, digest)).chain(learners.iter().map(|digest| (false, digest)));
        (1..).zip(all).map(|(id, (voter, digest))| polled_member(id, voter, *digest)).collect()
    }

    #[test]
    fn only_a_majority_of_all_voters_decides_the_correct_state() {
        type MajorityCase<'c> = (&'c [Option<u8>], &'c [Option<u8>], Option<(u8, u64, u64)>);
        let table: [MajorityCase<'_>; 10] = [
            (&[Some(1)], &[], Some((1, 1, 1))),
            (&[Some(1), Some(1)], &[], Some((1, 2, 2))),
            (&[Some(1), Some(2)], &[], None),
            (&[Some(1), Some(1), Some(1)], &[], Some((1, 3, 3))),
            (&[Some(1), Some(2), Some(1)], &[], Some((1, 2, 3))),
            (&[Some(1), Some(2), None], &[], None),
            (&[Some(1), None, None], &[], None),
            (&[Some(1), Some(2), Some(3)], &[], None),
            (&[Some(1), Some(2)], &[Some(2), Some(2), Some(2)], None),
            (&[Some(1), Some(1), Some(2), Some(2), Some(1)], &[Some(3)], Some((1, 3, 5))),
        ];
        for (voters, learners, expected) in table {
            let found = majority_digest(&members_with_digests(voters, learners))
                .map(|(digest, agree, of)| (digest.0[0], agree, of));
            assert_eq!(found, expected, "{voters:?} {learners:?}");
        }
    }

    #[test]
    fn deviating_members_are_known_only_if_a_majority_agrees() {
        let comparison = |voters, learners| {
            let heard = members_with_digests(voters, learners);
            ComparisonResult {
                index: Index::new(9),
                at_ms: 0,
                majority_digest: majority_digest(&heard).map(|(digest, _, _)| digest),
                members: heard.into_iter().map(member_digest).collect(),
            }
        };
        let names = |comparison: &ComparisonResult| {
            comparison.deviating_members().map(|it| it.name.clone()).collect::<Vec<_>>()
        };
        let one = comparison(&[Some(1), Some(2), Some(1)], &[Some(2), None]);
        assert!(one.states_differ());
        assert_eq!(names(&one), ["n2", "n4"]);
        let none = comparison(&[Some(1), Some(2)], &[]);
        assert!(none.states_differ());
        assert!(names(&none).is_empty());
        assert!(!comparison(&[Some(1), Some(1), None], &[]).states_differ());
    }

    #[test]
    fn a_digest_of_another_check_point_is_ignored() {
        let examined = |index| MemberReport {
            binary_version: String::new(),
            supported_versions: (1, 2),
            digest: Some(IndexedDigest { index: Index::new(index), digest: Digest([1; 32]) }),
            fence: FenceStatus::Unfenced,
            has_space: true,
            disk_speed: crate::raft::DiskSpeed {
                slowest_recent_write: Duration::ZERO,
                slowest_write_last_2s: Duration::ZERO,
                stall_description: None,
            },
            progress: crate::raft::replica::UNREPORTED_PROGRESS,
            local_faults: [].into(),
        };
        let mut member = PolledMember { digest: None, ..polled_member(1, true, Some(1)) };
        member.record_report(Index::new(9), &examined(8));
        assert_eq!(member.digest, None, "it is waited for");
        member.record_report(Index::new(9), &examined(9));
        assert_eq!(member.digest, Some(Ok(Digest([1; 32]))));
        member.record_report(Index::new(9), &examined(10));
        assert!(member.digest.unwrap().is_err());
    }
}
