//! Reads access control: finds the token of a secret, and the rules of this token.

use super::compiled::{CompiledPolicy, NoCache, PolicyCache};
use super::host_token::{host_rules, is_host_accessor};
use super::login::{AclAuthMethod, AclBindingRule};
use super::permissions::Permissions;
use super::row::{AclPolicy, AclRole, AclToken, Identities};
use super::rule::{Level, Resource, Rule};
use super::settings::{AclMode, read_bool_setting, read_mode};
use crate::codec::{DecodeError, Reader};
use crate::indexes::TableIndexes;
use crate::rows::{self, Row};
use crate::schema::{
    ACL_BINDINGS, ACL_METHODS, ACL_POLICIES, ACL_POLICIES_BY_NAME, ACL_ROLES, ACL_ROLES_BY_NAME, ACL_SECRETS,
    ACL_TOKENS, SM, sm,
};
use crate::table::TableId;
use crate::version::VERSION_OF_CLIENT_ISOLATION;
use crate::{Index, StateError, View};
use std::collections::BTreeSet;

/// The id of the policy `global-management`, which always exists and allows everything.
pub const MANAGEMENT_POLICY_ID: [u8; 16] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];
/// The name of that policy.
pub const MANAGEMENT_POLICY_NAME: &str = "global-management";
/// The id of the built-in policy that allows reading everything: see [`View::built_in_read_only_policy`].
pub const READ_ONLY_POLICY_ID: [u8; 16] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2];
/// The name of that policy.
pub const READ_ONLY_POLICY_NAME: &str = "builtin/global-read-only";
/// The accessor of the anonymous token, which applies to clients without a token.
pub const ANONYMOUS_ACCESSOR: [u8; 16] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2];

/// The token that a client sent, and its permissions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedToken {
    /// The accessor of the token.
    pub accessor: [u8; 16],
    /// The permissions that the token grants.
    pub permissions: Permissions,
    /// The time from which the token is invalid; 0: it does not expire.
    pub expires_ms: u64,
    /// An index that rises with every change of these permissions. New tokens and policies of other clients do not raise it.
    pub modify_index: Index,
}

/// The rules of the policy `global-management`.
pub const MANAGEMENT_RULES: &str = r#"acl = "write"
agent_prefix "" { policy = "write" }
event_prefix "" { policy = "write" }
key_prefix "" { policy = "write" }
keyring = "write"
node_prefix "" { policy = "write" }
operator = "write"
query_prefix "" { policy = "write" }
service_prefix "" { policy = "write" }
session_prefix "" { policy = "write" }
"#;

const READ_ONLY_RULES: &str = r#"acl = "read"
agent_prefix "" { policy = "read" }
event_prefix "" { policy = "read" }
key_prefix "" { policy = "read" }
keyring = "read"
node_prefix "" { policy = "read" }
operator = "read"
query_prefix "" { policy = "read" }
service_prefix "" { policy = "read" }
session_prefix "" { policy = "read" }
"#;

impl View {
    /// Returns the mode, which says whether permissions are checked.
    pub fn acl_mode(&self) -> Result<AclMode, StateError> {
        read_mode(&self.store.tables, &self.txn)
    }

    /// Whether DNS, and clients on the host that they ask, may look up hosts and services without a permission.
    pub fn acl_allows_local_lookup(&self) -> Result<bool, StateError> {
        read_bool_setting(&self.store.tables, &self.txn, sm::ACL_LOCAL_LOOKUP_KEY)
    }

    /// Whether a list of keys requires the level `list`.
    pub fn acl_needs_list_level(&self) -> Result<bool, StateError> {
        read_bool_setting(&self.store.tables, &self.txn, sm::ACL_NEEDS_LIST_LEVEL_KEY)
    }

    /// Returns the index at which access control was first enabled.
    pub fn acl_bootstrap_index(&self) -> Result<Option<Index>, StateError> {
        let record = self.store.tables.at(SM).get(&self.txn, sm::ACL_BOOTSTRAP_INDEX_KEY)?;
        let index = record.map(|record| Reader::new(record).u64("index of the first token")).transpose();
        Ok(index.map_err(|e| SM.damaged(e))?.map(Index::new))
    }

    /// Returns the index of the newest change of access control.
    pub fn acl_index(&self) -> Result<Index, StateError> {
        Ok(Index::new(TableIndexes::load(&self.store.tables, &self.txn)?.get(ACL_TOKENS)))
    }

    /// Returns the index of the newest change that may have revoked permissions of a client.
    pub fn revocation_index(&self) -> Result<Index, StateError> {
        Ok(Index::new(TableIndexes::load(&self.store.tables, &self.txn)?.get(ACL_SECRETS)))
    }

    fn acl_id_by_name(&self, by_name: TableId, name: &str) -> Result<Option<[u8; 16]>, StateError> {
        let id = self.store.tables.at(by_name).get(&self.txn, name.as_bytes())?;
        id.map(|id| id.try_into().map_err(|_| by_name.damaged(DecodeError::Invalid { what: "id" }))).transpose()
    }

    /// Returns the policy with this id.
    pub fn acl_policy(&self, id: &[u8; 16]) -> Result<Option<Row<AclPolicy<'_>>>, StateError> {
        self.row(ACL_POLICIES, id)
    }

    /// Returns the policy `builtin/global-read-only`, which has no row. It exists since cluster version 5, unless a stored policy has its
    /// id or its name: clients could create a policy with this name before.
    pub fn built_in_read_only_policy(&self) -> Result<Option<AclPolicy<'static>>, StateError> {
        let exists = self.cluster_version()? >= VERSION_OF_CLIENT_ISOLATION
            && self.acl_policy(&READ_ONLY_POLICY_ID)?.is_none()
            && self.acl_policy_id_by_name(READ_ONLY_POLICY_NAME)?.is_none();
        Ok(exists.then(|| AclPolicy {
            id: READ_ONLY_POLICY_ID,
            name: READ_ONLY_POLICY_NAME,
            description: "A built-in policy that allows reading everything",
            rules: READ_ONLY_RULES,
            datacenters: Vec::new(),
        }))
    }

    /// Returns the id of the policy with this name.
    pub fn acl_policy_id_by_name(&self, name: &str) -> Result<Option<[u8; 16]>, StateError> {
        self.acl_id_by_name(ACL_POLICIES_BY_NAME, name)
    }

    /// Returns all policies, ordered by id.
    pub fn acl_policies(&self) -> Result<Vec<Row<AclPolicy<'_>>>, StateError> {
        self.rows(ACL_POLICIES, &[])
    }

    /// Returns the role with this id.
    pub fn acl_role(&self, id: &[u8; 16]) -> Result<Option<Row<AclRole<'_>>>, StateError> {
        self.row(ACL_ROLES, id)
    }

    /// Returns the id of the role with this name.
    pub fn acl_role_id_by_name(&self, name: &str) -> Result<Option<[u8; 16]>, StateError> {
        self.acl_id_by_name(ACL_ROLES_BY_NAME, name)
    }

    /// Returns all roles, ordered by id.
    pub fn acl_roles(&self) -> Result<Vec<Row<AclRole<'_>>>, StateError> {
        self.rows(ACL_ROLES, &[])
    }

    /// Returns the token with this accessor.
    pub fn acl_token(&self, accessor: &[u8; 16]) -> Result<Option<Row<AclToken<'_>>>, StateError> {
        self.row(ACL_TOKENS, accessor)
    }

    /// Returns the accessor of the token whose secret has this hash.
    pub fn acl_accessor_of_secret(&self, secret_hash: &[u8; 32]) -> Result<Option<[u8; 16]>, StateError> {
        let accessor = self.store.tables.at(ACL_SECRETS).get(&self.txn, secret_hash)?;
        let invalid = |_| ACL_SECRETS.damaged(DecodeError::Invalid { what: "accessor" });
        accessor.map(|accessor| accessor.try_into().map_err(invalid)).transpose()
    }

    /// Returns all tokens but those of hosts, ordered by accessor. So no list, export or restore contains a grant.
    pub fn acl_tokens(&self) -> Result<Vec<Row<AclToken<'_>>>, StateError> {
        let mut tokens: Vec<Row<AclToken<'_>>> = self.rows(ACL_TOKENS, &[])?;
        tokens.retain(|row| !is_host_accessor(&row.value.accessor));
        Ok(tokens)
    }

    /// Returns the auth method with this name.
    pub fn acl_auth_method(&self, name: &str) -> Result<Option<Row<AclAuthMethod<'_>>>, StateError> {
        self.row(ACL_METHODS, name.as_bytes())
    }

    /// Returns all auth methods, ordered by name.
    pub fn acl_auth_methods(&self) -> Result<Vec<Row<AclAuthMethod<'_>>>, StateError> {
        self.rows(ACL_METHODS, &[])
    }

    /// Returns the binding rule with this id.
    pub fn acl_binding_rule(&self, id: &[u8; 16]) -> Result<Option<Row<AclBindingRule<'_>>>, StateError> {
        self.row(ACL_BINDINGS, id)
    }

    /// Returns all binding rules, ordered by id.
    pub fn acl_binding_rules(&self) -> Result<Vec<Row<AclBindingRule<'_>>>, StateError> {
        self.rows(ACL_BINDINGS, &[])
    }

    /// Returns the token whose secret has this hash, or without a hash the anonymous token. `None`: no token has this secret. The caller
    /// checks whether the token has expired.
    pub fn resolve_acl_token(
        &self,
        secret: Option<&[u8; 32]>,
        datacenter: &str,
    ) -> Result<Option<ResolvedToken>, StateError> {
        self.resolve_acl_token_with(secret, datacenter, &NoCache)
    }

    /// Like [`View::resolve_acl_token`], but compiles only the policies that the cache lacks.
    pub fn resolve_acl_token_with(
        &self,
        secret: Option<&[u8; 32]>,
        datacenter: &str,
        cache: &impl PolicyCache,
    ) -> Result<Option<ResolvedToken>, StateError> {
        let accessor = match secret {
            None => ANONYMOUS_ACCESSOR,
            Some(secret) => match self.acl_accessor_of_secret(secret)? {
                Some(accessor) => accessor,
                None => return Ok(None),
            },
        };
        let mut grants = Grants::default();
        let Some(Row { value: token, modify_index, .. }) = self.acl_token(&accessor)? else {
            // The anonymous token does not exist, so these clients have no permissions.
            return if secret.is_none() { self.resolve(grants, datacenter, cache).map(Some) } else { Ok(None) };
        };
        if is_host_accessor(&accessor) {
            grants = Grants { identity_rules: host_rules(&token.identities), newest_index: modify_index, ..grants };
        } else {
            grants.add(modify_index, &token.policies, &token.identities, datacenter);
        }
        for id in &token.roles {
            if let Some(role) = self.acl_role(id)? {
                grants.add(role.modify_index, &role.value.policies, &role.value.identities, datacenter);
            }
        }
        let ResolvedToken { permissions, modify_index, .. } = self.resolve(grants, datacenter, cache)?;
        let permissions = permissions.with_list_level(self.acl_needs_list_level()?);
        Ok(Some(ResolvedToken { accessor, permissions, expires_ms: token.expires_ms, modify_index }))
    }

    /// Returns an anonymous token that has only the role with this name; `None`: there is no such role.
    pub fn resolve_acl_role(
        &self,
        name: &str,
        datacenter: &str,
        cache: &impl PolicyCache,
    ) -> Result<Option<ResolvedToken>, StateError> {
        let Some(id) = self.acl_role_id_by_name(name)? else { return Ok(None) };
        let Some(role) = self.acl_role(&id)? else { return Ok(None) };
        let mut grants = Grants::default();
        grants.add(role.modify_index, &role.value.policies, &role.value.identities, datacenter);
        self.resolve(grants, datacenter, cache).map(Some)
    }

    /// Returns an anonymous token with these grants.
    fn resolve(&self, grants: Grants, datacenter: &str, cache: &impl PolicyCache) -> Result<ResolvedToken, StateError> {
        let mut permissions = Permissions::from_rules(&grants.identity_rules);
        // A deleted policy or role leaves no index behind, but its deletion is a revocation.
        let mut modify_index = grants.newest_index.max(self.revocation_index()?);
        for id in grants.policies {
            let Some(policy_index) = self.policy_modify_index(&id)? else { continue };
            modify_index = modify_index.max(policy_index);
            let policy = cache.policy(id, policy_index, || self.compile_policy(&id))?;
            if applies_in_datacenter(&policy.datacenters, datacenter) {
                permissions.include(&policy.permissions);
            }
        }
        Ok(ResolvedToken { accessor: ANONYMOUS_ACCESSOR, permissions, expires_ms: 0, modify_index })
    }

    /// Returns the index of a policy's last change, without reading its rules. It is 0 for a built-in one; `None`: there is no such policy.
    fn policy_modify_index(&self, id: &[u8; 16]) -> Result<Option<Index>, StateError> {
        if let Some(record) = self.store.tables.at(ACL_POLICIES).get(&self.txn, id)? {
            return rows::decode_modify_index(record).map(Some).map_err(|e| ACL_POLICIES.damaged(e));
        }
        let is_built_in =
            *id == MANAGEMENT_POLICY_ID || (*id == READ_ONLY_POLICY_ID && self.built_in_read_only_policy()?.is_some());
        Ok(is_built_in.then_some(Index::ZERO))
    }

    fn compile_policy(&self, id: &[u8; 16]) -> Result<CompiledPolicy, StateError> {
        let policy = match self.acl_policy(id)? {
            Some(row) => row.value,
            None if *id == MANAGEMENT_POLICY_ID => AclPolicy { rules: MANAGEMENT_RULES, ..AclPolicy::default() },
            None if *id == READ_ONLY_POLICY_ID => AclPolicy { rules: READ_ONLY_RULES, ..AclPolicy::default() },
            None => AclPolicy::default(),
        };
        let rules =
            Rule::parse(policy.rules).map_err(|_| ACL_POLICIES.damaged(DecodeError::Invalid { what: "rules" }))?;
        let datacenters = policy.datacenters.into_iter().map(str::to_owned).collect();
        Ok(CompiledPolicy { permissions: Permissions::from_rules(&rules), datacenters })
    }
}

/// What a token and its roles grant.
#[derive(Default)]
struct Grants {
    /// Ordered, so that tokens with the same policies have equal permissions, and can share responses.
    policies: BTreeSet<[u8; 16]>,
    identity_rules: Vec<Rule>,
    /// The index of the newest change of the token and the roles.
    newest_index: Index,
}

impl Grants {
    fn add(&mut self, modify_index: Index, policies: &[[u8; 16]], identities: &Identities<'_>, datacenter: &str) {
        self.newest_index = self.newest_index.max(modify_index);
        self.policies.extend(policies);
        add_identity_rules(identities, datacenter, &mut self.identity_rules);
    }
}

fn applies_in_datacenter(datacenters: &[impl AsRef<str>], here: &str) -> bool {
    datacenters.is_empty() || datacenters.iter().any(|datacenter| datacenter.as_ref().eq_ignore_ascii_case(here))
}

fn add_identity_rules(identities: &Identities<'_>, datacenter: &str, rules: &mut Vec<Rule>) {
    let for_all = |resource, level| Rule::new(resource, "", true, level);
    for service in identities.services.iter().filter(|service| applies_in_datacenter(&service.datacenters, datacenter))
    {
        let proxy = format!("{}-sidecar-proxy", service.name);
        rules.extend([service.name, &proxy].map(|name| Rule::new(Resource::Service, name, false, Level::Write)));
        rules.extend([Resource::Service, Resource::Node].map(|resource| for_all(resource, Level::Lookup)));
    }
    for node in identities.nodes.iter().filter(|node| node.datacenter.eq_ignore_ascii_case(datacenter)) {
        rules.push(Rule::new(Resource::Node, node.name, false, Level::Write));
        rules.push(for_all(Resource::Service, Level::Read));
    }
}
