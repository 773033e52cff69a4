//! Changes that operators make to tenants and their clients.

use super::clients::{CLIENTS_MAX, Client, HashedSecret};
use super::records::{
    client_record_key, clients_in, damaged_record_error, key_set_record_key, unknown_client_error, unknown_tenant_error,
};
use super::tenants::{TOKEN_TTL_DEFAULT, Tenant, Tenants};
use super::{Issuer, IssuerError, RotationReason};
use konsul_state::View;
use std::time::Duration;

/// Parameters of a new tenant.
#[derive(Debug, Clone)]
pub struct NewTenant<'t> {
    pub name: &'t str,
    pub issuer_url: &'t str,
    /// How long its tokens are valid; `None`: the default.
    pub token_lifetime: Option<Duration>,
    /// Host names by which clients reach the API.
    pub api_host_names: &'t [String],
}

/// Changes to a client; `None` leaves a value as it is.
#[derive(Debug, Clone, Default)]
pub struct ClientChange {
    pub audiences: Option<Vec<String>>,
    pub scopes: Option<Vec<String>>,
    pub is_enabled: Option<bool>,
}

impl ClientChange {
    fn apply_to(self, to: Client) -> Client {
        Client {
            audiences: self.audiences.unwrap_or(to.audiences),
            scopes: self.scopes.unwrap_or(to.scopes),
            is_enabled: self.is_enabled.unwrap_or(to.is_enabled),
            ..to
        }
    }
}

impl Issuer {
    /// Adds a tenant and generates its keys.
    pub async fn create_tenant(&self, new: &NewTenant<'_>) -> Result<(), IssuerError> {
        // Fails early if this node has no CA with which to seal keys.
        self.inner.signer.sealer()?;
        let lifetime = new.token_lifetime.unwrap_or(TOKEN_TTL_DEFAULT);
        let now_ms = self.now_ms();
        let tenant = Tenant::new(new.name, new.issuer_url, lifetime, now_ms, new.api_host_names)
            .map_err(IssuerError::InvalidRequest)?;
        let add_tenant = |tenants: &Tenants| tenants.with_tenant(tenant.clone()).map_err(IssuerError::Conflict);
        {
            // A trial, so that a conflict is found before any key is written.
            let view = self.inner.tenant_store.consistent_view().await?;
            add_tenant(&*self.inner.tenant_store.tenants_in(&view)?)?;
        }
        // The keys are written before the tenant, so that no reader finds a tenant without keys.
        self.rotate(new.name, RotationReason::NewTenant).await?;
        self.inner.tenant_store.change_tenants(add_tenant).await
    }

    /// Sets how long tokens of this tenant are valid. It applies to new tokens.
    pub async fn set_token_lifetime(&self, name: &str, lifetime: Duration) -> Result<(), IssuerError> {
        let set_lifetime = |tenants: &Tenants| {
            tenants.find_by_name(name).ok_or_else(|| unknown_tenant_error(name))?;
            tenants.with_lifetime(name, lifetime).map_err(IssuerError::InvalidRequest)
        };
        self.inner.tenant_store.change_tenants(set_lifetime).await
    }

    /// Deletes a tenant with its keys and clients. Only a restore brings its name back.
    pub async fn delete_tenant(&self, name: &str) -> Result<(), IssuerError> {
        let remove_tenant = |tenants: &Tenants| {
            tenants.find_by_name(name).ok_or_else(|| unknown_tenant_error(name))?;
            tenants.without_tenant(name).map_err(IssuerError::Conflict)
        };
        let clients = {
            let view = self.inner.tenant_store.consistent_view().await?;
            // A trial, so that a conflict is found before anything is deleted.
            remove_tenant(&*self.inner.tenant_store.tenants_in(&view)?)?;
            clients_in(&view, name)?
        };
        // An empty value stands for a deleted record. The tenant itself is deleted last, so that an interrupted deletion can be repeated.
        self.inner.tenant_store.update_record(&key_set_record_key(name), |_, _| Ok(Vec::new())).await?;
        for (id, _) in clients {
            self.inner.tenant_store.update_record(&client_record_key(name, &id), |_, _| Ok(Vec::new())).await?;
        }
        self.inner.tenant_store.change_tenants(remove_tenant).await
    }

    /// Adds a client; `secret` is the hash of its first secret.
    pub async fn create_client(
        &self,
        tenant: &str,
        id: &str,
        options: &ClientChange,
        secret: [u8; 32],
    ) -> Result<(), IssuerError> {
        let created_ms = self.now_ms();
        let empty = Client { is_enabled: true, created_ms, ..Client::default() };
        let client = options.clone().apply_to(empty).with_secret(HashedSecret { hash: secret, created_ms });
        let client = client.map_err(IssuerError::InvalidRequest)?;
        client.validate(id).map_err(IssuerError::InvalidRequest)?;
        let create = |view: &View, before: &[u8]| {
            self.check_client_can_be_created(view, tenant, id, before)?;
            Ok(client.encode())
        };
        self.inner.tenant_store.update_record(&client_record_key(tenant, id), create).await
    }

    /// `record`: the present content of the client's record. It is empty if the client never existed, or was deleted.
    fn check_client_can_be_created(
        &self,
        view: &View,
        tenant: &str,
        id: &str,
        record: &[u8],
    ) -> Result<(), IssuerError> {
        self.inner.tenant_store.tenant_in(view, tenant)?;
        if !record.is_empty() {
            return Err(IssuerError::Conflict(format!("the tenant {tenant:?} already has this client: {id:?}")));
        }
        if view.cluster_record(client_record_key(tenant, id).as_bytes())?.is_some() {
            return Err(IssuerError::Conflict(format!(
                "the tenant {tenant:?} had a client with this name, which verifiers may still trust: {id:?}"
            )));
        }
        if clients_in(view, tenant)?.len() >= CLIENTS_MAX {
            let text = format!("the tenant {tenant:?} already has {CLIENTS_MAX} clients, which is the limit");
            return Err(IssuerError::Conflict(text));
        }
        Ok(())
    }

    /// Applies `change` to a stored client. Fails if the tenant or the client does not exist.
    async fn change_client(
        &self,
        tenant: &str,
        id: &str,
        change: impl Fn(Client) -> Result<Client, IssuerError>,
    ) -> Result<(), IssuerError> {
        let changed = |view: &View, before: &[u8]| {
            self.inner.tenant_store.tenant_in(view, tenant)?;
            let client = Client::decode(before)
                .map_err(damaged_record_error)?
                .ok_or_else(|| unknown_client_error(tenant, id))?;
            Ok(change(client)?.encode())
        };
        self.inner.tenant_store.update_record(&client_record_key(tenant, id), changed).await
    }

    /// Changes a client's audiences, its scopes, or whether it is enabled.
    pub async fn set_client_options(&self, tenant: &str, id: &str, options: &ClientChange) -> Result<(), IssuerError> {
        let changed = |client| {
            let client = options.clone().apply_to(client);
            client.validate(id).map_err(IssuerError::InvalidRequest)?;
            Ok(client)
        };
        self.change_client(tenant, id, changed).await
    }

    /// Adds a secret to a client; `hash` is the hash of the secret.
    pub async fn add_secret(&self, tenant: &str, id: &str, hash: [u8; 32]) -> Result<(), IssuerError> {
        let secret = HashedSecret { hash, created_ms: self.now_ms() };
        let with_secret = |client: Client| client.with_secret(secret.clone()).map_err(IssuerError::Conflict);
        self.change_client(tenant, id, with_secret).await
    }

    /// Deletes every secret but the newest one.
    pub async fn drop_old_secrets(&self, tenant: &str, id: &str) -> Result<(), IssuerError> {
        self.change_client(tenant, id, |client| Ok(client.without_old_secrets())).await
    }

    /// Deletes a client. Its name cannot be used again.
    pub async fn delete_client(&self, tenant: &str, id: &str) -> Result<(), IssuerError> {
        drop(self.inner.tenant_store.client(tenant, id).await?);
        self.inner.tenant_store.update_record(&client_record_key(tenant, id), |_, _| Ok(Vec::new())).await
    }
}
