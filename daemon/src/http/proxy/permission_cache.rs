//! The permissions of clients that servers have returned to an agent.

use crate::acl::{Caller, Refusals};
use crate::upstream::{self, LastResponses, Upstream};
use hyper::Method;
use konsul_api::acl::AgentEnforcedPermissions;
use konsul_api::sync::lock;
use konsul_replication::clock::Clock;
use konsul_state::Index;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The pause after a report of the permissions that clients lacked.
const REFUSAL_REPORT_INTERVAL: Duration = Duration::from_secs(5);
const CACHE_BYTES_MAX: usize = 16 << 20;

/// The last permissions of each client, and those that clients lacked.
#[derive(Default)]
pub(crate) struct PermissionCache {
    by_client: Mutex<LastResponses<Caller, CacheEntry, CACHE_BYTES_MAX>>,
    /// Kept until a server knows of them.
    pub(crate) unreported_refusals: Refusals,
}

struct CacheEntry {
    permissions: Arc<AgentEnforcedPermissions>,
    /// The newest change that took permissions from clients, as far as this host knew when it asked.
    revocation_index: Index,
    fetched_at: Instant,
}

impl CacheEntry {
    fn is_valid(&self, revoked: Index, now_ms: u64) -> bool {
        let expires_ms = self.permissions.expires_ms;
        let has_expired = expires_ms != 0 && now_ms >= expires_ms;
        !has_expired && self.revocation_index >= revoked
    }
}

impl PermissionCache {
    /// Returns the permissions of a client and their age, unless its token has expired, or clients have lost permissions since. `revoked`:
    /// the index of the newest such change.
    pub(crate) fn get(
        &self,
        client: &Caller,
        revoked: Index,
        now_ms: u64,
    ) -> Option<(Arc<AgentEnforcedPermissions>, Duration)> {
        let mut entries = lock(&self.by_client);
        let is_valid = |entry: &CacheEntry| entry.is_valid(revoked, now_ms);
        let CacheEntry { permissions, fetched_at, .. } = entries.get_if_permitted(client, Instant::now(), is_valid)?;
        Some((Arc::clone(permissions), fetched_at.elapsed()))
    }

    /// Keeps new permissions.
    pub(crate) fn insert(&self, client: &Caller, permissions: Arc<AgentEnforcedPermissions>, revocation_index: Index) {
        let now = Instant::now();
        let bytes = permissions.rules.iter().map(|rule| size_of_val(rule) + rule.name.len()).sum();
        lock(&self.by_client).insert(
            client.clone(),
            CacheEntry { permissions, revocation_index, fetched_at: now },
            bytes,
            now,
        );
    }

    /// Forgets a client whose token is not valid any more.
    pub(crate) fn remove(&self, client: &Caller) {
        lock(&self.by_client).remove(client);
    }
}

/// Sends the permissions that clients lacked on this host to a server, which lists them for operators.
pub(crate) async fn report_refusals(refusals: Refusals, upstream: Upstream, clock: Clock) {
    loop {
        refusals.wait_for_new().await;
        let taken = refusals.take();
        if taken.is_empty() {
            continue;
        }
        let list = serde_json::to_vec(&taken).expect("a refusal is JSON");
        let Ok(request) = upstream::build_request(Method::POST, "/v1/internal/agent/refusals", list) else { continue };
        if upstream.send_own_request(request).await.is_err() {
            refusals.merge(&taken, None, clock.wall().as_millis());
        }
        sleep(REFUSAL_REPORT_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permissions_cached_before_a_revocation_are_not_used() {
        let (known, who) = (PermissionCache::default(), &Caller::without_address(crate::acl::Principal::Anonymous));
        known.insert(who, Arc::default(), Index::new(5));
        assert!(known.get(who, Index::new(5), 0).is_some());
        assert!(known.get(who, Index::new(6), 0).is_none());
    }
}
