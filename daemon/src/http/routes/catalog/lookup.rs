//! Shared code for queries of the catalog and of sessions: an index that is cheap to read, and a response that is written element by element.

use crate::acl::{AclGuard, Denied};
use crate::http::filter::{Filter, MATCH_TIME_MAX, RegexTimeBudget};
use crate::http::limits::LiveLimits;
use crate::http::protocol::error::ApiError;
use crate::http::protocol::json;
use crate::http::read::large::PIECE_BYTES;
use crate::http::read::query::{LargeRead, Query, QueryResponse, ReadResult};
use konsul_replication::watch::Topic;
use konsul_state::{Index, StateError, View};
use serde::Serialize;
use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

/// Bounds for one read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadLimit {
    /// Rows of the catalog.
    pub(crate) rows: usize,
    /// Bytes of JSON, including elements that a filter has rejected.
    pub(crate) bytes: usize,
    /// Time for the regular expressions of a filter.
    pub(crate) regex_time: Duration,
}

/// The bounds for reads on the threads that serve requests. JSON takes four times the memory of the rows it is made from.
const INLINE_LIMIT: ReadLimit = ReadLimit { rows: 1_000, bytes: 4 * PIECE_BYTES, regex_time: Duration::from_millis(5) };
/// The bounds for a client that waits. They are lower, because one change can wake thousands of different queries at once.
const BLOCKING_INLINE_LIMIT: ReadLimit = ReadLimit { rows: 32, ..INLINE_LIMIT };
const UNLIMITED: ReadLimit = ReadLimit { rows: usize::MAX, bytes: usize::MAX, regex_time: MATCH_TIME_MAX };

/// The reason why a response is incomplete.
#[derive(Debug)]
pub(crate) enum LookupError {
    /// The response exceeds the limit.
    LimitExceeded,
    State(StateError),
    Denied(Denied),
    /// The query is invalid. Contains Consul's error text.
    InvalidQuery(Box<str>),
}

impl From<StateError> for LookupError {
    fn from(error: StateError) -> LookupError {
        LookupError::State(error)
    }
}

/// A query of the catalog.
pub(crate) trait Lookup: Debug + Eq + Hash + Send + Sync + 'static {
    fn watch_topics(&self) -> Vec<Topic>;

    /// Returns the index of the response without building the response. It does not depend on a name that the guard hides.
    fn index(&self, view: &View, guard: &AclGuard) -> Result<Index, StateError>;

    /// Returns whether the response is cached for other requests. A query with a filter is not, because most are sent once, and a compiled
    /// filter takes much memory. Neither is one with `near`, because each client has its own order.
    fn is_cacheable(&self) -> bool {
        true
    }

    /// Writes the response as JSON, without the elements that the guard hides.
    fn write(&self, view: &View, guard: &AclGuard, page: &mut ResponseWriter) -> Result<(), LookupError>;
}

/// Makes a lookup usable as a blocking query.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct LookupQuery<L> {
    pub(crate) lookup: L,
    pub(crate) pretty: bool,
}

impl<L: Lookup> Query for LookupQuery<L> {
    fn topics(&self) -> Vec<Topic> {
        self.lookup.watch_topics()
    }

    fn index(&self, view: &View) -> Result<Option<Index>, ApiError> {
        if !self.lookup.is_cacheable() {
            return Ok(None);
        }
        Ok(Some(self.lookup.index(view, &AclGuard::ALLOW_ALL)?))
    }

    fn read_inline(
        &self,
        view: &View,
        guard: &AclGuard,
        seen: u64,
        limits: &LiveLimits,
    ) -> Result<Option<ReadResult>, ApiError> {
        let index = self.lookup.index(view, guard)?;
        // If the index has not changed, a waiting client gets only the index, and no row is read. `Absent` is a placeholder for the
        // response.
        if index.get() <= seen {
            return ReadResult::encode_if_newer(index, seen, || Ok(QueryResponse::Absent)).map(Some);
        }
        let limit = if seen == 0 { INLINE_LIMIT } else { BLOCKING_INLINE_LIMIT };
        match self.response(view, guard, limit, limits)? {
            Some(response) => ReadResult::encode_if_newer(index, seen, || Ok(response)).map(Some),
            None => Ok(None),
        }
    }

    fn read_large(&self, view: &View, guard: &AclGuard, limits: &LiveLimits) -> Result<LargeRead, ApiError> {
        let Some(response) = self.response(view, guard, UNLIMITED, limits)? else {
            return Err(ApiError::Unexpected { what: format!("{self:?} found more than everything") });
        };
        ReadResult::encode_if_newer(self.lookup.index(view, guard)?, 0, || Ok(response)).map(LargeRead::Complete)
    }
}

impl<L: Lookup> LookupQuery<L> {
    /// Returns the response, or `None` if it exceeds the limit.
    fn response(
        &self,
        view: &View,
        guard: &AclGuard,
        limit: ReadLimit,
        limits: &LiveLimits,
    ) -> Result<Option<QueryResponse>, ApiError> {
        let mut page = ResponseWriter {
            out: Vec::new(),
            limit,
            filtered_out_bytes: 0,
            regex_budget: RegexTimeBudget::new(limit.regex_time),
            has_only_drained: false,
        };
        match self.lookup.write(view, guard, &mut page) {
            Ok(()) => {}
            Err(LookupError::LimitExceeded) => return Ok(None),
            Err(LookupError::State(error)) => return Err(error.into()),
            Err(LookupError::Denied(denied)) => return Err(denied.into()),
            Err(LookupError::InvalidQuery(why)) => return Ok(Some(QueryResponse::InvalidQuery(why))),
        }
        let response = QueryResponse::json(page.out, self.pretty, limits)?;
        Ok(Some(if page.has_only_drained { QueryResponse::OnlyDrained(Box::new(response)) } else { response }))
    }
}

/// A response that is being written.
#[derive(Debug)]
pub(crate) struct ResponseWriter {
    out: Vec<u8>,
    limit: ReadLimit,
    /// Bytes of JSON that a filter has rejected.
    filtered_out_bytes: usize,
    regex_budget: RegexTimeBudget,
    /// Set by a prepared query whose instances are all being drained.
    pub(crate) has_only_drained: bool,
}

impl ResponseWriter {
    /// Returns the most rows that may be read.
    pub(crate) fn rows_max(&self) -> usize {
        self.limit.rows
    }

    /// Fails if there are more rows than may be read.
    pub(crate) fn check_row_count(&self, rows: u64) -> Result<(), LookupError> {
        if usize::try_from(rows).is_ok_and(|rows| rows <= self.limit.rows) {
            Ok(())
        } else {
            Err(LookupError::LimitExceeded)
        }
    }

    /// Writes a fixed part of the response. The size limit is not checked.
    pub(crate) fn write_literal(&mut self, text: &str) {
        self.out.extend_from_slice(text.as_bytes());
    }

    /// Writes an element that is not filtered.
    pub(crate) fn write_unfiltered(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Result<(), LookupError> {
        write(&mut self.out);
        self.check_size()
    }

    /// Returns the size of the response so far.
    pub(crate) fn written_bytes(&self) -> usize {
        self.out.len()
    }

    /// Writes the next element of a list, or of an object with `name` as its key, unless the filter rejects it.
    pub(crate) fn write_element(
        &mut self,
        name: Option<&str>,
        filter: Option<&Filter>,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), LookupError> {
        let start = self.out.len();
        if !matches!(self.out.last(), None | Some(b'[' | b'{')) {
            self.out.push(b',');
        }
        if let Some(name) = name {
            json::write_string(&mut self.out, name.as_bytes());
            self.out.push(b':');
        }
        let element = self.out.len();
        write(&mut self.out);
        if let Some(filter) = filter
            && !self.last_element_passes_filter(filter, element)?
        {
            self.filtered_out_bytes += self.out.len() - start;
            self.out.truncate(start);
        }
        self.check_size()
    }

    /// Writes the next element of a list.
    pub(crate) fn serialize_element(&mut self, element: &impl Serialize) -> Result<(), LookupError> {
        self.write_element(None, None, |out| {
            serde_json::to_writer(out, element).expect("wire types have string keys only and no failing serializer");
        })
    }

    /// Returns whether the filter accepts an element, without adding it to the response.
    pub(crate) fn passes_filter(
        &mut self,
        filter: &Filter,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> Result<bool, LookupError> {
        let start = self.out.len();
        write(&mut self.out);
        let is_accepted = self.last_element_passes_filter(filter, start)?;
        self.filtered_out_bytes += self.out.len() - start;
        self.out.truncate(start);
        self.check_size()?;
        Ok(is_accepted)
    }

    /// Evaluates the filter on the element that begins at `start`, unless the element already exceeds the limit.
    fn last_element_passes_filter(&mut self, filter: &Filter, start: usize) -> Result<bool, LookupError> {
        self.check_size()?;
        match filter.accepts(&self.out[start..], &mut self.regex_budget) {
            Ok(is_accepted) => Ok(is_accepted),
            // The threads for large responses try again, with the full budget.
            Err(_) if self.limit.regex_time < MATCH_TIME_MAX => Err(LookupError::LimitExceeded),
            Err(error) => Err(LookupError::InvalidQuery(error.to_string().into())),
        }
    }

    fn check_size(&self) -> Result<(), LookupError> {
        if self.out.len() + self.filtered_out_bytes > self.limit.bytes {
            Err(LookupError::LimitExceeded)
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::HttpLimits;
    use konsul_replication::storage::ScratchState;

    /// A lookup that reads this many rows.
    #[derive(Debug, PartialEq, Eq, Hash)]
    struct RowCountLookup(u64);

    impl Lookup for RowCountLookup {
        fn watch_topics(&self) -> Vec<Topic> {
            Vec::new()
        }

        fn index(&self, _: &View, _: &AclGuard) -> Result<Index, StateError> {
            Ok(Index::new(9))
        }

        fn write(&self, _: &View, _: &AclGuard, page: &mut ResponseWriter) -> Result<(), LookupError> {
            page.check_row_count(self.0)
        }
    }

    #[test]
    fn a_woken_query_is_read_inline_only_if_it_has_few_rows() {
        let dir = tempfile::tempdir().unwrap();
        let scratch = ScratchState::create(dir.path()).unwrap();
        let (view, limits) = (scratch.store().view().unwrap(), LiveLimits::new(HttpLimits::unlimited()));
        for (rows, seen, is_read_at_once) in [(800, 0, true), (800, 8, false), (3, 8, true), (800, 9, true)] {
            let query = LookupQuery { lookup: RowCountLookup(rows), pretty: false };
            assert_eq!(
                query.read_inline(&view, &AclGuard::ALLOW_ALL, seen, &limits).unwrap().is_some(),
                is_read_at_once,
                "{rows} {seen}"
            );
        }
    }
}
