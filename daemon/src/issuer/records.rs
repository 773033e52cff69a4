//! Stores tenants and clients in the replicated state. Each change reads a record and writes it only if it has not changed since.

use super::IssuerError;
use super::clients::Client;
use super::keys::KeySet;
use super::tenants::{Tenant, Tenants};
use crate::jwt::PublicKeys;
use arc_swap::ArcSwap;
use konsul_replication::raft::{Consensus, Consistency};
use konsul_state::{DecodeError, StateError, View, WriteClusterRecord};
use std::sync::Arc;

pub(super) const TENANTS_KEY: &str = "tenants";
/// How often a change is tried, because other nodes may change the same record.
const UPDATE_ATTEMPTS_MAX: usize = 8;

pub(super) fn key_set_record_key(tenant: &str) -> String {
    format!("tenant-keys/{tenant}")
}

pub(super) fn client_record_key(tenant: &str, client: &str) -> String {
    format!("tenant-client/{tenant}/{client}")
}

pub(super) fn damaged_record_error(source: DecodeError) -> StateError {
    StateError::DamagedRecord { table: "records", source }
}

/// Returns a record and the index of its last change; index 0 means that there is no such record.
fn read_record_and_index(view: &View, key: &str) -> Result<(Vec<u8>, u64), StateError> {
    match view.cluster_record(key.as_bytes())? {
        Some((record, index)) => Ok((record.to_vec(), index.get())),
        None => Ok((Vec::new(), 0)),
    }
}

/// Reads and writes the records of tenants and their clients. Cheap to clone.
#[derive(Clone)]
pub struct TenantStore {
    consensus: Consensus,
    /// The tenants as they were last read, and the index at which that record was written.
    tenant_cache: Arc<ArcSwap<(u64, Arc<Tenants>)>>,
}

pub(super) fn unknown_tenant_error(name: &str) -> IssuerError {
    IssuerError::NotFound(format!("the tenant {name:?} does not exist; see `konsulctl tenant list`"))
}

pub(super) fn unknown_client_error(tenant: &str, id: &str) -> IssuerError {
    IssuerError::NotFound(format!(
        "the tenant {tenant:?} has no client {id:?}; see `konsulctl client list --tenant {tenant}`"
    ))
}

/// Reads from this node's state, which may be behind.
impl TenantStore {
    pub(super) fn new(consensus: Consensus) -> TenantStore {
        TenantStore { consensus, tenant_cache: Arc::default() }
    }

    /// Returns all tenants.
    pub fn tenants(&self) -> Result<Arc<Tenants>, StateError> {
        self.tenants_in(&self.consensus.state().view()?)
    }

    pub(super) fn tenants_in(&self, view: &View) -> Result<Arc<Tenants>, StateError> {
        let Some((value, index)) = view.cluster_record(TENANTS_KEY.as_bytes())? else { return Ok(Arc::default()) };
        let cached = self.tenant_cache.load();
        let (cached_index, cached_tenants) = &**cached;
        if *cached_index == index.get() {
            return Ok(Arc::clone(cached_tenants));
        }
        let tenants = Arc::new(Tenants::decode(value).map_err(damaged_record_error)?);
        self.tenant_cache.store(Arc::new((index.get(), Arc::clone(&tenants))));
        Ok(tenants)
    }

    pub(super) fn tenant_in(&self, view: &View, name: &str) -> Result<Tenant, IssuerError> {
        self.tenants_in(view)?.find_by_name(name).cloned().ok_or_else(|| unknown_tenant_error(name))
    }

    /// Returns the keys of a tenant; an empty set if there is no such tenant.
    pub fn keys(&self, tenant: &str) -> Result<KeySet, StateError> {
        self.keys_in(&self.consensus.state().view()?, tenant)
    }

    pub(super) fn keys_in(&self, view: &View, tenant: &str) -> Result<KeySet, StateError> {
        let (record, _) = read_record_and_index(view, &key_set_record_key(tenant))?;
        KeySet::decode(&record).map_err(damaged_record_error)
    }

    pub(super) fn client_in(&self, view: &View, tenant: &str, id: &str) -> Result<Option<Client>, StateError> {
        let (record, _) = read_record_and_index(view, &client_record_key(tenant, id))?;
        Client::decode(&record).map_err(damaged_record_error)
    }

    /// Returns the name and keys of the tenant whose description or key set is at this address, if this cluster has one.
    pub fn tenant_keys_at_url(&self, url: &str) -> Result<Option<(String, PublicKeys)>, StateError> {
        let url = url.trim_end_matches('/');
        let url = url.strip_suffix("/jwks.json").unwrap_or(url);
        let Some(tenant) = self.tenants()?.list.iter().find(|tenant| tenant.issuer_url == url).cloned() else {
            return Ok(None);
        };
        let keys = PublicKeys::from_jwks(self.keys(&tenant.name)?.to_jwks().as_bytes()).unwrap_or_default();
        Ok(Some((tenant.name, keys)))
    }

    /// Returns whether the client exists and is enabled.
    pub fn is_client_enabled(&self, tenant: &str, client: &str) -> Result<bool, StateError> {
        let view = self.consensus.state().view()?;
        Ok(self.client_in(&view, tenant, client)?.is_some_and(|client| client.is_enabled))
    }
}

/// Reads that see every acknowledged change.
impl TenantStore {
    pub(super) async fn consistent_view(&self) -> Result<View, IssuerError> {
        let permit = self.consensus.permit(Consistency::Strong).await?;
        Ok(self.consensus.view(&permit)?)
    }

    /// Returns a tenant and its keys.
    pub async fn tenant_with_keys(&self, name: &str) -> Result<(Tenant, KeySet), IssuerError> {
        let view = self.consistent_view().await?;
        Ok((self.tenant_in(&view, name)?, self.keys_in(&view, name)?))
    }

    /// Returns all tenants with their keys.
    pub async fn tenants_with_keys(&self) -> Result<Vec<(Tenant, KeySet)>, IssuerError> {
        let view = self.consistent_view().await?;
        let tenants = self.tenants_in(&view)?;
        tenants.list.iter().map(|tenant| Ok((tenant.clone(), self.keys_in(&view, &tenant.name)?))).collect()
    }

    pub async fn client(&self, tenant: &str, id: &str) -> Result<Client, IssuerError> {
        let view = self.consistent_view().await?;
        self.tenant_in(&view, tenant)?;
        self.client_in(&view, tenant, id)?.ok_or_else(|| unknown_client_error(tenant, id))
    }

    /// Returns the clients of a tenant, sorted by name.
    pub async fn clients(&self, tenant: &str) -> Result<Vec<(String, Client)>, IssuerError> {
        let view = self.consistent_view().await?;
        self.tenant_in(&view, tenant)?;
        Ok(clients_in(&view, tenant)?)
    }
}

pub(super) fn clients_in(view: &View, tenant: &str) -> Result<Vec<(String, Client)>, StateError> {
    let prefix = client_record_key(tenant, "");
    let mut clients = Vec::new();
    for record in view.cluster_records_under(prefix.as_bytes())? {
        let (key, value, _) = record?;
        if let Some(client) = Client::decode(value).map_err(damaged_record_error)? {
            clients.push((String::from_utf8_lossy(&key[prefix.len()..]).into_owned(), client));
        }
    }
    Ok(clients)
}

/// Changes of records.
impl TenantStore {
    /// Applies `change` to a record and writes the result. Tries again if another node changed the record meanwhile.
    pub(super) async fn update_record(
        &self,
        key: &str,
        change: impl Fn(&View, &[u8]) -> Result<Vec<u8>, IssuerError>,
    ) -> Result<(), IssuerError> {
        for _ in 0..UPDATE_ATTEMPTS_MAX {
            let (value, index) = {
                let view = self.consistent_view().await?;
                let (before, index) = read_record_and_index(&view, key)?;
                (change(&view, &before)?, index)
            };
            let write = WriteClusterRecord { key: key.as_bytes(), value: &value, index };
            let written = self.consensus.propose(&write).await?;
            if written.outcome {
                // Wait until this node has applied the change, so that its next read shows it.
                self.consensus.watches().until_applied(written.index).await;
                return Ok(());
            }
        }
        Err(IssuerError::ConcurrentChange)
    }

    pub(super) async fn change_tenants(
        &self,
        change: impl Fn(&Tenants) -> Result<Tenants, IssuerError>,
    ) -> Result<(), IssuerError> {
        self.update_record(TENANTS_KEY, |view, _| Ok(change(&*self.tenants_in(view)?)?.encode())).await
    }
}
