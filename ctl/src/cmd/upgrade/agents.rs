//! The versions of the agents. An upgrade of the servers does not change them.

use crate::output::count_with_noun;
use konsul_api::{
    catalog::{NodeKind, NodeOverview},
    number::to_u64,
    upgrade::is_supported_release,
};
use serde::Serialize;
use std::collections::BTreeMap;

/// The most names for one version.
const NAMES_PER_VERSION_MAX: usize = 10;
/// Stands for the version of an agent that has reported none.
const UNKNOWN_VERSION: &str = "unknown";

/// The agents of a cluster.
#[derive(Debug, Serialize)]
pub(super) enum AgentVersions {
    /// The names of the agents by the version that each of them reported last.
    #[serde(rename = "agents")]
    Known(BTreeMap<String, Vec<String>>),
    /// The reason why the cluster did not list them.
    #[serde(rename = "agents_unknown")]
    Unknown(String),
}

impl AgentVersions {
    /// Selects the agents from all hosts of the catalog.
    pub(super) fn from_hosts(hosts: Vec<NodeOverview>) -> Self {
        let mut by_version: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for host in hosts.into_iter().filter(|host| host.kind == NodeKind::Agent) {
            by_version.entry(host.version.unwrap_or_else(|| UNKNOWN_VERSION.to_owned())).or_default().push(host.name);
        }
        Self::Known(by_version)
    }

    /// Returns one line for each version, or `None` if the cluster has no agents.
    pub(super) fn describe(&self) -> Option<String> {
        match self {
            Self::Known(by_version) if by_version.is_empty() => None,
            Self::Known(by_version) => {
                let lines = by_version.iter().map(|(version, names)| describe_version(version, names));
                Some(lines.collect::<Vec<_>>().join("\n"))
            }
            Self::Unknown(why) => Some(format!("the versions of the agents are unknown: {why}")),
        }
    }
}

fn describe_version(version: &str, names: &[String]) -> String {
    let count = count_with_noun(to_u64(names.len()), "agent");
    let shown = names[..names.len().min(NAMES_PER_VERSION_MAX)].join(", ");
    let more = if names.len() > NAMES_PER_VERSION_MAX { ", and others that `konsulctl nodes` lists" } else { "" };
    let is_too_old = version != UNKNOWN_VERSION && !is_supported_release(version);
    let verdict = if is_too_old { " (too old: this release needs 1.1.0 or later)" } else { "" };
    konsul_api::text::escape_single_line(format!("version {version} on {count}: {shown}{more}{verdict}").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn host(name: &str, kind: &str, version: Option<&str>) -> NodeOverview {
        let host = json!({ "name": name, "address": "", "status": "passing", "services": 0, "kind": kind, "version": version });
        serde_json::from_value(host).expect("a host")
    }

    #[test]
    fn the_version_summary_groups_agents_by_version_and_omits_other_hosts() {
        let others = vec![host("n1", "server", None), host("db", "external", None)];
        assert_eq!(AgentVersions::from_hosts(others.clone()).describe(), None);
        let mut hosts = [others, vec![host("old", "agent", Some("1.1.0")), host("new", "agent", None)]].concat();
        let text = AgentVersions::from_hosts(hosts.clone()).describe();
        assert_eq!(text.as_deref(), Some("version 1.1.0 on 1 agent: old\nversion unknown on 1 agent: new"));
        hosts.extend((0..NAMES_PER_VERSION_MAX).map(|n| host(&format!("a{n}"), "agent", Some("1.1.0"))));
        let text = AgentVersions::from_hosts(hosts).describe().expect("agents");
        assert!(text.starts_with("version 1.1.0 on 11 agents: old, a0,") && text.contains("a8, and others"), "{text}");
    }

    #[test]
    fn an_agent_before_1_1_0_is_called_too_old() {
        let text = AgentVersions::from_hosts(vec![host("n4", "agent", Some("1.0.0"))]).describe().expect("agents");
        assert_eq!(text, "version 1.0.0 on 1 agent: n4 (too old: this release needs 1.1.0 or later)");
    }
}
