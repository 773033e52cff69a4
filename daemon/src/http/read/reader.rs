//! Performs reads that are too large for the threads that serve requests.

use crate::acl::AclGuard;
use crate::http::limits::LiveLimits;
use crate::http::protocol::error::ApiError;
use crate::http::protocol::gzip::SharedCompressedBody;
use crate::http::read::large::{LargeResponseSender, ListDocument, QueryThrottle, SharedListView};
use crate::http::read::query::{LargeRead, QueryResponse, QueryWithCaller};
use crate::http::read::query_cache::{CacheVersion, QueryCache};
use konsul_replication::raft::{Consensus, ReadPermit};
use konsul_state::{Index, ListIndexScan, View};
use std::sync::Arc;

/// The number of records that one step reads.
const RECORDS_PER_STEP: usize = 4_096;

/// Reads on the threads for large responses. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LargeQueryReader {
    pub(crate) consensus: Consensus,
    pub(crate) limits: LiveLimits,
    pub(crate) large_responses: LargeResponseSender,
    pub(crate) cached: Arc<QueryCache>,
}

/// The result of a search for a cached response.
pub(crate) enum CacheLookup {
    Hit(Index, QueryResponse),
    /// There is none. If the query knows its index in advance, this stamp allows the new response to be cached.
    Miss(Option<CacheVersion>),
}

/// The result of a read.
#[derive(Debug, Clone)]
pub(crate) struct FinishedRead {
    /// The index of the state that was read.
    pub(crate) state_index: Index,
    /// The index of the response.
    pub(crate) index: Index,
    pub(crate) response: QueryResponse,
}

/// A read that is performed in steps.
struct IncrementalRead {
    reader: LargeQueryReader,
    permit: ReadPermit,
    query: QueryWithCaller,
    throttle: Arc<QueryThrottle>,
    /// The list that the previous step has begun.
    list_in_progress: Option<Box<ListInProgress>>,
}

struct ListInProgress {
    view: View,
    state_index: Index,
    index: ListIndexScan,
    document: ListDocument,
    is_absent_if_empty: bool,
}

impl LargeQueryReader {
    /// Returns the cached response if it is valid for this view.
    pub(crate) fn cached(
        &self,
        query: &QueryWithCaller,
        view: &View,
        guard: &AclGuard,
    ) -> Result<CacheLookup, ApiError> {
        let Some(index) = query.query.index(view)? else { return Ok(CacheLookup::Miss(None)) };
        let stamp = CacheVersion { index, permissions_index: guard.index() };
        let Some((json, digest)) = self.cached.get(query, stamp) else { return Ok(CacheLookup::Miss(Some(stamp))) };
        Ok(CacheLookup::Hit(index, QueryResponse::Json(json, SharedCompressedBody::default(), digest)))
    }

    /// Caches a response for equal queries. `stamp` comes from [`LargeQueryReader::cached`].
    pub(crate) fn store_in_cache(
        &self,
        query: &QueryWithCaller,
        stamp: Option<CacheVersion>,
        response: &QueryResponse,
    ) {
        if let Some(stamp) = stamp
            && let QueryResponse::Json(bytes, _, digest) = response
        {
            self.cached.insert(query.clone(), stamp, bytes.clone(), digest.clone(), self.limits.memory_bytes_max());
        }
    }

    /// Returns the response for a state that is newer than the permit. The time that the read takes is added to `cost`.
    pub(crate) async fn read_in_steps(
        &self,
        query: QueryWithCaller,
        permit: ReadPermit,
        cost: Arc<QueryThrottle>,
    ) -> Result<FinishedRead, ApiError> {
        let mut job = self.large_responses.workers.begin_job();
        let mut read =
            IncrementalRead { reader: self.clone(), permit, query, throttle: cost.clone(), list_in_progress: None };
        loop {
            let was_short = !job.is_long();
            // The read moves to a worker thread for one step, and comes back with the result.
            let step = move || {
                let finished = read.step();
                (read, finished)
            };
            let (returned_read, finished) =
                self.large_responses.workers.run_step(&mut job, step).await.ok_or_else(ApiError::stopping)?;
            read = returned_read;
            if let Some(finished) = finished? {
                cost.record_time_spent(job.time_used);
                return Ok(finished);
            }
            if was_short && job.is_long() {
                // From now on, other jobs may go first for a long time, so the view is released meanwhile. The next step begins again.
                read.list_in_progress = None;
            }
        }
    }
}

impl IncrementalRead {
    /// Performs one step. For a large list, the steps only compute its index; the body is written while it is sent. Returns `None` if more
    /// steps follow.
    fn step(&mut self) -> Result<Option<FinishedRead>, ApiError> {
        let mut list = match self.list_in_progress.take() {
            Some(list) => list,
            None => match self.begin()? {
                FirstStepOutcome::Finished(finished) => return Ok(Some(finished)),
                FirstStepOutcome::ListStarted(list) => list,
            },
        };
        let Some(index) = list.index.step(&list.view, RECORDS_PER_STEP)? else {
            self.list_in_progress = Some(list);
            return Ok(None);
        };
        let response = if list.index.is_empty() && list.is_absent_if_empty {
            QueryResponse::Absent
        } else {
            QueryResponse::Large(Arc::new(SharedListView::new(list.view, list.document, self.throttle.clone())))
        };
        Ok(Some(FinishedRead { state_index: list.state_index, index, response }))
    }

    fn begin(&self) -> Result<FirstStepOutcome, ApiError> {
        let LargeQueryReader { consensus, limits, .. } = &self.reader;
        let view = consensus.view(&self.permit)?;
        let state_index = view.applied_index()?;
        let guard = self.query.acl_guard(&view)?;
        // If many clients wait for the same list, only the first one writes it, and the others find it here.
        let stamp = match self.reader.cached(&self.query, &view, &guard)? {
            CacheLookup::Hit(index, response) => {
                return Ok(FirstStepOutcome::Finished(FinishedRead { state_index, index, response }));
            }
            CacheLookup::Miss(stamp) => stamp,
        };
        Ok(match self.query.query.read_large(&view, &guard, limits)? {
            LargeRead::Complete(result) => {
                let (index, response) = result.mark_filtered(&guard).into_response();
                self.reader.store_in_cache(&self.query, stamp, &response);
                FirstStepOutcome::Finished(FinishedRead { state_index, index, response })
            }
            LargeRead::List { index, document, is_absent_if_empty } => {
                FirstStepOutcome::ListStarted(Box::new(ListInProgress {
                    view,
                    state_index,
                    index,
                    document,
                    is_absent_if_empty,
                }))
            }
        })
    }
}

enum FirstStepOutcome {
    Finished(FinishedRead),
    ListStarted(Box<ListInProgress>),
}
