//! `/v1/identity/*`: tenants, which issue signed tokens, and the programs that get these tokens.

use serde::{Deserialize, Serialize};

/// The current function of a signing key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KeyStage {
    /// Will sign next. Verifiers already know the key.
    Next,
    /// Signs tokens.
    Active,
    /// No longer signs. Tokens that it signed are still accepted.
    Retired,
}

/// A signing key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantKey {
    /// The id of the key in tokens and in the key set.
    pub id: String,
    /// The current function of the key.
    pub stage: KeyStage,
    /// The time from which the key has had this function.
    pub since: String,
}

/// An issuer of signed tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenant {
    /// Its name.
    pub name: String,
    /// The issuer URL in its tokens. The tenant's metadata is served below this URL.
    pub issuer: String,
    /// The lifetime of its tokens, such as `15m0s`.
    pub token_ttl: String,
    /// The time at which the tenant was created.
    pub created_at: String,
    /// The signing keys, oldest first.
    pub keys: Vec<TenantKey>,
}

/// The settings of a tenant in a request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TenantRequest {
    /// The issuer URL. It cannot be changed later.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
    /// The lifetime of the tokens, from 1m to 24h.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_ttl: Option<String>,
}

/// Options for the replacement of signing keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct KeyRotationRequest {
    /// Whether the keys were stolen. Tokens that they signed are then no longer accepted.
    pub compromised: bool,
}

/// A program that gets tokens from a tenant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantClient {
    /// The name of the client. It is the subject of its tokens.
    pub id: String,
    /// The programs that accept its tokens. The first one is the default for requests without an audience.
    pub audiences: Vec<String>,
    /// The scopes that the client may request.
    pub scopes: Vec<String>,
    /// Whether the client gets tokens.
    pub enabled: bool,
    /// The time at which the client was created.
    pub created_at: String,
    /// The creation time of each of its secrets, oldest first.
    pub secrets: Vec<String>,
    /// The new secret. Only the response to its creation contains it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
}

/// The settings of a client in a request. Absent settings are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TenantClientRequest {
    /// The programs that accept its tokens.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub audiences: Option<Vec<String>>,
    /// The scopes that the client may request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scopes: Option<Vec<String>>,
    /// Whether the client gets tokens.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enabled: Option<bool>,
}

/// The response to a deletion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteResponse {
    /// The name of the deleted object.
    pub deleted: String,
}
