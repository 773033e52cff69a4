//! `GET /v1/prometheus/targets`: the services in the format of Prometheus' HTTP service discovery. The labels are those of its Consul
//! discovery, so existing relabelling rules work unchanged.

use crate::acl::{AclGuard, Visibility};
use crate::http::context::ApiRequest;
use crate::http::protocol::error::ApiError;
use crate::http::protocol::json::write_string;
use crate::http::read::Query;
use crate::http::route::{
    Handler, LINKED_DC, PRETTY, Param, ReadParamSupport, RequiredPermission, Route, RouteBuilder,
};
use crate::http::routes::catalog::checks::{aggregated_status, for_each_with_checks, sorted_instances};
use crate::http::routes::catalog::lookup::{Lookup, LookupError, LookupQuery, ResponseWriter};
use crate::http::routes::catalog::query::{newest_index, service_index, service_topics};
use crate::http::routes::catalog::selection::{CatalogSelector, NODE_META, TAG};
use crate::http::routes::health::PASSING;
use konsul_replication::watch::Topic;
use konsul_state::{Check, CheckStatus, Index, Instance, Level, Resource, Row, StateError, View, WatchKind};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

pub(crate) const ROUTES: &[Route] = &[RouteBuilder::get(
    "/v1/prometheus/targets",
    "List the instances of services for Prometheus' HTTP service discovery (http_sd_configs)",
)
.permission(RequiredPermission::CatalogRead)
.read_params(ReadParamSupport::Blocking)
.params(&[SERVICE, TAG, NODE_META, PASSING, LINKED_DC, PRETTY])
.crosses_links()
.handler(Handler::StateQuery(targets_query))];

const SERVICE: Param = Param::new("service", "Only this service; may be repeated. Default: all.");

fn targets_query(request: &ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError> {
    let lookup = TargetsLookup {
        services: request.query.all_texts("service").filter(|name| !name.is_empty()).collect(),
        selection: CatalogSelector::from_request(request),
        only_passing: request.query.has(PASSING.name),
        datacenter: request.datacenter.into(),
    };
    Ok(Arc::new(LookupQuery { lookup, pretty: request.wants_pretty() }))
}

/// Returns the instances of these services, or of all services.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct TargetsLookup {
    services: BTreeSet<String>,
    selection: CatalogSelector,
    only_passing: bool,
    datacenter: Box<str>,
}

impl Lookup for TargetsLookup {
    fn watch_topics(&self) -> Vec<Topic> {
        if self.services.is_empty() {
            return [WatchKind::Services, WatchKind::Checks].map(|table| Topic::prefix(table, b"")).into();
        }
        self.services.iter().flat_map(|name| service_topics(name)).collect()
    }

    fn index(&self, view: &View, guard: &AclGuard) -> Result<Index, StateError> {
        if self.services.is_empty() {
            return newest_index(view);
        }
        let mut index = Index::new(1);
        for name in &self.services {
            index = index.max(service_index(view, guard, name)?);
        }
        Ok(index)
    }

    fn write(&self, view: &View, guard: &AclGuard, page: &mut ResponseWriter) -> Result<(), LookupError> {
        // Prometheus forgets all targets when it gets an empty list, and keeps them after an error.
        if guard.visibility(Resource::Service) == Visibility::Nothing {
            guard.require(Resource::Service, b"", Level::Read).map_err(LookupError::Denied)?;
        }
        page.write_literal("[");
        if self.services.is_empty() {
            page.check_row_count(view.total_instance_count()?)?;
            let mut names = BTreeSet::new();
            view.each_service(|_, row| {
                names.insert(row.value.name.to_ascii_lowercase());
                Ok::<(), StateError>(())
            })?;
            for name in &names {
                self.write_service_targets(name, view, guard, page)?;
            }
        } else {
            for name in &self.services {
                self.write_service_targets(name, view, guard, page)?;
            }
        }
        page.write_literal("]");
        Ok(())
    }
}

impl TargetsLookup {
    fn write_service_targets(
        &self,
        name: &str,
        view: &View,
        guard: &AclGuard,
        page: &mut ResponseWriter,
    ) -> Result<(), LookupError> {
        let mut instances = sorted_instances(view, name, None, page.rows_max())?;
        instances.retain(|instance| guard.may_see_instance(instance) && self.selection.matches(instance));
        for_each_with_checks(view, &instances, |instance, checks| {
            if !self.only_passing || checks.iter().all(|check| check.value.status == CheckStatus::Passing) {
                page.write_element(None, None, |out| write_target(out, instance, checks, &self.datacenter))?;
            }
            Ok(ControlFlow::Continue(()))
        })
    }
}

/// Writes one target with its labels.
fn write_target(out: &mut Vec<u8>, instance: &Instance<'_>, checks: &[Row<Check<'_>>], datacenter: &str) {
    let node = &instance.node.value;
    let service = &instance.service.value;
    let address = if service.address.is_empty() { node.address } else { service.address };
    let target = if address.contains(':') {
        format!("[{address}]:{}", service.port)
    } else {
        format!("{address}:{}", service.port)
    };
    out.extend_from_slice(b"{\"targets\":[");
    write_string(out, target.as_bytes());
    out.extend_from_slice(b"],\"labels\":{");
    let tags: String = service.tags.iter().flatten().fold(",".to_owned(), |tags, tag| tags + tag + ",");
    let port = service.port.to_string();
    let labels = [
        ("address", node.address),
        ("dc", datacenter),
        ("health", aggregated_status(checks.iter().map(|row| &row.value))),
        ("node", node.name),
        ("service", service.name),
        ("service_address", service.address),
        ("service_id", service.id),
        ("service_port", &port),
        ("tags", &tags),
    ];
    for (n, (name, value)) in labels.into_iter().enumerate() {
        if n > 0 {
            out.push(b',');
        }
        write_label(out, "", name, value);
    }
    for (kind, pairs) in
        [("metadata_", &node.meta), ("service_metadata_", &service.meta), ("tagged_address_", &node.tagged_addresses)]
    {
        for (name, value) in pairs.iter().flatten() {
            out.push(b',');
            write_label(out, kind, name, value);
        }
    }
    out.extend_from_slice(b"}}");
}

/// Writes a label. Characters that are not allowed in the name of a label become `_`.
fn write_label(out: &mut Vec<u8>, kind: &str, name: &str, value: &str) {
    let name: String = name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect();
    write_string(out, format!("__meta_consul_{kind}{name}").as_bytes());
    out.push(b':');
    write_string(out, value.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_state::{Node, Service};

    #[test]
    fn labels_are_those_of_prometheus_consul_discovery() {
        fn row<T>(value: T) -> Row<T> {
            Row { value, create_index: Index::new(1), modify_index: Index::new(1) }
        }
        let node = Node { name: "n1", address: "10.0.0.1", meta: Some(vec![("rack-a", "7")]), ..Node::default() };
        let service = Service { id: "web1", name: "web", port: 80, tags: Some(vec!["v1", "x"]), ..Service::default() };
        let check = Check { status: CheckStatus::Warning, ..Check::default() };
        let mut out = Vec::new();
        write_target(&mut out, &Instance { node: row(node), service: row(service) }, &[row(check)], "dc1");
        let found: serde_json::Value = serde_json::from_slice(&out).unwrap();
        let expected = serde_json::json!({ "targets": ["10.0.0.1:80"], "labels": {
            "__meta_consul_address": "10.0.0.1",
            "__meta_consul_dc": "dc1",
            "__meta_consul_health": "warning",
            "__meta_consul_metadata_rack_a": "7",
            "__meta_consul_node": "n1",
            "__meta_consul_service": "web",
            "__meta_consul_service_address": "",
            "__meta_consul_service_id": "web1",
            "__meta_consul_service_port": "80",
            "__meta_consul_tags": ",v1,x,",
        } });
        assert_eq!(found, expected);
    }
}
