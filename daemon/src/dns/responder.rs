//! Computes the bytes of a reply from the bytes of a query.

use super::cache::{AnswerCache, AnswerComputation, CacheHit, initial_entry_order};
use super::config::DnsConfig;
use super::forwarding::exchange;
use super::forwarding::links::LinkForwarder;
use super::message::{self, InvalidQuery, Request, TransportLimits};
use super::records::Reply;
use super::recursor::{PendingReply, Recursor};
use super::resolver::{DeferredQuery, Protocol, Resolver};
use super::zone::NameCategory;
use crate::acl::AclResolver;
use crate::link::Links;
use crate::metrics::{DnsMetrics, DnsResult};
use crate::standby;
use hickory_proto::op::{Query, ResponseCode};
use ipnet::IpNet;
use konsul_replication::clock::rate::{RateConfig, RateLimit};
use konsul_replication::raft::{Consensus, LocalFaults, ReadError, ReadPermit};
use konsul_replication::telemetry::chain;
use konsul_state::Index;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use std::cell::{Cell, OnceCell, RefCell};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::rc::Rc;
use std::time::Instant;

/// Answers queries on the single thread of the interface.
pub(super) struct Responder {
    resolver: Resolver,
    links: LinkForwarder,
    /// Set when the state may be used.
    consensus: OnceCell<Consensus>,
    pub(super) admission: QueryAdmission,
    cache_and_rng: RefCell<ResponderState>,
    /// Whether the last queries were answered from the state.
    was_state_available: Cell<bool>,
}

struct ResponderState {
    cache: AnswerCache,
    random: SmallRng,
}

/// The result of writing an answer.
enum Written {
    Complete(DnsResult),
    /// This reply needs another datacenter.
    Nothing(Reply),
}

/// The client's address and transport.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Client {
    Udp(IpAddr),
    Tcp,
}

impl Client {
    fn protocol(self) -> Protocol {
        match self {
            Client::Udp(_) => Protocol::Udp,
            Client::Tcp => Protocol::Tcp,
        }
    }
}

/// Parses and counts queries, and limits the replies to each network.
pub(super) struct QueryAdmission {
    /// Networks without that limit.
    rate_exempt_networks: Vec<IpNet>,
    rate: RateLimit,
    recursor: Option<Rc<Recursor>>,
    pub(super) metrics: DnsMetrics,
}

impl QueryAdmission {
    pub(super) fn new(config: &DnsConfig, metrics: DnsMetrics, faults: LocalFaults) -> QueryAdmission {
        let limits = &config.udp.rate;
        // All addresses of a network share one limit, so exempt addresses are checked before.
        let rate = RateLimit::new(RateConfig { exempt: Vec::new(), ..limits.clone() });
        QueryAdmission {
            rate_exempt_networks: limits.exempt.clone(),
            rate,
            recursor: Recursor::new(config, metrics.clone(), faults),
            metrics,
        }
    }

    /// Parses a query, and returns it if the caller has to answer it. Returns `None` for a query that is invalid, over the rate limit or
    /// refused. If such a query gets a reply, that reply is appended to `out`.
    pub(super) fn admit(&self, query: &[u8], client: Client, out: &mut Vec<u8>) -> Option<Request> {
        let request = match message::parse_query(query) {
            Ok(request) => request,
            Err(InvalidQuery::Ignored) => return None,
            Err(InvalidQuery::Refused(_, reply)) => {
                self.metrics.count_query("other", DnsResult::Invalid);
                out.extend_from_slice(&reply);
                return None;
            }
        };
        if let Client::Udp(address) = client
            && !self.is_within_rate_limit(address)
        {
            self.count_query(&request, DnsResult::Limited);
            message::write_truncated(out, &request);
            return None;
        }
        let is_on_standby = !standby::admits_dns_query(query);
        if is_on_standby && client == Client::Tcp {
            // This closes the connection. It may be left from the relay, and its client reaches Consul with the next one.
            self.count_query(&request, DnsResult::Refused);
            return None;
        }
        // Decided here, so that an agent needs no server for these names.
        if is_on_standby || self.recursor.as_ref().is_some_and(|recursor| recursor.is_outside_zone(&request.question)) {
            self.count_query(&request, DnsResult::Refused);
            let reply = Reply::non_authoritative(ResponseCode::Refused);
            message::write_reply(out, &request, &reply, &mut [], TransportLimits::UNLIMITED, &mut rand::rng());
            return None;
        }
        Some(request)
    }

    /// Returns the rest of the work if this reply needs a recursor. Every reply passes here before it is sent.
    pub(super) fn pending_recursion(&self, query: &[u8], reply: &mut [u8], client: IpAddr) -> Option<PendingReply> {
        let recursor = self.recursor.as_ref()?;
        if !standby::admits_dns_query(query) {
            return None;
        }
        recursor.pending_reply(query, reply, client)
    }

    /// Returns whether the network of this address may receive another complete reply. The limit protects victims: an attacker can
    /// send queries with the address of a victim, which then receives the replies.
    fn is_within_rate_limit(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.rate_exempt_networks.iter().any(|exempt| exempt.contains(&address))
            || self.rate.check(rate_limit_network(address)).is_ok()
    }

    pub(super) fn count_query(&self, request: &Request, result: DnsResult) {
        let is_taken_over = matches!(result, DnsResult::Refused | DnsResult::Failed)
            && self.recursor.as_ref().is_some_and(|recursor| recursor.may_recurse_for(&request.question));
        if !is_taken_over {
            self.metrics.count_query(message::type_metric_label(request.question.query_type()), result);
        }
    }
}

impl Responder {
    pub(super) fn new(
        config: DnsConfig,
        access: AclResolver,
        links: Links,
        metrics: DnsMetrics,
        faults: LocalFaults,
    ) -> Responder {
        let admission = QueryAdmission::new(&config, metrics, faults);
        let memory = ResponderState { cache: AnswerCache::default(), random: SmallRng::from_rng(&mut rand::rng()) };
        Responder {
            links: LinkForwarder::new(&config, links),
            resolver: Resolver::new(config, access),
            consensus: OnceCell::new(),
            admission,
            cache_and_rng: RefCell::new(memory),
            was_state_available: Cell::new(true),
        }
    }

    /// Starts to answer queries from this state.
    pub(super) fn provide_state(&self, consensus: Consensus) {
        self.consensus.get_or_init(|| consensus);
    }

    /// Returns the permit to answer the pending queries, or `None` if they get SERVFAIL. Logs when the state becomes unavailable, and when
    /// it is available again.
    pub(super) async fn permit(&self) -> Option<ReadPermit> {
        let consensus = self.consensus.get()?;
        let permit = self.resolver.permit(consensus).await;
        let was_available = self.was_state_available.replace(permit.is_ok());
        match &permit {
            Err(error) if was_available => {
                tracing::warn!(error = chain(error), "DNS queries are answered with SERVFAIL")
            }
            Ok(_) if !was_available => tracing::info!("DNS queries are answered again"),
            Ok(_) | Err(_) => {}
        }
        permit.ok()
    }

    /// Appends the reply to `out`, if there is one. Returns the query instead if another datacenter has to complete its reply.
    pub(super) fn respond(
        &self,
        query: &[u8],
        client: Client,
        permit: Option<&ReadPermit>,
        out: &mut Vec<u8>,
    ) -> Option<DeferredQuery> {
        let request = self.admission.admit(query, client, out)?;
        match self.write_answer(&request, client, permit, out) {
            Written::Complete(result) => self.admission.count_query(&request, result),
            Written::Nothing(reply) => return Some(DeferredQuery { request, reply }),
        }
        None
    }

    /// Returns the reply to a query that [`Responder::respond`] has deferred.
    pub(super) async fn complete(&self, deferred: DeferredQuery, query: &[u8], client: Client) -> Vec<u8> {
        let consensus = self.consensus.get().expect("the state has deferred the query");
        let reply = self.links.complete(consensus, &deferred, query, client == Client::Tcp).await.message;
        self.admission.count_query(&deferred.request, exchange::result_for_metrics(&reply));
        reply
    }

    /// Appends the answer to `out`: the cached one, or else a computed one, which is cached if possible. Appends SERVFAIL if the state may
    /// not be used, and nothing if another datacenter has to complete the answer.
    fn write_answer(
        &self,
        request: &Request,
        client: Client,
        permit: Option<&ReadPermit>,
        out: &mut Vec<u8>,
    ) -> Written {
        let ResponderState { cache, random } = &mut *self.cache_and_rng.borrow_mut();
        let transport = self.resolver.transport(client.protocol());
        let mut write = |answer: CacheHit<'_>| {
            if message::write_reply(out, request, answer.reply, answer.entry_order, transport, random) {
                self.admission.metrics.truncated_replies.inc();
            }
            Written::Complete(result_for_metrics(answer.reply))
        };
        // The permit also covers cached answers, because computing them again would give the same result.
        if permit.is_some()
            && let Some(answer) = cache.find(&request.question)
        {
            return write(answer);
        }
        let Some((reply, computation)) = self.compute_reply(&request.question, permit) else {
            let reply = Reply::non_authoritative(ResponseCode::ServFail);
            return write(CacheHit { reply: &reply, entry_order: &mut [] });
        };
        if reply.link_question.is_some() {
            return Written::Nothing(reply);
        }
        if let Some(computation) = computation
            && reply.is_cacheable
            && !reply.entries.is_empty()
        {
            return write(cache.insert(request.question.clone(), reply, computation));
        }
        write(CacheHit { entry_order: &mut initial_entry_order(&reply), reply: &reply })
    }

    /// Computes a reply. For a name in the own domain, also returns what the cache needs to detect that the reply is outdated. Returns
    /// `None` if the state may not be used.
    fn compute_reply(
        &self,
        question: &Query,
        permit: Option<&ReadPermit>,
    ) -> Option<(Reply, Option<AnswerComputation>)> {
        let category = self.resolver.category(question)?;
        if category == NameCategory::Foreign {
            return Some((Reply::non_authoritative(ResponseCode::Refused), None));
        }
        let consensus = self.consensus.get()?;
        let permit = permit?;
        let compute_started_at = Instant::now();
        let watch = match category {
            NameCategory::InOwnDomain(_) => {
                Some(consensus.watches().subscribe(self.resolver.topics_to_watch(question)))
            }
            NameCategory::Reverse(_) | NameCategory::Foreign => None,
        };
        match self.read_reply(consensus, permit, question) {
            Ok((reply, read_at_index)) => {
                Some((reply, watch.map(|watch| AnswerComputation { watch, read_at_index, compute_started_at })))
            }
            Err(error) => {
                tracing::debug!(error = chain(&error), "a DNS query was answered with SERVFAIL");
                None
            }
        }
    }

    /// Returns the reply, and the index of the state from which it was computed.
    fn read_reply(
        &self,
        consensus: &Consensus,
        permit: &ReadPermit,
        question: &Query,
    ) -> Result<(Reply, Index), ReadError> {
        let view = consensus.view(permit)?;
        let read_at_index = view.applied_index().map_err(|source| ReadError::StateUnreadable { source })?;
        let reply = self.resolver.reply(question, &self.resolver.config.node, &view)?;
        Ok((reply, read_at_index))
    }
}

fn result_for_metrics(reply: &Reply) -> DnsResult {
    match reply.code {
        ResponseCode::NoError if reply.entries.is_empty() => DnsResult::NoData,
        ResponseCode::NoError => DnsResult::Answered,
        ResponseCode::NXDomain => DnsResult::NoName,
        ResponseCode::ServFail => DnsResult::Failed,
        _ => DnsResult::Refused,
    }
}

/// Returns the network that an attacker can flood by flooding one of its addresses: the first 24 bits (IPv4) or 56 bits (IPv6).
fn rate_limit_network(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(address) => Ipv4Addr::from_bits(address.to_bits() >> 8 << 8).into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 72 << 72).into(),
    }
}
