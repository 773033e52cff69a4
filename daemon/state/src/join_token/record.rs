//! The record of a join token. It does not contain the secret of the token, but the public key that belongs to the secret.

use super::JOIN_TOKEN_NO_EXPIRY;
use crate::codec::DecodeError;
use crate::fields::{decode_versioned, encode_versioned, fields};
use crate::outcome::{JoinRole, JoinTokenRefusal};

const RECORD_VERSION: u8 = 1;

/// A join token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The public id of the token: eight characters of `a-z2-7`.
    pub id: [u8; 8],
    /// The public key that belongs to the token's secret.
    pub public_key: [u8; 32],
    /// The role of a node that joins with the token.
    pub role: JoinRole,
    /// The applications that an agent is granted when it joins, separated by commas.
    pub apps: String,
    /// The number of nodes that may join with the token; [`crate::JOIN_TOKEN_USES_UNLIMITED`]: any number.
    pub uses_max: u32,
    /// The time at which the token was created.
    pub created_ms: u64,
    /// The time from which no node can join with the token; [`crate::JOIN_TOKEN_NO_EXPIRY`]: there is none.
    pub expires_ms: u64,
    /// The client that created the token.
    pub created_by: String,
    /// The address of that client.
    pub client_address: String,
    /// The revocation; `None`: the token was not revoked.
    pub revoked: Option<JoinTokenRevocation>,
    /// The nodes that have joined with the token, oldest first. Empty if the token is for any number.
    pub uses: Vec<JoinTokenUse>,
}

/// The revocation of a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinTokenRevocation {
    /// The time of the revocation.
    pub at_ms: u64,
    /// The client that revoked the token.
    pub client: String,
}

/// A node that joined with a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinTokenUse {
    /// SHA-256 of its public key (SPKI).
    pub spki_hash: [u8; 32],
    /// The name of the node.
    pub name: String,
    /// The address of the node.
    pub node_address: String,
    /// The time at which the node joined.
    pub at_ms: u64,
}

impl JoinToken {
    /// Returns the id as users see it.
    pub fn id_text(&self) -> String {
        id_text(&self.id)
    }

    /// Returns the applications that an agent is granted when it joins.
    pub fn app_names(&self) -> Vec<&str> {
        split_apps(&self.apps)
    }

    /// Returns the role in which a node may join, or the reason for the refusal. `has_joined`: the node joined before, and repeats its
    /// request because it missed the response. It can do this only until the token expires.
    pub fn authorize_join(&self, now_ms: u64, has_joined: bool) -> Result<JoinRole, JoinTokenRefusal> {
        if self.revoked.is_some() {
            return Err(JoinTokenRefusal::Revoked);
        }
        if now_ms >= self.expires_ms {
            return Err(JoinTokenRefusal::Expired);
        }
        if !has_joined && self.is_used_up() {
            return Err(JoinTokenRefusal::UsedUp);
        }
        Ok(self.role)
    }

    /// Whether the token is for the hosts of an autoscaling group. They are removed after a long silence.
    pub fn is_for_autoscaling(&self) -> bool {
        self.role == JoinRole::Agent && self.expires_ms == JOIN_TOKEN_NO_EXPIRY
    }

    /// Whether the maximum number of nodes has joined with the token.
    pub fn is_used_up(&self) -> bool {
        u32::try_from(self.uses.len()).is_ok_and(|used| used >= self.uses_max)
    }

    pub(super) fn was_used_by(&self, spki: &[u8; 32]) -> bool {
        self.uses.iter().any(|u| u.spki_hash == *spki)
    }

    /// Whether no new node can join with the token at this time or later.
    pub fn is_unusable(&self, now_ms: u64) -> bool {
        self.revoked.is_some() || now_ms >= self.expires_ms || self.is_used_up()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        encode_versioned(RECORD_VERSION, self)
    }
}

fields!(JoinToken { public_key, apps = 0x80, role, uses_max, created_ms, expires_ms, created_by, client_address, revoked, uses; id });
fields!(JoinTokenRevocation { at_ms, client });
fields!(JoinTokenUse { spki_hash, name, node_address, at_ms });

/// Decodes a token. Its key is the id.
pub(crate) fn decode(key: &[u8], record: &[u8]) -> Result<JoinToken, DecodeError> {
    let id = key.try_into().map_err(|_| DecodeError::Invalid { what: "token id" })?;
    Ok(JoinToken { id, ..decode_versioned(RECORD_VERSION, "token record", record)? })
}

pub(super) fn split_apps(apps: &str) -> Vec<&str> {
    apps.split_terminator(',').collect()
}

/// Returns the id as text. The node that uses the token provides the id, so it may contain any bytes, which are escaped.
pub(super) fn id_text(id: &[u8; 8]) -> String {
    id.escape_ascii().to_string()
}
