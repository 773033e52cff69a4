//! Hosts that belong to the cluster: its members and agents. The leader registers their identity, address and health, and clients cannot
//! change these. Clients manage the services and checks that are registered there, except for those in the host's files.

use super::body::NodeBody;
use crate::checks::{DefinedByFile, is_agent_managed, is_check_of_file};
use crate::cluster::cluster_host::ClusterHost;
use crate::http::context::MemberContext;
use crate::http::protocol::error::ApiError;
use konsul_replication::raft::Consistency;
use konsul_state::{
    CatalogOp, CatalogRow, CatalogVerb, CheckStatus, Deregistration, Node, RegistrationOrigin, SERF_HEALTH, TxnFailure,
    TxnOp, View,
};

/// Refuses to remove a host of the cluster from the catalog. The leader would register it again at once, but without the services and checks
/// that programs have registered on that host.
pub(crate) async fn refuse_host_removal(context: &MemberContext, node: &str) -> Result<(), ApiError> {
    if find_cluster_host(context, &context.view(Consistency::Strong).await?, node)?.is_none() {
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
    if find_cluster_host(context, &context.view(Consistency::Strong).await?, node)?.is_none() {
        return Ok(());
    }
    Err(ApiError::conflict(format!(
        "{node} is a member of the cluster, which reports the check {SERF_HEALTH} itself; use another CheckID"
    )))
}

/// Returns the reason why only its host may remove this service or check; `None`: any client with the permission may. The reason shows that
/// the row exists, so the caller has to authorize the client first.
pub(super) fn removal_refusal(
    context: &MemberContext,
    view: &View,
    gone: &Deregistration<'_>,
) -> Result<Option<String>, ApiError> {
    let Deregistration { node, service_id, check_id } = *gone;
    if find_cluster_host(context, view, node)?.is_none() {
        return Ok(None);
    }
    if !service_id.is_empty() {
        let is_of_file =
            view.service(node, service_id)?.is_some_and(|row| row.value.origin == RegistrationOrigin::ConfigFile);
        // A lost host cannot remove its services. If it returns, it registers them again.
        let is_silent = view.check(node, SERF_HEALTH)?.is_some_and(|row| row.value.status == CheckStatus::Critical);
        return Ok((is_of_file && !is_silent).then(|| DefinedByFile::service(service_id).to_string()));
    }
    // Without its check, a dead service would count as healthy.
    Ok(match view.check(node, check_id)?.map(|row| row.value) {
        Some(check) if is_check_of_file(&check) => Some(DefinedByFile::check(check_id).to_string()),
        Some(check) if is_agent_managed(check.origin) && !check.agent_run_spec.is_empty() => {
            Some(format!("{node} runs the check {check_id:?}; deregister it on that host, or deregister its service"))
        }
        Some(_) | None => None,
    })
}

/// Returns a failure for each operation that has a [`removal_refusal`].
pub(crate) async fn refused_removals(context: &MemberContext, ops: &[TxnOp<'_>]) -> Result<Vec<TxnFailure>, ApiError> {
    let removals: Vec<_> = (0..).zip(ops).filter_map(|(op_index, op)| Some((op_index, removal(op)?))).collect();
    let mut failures = Vec::new();
    if !removals.is_empty() {
        let view = context.view(Consistency::Strong).await?;
        for (op_index, gone) in removals {
            failures.extend(removal_refusal(context, &view, &gone)?.map(|why| TxnFailure::other(op_index, why)));
        }
    }
    Ok(failures)
}

/// Returns the service or the check that this operation deletes.
fn removal<'o>(op: &TxnOp<'o>) -> Option<Deregistration<'o>> {
    let TxnOp::Catalog(CatalogOp { verb: CatalogVerb::Delete | CatalogVerb::DeleteCas(_), row }) = op else {
        return None;
    };
    match row {
        CatalogRow::Service { node, service } => Some(Deregistration { node, service_id: service.id, check_id: "" }),
        CatalogRow::Check(check) => Some(Deregistration { node: check.node, service_id: "", check_id: check.id }),
        CatalogRow::Node(_) => None,
    }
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
