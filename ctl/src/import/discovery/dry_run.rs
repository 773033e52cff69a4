//! Predicts the verdicts of an import into a cluster that does not exist yet.

use super::{
    host::{CatalogHost, SERVER_SERVICE_NAME},
    inventory::CatalogInventory,
    plan::{self, DestinationState, DiscoveryObject},
};
use crate::{
    client::Client,
    format::json::{str_field, without_empty_fields},
    import::transfer::{DryRunItem, ImportDecision, PlanItem},
};
use konsul_api::catalog::LIVENESS_CHECK_ID;
use serde_json::Value;

const UNCHANGED_NOTE: &str = "unchanged";

/// Names the proxies and gateways, and the services that use the service mesh without a proxy.
pub(crate) async fn predict_mesh_losses(source: &Client) -> anyhow::Result<Vec<DryRunItem>> {
    let mut items = Vec::new();
    for host in CatalogInventory::read(source).await?.hosts {
        for service in host
            .services
            .iter()
            .filter(|service| plan::is_mesh_service(service) || service["Connect"]["Native"] == true)
        {
            items.push(PlanItem::not_copied(
                format!("service {} on {}", str_field(service, "ID"), host.name()),
                plan::MESH_UNSUPPORTED_REASON,
            ));
        }
    }
    Ok(items)
}

/// Returns a verdict on each host, service, check and prepared query of this datacenter, except for the proxies of the service mesh.
pub(crate) async fn predict_import(source: &Client) -> anyhow::Result<Vec<DryRunItem>> {
    let mut inventory = CatalogInventory::read(source).await?;
    inventory.datacenters.federated.clear();
    for host in &mut inventory.hosts {
        host.retain_services(|service| !plan::is_mesh_service(service));
    }
    let datacenter = inventory.datacenters.local.clone();
    let mut items = vec![
        PlanItem::copied(format!("the name of the datacenter {datacenter}"), "as http.datacenter"),
        PlanItem::not_needed(
            format!("service {SERVER_SERVICE_NAME}"),
            "Konsul registers its own servers under this name",
        ),
    ];
    let destination = DestinationState { datacenter, ..DestinationState::default() };
    for PlanItem { label, decision } in plan::plan(&inventory, &destination).items {
        match decision {
            ImportDecision::Copied(DiscoveryObject::Host { copy, .. }) => {
                items.push(PlanItem::copied(label, "without its id"));
                items.extend(predict_host_import(&copy));
            }
            ImportDecision::Copied(DiscoveryObject::Query(query)) => match query_rejection_reason(&query) {
                Some(reason) => items.push(PlanItem::not_copied(label, reason)),
                None => items.push(PlanItem::copied(label, UNCHANGED_NOTE)),
            },
            ImportDecision::Copied(DiscoveryObject::ExistingQuery) => {
                items.push(PlanItem::copied(label, UNCHANGED_NOTE))
            }
            ImportDecision::NotNeeded(reason) => items.push(PlanItem::not_needed(label, reason)),
            ImportDecision::NotCopied(reason) => items.push(PlanItem::not_copied(label, reason)),
        }
    }
    Ok(items)
}

fn predict_host_import(host: &CatalogHost) -> Vec<DryRunItem> {
    let name = host.name();
    let mut items = Vec::new();
    for service in &host.services {
        items.push(PlanItem::copied(format!("service {} on {name}", str_field(service, "ID")), UNCHANGED_NOTE));
    }
    for check in &host.checks {
        let label = format!("check {} on {name}", str_field(check, "CheckID"));
        if check["CheckID"] == LIVENESS_CHECK_ID {
            items.push(PlanItem::not_needed(label, "Konsul watches its servers and agents itself"));
        } else if check["Type"] == "docker" {
            items.push(PlanItem::not_copied(label, "Konsul runs no checks in containers; use a script"));
        } else {
            items.push(PlanItem::copied(label, UNCHANGED_NOTE));
        }
    }
    items
}

pub(super) fn query_rejection_reason(query: &Value) -> Option<String> {
    let service = &query["Service"];
    let of_mesh = [&service["Connect"], &service["Peer"], &service["SamenessGroup"], &service["Failover"]["Targets"]];
    if of_mesh.into_iter().any(|field| without_empty_fields(field).is_some()) {
        return Some("it uses the service mesh or other clusters; its name no longer resolves".to_owned());
    }
    let is_known = |variable: &str| variable.starts_with("name.") || variable.starts_with("match(");
    let is_template = !str_field(&query["Template"], "Type").is_empty();
    if is_template && !service.to_string().split("${").skip(1).all(is_known) {
        return Some("templates of Konsul have only ${name.…} and ${match(N)}; its names no longer resolve".to_owned());
    }
    None
}
