//! Issues signed tokens to programs: a client authenticates to any node, and every verifier accepts the token.
//!
//! A tenant is an issuer with its own keys and clients. They are stored in records of the replicated state and changed by compare-and-set,
//! so every node publishes the same keys. Private keys are sealed: a node that lacks the sealing key asks the leader. Issuing a token writes
//! nothing.
//!
//! Knows nothing about: HTTP, access control.
//!
//! Before it signs, a node passes the same consistency check as a read, so a node that is cut off stops signing at
//! once. `ring` signs, and `rsa` only generates keys, because it is not safe against timing attacks.

mod archived;
mod changes;
mod clients;
mod grant;
mod key_pair;
mod keys;
mod message;
mod records;
mod rotation;
mod service;
mod signer;
mod tenants;
mod threads;

pub use changes::{ClientChange, NewTenant};
pub use clients::{Client, HashedSecret};
pub use key_pair::KeyPairError;
pub use keys::{KeySet, SigningKeyStage, StoredSigningKey};
pub use message::{GrantError, IssuedToken, MESSAGE_TAG, RotationReason, TokenRequest};
pub use records::TenantStore;
pub use tenants::{Tenant, Tenants};

use crate::audit::Audit;
use crate::cluster::failure_rate_limit::FailureRateLimiter;
use crate::cluster::identity::{ClusterCa, ClusterCaError, SecretSealer};
use crate::metrics::IssuerMetrics;
use konsul_replication::clock::Clock;
use konsul_replication::raft::{Consensus, MemberCallError, ProposeError, ReadError};
use konsul_state::StateError;
use signer::Signer;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

/// The reason why a tenant or client was not read or changed.
#[derive(Debug, thiserror::Error)]
pub enum IssuerError {
    /// The request itself is invalid.
    #[error("{0}")]
    InvalidRequest(String),
    /// The request conflicts with the tenants or clients that exist.
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    NotFound(String),
    #[error("encrypt a signing key")]
    Sealing(#[source] ClusterCaError),
    #[error(transparent)]
    KeyGeneration(#[from] KeyPairError),
    #[error("read the state")]
    Read(#[from] ReadError),
    #[error("write the change")]
    Propose(#[from] ProposeError),
    #[error("other clients repeatedly changed the same object; try again")]
    ConcurrentChange,
    #[error("no leader is known; try again")]
    NoLeader,
    #[error(transparent)]
    MemberCall(#[from] MemberCallError),
    #[error("the leader refused: {0}")]
    RefusedByMember(String),
}

impl From<StateError> for IssuerError {
    fn from(source: StateError) -> IssuerError {
        IssuerError::Read(ReadError::StateUnreadable { source })
    }
}

/// Issues tokens, and manages tenants and their clients. Cheap to clone.
#[derive(Clone)]
pub struct Issuer {
    inner: Arc<Inner>,
}

struct Inner {
    consensus: Consensus,
    tenant_store: TenantStore,
    signer: Signer,
    audit: Audit,
    clock: Clock,
    metrics: IssuerMetrics,
    /// Wrong secrets by address and client: a program with an old secret does not block other programs of its host.
    failed_attempts: Mutex<FailureRateLimiter<(Option<IpAddr>, String)>>,
}

impl Issuer {
    /// Creates an issuer. Without a CA, this cluster cannot seal private keys.
    pub fn new(
        consensus: Consensus,
        ca: Option<&ClusterCa>,
        audit: Audit,
        clock: Clock,
        metrics: IssuerMetrics,
    ) -> Issuer {
        let tenant_store = TenantStore::new(consensus.clone());
        let signer = Signer::new(ca.map(SecretSealer::of));
        let failed_attempts = Mutex::default();
        Issuer { inner: Arc::new(Inner { consensus, tenant_store, signer, audit, clock, metrics, failed_attempts }) }
    }

    /// Returns the records of tenants and clients.
    pub fn tenant_store(&self) -> &TenantStore {
        &self.inner.tenant_store
    }

    fn now_ms(&self) -> u64 {
        self.inner.clock.wall().as_millis()
    }
}
