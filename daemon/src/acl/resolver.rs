//! Looks up the permissions of a client.

use super::guard::{AclGuard, Denied, WatchModeRecorder};
use super::issuers::IssuerKeyCache;
use super::refusals::{MissingPermission, Refusal, Refusals};
use crate::clock::Clock;
use konsul_api::sync::lock;
use konsul_state::{ANONYMOUS_ACCESSOR, AclMode, Index, Permissions, ResolvedToken, StateError, View};
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// Number of clients whose compiled permissions are cached. When it is reached, the cache is emptied; frequent clients soon fill it again.
const CACHED_TOKENS_MAX: usize = 10_000;
/// The role in which `konsulctl migrate` stores the permissions of Consul's tokens for DNS.
const DNS_ROLE: &str = "dns-as-in-consul";

/// The identity that a request is made with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Principal {
    /// An administrator of the host, on its admin socket.
    Administrator,
    /// A client that presents no token.
    Anonymous,
    /// A client of DNS. It has the permissions of the role for DNS, and without that role those of the anonymous token.
    Dns,
    /// A client that presents a token; this is the SHA-256 of the token's secret.
    Bearer([u8; 32]),
}

/// The client as far as the response to a request depends on it. Clients with equal values share cached responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Caller {
    principal: Principal,
    /// The client's address. Set only while access control is in watch mode, which records the missing permissions of each client.
    address: Option<IpAddr>,
}

impl Caller {
    /// Returns the client without an address.
    pub fn without_address(principal: Principal) -> Caller {
        Caller { principal, address: None }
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

/// Looks up and caches the permissions of all clients. Cheap to clone.
#[derive(Debug, Clone)]
pub struct AclResolver(Arc<ResolverState>);

#[derive(Debug)]
struct ResolverState {
    datacenter: String,
    clock: Clock,
    refusals: Refusals,
    issuer_keys: IssuerKeyCache,
    is_watch_mode: AtomicBool,
    cache: Mutex<TokenCache>,
}

/// Compiled permissions as of one index. A value of `None` means that the token is unknown.
#[derive(Debug, Default)]
struct TokenCache {
    index: Index,
    token_by_principal: HashMap<Principal, Option<Arc<ResolvedToken>>>,
}

impl AclResolver {
    /// Creates the access control for clients of this datacenter.
    pub fn new(datacenter: &str, clock: Clock) -> AclResolver {
        let refusals = Refusals::default();
        refusals.clear(clock.wall().as_millis());
        AclResolver(Arc::new(ResolverState {
            datacenter: datacenter.to_owned(),
            clock,
            refusals,
            issuer_keys: IssuerKeyCache::new(clock),
            is_watch_mode: AtomicBool::new(false),
            cache: Mutex::default(),
        }))
    }

    /// Returns the requests that this node refused, or would have refused in watch mode.
    pub fn refusals(&self) -> &Refusals {
        &self.0.refusals
    }

    /// Returns the issuers whose signed tokens clients log in with.
    pub fn issuer_keys(&self) -> &IssuerKeyCache {
        &self.0.issuer_keys
    }

    /// Returns the same client with its address, if the address matters (see [`Caller`]).
    pub fn add_address_in_watch_mode(&self, caller: Caller, from: Option<IpAddr>) -> Caller {
        Caller { address: from.filter(|_| self.0.is_watch_mode.load(Ordering::Relaxed)), ..caller }
    }

    /// Records a request that was refused for lack of a permission.
    pub fn record_denial(&self, denied: &Denied, client_address: Option<IpAddr>) {
        let Denied { accessor, missing } = denied.clone();
        self.0.refusals.record(Refusal { accessor, client_address, missing }, self.0.clock.wall().as_millis());
    }

    /// Records that a client presented an unknown token.
    pub fn record_unknown_token(&self, from: Option<IpAddr>) {
        self.record_denial(&Denied { accessor: [0; 16], missing: MissingPermission::unknown_token() }, from);
    }

    /// Returns what the client may do, as of this view of the state.
    pub fn guard_for(&self, caller: Caller, view: &View) -> Result<AclGuard, AccessError> {
        let mode = view.acl_mode()?;
        let is_watched = mode == AclMode::Watch;
        if self.0.is_watch_mode.load(Ordering::Relaxed) != is_watched {
            self.0.is_watch_mode.store(is_watched, Ordering::Relaxed);
        }
        if mode == AclMode::Off || caller.principal == Principal::Administrator {
            return Ok(AclGuard::ALLOW_ALL);
        }
        let index = view.acl_index()?;
        let now_ms = self.0.clock.wall().as_millis();
        let holder = self.resolve_token(caller.principal, index, view)?;
        let holder = holder.filter(|holder| holder.expires_ms == 0 || now_ms < holder.expires_ms);
        if is_watched {
            let nobody =
                || Arc::new(ResolvedToken { accessor: [0; 16], permissions: Permissions::default(), expires_ms: 0 });
            let holder = holder.unwrap_or_else(nobody);
            let watch = WatchModeRecorder {
                refusals: self.0.refusals.clone(),
                client_address: caller.address,
                clock: self.0.clock,
            };
            return Ok(AclGuard::for_token(holder, index, Some(watch)));
        }
        Ok(AclGuard::for_token(holder.ok_or(AccessError::UnknownToken)?, index, None))
    }

    fn resolve_token(
        &self,
        who: Principal,
        index: Index,
        view: &View,
    ) -> Result<Option<Arc<ResolvedToken>>, StateError> {
        let known = || lock(&self.0.cache);
        {
            let known = known();
            if known.index == index
                && let Some(holder) = known.token_by_principal.get(&who)
            {
                return Ok(holder.clone());
            }
        }
        let secret = if let Principal::Bearer(secret) = &who { Some(secret) } else { None };
        let of_role =
            if who == Principal::Dns { view.acl_role_permissions(DNS_ROLE, &self.0.datacenter)? } else { None };
        let holder = match of_role {
            Some(permissions) => {
                Some(Arc::new(ResolvedToken { accessor: ANONYMOUS_ACCESSOR, permissions, expires_ms: 0 }))
            }
            None => view.resolve_acl_token(secret, &self.0.datacenter)?.map(Arc::new),
        };
        let mut known = known();
        if known.index < index || known.token_by_principal.len() >= CACHED_TOKENS_MAX {
            *known = TokenCache { index, token_by_principal: HashMap::new() };
        }
        // The view may be older than the cached permissions.
        if known.index == index {
            known.token_by_principal.insert(who, holder.clone());
        }
        Ok(holder)
    }
}
