//! Grants applications to agents, and withdraws them. The grants of a host are its [host token](crate::HostTokenId).
//!
//! The name of a granted application is reserved: other agents may not register a service with it. The reservation ends when an operator
//! withdraws the last grant. It outlasts the removal of hosts, so that no other agent takes the place of a dead one.

use crate::acl::{self, AclToken, HostTokenId, Level, Permissions, ROLLOUT_LOCK_PREFIX, Resource, Rule};
use crate::agent_host::AgentHost;
use crate::audit::{self, AUDIT_TEXT_BYTES_MAX, AuditEvent, invalid_text_reason};
use crate::catalog::remove_instances;
use crate::changes::WatchKind;
use crate::codec::Reader;
use crate::fields::{encoded, fields};
use crate::proposal::{LogCommand, expect_written, proposal};
use crate::rows::{self, empty_or_invalid_name_reason};
use crate::schema::{ACL_TOKENS, AGENTS, NODES, RECORDS};
use crate::version::VERSION_OF_SAFE_DEFAULTS;
use crate::writes::Writes;
use crate::{Index, KvWrite, Outcome, StateError, View, cluster_record, kv, session};
use std::collections::BTreeSet;

/// The largest number of applications of one host.
pub const HOST_APPS_MAX: usize = 64;
/// Followed by a reserved name: the number of hosts that have the application.
const RESERVATION_KEY_PREFIX: &[u8] = b"app/";

/// Grants applications to an agent, or withdraws them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteGrants<'a> {
    /// The name of the host.
    pub host: &'a str,
    /// SHA-256 of its public key, so that the command does not affect a host that has taken the name meanwhile.
    pub spki_hash: [u8; 32],
    /// Whether the applications are granted.
    pub allows: bool,
    /// The names of the applications.
    pub apps: Vec<&'a str>,
    /// The time of the request, in milliseconds since 1970.
    pub now_ms: u64,
    /// The client that requested the change.
    pub requested_by: &'a str,
    /// The address of that client.
    pub client_address: &'a str,
}

fields!(WriteGrants<'a> { host, spki_hash, allows, apps, now_ms, requested_by, client_address });

// The outcome is whether anything has changed.
proposal!(WriteGrants<'_>: 40, "grants", expect_written -> bool, since VERSION_OF_SAFE_DEFAULTS);

impl<'a> LogCommand<'a> for WriteGrants<'a> {
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        let invalid = invalid_text_reason([self.requested_by, self.client_address]);
        if let Some(why) = invalid.or_else(|| invalid_apps_reason(&self.apps)) {
            return Ok(Outcome::Refused(why));
        }
        let key = rows::key(&[self.host]);
        let record = w.tables.at(AGENTS).get(&w.txn, &key)?.map(<[u8]>::to_vec);
        let row = record.as_deref().map(rows::decode::<AgentHost<'_>>).transpose().map_err(|e| AGENTS.damaged(e))?;
        let Some(host) = row.map(|row| row.value).filter(|host| host.spki_hash == self.spki_hash) else {
            return Ok(Outcome::Refused(format!("the agent {} was removed or replaced meanwhile", self.host)));
        };
        let is_changed = if self.allows {
            let mut apps = granted_apps(w, host.token_id())?;
            apps.extend(self.apps.iter().map(|app| (*app).to_owned()));
            if apps.len() > HOST_APPS_MAX {
                return Ok(Outcome::Refused(too_many_apps(apps.len())));
            }
            allow(w, index, &host, &self.apps)?
        } else {
            withdraw(w, index, &host, &self.apps)?
        };
        if !is_changed {
            return Ok(Outcome::Written(false));
        }
        // A new token counts as a revocation, too, because nodes have cached what the host could see without it.
        acl::record_acl_change(w, index, true);
        // The list of hosts shows their applications.
        w.indexes.set(NODES, index.get());
        w.changes.rows.push((WatchKind::Nodes, key.into()));
        let what = format!("agent {} apps={}", host.name, self.apps.join(","));
        let event = AuditEvent {
            time_ms: self.now_ms,
            event: if self.allows { "agent.allow" } else { "agent.withdraw" },
            client: self.requested_by,
            client_address: self.client_address,
            target: &what[..what.floor_char_boundary(AUDIT_TEXT_BYTES_MAX)],
            outcome: "ok",
        };
        audit::append(w, index, &[event])?;
        Ok(Outcome::Written(true))
    }
}

/// Returns the reason why no host can have these applications. The API has a stricter rule for their names.
pub(crate) fn invalid_apps_reason(apps: &[&str]) -> Option<String> {
    if apps.len() > HOST_APPS_MAX {
        return Some(too_many_apps(apps.len()));
    }
    apps.iter().find_map(|app| empty_or_invalid_name_reason("the name of an application", app))
}

fn too_many_apps(count: usize) -> String {
    format!("a host can have {HOST_APPS_MAX} applications, not {count}")
}

/// Adds applications to those of a host. Returns whether any of them is new.
pub(crate) fn allow(w: &mut Writes<'_>, index: Index, host: &AgentHost<'_>, apps: &[&str]) -> Result<bool, StateError> {
    let mut granted = granted_apps(w, host.token_id())?;
    let count_before = granted.len();
    for app in apps {
        if granted.insert((*app).to_owned()) {
            let hosts = host_count(w, app)?.unwrap_or(0);
            set_host_count(w, index, app, hosts + 1)?;
        }
    }
    let is_changed = granted.len() > count_before;
    if is_changed {
        store_token(w, index, host, &granted)?;
    }
    Ok(is_changed)
}

/// Takes applications from a host, with their locks and instances. Returns whether it had anything of them.
fn withdraw(w: &mut Writes<'_>, index: Index, host: &AgentHost<'_>, apps: &[&str]) -> Result<bool, StateError> {
    let mut granted = granted_apps(w, host.token_id())?;
    let mut is_changed = false;
    for app in apps {
        let Some(hosts) = host_count(w, app)? else { continue };
        let had_grant = granted.remove(*app);
        let others = hosts.saturating_sub(u64::from(had_grant));
        if had_grant {
            // Otherwise the host could keep a lock by renewing its session, which its other applications allow.
            let keys = Permissions::from_rules(&acl::key_rules(app).collect::<Vec<Rule>>());
            let is_key_of_app = |key: &[u8]| keys.allows(Resource::Key, key, Level::Write);
            session::end_holders_on_node(w, index, host.name, host.token_id().accessor(), is_key_of_app)?;
            release_rollout_lock(w, index, host.name, app)?;
            set_host_count(w, index, app, others)?;
            is_changed = true;
        }
        // An instance stays if the name becomes free, because the host would register it again at once.
        is_changed |= if others == 0 {
            w.delete(RECORDS, &reservation_key(app))?
        } else {
            remove_instances(w, index, host.name, app)?
        };
    }
    if is_changed {
        store_token(w, index, host, &granted)?;
    }
    Ok(is_changed)
}

/// Deletes the rollout lock of an application if it names this host. That lock has no session, and the host can no longer release it.
fn release_rollout_lock(w: &mut Writes<'_>, index: Index, host: &str, app: &str) -> Result<(), StateError> {
    let key = format!("{ROLLOUT_LOCK_PREFIX}{app}");
    let holder = format!(r#"{{"host":"{host}""#);
    let names_host =
        |value: &[u8]| value.get(..holder.len()).is_some_and(|it| it.eq_ignore_ascii_case(holder.as_bytes()));
    if kv::get(&w.tables, &w.txn, key.as_bytes())?.is_some_and(|(_, value)| names_host(value)) {
        kv::write(w, index, &KvWrite::Delete { key: key.as_bytes() })?;
    }
    Ok(())
}

/// Revokes the grants of a host that leaves the cluster, or loses its name to another one.
pub(crate) fn revoke_all(w: &mut Writes<'_>, index: Index, host: &str, token: HostTokenId) -> Result<(), StateError> {
    for app in granted_apps(w, token)? {
        release_rollout_lock(w, index, host, &app)?;
        let hosts = host_count(w, &app)?.unwrap_or(0);
        set_host_count(w, index, &app, hosts.saturating_sub(1))?;
    }
    acl::revoke_token(w, index, &token.accessor()).map(drop)
}

/// Deletes all grants and reservations.
pub(crate) fn delete_all(w: &mut Writes<'_>, index: Index) -> Result<(), StateError> {
    let mut accessors = Vec::new();
    for record in w.tables.at(AGENTS).scan_prefix(&w.txn, &[])? {
        let host = rows::decode::<AgentHost<'_>>(record?.1).map_err(|e| AGENTS.damaged(e))?.value;
        accessors.push(host.token_id().accessor());
    }
    for accessor in &accessors {
        acl::revoke_token(w, index, accessor)?;
    }
    w.delete_prefix(RECORDS, RESERVATION_KEY_PREFIX)
}

fn granted_apps(w: &Writes<'_>, id: HostTokenId) -> Result<BTreeSet<String>, StateError> {
    let token = rows::get::<AclToken<'_>>(&w.tables, &w.txn, ACL_TOKENS, &id.accessor())?;
    Ok(token.into_iter().flat_map(|row| row.value.identities.services).map(|app| app.name.to_owned()).collect())
}

/// Writes the token of a host. A host without applications has none.
fn store_token(
    w: &mut Writes<'_>,
    index: Index,
    host: &AgentHost<'_>,
    apps: &BTreeSet<String>,
) -> Result<(), StateError> {
    if apps.is_empty() {
        return acl::revoke_token(w, index, &host.token_id().accessor()).map(drop);
    }
    let description = format!("host {}", host.name);
    acl::store_token(w, index, &acl::host_token(host, &description, apps.iter().map(String::as_str)))
}

/// Names of services ignore case.
fn reservation_key(app: &str) -> Vec<u8> {
    [RESERVATION_KEY_PREFIX, &rows::key(&[app])].concat()
}

/// Returns the number of hosts that have an application; `None`: its name is not reserved.
fn host_count(w: &Writes<'_>, app: &str) -> Result<Option<u64>, StateError> {
    let Some(record) = w.tables.at(RECORDS).get(&w.txn, &reservation_key(app))? else { return Ok(None) };
    let count = cluster_record::decode(record).and_then(|(value, _)| Reader::new(value).u64("hosts of an application"));
    count.map(Some).map_err(|e| RECORDS.damaged(e))
}

fn set_host_count(w: &mut Writes<'_>, index: Index, app: &str, hosts: u64) -> Result<(), StateError> {
    cluster_record::put(w, index, &reservation_key(app), &encoded(&hosts))
}

impl View {
    /// Returns the applications of the agent with this name, ordered by name.
    pub fn host_apps(&self, name: &str) -> Result<Vec<&str>, StateError> {
        let Some(host) = self.agent_host(name)? else { return Ok(Vec::new()) };
        let token = self.host_token(&host.value)?;
        Ok(token.into_iter().flat_map(|token| token.identities.services).map(|app| app.name).collect())
    }

    /// Returns the token of an agent; `None`: it has no grants.
    pub fn host_token(&self, host: &AgentHost<'_>) -> Result<Option<AclToken<'_>>, StateError> {
        Ok(self.acl_token(&host.token_id().accessor())?.map(|row| row.value))
    }

    /// Whether any application has been granted.
    pub fn has_grants(&self) -> Result<bool, StateError> {
        Ok(self.cluster_records_under(RESERVATION_KEY_PREFIX)?.next().transpose()?.is_some())
    }

    /// Whether agents need a grant to register a service with this name.
    pub fn is_reserved_for_app(&self, service: &str) -> Result<bool, StateError> {
        let is_name = empty_or_invalid_name_reason("the name", service).is_none();
        Ok(is_name && self.cluster_record(&reservation_key(service))?.is_some())
    }

    /// Whether the agent with this name lacks a grant that it needs to register this service.
    pub fn lacks_grant_for_service(&self, host: &str, service: &str) -> Result<bool, StateError> {
        Ok(self.is_reserved_for_app(service)?
            && !self.host_apps(host)?.iter().any(|app| app.eq_ignore_ascii_case(service)))
    }
}
