//! The parts of a node that the handlers of `/v1/agent/*` receive. These handlers write to the log only through the catalog of the agent. For
//! everything else they ask the servers, so they can also serve a host that is not a member of the cluster.

use crate::acl::AclGuard;
use crate::checks::HostChecks;
use crate::http::change::RequestedChange;
use crate::http::config::HostContext;
use crate::http::context::ApiRequest;
use crate::http::protocol::error::ApiError;
use crate::http::workers::Workers;
use futures_util::future::BoxFuture;
use konsul_api::agent::{AgentMember, AgentSelf};
use tokio_util::sync::CancellationToken;

/// The tag of a member with its address for other nodes, if the catalog has another one.
pub(crate) const PEER_ADDRESS_TAG: &str = "peer_addr";

/// A host that belongs to a cluster.
#[derive(Clone, Copy)]
pub(crate) struct AgentApiContext<'c> {
    pub(crate) host: &'c HostContext,
    /// The services and checks of this host.
    pub(crate) host_checks: &'c HostChecks,
    pub(crate) servers: &'c dyn ServerApi,
    /// The threads that write large responses.
    pub(crate) workers: &'c Workers,
    /// Cancelled when the node stops.
    pub(crate) stop: &'c CancellationToken,
}

/// The response of a server, or an error for the client.
pub(crate) type ApiFuture<'a, T> = BoxFuture<'a, Result<T, ApiError>>;

/// The requests of a host to the servers of its cluster. A member answers them itself (`local_view`), and an agent asks one
/// (`remote_view`).
pub(crate) trait ServerApi: Send + Sync {
    /// Returns the permissions of the client, as far as this host knows them.
    fn cached_permissions<'a>(&'a self, request: &'a ApiRequest<'a>) -> ApiFuture<'a, AclGuard>;

    /// Returns permissions of the client that decide whether it may read this service. Needs no leader, and no server either if the last
    /// known ones allow it. A member knows them from its own state.
    fn permissions_to_read<'a>(&'a self, request: &'a ApiRequest<'a>, _service: &'a str) -> ApiFuture<'a, AclGuard> {
        self.cached_permissions(request)
    }

    /// Returns the permissions of the client, including every change of permissions that was acknowledged before this request.
    fn fresh_permissions<'a>(&'a self, request: &'a ApiRequest<'a>) -> ApiFuture<'a, AclGuard>;

    /// Returns whether the cluster checks the permissions of clients.
    fn has_access_control<'a>(&'a self, request: &'a ApiRequest<'a>) -> ApiFuture<'a, bool>;

    /// Checks whether the client may make all these changes on this host. Before a registration, waits until the catalog has the host.
    fn authorize_changes<'a>(&'a self, request: &'a ApiRequest<'a>, changes: &'a [HostChange<'a>])
    -> ApiFuture<'a, ()>;

    /// Returns an error that names the hosts which have this service or check, if there are any besides this host.
    fn refuse_if_on_other_host<'a>(
        &'a self,
        request: &'a ApiRequest<'a>,
        target: ServiceOrCheck<'a>,
    ) -> ApiFuture<'a, ()>;

    /// Describes this host as Consul's agent describes itself.
    fn describe_self(&self) -> ApiFuture<'_, AgentSelf>;

    /// Returns every member of the cluster, and every agent. An agent only learns of those that the client may
    /// see.
    fn members<'a>(&'a self, request: &'a ApiRequest<'a>) -> ApiFuture<'a, Vec<AgentMember>>;

    /// Removes the failed member or silent agent with this name from the cluster, or this host if `member` is `None`.
    fn remove_host<'a>(&'a self, request: &'a ApiRequest<'a>, member: Option<&'a str>) -> ApiFuture<'a, ()>;

    /// Updates the metrics of the cluster before they are read.
    fn update_metrics(&self);
}

/// A change of this host.
#[derive(Clone, Copy)]
pub(crate) enum HostChange<'c> {
    /// Begins or ends the maintenance of the host.
    Maintenance,
    ServiceOrCheck(&'c RequestedChange),
}

impl HostChange<'_> {
    /// Returns whether the catalog has to know this host first.
    pub(crate) fn adds_rows(self) -> bool {
        match self {
            HostChange::Maintenance => true,
            HostChange::ServiceOrCheck(change) => {
                matches!(change, RequestedChange::RegisterService { .. } | RequestedChange::RegisterCheck(_))
            }
        }
    }

    pub(crate) fn is_status_report(self) -> bool {
        matches!(self, HostChange::ServiceOrCheck(RequestedChange::Report { .. }))
    }
}

/// The service or check that the client names, by id.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ServiceOrCheck<'i> {
    Service(&'i str),
    Check(&'i str),
}

impl<'i> ServiceOrCheck<'i> {
    /// Returns the word for it, and its id.
    pub(crate) fn kind_and_id(self) -> (&'static str, &'i str) {
        match self {
            ServiceOrCheck::Service(id) => ("service", id),
            ServiceOrCheck::Check(id) => ("check", id),
        }
    }
}
