//! Cluster versions. They define the commands that the log may contain, and that every member therefore has to support.
//!
//! | version | since this version, the log may contain |
//! |---|---|
//! | 1 | everything that the first release wrote |
//! | 2 | check points ([`crate::Command::CheckPoint`]), and a cluster version ([`crate::Command::Upgrade`]) |
//! | 3 | the times of each command ([`crate::CommandTimes`]), locks, sessions, hosts, services and checks |
//! | 4 | agents ([`crate::JoinRole::Agent`], [`crate::RemoveAgent`]), and the authors of changes ([`crate::Attribution`]) |
//! | 5 | what the permissions of a change depend on ([`crate::PermissionBasis`]), persons as authors, and fields with a mark, such as [`crate::Locality`] |
//! | 6 | links between datacenters ([`crate::JoinRole::Datacenter`], [`crate::WriteLink`]) |
//! | 7 | the deletion of replaced keys in steps ([`crate::Restore::Sweep`]) |
//! | 8 | the mark of an undo ([`crate::KeepHistory`]), grants ([`crate::WriteGrants`]), lookups ([`crate::AclWrite::LocalLookup`], [`crate::Level::Lookup`]), and the revocations of a lost cluster ([`crate::AclWrite::RevokedSecret`]) |
//!
//! A binary applies the entries of every version, by the rules of that version. Since version 5 the state machine keeps the index of a
//! prefix when it reaps tombstones, the limit of tokens does not apply to administrators, a read-only policy is built in, and the
//! history keeps the first value of a key. Since version 6 a restore or the removal of a host doubles lock delays. Since
//! version 7 a restore switches two tables of keys instead of copying one. Since version 8 the history keeps the value before the
//! last write, a check cannot move to another service, and the commit of a restore ends the sessions that hold keys. A session
//! also names its creator, and a deleted token leaves its description. Sessions can be leases, and a key
//! that a session with a TTL loses early can be blocked.
//!
//! A binary serves clients only from [`VERSION_SERVED_MIN`] on, and raises an older cluster to that version by itself. An operator raises
//! it further, once every member supports the next one. The version is never lowered.
//!
//! A new cluster starts with the newest version. A joining node sends the range of versions that it supports, and is refused before its
//! token is used if the cluster version is outside that range. A binary never talks to binaries older than the previous release.
//!
//! A new command sets `CLUSTER_VERSION_MIN` (with `proposal!`, the final `since`) to the last `VERSION_OF_…`, if `CHANGELOG.md` names that
//! number under "Unreleased". Otherwise raise `VERSION_MAX`, add a constant for the new version, and describe it in `version_features`. Do
//! not use `VERSION_MAX` itself, because it rises later.
//!
//! Only two versions are ever served, so code outside this crate distinguishes two versions at most.
//!
//! A member that reads an unsupported command stops, because skipping the command would make the member's state diverge.

use crate::codec::{DecodeError, Reader};
use crate::fields::encoded;
use crate::schema::{SM, sm};
use crate::writes::Writes;
use crate::{Outcome, StateError, View};

/// The oldest cluster version whose log this binary applies.
pub const VERSION_MIN: u32 = 1;
/// The oldest cluster version at which this binary serves clients: that of Konsul 1.1.0.
pub const VERSION_SERVED_MIN: u32 = 7;
/// The newest cluster version that this binary supports. A new cluster begins with it.
pub const VERSION_MAX: u32 = 8;

/// The first cluster version with sessions, locks and the catalog, and with times in every log entry.
pub const VERSION_OF_SESSIONS: u32 = 3;

/// The first cluster version with agents (hosts that use the cluster without being members), and with a history of keys.
pub const VERSION_OF_AGENTS: u32 = 4;

/// The first cluster version in which the deletion of a token, a policy or a key affects only the clients that use it.
pub const VERSION_OF_CLIENT_ISOLATION: u32 = 5;

/// The first cluster version with links between datacenters.
pub const VERSION_OF_LINKS: u32 = 6;

/// The first cluster version in which the last step of a restore takes constant time and memory.
pub const VERSION_OF_KEY_SWITCH: u32 = 7;

/// The first cluster version with the rules and commands of Konsul 2.0. Messages between members name the cause of a refusal as a value.
pub const VERSION_OF_SAFE_DEFAULTS: u32 = 8;

/// Describes what an operator gains by raising the cluster to this version; `None`: no operator does that, or this binary does not know it.
pub fn version_features(version: u32) -> Option<&'static str> {
    (version == VERSION_OF_SAFE_DEFAULTS)
        .then_some("undo after quick writes, restores that end every lock with its session, and checks of external hosts that stay \
         with their service")
}

/// Lets the history follow the rules of this cluster version.
pub(crate) fn select_history_rules(w: &mut Writes<'_>, version: u32) {
    w.history.is_on = version >= VERSION_OF_AGENTS;
    w.history.keeps_last_value = version >= VERSION_OF_SAFE_DEFAULTS;
}

/// Raises the version if it is lower. The outcome is whether it was lower.
pub(crate) fn raise(w: &mut Writes<'_>, to: u32) -> Result<Outcome, StateError> {
    check_supported(to)?;
    if decode_record(w.tables.at(SM).get(&w.txn, sm::CLUSTER_VERSION_KEY)?)? >= to {
        return Ok(Outcome::Written(false));
    }
    w.tables.at(SM).put(&mut w.txn, sm::CLUSTER_VERSION_KEY, &encoded(&to))?;
    select_history_rules(w, to);
    w.changes.affects_cluster_metadata = true;
    Ok(Outcome::Written(true))
}

/// Returns the cluster version during a batch.
pub(crate) fn current(w: &Writes<'_>) -> Result<u32, StateError> {
    decode_record(w.tables.at(SM).get(&w.txn, sm::CLUSTER_VERSION_KEY)?)
}

/// Checks that this binary supports a cluster of this version.
pub(crate) fn check_supported(version: u32) -> Result<(), StateError> {
    if version <= VERSION_MAX {
        return Ok(());
    }
    Err(StateError::ClusterVersionTooNew { found: version, supported_max: VERSION_MAX })
}

/// Checks the version record of a snapshot in the same way.
pub(crate) fn check_record(record: &[u8]) -> Result<(), StateError> {
    check_supported(decode_record(Some(record))?)
}

/// Decodes the version record. A state of version 1 has none.
fn decode_record(record: Option<&[u8]>) -> Result<u32, StateError> {
    let Some(record) = record else { return Ok(VERSION_MIN) };
    let decode = || {
        let mut from = Reader::new(record);
        let version = from.u32("cluster version")?;
        from.expect_end("cluster version")?;
        Ok::<u32, DecodeError>(version)
    };
    decode().map_err(|e| SM.damaged(e))
}

impl View {
    /// Returns the cluster version, which defines the commands that the log may contain.
    pub fn cluster_version(&self) -> Result<u32, StateError> {
        decode_record(self.store.tables.at(SM).get(&self.txn, sm::CLUSTER_VERSION_KEY)?)
    }
}
