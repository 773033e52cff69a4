//! Completes the replies that need another datacenter.
//!
//! A name with a datacenter is forwarded as on an agent, and gets its last answer while the link is down. A prepared query that fails over
//! never does, because it exists to find instances that work.

use super::answer_store::reply_parser::{is_name_error, parse_reply};
use super::answer_store::{AnswerStore, UpstreamReply, UpstreamStatus};
use super::exchange::{Exchange, result_for_metrics, server_failure, settings_parameters};
use super::query_coalescer::QueryCoalescer;
use crate::acl::{Caller, Principal};
use crate::dns::cache::initial_entry_order;
use crate::dns::config::DnsConfig;
use crate::dns::message::{self, Request, TransportLimits};
use crate::dns::records::{LinkQuestion, LinkTarget, Reply};
use crate::dns::resolver::DeferredQuery;
use crate::link::{Access, DNS_PATH, FailoverOutcome, LinkRoute, Links, PERMISSIONS_HEADER, first_with_instances};
use crate::metrics::DnsResult;
use crate::prepared_query::{caller_of_stored_token, failover_parameter};
use crate::upstream::{self, LinkGrant};
use hickory_proto::op::{Message, MessageType, OpCode};
use hyper::Method;
use hyper::header::HOST;
use konsul_api::prepared_query::PreparedQuery;
use konsul_replication::raft::Consensus;
use siphasher::sip::SipHasher13;
use std::cell::RefCell;
use std::hash::Hasher as _;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Time limit for the reply of another datacenter. An agent waits two seconds for that of its server.
const REPLY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Queries that wait for other datacenters at the same time. Further ones get the last answer, or SERVFAIL.
const PENDING_QUERIES_MAX: usize = 1_024;

/// Asks other datacenters for the hosts that have one configuration.
pub(in crate::dns) struct LinkForwarder {
    links: Links,
    /// That configuration, as parameters of requests.
    settings: String,
    udp_limits: TransportLimits,
    store: RefCell<AnswerStore>,
    coalescer: QueryCoalescer,
    slots: Semaphore,
}

pub(in crate::dns) struct LinkReply {
    pub(in crate::dns) message: Vec<u8>,
    /// The answer from which the addresses in the message were chosen.
    pub(in crate::dns) all_addresses: Option<Reply>,
    /// Set if this is the last answer of a datacenter that no longer responds.
    pub(in crate::dns) cached_age: Option<Duration>,
    /// Set if an agent may keep the reply for an outage of the link, or may use the one that it has kept instead.
    pub(in crate::dns) grant: Option<LinkGrant>,
}

impl From<Vec<u8>> for LinkReply {
    fn from(message: Vec<u8>) -> LinkReply {
        LinkReply { message, all_addresses: None, cached_age: None, grant: None }
    }
}

/// A query as it is sent to another datacenter.
#[derive(Clone, Copy)]
struct ForwardedQuery<'q> {
    request: &'q Request,
    bytes: &'q [u8],
    is_tcp: bool,
}

impl LinkForwarder {
    pub(in crate::dns) fn new(config: &DnsConfig, links: Links) -> LinkForwarder {
        let udp_limits = TransportLimits::udp(config);
        LinkForwarder {
            links,
            settings: settings_parameters(&config.as_overrides(), Some(config.records.addresses_max.unwrap_or(0))),
            udp_limits,
            store: RefCell::new(AnswerStore::new(udp_limits, config.max_stale)),
            coalescer: QueryCoalescer::default(),
            slots: Semaphore::new(PENDING_QUERIES_MAX),
        }
    }

    /// Completes a deferred reply with the answer of another datacenter. An empty reply is replaced by that answer; an alias gets the
    /// addresses of its target. If the answer is unknown, the result is SERVFAIL. `bytes`: the query.
    pub(in crate::dns) async fn complete(
        &self,
        consensus: &Consensus,
        deferred: &DeferredQuery,
        bytes: &[u8],
        is_tcp: bool,
    ) -> LinkReply {
        let DeferredQuery { request, reply } = deferred;
        let query = ForwardedQuery { request, bytes, is_tcp };
        let completed = match reply.link_question.as_deref() {
            Some(LinkQuestion { target, .. }) if reply.entries.is_empty() => self.ask(consensus, query, target).await,
            Some(of_alias) => self.complete_alias(consensus, query, reply.clone(), of_alias).await,
            None => None,
        };
        completed.unwrap_or_else(|| self.failure(consensus, deferred))
    }

    /// Adds the addresses of an alias, because stub resolvers do not ask for them.
    async fn complete_alias(
        &self,
        consensus: &Consensus,
        query: ForwardedQuery<'_>,
        mut reply: Reply,
        LinkQuestion { question, target }: &LinkQuestion,
    ) -> Option<LinkReply> {
        let mut alias_query = Message::new(0, MessageType::Query, OpCode::Query);
        alias_query.add_query(question.clone());
        let bytes = alias_query.to_vec().ok()?;
        let request = message::parse_query(&bytes).ok()?;
        let answer =
            self.ask(consensus, ForwardedQuery { request: &request, bytes: &bytes, is_tcp: false }, target).await?;
        // With the client's question, the records keep their own name.
        let entries = parse_reply(&answer.message, &query.request.question)?.entries.into_iter();
        let records = entries.flat_map(|entry| std::iter::once(entry.record).chain(entry.alias_records));
        reply.entries.first_mut()?.alias_records.extend(records);
        // The alias itself is local, and may change during an outage.
        Some(LinkReply { message: self.write(query, &reply), all_addresses: None, grant: None, ..answer })
    }

    fn write(&self, query: ForwardedQuery<'_>, reply: &Reply) -> Vec<u8> {
        let transport = if query.is_tcp { self.udp_limits.over_tcp() } else { self.udp_limits };
        let mut out = Vec::new();
        message::write_reply(
            &mut out,
            query.request,
            reply,
            &mut initial_entry_order(reply),
            transport,
            &mut rand::rng(),
        );
        out
    }

    /// Asks the linked datacenter, or those of a failover. Returns `None` if the answer is unknown.
    /// A failover prefers, in this order: remote instances that stay, drained local instances, drained remote instances, and the answer
    /// that there are none.
    async fn ask(&self, consensus: &Consensus, query: ForwardedQuery<'_>, target: &LinkTarget) -> Option<LinkReply> {
        match target {
            LinkTarget::Datacenter(name) => self.ask_datacenter(query, &self.route(consensus, name)?).await,
            LinkTarget::Failover { query: prepared, drained } => {
                let outcome = self.fail_over(consensus, query, prepared).await;
                if let Some(FailoverOutcome::Found(message)) = outcome {
                    return Some(message.into());
                }
                if let Some(local_reply) = drained {
                    return Some(self.write(query, local_reply).into());
                }
                let (FailoverOutcome::OnlyDrained(message) | FailoverOutcome::NoInstances(message)) = outcome? else {
                    return None;
                };
                Some(message.into())
            }
        }
    }

    fn route(&self, consensus: &Consensus, datacenter: &str) -> Option<LinkRoute> {
        self.links.route(&consensus.state().view().ok()?, datacenter, &dns_caller(), Access::ReadCatalog).ok()
    }

    /// Returns the reply to a query whose answer is unknown. It tells an agent whether its own last answer is still permitted.
    fn failure(&self, consensus: &Consensus, DeferredQuery { request, reply }: &DeferredQuery) -> LinkReply {
        if self.store.borrow().is_last_reply_name_error(&request.question) {
            // The agent's last answer may be older than the removal of the service.
            return server_failure(request).into();
        }
        let link = match reply.link_question.as_deref().map(|question| &question.target) {
            Some(LinkTarget::Datacenter(name)) if reply.entries.is_empty() => self.route(consensus, name),
            Some(LinkTarget::Datacenter(_) | LinkTarget::Failover { .. }) | None => None,
        };
        let grant = link.filter(|link| !link.has_ended()).map(|link| current_grant(&link));
        LinkReply { grant, ..server_failure(request).into() }
    }

    /// Returns the reply of a datacenter. If it does not answer, or no slot is free, returns its stored answer with the age of that.
    async fn ask_datacenter(&self, query: ForwardedQuery<'_>, link: &LinkRoute) -> Option<LinkReply> {
        let ForwardedQuery { request, bytes, is_tcp } = query;
        let status_before = link_status(link)?;
        self.store.borrow_mut().record_query(request, bytes, &status_before);
        let forward = async {
            let forwarded = self.exchange(query, link, None).await?;
            self.store.borrow_mut().newer_of_stored_and_forwarded(request, is_tcp, forwarded, &link_status(link)?)
        };
        let reply = match self.slots.try_acquire() {
            Ok(_slot) => self.coalescer.reply(bytes, is_tcp, status_before.acl_version, forward).await,
            Err(_none_free) => None,
        };
        let mut store = self.store.borrow_mut();
        let grant = store.retain_if_granted(&request.question, current_grant(link));
        let all_addresses = store.all_addresses(&request.question).cloned();
        if let Some(message) = reply {
            return Some(LinkReply { message, all_addresses, cached_age: None, grant });
        }
        let status = link_status(link)?;
        let message = store.reply_from_stored_answer(request, is_tcp, &status)?;
        Some(LinkReply { message, all_addresses, cached_age: store.age_of_answer(&request.question, &status), grant })
    }

    /// Sends the query to all failover datacenters of a prepared query, and returns the best outcome. Returns `None` if no slot is free, or
    /// no route to a datacenter is known.
    async fn fail_over(
        &self,
        consensus: &Consensus,
        query: ForwardedQuery<'_>,
        prepared: &PreparedQuery,
    ) -> Option<FailoverOutcome<Vec<u8>>> {
        let _slot = self.slots.try_acquire().ok()?;
        let caller = caller_of_stored_token(prepared).unwrap_or_else(dns_caller);
        let routes =
            self.links.failover_routes(&consensus.state().view().ok()?, &prepared.service.failover, &caller).ok()?;
        let definition = &failover_parameter(prepared);
        let attempts = routes.iter().map(async |link| match self.exchange(query, link, Some(definition)).await {
            Some(reply) if is_name_error(&reply.message) => FailoverOutcome::NoInstances(reply.message),
            Some(reply) if reply.has_only_drained => FailoverOutcome::OnlyDrained(reply.message),
            Some(reply) => FailoverOutcome::Found(reply.message),
            None => FailoverOutcome::Unknown(link.datacenter().to_owned()),
        });
        first_with_instances(attempts.collect()).await
    }

    /// Returns the reply of a datacenter, unless that is an error. `failover`: the parameter with a prepared query.
    async fn exchange(
        &self,
        query: ForwardedQuery<'_>,
        link: &LinkRoute,
        failover: Option<&str>,
    ) -> Option<UpstreamReply> {
        let parameter = failover.unwrap_or_default();
        let transport = if query.is_tcp { "tcp" } else { "udp" };
        let path = format!("{DNS_PATH}?transport={transport}&{}&{parameter}", self.settings);
        let mut request = upstream::build_request(Method::POST, &path, query.bytes.to_vec()).ok()?;
        request.headers_mut().clone_from(&link.headers);
        let grant = current_grant(link);
        let exchange = Exchange {
            upstream: link.upstream_for_request(true).ok()?,
            request,
            may_cross_link: true,
            acl_version: grant.rules_hash,
            time_limit: REPLY_TIMEOUT,
        };
        let reply = Box::pin(exchange.run()).await?;
        if matches!(result_for_metrics(&reply.message), DnsResult::Failed | DnsResult::Refused) {
            return None;
        }
        // The reply may already follow a policy that no heartbeat has reported yet.
        let policy_index = reply.link_grant?.policy_index;
        Some(UpstreamReply { link_grant: Some(LinkGrant { policy_index, ..grant }), ..reply })
    }
}

fn dns_caller() -> Caller {
    Caller::without_address(Principal::Dns)
}

/// Returns the permissions with which the other datacenter answers, as far as this server knows them.
fn current_grant(link: &LinkRoute) -> LinkGrant {
    // An agent compares the hashes of different servers, so the hashed bytes are spelled out, in an order that the map does not choose.
    let mut hasher = SipHasher13::new();
    for value in [HOST, PERMISSIONS_HEADER].iter().filter_map(|name| link.headers.get(name)) {
        hasher.write(&u64::try_from(value.len()).expect("a length fits").to_le_bytes());
        hasher.write(value.as_bytes());
    }
    LinkGrant { policy_index: link.policy_index(), rules_hash: hasher.finish() }
}

/// Describes a link for the store. Returns `None` if its answers are no longer valid.
fn link_status(link: &LinkRoute) -> Option<UpstreamStatus> {
    let upstream = link.upstream_of_last_responses()?;
    Some(UpstreamStatus {
        now: Instant::now(),
        connectivity: upstream.connectivity(),
        // A stored answer is only used after this query has failed.
        have_all_servers_failed: true,
        since_leader_contact: upstream.leader_contact_age(),
        acl_version: current_grant(link).rules_hash,
    })
}
