//! Determines the content of an answer, as a function of the question, the rules and one version of the state.

use super::config::RecordRules;
use super::names::{CatalogNameIndex, DottedNameKind};
use super::record_data::{
    ServiceTarget, address_record, glue_records, has_metadata, metadata_records, node_target, select_target, srv_record,
};
use super::records::{
    LinkQuestion, LinkTarget, OwnerName, Record, RecordGroup, Reply, TargetNamePosition, TargetNameSuffix,
    weighted_random_key,
};
use super::selection::{Selection, UsableInstance};
use super::zone::{NameCategory, NameSubject, Zone, subdomain};
use crate::acl::{AccessError, AclGuard, AclResolver};
use crate::go_format::duration::parse_nanos;
use crate::link::all_links_topic;
use crate::prepared_query::near::{ClientLocation, Near};
use crate::prepared_query::{QueryError, caller_of_stored_token, find_and_render};
use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::rdata::{CNAME, NS, SOA};
use hickory_proto::rr::{Name, RData, RecordType};
use konsul_api::prepared_query::PreparedQuery;
use konsul_api::sync::lock;
use konsul_replication::telemetry::chain;
use konsul_replication::watch::Topic;
use konsul_state::{Instance, Service, StateError, View, WatchKind};
use std::cell::OnceCell;
use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Mutex;

/// The service whose instances are the members of the cluster. They are the name servers of its domains.
const SERVER_SERVICE_NAME: &str = "consul";
/// Maximum number of name servers in an answer.
const NAME_SERVERS_MAX: usize = 3;
/// Maximum number of aliases that are followed.
const ALIAS_DEPTH_MAX: u8 = 3;
/// Offset of the target name in a record, after type, class, TTL and length. In an SRV record, priority, weight and port precede it
/// too.
const NS_TARGET_OFFSET: usize = 10;
const SRV_TARGET_OFFSET: usize = 16;

/// Answers questions from one version of the state.
#[derive(Clone, Copy)]
pub(super) struct Lookup<'a> {
    pub(super) zone: &'a Zone,
    pub(super) rules: &'a RecordRules,
    pub(super) view: &'a View,
    /// Filters what clients may see.
    pub(super) acl_guard: &'a AclGuard,
    /// Resolves the token of a prepared query that has one.
    pub(super) acl: &'a AclResolver,
    pub(super) names: &'a Mutex<CatalogNameIndex>,
    /// The name of the client's host.
    pub(super) node: &'a str,
    /// The serial number of the zone, in seconds since 1970.
    pub(super) zone_serial: u32,
    pub(super) reach: Reach<'a>,
}

/// The data from which a question is answered.
#[derive(Clone, Copy)]
pub(super) enum Reach<'a> {
    /// This datacenter and the linked ones. The cell receives the question for those.
    WithLinks(&'a OnceCell<LinkQuestion>),
    /// The catalog of this datacenter, for a linked one. Its own links and prepared queries are not used, because they have permissions
    /// that the link lacks.
    CatalogOnly,
}

/// Returns the topics on which an answer depends, as far as the question determines them.
pub(super) fn topics_to_watch(zone: &Zone, name: &Name, kind: RecordType) -> Vec<Topic> {
    let NameCategory::InOwnDomain(domain) = zone.category(name) else { return Vec::new() };
    match (kind, zone.parse_subject(name, domain)) {
        (RecordType::SOA | RecordType::NS, NameSubject::EmptyNonTerminal) => service_topics(SERVER_SERVICE_NAME),
        (_, NameSubject::Service { name, .. }) => service_topics(&name),
        (_, NameSubject::Node { name }) => vec![Topic::key(WatchKind::Nodes, name.as_bytes())],
        // A prepared query may select any service.
        (_, NameSubject::PreparedQuery { .. }) => {
            let tables = [WatchKind::PreparedQueries, WatchKind::Nodes, WatchKind::Services, WatchKind::Checks];
            tables.map(|table| Topic::prefix(table, b"")).into()
        }
        // The name may be that of a datacenter that gets a link.
        (_, NameSubject::Nonexistent) => vec![all_links_topic()],
        (_, NameSubject::Address(_) | NameSubject::EmptyNonTerminal) => Vec::new(),
    }
}

fn service_topics(name: &str) -> Vec<Topic> {
    vec![Topic::key(WatchKind::Services, name.as_bytes()), Topic::key(WatchKind::Checks, name.as_bytes())]
}

/// A question, with the domain to which its name belongs.
#[derive(Clone, Copy)]
struct DomainQuestion<'a> {
    name: &'a Name,
    domain: &'a Name,
    kind: RecordType,
    /// How many aliases may still be followed.
    aliases_left: u8,
}

impl Lookup<'_> {
    pub(super) fn answer(&self, name: &Name, kind: RecordType) -> Result<Reply, StateError> {
        self.answer_with_alias_limit(name, kind, ALIAS_DEPTH_MAX)
    }

    /// Answers with the instances that a query of another datacenter selects here.
    pub(super) fn answer_failover(&self, question: &Query, query: &PreparedQuery) -> Result<Reply, StateError> {
        let NameCategory::InOwnDomain(domain) = self.zone.category(question.name()) else {
            return Ok(Reply::non_authoritative(ResponseCode::Refused));
        };
        let name = question.name();
        let kind = question.query_type();
        let asked = DomainQuestion { name, domain, kind, aliases_left: ALIAS_DEPTH_MAX };
        self.selection_reply(asked, query, Selection::for_query(self.view, self.acl_guard, query)?)
    }

    /// Answers the questions about the zone itself (SOA, NS, transfers) by their type, and all others by the subject of their name.
    fn answer_with_alias_limit(&self, name: &Name, kind: RecordType, aliases_left: u8) -> Result<Reply, StateError> {
        let NameCategory::InOwnDomain(domain) = self.zone.category(name) else {
            return Ok(Reply::non_authoritative(ResponseCode::Refused));
        };
        let asked = DomainQuestion { name, domain, kind, aliases_left };
        match kind {
            RecordType::SOA if name.iter().len() == domain.iter().len() => {
                let servers = self.name_server_entries(domain)?;
                let entries = self.soa_entries(domain);
                return Ok(Reply { entries, authority: servers, ..Reply::empty(ResponseCode::NoError) });
            }
            RecordType::NS if name.num_labels() == domain.num_labels() => {
                return Ok(Reply { entries: self.name_server_entries(domain)?, ..Reply::empty(ResponseCode::NoError) });
            }
            RecordType::AXFR | RecordType::IXFR => return Ok(Reply::empty(ResponseCode::NotImp)),
            _ => {}
        }
        match self.zone.parse_subject(name, domain) {
            NameSubject::Service { name, tag } => self.service_reply(asked, &name, tag.as_deref()),
            NameSubject::Node { name } => self.node_reply(asked, &name),
            NameSubject::PreparedQuery { name } => self.prepared_query_reply(asked, &name),
            NameSubject::Address(address) => {
                Ok(self.single_record_reply(asked, address_record(kind, self.rules.node_ttl, address)))
            }
            NameSubject::EmptyNonTerminal => Ok(self.negative_reply(domain, ResponseCode::NoError)),
            NameSubject::Nonexistent => self.other_datacenter_reply(asked),
        }
    }

    /// Answers for a name that may be in a linked datacenter. A question for a service or a host there is deferred to the link. Addresses
    /// and names that only have names below them are answered here. Any other name does not exist.
    fn other_datacenter_reply(&self, asked: DomainQuestion<'_>) -> Result<Reply, StateError> {
        let linked = if let Reach::WithLinks(_) = self.reach { self.view.linked_datacenters()? } else { Vec::new() };
        for datacenter in linked {
            let zone = &self.zone.of_datacenter(&datacenter);
            match zone.parse_subject(asked.name, asked.domain) {
                // The other datacenter applies the permissions. Asking for them here lets watch mode record a missing one.
                NameSubject::Service { name, .. } => _ = self.acl_guard.may_see_service(&name),
                NameSubject::Node { name } => _ = self.acl_guard.may_see_node(&name),
                NameSubject::Address(_) | NameSubject::EmptyNonTerminal => {
                    return Lookup { zone, ..*self }.answer(asked.name, asked.kind);
                }
                NameSubject::PreparedQuery { .. } | NameSubject::Nonexistent => continue,
            }
            return Ok(self.defer(asked, LinkTarget::Datacenter(datacenter)));
        }
        Ok(self.negative_reply(asked.domain, ResponseCode::NXDomain))
    }

    /// Leaves a question to other datacenters, and returns the reply for the case that they do not answer.
    fn defer(&self, asked: DomainQuestion<'_>, target: LinkTarget) -> Reply {
        if let Reach::WithLinks(deferred) = self.reach {
            deferred.get_or_init(|| LinkQuestion { question: Query::query(asked.name.clone(), asked.kind), target });
        }
        Reply::non_authoritative(ResponseCode::ServFail)
    }

    /// Returns a reply with this record, or a reply without answers if there is no such record.
    fn single_record_reply(&self, asked: DomainQuestion<'_>, record: Option<Record>) -> Reply {
        match record {
            Some(record) => {
                Reply { entries: vec![RecordGroup::from_record(record)], ..Reply::empty(ResponseCode::NoError) }
            }
            None => self.negative_reply(asked.domain, ResponseCode::NoError),
        }
    }

    /// Returns a reply without answers, with the time for which resolvers may cache it.
    fn negative_reply(&self, domain: &Name, code: ResponseCode) -> Reply {
        Reply { authority: self.soa_entries(domain), ..Reply::empty(code) }
    }

    /// Returns the reply for a name without records. The name exists if there is another name below it (RFC 8020).
    fn no_records_reply(&self, asked: DomainQuestion<'_>, has_below: bool) -> Reply {
        self.negative_reply(asked.domain, if has_below { ResponseCode::NoError } else { ResponseCode::NXDomain })
    }

    fn has_subdomain(&self, kind: DottedNameKind, name: &str) -> Result<bool, StateError> {
        lock(self.names).has_subdomain(self.view, self.acl_guard, self.zone, kind, name)
    }

    fn soa_entries(&self, domain: &Name) -> Vec<RecordGroup> {
        let Some(server) = subdomain([&b"ns"[..]], domain) else { return Vec::new() };
        let Some(mailbox) = subdomain([&b"hostmaster"[..]], domain) else { return Vec::new() };
        let minimum = self.rules.soa_minimum;
        let data = RData::SOA(SOA::new(server, mailbox, self.zone_serial, 3_600, 600, 86_400, minimum));
        Record::new(OwnerName::name(domain), minimum, data).map(RecordGroup::from_record).into_iter().collect()
    }

    /// Returns members of the cluster as name servers of the domain.
    fn name_server_entries(&self, domain: &Name) -> Result<Vec<RecordGroup>, StateError> {
        let ttl = self.rules.node_ttl;
        let mut servers = Vec::new();
        for UsableInstance { instance, .. } in self.usable_instances(SERVER_SERVICE_NAME, None)? {
            let node = &instance.node.value;
            let Some(name) = self.zone.node_name(node.name, domain).map(|name| name.to_lowercase()) else { continue };
            let target = TargetNamePosition {
                offset: NS_TARGET_OFFSET,
                prefix_bytes: label_bytes(node.name),
                suffix: TargetNameSuffix::Node,
            };
            let Some(record) = Record::new(OwnerName::name(domain), ttl, RData::NS(NS(name))) else { continue };
            let glue = match node.address.parse() {
                Ok(address) => glue_records(ttl, address),
                Err(_not_an_ip) => Vec::new(),
            };
            servers.push(RecordGroup { record, alias_records: Vec::new(), target: Some(target), glue });
            if servers.len() == NAME_SERVERS_MAX {
                break;
            }
        }
        Ok(servers)
    }

    /// Returns the address or the alias of a host. Its metadata is part of the answer for TXT and ANY, and optional for other types.
    fn node_reply(&self, asked: DomainQuestion<'_>, name: &str) -> Result<Reply, StateError> {
        use RecordType as T;
        let Some(node) = self.view.node(name)?.filter(|node| self.acl_guard.may_see_node(node.value.name)) else {
            let reply = self.no_records_reply(asked, self.has_subdomain(DottedNameKind::Node, name)?);
            // It depends on the names of other hosts, too.
            return Ok(Reply { is_cacheable: false, ..reply });
        };
        if !matches!(asked.kind, T::A | T::AAAA | T::ANY | T::TXT) {
            return Ok(self.negative_reply(asked.domain, ResponseCode::NoError));
        }
        let node = node.value;
        let ttl = self.rules.node_ttl;
        let metadata = metadata_records(&node, &OwnerName::Question, ttl);
        let mut reply = Reply::empty(ResponseCode::NoError);
        if asked.kind != T::TXT {
            match node_target(&node, asked.kind) {
                Some(ServiceTarget::Address(address)) => {
                    reply.entries.extend(address_record(asked.kind, ttl, address).map(RecordGroup::from_record));
                }
                Some(ServiceTarget::Name(target)) => {
                    reply.entries.extend(self.cname_entry(asked, &target, ttl)?);
                    reply.is_cacheable = false;
                }
                None => {}
            }
        }
        if matches!(asked.kind, T::TXT | T::ANY) {
            reply.entries.extend(metadata.into_iter().map(RecordGroup::from_record));
        } else {
            reply.optional_records = metadata;
        }
        if reply.entries.is_empty() {
            reply.authority = self.soa_entries(asked.domain);
        }
        Ok(reply)
    }

    /// Returns the records of the usable instances of a service. Without any, the name still exists if there are names below it.
    fn service_reply(&self, asked: DomainQuestion<'_>, name: &str, tag: Option<&str>) -> Result<Reply, StateError> {
        let usable = self.usable_instances(name, tag)?;
        if !usable.is_empty() {
            let is_ordered = false;
            return self.instances_reply(asked, &usable, is_ordered);
        }
        let has_below = match tag {
            // A name such as `_web._tcp.service.consul`.
            None => name.starts_with('_'),
            Some(tag) => self
                .usable_instances(name, None)?
                .iter()
                .any(|usable| has_tag_below(&usable.instance.service.value, tag)),
        };
        Ok(self.no_records_reply(asked, has_below))
    }

    /// Runs a prepared query, with the permissions of its stored token if it has one. If it finds no instances, or only drained ones, and
    /// has a failover target, the question is left to other datacenters.
    fn prepared_query_reply(&self, asked: DomainQuestion<'_>, name: &str) -> Result<Reply, StateError> {
        if let Reach::CatalogOnly = self.reach {
            return Ok(self.negative_reply(asked.domain, ResponseCode::NXDomain));
        }
        let query = match find_and_render(name, self.view) {
            Ok(query) => query,
            Err(QueryError::State(error)) => return Err(error),
            Err(QueryError::NotFound) => {
                return Ok(self.no_records_reply(asked, self.has_subdomain(DottedNameKind::PreparedQuery, name)?));
            }
            Err(error @ (QueryError::Template(_) | QueryError::DamagedDefinition { .. })) => {
                tracing::debug!(error = chain(&error), "a prepared query cannot be run");
                return Ok(Reply::empty(ResponseCode::ServFail));
            }
        };
        let guard = match caller_of_stored_token(&query).map(|caller| self.acl.guard_for(&caller, self.view)) {
            None => self.acl_guard.clone(),
            Some(Ok(guard)) => guard,
            Some(Err(AccessError::State(error))) => return Err(error),
            // The token of the query was deleted, and its permissions with it.
            Some(Err(AccessError::UnknownToken)) => {
                return Ok(self.negative_reply(asked.domain, ResponseCode::NXDomain));
            }
        };
        let lookup = Lookup { acl_guard: &guard, ..*self };
        let selection = Selection::for_query(self.view, &guard, &query)?;
        let lacks_instances = selection.usable.is_empty() || selection.has_only_drained;
        let fails_over = lacks_instances && self.has_failover_target(&query)?;
        if !fails_over {
            return lookup.selection_reply(asked, &query, selection);
        }
        // The drained instances are the last resort. Their lookup gets a cell of its own, so that an alias among them does not take the
        // place of the failover as the question for other datacenters.
        let local =
            Lookup { reach: Reach::WithLinks(&OnceCell::new()), ..lookup }.selection_reply(asked, &query, selection)?;
        let drained = if local.has_only_drained { Some(Box::new(local)) } else { None };
        Ok(self.defer(asked, LinkTarget::Failover { query: Box::new(query), drained }))
    }

    /// Returns whether a datacenter is linked to which this query may fail over.
    fn has_failover_target(&self, query: &PreparedQuery) -> Result<bool, StateError> {
        let failover = &query.service.failover;
        let linked = self.view.linked_datacenters()?;
        if failover.nearest_n > 0 {
            return Ok(!linked.is_empty());
        }
        let mut targets = failover.datacenters.iter().flatten();
        Ok(targets.any(|target| linked.iter().any(|name| name.eq_ignore_ascii_case(target))))
    }

    /// Returns the records of the instances that a prepared query has selected. Without one, the name does not exist.
    fn selection_reply(
        &self,
        asked: DomainQuestion<'_>,
        query: &PreparedQuery,
        Selection { mut usable, has_only_drained }: Selection<'_>,
    ) -> Result<Reply, StateError> {
        if usable.is_empty() {
            return Ok(self.negative_reply(asked.domain, ResponseCode::NXDomain));
        }
        let near = Near::parse(&query.service.near, &ClientLocation { agent_name: self.node.into(), ip: None });
        near.shuffle_near_first(&mut usable, |UsableInstance { instance, .. }| {
            (instance.node.value.name, instance.node.value.address)
        });
        let ttl = parse_nanos(query.dns.ttl.as_bytes()).and_then(|ttl| u32::try_from(ttl / 1_000_000_000).ok());
        let rules = RecordRules { service_ttl: ttl.unwrap_or(self.rules.service_ttl), ..*self.rules };
        let is_ordered = near != Near::NoPreference;
        let reply = Lookup { rules: &rules, ..*self }.instances_reply(asked, &usable, is_ordered)?;
        Ok(Reply { is_ordered, has_only_drained, is_cacheable: reply.is_cacheable && !is_ordered, ..reply })
    }

    /// Returns the records of these instances. `is_ordered`: clients prefer the first ones.
    fn instances_reply(
        &self,
        asked: DomainQuestion<'_>,
        usable: &[UsableInstance<'_>],
        is_ordered: bool,
    ) -> Result<Reply, StateError> {
        let reply = match asked.kind {
            RecordType::SRV => self.srv_reply(asked, usable)?,
            _ => self.addresses_reply(asked, usable, is_ordered)?,
        };
        if reply.entries.is_empty() {
            return Ok(self.negative_reply(asked.domain, ResponseCode::NoError));
        }
        Ok(reply)
    }

    /// Returns the instances with this tag that have no critical check, sorted by the name of their host.
    fn usable_instances(&self, name: &str, tag: Option<&str>) -> Result<Vec<UsableInstance<'_>>, StateError> {
        Ok(Selection::for_service(self.view, self.acl_guard, self.rules, name, tag)?.usable)
    }

    /// Returns the addresses of a service without duplicates. An alias is returned only if there is no address, because a name with
    /// an alias must not have other records. For the same reason each answer has the alias of only one instance. An address
    /// of several instances has the greatest of their weights, so that equal weights give each address the same share.
    fn addresses_reply(
        &self,
        asked: DomainQuestion<'_>,
        usable: &[UsableInstance<'_>],
        is_ordered: bool,
    ) -> Result<Reply, StateError> {
        let ttl = self.rules.service_ttl;
        let mut reply = Reply::empty(ResponseCode::NoError);
        let mut positions: HashMap<IpAddr, usize> = HashMap::new();
        let mut aliases = Vec::new();
        for UsableInstance { instance, weight } in usable {
            match self.instance_target(asked, instance) {
                Some(ServiceTarget::Address(address)) => {
                    if let Some(at) = positions.get(&address) {
                        reply.weights[*at] = reply.weights[*at].max(*weight);
                    } else if let Some(record) = address_record(asked.kind, ttl, address) {
                        positions.insert(address, reply.entries.len());
                        reply.entries.push(RecordGroup::from_record(record));
                        reply.weights.push(*weight);
                    }
                }
                Some(ServiceTarget::Name(name)) => aliases.push((name, *weight)),
                None => {}
            }
        }
        let are_weights_equal = reply.weights.windows(2).all(|pair| pair[0] == pair[1]);
        if are_weights_equal {
            reply.weights = Vec::new();
        }
        if !is_ordered {
            aliases.sort_by_cached_key(|(_, weight)| weighted_random_key(*weight, &mut rand::rng()));
        }
        if reply.entries.is_empty()
            && let Some((alias, _)) = aliases.first()
        {
            reply.entries.extend(self.cname_entry(asked, alias, ttl)?);
            reply.is_cacheable = false;
        }
        Ok(reply)
    }

    /// Returns an SRV record for each distinct endpoint of a service, with the addresses of its target as glue. The metadata of each host
    /// is added once, as optional records.
    fn srv_reply(&self, asked: DomainQuestion<'_>, usable: &[UsableInstance<'_>]) -> Result<Reply, StateError> {
        let ttl = self.rules.service_ttl;
        let mut reply = Reply::empty(ResponseCode::NoError);
        let mut listed_endpoints = HashSet::new();
        let mut described_hosts = HashSet::new();
        // Many instances may have the same name as their address, so each name is resolved once.
        let mut resolved: HashMap<Name, Vec<Record>> = HashMap::new();
        for UsableInstance { instance, weight } in usable {
            let node = &instance.node.value;
            let service = &instance.service.value;
            let is_duplicate = !listed_endpoints.insert((node.name, service.address, service.port));
            if is_duplicate {
                continue;
            }
            let entry = match self.instance_target(asked, instance) {
                Some(ServiceTarget::Address(address)) => {
                    let Some((name, target)) = self.srv_target_name(instance, address, asked.domain) else { continue };
                    let glue = glue_records(ttl, address);
                    srv_record(ttl, *weight, service.port, name).map(|record| RecordGroup {
                        target: Some(target),
                        glue,
                        ..RecordGroup::from_record(record)
                    })
                }
                Some(ServiceTarget::Name(name)) => {
                    reply.is_cacheable = false;
                    let name = self.target_for_client(name);
                    let glue = match resolved.get(&name) {
                        Some(glue) => glue.clone(),
                        None => {
                            let glue = self.target_records(&name, RecordType::ANY, asked.aliases_left)?;
                            resolved.entry(name.clone()).or_insert(glue).clone()
                        }
                    };
                    srv_record(ttl, *weight, service.port, name)
                        .map(|record| RecordGroup { glue, ..RecordGroup::from_record(record) })
                }
                None => None,
            };
            reply.entries.extend(entry);
            let is_new_host = described_hosts.insert(node.name);
            if is_new_host
                && has_metadata(node)
                && let Some(owner) = self.zone.node_name(node.name, asked.domain)
            {
                reply.optional_records.extend(metadata_records(node, &OwnerName::name(&owner), ttl));
            }
        }
        Ok(reply)
    }

    /// Returns the name for the address of an instance, and its position in an SRV record. An instance without an address of its own gets
    /// the name of its host, if that can be part of a DNS name.
    fn srv_target_name(
        &self,
        instance: &Instance<'_>,
        address: IpAddr,
        domain: &Name,
    ) -> Option<(Name, TargetNamePosition)> {
        let offset = SRV_TARGET_OFFSET;
        let host = instance.node.value.name;
        if instance.service.value.address.is_empty()
            && let Some(name) = self.zone.node_name(host, domain)
        {
            return Some((
                name,
                TargetNamePosition { offset, prefix_bytes: label_bytes(host), suffix: TargetNameSuffix::Node },
            ));
        }
        let name = self.zone.address_name(address, domain)?;
        // The label has its length, and two hexadecimal digits for each byte of the address.
        let prefix_bytes = if address.is_ipv4() { 9 } else { 33 };
        Some((name, TargetNamePosition { offset, prefix_bytes, suffix: TargetNameSuffix::Address }))
    }

    /// Returns where clients that ask for records of this type can reach an instance: at an address of the service, or else at that of its
    /// host.
    fn instance_target(&self, asked: DomainQuestion<'_>, instance: &Instance<'_>) -> Option<ServiceTarget> {
        let service = &instance.service.value;
        let tagged = |tag: &str| {
            let mut addresses = service.tagged_addresses.iter().flatten();
            addresses.find(|(name, ..)| *name == tag).map(|(_, address, _)| *address)
        };
        if service.address.is_empty() {
            return select_target("", tagged, asked.kind).or_else(|| node_target(&instance.node.value, asked.kind));
        }
        let target = select_target(service.address, tagged, asked.kind)?;
        // If the address of a service is the queried name itself, the address of its host is used.
        match target {
            ServiceTarget::Name(name) if name == *asked.name => node_target(&instance.node.value, asked.kind),
            target => Some(target),
        }
    }

    /// Returns an alias with the known records of its target.
    fn cname_entry(
        &self,
        asked: DomainQuestion<'_>,
        target: &Name,
        ttl: u32,
    ) -> Result<Option<RecordGroup>, StateError> {
        let target = &self.target_for_client(target.clone());
        let Some(record) = Record::new(OwnerName::Question, ttl, RData::CNAME(CNAME(target.clone()))) else {
            return Ok(None);
        };
        let alias_records = match asked.kind {
            RecordType::CNAME => Vec::new(),
            kind => self.target_records(target, kind, asked.aliases_left)?,
        };
        Ok(Some(RecordGroup { alias_records, ..RecordGroup::from_record(record) }))
    }

    fn target_for_client(&self, name: Name) -> Name {
        match self.reach {
            Reach::WithLinks(_) => name,
            Reach::CatalogOnly => self.zone.with_datacenter(name),
        }
    }

    /// Returns the records of another name, if this node answers for it.
    fn target_records(&self, name: &Name, kind: RecordType, aliases_left: u8) -> Result<Vec<Record>, StateError> {
        let Some(aliases_left) = aliases_left.checked_sub(1) else { return Ok(Vec::new()) };
        if !matches!(self.zone.category(name), NameCategory::InOwnDomain(_)) {
            return Ok(Vec::new());
        }
        // A target is only asked for its addresses, whatever type the client has asked for. The answer may contain further aliases.
        let kind = if kind == RecordType::AAAA { kind } else { RecordType::A };
        let reply = self.answer_with_alias_limit(name, kind, aliases_left)?;
        let owner = OwnerName::name(name);
        let mut records = Vec::new();
        for entry in reply.entries {
            for mut record in std::iter::once(entry.record).chain(entry.alias_records) {
                // The client has asked for another name.
                if record.owner == OwnerName::Question {
                    record.owner = owner.clone();
                }
                records.push(record);
            }
        }
        Ok(records)
    }
}

/// Returns whether a service has a tag that ends with a dot and `suffix`, which is in lower case.
fn has_tag_below(service: &Service<'_>, suffix: &str) -> bool {
    let mut tags = service.tags.iter().flatten();
    tags.any(|tag| tag.to_ascii_lowercase().strip_suffix(suffix).is_some_and(|rest| rest.ends_with('.')))
}

/// Returns the size of the labels of a host's name.
fn label_bytes(node: &str) -> usize {
    node.len() + 1
}
