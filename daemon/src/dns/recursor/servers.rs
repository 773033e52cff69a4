//! Sends a question to the recursors, and notices those that do not answer.
//!
//! An error or a late reply does not show that a recursor fails, because some names are broken. So the recursor is then probed with
//! questions that have had an answer. Any answer, to a probe or to a client, ends its failure.

use super::reply::{self, EncodedReply};
use crate::dns::message;
use crate::metrics::Gauge;
use crate::open_files;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use konsul_api::number::to_u64;
use konsul_replication::raft::{LocalFault, LocalFaults};
use std::cell::{Cell, RefCell};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::TaskTracker;

/// The next recursor is asked too after this time without a reply. A probe waits as long.
const NEXT_RECURSOR_DELAY: Duration = Duration::from_secs(1);
/// Stub resolvers give up after five seconds.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(4);
/// The shortest time between two rounds of probes of one recursor.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest time between two warnings about lookups that timed out.
const TIMEOUT_WARNING_INTERVAL: Duration = Duration::from_secs(600);
/// The largest reply over UDP that is not fragmented on usual paths.
const UDP_PAYLOAD_BYTES_MAX: u16 = 1_232;

/// The parts of a query that recursors receive.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct RecursorQuestion {
    pub(super) query: Query,
    pub(super) dnssec_ok: bool,
    pub(super) checking_disabled: bool,
    pub(super) wants_authentic_data: bool,
}

impl RecursorQuestion {
    fn for_root_servers() -> RecursorQuestion {
        let query = Query::query(Name::root(), RecordType::NS);
        RecursorQuestion { query, dnssec_ok: false, checking_disabled: false, wants_authentic_data: false }
    }
}

/// The servers in `dns.recursors`.
pub(super) struct RecursorServers {
    servers: Vec<Rc<Server>>,
    down_count: Gauge,
    faults: LocalFaults,
    timeout_warned_at: Cell<Option<Instant>>,
    /// Owns the probes.
    tasks: TaskTracker,
}

struct Server {
    address: SocketAddr,
    health: Cell<Health>,
    is_probed: Cell<bool>,
    /// Omits questions whose answer took longer than a probe waits.
    last_answered: RefCell<Option<RecursorQuestion>>,
}

impl Server {
    fn new(address: SocketAddr) -> Server {
        Server { address, health: Cell::new(Health::Up), is_probed: Cell::default(), last_answered: RefCell::default() }
    }

    async fn ask(&self, question: &RecursorQuestion) -> io::Result<EncodedReply> {
        let began = Instant::now();
        let answer = query_recursor(self.address, question).await?;
        if began.elapsed() < NEXT_RECURSOR_DELAY {
            self.last_answered.replace(Some(question.clone()));
        }
        Ok(answer)
    }
}

/// The better one is greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    /// The server is asked last.
    Silent,
    /// The server replies only with errors. That costs no time, and it may know other names, so it keeps its place.
    Failing,
    Up,
}

impl RecursorServers {
    pub(super) fn new(
        addresses: &[SocketAddr],
        down_count: Gauge,
        faults: LocalFaults,
        tasks: TaskTracker,
    ) -> Rc<RecursorServers> {
        let servers = addresses.iter().map(|address| Rc::new(Server::new(*address))).collect();
        Rc::new(RecursorServers { servers, down_count, faults, timeout_warned_at: Cell::default(), tasks })
    }

    /// Returns the first answer; `None`: all recursors have failed.
    pub(super) async fn look_up(self: &Rc<Self>, question: &RecursorQuestion) -> Option<EncodedReply> {
        match timeout(LOOKUP_TIMEOUT, self.first_answer(question)).await {
            Ok(answer) => answer,
            Err(_elapsed) => {
                self.warn_of_timeout();
                None
            }
        }
    }

    fn warn_of_timeout(&self) {
        if self.timeout_warned_at.get().is_none_or(|at| at.elapsed() >= TIMEOUT_WARNING_INTERVAL) {
            self.timeout_warned_at.set(Some(Instant::now()));
            let recursors: Vec<String> = self.servers.iter().map(|server| server.address.to_string()).collect();
            tracing::warn!(
                recursors = recursors.join(", "),
                "no recursor answered a query in time; check that they work, and do not send queries back to this host"
            );
        }
    }

    /// Asks the servers in their order, and then once more, because a datagram may be lost. Silent servers come last. The next attempt
    /// begins after a failure or after `NEXT_RECURSOR_DELAY`, while the earlier ones continue. Returns `None` if all attempts fail.
    async fn first_answer(self: &Rc<Self>, question: &RecursorQuestion) -> Option<EncodedReply> {
        let mut order: Vec<&Rc<Server>> = self.servers.iter().collect();
        order.sort_by_key(|server| server.health.get() == Health::Silent);
        let mut servers = order.iter().chain(&order).copied();
        let mut attempts = FuturesUnordered::new();
        loop {
            let newest = servers.next();
            if let Some(server) = newest {
                attempts.push(async move { (server, server.ask(question).await) });
            }
            // A server that fails, or that does not reply in time, is probed in the background.
            let to_probe = match timeout(NEXT_RECURSOR_DELAY, attempts.next()).await {
                Ok(Some((server, Ok(answer)))) => {
                    self.set_health(server, Health::Up);
                    return Some(answer);
                }
                Ok(Some((server, Err(error)))) => {
                    tracing::debug!(recursor = %server.address, %error, "a recursor has no answer");
                    Some(server)
                }
                Ok(None) => return None,
                Err(_elapsed) => newest,
            };
            if let Some(server) = to_probe
                && !server.is_probed.get()
            {
                server.is_probed.set(true);
                self.tasks.spawn_local(Rc::clone(self).probe_until_up(Rc::clone(server)));
            }
        }
    }

    /// Probes a server in rounds, and records the best result of each round as its health. Ends if the server is up after the pause that
    /// follows a round.
    async fn probe_until_up(self: Rc<Self>, server: Rc<Server>) {
        loop {
            let questions = self.probe_questions();
            let mut health = Health::Silent;
            // Twice, because a datagram may be lost.
            for question in questions.iter().chain(&questions) {
                health = health.max(probe(server.address, question).await);
                if health == Health::Up {
                    break;
                }
            }
            self.set_health(&server, health);
            sleep(PROBE_INTERVAL).await;
            if server.health.get() == Health::Up {
                server.is_probed.set(false);
                return;
            }
        }
    }

    /// Returns the last question that each server has answered, or else that for the root servers.
    fn probe_questions(&self) -> Vec<RecursorQuestion> {
        let answered: Vec<_> = self.servers.iter().filter_map(|server| server.last_answered.borrow().clone()).collect();
        if answered.is_empty() { vec![RecursorQuestion::for_root_servers()] } else { answered }
    }

    /// Records the health of a server. A change is logged, and updates the metric and the fault of this node.
    fn set_health(&self, server: &Server, health: Health) {
        if server.health.replace(health) == health {
            return;
        }
        let recursor = server.address;
        match health {
            Health::Silent => {
                tracing::warn!(%recursor, "a recursor does not reply; it is asked last until it replies again");
            }
            Health::Failing => tracing::warn!(%recursor, "a recursor replies only with errors; check its access list"),
            Health::Up => tracing::info!(%recursor, "a recursor replies again"),
        }
        let silent = self.servers.iter().filter(|server| server.health.get() == Health::Silent);
        self.down_count.set(to_u64(silent.count()));
        self.faults.set("recursors", self.current_fault());
    }

    /// Returns the fault that names the servers that are not up, if there are any.
    fn current_fault(&self) -> Option<LocalFault> {
        let failed = self.servers.iter().filter(|server| server.health.get() != Health::Up);
        let failed: Vec<String> = failed.map(|server| server.address.to_string()).collect();
        if failed.is_empty() {
            return None;
        }
        let text = if failed.len() == self.servers.len() {
            "has no working DNS recursor"
        } else {
            "has a failing DNS recursor"
        };
        let cause = format!("no answers from {}; check dns.recursors", failed.join(", "));
        Some(LocalFault { text: text.to_owned(), cause, prevents_serving: false })
    }
}

/// A lack of sockets on this host says nothing against the server.
async fn probe(server: SocketAddr, question: &RecursorQuestion) -> Health {
    let Ok(socket) = open_socket(server).await else { return Health::Up };
    match timeout(NEXT_RECURSOR_DELAY, ask_over_udp(socket, server, &mut build_query(question))).await {
        Ok(Ok(reply)) if reply::error_code(&reply).is_none() => Health::Up,
        Ok(Ok(_)) => Health::Failing,
        Ok(Err(_)) | Err(_) => Health::Silent,
    }
}

fn build_query(question: &RecursorQuestion) -> Message {
    let mut query = Message::new(rand::random(), MessageType::Query, OpCode::Query);
    query.metadata.recursion_desired = true;
    query.metadata.checking_disabled = question.checking_disabled;
    query.metadata.authentic_data = question.wants_authentic_data;
    let mut edns = Edns::new();
    edns.set_max_payload(UDP_PAYLOAD_BYTES_MAX).set_dnssec_ok(question.dnssec_ok);
    query.add_query(question.query.clone()).set_edns(edns);
    query
}

async fn query_recursor(server: SocketAddr, question: &RecursorQuestion) -> io::Result<EncodedReply> {
    let mut query = build_query(question);
    let mut bytes = ask_over_udp(open_socket(server).await?, server, &mut query).await?;
    if reply::is_truncated(&bytes) {
        bytes = exchange_over_tcp(server, &query.to_vec().map_err(io::Error::other)?).await?;
    }
    if let Some(code) = reply::error_code(&bytes) {
        return Err(io::Error::other(code.to_string()));
    }
    EncodedReply::parse(bytes).ok_or_else(|| io::Error::other("the reply is incomplete, or has an error of EDNS"))
}

/// Opens a new port for each query, so that a forged reply has to match both the port and the id.
async fn open_socket(server: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    if open_files::uses_reserved_fd(&socket) {
        return Err(io::Error::other("too many queries for the limit of open files"));
    }
    Ok(socket)
}

/// Sends the query and returns the reply. If the server does not understand EDNS, removes it from `query` and asks once more (RFC 6891,
/// 6.2.2).
async fn ask_over_udp(socket: UdpSocket, server: SocketAddr, query: &mut Message) -> io::Result<Vec<u8>> {
    socket.connect(server).await?;
    loop {
        let reply = exchange_over_udp(&socket, &query.to_vec().map_err(io::Error::other)?).await?;
        let may_reject_edns = query.edns.is_some() && reply::error_code(&reply) == Some(ResponseCode::FormErr);
        if !may_reject_edns {
            return Ok(reply);
        }
        query.edns = None;
    }
}

async fn exchange_over_udp(socket: &UdpSocket, query: &[u8]) -> io::Result<Vec<u8>> {
    socket.send(query).await?;
    let mut bytes = vec![0; usize::from(UDP_PAYLOAD_BYTES_MAX)];
    loop {
        let length = socket.recv(&mut bytes).await?;
        if reply::is_reply_to(query, &bytes[..length]) {
            bytes.truncate(length);
            return Ok(bytes);
        }
    }
}

async fn exchange_over_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&message::with_length_prefix(query)).await?;
    let mut bytes = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut bytes).await?;
    if reply::is_reply_to(query, &bytes) {
        Ok(bytes)
    } else {
        Err(io::Error::other("the reply does not match the query"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asks a recursor that does not know EDNS, and replies after a delay. Returns whether probes would repeat the question.
    async fn ask_old_recursor(delay: Duration) -> bool {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let server = Server::new(socket.local_addr().unwrap());
        let serve = async {
            for code in [ResponseCode::FormErr, ResponseCode::NXDomain] {
                let mut bytes = [0; 512];
                let (length, client) = socket.recv_from(&mut bytes).await.unwrap();
                let mut reply = Message::from_vec(&bytes[..length]).unwrap();
                assert_eq!(reply.edns.take().is_some(), code == ResponseCode::FormErr);
                reply.metadata.message_type = MessageType::Response;
                reply.metadata.response_code = code;
                sleep(delay).await;
                socket.send_to(&reply.to_vec().unwrap(), client).await.unwrap();
            }
        };
        tokio::join!(serve, async { server.ask(&RecursorQuestion::for_root_servers()).await.unwrap() });
        server.last_answered.take().is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn a_recursor_without_edns_answers() {
        assert!(ask_old_recursor(Duration::ZERO).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_name_does_not_become_a_probe() {
        assert!(!ask_old_recursor(NEXT_RECURSOR_DELAY).await);
    }
}
