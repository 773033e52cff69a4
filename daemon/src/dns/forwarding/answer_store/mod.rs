//! The newest answer to each question that clients of an agent have asked.
//!
//! A server sends each change of the answers to repeated questions (see `subscription`), so most queries need no server. The replies to
//! forwarded queries are stored in the same entries, and replace the servers in an outage, or a datacenter whose link is down.

pub(super) mod reply_parser;
#[cfg(test)]
mod tests;

use super::subscription::{QUESTIONS_MAX, ServerFreshness, put_query};
use crate::dns::cache::initial_entry_order;
use crate::dns::message::{self, Request, TransportLimits};
use crate::dns::records::Reply;
use crate::upstream::{Connectivity, Freshness, LinkGrant};
use hickory_proto::op::Query;
use hickory_proto::rr::RecordType;
use konsul_state::Index;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use reply_parser::{is_name_error, is_server_failure, is_truncated, parse_reply};
use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// The most entries. After an eviction, those of 5,000 names remain, for which resolvers ask A and AAAA.
const ENTRIES_MAX: usize = 12_000;
/// The size of the queries and answers outside the subscription, whose size the server limits.
const BYTES_MAX: usize = 16 << 20;
/// An eviction frees this fraction of each limit, because it sorts all entries.
const EVICTED_SHARE_DIVISOR: usize = 16;
/// A question is no longer subscribed to if no client has asked it for this time.
pub(in crate::dns) const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long an answer is still used while the questions are sent again. Otherwise a server that restarts would make all its hosts forward
/// all their queries, just when the other servers have to accept them.
const RESUBSCRIBE_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// The view that this host has of its cluster at one time.
#[derive(Debug, Clone, Copy)]
pub(in crate::dns) struct UpstreamStatus {
    pub(in crate::dns) now: Instant,
    pub(in crate::dns) connectivity: Connectivity,
    /// Whether every server has failed. `connectivity` shows an outage earlier, while only the server in use hangs.
    pub(in crate::dns) have_all_servers_failed: bool,
    /// The time since a server with a leader last answered.
    pub(in crate::dns) since_leader_contact: Option<Duration>,
    /// Changes whenever the permissions may have changed on which the answer depends.
    pub(in crate::dns) acl_version: u64,
}

/// The reply of a server to a forwarded query.
#[derive(Default)]
pub(in crate::dns) struct UpstreamReply {
    pub(in crate::dns) message: Vec<u8>,
    /// The answer from which the addresses in the message were chosen, if the server has sent it.
    pub(in crate::dns) all_addresses: Option<Reply>,
    /// `None`: the server does not report it.
    pub(in crate::dns) source: Option<ServerFreshness>,
    /// [`UpstreamStatus::acl_version`] before the query was sent.
    pub(in crate::dns) acl_version: u64,
    /// Set if the reply is that of another datacenter, or if the link to it is down.
    pub(in crate::dns) link_grant: Option<LinkGrant>,
    /// Whether the instances of a prepared query are all being drained.
    pub(in crate::dns) has_only_drained: bool,
}

pub(in crate::dns) struct AnswerStore {
    /// The entries are on the heap, because more than half of the table may be empty.
    entries: HashMap<Query, Box<QuestionEntry>>,
    /// An upper bound of the size that [`BYTES_MAX`] limits. Each eviction makes it exact.
    bytes_bound: usize,
    /// The limits for replies over UDP.
    udp_limits: TransportLimits,
    /// No older answer is used.
    max_stale: Option<Duration>,
    /// [`UpstreamStatus::acl_version`] when the subscribed questions were sent.
    acl_version: u64,
    random: SmallRng,
}

struct QuestionEntry {
    /// A query with this question.
    query: Vec<u8>,
    last_asked: Instant,
    /// Whether it was asked twice. Names that are asked once, such as those that a resolver guesses, are not worth a subscription.
    is_repeated: bool,
    /// Whether it is among the questions that were sent to a server last.
    is_in_last_subscription: bool,
    answer: Option<StoredAnswer>,
    subscription: SubscriptionState,
}

struct StoredAnswer {
    content: AnswerContent,
    freshness: Freshness,
    acl_version: u64,
    /// `None`: the answer is about this datacenter.
    link_grant: Option<LinkGrant>,
}

enum AnswerContent {
    /// An answer that a server has sent for a subscription, with a permutation of its entries.
    Subscribed(Reply, Vec<u32>),
    /// The reply to a forwarded query. It is only parsed if no server answers the next one.
    Forwarded(Vec<u8>),
    /// The answer from which a server has chosen the addresses for a forwarded query.
    ForwardedAddresses(Reply),
    /// The answer has changed to one that this host does not know.
    Outdated,
}

/// Whether a server reports the changes of an answer.
enum SubscriptionState {
    Off,
    On,
    /// The server has this answer, but this host already has one from a later state. It applies when the server has reached that state.
    ServerBehind(Box<Reply>),
    /// A server reported them until this time.
    Ended(Instant),
}

/// Returns whether this may name a prepared query, which can have the permissions of a token. Such questions are not subscribed to.
pub(in crate::dns) fn may_be_prepared_query(question: &Query) -> bool {
    question.name().iter().any(|label| label.eq_ignore_ascii_case(b"query"))
}

impl AnswerContent {
    fn subscribed(reply: Reply) -> AnswerContent {
        let order = initial_entry_order(&reply);
        AnswerContent::Subscribed(reply, order)
    }

    /// Returns the reply to a query, unless the answer is not known.
    fn reply(&mut self, request: &Request, transport: TransportLimits, random: &mut SmallRng) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        match self {
            AnswerContent::Subscribed(reply, order) => {
                message::write_reply(&mut out, request, reply, order, transport, random);
            }
            AnswerContent::Forwarded(message) => {
                // A prepared query may have sorted its answers.
                let is_ordered = may_be_prepared_query(&request.question);
                let reply = Reply { is_ordered, ..parse_reply(message, &request.question)? };
                message::write_reply(&mut out, request, &reply, &mut initial_entry_order(&reply), transport, random);
            }
            AnswerContent::ForwardedAddresses(reply) => {
                message::write_reply(&mut out, request, reply, &mut initial_entry_order(reply), transport, random);
            }
            AnswerContent::Outdated => return None,
        }
        Some(out)
    }

    fn is_truncated(&self) -> bool {
        matches!(self, AnswerContent::Forwarded(message) if is_truncated(message))
    }

    fn memory_bytes(&self) -> usize {
        match self {
            AnswerContent::Subscribed(reply, _) | AnswerContent::ForwardedAddresses(reply) => reply.memory_bytes(),
            AnswerContent::Forwarded(message) => message.len(),
            AnswerContent::Outdated => 0,
        }
    }
}

impl QuestionEntry {
    fn memory_bytes(&self) -> usize {
        self.query.len() + self.answer.as_ref().map_or(0, |answer| answer.content.memory_bytes())
    }

    fn is_unused(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last_asked) >= IDLE_TIMEOUT
    }

    fn is_subscribed(&self) -> bool {
        matches!(self.subscription, SubscriptionState::On | SubscriptionState::ServerBehind(_))
    }

    /// Returns whether a server reports the changes of the answer, or did so and is asked to continue. Other answers may have any age.
    fn is_subscribed_or_resubscribing(&self) -> bool {
        self.is_subscribed()
            || (self.is_in_last_subscription && matches!(self.subscription, SubscriptionState::Ended(_)))
    }

    /// Returns whether the question should leave or join the subscription.
    fn needs_resubscribe(&self, now: Instant) -> bool {
        if self.is_in_last_subscription { self.is_unused(now) } else { self.is_repeated }
    }

    /// Drops an answer that had been unused for too long when a server last responded. So none expires during an outage.
    fn expire_if_unused(&mut self, status: &UpstreamStatus) {
        let Some(silence) = status.since_leader_contact else { return };
        let Some(last_contact) = status.now.checked_sub(silence) else { return };
        if !self.is_subscribed_or_resubscribing() && self.is_unused(last_contact) {
            self.answer = None;
        }
    }

    /// Returns the answer, unless clients may have lost the permission to read it.
    fn answer(&mut self, acl_version: u64) -> Option<&mut StoredAnswer> {
        self.answer.as_mut().filter(|answer| answer.acl_version == acl_version)
    }

    fn link_grant(&self) -> Option<LinkGrant> {
        self.answer.as_ref()?.link_grant
    }

    fn age(&self, status: &UpstreamStatus) -> Option<Duration> {
        let freshness = self.answer.as_ref()?.freshness;
        // A contact to the leader confirms only an answer whose changes the server reports.
        let silence = if let SubscriptionState::On = self.subscription { status.since_leader_contact } else { None };
        Some(freshness.renewed_by_leader_contact(status.now, silence).age(status.now))
    }
}

impl AnswerStore {
    /// Creates an empty store with the limits of this host. They apply until a server reports those that result from both configurations.
    pub(in crate::dns) fn new(udp_limits: TransportLimits, max_stale: Option<Duration>) -> AnswerStore {
        let random = SmallRng::from_rng(&mut rand::rng());
        AnswerStore { entries: HashMap::new(), bytes_bound: 0, udp_limits, max_stale, acl_version: 0, random }
    }

    /// Records a query. Returns whether the subscribed questions should now be sent again: because this question has just become a repeated
    /// one, or because it already is one and the permissions may have changed.
    pub(in crate::dns) fn record_query(&mut self, request: &Request, query: &[u8], status: &UpstreamStatus) -> bool {
        let Some(entry) = self.entries.get_mut(&request.question) else {
            self.add(request.question.clone(), query, status.now);
            return false;
        };
        entry.expire_if_unused(status);
        let was_asked_lately = !entry.is_unused(status.now);
        entry.last_asked = status.now;
        if entry.is_repeated {
            return self.acl_version != status.acl_version;
        }
        let becomes_repeated = was_asked_lately && !may_be_prepared_query(&request.question);
        entry.is_repeated = becomes_repeated;
        becomes_repeated
    }

    fn add(&mut self, question: Query, query: &[u8], now: Instant) {
        self.reserve(query.len());
        let entry = QuestionEntry {
            query: query.to_owned(),
            last_asked: now,
            is_repeated: false,
            is_in_last_subscription: false,
            answer: None,
            subscription: SubscriptionState::Off,
        };
        self.entries.insert(question, Box::new(entry));
    }

    /// Makes space for an entry or an answer of this size.
    fn reserve(&mut self, bytes: usize) {
        if self.entries.len() >= ENTRIES_MAX || self.bytes_bound + bytes > BYTES_MAX {
            self.evict();
        }
        self.bytes_bound += bytes;
    }

    /// Removes the least useful entries outside the subscription until the store is well within its limits. Those without an answer go
    /// first, so that unknown names displace no answer during an outage. Also makes `bytes_bound` exact.
    fn evict(&mut self) {
        let mut candidates: Vec<_> = self.entries.iter().filter(|(_, entry)| !entry.is_in_last_subscription).collect();
        candidates.sort_by_cached_key(|(_, entry)| (entry.answer.is_some(), entry.is_repeated, entry.last_asked));
        self.bytes_bound = candidates.iter().map(|(_, entry)| entry.memory_bytes()).sum();
        let is_well_within = |used: usize, max: usize| used <= max - max / EVICTED_SHARE_DIVISOR;
        let mut evicted = Vec::new();
        for (question, entry) in candidates {
            if is_well_within(self.entries.len() - evicted.len(), ENTRIES_MAX)
                && is_well_within(self.bytes_bound, BYTES_MAX)
            {
                break;
            }
            self.bytes_bound -= entry.memory_bytes();
            evicted.push(question.clone());
        }
        for question in &evicted {
            self.entries.remove(question);
        }
    }

    /// Returns the reply from the stored answer, if no server has to be asked. That is the case while a server reports the changes of the
    /// answer, for a short time after that has ended, and during an outage.
    pub(in crate::dns) fn reply_without_forwarding(
        &mut self,
        request: &Request,
        is_tcp: bool,
        status: &UpstreamStatus,
    ) -> Option<Vec<u8>> {
        let is_outage = matches!(status.connectivity, Connectivity::Starting | Connectivity::NoServer);
        let may_use_stored = match self.entries.get(&request.question)?.subscription {
            SubscriptionState::On | SubscriptionState::ServerBehind(_) => true,
            SubscriptionState::Ended(at) => {
                is_outage || status.now.saturating_duration_since(at) < RESUBSCRIBE_GRACE_PERIOD
            }
            SubscriptionState::Off => is_outage,
        };
        if may_use_stored { self.reply_from_stored_answer(request, is_tcp, status) } else { None }
    }

    /// Returns whether there is an answer that may only be used when all servers have failed.
    pub(in crate::dns) fn has_fallback(&self, question: &Query) -> bool {
        self.entries
            .get(question)
            .is_some_and(|entry| entry.answer.is_some() && !entry.is_subscribed_or_resubscribing())
    }

    /// Returns the reply from the last answer, unless that is too old. An answer that is neither subscribed nor from a link is only used
    /// after all servers have failed. A stored "no such name" is only used while it is subscribed, so that clients do not take an outage
    /// for a missing service.
    pub(in crate::dns) fn reply_from_stored_answer(
        &mut self,
        request: &Request,
        is_tcp: bool,
        status: &UpstreamStatus,
    ) -> Option<Vec<u8>> {
        let entry = self.entries.get_mut(&request.question)?;
        // Another server would not know more about a lost datacenter.
        let may_use_stored =
            entry.is_subscribed_or_resubscribing() || status.have_all_servers_failed || entry.link_grant().is_some();
        if !may_use_stored {
            return None;
        }
        if let Some(max_stale) = self.max_stale
            && entry.age(status)? > max_stale
        {
            return None;
        }
        let is_subscribed = entry.is_subscribed();
        let transport = if is_tcp { self.udp_limits.over_tcp() } else { self.udp_limits };
        let reply = entry.answer(status.acl_version)?.content.reply(request, transport, &mut self.random)?;
        if !is_subscribed && is_name_error(&reply) {
            return None;
        }
        Some(reply)
    }

    /// Returns the stored answer, if a server has sent all its addresses with a forwarded reply.
    pub(in crate::dns) fn all_addresses(&self, question: &Query) -> Option<&Reply> {
        match &self.entries.get(question)?.answer.as_ref()?.content {
            AnswerContent::ForwardedAddresses(reply) => Some(reply),
            AnswerContent::Subscribed(..) | AnswerContent::Forwarded(_) | AnswerContent::Outdated => None,
        }
    }

    /// Returns whether the last forwarded reply said that the name does not exist.
    pub(in crate::dns) fn is_last_reply_name_error(&self, question: &Query) -> bool {
        let answer = self.entries.get(question).and_then(|entry| entry.answer.as_ref());
        answer.is_some_and(|answer| matches!(&answer.content, AnswerContent::Forwarded(last) if is_name_error(last)))
    }

    pub(in crate::dns) fn age_of_answer(&self, question: &Query, status: &UpstreamStatus) -> Option<Duration> {
        self.entries.get(question)?.age(status)
    }

    /// Drops the answer to a question for another datacenter, unless that has given it with the permissions that clients have now.
    /// Returns the grant of an answer that remains.
    pub(in crate::dns) fn retain_if_granted(&mut self, question: &Query, current: LinkGrant) -> Option<LinkGrant> {
        let entry = self.entries.get_mut(question)?;
        if !entry.link_grant().is_some_and(|grant| grant.still_applies(current)) {
            entry.answer = None;
        }
        entry.link_grant()
    }

    /// Returns the newer of the reply of a server and the stored answer, and stores the reply if that is the newer one. Returns `None` if
    /// the stored answer is newer but its content is not known, or if the server only reports that a link is down.
    pub(in crate::dns) fn newer_of_stored_and_forwarded(
        &mut self,
        request: &Request,
        is_tcp: bool,
        forwarded: UpstreamReply,
        status: &UpstreamStatus,
    ) -> Option<Vec<u8>> {
        let UpstreamReply { message, all_addresses, source, acl_version, link_grant, .. } = forwarded;
        if let Some(current) = link_grant {
            self.retain_if_granted(&request.question, current);
            if is_server_failure(&message) {
                return None;
            }
        }
        let freshness = self.record_source(source, status);
        // A reply that was requested with other permissions is passed on, but not stored.
        if acl_version != status.acl_version {
            return Some(message);
        }
        let Some(entry) = self.entries.get_mut(&request.question) else { return Some(message) };
        // A subscribed answer is not replaced: the server only sends one that differs from the last one that it has sent.
        let is_subscribed = entry.is_subscribed();
        if let Some(stored) = entry.answer(acl_version) {
            let is_known = !matches!(stored.content, AnswerContent::Outdated);
            let is_partial = all_addresses.is_none() && is_truncated(&message);
            let completes_stored = !is_partial && stored.content.is_truncated();
            if (is_subscribed && is_known) || (freshness.is_behind(&stored.freshness) && !completes_stored) {
                let transport = if is_tcp { self.udp_limits.over_tcp() } else { self.udp_limits };
                return stored.content.reply(request, transport, &mut self.random);
            }
            // Unless a truncated reply is known to come from another state, the stored answer stays, because it may be more complete.
            if is_known && is_partial {
                match freshness.state_index {
                    None => return Some(message),
                    index if index == stored.freshness.state_index => {
                        stored.freshness = freshness;
                        return Some(message);
                    }
                    Some(_) => {}
                }
            }
        }
        let content = match all_addresses {
            Some(reply) => AnswerContent::ForwardedAddresses(reply),
            None => AnswerContent::Forwarded(message.clone()),
        };
        let bytes = content.memory_bytes();
        entry.answer = Some(StoredAnswer { content, freshness, acl_version, link_grant });
        entry.subscription = SubscriptionState::Off;
        self.reserve(bytes);
        if is_name_error(&message) {
            self.forget_other_types(&request.question, &freshness);
        }
        Some(message)
    }

    /// Drops the forwarded answers of other types for a name that has ceased to exist. An outage would otherwise bring it back.
    fn forget_other_types(&mut self, question: &Query, missing_since: &Freshness) {
        for kind in [RecordType::A, RecordType::AAAA, RecordType::SRV, RecordType::TXT, RecordType::ANY] {
            if kind != question.query_type()
                && let Some(entry) = self.entries.get_mut(&Query::query(question.name().clone(), kind))
                && let SubscriptionState::Off = entry.subscription
                && let Some(answer) = &entry.answer
                && !missing_since.is_behind(&answer.freshness)
            {
                entry.answer = None;
            }
        }
    }

    /// Adopts the `max_stale` that a server reports in `source`, and returns the freshness of its answer. Without a `source`, the freshness
    /// is estimated from `status`.
    fn record_source(&mut self, source: Option<ServerFreshness>, status: &UpstreamStatus) -> Freshness {
        let received_at = status.now;
        let Some(ServerFreshness { state_index, has_leader, since_leader_ms, max_stale_ms }) = source else {
            let has_leader = status.connectivity == Connectivity::ServerWithLeader;
            let leader_contact_age =
                if has_leader { Duration::ZERO } else { status.since_leader_contact.unwrap_or_default() };
            return Freshness { state_index: None, has_leader, leader_contact_age, received_at };
        };
        self.max_stale = max_stale_ms.map(Duration::from_millis);
        Freshness {
            state_index: if state_index == Index::ZERO { None } else { Some(state_index) },
            has_leader,
            leader_contact_age: Duration::from_millis(since_leader_ms),
            received_at,
        }
    }

    /// Returns whether the questions should be sent again, because some are missing or no longer needed.
    pub(in crate::dns) fn needs_resubscribe(&self, status: &UpstreamStatus) -> bool {
        self.acl_version != status.acl_version || self.entries.values().any(|entry| entry.needs_resubscribe(status.now))
    }

    /// Ends the present subscription, and returns the questions of the next one with the request for them. Until that is answered, no
    /// answer is current. The repeated questions that were asked last are chosen, up to [`QUESTIONS_MAX`]. A question that is left out has
    /// to be asked again to count as repeated.
    pub(in crate::dns) fn subscribe(&mut self, status: &UpstreamStatus) -> (Vec<Query>, Vec<u8>) {
        self.unsubscribe(status);
        self.acl_version = status.acl_version;
        let mut questions = Vec::new();
        let mut request = Vec::new();
        let mut latest_first: Vec<_> = self.entries.iter_mut().collect();
        latest_first.sort_by_cached_key(|(_, entry)| Reverse(entry.last_asked));
        for (question, entry) in latest_first {
            if entry.is_unused(status.now) || questions.len() >= QUESTIONS_MAX {
                entry.is_repeated = false;
            }
            entry.is_in_last_subscription = entry.is_repeated;
            if entry.is_in_last_subscription {
                questions.push(question.clone());
                put_query(&mut request, &entry.query);
            }
        }
        // The answers that have left the subscription count from now on.
        self.evict();
        (questions, request)
    }

    /// Sets the limits for replies over UDP.
    pub(in crate::dns) fn set_udp_limits(&mut self, udp: TransportLimits) {
        self.udp_limits = udp;
    }

    /// Stores an answer that a server has sent for a subscription. If `reply` is `None`, the server does not keep this answer up to date,
    /// and its queries are forwarded.
    pub(in crate::dns) fn store_answer(
        &mut self,
        question: &Query,
        reply: Option<Reply>,
        source: Option<ServerFreshness>,
        status: &UpstreamStatus,
    ) {
        let freshness = self.record_source(source, status);
        let acl_version = self.acl_version;
        let Some(entry) = self.entries.get_mut(question) else { return };
        let Some(reply) = reply else {
            entry.subscription = SubscriptionState::Off;
            // The server would have sent the same answer again.
            if let Some(answer) = &mut entry.answer
                && let AnswerContent::Subscribed(..) = answer.content
            {
                answer.content = AnswerContent::Outdated;
            }
            return;
        };
        if entry.answer(acl_version).is_some_and(|stored| freshness.is_behind(&stored.freshness)) {
            entry.subscription = SubscriptionState::ServerBehind(Box::new(reply));
        } else {
            let content = AnswerContent::subscribed(reply);
            entry.answer = Some(StoredAnswer { content, freshness, acl_version, link_grant: None });
            entry.subscription = SubscriptionState::On;
        }
    }

    /// Records that the server has sent all changes up to this state.
    pub(in crate::dns) fn confirm_up_to_date(&mut self, source: ServerFreshness, status: &UpstreamStatus) {
        let confirmed = self.record_source(Some(source), status);
        for entry in self.entries.values_mut().filter(|entry| entry.is_subscribed()) {
            let Some(stored) = &mut entry.answer else { continue };
            if confirmed.is_behind(&stored.freshness) {
                continue;
            }
            let previous = std::mem::replace(&mut entry.subscription, SubscriptionState::On);
            if let SubscriptionState::ServerBehind(reply) = previous {
                // The server has caught up, so the answer that it sent earlier applies now.
                stored.content = AnswerContent::subscribed(*reply);
            }
            // The answer keeps the earliest index at which it was seen, so that the same answer from the next server does not seem older.
            let state_index = stored.freshness.state_index.min(confirmed.state_index);
            stored.freshness = Freshness { state_index, ..confirmed };
        }
    }

    /// Records that no server reports changes for now.
    pub(in crate::dns) fn unsubscribe(&mut self, status: &UpstreamStatus) {
        for entry in self.entries.values_mut().filter(|entry| entry.is_subscribed()) {
            if let SubscriptionState::On = entry.subscription
                && let Some(answer) = &mut entry.answer
            {
                answer.freshness = answer.freshness.renewed_by_leader_contact(status.now, status.since_leader_contact);
            }
            entry.subscription = SubscriptionState::Ended(status.now);
        }
    }
}
