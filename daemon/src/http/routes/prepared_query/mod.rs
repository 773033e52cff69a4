//! `/v1/query`: prepared queries.
//!
//! Queries are not bound to sessions, so a query needs a name. The pipeline lets one fail over that finds no instance here.

mod body;
pub(crate) mod execute;

use crate::acl::AclGuard;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::limits::LiveLimits;
use crate::http::permissions;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers;
use crate::http::protocol::upload::{self, Upload};
use crate::http::read::query::{LargeRead, Query, QueryResponse, ReadResult};
use crate::http::route::{DC, Handler, Method, PRETTY, Param, RequestBody, RequiredPermission, Route, RouteBuilder};
use crate::http::routes::catalog::selection::NEAR;
use crate::prepared_query::{self, QueryError, decode_stored};
use execute::{ExecuteQuery, ExplainQuery};
use konsul_api::prepared_query::PreparedQuery;
use konsul_replication::telemetry::chain;
use konsul_replication::watch::Topic;
use konsul_state::{Level, PreparedQueryWrite, Resource, View, WatchKind};
use serde_json::json;
use std::sync::Arc;
use uuid::Uuid;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::catalog_read(
        ITEM_PATH,
        "Read a query; `/execute` after its name or id runs it, `/explain` shows it after replacements",
    )
    .permission(RequiredPermission::Read(Resource::Query))
    .params(&[QUERY_ID, LIMIT, CONNECT, NEAR, DC, PRETTY])
    .handler(Handler::StateQuery(parse_read_request)),
    RouteBuilder::catalog_read(LIST_PATH, "List the prepared queries")
        .permission(RequiredPermission::Read(Resource::Query))
        .params(&[DC, PRETTY])
        .handler(Handler::StateQuery(|request| {
            Ok(Arc::new(DefinitionQuery { id: None, pretty: request.wants_pretty() }))
        })),
    RouteBuilder::write(Method::Post, LIST_PATH, "Create a query")
        .permission(RequiredPermission::Write(Resource::Query))
        .params(&[DC, PRETTY])
        .body(RequestBody::json::<PreparedQuery>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(create(context, request, body, Uuid::new_v4())))),
    RouteBuilder::write(Method::Put, ITEM_PATH, "Replace a query")
        .permission(RequiredPermission::Write(Resource::Query))
        .params(&[QUERY_ID, DC])
        .body(RequestBody::json::<PreparedQuery>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(update(context, request, body)))),
    RouteBuilder::write(Method::Delete, ITEM_PATH, "Delete a query")
        .permission(RequiredPermission::Write(Resource::Query))
        .params(&[QUERY_ID, DC])
        .handler(Handler::OnMember(|context, request, _| Box::pin(delete(context, request)))),
];

const LIST_PATH: &str = "/v1/query";
const ITEM_PATH: &str = "/v1/query/{query}";
const QUERY_ID: Param = Param::new("query", "The id of the query; its name also works to run or explain it.");
pub(crate) const LIMIT: Param = Param::new("limit", "Maximum number of instances in the response; 0: all.");
const CONNECT: Param = Param::flag("connect", "`true` is refused, because Konsul has no service mesh.");

fn parse_read_request(request: &ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError> {
    let pretty = request.wants_pretty();
    if let Some(name) = request.path_suffix.strip_suffix(b"/execute") {
        return Ok(Arc::new(ExecuteQuery::from_request(request, name)?));
    }
    if let Some(name) = request.path_suffix.strip_suffix(b"/explain") {
        return Ok(Arc::new(ExplainQuery { name: String::from_utf8_lossy(name).into_owned(), pretty }));
    }
    Ok(Arc::new(DefinitionQuery { id: Some(parse_id(request.path_suffix, "")?), pretty }))
}

/// Parses the id in a path. `before` is the text that Consul puts before its error.
fn parse_id(text: &[u8], before: &str) -> Result<[u8; 16], ApiError> {
    let wrong =
        |why: &str| ApiError::refused_with_500(format!("{before}failed prepared query lookup: index error: {why}"));
    if text.len() != uuid::fmt::Hyphenated::LENGTH {
        return Err(wrong("UUID must be 36 characters"));
    }
    let id = std::str::from_utf8(text).ok().and_then(|text| text.parse::<Uuid>().ok());
    id.map(Uuid::into_bytes).ok_or_else(|| wrong("Invalid UUID"))
}

const LOOKUP_ERROR_PREFIX: &str = "Prepared Query lookup failed: ";

impl From<QueryError> for ApiError {
    fn from(error: QueryError) -> ApiError {
        match error {
            QueryError::NotFound => ApiError::not_found(error.to_string()),
            QueryError::Template(why) => ApiError::refused_with_500(why),
            QueryError::DamagedDefinition { .. } => ApiError::Unexpected { what: chain(&error) },
            QueryError::State(error) => error.into(),
        }
    }
}

/// Replaces the token of a query in responses.
const TOKEN_PLACEHOLDER: &str = "<hidden>";

/// Parses a query that can be stored, and replaces its token by the token's hash.
async fn parse_body(context: &MemberContext, body: Upload) -> Result<PreparedQuery, ApiError> {
    let query = body::parse(&upload::read(body, context.txn_limit()).await?)?;
    let token = match query.token.as_str() {
        "" => String::new(),
        // A client that may change the query must not use a token that it does not know.
        TOKEN_PLACEHOLDER => {
            let text = "Invalid prepared query: Token is \"<hidden>\"; send the token itself, or leave it out";
            return Err(ApiError::refused_with_500(text));
        }
        secret => prepared_query::format_token_hash(permissions::hash_secret(secret.as_bytes())),
    };
    Ok(PreparedQuery { token, ..query })
}

/// Converts a query to the form in which clients read it.
fn to_api(query: PreparedQuery) -> PreparedQuery {
    let token = if query.token.is_empty() { String::new() } else { TOKEN_PLACEHOLDER.to_owned() };
    PreparedQuery { token, ..query }
}

pub(super) async fn create(context: &MemberContext, request: &ApiRequest<'_>, body: Upload, id: Uuid) -> ApiResult {
    let query = parse_body(context, body).await?;
    if !query.id.is_empty() {
        return Err(ApiError::refused_with_500("ID must be empty when creating a new prepared query"));
    }
    let definition = body::definition_json(&query);
    let row = body::to_row(&query, id.into_bytes(), &definition);
    let may_create = |guard: &AclGuard, _: &View| authorize_write(guard, &query.name);
    context.client_proposer(request).propose(&PreparedQueryWrite::Create(row), may_create).await?;
    Ok(request.respond_json(&json!({ "ID": id.to_string() })))
}

async fn update(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let query = parse_body(context, body).await?;
    let id = parse_id(request.path_suffix, LOOKUP_ERROR_PREFIX)?;
    let definition = body::definition_json(&query);
    let write = PreparedQueryWrite::Update(body::to_row(&query, id, &definition));
    propose_change(context, request, id, &query.name, &write).await
}

async fn delete(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let id = parse_id(request.path_suffix, LOOKUP_ERROR_PREFIX)?;
    propose_change(context, request, id, "", &PreparedQueryWrite::Delete { id }).await
}

fn authorize_write(guard: &AclGuard, name: &str) -> Result<(), ApiError> {
    Ok(guard.require(Resource::Query, name.as_bytes(), Level::Write)?)
}

/// Changes a query, if the client has the permissions for its old and its new name. `name` is empty if the name does not change.
async fn propose_change(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    id: [u8; 16],
    name: &str,
    write: &PreparedQueryWrite<'_>,
) -> ApiResult {
    let may_change = |guard: &AclGuard, view: &View| {
        if let Some(stored) = view.prepared_query(id)? {
            authorize_write(guard, stored.value.name)?;
        }
        if name.is_empty() { Ok(()) } else { authorize_write(guard, name) }
    };
    let exists = context.target_exists(request, |view| Ok(view.prepared_query(id)?.is_some())).await?;
    // The outcome is false if the query was deleted in the meantime.
    if exists && context.client_proposer(request).propose(write, may_change).await?.outcome {
        return Ok(headers::empty_ok());
    }
    let id = Uuid::from_bytes(id);
    Err(ApiError::refused_with_500(format!("Cannot modify non-existent prepared query: '{id}'")))
}

/// Up to this number of queries, the threads that serve requests read them. Each query is JSON that is parsed and written again.
const INLINE_QUERIES_MAX: u64 = 100;

/// Reads one or all queries as they are stored.
#[derive(Debug, PartialEq, Eq, Hash)]
struct DefinitionQuery {
    id: Option<[u8; 16]>,
    pretty: bool,
}

impl Query for DefinitionQuery {
    fn topics(&self) -> Vec<Topic> {
        vec![match &self.id {
            Some(id) => Topic::key(WatchKind::PreparedQueries, id),
            None => Topic::prefix(WatchKind::PreparedQueries, b""),
        }]
    }

    fn read_inline(
        &self,
        view: &View,
        guard: &AclGuard,
        seen: u64,
        limits: &LiveLimits,
    ) -> Result<Option<ReadResult>, ApiError> {
        if self.id.is_none() && view.prepared_query_count()? > INLINE_QUERIES_MAX {
            return Ok(None);
        }
        self.read(view, guard, seen, limits).map(Some)
    }

    fn read_large(&self, view: &View, guard: &AclGuard, limits: &LiveLimits) -> Result<LargeRead, ApiError> {
        self.read(view, guard, 0, limits).map(LargeRead::Complete)
    }
}

impl DefinitionQuery {
    fn read(&self, view: &View, guard: &AclGuard, seen: u64, limits: &LiveLimits) -> Result<ReadResult, ApiError> {
        let (index, rows) = match self.id {
            Some(id) => {
                let row = view.prepared_query(id)?.ok_or(QueryError::NotFound)?;
                guard.require(Resource::Query, row.value.name.as_bytes(), Level::Read)?;
                (row.modify_index, vec![row])
            }
            None => (view.prepared_query_index()?, view.prepared_queries()?),
        };
        let encode = || {
            let rows = rows.iter().filter(|row| guard.may_see_query(row.value.name));
            let queries = rows.map(|row| decode_stored(row).map(to_api)).collect::<Result<Vec<_>, _>>()?;
            QueryResponse::serialized(&queries, self.pretty, limits)
        };
        ReadResult::encode_if_newer(index, seen, encode)
    }
}
