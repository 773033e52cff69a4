//! Asks the servers in `dns.recursors` for names outside of the domains of this host.
//!
//! The host first computes its own reply. If that needs a recursor, a separate task completes it, so no other query waits. Equal questions
//! share one lookup. That also ends loops: a question that a recursor sends back only waits for the lookup that caused it.

use super::config::{DnsConfig, Recursion};
use super::message;
use super::zone::{NameCategory, Zone};
use crate::clock::rate::client_ip_prefix;
use crate::clock::slots::{ClientSlot, ClientSlots};
use crate::metrics::{DnsMetrics, DnsResult};
use crate::open_files;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, RData, RecordType};
use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::SetOnce;
use tokio::time::{sleep, timeout};
use tokio_util::task::TaskTracker;

/// Queries that wait for recursors at the same time. Further ones get SERVFAIL.
const PENDING_QUERIES_MAX: usize = 1_024;
const QUERIES_PER_CLIENT_MAX: usize = 512;
/// The next recursor is asked too after this time without a reply.
const NEXT_RECURSOR_DELAY: Duration = Duration::from_secs(1);
/// Stub resolvers give up after five seconds.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(4);
/// An alias is returned without its addresses after this time, which is enough to ask a second recursor.
const ALIAS_TIMEOUT: Duration = Duration::from_millis(1_500);
/// A failed lookup is not repeated for this time, so that the retries of a recursor cannot keep a loop alive.
const FAILURE_TTL: Duration = Duration::from_secs(1);
/// The largest reply over UDP that is not fragmented on usual paths.
const UDP_PAYLOAD_BYTES_MAX: u16 = 1_232;
/// The flag in the fourth byte of a reply.
const FLAG_RECURSION_AVAILABLE: u8 = 0x80;

pub(super) struct Recursor {
    config: Recursion,
    zone: Zone,
    answers_reverse: bool,
    udp_bytes_max: usize,
    metrics: DnsMetrics,
    permits: Arc<ClientSlots<IpAddr>>,
    lookups: RefCell<HashMap<RecursorQuestion, LookupResultCell>>,
    tasks: TaskTracker,
}

/// The result of a lookup; `None`: all recursors have failed.
type LookupResultCell = Rc<SetOnce<Option<Message>>>;

/// The parts of a query that recursors receive.
#[derive(Clone, PartialEq, Eq, Hash)]
struct RecursorQuestion {
    query: Query,
    dnssec_ok: bool,
    checking_disabled: bool,
}

/// A reply that needs the answer of a recursor.
pub(super) struct PendingReply {
    recursor: Rc<Recursor>,
    /// The reply of this host: an error, or an alias.
    local_reply: Message,
    question: RecursorQuestion,
    _permit: ClientSlot<IpAddr>,
}

impl Recursor {
    /// Returns `None` if no recursor is configured.
    pub(super) fn new(config: &DnsConfig, metrics: DnsMetrics) -> Option<Rc<Recursor>> {
        Some(Rc::new(Recursor {
            config: config.recursion.clone()?,
            zone: Zone::new(&config.domains, &config.datacenter)?,
            answers_reverse: config.answers_reverse,
            udp_bytes_max: config.udp.bytes_max,
            metrics,
            permits: ClientSlots::new(PENDING_QUERIES_MAX, QUERIES_PER_CLIENT_MAX),
            lookups: RefCell::default(),
            tasks: TaskTracker::new(),
        }))
    }

    /// Returns whether the catalog cannot have this name.
    pub(super) fn is_outside_zone(&self, query: &Query) -> bool {
        match self.zone.category(query.name()) {
            NameCategory::InOwnDomain(_) => false,
            NameCategory::Reverse(address) => address.is_none() || !self.answers_reverse,
            NameCategory::Foreign => true,
        }
    }

    /// Returns whether recursors are asked if this host has no answer. Such a query is counted here.
    pub(super) fn may_recurse_for(&self, query: &Query) -> bool {
        matches!(query.query_class(), DNSClass::IN | DNSClass::ANY)
            && !matches!(query.query_type(), RecordType::AXFR | RecordType::IXFR)
            && !matches!(self.zone.category(query.name()), NameCategory::InOwnDomain(_))
    }

    /// Returns the rest of the work for the reply of this host. Returns `None` if `reply` is to be sent now.
    pub(super) fn pending_reply(
        self: &Rc<Self>,
        query: &[u8],
        reply: &mut [u8],
        client: IpAddr,
    ) -> Option<PendingReply> {
        let client = client.to_canonical();
        let is_allowed = self.config.clients.iter().any(|network| network.contains(&client));
        let flags = reply.get_mut(3)?;
        if is_allowed {
            *flags |= FLAG_RECURSION_AVAILABLE;
        }
        let is_error = matches!(ResponseCode::from_low(*flags & 0xf), ResponseCode::Refused | ResponseCode::ServFail);
        if !is_error && !message::begins_with_alias(reply) {
            return None;
        }
        let local_reply = Message::from_vec(reply).ok()?;
        let wanted = if is_error { local_reply.queries.first().cloned() } else { alias_target_question(&local_reply) };
        let question = RecursorQuestion {
            query: wanted.filter(|wanted| self.may_recurse_for(wanted))?,
            dnssec_ok: Message::from_vec(query).ok()?.edns.is_some_and(|edns| edns.flags().dnssec_ok),
            checking_disabled: local_reply.metadata.checking_disabled,
        };
        if is_allowed && let Some(permit) = self.permits.try_acquire(client_ip_prefix(client)) {
            return Some(PendingReply { recursor: Rc::clone(self), local_reply, question, _permit: permit });
        }
        if is_error && is_allowed {
            reply[3] = (reply[3] & 0xf0) | ResponseCode::ServFail.low();
            self.count_query(&question, DnsResult::RecursorFailed);
        } else if is_error {
            self.count_query(&question, DnsResult::Refused);
        }
        None
    }

    fn count_query(&self, question: &RecursorQuestion, result: DnsResult) {
        self.metrics.count_query(message::type_metric_label(question.query.query_type()), result);
    }

    /// Returns the lookup of this question, and starts it if necessary. Returns `None` if there are too many.
    fn join_or_start_lookup(self: &Rc<Self>, question: &RecursorQuestion) -> Option<LookupResultCell> {
        let mut lookups = self.lookups.borrow_mut();
        if lookups.contains_key(question) || lookups.len() >= PENDING_QUERIES_MAX {
            return lookups.get(question).cloned();
        }
        let shared = LookupResultCell::default();
        lookups.insert(question.clone(), Rc::clone(&shared));
        self.tasks.spawn_local(Rc::clone(self).resolve(question.clone(), Rc::clone(&shared)));
        Some(shared)
    }

    async fn resolve(self: Rc<Self>, question: RecursorQuestion, shared: LookupResultCell) {
        let answer = timeout(LOOKUP_TIMEOUT, first_answer(&self.config.servers, &question)).await.ok().flatten();
        let has_failed = answer.is_none();
        shared.set(answer).expect("a lookup has one task");
        if has_failed {
            sleep(FAILURE_TTL).await;
        }
        self.lookups.borrow_mut().remove(&question);
    }
}

/// Returns the question for the addresses behind the last alias of a reply, if the client wants them.
fn alias_target_question(reply: &Message) -> Option<Query> {
    let kind = reply.queries.first()?.query_type();
    let RData::CNAME(target) = &reply.answers.last()?.data else { return None };
    let is_wanted = reply.metadata.recursion_desired && matches!(kind, RecordType::A | RecordType::AAAA);
    is_wanted.then(|| Query::query(target.0.clone(), kind))
}

impl PendingReply {
    /// Returns the complete reply. The query counts towards the limits until this value is dropped.
    pub(super) async fn finish(&self, is_tcp: bool) -> Option<Vec<u8>> {
        let answer = async { self.recursor.join_or_start_lookup(&self.question)?.wait().await.clone() };
        let mut reply = self.local_reply.clone();
        if reply.metadata.response_code == ResponseCode::NoError {
            let answer = timeout(ALIAS_TIMEOUT, answer).await.ok().flatten();
            reply.answers.extend(answer.into_iter().flat_map(|answer| answer.answers));
        } else if let Some(answer) = answer.await {
            self.recursor.count_query(&self.question, DnsResult::Recursed);
            reply.metadata.response_code = answer.metadata.response_code;
            reply.answers = answer.answers;
            reply.authorities = answer.authorities;
            reply.additionals = answer.additionals;
        } else {
            self.recursor.count_query(&self.question, DnsResult::RecursorFailed);
            reply.metadata.response_code = ResponseCode::ServFail;
        }
        if let Some(edns) = &mut reply.edns {
            edns.set_dnssec_ok(self.question.dnssec_ok);
        }
        let bytes = reply.to_vec().ok()?;
        // The reply of this host repeats the size that the client accepts.
        if is_tcp || bytes.len() <= usize::from(reply.max_payload()).min(self.recursor.udp_bytes_max) {
            return Some(bytes);
        }
        self.recursor.metrics.truncated_replies.inc();
        reply.truncate().to_vec().ok()
    }
}

/// Asks the servers in their order, and then once more, because a datagram may be lost.
async fn first_answer(servers: &[SocketAddr], question: &RecursorQuestion) -> Option<Message> {
    let mut servers = servers.iter().chain(servers);
    let mut attempts = FuturesUnordered::new();
    loop {
        attempts.extend(servers.next().map(|server| async move { (server, query_recursor(*server, question).await) }));
        let Ok(ended) = timeout(NEXT_RECURSOR_DELAY, attempts.next()).await else { continue };
        match ended? {
            (_, Ok(answer)) => return Some(answer),
            (server, Err(error)) => tracing::debug!(%server, %error, "a recursor has no answer"),
        }
    }
}

async fn query_recursor(server: SocketAddr, question: &RecursorQuestion) -> io::Result<Message> {
    let mut query = Message::new(rand::random(), MessageType::Query, OpCode::Query);
    query.metadata.recursion_desired = true;
    query.metadata.checking_disabled = question.checking_disabled;
    let mut edns = Edns::new();
    edns.set_max_payload(UDP_PAYLOAD_BYTES_MAX).set_dnssec_ok(question.dnssec_ok);
    query.add_query(question.query.clone()).set_edns(edns);
    let mut answer = exchange_over_udp(server, &query).await?;
    if answer.metadata.truncation {
        answer = exchange_over_tcp(server, &query).await?;
    }
    match answer.metadata.response_code {
        ResponseCode::NoError | ResponseCode::NXDomain => Ok(answer),
        code => Err(io::Error::other(code.to_string())),
    }
}

/// Uses a new port for each query, so that a forged reply has to match both the port and the id.
async fn exchange_over_udp(server: SocketAddr, query: &Message) -> io::Result<Message> {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    if open_files::uses_reserved_fd(&socket) {
        return Err(io::Error::other("too many queries for the limit of open files"));
    }
    socket.connect(server).await?;
    socket.send(&query.to_vec().map_err(io::Error::other)?).await?;
    let mut bytes = vec![0; usize::from(UDP_PAYLOAD_BYTES_MAX)];
    loop {
        let length = socket.recv(&mut bytes).await?;
        if let Some(answer) = parse_matching_reply(query, &bytes[..length]) {
            return Ok(answer);
        }
    }
}

async fn exchange_over_tcp(server: SocketAddr, query: &Message) -> io::Result<Message> {
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&message::with_length_prefix(&query.to_vec().map_err(io::Error::other)?)).await?;
    let mut bytes = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut bytes).await?;
    parse_matching_reply(query, &bytes).ok_or_else(|| io::Error::other("the reply does not match the query"))
}

fn parse_matching_reply(query: &Message, bytes: &[u8]) -> Option<Message> {
    let reply = Message::from_vec(bytes).ok().filter(|reply| reply.metadata.message_type == MessageType::Response)?;
    (reply.metadata.id == query.metadata.id && reply.queries == query.queries).then_some(reply)
}
