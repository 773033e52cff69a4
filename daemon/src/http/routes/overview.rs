//! `/v1/cluster/services` and `/v1/cluster/nodes`: the health of everything in the catalog, summarized for operators.

use crate::acl::AclGuard;
use crate::checks::{checks_with_host, failing_checks, failing_since_ms, instance_state};
use crate::cluster::agent_release;
use crate::http::context::ApiRequest;
use crate::http::read::Query;
use crate::http::route::{
    Handler, LINKED_DC, Method, PRETTY, ReadParamSupport, RequiredPermission, Route, RouteBuilder,
};
use crate::http::routes::catalog::lookup::{Lookup, LookupError, LookupQuery, ResponseWriter};
use crate::http::routes::catalog::query::{all_topics, newest_index};
use konsul_api::availability::InstanceState;
use konsul_api::catalog::{NodeKind, NodeOverview, ServiceOverview};
use konsul_api::text_formats::check::last_heard;
use konsul_replication::watch::Topic;
use konsul_state::{
    CheckStatus, Index, Level, NodeSummary, RegistrationOrigin, Resource, SERF_HEALTH, ServiceSummary, StateError, View,
};
use std::sync::Arc;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::cluster_api(
        Method::Get,
        "/v1/cluster/services",
        "List all services with the health of their instances",
    )
    .permission(RequiredPermission::CatalogRead)
    .read_params(ReadParamSupport::Blocking)
    .params(&[LINKED_DC, PRETTY])
    .crosses_links()
    .handler(Handler::StateQuery(|request| Ok(overview_query(OverviewLookup::Services, request)))),
    RouteBuilder::cluster_api(Method::Get, "/v1/cluster/nodes", "List all hosts of the catalog with their health")
        .permission(RequiredPermission::CatalogRead)
        .read_params(ReadParamSupport::Blocking)
        .params(&[LINKED_DC, PRETTY])
        .crosses_links()
        .handler(Handler::StateQuery(|request| Ok(overview_query(OverviewLookup::Nodes, request)))),
];

#[derive(Debug, PartialEq, Eq, Hash)]
enum OverviewLookup {
    Services,
    Nodes,
}

fn overview_query(lookup: OverviewLookup, request: &ApiRequest<'_>) -> Arc<dyn Query> {
    Arc::new(LookupQuery { lookup, pretty: request.wants_pretty() })
}

impl Lookup for OverviewLookup {
    fn watch_topics(&self) -> Vec<Topic> {
        all_topics()
    }

    fn index(&self, view: &View, _: &AclGuard) -> Result<Index, StateError> {
        newest_index(view)
    }

    fn write(&self, view: &View, guard: &AclGuard, page: &mut ResponseWriter) -> Result<(), LookupError> {
        page.check_row_count(view.node_count()? + view.total_instance_count()? + view.check_count()?)?;
        let summary = view.catalog_summary()?;
        let sees_all = guard.allows(Resource::Operator, b"", Level::Read);
        page.write_literal("[");
        match self {
            OverviewLookup::Services => {
                for service in summary.services {
                    if sees_all || guard.may_see_service(service.name) {
                        page.serialize_element(&service_overview(view, service)?)?;
                    }
                }
            }
            OverviewLookup::Nodes => {
                for node in &summary.nodes {
                    if sees_all || guard.may_see_node(node.name) {
                        page.serialize_element(&node_overview(view, guard, node)?)?;
                    }
                }
            }
        }
        page.write_literal("]");
        Ok(())
    }
}

/// Summarizes a service. Reads the checks of its instances only if some are not passing, to count standbys and find when it began to fail.
fn service_overview(view: &View, service: ServiceSummary<'_>) -> Result<ServiceOverview, StateError> {
    let [passing, warning, critical] = service.instances_by_status;
    let mut standby = 0;
    let mut checks_by_instance = Vec::new();
    if warning + critical > 0 {
        for instance in view.instances(service.name)? {
            let checks = checks_with_host(view, instance.node.value.name, instance.service.value.id)?;
            if instance_state(checks.iter().map(|row| &row.value)) == InstanceState::Standby {
                standby += 1;
            }
            checks_by_instance.push(checks);
        }
    }
    let failing: Vec<_> = checks_by_instance.iter().flat_map(|checks| failing_checks(checks)).collect();
    let failing_since = failing_since_ms(view, &failing)?;
    let tags = service.tags.into_iter().map(str::to_owned).collect();
    let name = service.name.to_owned();
    let unchecked = !service.is_checked;
    Ok(ServiceOverview { name, passing, warning, critical, standby, unchecked, failing_since, tags })
}

/// Describes a host. The leader gives only members and agents the check `serfHealth`.
fn node_overview(view: &View, guard: &AclGuard, node: &NodeSummary<'_>) -> Result<NodeOverview, StateError> {
    let health = view.check(node.name, SERF_HEALTH)?.map(|row| row.value);
    let health = health.filter(|check| check.origin == RegistrationOrigin::Cluster);
    let kind = match (view.agent_host(node.name)?, &health) {
        (Some(_), _) => NodeKind::Agent,
        (None, Some(_)) => NodeKind::Server,
        (None, None) => NodeKind::External,
    };
    let silent = health.filter(|check| check.status == CheckStatus::Critical);
    let version = if kind == NodeKind::Agent { agent_release::reported(view, node.name)? } else { None };
    let sees_all = guard.allows(Resource::Operator, b"", Level::Read);
    let apps = view.host_apps(node.name)?.into_iter().filter(|app| sees_all || !guard.hides(Resource::Service, app));
    Ok(NodeOverview {
        apps: apps.map(str::to_owned).collect(),
        name: node.name.to_owned(),
        address: node.address.to_owned(),
        status: node.status.api_name().to_owned(),
        services: node.instance_count,
        kind,
        silent: silent.is_some(),
        unchecked: !node.is_checked,
        version,
        heard: silent.and_then(|check| last_heard(check.output).map(str::to_owned)),
    })
}
