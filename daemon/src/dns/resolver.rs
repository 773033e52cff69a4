//! Answers queries from one version of the state. It keeps no answers, so threads can share it.

use super::cache::initial_entry_order;
use super::config::{DnsConfig, DnsOverrides};
use super::lookup::{Lookup, Reach, topics_to_watch};
use super::message::{self, InvalidQuery, Request, TransportLimits};
use super::names::CatalogNameIndex;
use super::records::{LinkQuestion, OwnerName, Record, RecordGroup, Reply};
use super::zone::{NameCategory, NameSubject, Zone};
use crate::acl::{AccessError, AclGuard, AclResolver, Caller, Principal};
use crate::upstream::LastResponses;
use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::rdata::PTR;
use hickory_proto::rr::{Name, RData, RecordType};
use konsul_api::prepared_query::PreparedQuery;
use konsul_api::sync::lock;
use konsul_replication::raft::{Consensus, Consistency, ReadError, ReadPermit};
use konsul_replication::watch::Topic;
use konsul_state::{Index, View};
use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::Mutex;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

const LONG_ANSWERS_BYTES_MAX: usize = 32 << 20;

/// The answers about services that are too long for agents to follow, so that agents forward each query for them. Unlike the cache of
/// a server's own clients, it never has an outdated answer, because agents order the answers by their indexes.
#[derive(Default)]
pub(super) struct LongAnswers(LastResponses<(DnsOverrides, Query), LongAnswer, LONG_ANSWERS_BYTES_MAX>);

/// Valid until the service or the permissions change.
struct LongAnswer {
    reply: Rc<Reply>,
    service_index: Index,
    acl_index: Index,
}

/// Answers queries by the rules of this node. The caller chooses the version of the state.
pub(super) struct Resolver {
    pub(super) config: DnsConfig,
    acl: AclResolver,
    origin: QueryOrigin,
    /// `None`: the configuration has an invalid domain. Its validation refuses that.
    zone: Option<Zone>,
    names: Mutex<CatalogNameIndex>,
}

/// The datacenter whose clients a resolver answers.
#[derive(Debug)]
pub enum QueryOrigin {
    Local,
    /// A linked datacenter. `failover`: the prepared query that it asks for, whichever name the question has.
    Link {
        caller: Caller,
        failover: Option<Box<PreparedQuery>>,
    },
}

/// The reply to a query of another host.
pub(super) enum Resolved {
    Message {
        message: Vec<u8>,
        /// The answer from which the addresses in the message were chosen.
        all_addresses: Option<Box<Reply>>,
        /// The index of a state that has this answer: as far as it is known, the earliest one.
        state_index: Index,
        has_only_drained: bool,
    },
    /// Another datacenter has to complete it.
    Deferred(Box<DeferredQuery>),
}

/// A query with the part of its reply that this datacenter has.
pub(super) struct DeferredQuery {
    pub(super) request: Request,
    pub(super) reply: Reply,
}

/// The instances that a question is about.
pub(super) struct InstanceSelector {
    pub(super) service: String,
    pub(super) tag: Option<String>,
}

/// The protocol over which a client sends its queries. Replies over UDP are limited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Udp,
    Tcp,
}

/// The reason why the state is not used.
#[derive(Debug, thiserror::Error)]
pub enum StateUnavailable {
    #[error(transparent)]
    ReadRefused(#[from] ReadError),
    #[error("the last contact to a leader was longer ago than dns.max_stale allows")]
    Stale,
}

impl Resolver {
    /// Creates a resolver for clients without a token.
    pub(super) fn new(config: DnsConfig, acl: AclResolver) -> Resolver {
        Resolver {
            zone: Zone::new(&config.domains, &config.datacenter),
            names: Mutex::new(CatalogNameIndex::new(config.answers_reverse)),
            config,
            acl,
            origin: QueryOrigin::Local,
        }
    }

    /// Creates a resolver for one query of a linked datacenter. It shares no names with others, because its permissions differ.
    pub(super) fn for_link(config: DnsConfig, acl: AclResolver, origin: QueryOrigin) -> Resolver {
        Resolver { origin, ..Resolver::new(DnsConfig { answers_reverse: false, ..config }, acl) }
    }

    /// Returns the permit to answer queries from the state of this node.
    pub(super) async fn permit(&self, consensus: &Consensus) -> Result<ReadPermit, StateUnavailable> {
        let permit = consensus.permit(Consistency::Stale).await?;
        if self.exceeds_max_stale(consensus) {
            return Err(StateUnavailable::Stale);
        }
        Ok(permit)
    }

    fn exceeds_max_stale(&self, consensus: &Consensus) -> bool {
        self.config.max_stale.is_some_and(|max| !consensus.leader_contact().is_fresh_within(max))
    }

    /// Returns the reply to a query of a client on this host, or `None` if the message gets no reply.
    pub(super) fn resolve(
        &self,
        query: &[u8],
        protocol: Protocol,
        host: &str,
        view: &View,
        long_answers: &mut LongAnswers,
    ) -> Result<Option<Resolved>, ReadError> {
        let request = match message::parse_query(query) {
            Ok(request) => request,
            Err(InvalidQuery::Ignored) => return Ok(None),
            Err(InvalidQuery::Refused(_, message)) => {
                return Ok(Some(Resolved::Message {
                    message,
                    all_addresses: None,
                    state_index: Index::ZERO,
                    has_only_drained: false,
                }));
            }
        };
        let unreadable = |source| ReadError::StateUnreadable { source };
        let selector = self.instance_selector(&request.question);
        let service_index = selector.map(|it| view.service_index(&it.service)).transpose().map_err(unreadable)?;
        let reply = match (service_index, &self.origin) {
            (Some(index), QueryOrigin::Local) => {
                self.service_reply(&request.question, index, host, view, long_answers)?
            }
            // Each client of a link has its own permissions.
            (None, _) | (_, QueryOrigin::Link { .. }) => Rc::new(self.reply(&request.question, host, view)?),
        };
        if reply.link_question.is_some() {
            let reply = Rc::unwrap_or_clone(reply);
            return Ok(Some(Resolved::Deferred(Box::new(DeferredQuery { request, reply }))));
        }
        let mut out = Vec::new();
        message::write_reply(
            &mut out,
            &request,
            &reply,
            &mut initial_entry_order(&reply),
            self.transport(protocol),
            &mut rand::rng(),
        );
        // The earliest state known to have this answer. For a question about one service, that is the last change of the service.
        let state_index = match service_index {
            Some(index) if reply.is_cacheable => index,
            Some(_) | None => view.applied_index().map_err(unreadable)?,
        };
        let has_only_drained = reply.has_only_drained;
        let all_addresses =
            if reply.is_choice_of_addresses() { Some(Box::new(Rc::unwrap_or_clone(reply))) } else { None };
        Ok(Some(Resolved::Message { message: out, all_addresses, state_index, has_only_drained }))
    }

    /// Returns the reply about a service that has changed last at `service_index`. A long one is computed once for each change.
    pub(super) fn service_reply(
        &self,
        question: &Query,
        service_index: Index,
        host: &str,
        view: &View,
        LongAnswers(answers): &mut LongAnswers,
    ) -> Result<Rc<Reply>, ReadError> {
        let acl_index = self.anonymous_guard(view)?.index();
        let key = (self.config.overrides.clone(), question.clone());
        let is_current = |answer: &LongAnswer| answer.service_index == service_index && answer.acl_index == acl_index;
        if let Some(answer) = answers.get_if_permitted(&key, Instant::now(), is_current) {
            return Ok(Rc::clone(&answer.reply));
        }
        let reply = Rc::new(self.reply(question, host, view)?);
        if reply.is_cacheable && reply.is_too_long_to_follow() {
            let answer = LongAnswer { reply: Rc::clone(&reply), service_index, acl_index };
            answers.insert(key, answer, reply.memory_bytes(), Instant::now());
        }
        Ok(reply)
    }

    /// Returns the limits for replies over this protocol.
    pub(super) fn transport(&self, protocol: Protocol) -> TransportLimits {
        let udp = TransportLimits::udp(&self.config);
        match protocol {
            Protocol::Tcp => udp.over_tcp(),
            Protocol::Udp => udp,
        }
    }

    /// Returns the category of the queried name. Addresses belong to others if this node answers no reverse lookups.
    pub(super) fn category(&self, question: &Query) -> Option<NameCategory<'_>> {
        match self.zone.as_ref()?.category(question.name()) {
            NameCategory::Reverse(_) if !self.config.answers_reverse => Some(NameCategory::Foreign),
            category => Some(category),
        }
    }

    /// Returns the topics on which the answer depends, as far as the question determines them.
    pub(super) fn topics_to_watch(&self, question: &Query) -> Vec<Topic> {
        let Some(zone) = &self.zone else { return Vec::new() };
        topics_to_watch(zone, question.name(), question.query_type())
    }

    /// Returns the instances that a question is about, if it is about one service.
    pub(super) fn instance_selector(&self, question: &Query) -> Option<InstanceSelector> {
        let NameCategory::InOwnDomain(domain) = self.category(question)? else { return None };
        let NameSubject::Service { name, tag } = self.zone.as_ref()?.parse_subject(question.name(), domain) else {
            return None;
        };
        let is_of_zone = matches!(question.query_type(), RecordType::SOA | RecordType::NS);
        if is_of_zone || name.is_empty() {
            return None;
        }
        Some(InstanceSelector { service: name, tag })
    }

    /// Returns what clients may see. Over DNS they never have a token.
    pub(super) fn anonymous_guard(&self, view: &View) -> Result<AclGuard, ReadError> {
        let local = Caller::without_address(Principal::Dns);
        let caller = if let QueryOrigin::Link { caller, .. } = &self.origin { caller } else { &local };
        self.acl.guard_for(caller, view).map_err(|error| match error {
            AccessError::State(source) => ReadError::StateUnreadable { source },
            // Clients without a token always have the anonymous one, so a link was just removed.
            AccessError::UnknownToken => ReadError::Stopping,
        })
    }

    /// Computes the reply for a client on this host.
    pub(super) fn reply(&self, question: &Query, host: &str, view: &View) -> Result<Reply, ReadError> {
        let Some(zone) = &self.zone else { return Ok(Reply::non_authoritative(ResponseCode::ServFail)) };
        let Some(category) = self.category(question) else {
            return Ok(Reply::non_authoritative(ResponseCode::ServFail));
        };
        let unreadable = |source| ReadError::StateUnreadable { source };
        let guard = self.anonymous_guard(view)?;
        match category {
            NameCategory::Foreign => Ok(Reply::non_authoritative(ResponseCode::Refused)),
            NameCategory::Reverse(None) => Ok(ptr_reply(None)),
            NameCategory::Reverse(Some(address)) => {
                let mut names = lock(&self.names);
                Ok(ptr_reply(names.reverse_lookup(view, &guard, zone, address).map_err(unreadable)?))
            }
            NameCategory::InOwnDomain(_) => {
                // The lookup fills this cell if another datacenter has to complete the reply.
                let link_question = OnceCell::new();
                let is_local = matches!(self.origin, QueryOrigin::Local);
                let lookup = Lookup {
                    zone,
                    rules: &self.config.records,
                    view,
                    acl_guard: &guard,
                    acl: &self.acl,
                    names: &self.names,
                    node: host,
                    zone_serial: unix_time_s(),
                    reach: if is_local { Reach::WithLinks(&link_question) } else { Reach::CatalogOnly },
                };
                let reply = match &self.origin {
                    QueryOrigin::Link { failover: Some(query), .. } => lookup.answer_failover(question, query),
                    QueryOrigin::Link { .. } | QueryOrigin::Local => {
                        lookup.answer(question.name(), question.query_type())
                    }
                };
                Ok(with_link_question(reply.map_err(unreadable)?, question, link_question.into_inner()))
            }
        }
    }
}

/// Adds the question that other datacenters have to answer. They are not asked for the targets of SRV records, whose addresses are optional.
fn with_link_question(reply: Reply, question: &Query, deferred: Option<LinkQuestion>) -> Reply {
    let Some(deferred) = deferred else { return reply };
    let is_for_srv_target = question.query_type() == RecordType::SRV && deferred.question.name() != question.name();
    if is_for_srv_target {
        return reply;
    }
    Reply { link_question: Some(Box::new(deferred)), is_cacheable: false, ..reply }
}

/// Returns the reply to a reverse lookup. If the address is not in the catalog, the reply is an error, so that resolvers ask
/// another server.
pub(super) fn ptr_reply(name: Option<&Name>) -> Reply {
    let reply = match name.and_then(|name| Record::new(OwnerName::Question, 0, RData::PTR(PTR(name.clone())))) {
        Some(record) => {
            Reply { entries: vec![RecordGroup::from_record(record)], ..Reply::empty(ResponseCode::NoError) }
        }
        None => Reply { offers_recursion: true, ..Reply::non_authoritative(ResponseCode::ServFail) },
    };
    // The reply is not cached, because any host or service may get this address later.
    Reply { is_cacheable: false, ..reply }
}

/// Returns the seconds since 1970. As in Consul, they are the serial number of the zone.
fn unix_time_s() -> u32 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    // Serial numbers wrap around to 0.
    u32::try_from(since & u64::from(u32::MAX)).unwrap_or(0)
}
