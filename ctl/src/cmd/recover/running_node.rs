//! Describes the node of this host while it runs, from its status: the data of a running node cannot be read.

use super::node::LocalNodeArgs;
use crate::context::Context;
use konsul_api::{
    archive::ArchivedMember,
    cluster::{ClusterStatus, Member},
    recover::{LogPosition, PreRecoverySurvey, StoppedNode},
};

/// Returns the node and the replies of the other members. Returns `None` if this client gets no status from the node of this host.
pub(super) async fn inspect(
    node: &LocalNodeArgs,
    context: &Context,
) -> anyhow::Result<Option<(StoppedNode, PreRecoverySurvey)>> {
    let status: ClusterStatus = context.client.get("/v1/cluster/status").await.unwrap_or_default();
    let members: Vec<ArchivedMember> = status.members.iter().map(archived_member).collect();
    // Without a status, this still refuses a host that is not a member, before its service is stopped.
    let survey = node.survey_members(&members)?;
    if members.is_empty() || status.cluster_id != survey.cluster_id || status.node.id != survey.node_id {
        return Ok(None);
    }
    let here = StoppedNode {
        data_dir: survey.data_dir.clone(),
        name: status.node.name,
        node_id: survey.node_id,
        cluster_id: status.cluster_id,
        epoch: survey.epoch,
        term: status.node.term,
        // The last entry may be of an earlier term. That can only hide a refusal, which the check after the stop then finds.
        last: LogPosition { term: status.node.term, index: status.node.last_log_index },
        committed: status.node.commit_index,
        snapshot: status.node.snapshot_index,
        members,
        damage: None,
        left_behind: None,
    };
    Ok(Some((here, survey)))
}

fn archived_member(member: &Member) -> ArchivedMember {
    ArchivedMember { id: member.id, name: member.name.clone(), rpc: member.rpc.clone(), voter: member.voter }
}
