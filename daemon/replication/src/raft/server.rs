//! Handles the requests of other members: openraft's messages, and our own.

use super::announcer::{Announcer, addresses_in_use};
use super::comparison::StateComparison;
use super::disks::DiskMonitor;
use super::members::{MemberService, RequestingMember};
use super::membership::{Membership, begin_transfer, relay_report};
use super::messages::{
    Fenced, LastVote, PeerResponse, Refusal, Report, Request, ServiceResponse, SessionRenewed, SessionTimes,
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
    pub(super) comparison: StateComparison,
    pub(super) disks: DiskMonitor,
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
        self.replica.meter().learn_committed(request.leader_commit.map_or(0, |id| id.index));
        if !request.entries.is_empty() && self.replica.space.is_critical() {
            // Sending no response is better than a failed flush, which stops the node.
            let why = self.replica.space.disk_full().unwrap_or_default();
            return Err(format!("no entries are accepted: {why}"));
        }
        let has_entries = !request.entries.is_empty();
        self.replica.leadership.announce(request.vote.leader_id);
        let (election_grace, is_working) =
            (self.replica.storage.log.election_grace(), || self.replica.disk().is_working());
        let response = slow_flush::append(&self.replica.raft, election_grace, request, is_working).await;
        let response = response.map_err(|e| e.to_string())?;
        self.disks.record_response(&response, has_entries);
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
        self.replica.storage.log.election_grace().allow_pre_vote()?;
        self.replica.raft.pre_vote(request).await.map_err(|e| e.to_string())
    }

    fn may_vote(&self, request: &VoteRequest) -> Result<(), String> {
        if let Some(why) = self.replica.fenced() {
            return Err(format!("fenced: {why}"));
        }
        // A transfer is requested by the old leader, which has given up its lease before.
        if request.leadership_transfer || self.replica.participation.may_vote(self.replica.clock.now()) {
            return Ok(());
        }
        Err("restarted less than a lease ago: a leader may still rely on this node's promise".to_owned())
    }

    /// Takes over leadership at the request of the leader.
    pub async fn take_over(&self, request: TransferLeaderRequest) -> Result<TransferLeaderResponse, String> {
        if let Some(why) = self.replica.fenced() {
            return Err(format!("fenced: {why}"));
        }
        let (election_grace, flush) =
            (self.replica.storage.log.election_grace(), self.replica.disk().next_flush_time());
        slow_flush::take_over(&self.replica.raft, election_grace, request, flush).await.map_err(|e| e.to_string())
    }

    /// Installs a snapshot that was received completely.
    pub async fn install(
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
            Ok(Request::ReadIndex { consistency, voted }) => {
                let asker = voted.map(|voted| (from.node_id, voted));
                let index =
                    if self.replica.leads() { self.reads.read_index_as_leader(consistency, asker).await } else { None };
                self.replica.pool.send_commit_now();
                index.ok_or(Refusal::NotLeader).encode()
            }
            Ok(Request::Transfer { to }) => begin_transfer(&self.replica, to).await.encode(),
            Ok(Request::Change { request }) => self.membership.serve_change(request).await.encode(),
            Ok(Request::Greet { info, process }) => self.announcer.handle_greeting(from, info, process).await.encode(),
            Ok(Request::Process) => self.announcer.process().encode(),
            Ok(Request::Addresses) => addresses_in_use(&self.replica).encode(),
            Ok(Request::AutopilotReport) => {
                self.membership.published_report().map(Report).ok_or(Refusal::NotLeader).encode()
            }
            Ok(Request::MemberReport) => self.comparison.own_report().encode(),
            Ok(Request::RelayReport { id }) => relay_report(&self.replica, id).await.encode(),
            Ok(Request::Verdict { verdict }) => Fenced(self.comparison.apply_verdict(&verdict).await).encode(),
            // The vote on a disk that was restored to an older state is not the last vote of this node.
            Ok(Request::LastVote) => {
                LastVote(self.replica.voted().filter(|_| self.replica.rollback_reason().is_none())).encode()
            }
            Ok(Request::Disks { seen }) => Fenced(self.disks.handle_report(&seen)).encode(),
            Ok(Request::Compare) => self.comparison.compare_for_peer().await.encode(),
            Ok(Request::RenewSession { session }) => {
                self.sessions.renew_as_leader(session).map(SessionRenewed).ok_or(Refusal::NotLeader).encode()
            }
            Ok(Request::SessionTimes { sessions }) => {
                self.sessions.remaining_as_leader(&sessions).map(SessionTimes).ok_or(Refusal::NotLeader).encode()
            }
            Ok(Request::RevocationIndex) => {
                self.reads.leader_revocation_index().await.ok_or(Refusal::NotLeader).encode()
            }
            Ok(Request::Member { request: inner }) => match others {
                Some(others) => ServiceResponse(others.respond(from, request.slice_ref(inner)).await).encode(),
                None => Refusal::Unreadable("this node serves no requests of members yet".to_owned()).encode(),
            },
            Err(error) => Refusal::Unreadable(error.to_string()).encode(),
        }
    }
}
