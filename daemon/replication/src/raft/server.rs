//! Handles the requests of other members: openraft's messages, and our own.

use super::announcer::{Announcer, addresses_in_use};
use super::batch_window::ClientPace::{self, Independent, Prompt};
use super::comparison::StateComparer;
use super::disks::DiskRollbackMonitor;
use super::handlers;
use super::member_requests::{MemberRequestHandler, RequestingMember};
use super::membership::{Membership, begin_transfer, fetch_report_for_peer};
use super::messages::{
    EncodedAutopilotReport, IsFenced, LastVote, MemberServiceResponse, PeerRefusal, PeerResponse, RemainingTtls,
    Request, SessionRenewed,
};
use super::proposer::Proposer;
use super::reachability::probe_for_peer;
use super::reads::ReadGate;
use super::replica::{Replica, check_leader_log, check_not_diverged};
use super::sessions::SessionRenewer;
use crate::peer::LeaderQuorumStatus;
use crate::raft_types::{
    AppendEntriesRequest, AppendResponse, ElectionCause, SnapshotMeta, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, Vote, VoteRequest, VoteResponse,
};
use crate::storage::SnapshotFile;
use crate::telemetry::trace::Parent;
use bytes::Bytes;
use openraft::Snapshot;
use std::sync::Arc;

const STOPPING: &str = "this node is stopping";

/// Answers the requests of other members.
pub struct PeerServer {
    pub(super) replica: Arc<Replica>,
    pub(super) proposer: Proposer,
    pub(super) read_gate: ReadGate,
    pub(super) membership: Membership,
    pub(super) announcer: Announcer,
    pub(super) state_comparer: StateComparer,
    pub(super) rollback_monitor: DiskRollbackMonitor,
    pub(super) sessions: SessionRenewer,
}

impl PeerServer {
    /// Handles entries or a heartbeat of a leader. This node follows a leader that is cut off, but does not become ready through it.
    pub async fn append(
        &self,
        request: AppendEntriesRequest,
        leader: LeaderQuorumStatus,
    ) -> Result<AppendResponse, String> {
        self.check_no_rollback()?;
        let log_ids = request.prev_log_id.into_iter().chain(request.entries.iter().map(|entry| entry.log_id));
        let last_log_id = log_ids.clone().next_back();
        check_leader_log(&self.replica, request.vote.leader_id, log_ids, request.leader_commit).await?;
        self.replica.progress_meter().record_commit_index(request.leader_commit.map_or(0, |id| id.index));
        self.replica.leadership.record_heard_leader(request.vote.leader_id);
        let has_entries = !request.entries.is_empty();
        if has_entries && self.replica.space.is_disk_full() {
            // Sending no response is better than a failed flush, which stops the node.
            let why = self.replica.space.disk_full_reason().unwrap_or_default();
            return Err(format!("no entries are accepted: {why}"));
        }
        let election_grace = self.replica.storage.log.election_grace();
        let is_working = || self.replica.disk_meter().is_flush_within_limit();
        let response = handlers::handle_append_entries(&self.replica.raft, election_grace, request, is_working).await;
        let response = response.map_err(|e| e.to_string())?;
        self.rollback_monitor.track_append_conflicts(response, has_entries);
        if response == AppendResponse::Accepted {
            self.replica.participation.log_agreement.record_accepted(last_log_id);
        }
        if leader == LeaderQuorumStatus::Acknowledged && !matches!(response, AppendResponse::HigherVote(_)) {
            self.replica.leadership.record_leader_message();
        }
        Ok(response)
    }

    /// Returns an error if the disk of this node was restored to an older state. Then it accepts nothing from a leader.
    fn check_no_rollback(&self) -> Result<(), String> {
        self.replica.rollback_reason().map_or(Ok(()), Err)
    }

    /// Answers a candidate that asks for a vote.
    pub async fn vote(&self, request: VoteRequest, cause: ElectionCause) -> Result<VoteResponse, String> {
        self.check_may_vote_for(&request).await?;
        handlers::handle_vote(&self.replica.raft, request, cause).await.map_err(|e| e.to_string())
    }

    /// Answers a node that asks whether it could win an election.
    pub async fn pre_vote(&self, request: VoteRequest) -> Result<VoteResponse, String> {
        self.check_may_vote_for(&request).await?;
        self.replica.storage.log.election_grace().check_pre_vote_allowed()?;
        self.replica.raft.pre_vote(request).await.map_err(|e| e.to_string())
    }

    /// Returns an error if this node must not vote for the candidate. After a start, that is known only when the other members were asked.
    async fn check_may_vote_for(&self, request: &VoteRequest) -> Result<(), String> {
        let checked = self.replica.participation.first_vote.check_candidate(request.last_log_id);
        let checked = self.replica.tasks.stop.run_until_cancelled(checked).await.ok_or(STOPPING)?;
        self.check_not_fenced()?;
        checked?;
        check_not_diverged(&self.replica, request.vote.leader_id.node_id)
    }

    fn check_not_fenced(&self) -> Result<(), String> {
        self.replica.fence_reason().map_or(Ok(()), |why| Err(format!("fenced: {why}")))
    }

    /// Takes over leadership at the request of the leader.
    pub async fn take_over_leadership(&self, request: TransferLeaderRequest) -> Result<TransferLeaderResponse, String> {
        self.check_not_fenced()?;
        // openraft would campaign for a transfer although elections are off.
        if self.replica.participation.is_draining() && *request.to_node_id() == self.replica.identity.node_id {
            return Err(STOPPING.to_owned());
        }
        let election_grace = self.replica.storage.log.election_grace();
        let flush = self.replica.disk_meter().expected_flush_time();
        handlers::handle_leader_transfer(&self.replica.raft, election_grace, request, flush)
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
        check_leader_log(&self.replica, vote.leader_id, meta.last_log_id.into_iter(), None).await?;
        self.replica.leadership.record_leader_message();
        let snapshot = Snapshot { meta, snapshot: file };
        self.replica.raft.install_full_snapshot(vote, snapshot).await.map_err(|e| e.to_string())
    }

    /// The vote on a disk that was restored to an older state is not the last vote of this node.
    fn reliable_last_vote(&self) -> LastVote {
        let vote = self.replica.last_vote();
        LastVote(if self.replica.rollback_reason().is_none() { vote } else { None })
    }

    /// `command`: a part of `request`.
    async fn propose(&self, request: &Bytes, command: &[u8], part_of: &[Parent], pace: ClientPace) -> Bytes {
        self.proposer.propose_for_peer(request.slice_ref(command), part_of, pace).await.encode()
    }

    /// Answers a request of a member. A request that is not about consensus goes to `others`, once that exists.
    pub async fn respond(
        &self,
        from: RequestingMember,
        request: Bytes,
        others: Option<&impl MemberRequestHandler>,
    ) -> Bytes {
        match Request::decode(&request) {
            Ok(Request::Propose { command }) => self.propose(&request, command, &[], Prompt).await,
            Ok(Request::ProposeIndependent { command }) => self.propose(&request, command, &[], Independent).await,
            Ok(Request::ProposeTraced { parents, command }) => self.propose(&request, command, &parents, Prompt).await,
            Ok(Request::ReadIndex { consistency, last_vote }) => {
                let asker = last_vote.map(|last_vote| (from.node_id, last_vote));
                let index = if self.replica.claims_leadership() {
                    self.read_gate.read_index_as_leader(consistency, asker).await
                } else {
                    None
                };
                self.replica.pool.send_commit_index_now();
                index.ok_or(PeerRefusal::NotLeader).encode()
            }
            Ok(Request::TransferLeadership { successor_id }) => {
                begin_transfer(&self.replica, successor_id).await.encode()
            }
            Ok(Request::ChangeMembership { request }) => self.membership.change_in_own_task(request).await.encode(),
            Ok(Request::Announce { info, run_id }) => {
                self.announcer.handle_announcement(from, info, run_id).await.encode()
            }
            Ok(Request::ProcessRunId) => self.announcer.own_process_id().encode(),
            Ok(Request::PeerAddresses) => addresses_in_use(&self.replica).encode(),
            Ok(Request::AutopilotReport) => {
                let report = self.membership.own_autopilot_report();
                report.map(EncodedAutopilotReport).ok_or(PeerRefusal::NotLeader).encode()
            }
            Ok(Request::MemberReport) => self.state_comparer.own_report().encode(),
            Ok(Request::RelayMemberReport { id }) => fetch_report_for_peer(&self.replica, id).await.encode(),
            Ok(Request::ProbeMember { id }) => probe_for_peer(&self.replica, id).await.encode(),
            Ok(Request::MajorityDigest { majority }) => {
                IsFenced(self.state_comparer.apply_majority_digest(&majority).await).encode()
            }
            Ok(Request::LastVote) => self.reliable_last_vote().encode(),
            Ok(Request::ShareDiskStates { disk_by_node }) => {
                IsFenced(self.rollback_monitor.handle_report(&disk_by_node)).encode()
            }
            Ok(Request::CompareStates) => self.state_comparer.compare_for_peer().await.encode(),
            Ok(Request::RenewSession { session }) => {
                self.sessions.renew_as_leader(session).map(SessionRenewed).ok_or(PeerRefusal::NotLeader).encode()
            }
            Ok(Request::RemainingTtls { sessions }) => {
                let ttls = self.sessions.remaining_ttls_as_leader(&sessions);
                ttls.map(RemainingTtls).ok_or(PeerRefusal::NotLeader).encode()
            }
            Ok(Request::RevocationIndex) => {
                self.read_gate.leader_revocation_index().await.ok_or(PeerRefusal::NotLeader).encode()
            }
            Ok(Request::MemberService { request: inner }) => match others {
                Some(others) => MemberServiceResponse(others.respond(from, request.slice_ref(inner)).await).encode(),
                None => {
                    PeerRefusal::UnreadableRequest("this node serves no requests of members yet".to_owned()).encode()
                }
            },
            Err(error) => PeerRefusal::UnreadableRequest(error.to_string()).encode(),
        }
    }
}
