//! Compiled policies. All tokens with a policy share one copy, which stays valid until that policy changes.

use super::link_policy::parse_link_policy;
use crate::upstream::LastResponses;
use konsul_api::sync::lock;
use konsul_state::{CompiledPolicy, Index, Permissions, PolicyCache, StateError};
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// Enough for about 300,000 rules. Beyond it, the policies that were needed least recently are dropped.
const CACHE_BYTES_MAX: usize = 32 << 20;

#[derive(Debug, Default)]
pub(super) struct CompiledPolicies(Mutex<LastResponses<PolicyKey, CacheEntry, CACHE_BYTES_MAX>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum PolicyKey {
    /// A policy of tokens and roles, by its id.
    Id([u8; 16]),
    /// The policy of a link, by the SHA-256 of the other datacenter's public key.
    Link([u8; 32]),
}

#[derive(Debug)]
struct CacheEntry {
    modify_index: Index,
    policy: Arc<CompiledPolicy>,
}

impl CompiledPolicies {
    /// Returns what a link allows, whose row with these rules was written at `modify_index`.
    pub(super) fn link_permissions(&self, spki_hash: [u8; 32], modify_index: Index, rules: &str) -> Permissions {
        let key = PolicyKey::Link(spki_hash);
        let policy = self.get(key, modify_index).unwrap_or_else(|| {
            // A policy is checked before it is stored.
            let permissions = parse_link_policy(rules).unwrap_or_default();
            self.insert(key, modify_index, CompiledPolicy { permissions, datacenters: Vec::new() })
        });
        policy.permissions.clone()
    }

    fn get(&self, key: PolicyKey, modify_index: Index) -> Option<Arc<CompiledPolicy>> {
        let mut entries = lock(&self.0);
        let entry = entries.get_if_permitted(&key, Instant::now(), |entry| entry.modify_index == modify_index)?;
        Some(Arc::clone(&entry.policy))
    }

    fn insert(&self, key: PolicyKey, modify_index: Index, policy: CompiledPolicy) -> Arc<CompiledPolicy> {
        let datacenter_bytes: usize = policy.datacenters.iter().map(|name| size_of_val(name) + name.len()).sum();
        let bytes = policy.permissions.size_bytes() + datacenter_bytes;
        let policy = Arc::new(policy);
        lock(&self.0).insert(key, CacheEntry { modify_index, policy: Arc::clone(&policy) }, bytes, Instant::now());
        policy
    }
}

impl PolicyCache for CompiledPolicies {
    fn policy(
        &self,
        id: [u8; 16],
        modify_index: Index,
        compile: impl FnOnce() -> Result<CompiledPolicy, StateError>,
    ) -> Result<Arc<CompiledPolicy>, StateError> {
        match self.get(PolicyKey::Id(id), modify_index) {
            Some(policy) => Ok(policy),
            None => Ok(self.insert(PolicyKey::Id(id), modify_index, compile()?)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_state::{Level, Resource, Rule};

    /// Asks the cache for a policy of one rule, and returns whether it had to be compiled.
    fn compiles(cache: &CompiledPolicies, id: u8, modify_index: u64, name_bytes: usize) -> bool {
        let mut is_compiled = false;
        let compile = || {
            is_compiled = true;
            let name = "a".repeat(name_bytes);
            let rule = Rule { resource: Resource::Key, name, is_prefix: true, level: Level::Read };
            Ok(CompiledPolicy { permissions: Permissions::from_rules(&[rule]), datacenters: Vec::new() })
        };
        cache.policy([id; 16], Index::new(modify_index), compile).unwrap();
        is_compiled
    }

    #[test]
    fn a_policy_is_compiled_once_for_each_of_its_versions() {
        let cache = CompiledPolicies::default();
        let requests = [(1, 5), (1, 5), (2, 6), (1, 5), (1, 7), (2, 6), (1, 5)];
        let compiled = requests.map(|(id, modify_index)| compiles(&cache, id, modify_index, 1));
        assert_eq!(compiled, [true, false, true, false, true, false, true]);
    }

    #[test]
    fn policies_beyond_the_limit_in_bytes_are_dropped() {
        let cache = CompiledPolicies::default();
        for id in 0..4 {
            compiles(&cache, id, 1, CACHE_BYTES_MAX / 4);
        }
        assert!((0..4).any(|id| cache.get(PolicyKey::Id([id; 16]), Index::new(1)).is_none()));
    }
}
