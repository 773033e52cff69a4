//! Hosts that belong to the cluster: its members and agents. The leader registers their identity, address and health, and clients cannot
//! change these. Clients manage the services and checks that are registered there.

use super::body::NodeBody;
use crate::checks::is_agent_managed;
use crate::cluster::cluster_host::ClusterHost;
use crate::http::context::MemberContext;
use crate::http::protocol::error::ApiError;
use crate::raft::Consistency;
use konsul_state::{CatalogOp, CatalogRow, CatalogVerb, Node, SERF_HEALTH, TxnOp, View};

/// Refuses to remove a host of the cluster from the catalog. The leader would register it again at once, but without the services and checks
/// that programs have registered on that host.
pub(crate) async fn refuse_host_removal(context: &MemberContext, node: &str) -> Result<(), ApiError> {
    if find_cluster_host(context, &context.view(Consistency::Leader).await?, node)?.is_none() {
        return Ok(());
    }
    Err(ApiError::conflict(format!(
        "{node} is a member of the cluster and cannot be deregistered; deregister single services, or remove the \
             member with `konsulctl cluster remove {node}`"
    )))
}

/// Refuses to write or remove the check `serfHealth` on a host of the cluster. It shows whether the host is alive, and sessions depend on
/// it. Hosts that clients have registered may have a check with this id.
pub(crate) async fn refuse_serf_check_change(
    context: &MemberContext,
    node: &str,
    check_id: &str,
) -> Result<(), ApiError> {
    if !check_id.eq_ignore_ascii_case(SERF_HEALTH) {
        return Ok(());
    }
    if find_cluster_host(context, &context.view(Consistency::Leader).await?, node)?.is_none() {
        return Ok(());
    }
    Err(ApiError::conflict(format!(
        "{node} is a member of the cluster, which reports the check {SERF_HEALTH} itself; use another CheckID"
    )))
}

/// Returns whether a host of the cluster runs this check. Only that host removes it without its service.
pub(super) async fn is_check_run_by_host(
    context: &MemberContext,
    node: &str,
    check_id: &str,
) -> Result<bool, ApiError> {
    let view = context.view(Consistency::Leader).await?;
    let check = if check_id.is_empty() { None } else { view.check(node, check_id)? };
    let is_run = check.is_some_and(|row| is_agent_managed(row.value.origin) && !row.value.agent_run_spec.is_empty());
    Ok(is_run && find_cluster_host(context, &view, node)?.is_some())
}

/// Refuses a transaction that removes a host of the cluster, or that changes its check `serfHealth`.
pub(crate) async fn protect_hosts_in_txn(context: &MemberContext, ops: &[TxnOp<'_>]) -> Result<(), ApiError> {
    for op in ops {
        let TxnOp::Catalog(CatalogOp { verb, row }) = op else { continue };
        match (verb, row) {
            (CatalogVerb::Delete | CatalogVerb::DeleteCas(_), CatalogRow::Node(node)) => {
                refuse_host_removal(context, node.name).await?;
            }
            (CatalogVerb::Get, _) | (_, CatalogRow::Node(_) | CatalogRow::Service { .. }) => {}
            (_, CatalogRow::Check(check)) => refuse_serf_check_change(context, check.node, check.id).await?,
        }
    }
    Ok(())
}

/// Replaces the address in the request by that of the host, if the host belongs to the cluster. As in Consul, clients may send another
/// address, which has no effect.
pub(crate) fn keep_cluster_host_address(context: &MemberContext, node: &mut NodeBody) -> Result<(), ApiError> {
    let view = context.cluster.consensus.state().view()?;
    if let Some(known) = view.node(&node.name)?
        && find_cluster_host(context, &view, &node.name)?.is_some()
    {
        node.adopt_stored_identity(&known.value);
    }
    Ok(())
}

/// Refuses a registration that would give the name or the id of a host of the cluster to another host.
pub(super) fn refuse_identity_takeover(context: &MemberContext, view: &View, node: &Node<'_>) -> Result<(), ApiError> {
    let with_same_name = view.node(node.name)?.filter(|with_same_name| !with_same_name.value.id.is_empty());
    let with_same_id = view.node_with_id(node.id)?;
    for taken in with_same_name.iter().chain(&with_same_id).map(|row| &row.value) {
        if find_cluster_host(context, view, taken.name)?.is_some() {
            let name = node.name;
            let id = taken.id;
            let member = taken.name;
            let text = format!("Node name {name} is reserved by node {id} with name {member}, a member of the cluster");
            return Err(ApiError::conflict(text));
        }
    }
    Ok(())
}

fn find_cluster_host(context: &MemberContext, view: &View, node: &str) -> Result<Option<ClusterHost>, ApiError> {
    Ok(ClusterHost::find(&context.cluster.consensus, view, node)?)
}
