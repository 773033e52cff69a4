//! What one side remembers of each request, within one budget.
//!
//! A chunk is stored once, however many responses share it. A sender keeps former responses until their own chunks take
//! twice the size of the list. A read is forgotten when the budget is full and it was needed least recently, or after
//! 15 minutes without a use.

use super::chunks::{ChunkPool, Digest};
use crate::metrics::Gauge;
use konsul_api::number::to_u64;
use konsul_api::sync::lock;
use konsul_state::StreamHash;
use std::collections::{BTreeSet, HashMap};
use std::hash::{Hash, Hasher};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A request is forgotten after this time without a use. A blocking query waits for less.
pub(super) const IDLE_TTL: Duration = Duration::from_secs(15 * 60);
/// How often unused requests are removed.
pub(super) const EVICTION_INTERVAL: Duration = Duration::from_secs(60);

/// The memory for the bodies of all requests.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Budget {
    pub(super) bytes_max: usize,
}

impl Budget {
    pub(crate) const MAX: Budget = Budget { bytes_max: 64 << 20 };

    /// Returns the budget of a node that has this much memory for requests and responses.
    pub(crate) fn for_buffer_bytes(buffer_bytes_max: usize) -> Budget {
        Budget { bytes_max: (buffer_bytes_max / 4).min(Budget::MAX.bytes_max) }
    }

    /// Returns the size of the largest body. A larger one would evict all others.
    pub(crate) fn body_bytes_max(self) -> usize {
        self.bytes_max / 2
    }
}

/// Identifies the requests whose responses may be bases for each other. It is a hash, because a request may be large and contain a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct RequestKey(Digest);

impl RequestKey {
    /// Returns the key for a request and the permissions that it is made with. It is valid in this process only.
    pub(crate) fn of(request: &impl Hash) -> RequestKey {
        let mut hasher = CollectingHasher(Vec::new());
        request.hash(&mut hasher);
        let mut hash = StreamHash::default();
        hash.update(hasher.0);
        RequestKey(hash.sum())
    }
}

/// Collects the input for a hash that clients cannot make collide.
struct CollectingHasher(Vec<u8>);

impl Hasher for CollectingHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    fn finish(&self) -> u64 {
        to_u64(self.0.len())
    }
}

/// A value for each request. The values keep their bodies in the pool.
pub(super) struct Store<V> {
    pub(super) pool: ChunkPool,
    entries: Mutex<Entries<V>>,
}

struct Entries<V> {
    by_key: HashMap<RequestKey, (Instant, Arc<V>)>,
    by_last_use: BTreeSet<(Instant, RequestKey)>,
}

impl<V> Entries<V> {
    fn insert(&mut self, key: RequestKey, value: Arc<V>) -> Arc<V> {
        let now = Instant::now();
        self.by_last_use.insert((now, key));
        self.by_key.insert(key, (now, Arc::clone(&value)));
        value
    }

    fn remove(&mut self, key: RequestKey) -> Option<Arc<V>> {
        let (last_use, value) = self.by_key.remove(&key)?;
        self.by_last_use.remove(&(last_use, key));
        Some(value)
    }
}

impl<V> Store<V> {
    pub(super) fn new(used_bytes: Gauge) -> Store<V> {
        let entries = Entries { by_key: HashMap::new(), by_last_use: BTreeSet::new() };
        Store { pool: ChunkPool::new(used_bytes), entries: Mutex::new(entries) }
    }

    pub(super) fn get(&self, key: RequestKey) -> Option<Arc<V>> {
        let mut entries = lock(&self.entries);
        entries.remove(key).map(|value| entries.insert(key, value))
    }

    pub(super) fn get_or_default(&self, key: RequestKey) -> Arc<V>
    where
        V: Default,
    {
        let mut entries = lock(&self.entries);
        let value = entries.remove(key).unwrap_or_default();
        entries.insert(key, value)
    }

    /// Stores or removes a value. Returns the previous one, so that it is freed without the lock.
    pub(super) fn replace(&self, key: RequestKey, value: Option<Arc<V>>) -> Option<Arc<V>> {
        let mut entries = lock(&self.entries);
        let previous = entries.remove(key);
        if let Some(value) = value {
            entries.insert(key, value);
        }
        previous
    }

    /// Removes the values that were used least recently, until the pool is within the budget.
    pub(super) fn evict_to(&self, budget: Budget) {
        while self.take_oldest_if(|_| self.pool.used_bytes() > to_u64(budget.bytes_max)).is_some() {}
    }

    /// Removes unused values from time to time.
    pub(super) async fn evict_unused(&self) {
        loop {
            sleep(EVICTION_INTERVAL).await;
            while self.take_oldest_if(|last_use| last_use.elapsed() >= IDLE_TTL).is_some() {}
        }
    }

    fn take_oldest_if(&self, is_evicted: impl FnOnce(Instant) -> bool) -> Option<Arc<V>> {
        let mut entries = lock(&self.entries);
        let &(_, key) = entries.by_last_use.first().filter(|(last_use, _)| is_evicted(*last_use))?;
        entries.remove(key)
    }
}
