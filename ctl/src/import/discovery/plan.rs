//! Gives each host, service and prepared query of the source a verdict.

use super::{
    host::{CatalogHost, NodesByName},
    inventory::CatalogInventory,
};
use crate::{
    format::json::{str_field, without_empty_fields},
    import::transfer::{ImportDecision, PlanItem},
};
use konsul_api::catalog::LIVENESS_CHECK_ID;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Suffix for an imported host whose name is already taken here: that is the name of a member, which only the member may change.
const NAME_CONFLICT_SUFFIX: &str = "-consul";
pub(super) const MESH_UNSUPPORTED_REASON: &str = "it is a part of the service mesh, which Konsul does not have";
const HIDDEN_SECRET: &str = "<hidden>";

/// The current content of the receiving cluster.
#[derive(Debug, Default)]
pub(super) struct DestinationState {
    pub(super) datacenter: String,
    pub(super) is_consul: bool,
    pub(super) nodes: NodesByName,
    /// The names, in lower case, of the hosts that an earlier import from this source has written, and that have not joined since.
    pub(super) imported_hosts: BTreeSet<String>,
    /// The other hosts whose names the source has too, by their names in lower case.
    pub(super) same_name_hosts: BTreeMap<String, CatalogHost>,
    pub(super) queries: Vec<Value>,
}

/// An object in the form in which it is written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum DiscoveryObject {
    Host {
        /// Its name in the source.
        source_name: String,
        copy: CatalogHost,
    },
    Query(Value),
    /// A query that the destination already has.
    ExistingQuery,
}

/// The verdicts.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) items: Vec<PlanItem<DiscoveryObject>>,
    /// The hosts that stay behind because both of their possible names are taken.
    pub(super) name_conflicts: Vec<String>,
}

/// Returns the verdicts on the settings, hosts and queries of the source. A host whose name is taken here gets a suffix, and stays behind
/// if that name is taken too.
pub(super) fn plan(source: &CatalogInventory, here: &DestinationState) -> Plan {
    let mut plan = Plan { items: plan_settings(source, here), name_conflicts: Vec::new() };
    let is_taken = |name: &str| {
        let name = name.to_ascii_lowercase();
        here.nodes.contains_key(&name) && !here.imported_hosts.contains(&name)
    };
    for host in &source.hosts {
        let original = host.name();
        let label = format!("host {original}");
        let name = if is_taken(original) { format!("{original}{NAME_CONFLICT_SUFFIX}") } else { original.to_owned() };
        let is_renamed = name != original;
        if is_renamed && (is_taken(&name) || source.nodes.contains_key(&name.to_ascii_lowercase())) {
            plan.items.push(PlanItem::not_copied(label, format!("this name and {name} are already in use")));
            plan.name_conflicts.push(original.to_owned());
            continue;
        }
        for proxy in host.services.iter().filter(|service| is_mesh_service(service)) {
            let label = format!("service {} on {original}", str_field(proxy, "ID"));
            plan.items.push(PlanItem::not_copied(label, MESH_UNSUPPORTED_REASON));
        }
        plan.items.push(PlanItem { label, decision: plan_host(host, &name, here) });
    }
    plan.items.extend(source.queries.iter().map(|query| plan_query(query, &here.queries)));
    plan
}

fn plan_settings(source: &CatalogInventory, here: &DestinationState) -> Vec<PlanItem<DiscoveryObject>> {
    let mut items = Vec::new();
    let there = &source.datacenters.local;
    if !there.eq_ignore_ascii_case(&here.datacenter) {
        let step = if here.is_consul {
            format!("Set up Consul with datacenter = \"{there}\"")
        } else {
            format!("Set http.datacenter = \"{there}\" on each server, and restart them")
        };
        let why = format!(
            "this cluster is {}, so ?dc={there} and names like web.service.{there}.consul fail here. {step}",
            here.datacenter
        );
        items.push(PlanItem::not_copied(format!("the name of the datacenter {there}"), why));
    }
    for other in source.datacenters.federated.iter().filter(|other| **other != here.datacenter) {
        let why = "Konsul cannot federate with Consul; once both run Konsul, use `konsulctl cluster link`";
        items.push(PlanItem::not_copied(format!("datacenter {other}"), why));
    }
    if source.may_be_incomplete {
        let why = "there may be some; use --token-file with a management token of the other cluster";
        items.push(PlanItem::not_copied("entries that the token may not read", why));
    }
    items
}

pub(super) fn is_mesh_service(service: &Value) -> bool {
    !str_field(service, "Kind").is_empty()
}

/// Returns whether both are the same instance, which clients would otherwise find twice.
fn is_same_service(one: &Value, other: &Value) -> bool {
    one["Service"] == other["Service"] && (one["ID"] == other["ID"] || one["Port"] == other["Port"])
}

/// Decides whether to copy a host under `name`. The copy omits mesh services, and services that a host of the same name has here.
fn plan_host(host: &CatalogHost, name: &str, here: &DestinationState) -> ImportDecision<DiscoveryObject> {
    let namesake = here.same_name_hosts.get(&host.name().to_ascii_lowercase());
    let is_registered_here = |service: &Value| {
        namesake.is_some_and(|host| host.services.iter().any(|known| is_same_service(known, service)))
    };
    let mut copy = host.clone();
    copy.retain_services(|service| !is_mesh_service(service) && !is_registered_here(service));
    let is_bare = copy.services.is_empty() && copy.checks.iter().all(|check| check["CheckID"] == LIVENESS_CHECK_ID);
    if is_bare && namesake.is_some() {
        return ImportDecision::NotNeeded("it is registered here with all of its services".to_owned());
    }
    // A bare host without the liveness check is external. It is copied, because it may be registered only for its name in DNS.
    if is_bare && !copy.checks.is_empty() {
        return ImportDecision::NotNeeded("it is a server or an agent without services".to_owned());
    }
    copy.node["Node"] = name.into();
    if here.is_consul {
        copy.rename_liveness_check();
    }
    ImportDecision::Copied(DiscoveryObject::Host { source_name: host.name().to_owned(), copy })
}

/// Returns the verdict on a prepared query.
pub(super) fn plan_query(query: &Value, known: &[Value]) -> PlanItem<DiscoveryObject> {
    let name = str_field(query, "Name");
    let label = format!("prepared query {}", if name.is_empty() { str_field(query, "ID") } else { name });
    if !str_field(query, "Session").is_empty() {
        return PlanItem::not_copied(label, "it is bound to a session; its client has to create it again");
    }
    let body = json!({ "Name": name, "Token": query["Token"], "Template": query["Template"],
        "Service": query["Service"], "DNS": query["DNS"] });
    // An existing query is not replaced, because nothing shows whether it is a copy or has been changed here.
    let known = known.iter().find(|known| str_field(known, "Name") == name && str_field(known, "Session").is_empty());
    let decision = match known {
        Some(known) if is_same_query(known, &body) => ImportDecision::Copied(DiscoveryObject::ExistingQuery),
        Some(_) => ImportDecision::NotCopied(
            "this cluster has another one of this name; delete it to import this one".to_owned(),
        ),
        None if body["Token"] == HIDDEN_SECRET => ImportDecision::NotCopied(
            "the other cluster does not reveal its token; create it here with that token".to_owned(),
        ),
        None => ImportDecision::Copied(DiscoveryObject::Query(body)),
    };
    PlanItem { label, decision }
}

/// Compares two queries. Their tokens may be hidden, so it only matters whether they have one.
pub(super) fn is_same_query(one: &Value, other: &Value) -> bool {
    ["Template", "Service", "DNS"]
        .iter()
        .all(|field| without_empty_fields(&one[*field]) == without_empty_fields(&other[*field]))
        && str_field(one, "Token").is_empty() == str_field(other, "Token").is_empty()
}

/// Returns whether both catalogs share a host, so that they are the same cluster. Ids of hosts are unique, and an import does not copy
/// them.
pub(super) fn is_same_cluster(there: &NodesByName, here: &NodesByName) -> bool {
    let ids = |nodes: &NodesByName| -> BTreeSet<String> {
        nodes.values().map(|node| str_field(node, "ID").to_ascii_lowercase()).filter(|id| !id.is_empty()).collect()
    };
    !ids(there).is_disjoint(&ids(here))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::import::transfer::Datacenters;

    fn nodes_named(names: &[&str]) -> NodesByName {
        names.iter().map(|name| (name.to_ascii_lowercase(), json!({ "Node": name, "ID": name }))).collect()
    }

    #[test]
    fn an_imported_host_is_renamed_if_the_destination_has_its_own_host_of_that_name() {
        let there = nodes_named(&["Old", "new", "Both", "odd"]);
        let host = |node: &Value| CatalogHost {
            node: node.clone(),
            services: vec![json!({ "ID": "web" })],
            checks: Vec::new(),
        };
        let source = CatalogInventory {
            datacenters: Datacenters { local: String::new(), federated: Vec::new() },
            hosts: there.values().map(host).collect(),
            nodes: there,
            queries: Vec::new(),
            may_be_incomplete: false,
        };
        let here = DestinationState {
            nodes: nodes_named(&["old", "both", "odd", "odd-consul"]),
            imported_hosts: ["old".to_owned()].into(),
            ..DestinationState::default()
        };
        let Plan { items, name_conflicts } = plan(&source, &here);
        let names = items.iter().filter_map(|item| match &item.decision {
            ImportDecision::Copied(DiscoveryObject::Host { source_name, copy }) => {
                Some((source_name.as_str(), copy.name()))
            }
            _ => None,
        });
        assert_eq!(names.collect::<Vec<_>>(), [("Both", "Both-consul"), ("new", "new"), ("Old", "Old")]);
        assert_eq!(name_conflicts, ["odd"]);
        assert!(
            is_same_cluster(&nodes_named(&["a", "b"]), &nodes_named(&["b"]))
                && !is_same_cluster(&nodes_named(&["a"]), &nodes_named(&["b"]))
        );
    }

    #[test]
    fn instances_of_a_service_are_duplicates_if_their_id_or_their_port_is_equal() {
        let service = |id: &str, port: u16| json!({ "ID": id, "Service": "web", "Port": port });
        for (other, is_same) in [(service("w", 81), true), (service("x", 80), true), (service("x", 81), false)] {
            assert_eq!(is_same_service(&service("w", 80), &other), is_same, "{other:?}");
        }
    }
}
