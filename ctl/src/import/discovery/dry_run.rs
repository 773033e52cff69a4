//! Predicts the verdicts of an import into a cluster that does not exist yet.

use super::{
    host::{Host, LIVENESS_CHECK, SERVER_SERVICE},
    inventory::Inventory,
    plan::{self, Destination, Object},
};
use crate::{
    client::Client,
    import::transfer::{Forecast, Item, Verdict},
    json::{text, without_empty},
};
use serde_json::Value;

const UNCHANGED: &str = "unchanged";

/// Names the proxies and gateways, and the services that use the service mesh without a proxy.
pub(crate) async fn mesh_services(source: &Client) -> anyhow::Result<Vec<Forecast>> {
    let mut items = Vec::new();
    for host in Inventory::read(source).await?.hosts {
        for service in host.services.iter().filter(|it| plan::is_mesh_service(it) || it["Connect"]["Native"] == true) {
            items.push(Item::stays_behind(
                format!("service {} on {}", text(service, "ID"), host.name()),
                plan::MESH_REASON,
            ));
        }
    }
    Ok(items)
}

/// Returns a verdict on each host, service, check and prepared query of this datacenter, except for the proxies of the service mesh.
pub(crate) async fn forecast(source: &Client) -> anyhow::Result<Vec<Forecast>> {
    let mut inventory = Inventory::read(source).await?;
    inventory.datacenters.others.clear();
    inventory.hosts.iter_mut().for_each(|host| host.retain(|service| !plan::is_mesh_service(service)));
    let datacenter = inventory.datacenters.own.clone();
    let mut items = vec![
        Item::comes_along(format!("the name of the datacenter {datacenter}"), "as http.datacenter"),
        Item::not_needed(format!("service {SERVER_SERVICE}"), "Konsul registers its own servers under this name"),
    ];
    for Item { what, verdict } in plan::plan(&inventory, &Destination { datacenter, ..Destination::default() }).items {
        let (mut parts, mut how) = (Vec::new(), UNCHANGED);
        let refusal = match &verdict {
            Verdict::ComesAlong(Object::Host { copy, .. }) => {
                (parts, how) = (forecast_host(copy), "without its id");
                None
            }
            Verdict::ComesAlong(Object::Query(query)) => refusal(query),
            Verdict::ComesAlong(Object::KnownQuery) | Verdict::NotNeeded(_) | Verdict::StaysBehind(_) => None,
        };
        let verdict = refusal.map_or_else(|| verdict.map(|_| how.to_owned()), Verdict::StaysBehind);
        items.push(Item { what, verdict });
        items.extend(parts);
    }
    Ok(items)
}

fn forecast_host(host: &Host) -> Vec<Forecast> {
    let name = host.name();
    let service = |service: &Value| Item::comes_along(format!("service {} on {name}", text(service, "ID")), UNCHANGED);
    let check = |check: &Value| {
        let what = format!("check {} on {name}", text(check, "CheckID"));
        if check["CheckID"] == LIVENESS_CHECK {
            Item::not_needed(what, "Konsul watches its servers and agents itself")
        } else if check["Type"] == "docker" {
            Item::stays_behind(what, "Konsul runs no checks in containers; use a script")
        } else {
            Item::comes_along(what, UNCHANGED)
        }
    };
    host.services.iter().map(service).chain(host.checks.iter().map(check)).collect()
}

pub(super) fn refusal(query: &Value) -> Option<String> {
    let service = &query["Service"];
    let of_mesh = [&service["Connect"], &service["Peer"], &service["SamenessGroup"], &service["Failover"]["Targets"]];
    if of_mesh.into_iter().any(|field| without_empty(field).is_some()) {
        return Some("it uses the service mesh or other clusters; its name no longer resolves".to_owned());
    }
    let is_known = |variable: &str| variable.starts_with("name.") || variable.starts_with("match(");
    let is_template = !text(&query["Template"], "Type").is_empty();
    (is_template && !service.to_string().split("${").skip(1).all(is_known))
        .then(|| "templates of Konsul have only ${name.…} and ${match(N)}; its names no longer resolve".to_owned())
}
