//! Host tokens: the applications for which an agent acts.
//!
//! The grants of an agent are an ordinary token, so revocations, caches and the history treat them like any other. Its service identities
//! name the applications, and its node identity names the host. It has no secret: the hash under which it is found follows from the name
//! and the key of the agent, and only a connection that has proved this key is served with it.

use super::row::{AclToken, Identities, NodeIdentity, ServiceIdentity};
use super::rule::{Level, Resource, Rule};
use crate::agent_host::AgentHost;
use crate::{StreamHash, rows};

/// The beginning of the accessors of host tokens.
const ACCESSOR_PREFIX: [u8; 6] = *b"host\0\0";
pub(crate) const ROLLOUT_LOCK_PREFIX: &str = "konsul/restarts/";
/// The prefixes of the keys that standby pairs, rollouts and jobs lock. The name of the application follows.
const LOCK_PREFIXES: [&str; 3] = ["konsul/locks/", ROLLOUT_LOCK_PREFIX, "jobs/"];

/// Identifies the token of an agent, whether it exists or not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct HostTokenId([u8; 32]);

impl HostTokenId {
    /// Returns the id for the agent with this name and public key.
    pub fn of(name: &str, spki_hash: &[u8; 32]) -> HostTokenId {
        let mut hash = StreamHash::default();
        hash.update(spki_hash);
        hash.update(rows::key(&[name]));
        // Inverted, because the hashed text is public, and would otherwise be the secret of the token.
        HostTokenId(hash.sum().map(|byte| !byte))
    }

    /// Returns the value that other tokens have as the hash of their secret.
    pub fn secret_hash(&self) -> &[u8; 32] {
        &self.0
    }

    pub(crate) fn accessor(&self) -> [u8; 16] {
        std::array::from_fn(|at| ACCESSOR_PREFIX.get(at).copied().unwrap_or(self.0[at]))
    }
}

impl AgentHost<'_> {
    /// Returns the id of the token that has the grants of this host.
    pub fn token_id(&self) -> HostTokenId {
        HostTokenId::of(self.name, &self.spki_hash)
    }
}

/// Whether this is the accessor of a host token.
pub fn is_host_accessor(accessor: &[u8; 16]) -> bool {
    accessor.starts_with(&ACCESSOR_PREFIX)
}

/// Returns the token with which a host acts for these applications.
pub(crate) fn host_token<'a>(
    host: &AgentHost<'a>,
    description: &'a str,
    apps: impl Iterator<Item = &'a str>,
) -> AclToken<'a> {
    let id = host.token_id();
    let services = apps.map(|name| ServiceIdentity { name, datacenters: Vec::new() }).collect();
    AclToken {
        accessor: id.accessor(),
        secret_hash: id.0,
        description,
        identities: Identities { services, nodes: vec![NodeIdentity { name: host.name, datacenter: "" }] },
        is_local: true,
        created_ms: host.joined_ms,
        ..AclToken::default()
    }
}

/// Returns the rules for the keys of an application.
pub(crate) fn key_rules(app: &str) -> impl Iterator<Item = Rule> {
    let locks = LOCK_PREFIXES.map(|prefix| Rule::new(Resource::Key, &format!("{prefix}{app}"), false, Level::Write));
    locks.into_iter().chain([Rule::new(Resource::Key, &format!("{app}/"), true, Level::Write)])
}

/// Returns the rules of a host token. A host registers its services itself, so the token only reads them, and cannot change the
/// instances on other hosts.
pub(super) fn host_rules(identities: &Identities<'_>) -> Vec<Rule> {
    let mut rules =
        vec![Rule::new(Resource::Node, "", true, Level::Lookup), Rule::new(Resource::Session, "", true, Level::Read)];
    rules.extend(identities.nodes.iter().map(|host| Rule::new(Resource::Session, host.name, false, Level::Write)));
    for app in &identities.services {
        rules.push(Rule::new(Resource::Service, app.name, false, Level::Read));
        rules.extend(key_rules(app.name));
    }
    rules
}
