//! A member answers the requests of its own host from what it knows of the cluster.

pub(crate) mod members;
pub(crate) mod permissions;

use crate::acl::AclGuard;
use crate::http::agent_api::{AgentApiContext, ApiFuture, HostChange, ServerApi, ServiceOrCheck};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::ApiError;
use crate::http::routes::catalog::own_node;
use crate::http::routes::cluster::membership;
use konsul_api::agent::{AgentMember, AgentSelf};
use konsul_api::node_name::find_by_name;
use konsul_replication::raft::{MembershipOp, MembershipRequest};
use konsul_state::{AclMode, CatalogTable, RegistrationOrigin, RowLimit, StateError, View};
use permissions::PermissionChecker;

impl MemberContext {
    /// Returns the parts for handlers of requests about this host.
    pub(crate) fn agent_api_context(&self) -> AgentApiContext<'_> {
        let MemberContext { host, host_checks, large_reader, stop, .. } = self;
        AgentApiContext { host, host_checks, servers: self, workers: &large_reader.large_responses.workers, stop }
    }
}

impl ServerApi for MemberContext {
    fn cached_permissions<'a>(&'a self, request: &'a ApiRequest<'a>) -> ApiFuture<'a, AclGuard> {
        Box::pin(async move { self.acl_guard(request) })
    }

    fn fresh_permissions<'a>(&'a self, request: &'a ApiRequest<'a>) -> ApiFuture<'a, AclGuard> {
        Box::pin(self.fresh_acl_guard(request))
    }

    fn has_access_control<'a>(&'a self, _: &'a ApiRequest<'a>) -> ApiFuture<'a, bool> {
        Box::pin(async move { Ok(self.cluster.consensus.state().view()?.acl_mode()? != AclMode::Off) })
    }

    fn authorize_changes<'a>(
        &'a self,
        request: &'a ApiRequest<'a>,
        changes: &'a [HostChange<'a>],
    ) -> ApiFuture<'a, ()> {
        Box::pin(async move {
            if changes.iter().any(|change| change.adds_rows()) {
                own_node::wait_until_registered(self, &self.host.node_name).await?;
            }
            // Clients report often, so the leader is not asked.
            let is_report = changes.iter().all(|change| change.is_status_report());
            let guard = if is_report { self.acl_guard(request)? } else { self.fresh_acl_guard(request).await? };
            if guard.allows_all() {
                return Ok(());
            }
            let host_registrations = self.cluster.consensus.state().view()?;
            PermissionChecker { guard, host_registrations, host: &self.host.node_name }.check(changes)
        })
    }

    fn refuse_if_on_other_host<'a>(
        &'a self,
        request: &'a ApiRequest<'a>,
        target: ServiceOrCheck<'a>,
    ) -> ApiFuture<'a, ()> {
        Box::pin(async move { refuse_if_on_other_host(self, request, target) })
    }

    fn describe_self(&self) -> ApiFuture<'_, AgentSelf> {
        Box::pin(async move { members::describe_self(self) })
    }

    fn members<'a>(&'a self, _: &'a ApiRequest<'a>) -> ApiFuture<'a, Vec<AgentMember>> {
        Box::pin(members::list_servers_and_agents(self))
    }

    fn remove_host<'a>(&'a self, request: &'a ApiRequest<'a>, member: Option<&'a str>) -> ApiFuture<'a, ()> {
        Box::pin(async move {
            let consensus = &self.cluster.consensus;
            let (op, node) = match member {
                Some(name) => {
                    members::require_failed_host(&members::list_servers_and_agents(self).await?, name)?;
                    let servers = consensus.status().members;
                    let Some(server) = find_by_name(&servers, name, |server| &server.peer.info.name) else {
                        return membership::remove_agent(self, request, name).await;
                    };
                    (MembershipOp::Remove, server.peer.id)
                }
                None => (MembershipOp::Leave, consensus.identity().node_id),
            };
            let change = MembershipRequest { op, node_id_or_name: node.to_string(), force: false };
            membership::apply_change(self, request, change).await?;
            Ok(())
        })
    }

    fn update_metrics(&self) {
        self.cluster.consensus.update_gauges();
        update_catalog_metrics(self);
    }
}

impl ServiceOrCheck<'_> {
    /// Returns whether it was registered with the agent of this host, and the client has the permission to know that.
    fn is_on_host(self, view: &View, host: &str, guard: &AclGuard) -> Result<bool, StateError> {
        Ok(match self {
            ServiceOrCheck::Service(id) => view.service(host, id)?.is_some_and(|row| {
                row.value.origin == RegistrationOrigin::Agent
                    && guard.may_see_node(host)
                    && guard.may_see_service(row.value.name)
            }),
            ServiceOrCheck::Check(id) => view
                .check(host, id)?
                .is_some_and(|row| row.value.origin == RegistrationOrigin::Agent && guard.may_see_check(&row.value)),
        })
    }
}

/// The most hosts that an error names.
const HOSTS_IN_ERROR_MAX: usize = 3;

/// Fails if the service or check is registered on another host than that of the client. A program that uses several nodes may register at
/// one node and deregister at another. If that request seemed to succeed, the instance would stay registered.
fn refuse_if_on_other_host(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    target: ServiceOrCheck<'_>,
) -> Result<(), ApiError> {
    let view = context.cluster.consensus.state().view()?;
    let client_host = request.node_name;
    let guard = context.cluster.acl.guard_for(&request.caller, &view)?;
    let mut hosts = Vec::new();
    for node in view.nodes()? {
        let host = node.value.name;
        if hosts.len() < HOSTS_IN_ERROR_MAX
            && !host.eq_ignore_ascii_case(client_host)
            && target.is_on_host(&view, host, &guard)?
        {
            hosts.push(host.to_owned());
        }
    }
    if hosts.is_empty() {
        return Ok(());
    }
    let (kind, id) = target.kind_and_id();
    let hosts = hosts.join(", ");
    let text = format!(
        "Unknown {kind} ID {id:?} on host {client_host}. It is registered on: {hosts}. Send the request to the node there."
    );
    Err(ApiError::not_found(text))
}

/// Updates the metrics of the catalog. If the state cannot be read, they keep their values until the next scrape.
fn update_catalog_metrics(context: &MemberContext) {
    let updated = context.cluster.consensus.state().view().and_then(|view| set_catalog_gauges(context, &view));
    if let Err(error) = updated {
        tracing::debug!(%error, "the metrics of the catalog could not be updated");
    }
}

fn set_catalog_gauges(context: &MemberContext, view: &View) -> Result<(), StateError> {
    let metrics = &context.host.metrics.http.catalog;
    metrics.nodes.set(view.node_count()?);
    metrics.services.set(view.service_name_count()?);
    metrics.instances.set(view.total_instance_count()?);
    let now_ms = context.host.clock.wall().as_millis();
    for limit in RowLimit::ALL {
        metrics.set_object_count(limit, view.limited_row_count(limit, now_ms)?);
    }
    metrics.count_checks(view.catalog_index(CatalogTable::Checks)?.get(), || view.check_counts_by_status())
}
