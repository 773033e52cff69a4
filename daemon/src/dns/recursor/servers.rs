//! Sends a question to the recursors, and notices those that do not answer.
//!
//! An error or a late reply does not show that a recursor fails, because some names are broken. So the recursor is then probed with
//! questions that have had an answer. Any answer, to a probe or to a client, ends its failure.

use super::reply::{self, EncodedReply};
use crate::dns::message;
use crate::metrics::Gauge;
use crate::open_files;
use crate::raft::{LocalFault, LocalFaults};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RecordType};
use konsul_api::number::to_u64;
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
    last_answered: RefCell<Option<RecursorQuestion>>,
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
        let server = |address: &SocketAddr| {
            Rc::new(Server {
                address: *address,
                health: Cell::new(Health::Up),
                is_probed: Cell::default(),
                last_answered: RefCell::default(),
            })
        };
        let servers = addresses.iter().map(server).collect();
        Rc::new(RecursorServers { servers, down_count, faults, timeout_warned_at: Cell::default(), tasks })
    }

    /// Returns the first answer; `None`: all recursors have failed.
    pub(super) async fn look_up(self: &Rc<Self>, question: &RecursorQuestion) -> Option<EncodedReply> {
        timeout(LOOKUP_TIMEOUT, self.first_answer(question)).await.unwrap_or_else(|_elapsed| {
            self.warn_of_timeout();
            None
        })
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

    /// Asks the servers in their order, and then once more, because a datagram may be lost.
    async fn first_answer(self: &Rc<Self>, question: &RecursorQuestion) -> Option<EncodedReply> {
        let mut order: Vec<&Rc<Server>> = self.servers.iter().collect();
        order.sort_by_key(|server| server.health.get() == Health::Silent);
        let mut servers = order.iter().chain(&order).copied();
        let mut attempts = FuturesUnordered::new();
        loop {
            let newest = servers.next();
            attempts
                .extend(newest.map(|server| async move { (server, query_recursor(server.address, question).await) }));
            let failed = match timeout(NEXT_RECURSOR_DELAY, attempts.next()).await {
                Err(_elapsed) => newest,
                Ok(ended) => match ended? {
                    (server, Ok(answer)) => {
                        server.last_answered.replace(Some(question.clone()));
                        self.set_health(server, Health::Up);
                        return Some(answer);
                    }
                    (server, Err(error)) => {
                        tracing::debug!(recursor = %server.address, %error, "a recursor has no answer");
                        Some(server)
                    }
                },
            };
            if let Some(server) = failed.filter(|server| !server.is_probed.replace(true)) {
                self.tasks.spawn_local(Rc::clone(self).probe_until_up(Rc::clone(server)));
            }
        }
    }

    async fn probe_until_up(self: Rc<Self>, server: Rc<Server>) {
        loop {
            let questions = self.probe_questions();
            let mut health = Health::Silent;
            // Twice, because a datagram may be lost.
            for question in questions.iter().chain(&questions) {
                if health != Health::Up {
                    health = health.max(probe(server.address, question).await);
                }
            }
            self.set_health(&server, health);
            sleep(PROBE_INTERVAL).await;
            if server.health.get() == Health::Up {
                return server.is_probed.set(false);
            }
        }
    }

    /// Returns the last question that each server has answered, or else that for the root servers.
    fn probe_questions(&self) -> Vec<RecursorQuestion> {
        let answered: Vec<_> = self.servers.iter().filter_map(|server| server.last_answered.borrow().clone()).collect();
        if !answered.is_empty() {
            return answered;
        }
        let query = Query::query(Name::root(), RecordType::NS);
        vec![RecursorQuestion { query, dnssec_ok: false, checking_disabled: false, wants_authentic_data: false }]
    }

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
        let failed = self.servers.iter().filter(|server| server.health.get() != Health::Up);
        let failed: Vec<String> = failed.map(|server| server.address.to_string()).collect();
        let text = if failed.len() == self.servers.len() {
            "has no working DNS recursor"
        } else {
            "has a failing DNS recursor"
        };
        let cause = format!("no answers from {}; check dns.recursors", failed.join(", "));
        let fault = LocalFault { text: text.to_owned(), cause, prevents_serving: false };
        self.faults.set("recursors", (!failed.is_empty()).then_some(fault));
    }
}

/// A lack of sockets on this host says nothing against the server.
async fn probe(server: SocketAddr, question: &RecursorQuestion) -> Health {
    let (Ok(socket), Ok(query)) = (open_socket(server).await, encode_query(question)) else { return Health::Up };
    match timeout(NEXT_RECURSOR_DELAY, exchange_over_udp(socket, server, &query)).await {
        Ok(Ok(reply)) if reply::error_code(&reply).is_none() => Health::Up,
        Ok(Ok(_)) => Health::Failing,
        Ok(Err(_)) | Err(_) => Health::Silent,
    }
}

fn encode_query(question: &RecursorQuestion) -> io::Result<Vec<u8>> {
    let mut query = Message::new(rand::random(), MessageType::Query, OpCode::Query);
    query.metadata.recursion_desired = true;
    query.metadata.checking_disabled = question.checking_disabled;
    query.metadata.authentic_data = question.wants_authentic_data;
    let mut edns = Edns::new();
    edns.set_max_payload(UDP_PAYLOAD_BYTES_MAX).set_dnssec_ok(question.dnssec_ok);
    query.add_query(question.query.clone()).set_edns(edns);
    query.to_vec().map_err(io::Error::other)
}

async fn query_recursor(server: SocketAddr, question: &RecursorQuestion) -> io::Result<EncodedReply> {
    let query = encode_query(question)?;
    let mut bytes = exchange_over_udp(open_socket(server).await?, server, &query).await?;
    if reply::is_truncated(&bytes) {
        bytes = exchange_over_tcp(server, &query).await?;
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

async fn exchange_over_udp(socket: UdpSocket, server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    socket.connect(server).await?;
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
