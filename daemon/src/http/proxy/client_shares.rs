//! Limits the blocking queries that one client has on a link, so that the others keep a part of the link's quota.
//!
//! A client is a token on a host. Agents send the blocking queries of all their programs alike, so a server cannot tell these apart.

use super::forwarded_read::ReadDigest;
use konsul_api::sync::lock;
use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::{Arc, Mutex, Weak};

/// The different blocking queries of one client. Two such clients leave a fifth of the default quota to the others.
pub(crate) const QUERIES_PER_CLIENT_MAX: usize = 8_000;

/// How often one client has each query open. Equal queries count once, because they share a request.
type OpenQueries = Mutex<HashMap<ReadDigest, usize>>;

#[derive(Default)]
pub(crate) struct ClientShares {
    hasher: RandomState,
    queries_by_client_hash: Mutex<HashMap<u64, Weak<OpenQueries>>>,
}

/// Counts a query until it is dropped.
pub(crate) struct ShareGuard {
    queries: Arc<OpenQueries>,
    query: ReadDigest,
}

impl ClientShares {
    /// Returns `None` if the client has used up its share.
    pub(crate) fn acquire(&self, client: impl Hash, query: ReadDigest) -> Option<ShareGuard> {
        let queries = self.queries_of(self.hasher.hash_one(client));
        let mut open = lock(&queries);
        if open.len() >= QUERIES_PER_CLIENT_MAX && !open.contains_key(&query) {
            return None;
        }
        *open.entry(query).or_default() += 1;
        drop(open);
        Some(ShareGuard { queries, query })
    }

    /// Returns the open queries of a client, and adds an empty entry if it has none. Unused entries are removed before the map would grow.
    fn queries_of(&self, client_hash: u64) -> Arc<OpenQueries> {
        let mut clients = lock(&self.queries_by_client_hash);
        if let Some(queries) = clients.get(&client_hash).and_then(Weak::upgrade) {
            return queries;
        }
        if clients.len() == clients.capacity() {
            clients.retain(|_, queries| queries.strong_count() > 0);
        }
        let queries = Arc::default();
        clients.insert(client_hash, Arc::downgrade(&queries));
        queries
    }
}

impl Drop for ShareGuard {
    fn drop(&mut self) {
        let mut open = lock(&self.queries);
        if let Some(count) = open.remove(&self.query)
            && count > 1
        {
            open.insert(self.query, count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sha2::{Digest as _, Sha256};

    #[test]
    fn a_client_at_its_limit_can_repeat_its_queries_and_does_not_hinder_others() {
        let shares = ClientShares::default();
        let acquire = |client: &str, number: usize| shares.acquire(client, Sha256::digest(number.to_le_bytes()).into());
        let mut open: Vec<_> = (0..=QUERIES_PER_CLIENT_MAX).map_while(|number| acquire("greedy", number)).collect();
        assert_eq!(open.len(), QUERIES_PER_CLIENT_MAX);
        assert!(acquire("greedy", 0).is_some() && acquire("other", usize::MAX).is_some());
        assert!(acquire("greedy", usize::MAX).is_none(), "the first of two equal queries is still open");
        open.pop();
        assert!(acquire("greedy", usize::MAX).is_some());
    }
}
