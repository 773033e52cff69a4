//! The newest response to each read that may be stale. An agent returns it while no server answers, and instead of the older response
//! of a server that is behind.
//!
//! If clients repeat a read, the host follows it: one blocking query at a time receives each new answer, and clients get the last one without
//! a request to a server. Each further query needs two reads of the last response. So a response that changes more often than clients read it
//! is not refreshed.

use crate::http::protocol::body::{self, Body};
use crate::http::protocol::headers::{self, name, value};
use crate::http::proxy::forwarded_read::Digest;
use crate::http::validity::Validity;
use crate::raft::LeaderContact;
use crate::upstream::{Freshness, LastResponses, Upstream};
use bytes::Bytes;
use hyper::header::{AGE, HeaderValue};
use hyper::{Response, StatusCode};
use konsul_api::sync::lock;
use konsul_state::Index;
use std::convert::Infallible;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::time::sleep;

/// A longer response is not cached.
pub(crate) const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// A response is removed if no client has asked for it for this time.
const IDLE_TTL: Duration = Duration::from_secs(600);
/// How often unused responses are removed.
const EVICTION_INTERVAL: Duration = Duration::from_secs(60);
/// A read is refreshed if a client repeats it within this time and the response is unchanged.
const REPEAT_WINDOW: Duration = Duration::from_secs(10);
/// The most reads that are refreshed at the same time. Each one needs a connection, and a server accepts 16,384 from all hosts together.
const REFRESHERS_MAX: usize = 32;
/// A longer response is not refreshed, because each change would send all of it again.
const REFRESHED_BYTES_MAX: usize = 64 << 10;

/// The last response to each read. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct ResponseCache(Arc<Mutex<CacheEntries>>);

type CacheEntries = LastResponses<Digest, CacheEntry>;

#[derive(Debug)]
struct CacheEntry {
    response: Response<Bytes>,
    validity: Validity,
    freshness: Freshness,
    /// How often clients have read it. While a query keeps it current, this is counted from the beginning of the query.
    reads: u64,
    /// Open as long as a query keeps this response current. If it is dropped, the query ends.
    refresher: Option<oneshot::Sender<Infallible>>,
}

/// A cached response for a client.
pub(crate) struct CacheHit {
    response: Response<Bytes>,
    /// For how long the leader may have had another response.
    pub(crate) age: Duration,
    /// Whether this host knows of a leader.
    known_leader: bool,
}

impl CacheHit {
    /// Returns the response with the headers that report its age.
    pub(crate) fn into_response(self) -> Response<Body> {
        let mut response = self.response.map(Body::Full);
        let meta = response.headers_mut();
        let contact = LeaderContact::with_staleness(self.known_leader, self.age);
        headers::add_last_contact(meta, contact);
        meta.insert(AGE, HeaderValue::from(self.age.as_secs()));
        if let Some(cache) = meta.get_mut(name::CACHE) {
            *cache = value::HIT;
        }
        response
    }
}

/// The query that keeps a response current.
pub(crate) struct Refresher {
    cache: ResponseCache,
    cache_key: Digest,
    /// The index after which the query waits.
    pub(crate) seen_index: NonZeroU64,
    /// Closed when the response is removed.
    pub(crate) removed: oneshot::Receiver<Infallible>,
}

impl CacheEntry {
    fn is_refreshed(&self) -> bool {
        self.refresher.as_ref().is_some_and(|refresher| !refresher.is_closed())
    }

    fn since_received(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.freshness.received)
    }

    /// Returns whether the client may still have the response. `revoked`: the index of the newest change that took permissions from
    /// clients.
    fn is_valid(&self, revoked: Index, now: Instant) -> bool {
        self.validity.is_valid(revoked, self.since_received(now))
    }

    fn has_index_of(&self, response: &Response<Body>) -> bool {
        self.response.headers().get(name::INDEX) == response.headers().get(name::INDEX)
    }

    /// Returns whether this response has a change that the one of a server lacks.
    fn is_newer_than(&self, response: &Response<Body>, now: Instant) -> bool {
        has_data(response) && !self.has_index_of(response) && freshness(response, now).is_behind(&self.freshness)
    }

    /// Returns the index after which a query waits for the next response, or `None` if the response cannot be refreshed.
    fn index(&self) -> Option<NonZeroU64> {
        let headers = self.response.headers();
        // If the client gains a permission, the response changes, but no query reports that.
        let is_whole = !headers.contains_key(name::FILTERED_BY_ACLS);
        let index = headers.get(name::INDEX)?.to_str().ok()?.parse().ok();
        let is_found = self.response.status() == StatusCode::OK;
        index.filter(|_| is_found && is_whole && self.response.body().len() <= REFRESHED_BYTES_MAX)
    }
}

impl ResponseCache {
    /// Compares the response of a server with the cached one. Keeps and returns the newer of them. `revoked`: as for [`ResponseCache::find`].
    pub(crate) fn store_newest(
        &self,
        read: Digest,
        mut response: Response<Body>,
        revoked: Index,
        now: Instant,
    ) -> Response<Body> {
        let Freshness { has_leader, lag, .. } = freshness(&response, now);
        let mut entries = lock(&self.0);
        match entries.find(&read, now, |cached| cached.is_valid(revoked, now)) {
            Some(cached) if cached.is_newer_than(&response, now) => {
                let age = cached.freshness.age(now);
                return CacheHit { response: cached.response.clone(), age, known_leader: has_leader }.into_response();
            }
            // The query that follows the read is about to receive the same change, and then continues.
            Some(cached) if cached.is_refreshed() => {
                if has_data(&response) && !cached.has_index_of(&response) {
                    let (reads, refresher) = (cached.reads, cached.refresher.take());
                    replace(&mut entries, read, &response, reads, now);
                    entries.find(&read, now, |_| true).into_iter().zip(refresher).for_each(|(cached, refresher)| {
                        cached.refresher = Some(refresher);
                    });
                }
            }
            cached => {
                let repeated = cached
                    .filter(|cached| cached.has_index_of(&response) && cached.since_received(now) < REPEAT_WINDOW);
                let reads = repeated.map_or(0, |cached| cached.reads) + 1;
                replace(&mut entries, read, &response, reads, now);
            }
        }
        if has_data(&response) && !has_leader {
            response.headers_mut().insert(AGE, HeaderValue::from(lag.as_secs()));
        }
        response
    }

    /// Begins to refresh this read if clients repeat it. Returns the query that the caller has to send.
    pub(crate) fn start_refresh(&self, cache_key: Digest, now: Instant) -> Option<Refresher> {
        let mut entries = lock(&self.0);
        let followed = entries.count(CacheEntry::is_refreshed);
        let cached = entries.find(&cache_key, now, |_| true)?;
        if cached.reads < 2 || cached.is_refreshed() || followed >= REFRESHERS_MAX {
            return None;
        }
        let seen_index = cached.index()?;
        let (refresher, removed) = oneshot::channel();
        cached.refresher = Some(refresher);
        cached.reads = 0;
        Some(Refresher { cache: self.clone(), cache_key, seen_index, removed })
    }

    /// Returns the response to this read if it is refreshed. `revoked`: as for [`ResponseCache::find`]. `silence`: the time since a server
    /// with a leader last answered.
    pub(crate) fn find_fresh(
        &self,
        read: &Digest,
        revoked: Index,
        silence: Option<Duration>,
        now: Instant,
    ) -> Option<CacheHit> {
        let mut entries = lock(&self.0);
        let cached =
            entries.find(read, now, |cached| cached.is_valid(revoked, now)).filter(|cached| cached.is_refreshed())?;
        cached.reads += 1;
        let freshness = cached.freshness.followed(now, silence);
        Some(CacheHit {
            response: cached.response.clone(),
            age: freshness.age(now),
            known_leader: freshness.has_leader,
        })
    }

    /// Returns the last response to this read. Removes it if the client may have lost the permission for it. `revoked`: the index of the
    /// newest change that took permissions from clients.
    pub(crate) fn find(&self, read: &Digest, revoked: Index, now: Instant) -> Option<CacheHit> {
        let mut entries = lock(&self.0);
        let cached = entries.find(read, now, |cached| cached.is_valid(revoked, now))?;
        Some(CacheHit { response: cached.response.clone(), age: cached.freshness.age(now), known_leader: false })
    }

    /// Removes unused responses from time to time, except while this host is cut off.
    pub(crate) async fn evict_unused(self, upstream: Upstream) {
        loop {
            sleep(EVICTION_INTERVAL).await;
            if !upstream.is_cut_off() {
                lock(&self.0).remove_unused(IDLE_TTL, Instant::now());
            }
        }
    }
}

impl Refresher {
    /// Replaces the response. Returns the query for the next one, if clients have repeated the read in the meantime.
    pub(crate) fn update(self, response: &Response<Body>, now: Instant) -> Option<Refresher> {
        let mut entries = lock(&self.cache.0);
        let cached =
            entries.find(&self.cache_key, now, |_| true).filter(|cached| !cached.is_newer_than(response, now))?;
        let reads = cached.reads;
        replace(&mut entries, self.cache_key, response, reads, now);
        drop(entries);
        self.cache.start_refresh(self.cache_key, now)
    }
}

/// Returns whether a server has read its state for this response. That a key is absent counts, too.
fn has_data(response: &Response<Body>) -> bool {
    matches!(response.status(), StatusCode::OK | StatusCode::NOT_FOUND)
}

fn freshness(response: &Response<Body>, received: Instant) -> Freshness {
    let lag_ms = response.headers().get(name::LAST_CONTACT).and_then(|value| value.to_str().ok()?.parse().ok());
    Freshness {
        state: response.extensions().get::<Validity>().map(|validity| validity.state_index),
        has_leader: !headers::has_value(response.headers(), name::KNOWN_LEADER, "false"),
        lag: Duration::from_millis(lag_ms.unwrap_or_default()),
        received,
    }
}

/// Replaces the previous response. Removes it if the new one cannot be cached, or if the client has lost the permission for it.
fn replace(entries: &mut CacheEntries, read: Digest, response: &Response<Body>, reads: u64, now: Instant) {
    if !has_data(response) && response.status() != StatusCode::FORBIDDEN {
        return;
    }
    let validity = response.extensions().get::<Validity>().filter(|_| has_data(response));
    match validity.zip(body::copy(response)) {
        Some((&validity, copy)) => {
            let bytes = copy.body().len();
            let cached =
                CacheEntry { response: copy, validity, freshness: freshness(response, now), reads, refresher: None };
            entries.insert(read, cached, bytes, now);
        }
        None => entries.remove(&read),
    }
}

#[cfg(test)]
mod tests;
