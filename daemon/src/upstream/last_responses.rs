//! The last responses of servers, which an agent returns to its clients.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::{Duration, Instant};

/// Limits of all responses together. When one is reached, the response that was needed least recently is removed.
const RESPONSES_MAX: usize = 1_000;
const CACHE_BYTES_MAX: usize = 64 << 20;

/// The last response to each request.
#[derive(Debug)]
pub struct LastResponses<Q, A>(HashMap<Q, CacheEntry<A>>);

#[derive(Debug)]
struct CacheEntry<A> {
    response: A,
    bytes: usize,
    last_needed: Instant,
}

impl<Q, A> Default for LastResponses<Q, A> {
    fn default() -> LastResponses<Q, A> {
        LastResponses(HashMap::new())
    }
}

impl<Q: Clone + Eq + Hash, A> LastResponses<Q, A> {
    /// Keeps a response of this length instead of the previous one.
    pub fn insert(&mut self, request: Q, response: A, bytes: usize, now: Instant) {
        self.0.insert(request, CacheEntry { response, bytes, last_needed: now });
        while self.0.len() > RESPONSES_MAX || self.0.values().map(|last| last.bytes).sum::<usize>() > CACHE_BYTES_MAX {
            let oldest = self.0.iter().min_by_key(|(_, last)| last.last_needed).map(|(request, _)| request.clone());
            oldest.into_iter().for_each(|oldest| self.remove(&oldest));
        }
    }

    /// Returns the last response. Removes it instead if the client may have lost the permission to read it, which `holds` decides.
    pub fn get_if_permitted(&mut self, request: &Q, now: Instant, holds: impl FnOnce(&A) -> bool) -> Option<&mut A> {
        if !holds(&self.0.get(request)?.response) {
            self.remove(request);
        }
        let last = self.0.get_mut(request)?;
        last.last_needed = now;
        Some(&mut last.response)
    }

    /// Returns the number of responses that are counted by `is_counted`.
    pub fn count(&self, is_counted: impl Fn(&A) -> bool) -> usize {
        self.0.values().filter(|last| is_counted(&last.response)).count()
    }

    pub fn remove(&mut self, request: &Q) {
        self.0.remove(request);
    }

    /// Removes the responses that no client has needed for this time.
    pub fn remove_unused(&mut self, unused_max: Duration, now: Instant) {
        self.0.retain(|_, last| now.saturating_duration_since(last.last_needed) < unused_max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn the_least_recently_used_responses_are_evicted() {
        for (bytes, count_max) in [(1, RESPONSES_MAX), (CACHE_BYTES_MAX / 16, 16)] {
            let (mut last, mut now) = (LastResponses::default(), Instant::now());
            for number in 0..count_max {
                now += SECOND;
                last.insert(number, (), bytes, now);
            }
            assert!(last.get_if_permitted(&0, now + SECOND, |()| true).is_some());
            last.insert(count_max, (), bytes, now + SECOND);
            let has = |last: &LastResponses<_, _>, number| last.0.contains_key(&number);
            assert!(has(&last, 0) && !has(&last, 1) && has(&last, 2) && has(&last, count_max), "{count_max}");
            last.remove_unused(SECOND, now + SECOND);
            assert!(has(&last, 0) && !has(&last, 2) && has(&last, count_max), "{count_max}");
        }
    }
}
