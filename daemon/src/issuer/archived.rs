//! Restores tenants from an archive: those that this cluster never had, because all hosts were lost and verifiers still trust these
//! issuers, and deleted ones that an operator names.
//!
//! Nodes that have the sealing key of that time keep the old signing keys. Otherwise new keys are made, and tokens that the old keys signed
//! are still accepted.

use super::keys::{KeySet, NewKey, SigningKeyStage, StoredSigningKey};
use super::records::{TENANTS_KEY, client_record_key, clients_in, damaged_record_error, key_set_record_key};
use super::signer::sealing_purpose;
use super::tenants::{Tenant, Tenants};
use super::{Issuer, IssuerError};
use konsul_replication::telemetry::chain;
use konsul_state::{StateError, Store, View};

fn read_archived_tenants(view: &View) -> Result<Tenants, StateError> {
    let Some((record, _)) = view.cluster_record(TENANTS_KEY.as_bytes())? else { return Ok(Tenants::default()) };
    Tenants::decode(record).map_err(damaged_record_error)
}

impl Issuer {
    /// Returns the tenants of an archive that this cluster does not know. That excludes deleted ones, which may have been stolen.
    pub fn missing_tenants(&self, archive: &Store) -> Result<Vec<Tenant>, StateError> {
        let archived = read_archived_tenants(&archive.view()?)?;
        let known = self.inner.tenant_store.tenants()?;
        Ok(archived.list.into_iter().filter(|tenant| known.with_tenant(tenant.clone()).is_ok()).collect())
    }

    /// Returns the tenants of an archive that were deleted in this cluster.
    pub fn deleted_tenants(&self, archive: &Store) -> Result<Vec<Tenant>, StateError> {
        let archived = read_archived_tenants(&archive.view()?)?;
        let known = self.inner.tenant_store.tenants()?;
        Ok(archived.list.into_iter().filter(|tenant| known.deleted_names.contains(&tenant.name)).collect())
    }

    /// Returns the tenants of an archive with these names, without those that exist. Fails unless all of them can be restored.
    pub async fn select_tenants(&self, archive: &Store, names: &[&str]) -> Result<Vec<Tenant>, IssuerError> {
        let archived = read_archived_tenants(&archive.view()?)?;
        let view = self.inner.tenant_store.consistent_view().await?;
        let mut planned = Tenants::clone(&*self.inner.tenant_store.tenants_in(&view)?);
        let mut selected = Vec::new();
        for name in names {
            let Some(tenant) = archived.find_by_name(name) else {
                let text = format!("the archive has no tenant:{name}; name a time before its deletion");
                return Err(IssuerError::Conflict(text));
            };
            if planned.find_by_name(name).is_none() {
                planned = planned.with_restored_tenant(tenant.clone()).map_err(IssuerError::Conflict)?;
                selected.push(tenant.clone());
            }
        }
        Ok(selected)
    }

    /// Returns whether this cluster can have tenants, which means that it can seal private keys.
    pub fn can_have_tenants(&self) -> bool {
        self.inner.signer.sealer().is_ok_and(|sealer| !sealer.lacks_join_tokens())
    }

    /// Adds these tenants with their clients, whose secrets stay valid. Returns how many were added.
    pub async fn restore_tenants(
        &self,
        missing: &[Tenant],
        (archive, cluster_id): (&Store, [u8; 16]),
    ) -> Result<u64, IssuerError> {
        let mut added = 0;
        for tenant in missing {
            let name = &tenant.name;
            let (old, clients) = {
                let view = archive.view()?;
                (self.inner.tenant_store.keys_in(&view, name)?, clients_in(&view, name)?)
            };
            let keys = self.reseal_keys(name, &old, archive, cluster_id).await?;
            self.inner.tenant_store.update_record(&key_set_record_key(name), |_, _| Ok(keys.encode())).await?;
            for (id, client) in &clients {
                self.inner.tenant_store.update_record(&client_record_key(name, id), |_, _| Ok(client.encode())).await?;
            }
            self.inner
                .tenant_store
                .change_tenants(|tenants| tenants.with_restored_tenant(tenant.clone()).map_err(IssuerError::Conflict))
                .await?;
            tracing::info!(
                tenant = name,
                clients = clients.len(),
                "a tenant of the archive was restored and issues tokens again"
            );
            added += 1;
        }
        Ok(added)
    }

    /// Returns the same keys, sealed with a data key of this cluster; or adds new keys if the old ones cannot be opened.
    async fn reseal_keys(
        &self,
        tenant: &str,
        old: &KeySet,
        archive: &Store,
        cluster_id: [u8; 16],
    ) -> Result<KeySet, IssuerError> {
        let sealer = self.inner.signer.sealer()?;
        let mut keys = Vec::new();
        for key in old.keys() {
            if key.stage == SigningKeyStage::Retired {
                keys.push(StoredSigningKey { sealed_private_key: Vec::new(), ..key.clone() });
                continue;
            }
            let purpose = sealing_purpose(tenant, &key.modulus);
            let unsealed = sealer.unseal_archived((&archive.view()?, cluster_id), &key.sealed_private_key, &purpose);
            let secret = match unsealed {
                Ok(secret) => secret,
                Err(error) => {
                    let why = chain(&error);
                    tracing::warn!(
                        tenant,
                        why,
                        "the signing keys of the archive cannot be decrypted here; new ones are created"
                    );
                    let fresh: [NewKey; 2] = [
                        self.inner.signer.generate_sealed_key(tenant).await?,
                        self.inner.signer.generate_sealed_key(tenant).await?,
                    ];
                    return Ok(old.with_lost_keys_replaced(fresh, self.now_ms()));
                }
            };
            let sealed_private_key = sealer.seal(&secret, &purpose).await.map_err(IssuerError::Sealing)?;
            keys.push(StoredSigningKey { sealed_private_key, ..key.clone() });
        }
        Ok(KeySet::from_sorted(keys))
    }
}
