//! Join tokens, with which new nodes join the cluster. The proposer of a command provides the times, in milliseconds since 1970.
//!
//! Every change adds a row to the audit. The texts of these rows are replicated, and other texts would change the digest of the
//! state. They must therefore never change.

mod record;

pub(crate) use record::decode;
pub use record::{JoinToken, JoinTokenRevocation, JoinTokenUse};

use crate::agent_host::AgentHost;
use crate::agent_lifecycle;
use crate::audit::{self, AUDIT_TEXT_BYTES_MAX, AuditEvent, invalid_text_reason};
use crate::fields::fields;
use crate::grant::invalid_apps_reason;
use crate::limits::RowLimit;
use crate::proposal::{LogCommand, expect_no_result, expect_written, proposal};
use crate::schema::JOIN_TOKENS;
use crate::version::VERSION_OF_SAFE_DEFAULTS;
use crate::writes::Writes;
use crate::{Index, JoinRole, JoinTokenRefusal, NotApplied, Outcome, Proposal, StateError, View};
use record::{id_text, split_apps};

/// The largest number of nodes that may join with one token, unless it is for any number.
pub const JOIN_TOKEN_USES_MAX: u32 = 1_000;
/// Stands for any number of nodes. Only tokens for agents may have it.
pub const JOIN_TOKEN_USES_UNLIMITED: u32 = u32::MAX;
/// Stands for a token without an end. Only tokens for agents have it: those for the hosts of an autoscaling group.
pub const JOIN_TOKEN_NO_EXPIRY: u64 = u64::MAX;

/// Creates a token and deletes the expired ones. Creating the same token (id and key) again changes nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CreateJoinToken<'a> {
    /// The public id of the token: eight characters of `a-z2-7`.
    pub id: [u8; 8],
    /// The public key that belongs to the token's secret. The state does not contain the secret.
    pub public_key: [u8; 32],
    /// The role of a node that joins with the token.
    pub role: JoinRole,
    /// The applications that an agent is granted when it joins, separated by commas. The log contains them since cluster version 8.
    pub apps: &'a str,
    /// The number of nodes that may join with the token: at most [`JOIN_TOKEN_USES_MAX`], or [`JOIN_TOKEN_USES_UNLIMITED`].
    pub uses_max: u32,
    /// The creation time. Tokens that have expired by then are deleted.
    pub created_ms: u64,
    /// The time from which no node can join with the token, or [`JOIN_TOKEN_NO_EXPIRY`].
    pub expires_ms: u64,
    /// The client that requested the token.
    pub requested_by: &'a str,
    /// The address of that client.
    pub client_address: &'a str,
}

fields!(CreateJoinToken<'a> { id, public_key, apps = 0x80, role, uses_max, created_ms, expires_ms, requested_by, client_address });

impl CreateJoinToken<'_> {
    /// Returns the reason why the token is invalid, regardless of the state; `None`: it is valid.
    fn invalid_reason(&self) -> Option<String> {
        let CreateJoinToken { id, role, uses_max, created_ms, expires_ms, .. } = self;
        if let Some(why) = invalid_text_reason([self.requested_by, self.client_address]) {
            return Some(why);
        }
        if !id.iter().all(|byte| matches!(byte, b'a'..=b'z' | b'2'..=b'7')) {
            return Some(format!("a token id is 8 characters of a-z and 2-7, not {}", id_text(id)));
        }
        if !self.apps.is_empty() && *role != JoinRole::Agent {
            return Some("only a token for agents can grant applications".to_owned());
        }
        if let Some(why) = invalid_apps_reason(&split_apps(self.apps)) {
            return Some(why);
        }
        let is_unlimited_for_agents = *role == JoinRole::Agent && *uses_max == JOIN_TOKEN_USES_UNLIMITED;
        let has_valid_uses = is_unlimited_for_agents || (1..=JOIN_TOKEN_USES_MAX).contains(uses_max);
        if !has_valid_uses {
            return Some(format!("a token is for 1 to {JOIN_TOKEN_USES_MAX} nodes, not {uses_max}"));
        }
        (expires_ms <= created_ms).then(|| "a token must expire after it is made".to_owned())
    }
}

impl Proposal for CreateJoinToken<'_> {
    type Outcome = ();
    const COMMAND_TAG: Option<u8> = Some(10);
    const METRIC_LABELS: &'static [&'static str] = &["token_create"];

    fn cluster_version_min(&self) -> u32 {
        if self.apps.is_empty() { Self::CLUSTER_VERSION_MIN } else { VERSION_OF_SAFE_DEFAULTS }
    }

    fn convert_outcome(reply: Outcome) -> Result<(), NotApplied> {
        expect_no_result(reply)
    }
}

impl<'a> LogCommand<'a> for CreateJoinToken<'a> {
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        if let Some(why) = self.invalid_reason() {
            return Ok(Outcome::Refused(why));
        }
        let CreateJoinToken {
            id,
            public_key,
            role,
            apps,
            uses_max,
            created_ms,
            expires_ms,
            requested_by,
            client_address,
        } = *self;
        let token = JoinToken {
            id,
            public_key,
            role,
            apps: apps.to_owned(),
            uses_max,
            created_ms,
            expires_ms,
            created_by: requested_by.to_owned(),
            client_address: client_address.to_owned(),
            revoked: None,
            uses: Vec::new(),
        };
        create(w, index, &token)
    }
}

/// Revokes a token. Revoking it again changes nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RevokeJoinToken<'a> {
    /// The token.
    pub id: [u8; 8],
    /// The time of the revocation.
    pub now_ms: u64,
    /// The client that requested the revocation.
    pub requested_by: &'a str,
    /// The address of that client.
    pub client_address: &'a str,
}

fields!(RevokeJoinToken<'a> { id, now_ms, requested_by, client_address });

// The outcome is whether the token exists.
proposal!(RevokeJoinToken<'_>: 11, "token_revoke", expect_written -> bool);

impl<'a> LogCommand<'a> for RevokeJoinToken<'a> {
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        let RevokeJoinToken { id, now_ms, requested_by, client_address } = *self;
        if let Some(why) = invalid_text_reason([requested_by, client_address]) {
            return Ok(Outcome::Refused(why));
        }
        let Some(mut token) = get(w, &id)? else {
            return Ok(Outcome::Written(false));
        };
        if token.revoked.is_some() {
            return Ok(Outcome::Written(true));
        }
        token.revoked = Some(JoinTokenRevocation { at_ms: now_ms, client: requested_by.to_owned() });
        put(w, &token)?;
        let what = format!("token {}", id_text(&id));
        let event = AuditEvent {
            time_ms: now_ms,
            event: "token.revoke",
            client: requested_by,
            client_address,
            target: &what,
            outcome: "ok",
        };
        audit::append(w, index, &[event])?;
        Ok(Outcome::Written(true))
    }
}

/// Lets a node join that has proved its knowledge of the secret. If the same node key is used again while the token is valid, the node
/// has missed the first response. It is then admitted again, and this does not count as another use. With a token for agents, the host gets
/// an [`AgentHost`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UseJoinToken<'a> {
    /// The token.
    pub id: [u8; 8],
    /// The time of the request.
    pub now_ms: u64,
    /// The node's name.
    pub name: &'a str,
    /// SHA-256 of its public key (SPKI).
    pub spki_hash: [u8; 32],
    /// The address of the node.
    pub node_address: &'a str,
}

fields!(UseJoinToken<'a> { id, now_ms, name, spki_hash, node_address });

/// The outcome is the role in which the node joins, or the reason why it may not join.
impl Proposal for UseJoinToken<'_> {
    type Outcome = Result<JoinRole, JoinTokenRefusal>;
    const COMMAND_TAG: Option<u8> = Some(12);
    const METRIC_LABELS: &'static [&'static str] = &["token_use"];

    fn convert_outcome(reply: Outcome) -> Result<Self::Outcome, NotApplied> {
        if let Outcome::JoinTokenUsed(used) = reply { Ok(used) } else { Err(reply.into()) }
    }
}

impl<'a> LogCommand<'a> for UseJoinToken<'a> {
    /// Decides whether the token admits the node, and writes the decision to the audit. If it does, an agent is added to the agents, and a
    /// token with limited uses records this one.
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        let UseJoinToken { id, now_ms, name, spki_hash, node_address } = *self;
        if let Some(why) = invalid_text_reason([name, node_address]) {
            return Ok(Outcome::Refused(why));
        }
        let token = get(w, &id)?;
        let has_joined = match &token {
            // An agent that was removed joins like a new one.
            Some(token) if token.role == JoinRole::Agent => agent_lifecycle::has_joined(w, name, &spki_hash)?,
            Some(token) => token.was_used_by(&spki_hash),
            None => false,
        };
        let checked = match &token {
            Some(token) => token.authorize_join(now_ms, has_joined),
            None => Err(JoinTokenRefusal::Unknown),
        };
        // The same node repeats its request because it missed the response. The first request is already in the audit.
        if checked.is_ok() && has_joined {
            return Ok(Outcome::JoinTokenUsed(checked));
        }
        let (what, outcome) = match checked {
            Ok(role) => (format!("token {} role={}", id_text(&id), role.api_name()), "ok".to_owned()),
            Err(refusal) => (format!("token {}", id_text(&id)), format!("refused: {}", refusal.label())),
        };
        let event = AuditEvent {
            time_ms: now_ms,
            event: "token.use",
            client: name,
            client_address: node_address,
            target: &what,
            outcome: &outcome,
        };
        audit::append(w, index, &[event])?;
        // A refusal, which includes an unknown token, changes nothing else.
        let Ok(role) = checked else { return Ok(Outcome::JoinTokenUsed(checked)) };
        let Some(mut token) = token else { return Ok(Outcome::JoinTokenUsed(checked)) };
        if role == JoinRole::Agent {
            let is_autoscaled = token.is_for_autoscaling();
            agent_lifecycle::add(
                w,
                index,
                &AgentHost {
                    name,
                    spki_hash,
                    join_address: node_address,
                    join_token_id: id,
                    joined_ms: now_ms,
                    is_autoscaled,
                },
                &token.app_names(),
            )?;
        }
        if token.uses_max != JOIN_TOKEN_USES_UNLIMITED {
            debug_assert!(!token.is_used_up(), "a token admits no more nodes than it is for");
            token.uses.push(JoinTokenUse {
                spki_hash,
                name: name.to_owned(),
                node_address: node_address.to_owned(),
                at_ms: now_ms,
            });
            put(w, &token)?;
        }
        Ok(Outcome::JoinTokenUsed(checked))
    }
}

fn get(w: &Writes<'_>, id: &[u8; 8]) -> Result<Option<JoinToken>, StateError> {
    let record = w.tables.at(JOIN_TOKENS).get(&w.txn, id)?;
    record.map(|record| decode(id, record)).transpose().map_err(|e| JOIN_TOKENS.damaged(e))
}

fn put(w: &mut Writes<'_>, token: &JoinToken) -> Result<(), StateError> {
    w.changes.affects_cluster_metadata = true;
    w.tables.at(JOIN_TOKENS).put(&mut w.txn, &token.id, &token.encode())
}

/// Stores a token, unless a repeated request has done so. It first deletes the expired tokens and, at the limit, all unusable ones.
fn create(w: &mut Writes<'_>, index: Index, token: &JoinToken) -> Result<Outcome, StateError> {
    if let Some(old) = get(w, &token.id)? {
        if old.public_key == token.public_key {
            return Ok(Outcome::None);
        }
        return Ok(Outcome::Refused(format!("another token already has the id {}: create a new one", token.id_text())));
    }
    delete_tokens_if(w, |old| token.created_ms >= old.expires_ms)?;
    if RowLimit::JoinTokens.refusal(w)?.is_some() {
        delete_tokens_if(w, |old| old.is_unusable(token.created_ms))?;
    }
    if let Some(why) = RowLimit::JoinTokens.refusal(w)? {
        return Ok(Outcome::Refused(why));
    }
    put(w, token)?;
    let id = token.id_text();
    let role = token.role.api_name();
    let uses = if token.uses_max == JOIN_TOKEN_USES_UNLIMITED { "any".to_owned() } else { token.uses_max.to_string() };
    let end = if token.is_for_autoscaling() { "never".to_owned() } else { token.expires_ms.to_string() };
    let apps = if token.apps.is_empty() { String::new() } else { format!(" apps={}", token.apps) };
    let what = format!("token {id} role={role} uses={uses} expires_ms={end}{apps}");
    let client = token.created_by.as_str();
    let client_address = token.client_address.as_str();
    let event = AuditEvent {
        time_ms: token.created_ms,
        event: "token.create",
        client,
        client_address,
        target: &what[..what.floor_char_boundary(AUDIT_TEXT_BYTES_MAX)],
        outcome: "ok",
    };
    audit::append(w, index, &[event])?;
    Ok(Outcome::None)
}

/// Deletes the tokens for which `is_over` is true. A used-up token is kept until it expires, so that another attempt receives the reason.
pub(crate) fn delete_tokens_if(w: &mut Writes<'_>, is_over: impl Fn(&JoinToken) -> bool) -> Result<(), StateError> {
    let tokens = decode_all(w.tables.at(JOIN_TOKENS).scan_prefix(&w.txn, &[])?)?;
    for token in tokens.iter().filter(|token| is_over(token)) {
        w.tables.at(JOIN_TOKENS).delete(&mut w.txn, &token.id)?;
        w.changes.affects_cluster_metadata = true;
    }
    Ok(())
}

fn decode_all<'t>(
    records: impl Iterator<Item = Result<(&'t [u8], &'t [u8]), StateError>>,
) -> Result<Vec<JoinToken>, StateError> {
    records.map(|r| r.and_then(|(key, value)| decode(key, value).map_err(|e| JOIN_TOKENS.damaged(e)))).collect()
}

impl View {
    /// Returns the token with this id. Expired, revoked and used-up tokens are included until they are deleted.
    pub fn join_token(&self, id: &[u8; 8]) -> Result<Option<JoinToken>, StateError> {
        let record = self.store.tables.at(JOIN_TOKENS).get(&self.txn, id)?;
        record.map(|record| decode(id, record)).transpose().map_err(|e| JOIN_TOKENS.damaged(e))
    }

    /// Returns all tokens, ordered by id.
    pub fn join_tokens(&self) -> Result<Vec<JoinToken>, StateError> {
        decode_all(self.store.tables.at(JOIN_TOKENS).scan_prefix(&self.txn, &[])?)
    }
}
