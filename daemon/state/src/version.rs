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
//!
//! Since version 3 a node may keep its log in segment files, which no older binary can read. Messages between members follow the cluster
//! version as well: since version 2 a leader may report that it is cut off. Since version 5 the state machine keeps the index of a
//! prefix when it reaps tombstones, the limit of tokens does not apply to administrators, a read-only policy is built in, and the
//! history keeps the first value of a key. Since version 6 a restore or the removal of a host doubles lock delays. Since
//! version 7 a restore switches two tables of keys instead of copying one.
//!
//! A binary supports a range of cluster versions. At each version it writes only formats that the oldest binary of this version can
//! read. Only an operator raises the version, and only when every member supports the next one. The version is never lowered, because
//! older binaries could then read formats that they do not support.

use crate::codec::{DecodeError, Reader};
use crate::fields::{encoded, fields};
use crate::proposal::{LogCommand, expect_written, proposal};
use crate::schema::{SM, sm};
use crate::writes::Writes;
use crate::{Index, Outcome, StateError, View};

/// The oldest cluster version that this binary supports.
pub const VERSION_MIN: u32 = 1;
/// The newest cluster version that this binary supports. A new cluster begins with it.
pub const VERSION_MAX: u32 = 7;

/// The first cluster version whose log may contain check points.
pub const VERSION_OF_CHECK_POINTS: u32 = 2;

/// The first cluster version in which a leader may report in its append requests that it has lost contact to a majority.
pub const VERSION_OF_QUORUM_LOSS_FLAG: u32 = 2;

/// The first cluster version in which nodes store their log in segment files.
pub const VERSION_OF_LOG_SEGMENTS: u32 = 3;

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

/// The first cluster version in which a follower tells the leader that the clients of a group will not write again at once.
pub const VERSION_OF_CLIENT_PACE: u32 = 7;

/// Returns a description of the features that this version enables; `None`: it is the first version, or this binary does not know it.
pub fn version_features(version: u32) -> Option<&'static str> {
    match version {
        VERSION_OF_CHECK_POINTS => Some(
            "the states of all nodes are compared, and a node whose state differs is fenced; a node whose leader has \
             lost its majority is not ready",
        ),
        VERSION_OF_LOG_SEGMENTS => Some(
            "services, health checks, sessions and locks; and a log format that needs one flush per write, to which \
             each node converts its log at its next restart",
        ),
        VERSION_OF_AGENTS => Some(
            "agents: hosts that use the cluster without being members; and a history of keys, with which changes can be undone",
        ),
        VERSION_OF_CLIENT_ISOLATION => Some(
            "the deletion of tokens, policies and keys does not affect the writes and blocking queries of other clients; \
             Locality and SocketPath in the catalog; the policy builtin/global-read-only; and the names of persons in the history of keys",
        ),
        VERSION_OF_LINKS => Some("links between datacenters"),
        VERSION_OF_KEY_SWITCH => Some("restores of any size without a pause, and without more memory"),
        _ => None,
    }
}

/// Raises the cluster version. From here on the log may contain commands of this version. The version is never lowered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UpgradeCluster {
    /// The new version.
    pub target_version: u32,
}

fields!(UpgradeCluster { target_version });

// The outcome is whether the version was lower before.
proposal!(UpgradeCluster: 18, "upgrade", since VERSION_MIN, expect_written -> bool);

impl LogCommand<'_> for UpgradeCluster {
    fn apply(&self, w: &mut Writes<'_>, _: Index) -> Result<Outcome, StateError> {
        raise(w, self.target_version)
    }
}

/// Raises the version if it is lower. The outcome is whether it was lower.
pub(crate) fn raise(w: &mut Writes<'_>, to: u32) -> Result<Outcome, StateError> {
    check_supported(to)?;
    if decode_record(w.tables.at(SM).get(&w.txn, sm::CLUSTER_VERSION_KEY)?)? >= to {
        return Ok(Outcome::Written(false));
    }
    w.tables.at(SM).put(&mut w.txn, sm::CLUSTER_VERSION_KEY, &encoded(&to))?;
    w.history.is_on = to >= VERSION_OF_AGENTS;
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

/// Decodes the version record. A state of the first release has none.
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
