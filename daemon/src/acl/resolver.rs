//! Looks up the permissions of a client.

use super::guard::lookup::{LOOKUP_PERMISSIONS, with_lookup_rule, with_own_host};
use super::guard::{AclGuard, Denied, LINK_POLICY_ACCESSOR, LINKED_CLIENT_ACCESSOR, WatchModeRecorder};
use super::issuers::IssuerKeyCache;
use super::policy_cache::CompiledPolicies;
use super::refusals::{MissingPermission, Refusal, Refusals};
use konsul_api::settings::SettingValues;
use konsul_replication::clock::Clock;
use konsul_state::{AclMode, HostTokenId, Index, Permissions, ResolvedToken, StateError, View, is_host_accessor};
use std::net::IpAddr;
use std::sync::Arc;

/// The role in which `konsulctl migrate` stores the permissions of Consul's tokens for DNS.
const DNS_ROLE: &str = "dns-as-in-consul";

/// The identity that a request is made with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Principal {
    /// An administrator of the host, on its admin socket.
    Administrator,
    /// A client that presents no token.
    Anonymous,
    /// A client of DNS. It has the permissions of the role for DNS, and without that role those of a local client without a token.
    Dns,
    /// A client that presents a token; this is the SHA-256 of the token's secret.
    Bearer([u8; 32]),
    /// A linked datacenter; this is the SHA-256 of its public key.
    Link([u8; 32]),
    /// All clients whose tokens have the permissions of the [`Caller`].
    EqualTokens,
}

/// The client as far as the response to a request depends on it. Clients with equal values share cached responses.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Caller {
    principal: Principal,
    /// The client's address. Set only while access control is in watch mode, which records the missing permissions of each client.
    address: Option<IpAddr>,
    /// The permissions that a linked datacenter grants its client, or those of [`Principal::EqualTokens`]; `None`: no permissions.
    delegated: Option<Arc<Permissions>>,
    /// Whether the client is on the host that it asks, and looks up hosts or services.
    is_local_lookup: bool,
    /// The agent for whose applications the client acts, in addition to what its principal may do.
    host: Option<Arc<AgentIdentity>>,
}

/// An agent that has proved its key.
#[derive(Debug, PartialEq, Eq, Hash)]
struct AgentIdentity {
    name: Arc<str>,
    token_id: HostTokenId,
}

impl Caller {
    /// Returns the client without an address.
    pub fn without_address(principal: Principal) -> Caller {
        Caller { principal, address: None, delegated: None, is_local_lookup: false, host: None }
    }

    /// Returns a client in this datacenter.
    pub fn new(principal: Principal, is_local_lookup: bool) -> Caller {
        Caller { is_local_lookup, ..Caller::without_address(principal) }
    }

    /// Returns whether the client is on the host that it asks, and looks up hosts or services.
    pub fn is_local_lookup(&self) -> bool {
        self.is_local_lookup
    }

    /// Returns the same client with the grants of an agent.
    #[must_use]
    pub fn acting_for(self, name: Arc<str>, token_id: HostTokenId) -> Caller {
        Caller { host: Some(Arc::new(AgentIdentity { name, token_id })), ..self }
    }

    /// Returns whether the client is on the admin socket of an agent, and has sent no token.
    pub fn acts_for_host(&self) -> bool {
        self.host.is_some()
    }

    /// Returns whether the client has only the permissions of the anonymous token.
    pub fn is_only_anonymous(&self) -> bool {
        self.principal == Principal::Anonymous && !self.is_local_lookup
    }

    /// Sets the address that watch mode records.
    pub fn set_address(&mut self, address: Option<IpAddr>) {
        self.address = address;
    }

    /// Returns a client of the datacenter that has proved this key.
    pub fn via_link(spki_hash: [u8; 32], delegated: Permissions) -> Caller {
        Caller { delegated: Some(Arc::new(delegated)), ..Caller::without_address(Principal::Link(spki_hash)) }
    }

    /// Returns whether the client is in another datacenter. Its permissions are then checked even if access control is off.
    pub fn is_via_link(&self) -> bool {
        matches!(self.principal, Principal::Link(_))
    }
}

/// The reason why the permissions of a client could not be determined.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    /// The token was deleted, has expired, or never existed.
    #[error("ACL not found")]
    UnknownToken,
    #[error("read access control")]
    State(#[from] StateError),
}

/// Looks up the permissions of all clients. Cheap to clone.
#[derive(Debug, Clone)]
pub struct AclResolver(Arc<ResolverState>);

#[derive(Debug)]
struct ResolverState {
    datacenter: String,
    clock: Clock,
    refusals: Refusals,
    issuer_keys: IssuerKeyCache,
    proxy_of_config: SettingValues,
    policies: CompiledPolicies,
}

/// Returns whether the permissions of a client in other datacenters depend on a token.
pub fn needs_token(view: &View, caller: &Caller) -> Result<bool, StateError> {
    Ok(view.acl_mode()? == AclMode::On && caller.principal != Principal::Administrator)
}

impl AclResolver {
    /// Creates the access control for clients of this datacenter.
    pub fn new(datacenter: &str, clock: Clock) -> AclResolver {
        AclResolver::with_proxy(datacenter, clock, SettingValues::new())
    }

    /// Also takes the section `[proxy]` of the configuration, in the form of stored settings.
    pub fn with_proxy(datacenter: &str, clock: Clock, proxy_of_config: SettingValues) -> AclResolver {
        let refusals = Refusals::default();
        refusals.clear(clock.wall().as_millis());
        AclResolver(Arc::new(ResolverState {
            datacenter: datacenter.to_owned(),
            clock,
            refusals,
            issuer_keys: IssuerKeyCache::new(clock),
            proxy_of_config,
            policies: CompiledPolicies::default(),
        }))
    }

    /// Returns the requests that this node refused, or would have refused in watch mode.
    pub fn refusals(&self) -> &Refusals {
        &self.0.refusals
    }

    /// Returns the web proxy of the configuration, which logins use until the cluster has imported it.
    pub fn proxy_of_config(&self) -> &SettingValues {
        &self.0.proxy_of_config
    }

    /// Returns the issuers whose signed tokens clients log in with.
    pub fn issuer_keys(&self) -> &IssuerKeyCache {
        &self.0.issuer_keys
    }

    /// Records a request that was refused for lack of a permission.
    pub fn record_denial(&self, denied: &Denied, client_address: Option<IpAddr>) {
        let Denied { accessor, missing } = denied.clone();
        // No token of this cluster could get the permission.
        if [LINK_POLICY_ACCESSOR, LINKED_CLIENT_ACCESSOR].contains(&accessor) {
            return;
        }
        self.0.refusals.record(Refusal { accessor, client_address, missing }, self.0.clock.wall().as_millis());
    }

    /// Records that a client presented an unknown token.
    pub fn record_unknown_token(&self, from: Option<IpAddr>) {
        self.record_denial(&Denied { accessor: [0; 16], missing: MissingPermission::unknown_token() }, from);
    }

    /// Returns what the client may do, as of this view of the state.
    pub fn guard_for(&self, caller: &Caller, view: &View) -> Result<AclGuard, AccessError> {
        if caller.is_via_link() {
            let policy = self.unexpired_token(caller, None, view)?.ok_or(AccessError::UnknownToken)?;
            let client = caller.delegated.clone().unwrap_or_default();
            return Ok(AclGuard::for_linked_client(&client, policy, view.acl_index()?));
        }
        let guard = if caller.principal == Principal::EqualTokens {
            let permissions = caller.delegated.as_deref().cloned().unwrap_or_default();
            let token = token_without_expiry([0; 16], permissions, view.revocation_index()?);
            AclGuard::for_token(Arc::new(token), view.acl_index()?, None)
        } else {
            self.guard_in_datacenter(caller, None, view)?
        };
        let guard = match &caller.host {
            Some(host) => with_own_host(guard, &host.name),
            None => guard,
        };
        // A host finds all services, but sees the details of other hosts' checks only for its own applications.
        if guard.accessor().is_some_and(|accessor| is_host_accessor(&accessor)) {
            return Ok(with_lookup_rule(guard, true));
        }
        let is_concerned = !guard.allows_all() && (caller.is_local_lookup || caller.principal == Principal::Anonymous);
        if is_concerned && view.acl_allows_local_lookup()? {
            return Ok(with_lookup_rule(guard, caller.is_local_lookup));
        }
        Ok(guard)
    }

    /// Returns the caller that stands for all tokens with the present permissions of this one; `None`: it has no token that is enforced.
    /// The result stays valid when the token changes, so a client has to compare it again before it gets a response.
    pub fn caller_for_equal_tokens(&self, caller: &Caller, view: &View) -> Result<Option<Caller>, AccessError> {
        if !matches!(caller.principal, Principal::Bearer(_))
            || caller.acts_for_host()
            || view.acl_mode()? != AclMode::On
        {
            return Ok(None);
        }
        let token = self.unexpired_token(caller, None, view)?.ok_or(AccessError::UnknownToken)?;
        let delegated = Some(Arc::new(token.permissions.clone()));
        Ok(Some(Caller { delegated, ..Caller::new(Principal::EqualTokens, caller.is_local_lookup) }))
    }

    /// Returns what the token of a local client allows in a linked datacenter; `None`: in this one.
    pub fn guard_in_datacenter(
        &self,
        caller: &Caller,
        datacenter: Option<&str>,
        view: &View,
    ) -> Result<AclGuard, AccessError> {
        let mode = view.acl_mode()?;
        let is_watched = mode == AclMode::Watch;
        if mode == AclMode::Off || caller.principal == Principal::Administrator {
            return Ok(AclGuard::ALLOW_ALL);
        }
        let index = view.acl_index()?;
        let token = self.unexpired_token(caller, datacenter, view)?;
        if !is_watched {
            return Ok(AclGuard::for_token(token.ok_or(AccessError::UnknownToken)?, index, None));
        }
        // In watch mode, an unknown token counts as one without permissions.
        let token = token.unwrap_or_else(|| Arc::new(token_without_expiry([0; 16], Permissions::default(), index)));
        let recorder = WatchModeRecorder {
            refusals: self.0.refusals.clone(),
            client_address: caller.address,
            clock: self.0.clock,
        };
        Ok(AclGuard::for_token(token, index, Some(recorder)))
    }

    /// Returns the token of a client with the permissions that it has in another datacenter; `None`: this cluster refuses it nothing.
    pub fn token_in_datacenter(
        &self,
        caller: &Caller,
        datacenter: &str,
        view: &View,
    ) -> Result<Option<Arc<ResolvedToken>>, AccessError> {
        // A link is not transitive.
        if caller.is_via_link() {
            return Err(AccessError::UnknownToken);
        }
        if !needs_token(view, caller)? {
            return Ok(None);
        }
        let token = self.unexpired_token(caller, Some(datacenter), view)?.ok_or(AccessError::UnknownToken)?;
        Ok(Some(token))
    }

    fn unexpired_token(
        &self,
        caller: &Caller,
        other_datacenter: Option<&str>,
        view: &View,
    ) -> Result<Option<Arc<ResolvedToken>>, StateError> {
        let now_ms = self.0.clock.wall().as_millis();
        let token = self.resolve_token(caller.principal, other_datacenter, view)?;
        let Some(token) = token.filter(|token| token.expires_ms == 0 || now_ms < token.expires_ms) else {
            return Ok(None);
        };
        if other_datacenter.is_none()
            && let Some(host) = &caller.host
            && let Some(mut granted) = self.token_of_secret(Some(host.token_id.secret_hash()), view)?
        {
            // A grant takes nothing away from what the anonymous token or the default token of the host allows.
            granted.permissions.include(&token.permissions);
            let modify_index = granted.modify_index.max(token.modify_index);
            return Ok(Some(Arc::new(ResolvedToken { modify_index, expires_ms: token.expires_ms, ..granted })));
        }
        Ok(Some(Arc::new(token)))
    }

    /// Returns the token whose secret has this hash, or else the anonymous one, even if it has expired.
    pub fn token_of_secret(&self, secret: Option<&[u8; 32]>, view: &View) -> Result<Option<ResolvedToken>, StateError> {
        view.resolve_acl_token_with(secret, &self.0.datacenter, &self.0.policies)
    }

    /// Reads the token and its roles for each request, which takes a few lookups. Only policies are expensive, and cached.
    fn resolve_token(
        &self,
        principal: Principal,
        other_datacenter: Option<&str>,
        view: &View,
    ) -> Result<Option<ResolvedToken>, StateError> {
        let datacenter = other_datacenter.unwrap_or(&self.0.datacenter);
        let policies = &self.0.policies;
        let anonymous = || view.resolve_acl_token_with(None, datacenter, policies);
        match principal {
            Principal::Link(spki_hash) => {
                let Some(row) = view.link_from_key(&spki_hash)? else { return Ok(None) };
                let Some(link) = row.value.incoming else { return Ok(None) };
                let permissions = policies.link_permissions(spki_hash, row.modify_index, &link.policy);
                Ok(Some(token_without_expiry(LINK_POLICY_ACCESSOR, permissions, row.modify_index)))
            }
            Principal::Dns => match view.resolve_acl_role(DNS_ROLE, datacenter, policies)? {
                Some(token) => Ok(Some(token)),
                None => {
                    let Some(mut token) = anonymous()? else { return Ok(None) };
                    if view.acl_allows_local_lookup()? {
                        token.permissions.include(&LOOKUP_PERMISSIONS);
                    }
                    Ok(Some(token))
                }
            },
            Principal::EqualTokens => Ok(None),
            Principal::Administrator | Principal::Anonymous => anonymous(),
            Principal::Bearer(secret) => {
                let Some(token) = view.resolve_acl_token_with(Some(&secret), datacenter, policies)? else {
                    return Ok(None);
                };
                let is_local_token_elsewhere = other_datacenter.is_some()
                    && view.acl_token(&token.accessor)?.is_some_and(|row| row.value.is_local);
                if !is_local_token_elsewhere {
                    return Ok(Some(token));
                }
                // As in Consul, a local token counts as the anonymous one elsewhere.
                Ok(anonymous()?.map(|anonymous| ResolvedToken { expires_ms: token.expires_ms, ..anonymous }))
            }
        }
    }
}

fn token_without_expiry(accessor: [u8; 16], permissions: Permissions, modify_index: Index) -> ResolvedToken {
    ResolvedToken { accessor, permissions, expires_ms: 0, modify_index }
}
