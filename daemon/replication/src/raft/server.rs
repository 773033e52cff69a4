//! Handles the requests of other members: openraft's messages, and our own.

use super::announcer::{Announcer, addresses_in_use};
use super::comparison::StateComparer;
use super::disks::DiskRollbackMonitor;
use super::members::{MemberService, RequestingMember};
use super::membership::{Membership, begin_transfer, relay_report};
use super::messages::{
    EncodedAutopilotReport, IsFenced, LastVote, PeerResponse, Refusal, RemainingTtls, Request, ServiceResponse,
    SessionRenewed,
};
use super::proposer::Proposer;
use super::reads::ReadGate;
use super::replica::Replica;
use super::sessions::SessionRenewal;
use super::slow_flush;
use crate::peer::QuorumStatus;
use crate::raft_types::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotMeta, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, Vote, VoteRequest, VoteResponse,
};
use crate::storage::SnapshotFile;
use bytes::Bytes;
use openraft::Snapshot;
use std::sync::Arc;

/// Answers the requests of other members.
pub struct PeerServer {
    pub(super) replica: Arc<Replica>,
    pub(super) proposer: Proposer,
    pub(super) reads: ReadGate,
    pub(super) membership: Membership,
    pub(super) announcer: Announcer,
    pub(super) comparison: StateComparer,
    pub(super) disk_monitor: DiskRollbackMonitor,
    pub(super) sessions: SessionRenewal,
}

impl PeerServer {
    /// Handles entries or a heartbeat of a leader. This node follows a leader that is cut off, but does not become ready through it.
    pub async fn append(
        &self,
        request: AppendEntriesRequest,
        leader: QuorumStatus,
    ) -> Result<AppendEntriesResponse, String> {
        self.check_no_rollback()?;
        self.replica.progress_meter().learn_committed(request.leader_commit.map_or(0, |id| id.index));
        if !request.entries.is_empty() && self.replica.space.is_critical() {
            // Sending no response is better than a failed flush, which stops the node.
            let why = self.replica.space.disk_full_reason().unwrap_or_default();
            return Err(format!("no entries are accepted: {why}"));
        }
        let has_entries = !request.entries.is_empty();
        self.replica.leadership.record_heard_leader(request.vote.leader_id);
        let (election_grace, is_working) =
            (self.replica.storage.log.election_grace(), || self.replica.disk_meter().flushes_in_time());
        let response = slow_flush::handle_append_entries(&self.replica.raft, election_grace, request, is_working).await;
        let response = response.map_err(|e| e.to_string())?;
        self.disk_monitor.track_append_conflicts(&response, has_entries);
        if leader == QuorumStatus::Acknowledged && !matches!(response, AppendEntriesResponse::HigherVote(_)) {
            self.replica.leadership.record_contact();
        }
        Ok(response)
    }

    /// Returns an error if the disk of this node was restored to an older state. Then it accepts nothing from a leader.
    fn check_no_rollback(&self) -> Result<(), String> {
        self.replica.rollback_reason().map_or(Ok(()), Err)
    }

    /// Answers a candidate that asks for a vote.
    pub async fn vote(&self, request: VoteRequest) -> Result<VoteResponse, String> {
        self.may_vote(&request)?;
        self.replica.raft.vote(request).await.map_err(|e| e.to_string())
    }

    /// Answers a node that asks whether it could win an election.
    pub async fn pre_vote(&self, request: VoteRequest) -> Result<VoteResponse, String> {
        self.may_vote(&request)?;
        self.replica.storage.log.election_grace().check_pre_vote_allowed()?;
        self.replica.raft.pre_vote(request).await.map_err(|e| e.to_string())
    }

    fn may_vote(&self, request: &VoteRequest) -> Result<(), String> {
        if let Some(why) = self.replica.fence_reason() {
            return Err(format!("fenced: {why}"));
        }
        // A transfer is requested by the old leader, which has given up its lease before.
        if request.leadership_transfer || self.replica.participation.may_vote(self.replica.clock.now()) {
            return Ok(());
        }
        Err("restarted less than a lease ago: a leader may still rely on this node's promise".to_owned())
    }

    /// Takes over leadership at the request of the leader.
    pub async fn take_over_leadership(&self, request: TransferLeaderRequest) -> Result<TransferLeaderResponse, String> {
        if let Some(why) = self.replica.fence_reason() {
            return Err(format!("fenced: {why}"));
        }
        let (election_grace, flush) =
            (self.replica.storage.log.election_grace(), self.replica.disk_meter().expected_flush_time());
        slow_flush::handle_leader_transfer(&self.replica.raft, election_grace, request, flush)
            .await
            .map_err(|e| e.to_string())
    }

    /// Installs a snapshot that was received completely.
    pub async fn install_snapshot(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        file: SnapshotFile,
    ) -> Result<SnapshotResponse, String> {
        self.check_no_rollback()?;
        self.replica.leadership.record_contact();
        let snapshot = Snapshot { meta, snapshot: file };
        self.replica.raft.install_full_snapshot(vote, snapshot).await.map_err(|e| e.to_string())
    }

    /// Answers a request of a member. A request that is not about consensus goes to `others`, once that exists.
    pub async fn respond(&self, from: RequestingMember, request: Bytes, others: Option<&impl MemberService>) -> Bytes {
        match Request::decode(&request) {
            Ok(Request::Propose { command }) => {
                self.proposer.propose_for_peer(request.slice_ref(command), &[]).await.encode()
            }
            Ok(Request::ProposeTraced { parents, command }) => {
                self.proposer.propose_for_peer(request.slice_ref(command), &parents).await.encode()
            }
            Ok(Request::ReadIndex { consistency, last_vote }) => {
                let asker = last_vote.map(|last_vote| (from.node_id, last_vote));
                let index = if self.replica.claims_leadership() {
                    self.reads.read_index_as_leader(consistency, asker).await
                } else {
                    None
                };
                self.replica.pool.send_commit_index_now();
                index.ok_or(Refusal::NotLeader).encode()
            }
            Ok(Request::TransferLeadership { successor_id }) => {
                begin_transfer(&self.replica, successor_id).await.encode()
            }
            Ok(Request::ChangeMembership { request }) => self.membership.serve_change(request).await.encode(),
            Ok(Request::Announce { info, run_id }) => {
                self.announcer.handle_announcement(from, info, run_id).await.encode()
            }
            Ok(Request::ProcessRunId) => self.announcer.own_process_id().encode(),
            Ok(Request::PeerAddresses) => addresses_in_use(&self.replica).encode(),
            Ok(Request::AutopilotReport) => {
                self.membership.own_autopilot_report().map(EncodedAutopilotReport).ok_or(Refusal::NotLeader).encode()
            }
            Ok(Request::MemberReport) => self.comparison.own_report().encode(),
            Ok(Request::RelayMemberReport { id }) => relay_report(&self.replica, id).await.encode(),
            Ok(Request::MajorityDigest { majority }) => {
                IsFenced(self.comparison.apply_majority_digest(&majority).await).encode()
            }
            // The vote on a disk that was restored to an older state is not the last vote of this node.
            Ok(Request::LastVote) => {
                LastVote(self.replica.last_vote().filter(|_| self.replica.rollback_reason().is_none())).encode()
            }
            Ok(Request::ShareDiskStates { disk_by_node }) => {
                IsFenced(self.disk_monitor.handle_report(&disk_by_node)).encode()
            }
            Ok(Request::CompareStates) => self.comparison.compare_for_peer().await.encode(),
            Ok(Request::RenewSession { session }) => {
                self.sessions.renew_as_leader(session).map(SessionRenewed).ok_or(Refusal::NotLeader).encode()
            }
            Ok(Request::RemainingTtls { sessions }) => {
                self.sessions.remaining_ttls_as_leader(&sessions).map(RemainingTtls).ok_or(Refusal::NotLeader).encode()
            }
            Ok(Request::RevocationIndex) => {
                self.reads.leader_revocation_index().await.ok_or(Refusal::NotLeader).encode()
            }
            Ok(Request::MemberService { request: inner }) => match others {
                Some(others) => ServiceResponse(others.respond(from, request.slice_ref(inner)).await).encode(),
                None => Refusal::UnreadableRequest("this node serves no requests of members yet".to_owned()).encode(),
            },
            Err(error) => Refusal::UnreadableRequest(error.to_string()).encode(),
        }
    }
}
