//! openraft's types as Konsul uses them. Only this file and the modules `storage`, `peer` and `raft` refer to openraft.

use bytes::Bytes;
use konsul_state::Outcome;
use openraft::{AsyncRuntime, OptionalSend};
use std::fmt;
use std::time::Duration;

openraft::declare_raft_types!(
    /// Konsul's selection of openraft's types.
    pub TypeConfig:
        D = EncodedCommand, R = Outcome, Node = NodeInfo, AsyncRuntime = LongTimeoutRuntime<openraft_rt_tokio::TokioRuntime>
);

/// A member whose flush takes up to this time is slow, but counts as working.
pub const FLUSH_TIME_MAX: Duration = Duration::from_secs(5);
/// Shortest time limit for a heartbeat, a pre-vote and the announcement of a transfer. It covers a new connection to a distant member. A late
/// response does not weaken the lease, which counts from the time of the request.
pub const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// Time limit for a vote. The voter may have to finish another flush before it flushes its vote.
pub const VOTE_TIMEOUT: Duration = FLUSH_TIME_MAX.saturating_mul(2);

/// The runtime `R`, except that no timeout is shorter than [`VOTE_TIMEOUT`].
///
/// openraft drops a vote that arrives after the shortest election timeout, so no election ends while a flush takes longer than that. A
/// longer election timeout would slow down every fail-over. Besides votes, it uses this function for heartbeats, pre-votes and transfers,
/// for which `peer::client` has shorter limits, and to wait for the error of a core that has ended. Leases and election timers do not use it.
///
/// A late vote is safe. The voter granted it when it had no lease to respect, and has rejected earlier leaders ever since. openraft counts
/// it only for the candidacy that asked for it.
#[derive(Debug)]
pub struct LongTimeoutRuntime<R>(R);

impl<R: AsyncRuntime> AsyncRuntime for LongTimeoutRuntime<R> {
    type JoinError = R::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = R::JoinHandle<T>;
    type Sleep = R::Sleep;
    type Instant = R::Instant;
    type TimeoutError = R::TimeoutError;
    type Timeout<T, F: Future<Output = T> + OptionalSend> = R::Timeout<T, F>;
    type ThreadLocalRng = R::ThreadLocalRng;
    type Mpsc = R::Mpsc;
    type Watch = R::Watch;
    type Oneshot = R::Oneshot;
    type Mutex<T: OptionalSend + 'static> = R::Mutex<T>;

    fn timeout<T, F: Future<Output = T> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<T, F> {
        R::timeout(duration.max(VOTE_TIMEOUT), future)
    }

    fn timeout_at<T, F: Future<Output = T> + OptionalSend>(deadline: R::Instant, future: F) -> Self::Timeout<T, F> {
        R::timeout_at(deadline, future)
    }

    fn spawn<F>(future: F) -> Self::JoinHandle<F::Output>
    where
        F: Future + OptionalSend + 'static,
        F::Output: OptionalSend + 'static,
    {
        R::spawn(future)
    }

    fn sleep(duration: Duration) -> R::Sleep {
        R::sleep(duration)
    }

    fn sleep_until(deadline: R::Instant) -> R::Sleep {
        R::sleep_until(deadline)
    }

    fn is_panic(error: &R::JoinError) -> bool {
        R::is_panic(error)
    }

    fn thread_rng() -> R::ThreadLocalRng {
        R::thread_rng()
    }

    fn new(threads: usize) -> Self {
        LongTimeoutRuntime(R::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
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
pub type AppendEntriesResponse = openraft::raft::AppendEntriesResponse<TypeConfig>;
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
