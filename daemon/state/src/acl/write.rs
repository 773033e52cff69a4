//! Applies changes of access control.

use super::former_tokens::{self, TokenEnd};
use super::host_token::is_host_accessor;
use super::login::{self, AclAuthMethod, AclBindingRule};
use super::permission_check::{AclRowKey, PermissionBasis, record_acl_change};
use super::row::{AclPolicy, AclRole, AclToken};
use super::rule::{Level, Rule};
use super::settings::AclMode;
use super::view::{ANONYMOUS_ACCESSOR, MANAGEMENT_POLICY_ID, MANAGEMENT_POLICY_NAME, READ_ONLY_POLICY_ID};
use crate::fields::{Encode, encoded, variants};
use crate::limits::RowLimit;
use crate::proposal::{LogCommand, expect_written};
use crate::rows::{self, PutEffect, Row, empty_or_invalid_name_reason, too_large_reason};
use crate::schema::{
    ACL_BINDINGS, ACL_METHODS, ACL_POLICIES, ACL_POLICIES_BY_NAME, ACL_ROLES, ACL_ROLES_BY_NAME, ACL_SECRETS,
    ACL_TOKENS, SM, sm,
};
use crate::table::TableId;
use crate::version::{self, VERSION_OF_CLIENT_ISOLATION, VERSION_OF_SAFE_DEFAULTS};
use crate::writes::Writes;
use crate::{Index, NotApplied, Outcome, Proposal, StateError, View};

/// A change of access control.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AclWrite<'a> {
    /// Sets the mode of access control.
    Mode(AclMode),
    /// A setting of releases before 2.0, which no longer has an effect: only administrators of a host could administer the cluster.
    LocalAdminOnly(bool),
    /// Sets whether a list of keys requires the level `list` instead of `read`.
    RequireListLevel(bool),
    /// Sets whether DNS, and clients on the host that they ask, may look up hosts and services without a permission.
    LocalLookup(bool),
    /// Stores a token, and ends the time in which a client may ask for the first one. This is possible only once.
    Bootstrap(AclToken<'a>),
    /// Creates or replaces a policy.
    Policy(AclPolicy<'a>),
    /// Creates or replaces a role.
    Role(AclRole<'a>),
    /// Creates or replaces a token.
    Token(AclToken<'a>),
    /// Deletes a policy.
    DeletePolicy([u8; 16]),
    /// Deletes a role.
    DeleteRole([u8; 16]),
    /// Deletes a token, by accessor.
    DeleteToken([u8; 16]),
    /// Creates or replaces an auth method.
    AuthMethod(AclAuthMethod<'a>),
    /// Creates or replaces a binding rule.
    BindingRule(AclBindingRule<'a>),
    /// Deletes an auth method, with its binding rules and the tokens of its logins.
    DeleteAuthMethod(&'a str),
    /// Deletes a binding rule.
    DeleteBindingRule([u8; 16]),
    /// Deletes tokens that expired before this time, in milliseconds since 1970. One command deletes only a limited number of them.
    DeleteExpiredTokens(u64),
    /// Records the hash of a secret that another cluster has revoked, unless a token has that secret here.
    RevokedSecret([u8; 32]),
}

variants!(AclWrite<'a> {
    1 => Mode(mode),
    2 => Bootstrap(token),
    3 => Policy(policy),
    4 => Role(role),
    5 => Token(token),
    6 => DeletePolicy(id),
    7 => DeleteRole(id),
    8 => DeleteToken(accessor),
    9 => AuthMethod(method),
    10 => BindingRule(binding),
    11 => DeleteAuthMethod(name),
    12 => DeleteBindingRule(id),
    13 => DeleteExpiredTokens(now_ms),
    14 => LocalAdminOnly(is_so),
    15 => RequireListLevel(is_so),
    16 => LocalLookup(is_so),
    17 => RevokedSecret(secret_hash),
});

/// The outcome is whether the change was made. It is not made if the object to delete does not exist, or if another client has already
/// created the first token.
impl Proposal for AclWrite<'_> {
    type Outcome = bool;
    const COMMAND_TAG: Option<u8> = Some(30);
    const METRIC_LABELS: &'static [&'static str] = &["acl"];

    fn cluster_version_min(&self) -> u32 {
        match self {
            AclWrite::LocalLookup(_) | AclWrite::RevokedSecret(_) => VERSION_OF_SAFE_DEFAULTS,
            AclWrite::Policy(policy) if has_lookup_rule(policy) => VERSION_OF_SAFE_DEFAULTS,
            _known_to_all_versions => Self::CLUSTER_VERSION_MIN,
        }
    }

    fn convert_outcome(outcome: Outcome) -> Result<bool, NotApplied> {
        expect_written(outcome)
    }
}

fn has_lookup_rule(policy: &AclPolicy<'_>) -> bool {
    Rule::parse(policy.rules).is_ok_and(|rules| rules.iter().any(|rule| rule.level == Level::Lookup))
}

impl AclWrite<'_> {
    /// Returns the row that this change creates or replaces. If that row is deleted after the check, the change must not bring it back.
    pub(crate) fn replaced_row(&self) -> Option<AclRowKey<'_>> {
        match self {
            AclWrite::Policy(policy) => Some((ACL_POLICIES, &policy.id)),
            AclWrite::Role(role) => Some((ACL_ROLES, &role.id)),
            AclWrite::Token(token) | AclWrite::Bootstrap(token) => Some((ACL_TOKENS, &token.accessor)),
            AclWrite::AuthMethod(method) => Some((ACL_METHODS, method.name.as_bytes())),
            AclWrite::BindingRule(binding) => Some((ACL_BINDINGS, &binding.id)),
            AclWrite::Mode(_)
            | AclWrite::LocalAdminOnly(_)
            | AclWrite::RequireListLevel(_)
            | AclWrite::LocalLookup(_)
            | AclWrite::DeletePolicy(_)
            | AclWrite::DeleteRole(_)
            | AclWrite::DeleteToken(_)
            | AclWrite::DeleteAuthMethod(_)
            | AclWrite::DeleteBindingRule(_)
            | AclWrite::DeleteExpiredTokens(_)
            | AclWrite::RevokedSecret(_) => None,
        }
    }
}

impl View {
    /// Returns the modify index of the object that a change would write, if the object already has that content.
    pub fn index_if_unchanged_by(&self, change: &AclWrite<'_>) -> Result<Option<Index>, StateError> {
        fn index_if_equal<T: PartialEq>(row: Option<Row<T>>, wanted: &T) -> Option<Index> {
            row.filter(|row| row.value == *wanted).map(|row| row.modify_index)
        }
        Ok(match change {
            AclWrite::Policy(policy) => index_if_equal(self.acl_policy(&policy.id)?, policy),
            AclWrite::Role(role) => index_if_equal(self.acl_role(&role.id)?, role),
            AclWrite::Token(token) => index_if_equal(self.acl_token(&token.accessor)?, token),
            AclWrite::AuthMethod(method) => index_if_equal(self.acl_auth_method(method.name)?, method),
            AclWrite::BindingRule(binding) => index_if_equal(self.acl_binding_rule(&binding.id)?, binding),
            _writes_no_object => None,
        })
    }

    /// Returns what a check of permissions in this view depends on. `token`: the accessor of the client's token. `change`: the checked
    /// command, if it changes access control.
    pub fn permission_basis(
        &self,
        token: Option<[u8; 16]>,
        change: Option<&AclWrite<'_>>,
    ) -> Result<PermissionBasis, StateError> {
        PermissionBasis::read(&self.store.tables, &self.txn, token, change.and_then(AclWrite::replaced_row))
    }
}

impl<'a> LogCommand<'a> for AclWrite<'a> {
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        if let AclWrite::Token(AclToken { accessor, .. }) | AclWrite::DeleteToken(accessor) = self
            && is_host_accessor(accessor)
            && version::current(w)? >= VERSION_OF_SAFE_DEFAULTS
        {
            let why =
                "this accessor stands for the grants of a host; change them with `konsulctl nodes allow` or `withdraw`";
            return Ok(Outcome::Refused(why.to_owned()));
        }
        match self {
            AclWrite::Mode(mode) => {
                w.put(SM, sm::ACL_MODE_KEY, &[&encoded(mode)])?;
                record_acl_change(w, index, true);
                Ok(Outcome::Written(true))
            }
            AclWrite::LocalAdminOnly(is_so) => put_bool_setting(w, index, sm::LOCAL_ADMIN_ONLY_KEY, *is_so),
            AclWrite::RequireListLevel(is_so) => put_bool_setting(w, index, sm::ACL_NEEDS_LIST_LEVEL_KEY, *is_so),
            AclWrite::LocalLookup(is_so) => {
                w.put(SM, sm::ACL_LOCAL_LOOKUP_KEY, &[&[u8::from(*is_so)]])?;
                // Both directions change responses that nodes have cached.
                record_acl_change(w, index, true);
                Ok(Outcome::Written(true))
            }
            AclWrite::Bootstrap(token) => {
                if w.tables.at(SM).get(&w.txn, sm::ACL_BOOTSTRAP_INDEX_KEY)?.is_some() {
                    return Ok(Outcome::Written(false));
                }
                w.put(SM, sm::ACL_BOOTSTRAP_INDEX_KEY, &[&encoded(&index.get())])?;
                put_token(w, index, token)
            }
            AclWrite::Policy(policy) => put_policy(w, index, policy),
            AclWrite::Role(role) => {
                put_policy_or_role(w, index, (RowLimit::Roles, ACL_ROLES_BY_NAME), (role.id, role.name), role)
            }
            AclWrite::Token(token) => put_token(w, index, token),
            AclWrite::DeletePolicy(MANAGEMENT_POLICY_ID) => Ok(Outcome::Refused(
                "Delete operation not permitted on the builtin global-management policy".to_owned(),
            )),
            AclWrite::DeletePolicy(id) => {
                let policy = rows::get::<AclPolicy<'_>>(&w.tables, &w.txn, ACL_POLICIES, id)?;
                let name = policy.map(|row| row.value.name.to_owned());
                delete_policy_or_role(w, index, (ACL_POLICIES, ACL_POLICIES_BY_NAME), *id, name)
            }
            AclWrite::DeleteRole(id) => {
                let role = rows::get::<AclRole<'_>>(&w.tables, &w.txn, ACL_ROLES, id)?;
                let name = role.map(|row| row.value.name.to_owned());
                delete_policy_or_role(w, index, (ACL_ROLES, ACL_ROLES_BY_NAME), *id, name)
            }
            AclWrite::DeleteToken(ANONYMOUS_ACCESSOR) => {
                Ok(Outcome::Refused("Delete operation not permitted on the anonymous token".to_owned()))
            }
            AclWrite::DeleteToken(accessor) => revoke_token(w, index, accessor).map(Outcome::Written),
            AclWrite::AuthMethod(method) => login::put_method(w, index, method),
            AclWrite::BindingRule(binding) => login::put_binding(w, index, binding),
            AclWrite::DeleteAuthMethod(name) => login::delete_method(w, index, name),
            AclWrite::DeleteBindingRule(id) => login::delete_binding(w, index, id),
            AclWrite::DeleteExpiredTokens(now_ms) => login::delete_expired_tokens(w, index, *now_ms),
            AclWrite::RevokedSecret(secret_hash) => {
                former_tokens::remember_foreign_revocation(w, index, secret_hash).map(Outcome::Written)
            }
        }
    }
}

/// Stores a setting of the cluster.
fn put_bool_setting(w: &mut Writes<'_>, index: Index, name: &[u8], is_so: bool) -> Result<Outcome, StateError> {
    w.put(SM, name, &[&[u8::from(is_so)]])?;
    record_acl_change(w, index, is_so);
    Ok(Outcome::Written(true))
}

fn token_secret_hash(w: &Writes<'_>, accessor: &[u8; 16]) -> Result<Option<[u8; 32]>, StateError> {
    let token = rows::get::<AclToken<'_>>(&w.tables, &w.txn, ACL_TOKENS, accessor)?;
    Ok(token.map(|row| row.value.secret_hash))
}

fn put_policy(w: &mut Writes<'_>, index: Index, policy: &AclPolicy<'_>) -> Result<Outcome, StateError> {
    if policy.id == MANAGEMENT_POLICY_ID || policy.name == MANAGEMENT_POLICY_NAME {
        let why = "Changing the Rules for the builtin global-management policy is not permitted";
        return Ok(Outcome::Refused(why.to_owned()));
    }
    if let Err(why) = Rule::parse(policy.rules) {
        return Ok(Outcome::Refused(format!("Invalid Policy: {why}")));
    }
    let replaces_built_in = policy.id == READ_ONLY_POLICY_ID && version::current(w)? >= VERSION_OF_CLIENT_ISOLATION;
    let outcome =
        put_policy_or_role(w, index, (RowLimit::Policies, ACL_POLICIES_BY_NAME), (policy.id, policy.name), policy)?;
    if replaces_built_in && outcome == Outcome::Written(true) {
        // This may revoke permissions even if the row is new, because tokens already have the built-in policy with this id.
        record_acl_change(w, index, true);
    }
    Ok(outcome)
}

/// Stores a policy or a role in the table of `limit`, and its name in the table `by_name`.
fn put_policy_or_role(
    w: &mut Writes<'_>,
    index: Index,
    (limit, by_name): (RowLimit, TableId),
    (id, name): ([u8; 16], &str),
    row: &impl Encode,
) -> Result<Outcome, StateError> {
    if let Some(why) = empty_or_invalid_name_reason("the name", name).or_else(|| too_large_reason("it", row)) {
        return Ok(Outcome::Refused(why));
    }
    if let Some(why) = limit.refusal_unless_stored(w, &id)? {
        return Ok(Outcome::Refused(why));
    }
    if w.tables.at(by_name).get(&w.txn, name.as_bytes())?.is_some_and(|known| known != id) {
        return Ok(Outcome::Refused(format!("{name:?} is already in use")));
    }
    let stale: Vec<Vec<u8>> = former_names(w, by_name, id, name)?;
    for former_name in stale {
        w.delete(by_name, &former_name)?;
    }
    let put = rows::put(w, index, limit.table(), &id, row)?;
    w.put(by_name, name.as_bytes(), &[&id])?;
    if put != PutEffect::Unchanged {
        record_acl_change(w, index, put == PutEffect::Changed);
    }
    Ok(Outcome::Written(true))
}

/// Returns the other names that refer to this id: the name before a renaming.
fn former_names(w: &Writes<'_>, by_name: TableId, id: [u8; 16], current: &str) -> Result<Vec<Vec<u8>>, StateError> {
    let mut names = Vec::new();
    for record in w.tables.at(by_name).scan_prefix(&w.txn, &[])? {
        let (name, known) = record?;
        if known == id && name != current.as_bytes() {
            names.push(name.to_vec());
        }
    }
    Ok(names)
}

fn delete_policy_or_role(
    w: &mut Writes<'_>,
    index: Index,
    (table, by_name): (TableId, TableId),
    id: [u8; 16],
    name: Option<String>,
) -> Result<Outcome, StateError> {
    let Some(name) = name else { return Ok(Outcome::Written(false)) };
    w.delete(table, &id)?;
    w.delete(by_name, name.as_bytes())?;
    record_acl_change(w, index, true);
    Ok(Outcome::Written(true))
}

fn put_token(w: &mut Writes<'_>, index: Index, token: &AclToken<'_>) -> Result<Outcome, StateError> {
    if let Some(why) = too_large_reason("the token", token) {
        return Ok(Outcome::Refused(why));
    }
    // The limit exempts administrators, who must be able to create the token with which the others are deleted, and restores, which must
    // accept that token.
    let is_limited = w.history.is_author_ordinary_client() || version::current(w)? < VERSION_OF_CLIENT_ISOLATION;
    if is_limited && let Some(why) = RowLimit::Tokens.refusal_unless_stored(w, &token.accessor)? {
        return Ok(Outcome::Refused(why));
    }
    if !token.auth_method.is_empty() && w.tables.at(ACL_METHODS).get(&w.txn, token.auth_method.as_bytes())?.is_none() {
        return Ok(Outcome::Refused(format!("the auth method {:?} no longer exists", token.auth_method)));
    }
    if let Some(owner) = w.tables.at(ACL_SECRETS).get(&w.txn, &token.secret_hash)?
        && owner != token.accessor
    {
        return Ok(Outcome::Refused("Invalid Token: SecretID is already in use".to_owned()));
    }
    store_token(w, index, token)?;
    Ok(Outcome::Written(true))
}

/// Deletes a token. Returns whether it existed.
pub(crate) fn revoke_token(w: &mut Writes<'_>, index: Index, accessor: &[u8; 16]) -> Result<bool, StateError> {
    let existed = login::delete_token(w, index, accessor, TokenEnd::Revoked)?;
    if existed {
        record_acl_change(w, index, true);
    }
    Ok(existed)
}

/// Creates or replaces a valid token.
pub(crate) fn store_token(w: &mut Writes<'_>, index: Index, token: &AclToken<'_>) -> Result<(), StateError> {
    let old_secret = token_secret_hash(w, &token.accessor)?;
    if let Some(replaced) = old_secret.filter(|old| *old != token.secret_hash) {
        w.delete(ACL_SECRETS, &replaced)?;
    }
    let put = rows::put(w, index, ACL_TOKENS, &token.accessor, token)?;
    w.put(ACL_SECRETS, &token.secret_hash, &[&token.accessor])?;
    former_tokens::forget_revocation(w, &token.secret_hash)?;
    if put != PutEffect::Unchanged {
        // A new token revokes nothing, except the anonymous one: clients without a token may already be active when it is created.
        let may_revoke = put == PutEffect::Changed || token.accessor == ANONYMOUS_ACCESSOR;
        record_acl_change(w, index, may_revoke);
    }
    Ok(())
}
