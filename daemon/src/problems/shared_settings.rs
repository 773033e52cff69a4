//! The settings of `konsul.toml` that should be equal on all voters. Each member records its own, as it does for those of backups.

use crate::backup::{ReportError, decode_or_default, update_record};
use konsul_api::cluster::Member;
use konsul_api::problems::{Explanation, Problem, ProblemReason, Severity};
use konsul_replication::clock::ticks::next_tick;
use konsul_replication::raft::Consensus;
use konsul_replication::telemetry::chain;
use konsul_state::{StateError, VERSION_OF_SAFE_DEFAULTS, View, encode_versioned, fields};
use std::time::Duration;
use tokio::sync::watch;

const RECORD_KEY: &[u8] = b"server-settings";
const RECORD_VERSION: u8 = 1;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A key with its value in force.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SharedSetting {
    pub(crate) key: String,
    pub(crate) value: String,
}

fields!(SharedSetting { key, value });

#[derive(Debug, Clone, PartialEq, Eq)]
struct MemberSettings {
    node_id: u64,
    settings: Vec<SharedSetting>,
}

fields!(MemberSettings { node_id, settings });

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct SettingsRecord {
    /// In the order of the ids.
    members: Vec<MemberSettings>,
}

fields!(SettingsRecord { members });

/// Keeps the settings of this member in the record. Never returns.
pub(crate) async fn record_shared_settings(consensus: Consensus, in_force: watch::Receiver<Vec<SharedSetting>>) {
    loop {
        let settings = in_force.borrow().clone();
        // A single server has nothing to compare.
        if consensus.status().members.len() > 1
            && let Err(error) = record(&consensus, settings).await
        {
            tracing::debug!(error = chain(&error), "the settings of this node were not recorded; it tries again");
        }
        next_tick(POLL_INTERVAL).await;
    }
}

/// Writes nothing to the log if the settings are known.
async fn record(consensus: &Consensus, mut settings: Vec<SharedSetting>) -> Result<(), ReportError> {
    // 1.1.0 has another default, so a difference during the upgrade is no mistake.
    if consensus.require_cluster_version(VERSION_OF_SAFE_DEFAULTS).is_err() {
        settings.retain(|setting| setting.key != "http.default_consistency");
    }
    let own = MemberSettings { node_id: consensus.identity().node_id, settings };
    update_record(consensus, RECORD_KEY, |stored| record_with(&own, stored, consensus)).await
}

/// Returns the encoded record with these settings and without former members; `None`: it has them already.
fn record_with(
    own: &MemberSettings,
    stored: Option<&[u8]>,
    consensus: &Consensus,
) -> Result<Option<Vec<u8>>, StateError> {
    let mut record: SettingsRecord = decode_or_default(RECORD_VERSION, stored)?;
    if record.members.contains(own) {
        return Ok(None);
    }
    record.members.retain(|member| member.node_id != own.node_id && consensus.member(member.node_id).is_some());
    record.members.push(own.clone());
    record.members.sort_by_key(|member| member.node_id);
    Ok(Some(encode_versioned(RECORD_VERSION, &record)))
}

/// Returns one problem for each voter with other settings than most voters have.
pub(super) fn find_problems(view: &View, members: &[Member]) -> Result<Vec<Problem>, StateError> {
    let stored = view.cluster_record(RECORD_KEY)?.map(|(record, _)| record);
    let record: SettingsRecord = decode_or_default(RECORD_VERSION, stored)?;
    let voters = record.members.iter().filter_map(|reported| {
        let member = members.iter().find(|member| member.id == reported.node_id && member.voter)?;
        Some(Voter { name: &member.name, settings: &reported.settings })
    });
    Ok(mismatches(&voters.collect::<Vec<_>>()))
}

struct Voter<'r> {
    name: &'r str,
    settings: &'r [SharedSetting],
}

impl Voter<'_> {
    fn value(&self, key: &str) -> Option<&str> {
        self.settings.iter().find(|setting| setting.key == key).map(|setting| setting.value.as_str())
    }
}

fn mismatches(voters: &[Voter<'_>]) -> Vec<Problem> {
    voters.iter().filter_map(|voter| mismatch(voter, voters)).collect()
}

fn mismatch(voter: &Voter<'_>, voters: &[Voter<'_>]) -> Option<Problem> {
    let mut keys = Vec::new();
    let mut causes = Vec::new();
    for SharedSetting { key, value } in voter.settings {
        if let Some((model, usual)) = usual_value(key, voters)
            && usual != value
        {
            keys.push(key.as_str());
            causes.push(format!("{key} is {value}, but {usual} on {model}"));
        }
    }
    if keys.is_empty() {
        return None;
    }
    let name = voter.name;
    let text = format!("{name} differs from other servers in {}", keys.join(", "));
    Some(Problem {
        name: name.to_owned(),
        hosts: vec![name.to_owned()],
        explanation: Explanation { cause: causes.join("; "), ..Explanation::default() },
        ..Problem::new(format!("settings/{name}"), ProblemReason::SettingsDiffer, Severity::Warning, text)
    })
}

/// Returns the name of a voter that has the most frequent value of this key, and that value. In a tie, the first voter decides.
fn usual_value<'v>(key: &str, voters: &'v [Voter<'_>]) -> Option<(&'v str, &'v str)> {
    let known = voters.iter().filter_map(|voter| Some((voter.name, voter.value(key)?)));
    let user_count = |value: &str| known.clone().filter(|(_, other)| *other == value).count();
    // Of several maxima, the last one is returned.
    known.clone().rev().max_by_key(|(_, value)| user_count(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn setting(key: &str, value: &str) -> SharedSetting {
        SharedSetting { key: key.to_owned(), value: value.to_owned() }
    }

    #[test]
    fn the_majority_decides_each_key_and_a_key_that_a_version_lacks_is_no_difference() {
        let n1 = [setting("a", "1"), setting("b", "2"), setting("new", "1")];
        let [n2, n3] = [[setting("a", "2"), setting("b", "2")], [setting("a", "2"), setting("b", "3")]];
        let voters = [("n1", &n1[..]), ("n2", &n2), ("n3", &n3)].map(|(name, settings)| Voter { name, settings });
        let causes = |voters| mismatches(voters).into_iter().map(|it| it.explanation.cause).collect::<Vec<_>>();
        assert_eq!(causes(&voters), ["a is 1, but 2 on n2", "b is 3, but 2 on n1"]);
        assert_eq!(causes(&voters[1..]), ["b is 3, but 2 on n2"]);
    }

    #[test]
    fn the_version_1_encoding_is_stable() {
        let record = SettingsRecord { members: vec![MemberSettings { node_id: 2, settings: vec![setting("k", "v")] }] };
        assert_eq!(encode_versioned(RECORD_VERSION, &record), b"\x01\x01\x02\x01\x01k\x01v");
    }
}
