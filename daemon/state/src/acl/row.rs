//! Policies, roles and tokens as they are stored.

use crate::fields::fields;

const SHORT_DESCRIPTION_BYTES_MAX: usize = 128;

/// A policy: a named set of rules.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AclPolicy<'a> {
    /// A random UUID.
    pub id: [u8; 16],
    /// Unique.
    pub name: &'a str,
    /// A description for operators.
    pub description: &'a str,
    /// The rules as the client wrote them, because clients compare this text.
    pub rules: &'a str,
    /// The datacenters in which the policy applies; empty: all.
    pub datacenters: Vec<&'a str>,
}

/// A role: a named set of policies and identities.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AclRole<'a> {
    /// A random UUID.
    pub id: [u8; 16],
    /// Unique.
    pub name: &'a str,
    /// A description for operators.
    pub description: &'a str,
    /// The ids of the role's policies. A deleted policy is ignored.
    pub policies: Vec<[u8; 16]>,
    /// The identities that the role grants in addition to its policies.
    pub identities: Identities<'a>,
}

/// An access token and its permissions.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AclToken<'a> {
    /// The public id of the token. It does not grant access.
    pub accessor: [u8; 16],
    /// SHA-256 of the secret. The secret is not stored in plain text.
    pub secret_hash: [u8; 32],
    /// The encrypted secret, for clients that may manage tokens; empty: the secret cannot be read again.
    pub sealed_secret: &'a [u8],
    /// A description for operators.
    pub description: &'a str,
    /// The ids of the token's policies.
    pub policies: Vec<[u8; 16]>,
    /// The ids of the token's roles.
    pub roles: Vec<[u8; 16]>,
    /// The identities that the token grants in addition to its policies and roles.
    pub identities: Identities<'a>,
    /// Whether the token is local. In requests to another datacenter, it then counts as the anonymous token.
    pub is_local: bool,
    /// The creation time by the wall clock.
    pub created_ms: u64,
    /// The time from which the token is invalid; 0: it does not expire.
    pub expires_ms: u64,
    /// The offset from UTC with which the client wrote that time, such as `+02:00`; empty: none. Clients compare the text.
    pub expiry_offset: &'a str,
    /// The auth method by which the holder logged in; empty: the token was not created by a login.
    pub auth_method: &'a str,
}

impl<'a> AclToken<'a> {
    /// Returns the beginning of the description, which is enough to name the holder.
    pub fn short_description(&self) -> &'a str {
        &self.description[..self.description.floor_char_boundary(SHORT_DESCRIPTION_BYTES_MAX)]
    }
}

/// Identities: short forms of common rules.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Identities<'a> {
    /// The identities of programs that provide a service.
    pub services: Vec<ServiceIdentity<'a>>,
    /// The identities of hosts.
    pub nodes: Vec<NodeIdentity<'a>>,
}

/// Allows its holder to register the service and its proxy, and to discover other services.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ServiceIdentity<'a> {
    /// The service.
    pub name: &'a str,
    /// The datacenters in which the identity applies; empty: all.
    pub datacenters: Vec<&'a str>,
}

/// Allows its holder to register the host, and to discover services.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NodeIdentity<'a> {
    /// The host.
    pub name: &'a str,
    /// The datacenter of the host.
    pub datacenter: &'a str,
}

fields!(AclPolicy<'a> { id, name, description, rules, datacenters });
fields!(AclRole<'a> { id, name, description, policies, identities });
fields!(AclToken<'a> {
    accessor, secret_hash, sealed_secret, description, policies, roles, identities, expiry_offset = 0x80, is_local, created_ms,
    expires_ms, auth_method
});
fields!(Identities<'a> { services, nodes });
fields!(ServiceIdentity<'a> { name, datacenters });
fields!(NodeIdentity<'a> { name, datacenter });
