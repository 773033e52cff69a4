//! Adds agents to the cluster and removes them, with everything that belongs to them.

use crate::agent_host::AgentHost;
use crate::audit::{self, AuditEvent, invalid_text_reason};
use crate::catalog::remove_node;
use crate::fields::fields;
use crate::proposal::{LogCommand, expect_written, proposal};
use crate::schema::AGENTS;
use crate::writes::Writes;
use crate::{Index, Outcome, StateError, grant, rows};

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
    grant::revoke_all(w, index, name, token)?;
    remove_node(w, index, name)?;
    Ok(true)
}

/// Adds a host with these applications. It inherits nothing from an earlier host with its name and another key.
pub(crate) fn add(w: &mut Writes<'_>, index: Index, host: &AgentHost<'_>, apps: &[&str]) -> Result<(), StateError> {
    clear(w, index, host.name)?;
    rows::put(w, index, AGENTS, &rows::key(&[host.name]), host)?;
    grant::allow(w, index, host, apps).map(drop)
}
