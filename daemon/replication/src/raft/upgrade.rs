//! Raises the cluster version: by itself to the oldest one that this binary serves, and further on request, when every member runs a binary
//! that supports the next one.

use super::Consensus;
use super::consistency::Consistency;
use super::messages::{MemberReport, Request};
use super::proposer::ProposeError;
use super::replica::{CallFailed, Peer};
use crate::telemetry::chain;
use futures_util::future::join_all;
use konsul_api::number::majority;
use konsul_state::{StateError, UpgradeCluster, VERSION_SERVED_MIN};
use std::time::Duration;

/// Time limit for a member to report its binary before the cluster raises itself.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two attempts of a cluster to raise itself.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The binary of a member, or why it is not known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberBinary {
    pub peer: Peer,
    pub is_voter: bool,
    pub binary: Result<BinaryInfo, String>,
}

/// The binary that a member runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BinaryInfo {
    pub version: String,
    /// The oldest and the newest cluster version that it supports.
    pub supported_versions: (u32, u32),
}

/// The progress of an upgrade.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpgradeState {
    pub cluster_version: u32,
    pub members: Vec<MemberBinary>,
}

/// The reason why the cluster version was not raised.
#[derive(Debug, thiserror::Error)]
pub enum UpgradeError {
    #[error("read the cluster version")]
    StateUnreadable {
        #[source]
        source: StateError,
    },
    #[error("the cluster stays at version {version}: {}", reasons.join("; "))]
    Blocked { version: u32, reasons: Vec<String> },
    #[error("write the cluster version: {0}")]
    Propose(ProposeError),
}

impl UpgradeState {
    /// Returns the newest version that at least one member supports.
    pub fn newest_supported_version(&self) -> u32 {
        let known = self.members.iter().filter_map(|member| member.binary.as_ref().ok());
        known.map(|binary| binary.supported_versions.1).max().unwrap_or(self.cluster_version).max(self.cluster_version)
    }

    /// Returns why members keep the upgrade from being finalized, one text for each. Empty if there is nothing to finalize.
    pub fn blockers(&self) -> Vec<String> {
        let newest = self.newest_supported_version();
        if newest == self.cluster_version {
            return Vec::new();
        }
        self.members.iter().filter_map(|member| member.blocker_of(newest)).collect()
    }
}

impl MemberBinary {
    /// Returns why this member keeps the cluster from being raised to this version, if it does.
    fn blocker_of(&self, version: u32) -> Option<String> {
        let name = &self.peer.info.name;
        match &self.binary {
            Ok(binary) if binary.supported_versions.1 >= version => None,
            Ok(binary) => Some(format!(
                "{name} runs {}, which supports cluster versions up to {}: install the newer version there",
                binary.version, binary.supported_versions.1
            )),
            Err(why) => {
                Some(format!("the version of {name} is unknown: {why}; start the node, or remove it from the cluster"))
            }
        }
    }
}

/// Returns the binary of every member and the cluster version. This works on every node.
pub async fn upgrade_state(consensus: &Consensus) -> Result<UpgradeState, StateError> {
    let members = consensus.status().members;
    let examined = members.into_iter().map(|member| async move {
        let binary = consensus.state_comparer().fetch_report(&member.peer).await;
        let binary = binary
            .map(|found| BinaryInfo { version: found.binary_version, supported_versions: found.supported_versions });
        MemberBinary { peer: member.peer, is_voter: member.is_voter, binary }
    });
    let members = join_all(examined).await;
    Ok(UpgradeState { cluster_version: consensus.cluster_version()?, members })
}

/// Raises the cluster version to the newest one, if every member supports it. Returns the old and the new version.
pub async fn finalize_upgrade(consensus: &Consensus) -> Result<(u32, u32), UpgradeError> {
    let state = upgrade_state(consensus).await.map_err(|source| UpgradeError::StateUnreadable { source })?;
    let from = state.cluster_version;
    let to = state.newest_supported_version();
    let reasons = state.blockers();
    if !reasons.is_empty() {
        return Err(UpgradeError::Blocked { version: from, reasons });
    }
    if from == to {
        return Ok((from, to));
    }
    debug_assert!(to > from, "the cluster version never decreases");
    debug_assert!(
        state.members.iter().all(|member| member.binary.as_ref().is_ok_and(|binary| binary.supported_versions.1 >= to)),
        "the cluster version is raised only if every member supports it"
    );
    consensus.propose(&UpgradeCluster { target_version: to }).await.map_err(UpgradeError::Propose)?;
    tracing::info!(from, to, "the cluster version was raised");
    Ok((from, to))
}

/// Returns whether this node has applied a cluster version at which it serves clients.
pub fn has_served_version(consensus: &Consensus) -> bool {
    consensus.state().cluster_clock().cluster_version() >= VERSION_SERVED_MIN
}

/// Returns when this node has applied a cluster version that it serves. If the cluster has an older one, this raises it. `report` gets the
/// reason for each further wait.
///
/// The raise is a log entry, because members that stopped at different indexes have to apply the same entries by the same rules.
pub async fn until_served_version(consensus: &Consensus, report: impl Fn(String)) {
    let mut last_reason = String::new();
    while !has_served_version(consensus) {
        if let Err(why) = try_raise_to_served_version(consensus).await {
            if why != last_reason {
                tracing::warn!(reason = why, "the cluster cannot be raised to version {VERSION_SERVED_MIN} yet");
            }
            report(format!("it serves no clients until the cluster has version {VERSION_SERVED_MIN}: {why}"));
            last_reason = why;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Unlike [`finalize_upgrade`], this does not wait for silent members, because they may be lost for good.
async fn try_raise_to_served_version(consensus: &Consensus) -> Result<(), String> {
    let replica = &consensus.inner.replica;
    let members = consensus.status().members;
    let responses = join_all(members.iter().map(|member| async {
        if member.peer.id == replica.identity.node_id {
            return Ok(());
        }
        replica.call::<MemberReport>(&member.peer, &Request::MemberReport, REPORT_TIMEOUT).await.map(drop)
    }));
    let mut too_old = Vec::new();
    let mut answering_voters = 0;
    for (member, response) in members.iter().zip(responses.await) {
        match response {
            Ok(()) => answering_voters += usize::from(member.is_voter),
            Err(CallFailed::Transport(error)) if error.is_peer_too_old() => {
                too_old.push(member.peer.info.name.as_str())
            }
            Err(_) => {}
        }
    }
    if !too_old.is_empty() {
        return Err(format!("install Konsul 1.1.0 or later on {}", too_old.join(", ")));
    }
    if answering_voters < majority(members.iter().filter(|member| member.is_voter).count()) {
        return Err("too few servers answer; start the others".to_owned());
    }
    // This node may only be behind.
    consensus.permit(Consistency::Leader).await.map_err(|error| chain(&error))?;
    if has_served_version(consensus) {
        return Ok(());
    }
    let raise = UpgradeCluster { target_version: VERSION_SERVED_MIN };
    if consensus.propose(&raise).await.map_err(|error| chain(&error))?.outcome {
        tracing::info!(to = VERSION_SERVED_MIN, "the cluster version was raised");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::NodeInfo;

    fn state(cluster_version: u32, binaries: &[Result<(&str, u32), &str>]) -> UpgradeState {
        let member = |(id, binary): (u64, &Result<(&str, u32), &str>)| MemberBinary {
            peer: Peer { id, info: NodeInfo { name: format!("n{id}"), ..NodeInfo::default() } },
            is_voter: true,
            binary: binary
                .map(|(version, newest)| BinaryInfo { version: version.to_owned(), supported_versions: (1, newest) })
                .map_err(str::to_owned),
        };
        UpgradeState { cluster_version, members: (1..).zip(binaries).map(member).collect() }
    }

    #[test]
    fn finalizing_waits_for_every_member_that_is_too_old_or_silent() {
        let new = || Ok(("0.2.0", 2));
        let all_new = state(1, &[new(), new(), new()]);
        assert_eq!((all_new.newest_supported_version(), all_new.blockers().len()), (2, 0));
        let old = state(1, &[new(), Ok(("0.1.0", 1)), new()]);
        assert_eq!(old.newest_supported_version(), 2);
        assert!(
            old.blockers()[0].starts_with("n2 runs 0.1.0, which supports cluster versions up to 1"),
            "{:?}",
            old.blockers()
        );
        let away = state(1, &[new(), new(), Err("it is down")]);
        assert!(away.blockers()[0].contains("the version of n3 is unknown: it is down"), "{:?}", away.blockers());
    }

    #[test]
    fn no_member_blocks_an_upgrade_if_there_is_none_to_finalize() {
        let away = state(2, &[Ok(("0.2.0", 2)), Err("it is down")]);
        assert_eq!((away.newest_supported_version(), away.blockers().len()), (2, 0));
        assert_eq!(state(3, &[Ok(("0.2.0", 2))]).newest_supported_version(), 3, "it never goes down");
    }
}
