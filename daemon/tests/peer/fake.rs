//! A server whose handler records requests and echoes them, and a client for it.

use crate::peer::certs::TestCa;
use bytes::Bytes;
use konsul_replication::peer::{
    AgentConnection, Encryption, Greeting, Joiner, LeaderQuorumStatus, Limits, LocalIdentity, NodeIdStatus,
    PeerHandler, PeerIdentity, Pool, Transport, serve,
};
use konsul_replication::raft_types::{
    AppendEntriesRequest, AppendResponse, ElectionCause, LeaderId, NodeInfo, SnapshotMeta, SnapshotResponse,
    TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse, Vote, VoteRequest, VoteResponse,
};
use konsul_replication::storage::SnapshotFile;
use konsuld::metrics::PeerMetrics;
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{Barrier, Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub(crate) const CLUSTER: [u8; 16] = [7; 16];
/// Number of calls that must run at the same time before a `barrier` request is answered.
pub(crate) const BARRIER_CALLS: usize = 1_000;
/// Term of an append that is answered only after `Handler::release`.
pub(crate) const HELD_TERM: u64 = 99;

/// Returns the vote for another leader than that of [`vote`].
pub(crate) fn other_vote(term: u64) -> Vote {
    Vote::new_committed(term, 2)
}

pub(crate) fn vote(term: u64) -> Vote {
    Vote { leader_id: LeaderId { term, node_id: 1 }, committed: true }
}

pub(crate) struct Handler {
    local: LocalIdentity,
    /// The lease in its greeting.
    pub(crate) lease: Mutex<Option<Duration>>,
    /// The node ids that the replicated state contains.
    pub(crate) known_nodes: Mutex<HashMap<u64, NodeIdStatus>>,
    /// The encryption of each call.
    pub(crate) encryptions: Mutex<Vec<Encryption>>,
    /// Addresses from which no node may ask to join.
    pub(crate) blocked_addresses: Mutex<Vec<IpAddr>>,
    /// The reasons for which clients were refused.
    pub(crate) refusals: Mutex<Vec<String>>,
    /// The TLS exporter and the request of every client without a certificate.
    pub(crate) enrolments: Mutex<Vec<([u8; 32], Bytes)>>,
    dir: TempDir,
    barrier: Barrier,
    pub(crate) release: Semaphore,
    /// Number of handshakes that have begun.
    pub(crate) handshakes: AtomicUsize,
    pub(crate) appends: Mutex<Vec<AppendEntriesRequest>>,
    pub(crate) snapshots: Mutex<Vec<(SnapshotMeta, SnapshotFile)>>,
    /// Requests that arrived and are never answered.
    pub(crate) held_requests: Semaphore,
    agents: mpsc::UnboundedSender<AgentConnection>,
    pub(crate) agent_runtime: Mutex<Handle>,
    /// Handshakes of agents that were given to that runtime.
    pub(crate) agent_handshakes: Semaphore,
}

impl PeerHandler for Handler {
    fn local_identity(&self) -> LocalIdentity {
        self.handshakes.fetch_add(1, Ordering::SeqCst);
        self.local.clone()
    }

    fn greeting(&self) -> Greeting {
        Greeting { lease: *self.lease.lock().unwrap(), ..Greeting::default() }
    }

    fn id_status(&self, node_id: u64) -> NodeIdStatus {
        self.known_nodes.lock().unwrap().get(&node_id).cloned().unwrap_or(NodeIdStatus::Unknown)
    }

    async fn append(
        &self,
        request: AppendEntriesRequest,
        _leader: LeaderQuorumStatus,
    ) -> Result<AppendResponse, String> {
        let term = request.vote.leader_id.term;
        self.appends.lock().unwrap().push(request);
        match term {
            0 => Err("no such term".to_owned()),
            1 => Ok(AppendResponse::Accepted),
            HELD_TERM => {
                self.release.acquire().await.unwrap().forget();
                Ok(AppendResponse::Conflict)
            }
            term => Ok(AppendResponse::HigherVote(other_vote(term + 1))),
        }
    }

    /// Grants the vote only in a transfer.
    async fn vote(&self, request: VoteRequest, cause: ElectionCause) -> Result<VoteResponse, String> {
        Ok(VoteResponse {
            vote: request.vote,
            vote_granted: cause == ElectionCause::Transfer,
            last_log_id: request.last_log_id,
        })
    }

    async fn pre_vote(&self, request: VoteRequest) -> Result<VoteResponse, String> {
        Ok(VoteResponse { vote: request.vote, vote_granted: false, last_log_id: request.last_log_id })
    }

    async fn transfer_leader(&self, request: TransferLeaderRequest) -> Result<TransferLeaderResponse, String> {
        let (expected, actual) = (*request.from_leader(), vote(*request.to_node_id()));
        Ok(Err(TransferLeaderError::VoteChanged { expected, actual }))
    }

    fn snapshot_dir(&self) -> PathBuf {
        self.dir.path().to_owned()
    }

    async fn install_snapshot(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        file: SnapshotFile,
    ) -> Result<SnapshotResponse, String> {
        if vote.leader_id.term == 0 {
            return Err("not wanted".to_owned());
        }
        self.snapshots.lock().unwrap().push((meta, file));
        Ok(SnapshotResponse { vote })
    }

    async fn handle_member_request(&self, from: PeerIdentity, request: Bytes) -> Bytes {
        self.encryptions.lock().unwrap().push(from.encryption);
        if request.starts_with(b"barrier") {
            self.barrier.wait().await;
        }
        if request.starts_with(b"hold") {
            self.held_requests.add_permits(1);
            std::future::pending::<()>().await;
        }
        echo_response(&from.name, &request)
    }

    async fn handle_join(&self, from: PeerIdentity, request: Bytes) -> Bytes {
        echo_response(&from.name, &request)
    }

    fn may_enrol(&self, from: IpAddr) -> bool {
        !self.blocked_addresses.lock().unwrap().contains(&from)
    }

    fn agent_runtime(&self) -> Handle {
        self.agent_handshakes.add_permits(1);
        self.agent_runtime.lock().unwrap().clone()
    }

    fn serve_agent(&self, connection: AgentConnection) {
        self.agents.send(connection).unwrap();
    }

    fn on_rejected(&self, _from: SocketAddr, why: &str) {
        self.refusals.lock().unwrap().push(why.to_owned());
    }

    async fn handle_enrol(&self, joiner: Joiner, request: Bytes) -> Bytes {
        let Joiner { address: from, tls_exporter: exporter, .. } = joiner;
        let answered = echo_response(&from.ip().to_string(), &request);
        self.enrolments.lock().unwrap().push((exporter, request));
        answered
    }
}

/// Returns the handler's response to a request.
pub(crate) fn echo_response(from: &str, request: &[u8]) -> Bytes {
    [from.as_bytes(), b": ", request].concat().into()
}

pub(crate) struct Server {
    pub(crate) handler: Arc<Handler>,
    pub(crate) address: SocketAddr,
    pub(crate) stop: CancellationToken,
    pub(crate) task: JoinHandle<()>,
    pub(crate) info: NodeInfo,
    /// The connections of agents.
    pub(crate) agents: mpsc::UnboundedReceiver<AgentConnection>,
}

impl Server {
    /// Starts node 1, "alpha".
    pub(crate) async fn start(transport: Transport) -> Server {
        Server::start_at("127.0.0.1:0", transport, Some(CLUSTER)).await
    }

    pub(crate) async fn start_at(address: &str, transport: Transport, cluster_id: Option<[u8; 16]>) -> Server {
        Server::with_limits(address, transport, cluster_id, Limits::default()).await
    }

    pub(crate) async fn with_limits(
        address: &str,
        transport: Transport,
        cluster_id: Option<[u8; 16]>,
        limits: Limits,
    ) -> Server {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (accepted, agents) = mpsc::unbounded_channel();
        let handler = Arc::new(Handler {
            local: LocalIdentity { cluster_id, node_id: 1, name: "alpha".to_owned(), epoch: 3 },
            lease: Mutex::new(Some(Duration::from_secs(1))),
            known_nodes: Mutex::default(),
            encryptions: Mutex::default(),
            blocked_addresses: Mutex::default(),
            refusals: Mutex::default(),
            enrolments: Mutex::default(),
            dir: TempDir::new().unwrap(),
            barrier: Barrier::new(BARRIER_CALLS),
            release: Semaphore::new(0),
            handshakes: AtomicUsize::new(0),
            appends: Mutex::default(),
            snapshots: Mutex::default(),
            held_requests: Semaphore::new(0),
            agents: accepted,
            agent_runtime: Mutex::new(Handle::current()),
            agent_handshakes: Semaphore::new(0),
        });
        let stop = CancellationToken::new();
        let serving = serve(listener, transport, Arc::clone(&handler), limits, PeerMetrics::default(), stop.clone());
        let task = tokio::spawn(serving);
        let info = NodeInfo { name: "alpha".to_owned(), peer_address: address.to_string(), http_url: String::new() };
        Server { handler, address, stop, task, info, agents }
    }

    /// Breaks every connection at once, like a crash.
    pub(crate) async fn kill(self) {
        self.task.abort();
        assert!(self.task.await.unwrap_err().is_cancelled());
    }
}

pub(crate) fn client_identity() -> LocalIdentity {
    LocalIdentity { cluster_id: Some(CLUSTER), node_id: 2, name: "beta".to_owned(), epoch: 3 }
}

/// Starts a server and a client that trust each other.
pub(crate) async fn pair() -> (TestCa, Server, Pool) {
    let ca = TestCa::new();
    let server = Server::start(Transport::Tls(ca.tls("alpha"))).await;
    let pool = connect_as(Transport::Tls(ca.tls("beta")), client_identity());
    (ca, server, pool)
}

pub(crate) fn connect_as(transport: Transport, local: LocalIdentity) -> Pool {
    Pool::new(transport, local, PeerMetrics::default(), &Handle::current())
}
