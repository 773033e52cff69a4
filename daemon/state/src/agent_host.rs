//! Agents: hosts that use the cluster without being members. Such a host belongs to the cluster as long as it has a row here.

use crate::fields::fields;
use crate::rows::{self, Row};
use crate::schema::AGENTS;
use crate::{StateError, View};

/// A host with an agent. It is identified by its name and its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AgentHost<'a> {
    /// The name of the host.
    pub name: &'a str,
    /// SHA-256 of its public key (SPKI).
    pub spki_hash: [u8; 32],
    /// The address of the host when it joined, in the same form as in a [`crate::JoinTokenUse`].
    pub join_address: &'a str,
    /// The id of the token with which it joined.
    pub join_token_id: [u8; 8],
    /// The time at which it joined, in milliseconds since 1970.
    pub joined_ms: u64,
    /// Whether the host belongs to an autoscaling group, and is removed after a long silence. The token may be deleted before the host.
    pub is_autoscaled: bool,
}

fields!(AgentHost<'a> { name, spki_hash, join_address, join_token_id, joined_ms, is_autoscaled });

impl View {
    /// Returns the host with an agent and this name.
    pub fn agent_host(&self, name: &str) -> Result<Option<Row<AgentHost<'_>>>, StateError> {
        self.row(AGENTS, &rows::key(&[name]))
    }

    /// Returns all hosts with an agent, ordered by name.
    pub fn agent_hosts(&self) -> Result<Vec<Row<AgentHost<'_>>>, StateError> {
        self.rows(AGENTS, &[])
    }
}
