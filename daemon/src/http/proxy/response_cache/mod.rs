//! The newest response to each read that may be stale. An agent returns it while no server answers, and instead of the older response
//! of a server that is behind.
//!
//! If clients repeat a read, the host follows it: one blocking query at a time receives each new answer, and clients get the last one without
//! a request to a server. Each further query needs two reads of the last response. So a response that changes more often than clients read it
//! is not refreshed.

use crate::http::protocol::body::{self, Body};
use crate::http::protocol::headers::{self, name, value};
use crate::http::proxy::forwarded_read::ReadDigest;
use crate::http::validity::CacheValidity;
use crate::upstream::{Freshness, LastResponses, LinkGrant};
use bytes::Bytes;
use hyper::header::{AGE, HeaderMap, HeaderValue};
use hyper::{Response, StatusCode};
use konsul_api::sync::lock;
use konsul_replication::raft::LeaderContact;
use konsul_state::Index;
use std::convert::Infallible;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::sleep;

/// A longer response is not cached.
pub(crate) const RESPONSE_BYTES_MAX: usize = 4 << 20;
const CACHE_BYTES_MAX: usize = 64 << 20;
/// A response is removed if no client has asked for it for this time.
const IDLE_TTL: Duration = Duration::from_secs(600);
/// How often unused responses are removed.
const EVICTION_INTERVAL: Duration = Duration::from_secs(60);
/// A read is refreshed if a client repeats it within this time and the response is unchanged.
const REPEATED_READ_WINDOW: Duration = Duration::from_secs(10);
/// The most reads that are refreshed at the same time. Each one is a blocking query on a server, which holds those of all hosts.
const REFRESHERS_MAX: usize = 32;
/// A longer response is not refreshed, because the server encodes all of it after each change, also if no client reads it.
const REFRESHABLE_BYTES_MAX: usize = 64 << 10;

/// Marks a response that a server got over a link, or the error of a link. The contact to that server says nothing about its age.
#[derive(Clone, Copy)]
pub(crate) struct FromOtherDatacenter(pub(crate) LinkGrant);

/// The last response to each read. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ResponseCache {
    entries: Arc<Mutex<CacheEntries>>,
    refresher_slots: Arc<Semaphore>,
}

impl Default for ResponseCache {
    fn default() -> ResponseCache {
        ResponseCache { entries: Arc::default(), refresher_slots: Arc::new(Semaphore::new(REFRESHERS_MAX)) }
    }
}

type CacheEntries = LastResponses<ReadDigest, CacheEntry, CACHE_BYTES_MAX>;

#[derive(Debug)]
struct CacheEntry {
    response: Response<Bytes>,
    validity: CacheValidity,
    freshness: Freshness,
    /// How often clients have read it. While a query keeps it current, this is counted from the beginning of the query.
    read_count: u64,
    /// Open as long as a query keeps this response current. If it is dropped, the query ends.
    refresher_drop_guard: Option<oneshot::Sender<Infallible>>,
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
        if let Some(cache) = meta.get_mut(name::CACHE_STATUS) {
            *cache = value::CACHE_HIT;
        }
        response
    }
}

/// The query that keeps a response current.
pub(crate) struct Refresher {
    cache: ResponseCache,
    cache_key: ReadDigest,
    /// The index after which the query waits.
    pub(crate) seen_index: NonZeroU64,
    /// Closed when the response is removed.
    pub(crate) entry_removed: oneshot::Receiver<Infallible>,
    slot: OwnedSemaphorePermit,
}

impl CacheEntry {
    fn has_refresher(&self) -> bool {
        self.refresher_drop_guard.as_ref().is_some_and(|refresher| !refresher.is_closed())
    }

    fn since_received(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.freshness.received_at)
    }

    /// Returns whether the client may still have the response. `revoked`: the index of the newest change that took permissions from
    /// clients.
    fn is_still_authorized(&self, revoked: Index, now: Instant) -> bool {
        self.validity.is_valid(revoked, self.since_received(now))
    }

    /// Returns whether the response of a link shows that this one must not be used any more: because its datacenter has changed its policy,
    /// or because a query no longer finds the local instances that this one names.
    fn is_withdrawn_by(&self, response: &Response<Body>) -> bool {
        match (link_grant(&self.response), link_grant(response)) {
            (_, None) => false,
            (None, Some(_)) => true,
            (Some(cached), Some(current)) => response.status().is_server_error() && !cached.still_applies(current),
        }
    }

    fn has_same_index_as(&self, response: &Response<Body>) -> bool {
        self.response.headers().get(name::INDEX) == response.headers().get(name::INDEX)
    }

    /// Returns whether this response has a change that the one of a server lacks.
    fn is_newer_than(&self, response: &Response<Body>, now: Instant) -> bool {
        was_read_from_state(response)
            && !self.has_same_index_as(response)
            && response_freshness(response, now).is_behind(&self.freshness)
    }

    /// Returns the index after which a query waits for the next response, or `None` if the response cannot be refreshed.
    fn index(&self) -> Option<NonZeroU64> {
        let headers = self.response.headers();
        // If the client gains a permission, the response changes, but no query reports that.
        if headers.contains_key(name::FILTERED_BY_ACLS) {
            return None;
        }
        if self.response.status() != StatusCode::OK || self.response.body().len() > REFRESHABLE_BYTES_MAX {
            return None;
        }
        headers.get(name::INDEX)?.to_str().ok()?.parse().ok()
    }
}

impl ResponseCache {
    /// Compares the response of a server with the cached one. Keeps and returns the newer of them. `revoked`: as for
    /// [`ResponseCache::find`].
    pub(crate) fn store_and_return_newer(
        &self,
        read: ReadDigest,
        mut response: Response<Body>,
        revoked: Index,
        now: Instant,
    ) -> Response<Body> {
        let Freshness { has_leader, leader_contact_age, .. } = response_freshness(&response, now);
        let mut entries = lock(&self.entries);
        let is_permitted =
            |cached: &CacheEntry| cached.is_still_authorized(revoked, now) && !cached.is_withdrawn_by(&response);
        match entries.get_if_permitted(&read, now, is_permitted) {
            Some(cached) if cached.is_newer_than(&response, now) => {
                let age = cached.freshness.age(now);
                return CacheHit { response: cached.response.clone(), age, known_leader: has_leader }.into_response();
            }
            // A changed response replaces the entry, but keeps its refresher, which is about to receive the same change and then continues.
            Some(cached) if cached.has_refresher() => {
                if was_read_from_state(&response) && !cached.has_same_index_as(&response) {
                    let reads = cached.read_count;
                    let refresher = cached.refresher_drop_guard.take();
                    replace_or_remove_entry(&mut entries, read, &response, reads, now);
                    if let Some(replacement) = entries.get_if_permitted(&read, now, |_| true) {
                        replacement.refresher_drop_guard = refresher;
                    }
                }
            }
            // A repeated read of an unchanged response is counted, because such reads get a refresher.
            Some(cached)
                if cached.has_same_index_as(&response) && cached.since_received(now) < REPEATED_READ_WINDOW =>
            {
                let reads = cached.read_count + 1;
                replace_or_remove_entry(&mut entries, read, &response, reads, now);
            }
            // This is the first read of this response.
            Some(_) | None => replace_or_remove_entry(&mut entries, read, &response, 1, now),
        }
        if was_read_from_state(&response) && !has_leader {
            response.headers_mut().insert(AGE, HeaderValue::from(leader_contact_age.as_secs()));
        }
        response
    }

    /// Begins to refresh this read if clients have repeated it and it has no refresher yet. Returns the refresher, whose blocking query the
    /// caller has to send.
    pub(crate) fn start_refresh(&self, cache_key: ReadDigest, now: Instant) -> Option<Refresher> {
        let mut entries = lock(&self.entries);
        let cached = entries.get_if_permitted(&cache_key, now, |_| true)?;
        if cached.read_count < 2 || cached.has_refresher() {
            return None;
        }
        let seen_index = cached.index()?;
        let slot = Arc::clone(&self.refresher_slots).try_acquire_owned().ok()?;
        let (drop_guard, entry_removed) = oneshot::channel();
        cached.refresher_drop_guard = Some(drop_guard);
        cached.read_count = 0;
        Some(Refresher { cache: self.clone(), cache_key, seen_index, entry_removed, slot })
    }

    /// Returns the response to this read if a refresher keeps it current, and counts the read so that the refresher continues. `revoked`:
    /// as for [`ResponseCache::find`]. `silence`: the time since a server with a leader last answered.
    pub(crate) fn find_fresh(
        &self,
        read: &ReadDigest,
        revoked: Index,
        silence: Option<Duration>,
        now: Instant,
    ) -> Option<CacheHit> {
        let mut entries = lock(&self.entries);
        let cached = entries.get_if_permitted(read, now, |cached| cached.is_still_authorized(revoked, now))?;
        if !cached.has_refresher() {
            return None;
        }
        cached.read_count += 1;
        let freshness = cached.freshness.renewed_by_leader_contact(now, silence);
        Some(CacheHit {
            response: cached.response.clone(),
            age: freshness.age(now),
            known_leader: freshness.has_leader,
        })
    }

    /// Returns the last response to this read. Removes it if the client may have lost the permission for it. `revoked`: the index of the
    /// newest change that took permissions from clients.
    pub(crate) fn find(&self, read: &ReadDigest, revoked: Index, now: Instant) -> Option<CacheHit> {
        let mut entries = lock(&self.entries);
        let cached = entries.get_if_permitted(read, now, |cached| cached.is_still_authorized(revoked, now))?;
        Some(CacheHit { response: cached.response.clone(), age: cached.freshness.age(now), known_leader: false })
    }

    /// Removes unused responses from time to time, except during an outage.
    pub(crate) async fn evict_unused(self, is_outage: impl Fn() -> bool) {
        loop {
            sleep(EVICTION_INTERVAL).await;
            if !is_outage() {
                lock(&self.entries).remove_unused(IDLE_TTL, Instant::now());
            }
        }
    }
}

impl Refresher {
    /// Replaces the response. Returns the query for the next one, if clients have repeated the read in the meantime.
    pub(crate) fn update(self, response: &Response<Body>, now: Instant) -> Option<Refresher> {
        let mut entries = lock(&self.cache.entries);
        let cached = entries.get_if_permitted(&self.cache_key, now, |_| true)?;
        if cached.is_newer_than(response, now) {
            return None;
        }
        let reads = cached.read_count;
        replace_or_remove_entry(&mut entries, self.cache_key, response, reads, now);
        drop(entries);
        drop(self.slot);
        self.cache.start_refresh(self.cache_key, now)
    }
}

/// Returns whether a server has read its state for this response. That a key is absent counts, too.
fn was_read_from_state(response: &Response<Body>) -> bool {
    matches!(response.status(), StatusCode::OK | StatusCode::NOT_FOUND)
}

fn link_grant<B>(response: &Response<B>) -> Option<LinkGrant> {
    response.extensions().get().map(|FromOtherDatacenter(grant)| *grant)
}

pub(crate) fn response_index(headers: &HeaderMap) -> Option<Index> {
    headers.get(name::INDEX)?.to_str().ok()?.parse().ok().map(Index::new)
}

fn response_freshness(response: &Response<Body>, received_at: Instant) -> Freshness {
    let lag_ms = response.headers().get(name::LAST_CONTACT).and_then(|value| value.to_str().ok()?.parse().ok());
    // A response from another datacenter has no index that shows how new it is. Its validity has an index of this datacenter, and its own
    // index may decrease when the client is allowed to see more.
    let state_index = match link_grant(response) {
        Some(_) => None,
        None => response.extensions().get::<CacheValidity>().map(|validity| validity.state_index),
    };
    Freshness {
        state_index,
        has_leader: !headers::has_value(response.headers(), name::KNOWN_LEADER, "false"),
        leader_contact_age: Duration::from_millis(lag_ms.unwrap_or_default()),
        received_at,
    }
}

/// Replaces the previous response. Removes it if the new one cannot be cached, or if the client has lost the permission for it.
fn replace_or_remove_entry(
    entries: &mut CacheEntries,
    read: ReadDigest,
    response: &Response<Body>,
    read_count: u64,
    now: Instant,
) {
    debug_assert!(
        entries.peek(&read).is_none_or(|cached| !cached.is_newer_than(response, now)),
        "the response of a member that is behind does not replace a newer one"
    );
    if response.status() == StatusCode::FORBIDDEN {
        entries.remove(&read);
        return;
    }
    if !was_read_from_state(response) {
        return;
    }
    if let Some(&validity) = response.extensions().get::<CacheValidity>()
        && let Some(mut copy) = body::clone_unless_streamed(response)
        && copy.body().len() <= RESPONSE_BYTES_MAX
    {
        if let Some(grant) = link_grant(response) {
            copy.extensions_mut().insert(FromOtherDatacenter(grant));
        }
        let bytes = copy.body().len();
        let freshness = response_freshness(response, now);
        let cached = CacheEntry { response: copy, validity, freshness, read_count, refresher_drop_guard: None };
        entries.insert(read, cached, bytes, now);
    } else {
        entries.remove(&read);
    }
}

#[cfg(test)]
mod tests;
