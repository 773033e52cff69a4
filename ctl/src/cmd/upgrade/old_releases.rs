//! Finds the servers, agents and linked datacenters to which this release would not talk, before an upgrade changes anything.

use super::nodes::NodeQueryRunner;
use crate::{client::path::Path, cluster::links, context::Context, exit::precondition_error};
use anyhow::Context as _;
use konsul_api::{
    catalog::{NodeKind, NodeOverview},
    text::escape_single_line,
    upgrade::{UpgradeStatus, is_supported_release},
};
use serde_json::Value;

/// The most hosts that the refusal names.
const NAMES_MAX: usize = 20;

/// Refuses the upgrade if it would cut off a part of the installation.
pub(super) async fn require_none(nodes: &NodeQueryRunner, context: &Context) -> anyhow::Result<()> {
    let response = nodes.query_cluster(&["--json", "upgrade", "status"]).await?;
    let status: UpgradeStatus = response
        .json()
        .with_context(|| format!("the versions of the servers are not known: {}", response.one_line_text()))?;
    let response = nodes.query_cluster(&["--json", "nodes"]).await?;
    let hosts: Vec<NodeOverview> = response
        .json()
        .with_context(|| format!("the versions of the agents are not known: {}", response.one_line_text()))?;
    let mut names = old_hosts(&status, &hosts);
    names.extend(old_datacenters(nodes, context).await);
    if names.is_empty() {
        return Ok(());
    }
    let more = if names.len() > NAMES_MAX { ", and others that `konsulctl upgrade status` lists" } else { "" };
    names.truncate(NAMES_MAX);
    Err(precondition_error(format!(
        "this release talks only to Konsul 1.1.0 and later; first upgrade to 1.1.0, or remove: {}{more}",
        escape_single_line(names.join(", ").as_bytes())
    )))
}

fn old_hosts(status: &UpgradeStatus, hosts: &[NodeOverview]) -> Vec<String> {
    let servers = status.members.iter().map(|member| ("server", &member.name, &member.version));
    let agents = hosts.iter().filter(|host| host.kind == NodeKind::Agent);
    let all = servers.chain(agents.map(|host| ("agent", &host.name, &host.version)));
    all.filter(|(_, _, version)| !version.as_deref().is_some_and(is_supported_release))
        .map(|(kind, name, version)| format!("the {kind} {name} ({})", version.as_deref().unwrap_or("unknown version")))
        .collect()
}

/// Returns the linked datacenters that are known to be too old, and warns of those that do not show their release.
async fn old_datacenters(nodes: &NodeQueryRunner, context: &Context) -> Vec<String> {
    let check_by_hand = |which: &str| {
        context.output.warn(&format!(
            "cannot tell whether {which} runs Konsul 1.1.0 or later; run `konsulctl upgrade status` there"
        ));
    };
    if nodes.via_host.is_some() {
        let response = nodes.query_cluster(&["--json", "cluster", "links"]).await;
        if !response.is_ok_and(|response| response.json::<Vec<Value>>().is_some_and(|links| links.is_empty())) {
            check_by_hand("each linked datacenter");
        }
        return Vec::new();
    }
    let Ok(links) = links::fetch_links(&context.client).await else {
        check_by_hand("each linked datacenter");
        return Vec::new();
    };
    let mut old = Vec::new();
    for link in links {
        // No route across a link names the release. But the servers are instances of `consul`, which have a `State` since 1.1.0.
        let path =
            Path::new("/v1/health/service/consul").with_flag("with-state", true).with_param("dc", &link.datacenter);
        match context.client.get::<Vec<Value>>(path).await.as_deref() {
            Ok([instance, ..]) if instance.get("State").is_none() => {
                old.push(format!("the linked datacenter {}", link.datacenter))
            }
            Ok([_, ..]) => {}
            Ok([]) | Err(_) => check_by_hand(&link.datacenter),
        }
    }
    old
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn servers_and_agents_before_1_1_0_are_named() {
        let member = |name, version| json!({"id": 1, "name": name, "voter": true, "version": version});
        let members = [member("n1", "2.0.0"), member("n2", "1.1.0"), member("n3", "1.0.0")];
        let status = json!({"cluster_version": 6, "newest": 8, "brings": [], "blocked": [], "members": members});
        let host = |name, kind, version: Option<&str>| json!({"name": name, "address": "", "status": "passing", "services": 0, "kind": kind, "version": version});
        let hosts = [
            host("n1", "server", None),
            host("a", "agent", Some("1.1.0")),
            host("b", "agent", Some("0.7.0")),
            host("c", "agent", None),
            host("db", "external", None),
        ];
        assert_eq!(
            old_hosts(&from_value(status).unwrap(), &hosts.map(|host| from_value(host).unwrap())),
            ["the server n3 (1.0.0)", "the agent b (0.7.0)", "the agent c (unknown version)"]
        );
    }
}
