//! Reads of the catalog.

use super::checks::{for_each_with_checks, select_usable, sorted_instances, write_with_checks, write_with_state};
use super::json::{self, UnsetTagsFormat};
use super::lookup::{Lookup, LookupError, ResponseWriter};
use super::selection::CatalogSelector;
use crate::acl::{AclGuard, may_see_whole_catalog, shown_check, shown_checks};
use crate::checks::{failing_checks, failing_since_ms};
use crate::http::filter::Filter;
use crate::http::protocol::json::{write_comma_separated, write_string};
use konsul_replication::watch::Topic;
use konsul_state::{
    CatalogTable, Check, CheckStatus, Index, Instance, Node, Resource, Row, Service, StateError, View, WatchKind,
};
use std::collections::{BTreeMap, HashSet};
use std::ops::ControlFlow;

/// A query and the datacenter it is for.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct CatalogLookup {
    pub(crate) kind: LookupKind,
    pub(crate) selection: CatalogSelector,
    pub(crate) filter: Option<Filter>,
    pub(crate) datacenter: Box<str>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum LookupKind {
    /// All hosts.
    Nodes,
    /// All service names, each with its tags.
    Services,
    /// The instances of one service.
    Service { name: String },
    /// A host and its services, by id.
    Node { name: String },
    /// As above, with the services as a list.
    NodeServices { name: String },
    /// The instances of one service with their hosts and the checks of both.
    ServiceHealth { name: String, only_passing: bool, with_state: bool },
    /// The checks of all instances of a service, without those of their hosts.
    ChecksOfService { name: String },
    /// All checks on a host.
    ChecksOfNode { name: String },
    /// The checks with this status, or all checks if `is_any_status`. With neither, the result is empty, because no check has the requested
    /// status.
    ChecksInState { status: Option<CheckStatus>, is_any_status: bool },
}

/// Returns whether this name of a host can also be the id of one.
pub(crate) fn may_be_node_id(name: &str) -> bool {
    uuid::Uuid::try_parse(name).is_ok()
}

/// Returns the topic of a whole table.
fn table_topic(table: WatchKind) -> Topic {
    Topic::prefix(table, b"")
}

/// Returns the topics of a query about all hosts, services and checks.
pub(crate) fn all_topics() -> Vec<Topic> {
    [WatchKind::Nodes, WatchKind::Services, WatchKind::Checks].map(table_topic).into()
}

/// Returns the index of the newest change of a host, service or check.
pub(crate) fn newest_index(view: &View) -> Result<Index, StateError> {
    let nodes = view.catalog_index(CatalogTable::Nodes)?;
    let services = view.catalog_index(CatalogTable::Services)?;
    Ok(nodes.max(services).max(view.catalog_index(CatalogTable::Checks)?))
}

/// Returns the topics that a query about one service depends on.
pub(crate) fn service_topics(name: &str) -> Vec<Topic> {
    let name = name.to_ascii_lowercase();
    [WatchKind::Services, WatchKind::Checks].map(|table| Topic::key(table, name.as_bytes())).into()
}

/// Returns the index of a query about one service.
pub(crate) fn service_index(view: &View, guard: &AclGuard, name: &str) -> Result<Index, StateError> {
    if guard.hides(Resource::Service, name) { Ok(guard.index_of_hidden()) } else { view.service_index(name) }
}

/// Returns the host with this name or id.
pub(crate) fn find_node<'v>(view: &'v View, name: &str) -> Result<Option<Row<Node<'v>>>, StateError> {
    match view.node(name)? {
        None if may_be_node_id(name) => view.node_with_id(name),
        named => Ok(named),
    }
}

/// Returns whether the guard hides this resource of the host with this name or id, which need not exist.
pub(crate) fn hides_node(view: &View, guard: &AclGuard, resource: Resource, name: &str) -> Result<bool, StateError> {
    if may_be_node_id(name) && !guard.allows_all() && view.node(name)?.is_none() {
        return Ok(guard.hides_id(resource, view.node_with_id(name)?.map(|row| row.value.name)));
    }
    Ok(guard.hides(resource, name))
}

impl Lookup for CatalogLookup {
    fn watch_topics(&self) -> Vec<Topic> {
        match &self.kind {
            LookupKind::Nodes => vec![table_topic(WatchKind::Nodes)],
            LookupKind::Services if !self.depends_on_hosts() => vec![table_topic(WatchKind::Services)],
            LookupKind::Services => vec![table_topic(WatchKind::Services), table_topic(WatchKind::Nodes)],
            LookupKind::Service { name }
            | LookupKind::ServiceHealth { name, .. }
            | LookupKind::ChecksOfService { name } => service_topics(name),
            LookupKind::Node { name } | LookupKind::NodeServices { name } if may_be_node_id(name) => {
                vec![table_topic(WatchKind::Nodes), table_topic(WatchKind::Services)]
            }
            LookupKind::Node { name } | LookupKind::NodeServices { name } => {
                vec![
                    Topic::key(WatchKind::Nodes, name.to_ascii_lowercase().as_bytes()),
                    table_topic(WatchKind::Services),
                ]
            }
            LookupKind::ChecksInState { .. } if self.selection.depends_on_hosts() => {
                vec![table_topic(WatchKind::Checks), table_topic(WatchKind::Nodes)]
            }
            LookupKind::ChecksOfNode { name } if may_be_node_id(name) => {
                vec![table_topic(WatchKind::Checks), table_topic(WatchKind::Nodes)]
            }
            LookupKind::ChecksOfNode { .. } | LookupKind::ChecksInState { .. } => vec![table_topic(WatchKind::Checks)],
        }
    }

    /// Returns the index of the response: that of the service, or the newest of the tables that the lookup depends on. A hidden host gets
    /// an index that reveals nothing about it.
    fn index(&self, view: &View, guard: &AclGuard) -> Result<Index, StateError> {
        let nodes = || view.catalog_index(CatalogTable::Nodes);
        let services = || view.catalog_index(CatalogTable::Services);
        let checks = || view.catalog_index(CatalogTable::Checks);
        match &self.kind {
            LookupKind::Nodes => nodes(),
            LookupKind::Services if !self.depends_on_hosts() => services(),
            LookupKind::Service { name }
            | LookupKind::ServiceHealth { name, .. }
            | LookupKind::ChecksOfService { name } => service_index(view, guard, name),
            LookupKind::Node { name } | LookupKind::NodeServices { name } | LookupKind::ChecksOfNode { name }
                if hides_node(view, guard, Resource::Node, name)? =>
            {
                Ok(guard.index_of_hidden())
            }
            LookupKind::ChecksOfNode { name } if may_be_node_id(name) => Ok(nodes()?.max(checks()?)),
            LookupKind::Services | LookupKind::Node { .. } | LookupKind::NodeServices { .. } => {
                Ok(nodes()?.max(services()?))
            }
            LookupKind::ChecksInState { .. } if self.selection.depends_on_hosts() => Ok(nodes()?.max(checks()?)),
            LookupKind::ChecksOfNode { .. } | LookupKind::ChecksInState { .. } => checks(),
        }
    }

    fn is_cacheable(&self) -> bool {
        self.filter.is_none() && self.selection.near.is_none()
    }

    fn write(&self, view: &View, guard: &AclGuard, page: &mut ResponseWriter) -> Result<(), LookupError> {
        match &self.kind {
            LookupKind::Nodes => self.write_nodes(view, guard, page),
            LookupKind::Services => self.write_services(view, guard, page),
            LookupKind::Service { name } => self.write_instances(name, view, guard, page),
            LookupKind::Node { name } => self.write_node_services(name, ServicesFormat::ObjectById, view, guard, page),
            LookupKind::NodeServices { name } => {
                self.write_node_services(name, ServicesFormat::List, view, guard, page)
            }
            LookupKind::ServiceHealth { name, only_passing, with_state } => {
                self.write_service_health(name, *only_passing, *with_state, view, guard, page)
            }
            LookupKind::ChecksOfService { name } => self.write_checks_of_service(name, view, guard, page),
            LookupKind::ChecksOfNode { name } => self.write_checks_of_node(name, view, guard, page),
            LookupKind::ChecksInState { status, is_any_status } => {
                let is_wanted = |actual| *is_any_status || Some(actual) == *status;
                self.write_checks_in_state(is_wanted, view, guard, page)
            }
        }
    }
}

/// The guard sees each row before the selection and the filter do. Otherwise the mark of a filtered response would show whether a hidden
/// row matches.
impl CatalogLookup {
    /// Returns whether the list of service names depends on the hosts of their instances.
    fn depends_on_hosts(&self) -> bool {
        self.selection.depends_on_hosts() || self.filter.is_some()
    }

    /// Returns whether the filter rejects every element with these fields.
    fn filter_rules_out(&self, texts: &[(&str, &str)]) -> bool {
        self.filter.as_ref().is_some_and(|filter| filter.rules_out(texts))
    }

    fn write_nodes(&self, view: &View, guard: &AclGuard, page: &mut ResponseWriter) -> Result<(), LookupError> {
        page.check_row_count(view.node_count()?)?;
        page.write_literal("[");
        let is_shown = |node: &Node<'_>| guard.may_see_node(node.name) && self.selection.matches_node(node);
        let mut nodes = view.nodes()?;
        if let Some(near) = &self.selection.near {
            near.arrange(&mut nodes, |row| (row.value.name, row.value.address));
        }
        for row in nodes.iter().filter(|row| is_shown(&row.value)) {
            if self.filter_rules_out(&[("Node", row.value.name), ("Address", row.value.address)]) {
                continue;
            }
            page.write_element(None, self.filter.as_ref(), |out| json::write_node(out, row, &self.datacenter))?;
        }
        page.write_literal("]");
        Ok(())
    }

    /// Writes an object with the name of each visible service, and the distinct tags of its selected instances.
    fn write_services(&self, view: &View, guard: &AclGuard, page: &mut ResponseWriter) -> Result<(), LookupError> {
        page.check_row_count(view.total_instance_count()?)?;
        let services = self.selected_services(view, guard, page)?;
        page.write_literal("{");
        for (name, tags) in &services {
            let write = |out: &mut Vec<u8>| {
                write_comma_separated(out, &tags.in_order, |out, tag| write_string(out, tag.as_bytes()))
            };
            page.write_element(Some(name), None, write)?;
        }
        page.write_literal("}");
        Ok(())
    }

    fn selected_services<'v>(
        &self,
        view: &'v View,
        guard: &AclGuard,
        page: &mut ResponseWriter,
    ) -> Result<BTreeMap<&'v str, DistinctTags<'v>>, LookupError> {
        let may_hide = !may_see_whole_catalog(guard);
        let begins_with_hosts = self.selection.depends_on_hosts() && !may_hide;
        if begins_with_hosts {
            page.check_row_count(view.node_count()?)?;
        }
        let mut services: BTreeMap<&str, DistinctTags<'_>> = BTreeMap::new();
        // The instances of a host follow each other, so each host is looked up once.
        let mut last_host: Option<&str> = None;
        let mut is_host_selected = false;
        let mut add = |node: &'v str, row: Row<Service<'v>>| {
            if may_hide && !services.contains_key(row.value.name) && !guard.may_see_service(row.value.name) {
                return Ok(());
            }
            if last_host != Some(node) {
                is_host_selected = self.selects_host(view, guard, node)?;
                last_host = Some(node);
            }
            if is_host_selected && self.passes_filter(node, &row, view, guard, page)? {
                services.entry(row.value.name).or_default().add(row.value.tags.unwrap_or_default());
            }
            Ok::<(), LookupError>(())
        };
        if begins_with_hosts {
            for host in view.nodes()?.iter().filter(|row| self.selection.matches_node(&row.value)) {
                view.services_of_node(host.value.name)?.into_iter().try_for_each(|row| add(host.value.name, row))?;
            }
        } else {
            view.each_service(add)?;
        }
        Ok(services)
    }

    /// Returns whether the filter accepts this instance.
    fn passes_filter(
        &self,
        node: &str,
        service: &Row<Service<'_>>,
        view: &View,
        guard: &AclGuard,
        page: &mut ResponseWriter,
    ) -> Result<bool, LookupError> {
        let Some(filter) = &self.filter else { return Ok(true) };
        let Some(mut node) = view.node(node)? else { return Ok(false) };
        // A client may list services without the permission for their hosts. The filter sees a hidden host as empty, so that it reveals
        // nothing.
        if guard.hides(Resource::Node, node.value.name) {
            node.value = Node::default();
        }
        let instance = Instance { node, service: service.clone() };
        page.passes_filter(filter, |out| json::write_instance(out, &instance, &self.datacenter))
    }

    fn write_instances(
        &self,
        name: &str,
        view: &View,
        guard: &AclGuard,
        page: &mut ResponseWriter,
    ) -> Result<(), LookupError> {
        let instances = self.shown_instances(name, view, guard, page)?;
        page.write_literal("[");
        for instance in &instances {
            page.write_element(None, self.filter.as_ref(), |out| {
                json::write_instance(out, instance, &self.datacenter)
            })?;
        }
        page.write_literal("]");
        Ok(())
    }

    fn write_instance(
        &self,
        view: &View,
        instance: &Instance<'_>,
        checks: &[Row<Check<'_>>],
        with_state: bool,
        page: &mut ResponseWriter,
    ) -> Result<(), LookupError> {
        let filter = self.filter.as_ref();
        if !with_state {
            return page.write_element(None, filter, |out| write_with_checks(out, instance, checks, &self.datacenter));
        }
        let since_ms = failing_since_ms(view, &failing_checks(checks))?;
        page.write_element(None, filter, |out| write_with_state(out, instance, checks, &self.datacenter, since_ms))
    }

    /// Writes the instances of a service with their checks.
    fn write_service_health(
        &self,
        name: &str,
        only_passing: bool,
        with_state: bool,
        view: &View,
        guard: &AclGuard,
        page: &mut ResponseWriter,
    ) -> Result<(), LookupError> {
        let instances = self.shown_instances(name, view, guard, page)?;
        page.write_literal("[");
        if only_passing {
            select_usable(view, &instances, usize::MAX, |instance, checks| {
                let bytes_before = page.written_bytes();
                if checks.iter().all(|check| check.value.status == CheckStatus::Passing) {
                    self.write_instance(view, instance, &shown_checks(guard, checks), with_state, page)?;
                }
                // The filter may have rejected the instance.
                Ok(page.written_bytes() > bytes_before)
            })?;
        } else {
            for_each_with_checks(view, &instances, |instance, checks| {
                self.write_instance(view, instance, &shown_checks(guard, checks), with_state, page)?;
                Ok(ControlFlow::Continue(()))
            })?;
        }
        page.write_literal("]");
        Ok(())
    }

    /// Returns the selected instances of a service that the client may see.
    fn shown_instances<'v>(
        &self,
        name: &str,
        view: &'v View,
        guard: &AclGuard,
        page: &ResponseWriter,
    ) -> Result<Vec<Instance<'v>>, LookupError> {
        let mut instances = sorted_instances(view, name, self.selection.near.as_ref(), page.rows_max())?;
        instances.retain(|instance| guard.may_see_instance(instance) && self.selection.matches(instance));
        Ok(instances)
    }

    fn write_checks_of_service(
        &self,
        name: &str,
        view: &View,
        guard: &AclGuard,
        page: &mut ResponseWriter,
    ) -> Result<(), LookupError> {
        let instances = sorted_instances(view, name, self.selection.near.as_ref(), page.rows_max())?;
        page.write_literal("[");
        for instances_of_host in instances.chunk_by(|a, b| a.node.value.name == b.node.value.name) {
            let mut checks = Vec::new();
            for instance in instances_of_host {
                if guard.may_see_instance(instance) && self.selection.matches_node(&instance.node.value) {
                    checks.extend(view.checks_of_instance(instance.node.value.name, instance.service.value.id)?);
                }
            }
            // As in Consul, the checks of a host are ordered by their ids, regardless of their instances.
            checks.sort_by_cached_key(|check| check.value.id.to_ascii_lowercase());
            self.write_checks(&checks, view, guard, page)?;
        }
        page.write_literal("]");
        Ok(())
    }

    fn write_checks_of_node(
        &self,
        name: &str,
        view: &View,
        guard: &AclGuard,
        page: &mut ResponseWriter,
    ) -> Result<(), LookupError> {
        let name = find_node(view, name)?.map_or(name, |node| node.value.name);
        if view.node_rows_exceed(name, page.rows_max())? {
            return Err(LookupError::LimitExceeded);
        }
        page.write_literal("[");
        self.write_checks(&view.checks_of_node(name)?, view, guard, page)?;
        page.write_literal("]");
        Ok(())
    }

    fn write_checks_in_state(
        &self,
        is_wanted: impl Fn(CheckStatus) -> bool,
        view: &View,
        guard: &AclGuard,
        page: &mut ResponseWriter,
    ) -> Result<(), LookupError> {
        page.check_row_count(view.check_count()?)?;
        // The guard needs the checks in other states only until it has hidden one.
        let may_hide = !may_see_whole_catalog(guard);
        let mut checks =
            view.checks_by_status(|status| is_wanted(status) || (may_hide && !guard.has_filtered_results()))?;
        page.write_literal("[");
        let mut write = |check: Row<Check<'_>>| {
            let is_visible = !may_hide || guard.may_see_check(&check.value);
            if is_visible && is_wanted(check.value.status) && self.selects_host(view, guard, check.value.node)? {
                self.write_check(&check, view, guard, page)?;
            }
            Ok::<(), LookupError>(())
        };
        match &self.selection.near {
            Some(near) => {
                let mut checks = checks.collect::<Result<Vec<_>, _>>()?;
                near.arrange(&mut checks, |row| (row.value.node, ""));
                checks.into_iter().try_for_each(write)?;
            }
            None => checks.try_for_each(|check| write(check?))?,
        }
        page.write_literal("]");
        Ok(())
    }

    fn write_checks(
        &self,
        checks: &[Row<Check<'_>>],
        view: &View,
        guard: &AclGuard,
        page: &mut ResponseWriter,
    ) -> Result<(), LookupError> {
        let mut visible = checks.iter().filter(|check| guard.may_see_check(&check.value));
        visible.try_for_each(|check| self.write_check(check, view, guard, page))
    }

    /// Writes a check that the client may see, unless the filter rejects it.
    fn write_check(
        &self,
        row: &Row<Check<'_>>,
        view: &View,
        guard: &AclGuard,
        page: &mut ResponseWriter,
    ) -> Result<(), LookupError> {
        let check = &row.value;
        // Not the output, which the filter must see as the client does.
        let texts = [
            ("Node", check.node),
            ("CheckID", check.id),
            ("Name", check.name),
            ("Status", check.status.api_name()),
            ("ServiceID", check.service_id),
            ("ServiceName", check.service_name),
        ];
        if self.filter_rules_out(&texts) {
            return Ok(());
        }
        page.write_element(None, self.filter.as_ref(), |out| {
            json::write_check(out, &shown_check(guard, row), UnsetTagsFormat::Empty, |host| {
                json::is_checked_host(view, host)
            })
        })
    }

    /// Returns whether the selection contains the host with this name.
    fn selects_host(&self, view: &View, guard: &AclGuard, name: &str) -> Result<bool, StateError> {
        if !self.selection.depends_on_hosts() {
            return Ok(true);
        }
        Ok(guard.may_see_node(name) && view.node(name)?.is_some_and(|row| self.selection.matches_node(&row.value)))
    }

    /// Writes the host with this name or id, and its services.
    fn write_node_services(
        &self,
        name: &str,
        format: ServicesFormat,
        view: &View,
        guard: &AclGuard,
        page: &mut ResponseWriter,
    ) -> Result<(), LookupError> {
        let Some(node) = find_node(view, name)?.filter(|node| guard.may_see_node(node.value.name)) else {
            page.write_literal(match format {
                ServicesFormat::ObjectById => "null",
                ServicesFormat::List => "{\"Node\":null,\"Services\":null}",
            });
            return Ok(());
        };
        let name = node.value.name;
        if view.node_rows_exceed(name, page.rows_max())? {
            return Err(LookupError::LimitExceeded);
        }
        page.write_literal("{\"Node\":");
        page.write_unfiltered(|out| json::write_node(out, &node, &self.datacenter))?;
        page.write_literal(",\"Services\":");
        let is_object = format == ServicesFormat::ObjectById;
        page.write_literal(if is_object { "{" } else { "[" });
        for row in view.services_of_node(name)?.iter().filter(|row| guard.may_see_service(row.value.name)) {
            let id = if is_object { Some(row.value.id) } else { None };
            page.write_element(id, self.filter.as_ref(), |out| json::write_service(out, row, UnsetTagsFormat::Empty))?;
        }
        page.write_literal(if is_object { "}" } else { "]" });
        page.write_literal("}");
        Ok(())
    }
}

/// The JSON for the services of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ServicesFormat {
    ObjectById,
    List,
}

/// Distinct tags, in the order in which they were found.
#[derive(Debug, Default)]
struct DistinctTags<'v> {
    in_order: Vec<&'v str>,
    added_tags: HashSet<&'v str>,
}

impl<'v> DistinctTags<'v> {
    fn add(&mut self, tags: Vec<&'v str>) {
        for tag in tags {
            if self.added_tags.insert(tag) {
                self.in_order.push(tag);
            }
        }
    }
}
