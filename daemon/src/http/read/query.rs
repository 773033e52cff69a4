//! Queries of the replicated state. For the same state, equal queries have the same response.
//!
//! The thread that serves the request encodes a small response itself. [`super::reader`] reads and encodes a large one.

use crate::acl::{AccessError, AclGuard, AclResolver, Caller};
use crate::http::limits::LiveLimits;
use crate::http::protocol::error::ApiError;
use crate::http::protocol::gzip::SharedCompressedBody;
use crate::http::protocol::json;
use crate::http::read::large::{ListDocument, SharedListView};
use crate::upstream::difference::SharedDigest;
use bytes::Bytes;
use konsul_replication::watch::Topic;
use konsul_state::{Index, ListIndexScan, View};
use serde::Serialize;
use std::any::{Any, TypeId};
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// A query and the client that sends it. Clients share a response only if both are equal, because a response contains what its client may
/// see.
#[derive(Clone)]
pub(crate) struct QueryWithCaller {
    pub(crate) query: Arc<dyn Query>,
    pub(crate) caller: Caller,
    pub(crate) acl: AclResolver,
}

impl QueryWithCaller {
    /// Returns the current permissions of the client.
    pub(crate) fn acl_guard(&self, view: &View) -> Result<AclGuard, AccessError> {
        self.acl.guard_for(&self.query.effective_caller(&self.caller, view), view)
    }

    /// Returns the same query for all tokens with the client's present permissions, if they can share its response.
    pub(crate) fn for_equal_tokens(&self, view: &View) -> Result<Option<QueryWithCaller>, AccessError> {
        if self.query.executed_prepared_query().is_some() {
            return Ok(None);
        }
        let caller = self.acl.caller_for_equal_tokens(&self.caller, view)?;
        Ok(caller.map(|caller| QueryWithCaller { query: Arc::clone(&self.query), caller, acl: self.acl.clone() }))
    }

    /// Calls [`Query::read_inline`], and marks a response from which the client's lack of permissions has removed elements. `guard` must be
    /// created for this call.
    pub(crate) fn read_inline(
        &self,
        view: &View,
        guard: &AclGuard,
        seen: u64,
        limits: &LiveLimits,
    ) -> Result<Option<ReadResult>, ApiError> {
        let result = self.query.read_inline(view, guard, seen, limits)?;
        Ok(result.map(|result| result.mark_filtered(guard)))
    }
}

impl PartialEq for QueryWithCaller {
    fn eq(&self, other: &QueryWithCaller) -> bool {
        self.caller == other.caller && *self.query == *other.query
    }
}

impl Eq for QueryWithCaller {}

impl Hash for QueryWithCaller {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.caller.hash(state);
        self.query.hash(state);
    }
}

/// A read of replicated state that can wait for a change. Clients with equal queries share one response, so the query contains everything
/// that the response depends on, except the permissions of the client ([`QueryWithCaller`]).
pub(crate) trait Query: DynEqHash + fmt::Debug + Send + Sync {
    /// Returns the topics that the query depends on. Other changes wake no client.
    fn topics(&self) -> Vec<Topic>;

    /// Returns the identity whose permissions apply to the response.
    fn effective_caller(&self, client: &Caller, _view: &View) -> Caller {
        client.clone()
    }

    /// Returns the name of the prepared query that this one executes, and that may fail over to other datacenters.
    fn executed_prepared_query(&self) -> Option<&str> {
        None
    }

    /// Returns whether responses say if there is a leader. Those of Consul's event endpoints do not.
    fn reports_last_contact(&self) -> bool {
        true
    }

    /// Returns the index of the response, if it is cheap to read and identifies the response uniquely. Then a cached response
    /// can be sent again.
    fn index(&self, _view: &View) -> Result<Option<Index>, ApiError> {
        Ok(None)
    }

    /// Returns the index of the response, and the response if its index is greater than `seen`. Returns `None` if the read would take too
    /// long for a thread that serves requests. Then [`Query::read_large`] reads it.
    fn read_inline(
        &self,
        view: &View,
        guard: &AclGuard,
        seen: u64,
        limits: &LiveLimits,
    ) -> Result<Option<ReadResult>, ApiError>;

    /// Begins to read a response for which `read_inline` returned `None`. Runs on a thread for large responses.
    fn read_large(&self, _view: &View, _guard: &AclGuard, _limits: &LiveLimits) -> Result<LargeRead, ApiError> {
        Err(ApiError::Unexpected { what: format!("{self:?} has no large answers") })
    }
}

/// Equality and hash for queries of different types. Implemented for every type with `Eq` and `Hash`.
pub(crate) trait DynEqHash: Any {
    fn dyn_eq(&self, other: &dyn Any) -> bool;
    fn hash_into(&self, hasher: &mut dyn Hasher);
}

impl<Q: Any + Eq + Hash> DynEqHash for Q {
    fn dyn_eq(&self, other: &dyn Any) -> bool {
        other.downcast_ref::<Q>() == Some(self)
    }

    fn hash_into(&self, mut hasher: &mut dyn Hasher) {
        TypeId::of::<Q>().hash(&mut hasher);
        self.hash(&mut hasher);
    }
}

impl PartialEq for dyn Query {
    fn eq(&self, other: &Self) -> bool {
        self.dyn_eq(other)
    }
}

impl Eq for dyn Query {}

impl Hash for dyn Query {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.hash_into(state);
    }
}

/// A response. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) enum QueryResponse {
    /// The requested object does not exist.
    Absent,
    Json(Bytes, SharedCompressedBody, SharedDigest),
    /// A raw value.
    Raw(Bytes),
    /// Consul's error text for an invalid query. It has an index, like every response.
    InvalidQuery(Box<str>),
    /// JSON that is written while it is sent.
    Large(Arc<SharedListView>),
    /// A small response from which elements are missing because the client lacks the permissions for them. It is not cached.
    FilteredByAcls(Box<QueryResponse>),
    /// The result of a prepared query whose instances are all being drained. Those of another datacenter take precedence.
    OnlyDrained(Box<QueryResponse>),
}

impl QueryResponse {
    /// Returns JSON, indented if the client asked for that, after counting it in the memory for responses.
    pub(crate) fn json(compact: Vec<u8>, pretty: bool, limits: &LiveLimits) -> Result<QueryResponse, ApiError> {
        let json = if pretty { json::pretty_print(&compact) } else { compact };
        Ok(QueryResponse::Json(
            limits.reserve_response(json.into())?,
            SharedCompressedBody::default(),
            SharedDigest::default(),
        ))
    }

    /// Returns this value as JSON in the same way.
    pub(crate) fn serialized(
        value: &impl Serialize,
        pretty: bool,
        limits: &LiveLimits,
    ) -> Result<QueryResponse, ApiError> {
        let compact = serde_json::to_vec(value).expect("wire types have string keys only and no failing serializer");
        QueryResponse::json(compact, pretty, limits)
    }

    /// Returns the place for the digest of the body, which the clones of this response share.
    pub(crate) fn shared_digest(&self) -> SharedDigest {
        match self {
            QueryResponse::Json(_, _, digest) => digest.clone(),
            QueryResponse::FilteredByAcls(response) | QueryResponse::OnlyDrained(response) => response.shared_digest(),
            QueryResponse::Absent
            | QueryResponse::Raw(_)
            | QueryResponse::InvalidQuery(_)
            | QueryResponse::Large(_) => SharedDigest::default(),
        }
    }

    /// Returns the body, if it is complete JSON.
    pub(crate) fn json_body(&self) -> Option<&Bytes> {
        match self {
            QueryResponse::Json(body, ..) => Some(body),
            QueryResponse::FilteredByAcls(response) | QueryResponse::OnlyDrained(response) => response.json_body(),
            QueryResponse::Absent
            | QueryResponse::Raw(_)
            | QueryResponse::InvalidQuery(_)
            | QueryResponse::Large(_) => None,
        }
    }

    pub(crate) fn has_only_drained(&self) -> bool {
        match self {
            QueryResponse::FilteredByAcls(response) => response.has_only_drained(),
            response => matches!(response, QueryResponse::OnlyDrained(_)),
        }
    }

    pub(crate) fn is_large(&self) -> bool {
        matches!(self, QueryResponse::Large(_))
    }
}

/// The result of reading one state.
#[derive(Debug, Clone)]
pub(crate) struct ReadResult {
    /// The index of the response. A client that has the response waits for a greater index.
    pub(crate) index: Index,
    /// `None` if the client has already seen this index. Then no response was encoded.
    pub(crate) response: Option<QueryResponse>,
}

impl ReadResult {
    pub(crate) fn encode_if_newer(
        index: Index,
        seen: u64,
        encode: impl FnOnce() -> Result<QueryResponse, ApiError>,
    ) -> Result<ReadResult, ApiError> {
        // Never 0, because clients that receive the index 0 would repeat the query without waiting.
        let index = index.max(Index::new(1));
        let response = if index.get() > seen { Some(encode()?) } else { None };
        Ok(ReadResult { index, response })
    }

    /// Marks the response if the guard has hidden elements.
    pub(crate) fn mark_filtered(self, guard: &AclGuard) -> ReadResult {
        if !guard.has_filtered_results() {
            return self;
        }
        ReadResult { response: self.response.map(|response| QueryResponse::FilteredByAcls(Box::new(response))), ..self }
    }

    /// Returns the response of a read with `seen` = 0.
    pub(crate) fn into_response(self) -> (Index, QueryResponse) {
        (self.index, self.response.expect("an index is at least 1, so greater than 0, and then there is an answer"))
    }
}

/// How a large response is read.
pub(crate) enum LargeRead {
    /// The response has been read completely.
    Complete(ReadResult),
    /// A list whose entries are all visited first, in steps, because the index of the list is that of its newest entry.
    List {
        index: ListIndexScan,
        document: ListDocument,
        /// Whether an empty list is a 404.
        is_absent_if_empty: bool,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_encoded_only_if_its_index_is_newer_than_the_clients() {
        let look =
            |index, seen| ReadResult::encode_if_newer(Index::new(index), seen, || Ok(QueryResponse::Absent)).unwrap();
        assert!(look(5, 5).response.is_none());
        assert!(look(5, 4).response.is_some());
        assert_eq!(look(0, 0).index, Index::new(1));
    }

    #[derive(Debug, PartialEq, Eq, Hash)]
    struct FirstQuery(u8);
    #[derive(Debug, PartialEq, Eq, Hash)]
    struct SecondQuery(u8);

    macro_rules! impl_stub_query {
        ($($query:ty)+) => {$(impl Query for $query {
            fn topics(&self) -> Vec<Topic> {
                Vec::new()
            }

            fn read_inline(&self, _: &View, _: &AclGuard, seen: u64, _: &LiveLimits) -> Result<Option<ReadResult>, ApiError> {
                ReadResult::encode_if_newer(Index::new(1), seen, || Ok(QueryResponse::Absent)).map(Some)
            }
        })+};
    }
    impl_stub_query!(FirstQuery SecondQuery);

    #[test]
    fn clients_share_a_response_only_if_type_and_content_of_their_queries_are_equal() {
        let queries: [Arc<dyn Query>; 4] =
            [Arc::new(FirstQuery(1)), Arc::new(FirstQuery(1)), Arc::new(FirstQuery(2)), Arc::new(SecondQuery(1))];
        let distinct: std::collections::HashSet<_> = queries.iter().cloned().collect();
        assert_eq!(distinct.len(), 3);
        assert!(*queries[0] == *queries[1] && *queries[0] != *queries[2] && *queries[0] != *queries[3]);
    }
}
