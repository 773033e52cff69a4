//! The last responses of servers, which an agent returns to its clients.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::{Duration, Instant};

/// What an entry takes besides the length of its response: mostly its headers.
const ENTRY_OVERHEAD_BYTES: usize = 2 << 10;
/// An eviction frees this fraction of the limit, because it sorts all entries.
const EVICTED_SHARE_DIVISOR: usize = 16;

/// The last response to each request. Beyond `BYTES_MAX`, those that were needed least recently are removed.
#[derive(Debug)]
pub struct LastResponses<Q, A, const BYTES_MAX: usize> {
    entries: HashMap<Q, CacheEntry<A>>,
    used_bytes: usize,
}

#[derive(Debug)]
struct CacheEntry<A> {
    response: A,
    bytes: usize,
    last_needed: Instant,
}

impl<Q, A, const BYTES_MAX: usize> Default for LastResponses<Q, A, BYTES_MAX> {
    fn default() -> Self {
        LastResponses { entries: HashMap::new(), used_bytes: 0 }
    }
}

impl<Q: Clone + Eq + Hash, A, const BYTES_MAX: usize> LastResponses<Q, A, BYTES_MAX> {
    /// Keeps a response of this length instead of the previous one.
    pub fn insert(&mut self, request: Q, response: A, bytes: usize, now: Instant) {
        self.remove(&request);
        let bytes = bytes + ENTRY_OVERHEAD_BYTES;
        self.entries.insert(request, CacheEntry { response, bytes, last_needed: now });
        self.used_bytes += bytes;
        if self.used_bytes > BYTES_MAX {
            self.evict();
        }
    }

    /// Removes the responses that were needed least recently, until a share of the limit is free.
    fn evict(&mut self) {
        let mut oldest_first: Vec<_> =
            self.entries.iter().map(|(request, last)| (last.last_needed, request.clone())).collect();
        oldest_first.sort_unstable_by_key(|(last_needed, _)| *last_needed);
        for (_, request) in oldest_first {
            if self.used_bytes <= BYTES_MAX - BYTES_MAX / EVICTED_SHARE_DIVISOR {
                break;
            }
            self.remove(&request);
        }
    }

    /// Returns the last response, without counting it as needed.
    pub fn peek(&self, request: &Q) -> Option<&A> {
        self.entries.get(request).map(|last| &last.response)
    }

    /// Returns the last response. Removes it instead if the client may have lost the permission to read it, which `holds` decides.
    pub fn get_if_permitted(&mut self, request: &Q, now: Instant, holds: impl FnOnce(&A) -> bool) -> Option<&mut A> {
        if !holds(&self.entries.get(request)?.response) {
            self.remove(request);
            return None;
        }
        let last = self.entries.get_mut(request)?;
        last.last_needed = now;
        Some(&mut last.response)
    }

    pub fn remove(&mut self, request: &Q) {
        self.used_bytes -= self.entries.remove(request).map_or(0, |last| last.bytes);
    }

    /// Removes the responses that no client has needed for this time.
    pub fn remove_unused(&mut self, unused_max: Duration, now: Instant) {
        self.entries.retain(|_, last| now.saturating_duration_since(last.last_needed) < unused_max);
        self.used_bytes = self.entries.values().map(|last| last.bytes).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const BYTES_MAX: usize = 16 << 20;

    #[test]
    fn the_least_recently_used_responses_are_evicted_when_the_memory_is_full() {
        for count_max in [32, 8_192] {
            let bytes = BYTES_MAX / count_max - ENTRY_OVERHEAD_BYTES;
            let mut last = LastResponses::<usize, (), BYTES_MAX>::default();
            let mut now = Instant::now();
            for number in (0..count_max).chain(0..count_max) {
                now += SECOND;
                last.insert(number, (), bytes, now);
            }
            assert_eq!(last.entries.len(), count_max);
            assert!(last.get_if_permitted(&0, now + SECOND, |()| true).is_some());
            last.insert(count_max, (), bytes, now + SECOND);
            let kept = [0, 1, count_max / 2, count_max].map(|number| last.entries.contains_key(&number));
            assert_eq!(kept, [true, false, true, true], "{count_max}");
            last.remove_unused(SECOND, now + SECOND);
            assert_eq!((last.entries.len(), last.used_bytes), (2, 2 * BYTES_MAX / count_max));
        }
    }
}
