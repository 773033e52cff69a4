//! What a running cluster says about itself and its backups, before a restore.

use super::report;
use crate::context::Context;
use konsul_api::{
    archive::CompletedBackup,
    cluster::{ClusterStatus, Member},
};

/// The cluster of the node that was asked.
#[derive(Debug)]
pub(crate) struct LiveClusterInfo {
    pub(crate) cluster_id: String,
    pub(crate) epoch: Option<u32>,
    /// The name of the node.
    pub(crate) node_name: String,
    /// The names of the other members. That of the leader says so.
    pub(crate) other_members: Vec<String>,
    /// The newest backup that was reported to the cluster.
    pub(crate) last_backup: Option<CompletedBackup>,
    /// The last log entry that the cluster has applied, or `None` if no leader confirms it.
    pub(crate) applied_index: Option<u64>,
}

impl LiveClusterInfo {
    /// Returns `None` if no node answers, or if the node is in no cluster.
    pub(crate) async fn fetch(context: &Context) -> Option<Self> {
        let fetch_status = async || context.client.get::<ClusterStatus>("/v1/cluster/status").await.ok();
        let before = fetch_status().await?;
        if before.cluster_id.is_empty() {
            return None;
        }
        // Before a node returns the reports, it applies everything that the leader has committed. So a second status from the same node
        // has a current index.
        let reports = if before.leader.is_some() { report::cluster_status(context).await.ok() } else { None };
        let applied_index = match fetch_status().await {
            Some(after) if reports.is_some() && after.node.id == before.node.id => Some(after.node.applied_index),
            Some(_) | None => None,
        };
        let leader = before.leader.map(|leader| leader.id);
        let others = before.members.into_iter().filter(|member| member.id != before.node.id);
        let named = |member: Member| {
            if Some(member.id) == leader { format!("{} (the leader now)", member.name) } else { member.name }
        };
        Some(Self {
            other_members: others.map(named).collect(),
            last_backup: reports.and_then(|reports| reports.on_shelf.or(reports.saved)),
            applied_index,
            cluster_id: before.cluster_id,
            epoch: before.epoch,
            node_name: before.node.name,
        })
    }
}
