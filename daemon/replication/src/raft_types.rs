//! openraft's types as Konsul uses them. Only this file and the modules `storage`, `peer` and `raft` refer to openraft.

use bytes::Bytes;
use konsul_state::Outcome;
use openraft::RaftTypeConfig;
use openraft::raft::{AppendError, AppendResult};
use std::fmt;
use std::time::Duration;

openraft::declare_raft_types!(
    /// Konsul's selection of openraft's types.
    pub TypeConfig:
        D = EncodedCommand, R = Outcome, Node = NodeInfo, AsyncRuntime = openraft_rt_tokio::TokioRuntime
);

/// The types that the daemon and the simulator have in common. They differ in the runtime.
pub trait KonsulTypes: RaftTypeConfig<NodeId = u64, Term = u64, LeaderId = LeaderId, Vote = Vote> {}

impl<C: RaftTypeConfig<NodeId = u64, Term = u64, LeaderId = LeaderId, Vote = Vote>> KonsulTypes for C {}

/// A member whose flush takes up to this time is slow, but counts as working.
pub const FLUSH_TIME_MAX: Duration = Duration::from_secs(5);
/// Shortest time limit for a heartbeat, a pre-vote and the announcement of a transfer. It covers a new connection to a distant member. A late
/// response does not weaken the lease, which counts from the time of the request.
pub const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// Time limit for a vote. The voter may have to finish another flush before it flushes its vote.
pub const VOTE_TIMEOUT: Duration = FLUSH_TIME_MAX.saturating_mul(2);

/// The response of a follower to entries or a heartbeat. Unlike openraft's result, it repeats nothing that the leader knows from its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppendResponse {
    /// The log is on the disk up to the last entry of the request.
    Accepted,
    /// The follower lacks the entry before those of the request.
    Conflict,
    HigherVote(Vote),
}

impl AppendResponse {
    /// Returns the result for openraft, of a request that contained the entries after `previous`, up to `last`. Returns `None` for a conflict
    /// at the beginning of the log, which cannot exist.
    pub fn to_result<C: KonsulTypes>(self, previous: Option<LogId>, last: Option<LogId>) -> Option<AppendResult<C>> {
        Some(match self {
            AppendResponse::Accepted => Ok(last),
            // Without a hint, the leader finds the last common entry by a binary search.
            AppendResponse::Conflict => Err(AppendError::Conflict { log_id: previous?, hint: None }),
            AppendResponse::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

impl<C: KonsulTypes> From<AppendResult<C>> for AppendResponse {
    fn from(result: AppendResult<C>) -> AppendResponse {
        match result {
            Ok(_last) => AppendResponse::Accepted,
            Err(AppendError::Conflict { log_id: _, hint: _ }) => AppendResponse::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendResponse::HigherVote(vote),
        }
    }
}

/// The reason why a candidate asks for votes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ElectionCause {
    /// The candidate has not heard a leader.
    Timeout,
    /// The leader has given up its lease, and has asked the candidate to take over.
    Transfer,
}

impl ElectionCause {
    /// Removes the former leader's vote from a request, because messages contain only the cause.
    pub fn take_from<C: RaftTypeConfig>(request: &mut openraft::raft::VoteRequest<C>) -> ElectionCause {
        request.leadership_transfer_from.take().map_or(ElectionCause::Timeout, |_| ElectionCause::Transfer)
    }
}

/// An encoded command. It is cheap to clone: the log, the streams to the followers and the state machine share its bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct EncodedCommand(pub Bytes);

impl fmt::Debug for EncodedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for EncodedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// A node in the membership.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct NodeInfo {
    /// The configured name.
    pub name: String,
    /// The address of its peer listener, as `host:port`.
    pub peer_address: String,
    /// The URL of its HTTP API, for redirects.
    pub http_url: String,
}

/// Log lines contain this form, so it has the field names of the API.
impl fmt::Debug for NodeInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let NodeInfo { name, peer_address, http_url } = self;
        f.debug_struct("NodeInfo").field("name", name).field("rpc", peer_address).field("http", http_url).finish()
    }
}

impl NodeInfo {
    /// Returns the address for other nodes as `host:port`. A cluster of one has no such address. It then returns the address for
    /// clients, because they interpret an empty address as a missing leader.
    pub fn peer_or_client_address(&self) -> &str {
        if !self.peer_address.is_empty() {
            return &self.peer_address;
        }
        let host = self.http_url.split_once("://").map_or(self.http_url.as_str(), |(_, host)| host);
        host.split('/').next().unwrap_or_default()
    }
}

pub type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub type LeaderId = openraft::alias::LeaderIdOf<TypeConfig>;
pub type CommittedLeaderId = openraft::alias::CommittedLeaderIdOf<TypeConfig>;
pub type Vote = openraft::alias::VoteOf<TypeConfig>;
pub type Entry = openraft::alias::EntryOf<TypeConfig>;
pub type EntryPayload = openraft::alias::EntryPayloadOf<TypeConfig>;
pub type Membership = openraft::Membership<u64, NodeInfo>;
pub type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
pub type LogState = openraft::LogState<TypeConfig>;
pub type IOFlushed = openraft::storage::IOFlushed<TypeConfig>;
pub type AppendEntriesRequest = openraft::raft::AppendEntriesRequest<TypeConfig>;
pub type VoteRequest = openraft::raft::VoteRequest<TypeConfig>;
pub type VoteResponse = openraft::raft::VoteResponse<TypeConfig>;
pub type TransferLeaderRequest = openraft::raft::TransferLeaderRequest<TypeConfig>;
pub type TransferLeaderResponse = Result<(), TransferLeaderError>;
pub type TransferLeaderError = openraft::raft::TransferLeaderError<TypeConfig>;
pub type SnapshotResponse = openraft::raft::SnapshotResponse<TypeConfig>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_logged_with_the_field_names_of_the_api() {
        assert_eq!(format!("{:?}", NodeInfo::default()), r#"NodeInfo { name: "", rpc: "", http: "" }"#);
    }

    #[test]
    fn the_address_of_a_node_without_a_peer_port_falls_back_to_its_http_address() {
        let info = |rpc: &str, http: &str| NodeInfo {
            peer_address: rpc.to_owned(),
            http_url: http.to_owned(),
            ..NodeInfo::default()
        };
        assert_eq!(info("10.0.0.1:8300", "http://10.0.0.1:8500").peer_or_client_address(), "10.0.0.1:8300");
        assert_eq!(info("", "http://127.0.0.1:8500/").peer_or_client_address(), "127.0.0.1:8500");
        assert_eq!(info("", "").peer_or_client_address(), "");
    }
}
