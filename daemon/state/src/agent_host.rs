//! Agents: hosts that use the cluster without being members. Such a host belongs to the cluster as long as it has a row here.

use crate::audit::{self, AuditEvent, invalid_text_reason};
use crate::catalog::remove_node;
use crate::fields::fields;
use crate::grant;
use crate::proposal::{LogCommand, expect_written, proposal};
use crate::rows::{self, Row};
use crate::schema::AGENTS;
use crate::writes::Writes;
use crate::{HostTokenId, Index, Outcome, StateError, View};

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

impl AgentHost<'_> {
    /// Returns the id of the token that has the grants of this host.
    pub fn token_id(&self) -> HostTokenId {
        HostTokenId::of(self.name, &self.spki_hash)
    }
}

/// Removes a host with an agent, together with its services, checks, sessions and grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemoveAgent<'a> {
    /// The name of the host.
    pub name: &'a str,
    /// The time of the removal, in milliseconds since 1970.
    pub now_ms: u64,
    /// The client that requested the removal.
    pub requested_by: &'a str,
    /// The address of that client.
    pub client_address: &'a str,
}

fields!(RemoveAgent<'a> { name, now_ms, requested_by, client_address });

// The outcome is whether the host existed.
proposal!(RemoveAgent<'_>: 33, "agent_remove", expect_written -> bool);

impl<'a> LogCommand<'a> for RemoveAgent<'a> {
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        let RemoveAgent { name, now_ms, requested_by, client_address } = *self;
        if let Some(why) = invalid_text_reason([requested_by, client_address]) {
            return Ok(Outcome::Refused(why));
        }
        if !clear(w, index, name)? {
            return Ok(Outcome::Written(false));
        }
        w.delete(AGENTS, &rows::key(&[name]))?;
        let what = format!("agent {name}");
        let event = AuditEvent {
            time_ms: now_ms,
            event: "agent.remove",
            client: requested_by,
            client_address,
            target: &what,
            outcome: "ok",
        };
        audit::append(w, index, &[event])?;
        Ok(Outcome::Written(true))
    }
}

/// Whether a host with this name and this key has joined.
pub(crate) fn has_joined(w: &Writes<'_>, name: &str, spki: &[u8; 32]) -> Result<bool, StateError> {
    let known = rows::get::<AgentHost<'_>>(&w.tables, &w.txn, AGENTS, &rows::key(&[name]))?;
    Ok(known.is_some_and(|known| known.value.spki_hash == *spki))
}

/// Removes what belongs to the host with this name: its grants, and its rows in the catalog. Returns whether there is such a host.
fn clear(w: &mut Writes<'_>, index: Index, name: &str) -> Result<bool, StateError> {
    let known = rows::get::<AgentHost<'_>>(&w.tables, &w.txn, AGENTS, &rows::key(&[name]))?;
    let Some(token) = known.map(|row| row.value.token_id()) else { return Ok(false) };
    grant::revoke_all(w, index, token)?;
    remove_node(w, index, name)?;
    Ok(true)
}

/// Adds a host with these applications. It inherits nothing from an earlier host with its name and another key.
pub(crate) fn add(w: &mut Writes<'_>, index: Index, host: &AgentHost<'_>, apps: &[&str]) -> Result<(), StateError> {
    clear(w, index, host.name)?;
    rows::put(w, index, AGENTS, &rows::key(&[host.name]), host)?;
    grant::allow(w, index, host, apps).map(drop)
}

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
