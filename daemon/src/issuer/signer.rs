//! Private signing keys: members generate and seal them, and open them to sign.

use super::keys::{NewKey, StoredSigningKey};
use super::threads::SigningThreads;
use super::{IssuerError, key_pair};
use crate::cluster::identity::{ClusterCaError, SecretSealer};
use crate::jwt::{JwtError, SigningKey};
use konsul_api::sync::lock;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

/// Number of private keys that are kept open. When it is reached, all are dropped; those in use are soon opened again.
const UNSEALED_KEYS_MAX: usize = 1_000;

/// The reason why no token can be signed.
#[derive(Debug, thiserror::Error)]
pub(super) enum SigningError {
    #[error("the tenant has no key that signs")]
    NoKey,
    #[error("decrypt the signing key")]
    Unseal(#[from] ClusterCaError),
    #[error(transparent)]
    Jwt(#[from] JwtError),
}

pub(super) struct Signer {
    /// Seals and opens private keys; `None`: this cluster cannot.
    sealer: Option<SecretSealer>,
    /// Open private keys, by key id.
    unsealed_keys_by_id: Mutex<HashMap<String, Arc<SigningKey>>>,
    pub(super) threads: SigningThreads,
}

/// Returns the purpose that a private key is sealed for: it binds the key to its tenant and modulus.
pub(super) fn sealing_purpose(tenant: &str, modulus: &[u8]) -> Vec<u8> {
    [b"signing key ", tenant.as_bytes(), b" ", modulus].concat()
}

impl Signer {
    pub(super) fn new(sealer: Option<SecretSealer>) -> Signer {
        Signer { sealer, unsealed_keys_by_id: Mutex::default(), threads: SigningThreads::new() }
    }

    pub(super) fn sealer(&self) -> Result<&SecretSealer, IssuerError> {
        self.sealer.as_ref().ok_or(IssuerError::Sealing(ClusterCaError::NoCa))
    }

    pub(super) async fn generate_sealed_key(&self, tenant: &str) -> Result<NewKey, IssuerError> {
        let sealer = self.sealer()?;
        let pair =
            tokio::task::spawn_blocking(key_pair::generate).await.expect("it neither panics nor is it cancelled")?;
        let (modulus, _) = &pair.modulus_and_exponent;
        let purpose = sealing_purpose(tenant, modulus);
        let sealed_private_key = sealer.seal(&pair.private_key, &purpose).await.map_err(IssuerError::Sealing)?;
        Ok(NewKey { modulus_and_exponent: pair.modulus_and_exponent, sealed_private_key })
    }

    /// Returns the private key if this node can open it.
    pub(super) fn unseal_key(&self, tenant: &str, key: &StoredSigningKey) -> Result<Arc<SigningKey>, SigningError> {
        let id = key.id();
        if let Some(known) = lock(&self.unsealed_keys_by_id).get(&id) {
            return Ok(Arc::clone(known));
        }
        let sealer = self.sealer.as_ref().ok_or(ClusterCaError::NoCa)?;
        let secret = sealer.unseal(&key.sealed_private_key, &sealing_purpose(tenant, &key.modulus))?;
        let signing_key = Arc::new(key_pair::parse_private_key(&secret)?);
        let mut unsealed_keys = lock(&self.unsealed_keys_by_id);
        if unsealed_keys.len() >= UNSEALED_KEYS_MAX {
            unsealed_keys.clear();
        }
        unsealed_keys.insert(id, Arc::clone(&signing_key));
        Ok(signing_key)
    }
}
