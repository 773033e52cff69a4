//! `/v1/cluster/services` and `/v1/cluster/nodes`: the health of everything in the catalog, summarized for operators.

use crate::acl::Guard;
use crate::http::context::ApiRequest;
use crate::http::read::Query;
use crate::http::route::{Acl, Handler, Method, ReadParams, Route, RouteBuilder};
use crate::http::routes::catalog::lookup::{Lookup, LookupError, LookupQuery, ResponseWriter};
use crate::http::routes::catalog::query::{all_topics, newest_index};
use crate::leader::heard_at;
use crate::watch::Topic;
use konsul_api::catalog::{NodeKind, NodeOverview, ServiceOverview, VERSION_META_KEY};
use konsul_state::{
    CheckStatus, Index, Level, NodeSummary, Origin, Resource, SERF_HEALTH, ServiceSummary, StateError, View,
};
use std::sync::Arc;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::cluster(Method::Get, "/v1/cluster/services", "List all services with the health of their instances")
        .acl(Acl::CatalogRead)
        .reads(ReadParams::Blocking)
        .handler(Handler::Query(|request| Ok(overview(Overview::Services, request)))),
    RouteBuilder::cluster(Method::Get, "/v1/cluster/nodes", "List all hosts of the catalog with their health")
        .acl(Acl::CatalogRead)
        .reads(ReadParams::Blocking)
        .handler(Handler::Query(|request| Ok(overview(Overview::Nodes, request)))),
];

#[derive(Debug, PartialEq, Eq, Hash)]
enum Overview {
    Services,
    Nodes,
}

fn overview(lookup: Overview, request: &ApiRequest<'_>) -> Arc<dyn Query> {
    Arc::new(LookupQuery { lookup, pretty: request.pretty() })
}

impl Lookup for Overview {
    fn topics(&self) -> Vec<Topic> {
        all_topics()
    }

    fn index(&self, view: &View) -> Result<Index, StateError> {
        newest_index(view)
    }

    fn write(&self, view: &View, guard: &Guard, page: &mut ResponseWriter) -> Result<(), LookupError> {
        page.check_row_count(view.node_count()? + view.total_instance_count()? + view.check_count()?)?;
        let summary = view.catalog_summary()?;
        let sees_all = guard.allows(Resource::Operator, b"", Level::Read);
        page.text("[");
        match self {
            Overview::Services => {
                let mut shown = summary.services.into_iter().filter(|one| sees_all || guard.shows_service(one.name));
                shown.try_for_each(|service| page.serialized(&service_overview(service)))?;
            }
            Overview::Nodes => {
                let mut shown = summary.nodes.iter().filter(|node| sees_all || guard.shows_node(node.name));
                shown.try_for_each(|node| page.serialized(&node_overview(view, node)?))?;
            }
        }
        page.text("]");
        Ok(())
    }
}

fn service_overview(service: ServiceSummary<'_>) -> ServiceOverview {
    let [passing, warning, critical] = service.instances_by_status;
    let tags = service.tags.into_iter().map(str::to_owned).collect();
    ServiceOverview { name: service.name.to_owned(), passing, warning, critical, tags }
}

/// Describes a host. The leader gives only members and agents the check `serfHealth`.
fn node_overview(view: &View, node: &NodeSummary<'_>) -> Result<NodeOverview, StateError> {
    let health = view.check(node.name, SERF_HEALTH)?.map(|row| row.value);
    let health = health.filter(|check| check.origin == Origin::Cluster);
    let kind = match (view.agent_host(node.name)?, &health) {
        (Some(_), _) => NodeKind::Agent,
        (None, Some(_)) => NodeKind::Server,
        (None, None) => NodeKind::External,
    };
    let silent = health.filter(|check| check.status == CheckStatus::Critical);
    let row = if kind == NodeKind::Agent { view.node(node.name)? } else { None };
    let mut meta = row.iter().flat_map(|row| row.value.meta.iter().flatten());
    Ok(NodeOverview {
        name: node.name.to_owned(),
        address: node.address.to_owned(),
        status: node.status.api_name().to_owned(),
        services: node.instance_count,
        kind: Some(kind),
        silent: silent.is_some(),
        version: meta.find(|(name, _)| *name == VERSION_META_KEY).map(|(_, version)| (*version).to_owned()),
        heard: silent.and_then(|check| heard_at(check.output).map(str::to_owned)),
    })
}
