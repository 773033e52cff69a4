//! Caches recent responses. Many clients repeat the query for the same service, which rarely changes. Then the cached
//! response is sent again.

use crate::http::read::query::QueryWithCaller;
use crate::upstream::difference::SharedDigest;
use bytes::Bytes;
use konsul_api::sync::lock;
use konsul_state::Index;
use std::collections::HashMap;
use std::sync::Mutex;

/// The maximum size of all cached responses together. When it is exceeded, all are dropped; frequent ones are soon cached again.
const BYTES_MAX: usize = 32 << 20;
/// The cache also uses at most this fraction (1/n) of the memory for bodies and responses, in which cached responses count.
const BUDGET_SHARE_DIVISOR: usize = 8;
/// The memory that a cached response uses in addition to its bytes.
const ENTRY_OVERHEAD_BYTES: usize = 512;

/// Identifies a response: two responses to the same query are equal if their stamps are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CacheVersion {
    /// The index of the response.
    pub(crate) index: Index,
    /// The index of the client's permissions.
    pub(crate) permissions_index: Index,
}

/// The cached responses by query, each with its stamp.
#[derive(Default)]
pub(crate) struct QueryCache {
    entries: Mutex<CacheEntries>,
}

#[derive(Default)]
struct CacheEntries {
    responses: HashMap<QueryWithCaller, (CacheVersion, Bytes, SharedDigest)>,
    used_bytes: usize,
}

impl QueryCache {
    /// Returns the cached response if it has this stamp.
    pub(crate) fn get(&self, query: &QueryWithCaller, stamp: CacheVersion) -> Option<(Bytes, SharedDigest)> {
        let entries = lock(&self.entries);
        let (cached_stamp, response, digest) = entries.responses.get(query)?;
        if *cached_stamp != stamp {
            return None;
        }
        Some((response.clone(), digest.clone()))
    }

    /// Caches a response. `memory_max` is the memory for bodies and responses.
    pub(crate) fn insert(
        &self,
        query: QueryWithCaller,
        stamp: CacheVersion,
        response: Bytes,
        digest: SharedDigest,
        memory_max: usize,
    ) {
        let size = response.len() + ENTRY_OVERHEAD_BYTES;
        let bytes_max = BYTES_MAX.min(memory_max / BUDGET_SHARE_DIVISOR);
        if size > bytes_max / 2 {
            return;
        }
        let mut entries = lock(&self.entries);
        if entries.used_bytes + size > bytes_max {
            *entries = CacheEntries::default();
        }
        entries.used_bytes += size;
        if let Some((_, before, _)) = entries.responses.insert(query, (stamp, response, digest)) {
            entries.used_bytes -= before.len() + ENTRY_OVERHEAD_BYTES;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::{AclGuard, AclResolver, Caller, Principal};
    use crate::http::limits::LiveLimits;
    use crate::http::protocol::error::ApiError;
    use crate::http::read::query::{Query, ReadResult};
    use konsul_replication::clock::Clock;
    use konsul_replication::watch::Topic;
    use konsul_state::View;
    use std::sync::Arc;

    #[derive(Debug, PartialEq, Eq, Hash)]
    struct StubQuery(usize);

    impl Query for StubQuery {
        fn topics(&self) -> Vec<Topic> {
            Vec::new()
        }

        fn read_inline(&self, _: &View, _: &AclGuard, _: u64, _: &LiveLimits) -> Result<Option<ReadResult>, ApiError> {
            Ok(None)
        }
    }

    fn caller_query(n: usize, who: Principal) -> QueryWithCaller {
        let acl = AclResolver::new("dc1", Clock::start());
        QueryWithCaller { query: Arc::new(StubQuery(n)), caller: Caller::without_address(who), acl }
    }

    fn cache_version(index: u64, permissions: u64) -> CacheVersion {
        CacheVersion { index: Index::new(index), permissions_index: Index::new(permissions) }
    }

    #[test]
    fn a_response_is_cached_per_client_until_data_or_permissions_change() {
        let (recent, one) = (QueryCache::default(), || caller_query(1, Principal::Anonymous));
        let get = |query: &QueryWithCaller, version| recent.get(query, version).map(|(response, _)| response);
        recent.insert(one(), cache_version(7, 3), Bytes::from_static(b"a"), SharedDigest::default(), usize::MAX);
        assert_eq!(get(&one(), cache_version(7, 3)), Some(Bytes::from_static(b"a")));
        assert_eq!((get(&one(), cache_version(8, 3)), get(&one(), cache_version(7, 4))), (None, None));
        for other in [
            caller_query(2, Principal::Anonymous),
            caller_query(1, Principal::Bearer([1; 32])),
            caller_query(1, Principal::Administrator),
        ] {
            assert_eq!(get(&other, cache_version(7, 3)), None);
        }
        recent.insert(one(), cache_version(8, 3), Bytes::from_static(b"b"), SharedDigest::default(), usize::MAX);
        assert_eq!(get(&one(), cache_version(8, 3)), Some(Bytes::from_static(b"b")));
    }

    #[test]
    fn the_memory_of_the_cache_is_bounded() {
        for (memory_max, bytes_max) in [(usize::MAX, BYTES_MAX), (16 << 20, 2 << 20)] {
            let recent = QueryCache::default();
            for n in 0..100 {
                recent.insert(
                    caller_query(n, Principal::Anonymous),
                    cache_version(1, 0),
                    Bytes::from(vec![0; 400 << 10]),
                    SharedDigest::default(),
                    memory_max,
                );
                let entries = recent.entries.lock().unwrap();
                let bytes: usize =
                    entries.responses.values().map(|(_, response, _)| response.len() + ENTRY_OVERHEAD_BYTES).sum();
                assert!(
                    bytes == entries.used_bytes && bytes > 0 && bytes <= bytes_max,
                    "{bytes} {}",
                    entries.used_bytes
                );
            }
        }
    }
}
