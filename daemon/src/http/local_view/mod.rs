//! A member answers the requests of its own host from what it knows of the cluster.

pub(crate) mod members;
pub(crate) mod rights;

use crate::acl::Guard;
use crate::http::context::{ApiRequest, Context};
use crate::http::protocol::error::ApiError;
use crate::http::routes::catalog::own_node;
use crate::http::routes::cluster::membership;
use crate::http::servers::{AgentContext, Answer, HostChange, Servers, Sought};
use crate::raft::{MembershipOp, MembershipRequest};
use konsul_api::agent::{AgentMember, AgentSelf};
use konsul_state::{AclMode, CatalogTable, Origin, StateError, View};
use rights::RightsChecker;

impl Context {
    /// Returns the parts for handlers of requests about this host.
    pub(crate) fn of_agent(&self) -> AgentContext<'_> {
        let Context { host, agent, reader, stop, .. } = self;
        AgentContext { host, agent, servers: self, workers: &reader.large.workers, stop }
    }
}

impl Servers for Context {
    fn known_rights<'a>(&'a self, request: &'a ApiRequest<'a>) -> Answer<'a, Guard> {
        Box::pin(async move { self.guard(request) })
    }

    fn rights<'a>(&'a self, request: &'a ApiRequest<'a>) -> Answer<'a, Guard> {
        Box::pin(self.fresh_guard(request))
    }

    fn has_access_control<'a>(&'a self, _: &'a ApiRequest<'a>) -> Answer<'a, bool> {
        Box::pin(async move { Ok(self.cluster.consensus.state().view()?.acl_mode()? != AclMode::Off) })
    }

    fn allow<'a>(&'a self, request: &'a ApiRequest<'a>, changes: &'a [HostChange<'a>]) -> Answer<'a, ()> {
        Box::pin(async move {
            if changes.iter().any(|change| change.adds_rows()) {
                own_node::wait(self, &self.host.node_name).await?;
            }
            // Clients report often, so the leader is not asked.
            let is_report = changes.iter().all(|change| change.is_report());
            let guard = if is_report { self.guard(request)? } else { self.fresh_guard(request).await? };
            if guard.is_open() {
                return Ok(());
            }
            let rows = self.cluster.consensus.state().view()?;
            RightsChecker { guard, rows, host: &self.host.node_name }.check(changes)
        })
    }

    fn refuse_elsewhere<'a>(&'a self, request: &'a ApiRequest<'a>, sought: Sought<'a>) -> Answer<'a, ()> {
        Box::pin(async move { refuse_elsewhere(self, request, sought) })
    }

    fn describe(&self) -> Answer<'_, AgentSelf> {
        Box::pin(async move { members::own(self) })
    }

    fn members<'a>(&'a self, _: &'a ApiRequest<'a>) -> Answer<'a, Vec<AgentMember>> {
        Box::pin(members::all(self))
    }

    fn remove<'a>(&'a self, request: &'a ApiRequest<'a>, member: Option<&'a str>) -> Answer<'a, ()> {
        Box::pin(async move {
            let consensus = &self.cluster.consensus;
            let (op, node) = match member {
                Some(name) => {
                    members::require_failed(&members::all(self).await?, name)?;
                    let members = consensus.status().members;
                    let Some(known) = members.iter().find(|known| known.peer.info.name == name) else {
                        return membership::remove_agent(self, request, name).await;
                    };
                    (MembershipOp::Remove, known.peer.id)
                }
                None => (MembershipOp::Leave, consensus.identity().node_id),
            };
            let change = MembershipRequest { op, node: node.to_string(), force: false };
            membership::bring_about(self, request, change).await?;
            Ok(())
        })
    }

    fn renew_metrics(&self) {
        self.cluster.consensus.update_gauges();
        renew_catalog_metrics(self);
    }
}

impl Sought<'_> {
    /// Returns whether it was registered with the agent of this host, and the client has the permission to know that.
    fn is_on(self, view: &View, host: &str, guard: &Guard) -> Result<bool, StateError> {
        Ok(match self {
            Sought::Service(id) => view.service(host, id)?.is_some_and(|row| {
                row.value.origin == Origin::Agent && guard.shows_node(host) && guard.shows_service(row.value.name)
            }),
            Sought::Check(id) => view
                .check(host, id)?
                .is_some_and(|row| row.value.origin == Origin::Agent && guard.shows_check(&row.value)),
        })
    }
}

/// The most hosts that an error names.
const NAMED_MAX: usize = 3;

/// Fails if the service or check is registered on another host than that of the client. A program that uses several nodes may register at
/// one node and deregister at another. If that request seemed to succeed, the instance would stay registered.
fn refuse_elsewhere(context: &Context, request: &ApiRequest<'_>, sought: Sought<'_>) -> Result<(), ApiError> {
    let (view, own) = (context.cluster.consensus.state().view()?, request.node_name);
    let guard = context.cluster.access.guard(request.asker, &view)?;
    let mut hosts = Vec::new();
    for node in view.nodes()? {
        let host = node.value.name;
        if hosts.len() < NAMED_MAX && !host.eq_ignore_ascii_case(own) && sought.is_on(&view, host, &guard)? {
            hosts.push(host.to_owned());
        }
    }
    if hosts.is_empty() {
        return Ok(());
    }
    let ((what, id), hosts) = (sought.parts(), hosts.join(", "));
    let text = format!(
        "Unknown {what} ID {id:?} on host {own}. It is registered on: {hosts}. Send the request to the node there."
    );
    Err(ApiError::absent(text))
}

/// Updates the metrics of the catalog. If the state cannot be read, they keep their values until the next scrape.
fn renew_catalog_metrics(context: &Context) {
    let shown = context.cluster.consensus.state().view().and_then(|view| show_catalog(context, &view));
    if let Err(error) = shown {
        tracing::debug!(%error, "the metrics of the catalog could not be updated");
    }
}

fn show_catalog(context: &Context, view: &View) -> Result<(), StateError> {
    let metrics = &context.host.metrics.http.catalog;
    metrics.nodes.set(view.node_count()?);
    metrics.services.set(view.service_name_count()?);
    metrics.instances.set(view.service_count()?);
    metrics.count_checks(view.catalog_index(CatalogTable::Checks)?.get(), || view.check_counts())
}
