//! Logins. An auth method says which issuer's signed tokens are accepted, and binding rules say which identities and roles a login gets.

use super::former_tokens::{self, TokenEnd};
use super::permission_check::record_acl_change;
use super::row::AclToken;
use crate::fields::{fields, variants};
use crate::limits::RowLimit;
use crate::rows::{self, PutEffect, empty_or_invalid_name_reason, too_large_reason};
use crate::schema::{ACL_BINDINGS, ACL_METHODS, ACL_SECRETS, ACL_TOKENS};
use crate::writes::Writes;
use crate::{Index, Outcome, StateError};

/// The largest number of expired tokens that one command deletes.
const EXPIRED_PER_COMMAND_MAX: usize = 1_000;

/// An auth method: accepts the signed tokens of one issuer.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AclAuthMethod<'a> {
    /// Unique.
    pub name: &'a str,
    /// A name for operators.
    pub display_name: &'a str,
    /// A description for operators.
    pub description: &'a str,
    /// The lifetime of a login in milliseconds; 0: it lasts until the logout.
    pub ttl_ms: u64,
    /// The kind of tokens that the client requested.
    pub locality: TokenLocality,
    /// The issuer, its keys and the used claims, as JSON. The state machine does not parse it.
    pub config: &'a str,
}

/// Whether the tokens of an auth method are local, and therefore anonymous in linked datacenters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TokenLocality {
    /// The client did not say it. The tokens are local.
    #[default]
    Unset,
    /// The client requested global tokens.
    Global,
    /// The client requested local tokens. It exists since cluster version 5.
    Local,
}

/// The kind of identity or role that a binding rule grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum AclBindType {
    /// The identity of a service.
    #[default]
    Service,
    /// The role with this name, if it exists.
    Role,
    /// The identity of a host.
    Node,
}

/// A binding rule: grants an identity or a role to some of the logins.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AclBindingRule<'a> {
    /// A random UUID.
    pub id: [u8; 16],
    /// A description for operators.
    pub description: &'a str,
    /// The name of the auth method that the rule belongs to.
    pub method: &'a str,
    /// An expression over claims that selects the logins; empty: all.
    pub selector: &'a str,
    /// The kind of identity or role that the rule grants.
    pub bind_type: AclBindType,
    /// The name of the service, role or host. It may contain claims.
    pub name: &'a str,
}

fields!(AclAuthMethod<'a> { name, display_name, description, ttl_ms, locality, config });
variants!(TokenLocality { 0 => Unset, 1 => Global, 2 => Local });
variants!(AclBindType { 0 => Service, 1 => Role, 2 => Node });
fields!(AclBindingRule<'a> { id, description, method, selector, bind_type, name });

pub(super) fn put_method(w: &mut Writes<'_>, index: Index, method: &AclAuthMethod<'_>) -> Result<Outcome, StateError> {
    if let Some(why) =
        empty_or_invalid_name_reason("the name", method.name).or_else(|| too_large_reason("the method", method))
    {
        return Ok(Outcome::Refused(why));
    }
    if let Some(why) = RowLimit::AuthMethods.refusal_unless_stored(w, method.name.as_bytes())? {
        return Ok(Outcome::Refused(why));
    }
    if rows::put(w, index, ACL_METHODS, method.name.as_bytes(), method)? != PutEffect::Unchanged {
        record_acl_change(w, index, false);
    }
    Ok(Outcome::Written(true))
}

pub(super) fn put_binding(
    w: &mut Writes<'_>,
    index: Index,
    binding: &AclBindingRule<'_>,
) -> Result<Outcome, StateError> {
    if let Some(why) = too_large_reason("the binding rule", binding) {
        return Ok(Outcome::Refused(why));
    }
    if w.tables.at(ACL_METHODS).get(&w.txn, binding.method.as_bytes())?.is_none() {
        return Ok(Outcome::Refused(format!(
            "Invalid Binding Rule: the auth method {:?} does not exist",
            binding.method
        )));
    }
    if let Some(why) = RowLimit::BindingRules.refusal_unless_stored(w, &binding.id)? {
        return Ok(Outcome::Refused(why));
    }
    if rows::put(w, index, ACL_BINDINGS, &binding.id, binding)? != PutEffect::Unchanged {
        record_acl_change(w, index, false);
    }
    Ok(Outcome::Written(true))
}

/// Deletes an auth method with its binding rules and the tokens of its logins.
pub(super) fn delete_method(w: &mut Writes<'_>, index: Index, name: &str) -> Result<Outcome, StateError> {
    if !w.delete(ACL_METHODS, name.as_bytes())? {
        return Ok(Outcome::Written(false));
    }
    let mut bindings = Vec::new();
    for record in w.tables.at(ACL_BINDINGS).scan_prefix(&w.txn, &[])? {
        let (id, record) = record?;
        let row = rows::decode::<AclBindingRule<'_>>(record).map_err(|e| ACL_BINDINGS.damaged(e))?;
        if row.value.method == name {
            bindings.push(id.to_vec());
        }
    }
    for id in bindings {
        w.delete(ACL_BINDINGS, &id)?;
    }
    delete_tokens(w, index, usize::MAX, |token| token.auth_method == name)?;
    record_acl_change(w, index, true);
    Ok(Outcome::Written(true))
}

pub(super) fn delete_binding(w: &mut Writes<'_>, index: Index, id: &[u8; 16]) -> Result<Outcome, StateError> {
    let was_there = w.delete(ACL_BINDINGS, id)?;
    if was_there {
        record_acl_change(w, index, false);
    }
    Ok(Outcome::Written(was_there))
}

/// Deletes expired tokens, and old descriptions of former ones. No client loses a permission by this, because these tokens are already invalid.
pub(super) fn delete_expired_tokens(w: &mut Writes<'_>, index: Index, now_ms: u64) -> Result<Outcome, StateError> {
    let deleted =
        delete_tokens(w, index, EXPIRED_PER_COMMAND_MAX, |token| token.expires_ms != 0 && token.expires_ms <= now_ms)?;
    if deleted > 0 {
        record_acl_change(w, index, false);
    }
    let forgotten = former_tokens::forget_outdated(w, now_ms, EXPIRED_PER_COMMAND_MAX)?;
    Ok(Outcome::Written(deleted + forgotten > 0))
}

/// Deletes up to `max` expired tokens or logins for which `is_due` holds, with their secrets. Returns their number.
fn delete_tokens(
    w: &mut Writes<'_>,
    index: Index,
    max: usize,
    is_due: impl Fn(&AclToken<'_>) -> bool,
) -> Result<usize, StateError> {
    let mut due = Vec::new();
    for record in w.tables.at(ACL_TOKENS).scan_prefix(&w.txn, &[])? {
        let row = rows::decode::<AclToken<'_>>(record?.1).map_err(|e| ACL_TOKENS.damaged(e))?;
        if is_due(&row.value) {
            due.push(row.value.accessor);
            if due.len() == max {
                break;
            }
        }
    }
    for accessor in &due {
        delete_token(w, index, accessor, TokenEnd::Expired)?;
    }
    Ok(due.len())
}

/// Deletes a token with its secret, and keeps its remains. Returns whether it existed.
pub(super) fn delete_token(
    w: &mut Writes<'_>,
    index: Index,
    accessor: &[u8; 16],
    end: TokenEnd,
) -> Result<bool, StateError> {
    let Some(row) = rows::get::<AclToken<'_>>(&w.tables, &w.txn, ACL_TOKENS, accessor)? else { return Ok(false) };
    let secret_hash = row.value.secret_hash;
    if let Some(remains) = former_tokens::remains_of(&row.value, end, w.times.wall_ms) {
        former_tokens::remember(w, index, &remains)?;
    }
    w.delete(ACL_SECRETS, &secret_hash)?;
    w.delete(ACL_TOKENS, accessor)
}
