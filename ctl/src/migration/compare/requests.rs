//! Chooses the requests of this host. The coordinator covers the data, and each other host what depends on its own settings.

use super::{
    dns::{Lookup, LookupTarget},
    http::HttpProbe,
    scope::{ComparisonScope, ListenerPair},
    tokens::{AclLists, ImitatedClient, NAME_WITHOUT_EXACT_RULE, Permission},
};
use crate::{
    acl::ANONYMOUS_TOKEN_ID,
    client::{
        Client,
        path::{Path, normalized_key},
    },
    format::json::str_field,
    import::acl::read_default_token,
};
use hickory_proto::rr::RecordType;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    rc::Rc,
};

/// The size of a sample of services, queries, prefixes or keys. With it, a host sends about 200 requests to each system.
const SAMPLE_SIZE_MAX: usize = 8;
/// The prefixes that the coordinator lists to find keys.
const LISTED_PREFIXES_MAX: usize = 64;
/// The tokens that also read the sample. The others only have their permissions checked.
const SAMPLE_READER_TOKENS_MAX: usize = 100;
const PERMISSIONS_PER_TOKEN_MAX: usize = 512;
/// Consul accepts no more.
const PERMISSIONS_PER_REQUEST_MAX: usize = 64;
/// The service of the servers, whose port differs after every move.
const SERVER_SERVICE_NAME: &str = "consul";
const STATUS_CODE_ONLY_PATHS: [&str; 9] = [
    "/v1/agent/self",
    "/v1/agent/services",
    "/v1/agent/checks",
    "/v1/catalog/datacenters",
    "/v1/status/peers",
    "/v1/session/node/any-other",
    "/v1/health/checks/any-other",
    "/v1/event/list?name=any-other",
    "/v1/query",
];

pub(super) enum RequestKind {
    Dns(Lookup),
    Http(HttpProbe, Rc<ImitatedClient>),
}

pub(super) struct ComparedRequest<'s> {
    pub(super) listener: &'s ListenerPair,
    pub(super) kind: RequestKind,
}

impl fmt::Display for ComparedRequest<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let port = self.listener.consul.address.port();
        match &self.kind {
            RequestKind::Dns(lookup) => write!(formatter, "{lookup} at port {port}"),
            RequestKind::Http(read, caller) => write!(formatter, "{read} at port {port}, {}", caller.description),
        }
    }
}

/// Returns at most `count` items, evenly spread.
fn sample_evenly<T>(
    items: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>,
    count: usize,
) -> impl Iterator<Item = T> {
    let items = items.into_iter();
    let step = items.len().div_ceil(count).max(1);
    items.step_by(step)
}

/// Returns `null` if this host may not read the object, or if it was deleted meanwhile.
async fn get_or_null(system: &Client, path: impl Into<Path>) -> anyhow::Result<Value> {
    match Box::pin(system.get(path)).await {
        Err(error) if matches!(error.status(), Some(403 | 404)) => Ok(Value::Null),
        read => Ok(read?),
    }
}

/// The objects that requests name. Each system may know some that the other does not show.
#[derive(Default)]
struct ObjectNames {
    services: BTreeSet<String>,
    own_services: BTreeSet<String>,
    queries: BTreeSet<String>,
    prefixes: Vec<String>,
    keys: Vec<String>,
}

impl ObjectNames {
    async fn read(scope: &ComparisonScope<'_>) -> anyhow::Result<Self> {
        let mut names = Self { prefixes: vec![String::new()], ..Self::default() };
        for system in [&scope.dns.consul, scope.konsul] {
            let all = get_or_null(system, "/v1/catalog/services").await?;
            names.services.extend(all.as_object().into_iter().flatten().map(|(name, _)| name.clone()));
            let of_host = get_or_null(system, "/v1/agent/services").await?;
            for (_, service) in of_host.as_object().into_iter().flatten() {
                names.own_services.insert(str_field(service, "Service").to_owned());
            }
        }
        names.services.remove(SERVER_SERVICE_NAME);
        names.own_services.remove(SERVER_SERVICE_NAME);
        let queries = get_or_null(&scope.dns.consul, "/v1/query").await?;
        for query in queries.as_array().into_iter().flatten() {
            names.add_query(query);
        }
        let prefixes_max = if scope.is_coordinator { LISTED_PREFIXES_MAX } else { SAMPLE_SIZE_MAX };
        names.find_keys(&scope.consul, prefixes_max).await?;
        Ok(names)
    }

    /// Adds a name by which clients can run this prepared query.
    fn add_query(&mut self, query: &Value) {
        if query["Service"]["Service"] == SERVER_SERVICE_NAME {
            return;
        }
        let mut name = str_field(query, "Name").to_owned();
        let is_template = !str_field(&query["Template"], "Type").is_empty();
        if is_template && let Some(service) = self.services.first() {
            name.push_str(service);
        }
        // A query without a name is left out, because its id is a secret.
        if !name.is_empty() {
            self.queries.insert(name);
        }
    }

    /// Lists up to `prefixes_max` prefixes breadth first, with `self.prefixes` as the queue, and takes the first key of each. Names that
    /// clients of Consul would normalize are skipped.
    async fn find_keys(&mut self, consul: &Client, prefixes_max: usize) -> anyhow::Result<()> {
        for position in 0..prefixes_max {
            let Some(prefix) = self.prefixes.get(position).cloned() else { break };
            let listed = get_or_null(consul, HttpProbe::Prefix(prefix.clone()).path()).await?;
            let listed = listed.as_array().into_iter().flatten().filter_map(Value::as_str);
            let listed = listed.filter(|name| *name != prefix && normalized_key(name.as_bytes()).is_none());
            let (prefixes, keys): (Vec<_>, Vec<_>) = listed.map(str::to_owned).partition(|name| name.ends_with('/'));
            self.prefixes.extend(sample_evenly(prefixes, prefixes_max));
            self.keys.extend(keys.into_iter().next());
        }
        Ok(())
    }

    fn services(&self, count: usize) -> BTreeSet<String> {
        sample_evenly(&self.services, count).chain(sample_evenly(&self.own_services, count)).cloned().collect()
    }

    fn permissions_to_check(&self) -> BTreeSet<Permission> {
        let services =
            self.services(SAMPLE_SIZE_MAX).into_iter().flat_map(|name| Permission::read_and_write("service", &name));
        services.chain(self.keys.iter().flat_map(|key| Permission::read_and_write("key", key))).collect()
    }

    fn http_reads(&self, host: &str) -> Vec<HttpProbe> {
        let mut reads = vec![
            HttpProbe::Services,
            HttpProbe::OwnNode(host.to_owned()),
            HttpProbe::Key(NAME_WITHOUT_EXACT_RULE.to_owned()),
        ];
        reads.extend(STATUS_CODE_ONLY_PATHS.map(HttpProbe::StatusCodeOnly));
        reads.extend(
            self.services(SAMPLE_SIZE_MAX).into_iter().filter(|name| !name.contains('/')).map(HttpProbe::Instances),
        );
        // The last one is the deepest, and so the cheapest to list.
        reads.extend(self.prefixes.last().cloned().map(HttpProbe::Prefix));
        reads.extend(self.keys.iter().cloned().map(HttpProbe::Key));
        reads
    }

    /// Returns lookups over UDP and TCP for some fixed names, and for samples of `count` services and prepared queries.
    fn dns_lookups(&self, scope: &ComparisonScope<'_>, domain: &str, count: usize) -> Vec<Lookup> {
        let mut subjects =
            vec![LookupTarget::OwnNode(scope.name.to_owned()), LookupTarget::Service(SERVER_SERVICE_NAME.to_owned())];
        if scope.dns.has_recursors {
            subjects.push(LookupTarget::OutsideDomain);
        }
        let mut questions: Vec<_> = subjects.into_iter().map(|subject| (subject, RecordType::A)).collect();
        let queries = sample_evenly(&self.queries, count).cloned().map(LookupTarget::PreparedQuery);
        // In DNS, the part before a dot is a tag.
        let services = self.services(count).into_iter().filter(|name| !name.contains('.'));
        for subject in services.map(LookupTarget::Service).chain(queries) {
            questions.extend([RecordType::A, RecordType::SRV].map(|kind| (subject.clone(), kind)));
        }
        let mut lookups = Vec::new();
        for (target, kind) in questions {
            for is_tcp in [false, true] {
                // A random part of the addresses cannot be compared. The lookup over UDP stays, because its addresses are never compared.
                let is_random = scope.dns.limits_addresses && is_tcp && kind == RecordType::A;
                let lookup = Lookup { target: target.clone(), domain: domain.to_owned(), kind, is_tcp };
                if lookup.is_valid() && !is_random {
                    lookups.push(lookup);
                }
            }
        }
        lookups
    }
}

fn permission_checks(mut permissions: BTreeSet<Permission>) -> Vec<HttpProbe> {
    permissions.extend(Permission::for_unnamed_resources());
    Vec::from_iter(permissions)
        .chunks(PERMISSIONS_PER_REQUEST_MAX)
        .map(|chunk| HttpProbe::Permissions(chunk.to_vec()))
        .collect()
}

fn caller_requests(
    caller: ImitatedClient,
    reads: Vec<HttpProbe>,
    listener: &ListenerPair,
) -> impl Iterator<Item = ComparedRequest<'_>> {
    let caller = Rc::new(caller);
    reads.into_iter().map(move |read| ComparedRequest { listener, kind: RequestKind::Http(read, Rc::clone(&caller)) })
}

/// Returns the HTTP requests without a token and with the default token, then the DNS lookups, and on the coordinator the requests with
/// every token.
pub(super) async fn requests_for_host<'s>(scope: &'s ComparisonScope<'_>) -> anyhow::Result<Vec<ComparedRequest<'s>>> {
    let names = ObjectNames::read(scope).await?;
    let mut requests = Vec::new();
    let mut reads = names.http_reads(scope.name);
    let default_token = Box::pin(read_default_token(&scope.consul)).await?;
    let mut accessor = None;
    if scope.has_access_control {
        reads.extend(permission_checks(names.permissions_to_check()));
        accessor =
            Some(default_token.as_ref().map_or(ANONYMOUS_TOKEN_ID, |token| str_field(token, "AccessorID")).to_owned());
    }
    let caller =
        |words: &str, secret| ImitatedClient { description: words.to_owned(), secret, accessor: accessor.clone() };
    for listener in &scope.http_listeners {
        let mut probes = [&[HttpProbe::ResponseHeaders, HttpProbe::ProxiedHostName], &reads[..]].concat();
        if listener.consul.is_encrypted {
            probes.push(HttpProbe::WithoutCertificate);
        }
        requests.extend(caller_requests(caller("without a token", None), probes, listener));
        if let Some(secret) = default_token.as_ref().map(|token| str_field(token, "SecretID").to_owned()) {
            requests.extend(caller_requests(caller("with the default token", Some(secret)), reads.clone(), listener));
        }
    }

    // The coordinator looks up every name, but only for the first listener and domain.
    let mut count = if scope.is_coordinator { usize::MAX } else { SAMPLE_SIZE_MAX };
    for listener in &scope.dns.listeners {
        for domain in &scope.dns.domains {
            let lookups = names.dns_lookups(scope, domain, count);
            count = SAMPLE_SIZE_MAX;
            requests
                .extend(lookups.into_iter().map(|lookup| ComparedRequest { listener, kind: RequestKind::Dns(lookup) }));
        }
    }

    if scope.is_coordinator
        && scope.has_access_control
        && let Some(listener) = scope.http_listeners.first()
    {
        requests.extend(Box::pin(requests_for_all_tokens(scope, &names, listener)).await?);
    }
    Ok(requests)
}

/// Returns, for each token, checks of the permissions that its rules mention. A sample of the tokens also sends the reads.
async fn requests_for_all_tokens<'s>(
    scope: &ComparisonScope<'_>,
    names: &ObjectNames,
    listener: &'s ListenerPair,
) -> anyhow::Result<Vec<ComparedRequest<'s>>> {
    let lists = AclLists::read(&scope.consul).await?;
    let mut permissions_by_policy = BTreeMap::new();
    for id in lists.policies.keys() {
        let policy = get_or_null(&scope.consul, Path::of_object("/v1/acl/policy/", id)).await?;
        permissions_by_policy.insert(id.as_str(), Permission::from_rules(str_field(&policy, "Rules")));
    }
    let reader_tokens: BTreeSet<&String> = sample_evenly(lists.tokens.keys(), SAMPLE_READER_TOKENS_MAX).collect();
    let mut requests = Vec::new();
    for accessor in lists.tokens.keys().filter(|accessor| !accessor.is_empty()) {
        let token = get_or_null(&scope.consul, Path::of_object("/v1/acl/token/", accessor)).await?;
        let Some(secret) = token["SecretID"].as_str() else { continue };
        let mentioned = lists
            .relevant_permissions(accessor, &permissions_by_policy)
            .into_iter()
            .chain(Permission::from_rules(str_field(&token, "Rules")));
        let mut permissions: BTreeSet<_> = mentioned.take(PERMISSIONS_PER_TOKEN_MAX).collect();
        let mut reads = Vec::new();
        if reader_tokens.contains(accessor) {
            permissions.extend(names.permissions_to_check());
            reads = names.http_reads(scope.name);
        }
        let description = format!("with the token {accessor}");
        let caller = ImitatedClient { description, secret: Some(secret.to_owned()), accessor: Some(accessor.clone()) };
        requests.extend(caller_requests(caller, [permission_checks(permissions), reads].concat(), listener));
    }
    Ok(requests)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sampling_picks_a_bounded_number_of_evenly_spaced_items() {
        assert_eq!(Vec::from_iter(sample_evenly(0..10, 3)), [0, 4, 8]);
        assert_eq!(sample_evenly(0..10, usize::MAX).count(), 10);
        assert_eq!(sample_evenly(0..0, 3).count(), 0);
    }
}
