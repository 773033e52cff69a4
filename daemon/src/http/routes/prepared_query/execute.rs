//! Executes prepared queries.

use super::to_api;
use crate::acl::{AclGuard, Caller, shown_checks};
use crate::http::context::ApiRequest;
use crate::http::limits::LiveLimits;
use crate::http::protocol::error::ApiError;
use crate::http::protocol::json;
use crate::http::protocol::query::quoted;
use crate::http::read::query::{LargeRead, Query, QueryResponse, ReadResult};
use crate::http::routes::catalog::checks::{select_usable, sorted_instances, write_with_checks};
use crate::http::routes::catalog::lookup::{Lookup, LookupError, LookupQuery, ResponseWriter};
use crate::http::routes::catalog::query::service_index;
use crate::http::routes::catalog::selection::client_location;
use crate::prepared_query::near::{ClientLocation, Order};
use crate::prepared_query::{caller_of_stored_token, find_and_render, parse_for_failover, selects_instance};
use konsul_api::prepared_query::PreparedQuery;
use konsul_replication::watch::Topic;
use konsul_state::{Index, Level, Resource, StateError, View, WatchKind};
use std::sync::Arc;

/// Executes a query, and returns the instances that it finds now.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct ExecuteQuery {
    name: String,
    /// The most instances to return; 0 means all.
    limit: usize,
    /// The host whose nearest instances come first. If it is empty, the query's own setting applies.
    near: String,
    client_location: ClientLocation,
    datacenter: Box<str>,
    pretty: bool,
}

impl ExecuteQuery {
    pub(super) fn from_request(request: &ApiRequest<'_>, name: &[u8]) -> Result<ExecuteQuery, ApiError> {
        if request.query.has("connect") {
            return Err(ApiError::bad_request(
                "connect is not supported, because Konsul has no service mesh; leave it out",
            ));
        }
        let name = String::from_utf8_lossy(name).into_owned();
        let near = request.query.text("near");
        let from = client_location(request);
        Ok(ExecuteQuery {
            name,
            limit: parse_limit(request)?,
            near,
            client_location: from,
            datacenter: request.datacenter.into(),
            pretty: request.wants_pretty(),
        })
    }

    fn resolve(&self, view: &View) -> Result<LookupQuery<ResolvedQuery>, ApiError> {
        let query = find_and_render(&self.name, view)?;
        let near = if self.near.is_empty() { &query.service.near } else { &self.near };
        let near = Order::random(near, &self.client_location);
        let lookup =
            ResolvedQuery { query, near, limit: self.limit, datacenter: self.datacenter.clone(), failovers: 0 };
        Ok(LookupQuery { lookup, pretty: self.pretty })
    }
}

fn parse_limit(request: &ApiRequest<'_>) -> Result<usize, ApiError> {
    let Some(text) = request.query.non_empty("limit") else { return Ok(0) };
    std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or_else(|| {
        ApiError::refused_with_500(format!("Bad limit: strconv.Atoi: parsing {}: invalid syntax", quoted(text)))
    })
}

/// Executes a query of a linked datacenter, which has found no instance itself.
pub(crate) fn failover_query(request: &ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError> {
    let lookup = ResolvedQuery {
        query: parse_for_failover(request.query.first("definition").unwrap_or_default())
            .map_err(ApiError::bad_request)?,
        near: Order::random("", &client_location(request)),
        limit: parse_limit(request)?,
        datacenter: request.datacenter.into(),
        failovers: request.query.uint("failovers")?.unwrap_or_default(),
    };
    Ok(Arc::new(LookupQuery { lookup, pretty: request.wants_pretty() }))
}

impl Query for ExecuteQuery {
    fn topics(&self) -> Vec<Topic> {
        let tables = [WatchKind::PreparedQueries, WatchKind::Nodes, WatchKind::Services, WatchKind::Checks];
        tables.map(|table| Topic::prefix(table, b"")).into()
    }

    fn effective_caller(&self, client: &Caller, view: &View) -> Caller {
        // If the query cannot be resolved, the client gets an error regardless of its permissions.
        let Ok(query) = find_and_render(&self.name, view) else { return client.clone() };
        caller_of_stored_token(&query).unwrap_or_else(|| client.clone())
    }

    fn executed_prepared_query(&self) -> Option<&str> {
        Some(&self.name)
    }

    fn read_inline(
        &self,
        view: &View,
        guard: &AclGuard,
        seen: u64,
        limits: &LiveLimits,
    ) -> Result<Option<ReadResult>, ApiError> {
        self.resolve(view)?.read_inline(view, guard, seen, limits)
    }

    fn read_large(&self, view: &View, guard: &AclGuard, limits: &LiveLimits) -> Result<LargeRead, ApiError> {
        self.resolve(view)?.read_large(view, guard, limits)
    }
}

/// The query as stored now.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct ResolvedQuery {
    query: PreparedQuery,
    near: Order,
    limit: usize,
    datacenter: Box<str>,
    /// How many other datacenters were asked, including this one.
    failovers: u64,
}

impl Lookup for ResolvedQuery {
    fn is_cacheable(&self) -> bool {
        // Each response has another order.
        false
    }

    fn watch_topics(&self) -> Vec<Topic> {
        Vec::new()
    }

    fn index(&self, view: &View, guard: &AclGuard) -> Result<Index, StateError> {
        Ok(service_index(view, guard, &self.query.service.service)?.max(view.prepared_query_index()?))
    }

    fn write(&self, view: &View, guard: &AclGuard, page: &mut ResponseWriter) -> Result<(), LookupError> {
        let service = &self.query.service;
        page.write_literal("{\"Service\":");
        page.write_unfiltered(|out| json::write_string(out, service.service.as_bytes()))?;
        page.write_literal(",\"Nodes\":[");
        let limit = if self.limit == 0 { usize::MAX } else { self.limit };
        let instances = sorted_instances(view, &service.service, Some(&self.near), page.rows_max())?;
        // The callback writes each instance that it selects.
        let has_only_drained = select_usable(view, &instances, limit, |instance, checks| {
            let is_selected = guard.may_see_instance(instance) && selects_instance(service, instance, checks);
            if is_selected {
                let shown = shown_checks(guard, checks);
                page.write_element(None, None, |out| write_with_checks(out, instance, &shown, &self.datacenter))?;
            }
            Ok(is_selected)
        })?;
        page.has_only_drained = has_only_drained;
        page.write_literal("],\"DNS\":{\"TTL\":");
        page.write_unfiltered(|out| json::write_string(out, self.query.dns.ttl.as_bytes()))?;
        page.write_literal("},\"Datacenter\":");
        page.write_unfiltered(|out| json::write_string(out, self.datacenter.as_bytes()))?;
        page.write_literal(&format!(",\"Failovers\":{}", self.failovers));
        page.write_literal(",\"Index\":0,\"LastContact\":0,\"KnownLeader\":true,\"ConsistencyLevel\":\"leader\"}");
        Ok(())
    }
}

/// Shows the query as it is executed for a name.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct ExplainQuery {
    pub(super) name: String,
    pub(super) pretty: bool,
}

impl Query for ExplainQuery {
    fn topics(&self) -> Vec<Topic> {
        vec![Topic::prefix(WatchKind::PreparedQueries, b"")]
    }

    fn read_inline(
        &self,
        view: &View,
        guard: &AclGuard,
        seen: u64,
        limits: &LiveLimits,
    ) -> Result<Option<ReadResult>, ApiError> {
        let query = find_and_render(&self.name, view)?;
        guard.require(Resource::Query, query.name.as_bytes(), Level::Read)?;
        let response = serde_json::json!({
            "Query": to_api(query), "Index": 0, "LastContact": 0, "KnownLeader": true, "ConsistencyLevel": "leader",
        });
        let encode = || QueryResponse::serialized(&response, self.pretty, limits);
        ReadResult::encode_if_newer(view.prepared_query_index()?, seen, encode).map(Some)
    }
}
