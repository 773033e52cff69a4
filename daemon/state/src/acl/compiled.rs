//! Compiled policies, and the interface of a cache for them.

use super::permissions::Permissions;
use crate::{Index, StateError};
use std::sync::Arc;

/// The rules of a policy, ready for checks.
#[derive(Debug, Default)]
pub struct CompiledPolicy {
    /// What the rules allow.
    pub permissions: Permissions,
    /// The datacenters in which the policy applies; empty: all.
    pub datacenters: Vec<String>,
}

/// Keeps compiled policies, so that their tokens share them.
pub trait PolicyCache {
    /// Returns the policy as it was written at `modify_index`. Calls `compile` if the cache lacks that version.
    fn policy(
        &self,
        id: [u8; 16],
        modify_index: Index,
        compile: impl FnOnce() -> Result<CompiledPolicy, StateError>,
    ) -> Result<Arc<CompiledPolicy>, StateError>;
}

/// Compiles a policy for each use.
pub(super) struct NoCache;

impl PolicyCache for NoCache {
    fn policy(
        &self,
        _: [u8; 16],
        _: Index,
        compile: impl FnOnce() -> Result<CompiledPolicy, StateError>,
    ) -> Result<Arc<CompiledPolicy>, StateError> {
        compile().map(Arc::new)
    }
}
