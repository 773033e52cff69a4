//! Reads responses again whenever they change, using blocking queries.
//!
//! The feed is level-triggered: a change only means that the state must be read again. Several quick changes may appear as one, but the
//! last state is always read.

use crate::{
    client::{ApiRequest, is_transient, path::Path},
    context::Context,
};
use anyhow::Context as _;
use futures_util::future::select_all;
use hyper::StatusCode;
use serde::de::DeserializeOwned;
use std::time::Duration;
use tokio::time;

/// Timeout of one blocking query.
pub(crate) const BLOCKING_WAIT: Duration = Duration::from_secs(300);
/// Pauses between failed queries.
pub(crate) const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);

/// One or several responses of the server that are read together.
pub(crate) struct ChangeFeed<'c> {
    context: &'c Context,
    queries: Vec<WatchedQuery>,
    /// Whether a response that omits entries which the client's token may not read is an error.
    rejects_acl_filtered: bool,
}

struct WatchedQuery {
    path: Path,
    index: u64,
}

/// The body of a response, or `None` if nothing was found.
pub(crate) type OptionalBody = Option<Vec<u8>>;

impl<'c> ChangeFeed<'c> {
    pub(crate) fn new(paths: Vec<Path>, context: &'c Context) -> Self {
        let queries = paths.into_iter().map(|path| WatchedQuery { path, index: 0 }).collect();
        Self { context, queries, rejects_acl_filtered: false }
    }

    /// Rejects responses that omit entries which the client's token may not read.
    pub(crate) fn require_unfiltered(self) -> Self {
        Self { rejects_acl_filtered: true, ..self }
    }

    /// Reads all responses, and remembers their indexes for the next wait.
    pub(crate) async fn read(&mut self) -> anyhow::Result<Vec<OptionalBody>> {
        let mut bodies = Vec::new();
        for source in &mut self.queries {
            let (body, index) =
                blocking_query(&source.path, 0, BLOCKING_WAIT, self.rejects_acl_filtered, self.context).await?;
            source.index = index;
            bodies.push(body);
        }
        Ok(bodies)
    }

    /// Reads all responses, and retries until a server can answer.
    pub(crate) async fn read_with_retry(&mut self) -> anyhow::Result<Vec<OptionalBody>> {
        let mut pause = RETRY_DELAY_MIN;
        loop {
            match self.read().await {
                Err(error) if is_transient(&error) => back_off(&mut pause, &error, self.context).await,
                done => return done,
            }
        }
    }

    /// Waits until any response differs from the last one that was read. Retries after transient failures.
    pub(crate) async fn changed(&self) -> anyhow::Result<()> {
        let each = self
            .queries
            .iter()
            .map(|source| Box::pin(wait_for_change(source, self.rejects_acl_filtered, self.context)));
        let (first_outcome, _, _) = select_all(each).await;
        first_outcome
    }

    /// Returns the index of the first response, for programs that compare it.
    pub(crate) fn index(&self) -> u64 {
        self.queries.first().map_or(0, |source| source.index)
    }
}

/// Pauses after a failed query, each time for longer.
pub(crate) async fn back_off(pause: &mut Duration, error: &anyhow::Error, context: &Context) {
    context.output.note(&format!("{error:#}; trying again in {pause:?}"));
    time::sleep(*pause).await;
    *pause = (*pause * 2).min(RETRY_DELAY_MAX);
}

/// Waits until the index of the query differs from the known one. Retries during an outage.
async fn wait_for_change(source: &WatchedQuery, rejects_filtered: bool, context: &Context) -> anyhow::Result<()> {
    let mut after = source.index;
    let mut pause = RETRY_DELAY_MIN;
    loop {
        match blocking_query(&source.path, after, BLOCKING_WAIT, rejects_filtered, context).await {
            Ok((_, index)) if index != source.index => return Ok(()),
            Ok(_) => after = source.index,
            Err(error) if is_transient(&error) => {
                // The next read does not block. A recovery may have lowered the index, and a lower index wakes no blocking query.
                after = 0;
                back_off(&mut pause, &error, context).await;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Returns the response and its index, as soon as the index has passed `after`, but no later than after `wait`.
pub(crate) async fn blocking_query(
    path: &Path,
    after: u64,
    wait: Duration,
    rejects_filtered: bool,
    context: &Context,
) -> anyhow::Result<(OptionalBody, u64)> {
    let response = context.client.send(&ApiRequest::get(path.clone()).blocking(after, wait)).await?;
    let response = if rejects_filtered { response.require_unfiltered()? } else { response };
    let is_absent = response.status == StatusCode::NOT_FOUND;
    // Without an index, the next query would not block, and this loop would run without a pause.
    let index = response.index().filter(|index| *index > 0);
    // A response without entries still has an index. If there is none, the server does not support this path.
    let is_empty_result = is_absent && index.is_some();
    if !response.status.is_success() && !is_empty_result {
        return Err(response.into_error().await.into());
    }
    let index = index
        .with_context(|| format!("{} returned no X-Consul-Index; is it a Konsul server?", response.call.server))?;
    let body = response.bytes().await?;
    Ok((if is_absent { None } else { Some(body) }, index))
}

/// Decodes a response. A missing response becomes an empty value.
pub(crate) fn decode_or_default<T: DeserializeOwned + Default>(body: &OptionalBody) -> anyhow::Result<T> {
    match body {
        Some(bytes) => serde_json::from_slice(bytes).context("read the server's response"),
        None => Ok(T::default()),
    }
}
