//! Tests the rules with golden files: `testdata/<case>/inputs.json` and the expected plan. `UPDATE=1` rewrites them, and their diff
//! shows the effect of a changed rule.

use super::*;
use proptest::prelude::*;
use std::path::{Path, PathBuf};

/// The settings in which test cases differ from the defaults.
#[derive(Default, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Policy {
    min_quorum: u64,
    cleanup_dead_servers: Option<bool>,
}

impl Policy {
    fn config(&self) -> AutopilotConfig {
        let default = AutopilotConfig::default();
        let cleanup_dead_servers = self.cleanup_dead_servers.unwrap_or(default.cleanup_dead_servers);
        AutopilotConfig { min_quorum: self.min_quorum, cleanup_dead_servers, ..default }
    }
}

/// A test case as it is stored.
#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    /// The purpose of the case.
    #[serde(rename = "about")]
    _about: String,
    #[serde(default)]
    policy: Policy,
    now: u64,
    #[serde(flatten)]
    inputs: Inputs,
}

/// The text in the golden files.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.step {
            None => f.write_str("nothing to do\n")?,
            Some(Step::Flatten) => f.write_str("complete the previous change\n")?,
            Some(Step::HandOver { to }) => writeln!(f, "transfer leadership to {to}")?,
            Some(Step::Promote { id, demotes: Some(silent), .. }) => writeln!(f, "promote {id}, demote {silent}")?,
            Some(Step::Promote { id, replaces, .. }) if replaces.is_empty() => writeln!(f, "promote {id}")?,
            Some(Step::Promote { id, replaces, .. }) => writeln!(f, "promote {id} in place of {replaces:?}")?,
            Some(Step::Demote { id, .. }) => writeln!(f, "demote {id}")?,
            Some(Step::Remove { id, why }) => writeln!(f, "remove {id}: {}", why.as_str())?,
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "- {note}"))
    }
}

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src/leader/autopilot/testdata")
}

#[test]
fn every_case_matches_its_golden_plan() {
    let mut wrong = Vec::new();
    let mut cases: Vec<PathBuf> = directory().read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
    cases.sort();
    assert!(cases.len() >= 20, "only {} cases were found", cases.len());
    for case in cases {
        let text = std::fs::read_to_string(case.join("inputs.json")).unwrap();
        let read: Case = serde_json::from_str(&text).unwrap_or_else(|e| panic!("{}: {e}", case.display()));
        let found = plan(&read.policy.config(), &read.inputs, read.now).to_string();
        let golden = case.join("plan.golden");
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(&golden, &found).unwrap();
        }
        let expected = std::fs::read_to_string(&golden).unwrap_or_default();
        if found != expected {
            wrong.push(format!("{}:\nexpected:\n{expected}found:\n{found}", case.display()));
        }
    }
    assert!(wrong.is_empty(), "{}\nUPDATE=1 writes them again", wrong.join("\n"));
}

fn servers() -> impl Strategy<Value = Vec<Server>> {
    let names = prop::sample::select(vec!["a", "b", "c", "d"]);
    let flags = prop::array::uniform4(prop::bool::weighted(0.3));
    let server = (names, prop::bool::weighted(0.7), flags, 0u64..100_000, 0u64..100_000);
    prop::collection::vec(server, 1..8).prop_map(|servers| {
        let made = servers.into_iter().zip(1..).map(|((name, voter, flags, stable_since, heard_at), id)| {
            let [stays_learner, retired, ill, stopping] = flags;
            let (name, leader) = (name.to_owned(), id == 1);
            let (voter, healthy) = (voter || leader, !ill || leader);
            Server {
                id,
                name,
                voter,
                leader,
                stays_learner,
                retired,
                replaced: false,
                missed: false,
                stopping,
                healthy,
                stable_since,
                heard_at,
            }
        });
        made.collect()
    })
}

proptest! {
    /// Checks the three guarantees of this module for arbitrary members.
    #[test]
    fn no_plan_breaks_a_promise(servers in servers(), configured_voters in 0usize..8, min_quorum in 0u64..6, cleanup: bool) {
        let policy = AutopilotConfig { min_quorum, cleanup_dead_servers: cleanup, ..AutopilotConfig::default() };
        let inputs = Inputs { configured_voters, joint: false, settled: true, servers };
        let before: BTreeSet<u64> = inputs.voters().map(|voter| voter.id).collect();
        let healthy = |id: &u64| inputs.servers.iter().any(|server| server.id == *id && server.healthy);
        let after: BTreeSet<u64> = match plan(&policy, &inputs, 100_000).step {
            None | Some(Step::Flatten | Step::HandOver { .. }) => before.clone(),
            Some(Step::Promote { id, replaces, demotes }) => {
                let promoted = inputs.servers.iter().find(|server| server.id == id).unwrap();
                prop_assert!(promoted.healthy && !promoted.voter && !promoted.stays_learner && !promoted.retired);
                prop_assert!(!promoted.stopping);
                let gone: BTreeSet<u64> = replaces.into_iter().chain(demotes).collect();
                prop_assert!(gone.is_subset(&before) && !gone.contains(&1));
                before.difference(&gone).copied().chain([id]).collect()
            }
            Some(Step::Demote { id, .. }) => {
                let left: BTreeSet<u64> = before.iter().copied().filter(|voter| *voter != id).collect();
                prop_assert!(id != 1 && left.len() + 1 == before.len(), "the leader keeps its vote");
                prop_assert!(left.len() >= voters_min(&policy, configured_voters, before.len()), "{} voters left", left.len());
                prop_assert!(left.iter().filter(|id| healthy(id)).count() >= majority(left.len()));
                left
            }
            Some(Step::Remove { id, why }) => {
                let left: BTreeSet<u64> = before.iter().copied().filter(|voter| *voter != id).collect();
                prop_assert!(id != 1, "the leader is never removed by itself");
                prop_assert!(why != RemovalReason::Dead || left == before, "a silent voter loses its vote first");
                if left != before {
                    prop_assert!(left.iter().filter(|id| healthy(id)).count() >= majority(left.len()));
                }
                left
            }
        };
        prop_assert!(!after.is_empty());
        prop_assert!(after.len() + 1 >= before.len() || inputs.servers.len() > after.len(), "one at a time");
    }

    /// Checks that repeatedly applying the plan reaches a state without further steps.
    #[test]
    fn rounds_come_to_rest(servers in servers(), configured_voters in 0usize..8) {
        let policy = AutopilotConfig::default();
        let mut inputs = Inputs { configured_voters, joint: false, settled: true, servers };
        for round in 0.. {
            prop_assert!(round < 32, "it never rests: {inputs:?}");
            match plan(&policy, &inputs, 200_000).step {
                None => break,
                Some(Step::Flatten) => inputs.joint = false,
                Some(Step::HandOver { to }) => {
                    inputs.servers.iter_mut().for_each(|server| server.leader = server.id == to);
                }
                Some(Step::Promote { id, replaces, demotes }) => {
                    inputs.servers.retain(|server| !replaces.contains(&server.id));
                    for server in &mut inputs.servers {
                        server.voter = (server.voter || server.id == id) && Some(server.id) != demotes;
                    }
                }
                Some(Step::Demote { id, .. }) => {
                    inputs.servers.iter_mut().filter(|server| server.id == id).for_each(|server| server.voter = false);
                }
                Some(Step::Remove { id, .. }) => inputs.servers.retain(|server| server.id != id),
            }
        }
    }
}
