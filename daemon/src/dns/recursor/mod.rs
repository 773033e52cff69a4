//! Asks the servers in `dns.recursors` for names outside of the domains of this host.
//!
//! The host first computes its own reply. If that needs a recursor, a separate task completes it, so no other query waits. Equal questions
//! share one lookup. That also ends loops: a question that a recursor sends back only waits for the lookup that caused it.
//!
//! Responses pass through unchanged, including the AD flag. One that is too large loses its additional and authority
//! records first, and is then marked as truncated. Equal queries share one lookup, so a loop causes no flood.

mod reply;
mod servers;

use super::config::DnsConfig;
use super::message;
use super::resolver::Protocol;
use super::zone::{NameCategory, Zone};
use crate::metrics::{DnsMetrics, DnsResult};
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, RData, RecordType};
use ipnet::IpNet;
use konsul_replication::clock::rate::client_ip_prefix;
use konsul_replication::clock::slots::{ClientSlot, ClientSlots};
use konsul_replication::raft::LocalFaults;
use reply::{ClientLimits, EncodedReply, FLAG_RECURSION_AVAILABLE};
use servers::{RecursorQuestion, RecursorServers};
use std::cell::RefCell;
use std::collections::HashMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::SetOnce;
use tokio::time::{sleep, timeout};
use tokio_util::task::TaskTracker;

/// Queries that wait for recursors at the same time. Further ones get SERVFAIL.
const PENDING_QUERIES_MAX: usize = 1_024;
const QUERIES_PER_CLIENT_MAX: usize = 512;
/// An alias is returned without its addresses after this time, which is enough to ask a second recursor.
const ALIAS_TIMEOUT: Duration = Duration::from_millis(1_500);
/// A failed lookup is not repeated for this time, so that the retries of a recursor cannot keep a loop alive.
const FAILURE_TTL: Duration = Duration::from_secs(1);

pub(super) struct Recursor {
    servers: Rc<RecursorServers>,
    clients: Vec<IpNet>,
    zone: Zone,
    answers_reverse: bool,
    udp_bytes_max: usize,
    metrics: DnsMetrics,
    permits: Arc<ClientSlots<IpAddr>>,
    lookups: RefCell<HashMap<RecursorQuestion, LookupResultCell>>,
    tasks: TaskTracker,
}

/// The result of a lookup; `None`: all recursors have failed.
type LookupResultCell = Rc<SetOnce<Option<EncodedReply>>>;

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
    pub(super) fn new(config: &DnsConfig, metrics: DnsMetrics, faults: LocalFaults) -> Option<Rc<Recursor>> {
        let recursion = config.recursion.as_ref()?;
        let tasks = TaskTracker::new();
        Some(Rc::new(Recursor {
            servers: RecursorServers::new(&recursion.servers, metrics.recursors_down.clone(), faults, tasks.clone()),
            clients: recursion.clients.clone(),
            zone: Zone::new(&config.domains, &config.datacenter)?,
            answers_reverse: config.answers_reverse,
            udp_bytes_max: config.udp.bytes_max,
            metrics,
            permits: ClientSlots::new(PENDING_QUERIES_MAX, QUERIES_PER_CLIENT_MAX),
            lookups: RefCell::default(),
            tasks,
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

    /// Decides whether the reply of this host needs a recursor: to replace an error, or to add the addresses behind an alias. Returns
    /// `None` if `reply` is to be sent now; its flags and its response code may have been changed.
    pub(super) fn pending_reply(
        self: &Rc<Self>,
        query: &[u8],
        reply: &mut [u8],
        client: IpAddr,
    ) -> Option<PendingReply> {
        let client = client.to_canonical();
        let is_allowed = self.clients.iter().any(|network| network.contains(&client));
        // This byte of the header has the flag for recursion, and the response code in its low four bits.
        let flags = reply.get_mut(3)?;
        if is_allowed {
            *flags |= FLAG_RECURSION_AVAILABLE;
        }
        let is_error = matches!(ResponseCode::from_low(*flags & 0xf), ResponseCode::Refused | ResponseCode::ServFail);
        if !is_error && !message::begins_with_alias(reply) {
            return None;
        }
        let local_reply = Message::from_vec(reply).ok()?;
        let wanted = if is_error { local_reply.queries.first()?.clone() } else { alias_target_question(&local_reply)? };
        if !self.may_recurse_for(&wanted) {
            return None;
        }
        let query = Message::from_vec(query).ok()?;
        let question = RecursorQuestion {
            query: wanted,
            dnssec_ok: query.edns.is_some_and(|edns| edns.flags().dnssec_ok),
            checking_disabled: query.metadata.checking_disabled,
            wants_authentic_data: query.metadata.authentic_data,
        };
        if is_allowed && let Some(permit) = self.permits.try_acquire(client_ip_prefix(client)) {
            return Some(PendingReply { recursor: Rc::clone(self), local_reply, question, _permit: permit });
        }
        // No recursor is asked, because the client may not use one or no permit is free. An alias is sent as it is.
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
        if let Some(running) = lookups.get(question) {
            return Some(Rc::clone(running));
        }
        if lookups.len() >= PENDING_QUERIES_MAX {
            return None;
        }
        let shared = LookupResultCell::default();
        lookups.insert(question.clone(), Rc::clone(&shared));
        self.tasks.spawn_local(Rc::clone(self).resolve(question.clone(), Rc::clone(&shared)));
        Some(shared)
    }

    async fn resolve(self: Rc<Self>, question: RecursorQuestion, shared: LookupResultCell) {
        let answer = self.servers.look_up(&question).await;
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
    /// Returns the complete reply: a local alias with the addresses that a recursor finds in time, or the recursor's answer in place of a
    /// local error. The query counts towards the limits until this value is dropped.
    pub(super) async fn finish(&self, protocol: Protocol) -> Option<Vec<u8>> {
        let mut local_reply = self.local_reply.clone();
        if let Some(edns) = &mut local_reply.edns {
            edns.set_dnssec_ok(self.question.dnssec_ok);
        }
        let is_alias = local_reply.metadata.response_code == ResponseCode::NoError;
        let reply = if is_alias {
            if let Ok(Some(answer)) = timeout(ALIAS_TIMEOUT, self.recursor_answer()).await
                && let Some(answer) = answer.decode()
            {
                local_reply.answers.extend(answer.answers);
            }
            EncodedReply::encode(&local_reply)?
        } else if let Some(answer) = self.recursor_answer().await {
            self.recursor.count_query(&self.question, DnsResult::Recursed);
            answer.in_place_of(&local_reply.to_vec().ok()?)?
        } else {
            self.recursor.count_query(&self.question, DnsResult::RecursorFailed);
            local_reply.metadata.response_code = ResponseCode::ServFail;
            EncodedReply::encode(&local_reply)?
        };
        // The reply of this host repeats the size that the client accepts.
        let bytes_max = match protocol {
            Protocol::Tcp => usize::MAX,
            Protocol::Udp => usize::from(local_reply.max_payload()).min(self.recursor.udp_bytes_max),
        };
        let has_edns = local_reply.edns.is_some();
        let bytes = reply.fit(ClientLimits { bytes_max, has_edns, dnssec_ok: self.question.dnssec_ok });
        if reply::is_truncated(&bytes) {
            self.recursor.metrics.truncated_replies.inc();
        }
        Some(bytes)
    }

    async fn recursor_answer(&self) -> Option<EncodedReply> {
        let lookup = self.recursor.join_or_start_lookup(&self.question)?;
        lookup.wait().await.clone()
    }
}
