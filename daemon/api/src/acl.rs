//! `/v1/acl`: tokens, policies and roles. The JSON fields are in the order in which Consul writes them.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// An access token. A client sends its secret with each request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Token {
    /// The public id of the token, a UUID. It is not a secret.
    #[serde(rename = "AccessorID")]
    pub accessor_id: String,
    /// The secret that the client sends, or `<hidden>`.
    #[serde(rename = "SecretID", skip_serializing_if = "String::is_empty")]
    pub secret_id: String,
    /// A description for operators.
    pub description: String,
    /// The policies whose rules apply to the token.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<PolicyOrRoleLink>,
    /// The roles whose policies and identities apply to the token as well.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub roles: Vec<PolicyOrRoleLink>,
    /// The services that the holder of the token provides.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub service_identities: Vec<ServiceIdentity>,
    /// The hosts that the token stands for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub node_identities: Vec<NodeIdentity>,
    /// Whether linked datacenters treat the client as one without a token.
    pub local: bool,
    /// The auth method by which the holder logged in; empty: the token was not created by a login.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub auth_method: String,
    /// The time from which the token is invalid; absent: it does not expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiration_time: Option<String>,
    /// The time at which the token was created.
    pub create_time: String,
    /// A hash of the token's content.
    pub hash: String,
    /// Log index of the creation.
    pub create_index: u64,
    /// Log index of the last change.
    pub modify_index: u64,
}

/// A token with everything that it allows: `GET /v1/acl/token/…?expanded`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpandedToken {
    /// The policies of the token and of its roles, with their rules.
    #[serde(rename = "ExpandedPolicies")]
    pub policies: Vec<Policy>,
    /// The roles of the token.
    #[serde(rename = "ExpandedRoles")]
    pub roles: Vec<Role>,
    /// What happens to a request for which there is no rule: always `deny`.
    #[serde(rename = "AgentACLDefaultPolicy")]
    pub default_policy: String,
    /// The name of the node that answers.
    #[serde(rename = "ResolvedByAgent")]
    pub resolved_by: String,
    /// The token.
    #[serde(flatten)]
    pub token: Token,
}

/// A reference to a policy or a role, by id and name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyOrRoleLink {
    /// A UUID.
    #[serde(rename = "ID", skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// Unique.
    #[serde(rename = "Name", skip_serializing_if = "String::is_empty")]
    pub name: String,
}

/// Grants the permissions that a program needs to provide a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceIdentity {
    /// The service.
    pub service_name: String,
    /// The datacenters in which the identity applies; empty: all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub datacenters: Vec<String>,
}

/// Grants the permissions that a host needs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeIdentity {
    /// The host.
    pub node_name: String,
    /// The datacenter of the host.
    pub datacenter: String,
}

/// A named set of rules.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Policy {
    /// A UUID.
    #[serde(rename = "ID")]
    pub id: String,
    /// Unique.
    pub name: String,
    /// A description for operators.
    pub description: String,
    /// The rules in HCL or JSON. Lists do not contain them.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub rules: String,
    /// The datacenters in which the policy applies; empty: all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub datacenters: Vec<String>,
    /// A hash of the policy's content.
    pub hash: String,
    /// Log index of the creation.
    pub create_index: u64,
    /// Log index of the last change.
    pub modify_index: u64,
}

/// A named set of policies and identities.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Role {
    /// A UUID.
    #[serde(rename = "ID")]
    pub id: String,
    /// Unique.
    pub name: String,
    /// A description for operators.
    pub description: String,
    /// The policies of the role.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<PolicyOrRoleLink>,
    /// The services that a holder of the role provides.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub service_identities: Vec<ServiceIdentity>,
    /// The hosts that a holder of the role stands for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub node_identities: Vec<NodeIdentity>,
    /// A hash of the role's content.
    pub hash: String,
    /// Log index of the creation.
    pub create_index: u64,
    /// Log index of the last change.
    pub modify_index: u64,
}

/// An auth method, by which programs log in. Lists do not contain its configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AuthMethod {
    /// Unique.
    pub name: String,
    /// The type of the method: always `jwt`.
    #[serde(rename = "Type")]
    pub kind: String,
    /// A name for operators.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub display_name: String,
    /// A description for operators.
    pub description: String,
    /// The lifetime of a login, such as `1h0m0s`; empty: it lasts until the logout.
    #[serde(rename = "MaxTokenTTL", skip_serializing_if = "String::is_empty")]
    pub max_token_ttl: String,
    /// `local` or `global`, as the client gave it. Only `global` tokens have their permissions in linked datacenters.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub token_locality: String,
    /// The issuer, its keys, and the claims that are used.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub config: Value,
    /// Log index of the creation.
    pub create_index: u64,
    /// Log index of the last change.
    pub modify_index: u64,
}

/// A binding rule: which service, role or host a login stands for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BindingRule {
    /// A UUID.
    #[serde(rename = "ID")]
    pub id: String,
    /// A description for operators.
    pub description: String,
    /// The auth method that the rule belongs to.
    pub auth_method: String,
    /// The logins that the rule applies to, such as `value.team == "web"`; empty: all.
    pub selector: String,
    /// `service`, `role` or `node`.
    pub bind_type: String,
    /// The name of the service, role or host. It may contain claims: `${value.service}`.
    pub bind_name: String,
    /// Log index of the creation.
    pub create_index: u64,
    /// Log index of the last change.
    pub modify_index: u64,
}

/// `POST /v1/acl/login`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Login {
    /// The auth method to log in by.
    pub auth_method: String,
    /// A token that the issuer of the auth method has signed.
    pub bearer_token: String,
    /// Metadata for operators. It becomes a part of the token's description.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub meta: BTreeMap<String, String>,
}

/// The mode of access control: what happens to a request that lacks a permission.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Permissions are not checked.
    #[default]
    Off,
    /// The node records the request and accepts it. Only requests that concern access control itself are refused.
    Watch,
    /// The node refuses the request.
    On,
}

impl Mode {
    /// Returns the spelling of the mode in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Mode::Off => "off",
            Mode::Watch => "watch",
            Mode::On => "on",
        }
    }
}

/// `PUT /v1/acl/mode`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ModeRequest {
    /// The new mode.
    pub mode: Mode,
    /// Whether DNS, and clients on the host that they ask, may look up hosts and services without a token. Default: unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_lookup: Option<bool>,
    /// Whether a list of keys requires the level `list`. Default: unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_list: Option<bool>,
}

/// `GET` and `PUT /v1/acl/mode`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModeResponse {
    /// The mode of the cluster.
    pub mode: Mode,
    /// Whether access control was ever enabled.
    pub bootstrapped: bool,
    /// Whether DNS, and clients on the host that they ask, may look up hosts and services without a token.
    #[serde(default)]
    pub local_lookup: bool,
    /// Whether an operator has chosen to run the cluster without access control.
    #[serde(default)]
    pub open_confirmed: bool,
    /// Whether a list of keys requires the level `list`.
    #[serde(default)]
    pub key_list: bool,
    /// Tells this cluster apart from others that a browser reaches at the same address, so that it sends them no token of this one.
    #[serde(default)]
    pub cluster_mark: String,
}

/// A missing permission, as recorded by the answering node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PermissionDenial {
    /// The accessor id of the client's token; empty: the token is unknown.
    pub accessor: String,
    /// The address of the client; empty: unknown.
    pub from: String,
    /// The missing permission, such as `key:write app/a`.
    pub missing: String,
    /// The kind of resource, as policies spell it.
    pub resource: String,
    /// The name of the resource.
    pub name: String,
    /// Whether the permission concerns every name that begins with `name`.
    pub prefix: bool,
    /// `read`, `list` or `write`.
    pub access: String,
    /// The number of refusals.
    pub times: u64,
    /// The time of the last refusal.
    pub last: String,
}

/// A permission to check in `POST /v1/internal/acl/authorize`, and the response.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PermissionCheck {
    /// The kind of resource, as policies spell it.
    pub resource: String,
    /// `read`, `list` or `write`.
    pub access: String,
    /// The name of the resource; empty for kinds without names.
    pub segment: String,
    /// Whether the token allows it.
    pub allow: bool,
}

/// `GET /v1/internal/agent/rights`: the permissions of a client, which the agent of its host checks by itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentEnforcedPermissions {
    /// Whether every request is allowed.
    pub open: bool,
    /// Whether missing permissions are recorded in spite of that. Otherwise the other fields have no meaning then.
    #[serde(default)]
    pub watched: bool,
    /// The accessor id of the client's token, a UUID.
    pub accessor: String,
    /// The time from which the token is invalid, in milliseconds since 1970; 0: it does not expire.
    pub expires_ms: u64,
    /// Whether a list of keys requires the level `list`.
    pub lists_apart: bool,
    /// Whether the client may also look up hosts and services, without the output of their checks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub local_lookup: bool,
    /// Whether a list of which the client may see nothing is refused, because the client has no token.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_token: bool,
    /// The merged rules of all policies that apply to the token.
    pub rules: Vec<AgentEnforcedRule>,
}

/// A rule in [`AgentEnforcedPermissions`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentEnforcedRule {
    /// The kind of resource, as policies spell it.
    pub resource: String,
    /// The exact name, or the prefix of the names. Empty for resources without names.
    pub name: String,
    /// Whether the rule applies to every name that begins with `name`.
    pub is_prefix: bool,
    /// `deny`, `read`, `list` or `write`.
    pub level: String,
    /// Whether `read` stands for `lookup`. Version 1.1.0 would take that word for `deny`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_lookup: bool,
}

/// Returns the description of the token with which this host registers its services in Consul after `konsulctl migrate back`. The
/// administrators of the host may read its secret.
pub fn rollback_token_description(host: &str) -> String {
    format!("The services of {host}, after `konsulctl migrate back`")
}
