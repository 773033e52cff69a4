//! Preconditions that are checked before the first node is changed.

use super::{
    install_method::{self, InstallMethod},
    nodes::{Node, NodeQueryRunner},
    ssh_runner::{self, SshRunner},
};
use crate::{exit::precondition_error, format::duration::now_ms, precondition};
use anyhow::Context as _;
use konsul_api::{
    archive::BackupStatus,
    cluster::{ClusterStatus, Member},
    time::{millis, parse_rfc3339},
};
use std::{collections::BTreeMap, time::Duration};

/// A cluster with fewer voters stops while one of them restarts.
const VOTERS_MIN: usize = 3;

/// Returns the status of the cluster, if a server answers and there is a leader.
pub(super) async fn fetch_status_with_leader(nodes: &NodeQueryRunner) -> anyhow::Result<ClusterStatus> {
    let response = nodes.query_cluster(&["--json", "cluster", "status"]).await?;
    let status: ClusterStatus =
        response.json().ok_or_else(|| precondition::servers_unreachable_error(&response.one_line_text()))?;
    precondition::require_leader(&status)?;
    Ok(status)
}

pub(super) async fn fetch_members(nodes: &NodeQueryRunner) -> anyhow::Result<Vec<Member>> {
    let response = nodes.query_cluster(&["--json", "cluster", "peers"]).await?;
    response.json().with_context(|| format!("the members are not known: {}", response.one_line_text()))
}

/// Checks that the upgrade can address each node. With packages over ssh, the two versions must differ, and each host must have one of
/// them. In all other cases, each node needs an HTTP address of its own.
pub(super) async fn require_reachable(
    all: &[&Node],
    change: &InstallMethod,
    nodes: &NodeQueryRunner,
) -> anyhow::Result<()> {
    match (change, &nodes.ssh) {
        (InstallMethod::Packages { new, old }, Some(hosts)) => {
            let new = install_method::package_version(new).await?;
            let old = install_method::package_version(old).await?;
            if new == old {
                return Err(precondition_error(format!("both packages are of version {new}")));
            }
            for node in all {
                require_known_package(node, &new, &old, hosts).await?;
            }
            Ok(())
        }
        _ => require_distinct_addresses(all),
    }
}

/// Checks that the host runs the old package, to which a rollback would return, or already the new one.
async fn require_known_package(node: &Node, new: &str, old: &str, hosts: &SshRunner) -> anyhow::Result<()> {
    let Node { name, host, .. } = node;
    hosts.check_login(host, Some(name)).await?;
    let query = ["dpkg-query", "--show", "--showformat=${Version}", "konsul"];
    let result = ssh_runner::run_for_output(hosts.root_command(host, &query)).await?;
    if !result.status.success() {
        return Err(precondition_error(format!(
            "{name} ({host}) does not have the package konsul; use --upgrade and --rollback"
        )));
    }
    let installed = String::from_utf8_lossy(&result.stdout).trim().to_owned();
    if installed == old || installed == new {
        return Ok(());
    }
    Err(precondition_error(format!(
        "{name} has konsul {installed}, but the package for a rollback is {old}: use the one of {installed} with \
         --old-package"
    )))
}

/// Checks that every node has its own address, because otherwise the response of another node would look like its own.
fn require_distinct_addresses(all: &[&Node]) -> anyhow::Result<()> {
    let mut by_address: BTreeMap<&str, usize> = BTreeMap::new();
    for node in all {
        *by_address.entry(&node.http).or_default() += 1;
    }
    let Some((address, _)) = by_address.into_iter().find(|(address, nodes)| *nodes > 1 || address.is_empty()) else {
        return Ok(());
    };
    let fault = match address {
        "" => "a node announces no HTTP address".to_owned(),
        shared => format!("several nodes announce the address {shared}"),
    };
    Err(precondition_error(format!(
        "{fault}: set http.listen or http.advertise on each node, or use --package, which queries them over ssh"
    )))
}

/// Checks that the cluster survives the restart of one node, and that all nodes are healthy.
pub(super) async fn require_healthy(members: &[Member], nodes: &NodeQueryRunner) -> anyhow::Result<()> {
    let voters = members.iter().filter(|member| member.voter).count();
    if voters < VOTERS_MIN {
        let text =
            format!("{voters} voters: the cluster stops while one of them restarts; add nodes, or upgrade manually");
        return Err(precondition_error(text));
    }
    let response = nodes.query_cluster(&["autopilot", "health"]).await?;
    if !response.is_success() {
        return Err(precondition_error(format!(
            "not every node is healthy: {}; see konsulctl autopilot health",
            response.one_line_text()
        )));
    }
    Ok(())
}

/// Checks that all nodes have the same state. It asks a node the way the upgrade does later, so that a missing permission shows now.
pub(super) async fn require_equal_states(node: &Node, nodes: &NodeQueryRunner) -> anyhow::Result<()> {
    let response = nodes.query(node, &["cluster", "compare"]).await?;
    if !response.is_success() {
        let text =
            format!("{} cannot confirm that the nodes hold the same state: {}", node.name, response.one_line_text());
        return Err(precondition_error(text));
    }
    Ok(())
}

/// Checks that a backup was verified within this time. With 0, no backup is required.
pub(super) async fn require_recent_backup(age_max: Duration, nodes: &NodeQueryRunner) -> anyhow::Result<()> {
    if age_max.is_zero() {
        return Ok(());
    }
    let status: BackupStatus = nodes.query_cluster(&["--json", "snapshot", "status"]).await?.json().unwrap_or_default();
    let verified = [status.verified, status.verified_copy].into_iter().flatten().map(|backup| backup.time).max();
    // A clock that is ahead of this one makes the backup look younger.
    let age_ms = verified.as_deref().and_then(parse_rfc3339).map(|time_ms| now_ms().saturating_sub(time_ms));
    if age_ms.is_some_and(|age_ms| age_ms <= millis(age_max)) {
        return Ok(());
    }
    let within = age_max.as_secs();
    let last = verified.as_deref().unwrap_or("never");
    Err(precondition_error(format!(
        "no backup was verified within {within} s (the last: {last}); run: konsulctl snapshot backup; or skip this \
         check with --backup-age 0"
    )))
}
