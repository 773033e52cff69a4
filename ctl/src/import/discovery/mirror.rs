//! Compares the catalogs of Consul and Konsul, and makes their external hosts and prepared queries equal, for `migrate`.

use super::{
    dry_run,
    host::{self, CatalogHost},
    inventory,
    plan::{self, DiscoveryObject, is_mesh_service, is_same_query},
    write_back,
};
use crate::{
    client::{ApiRequest, Client},
    format::json::{str_field, without_empty_fields},
    import::transfer::{self, OmissionReport, PlanItem},
};
use konsul_api::catalog::LIVENESS_CHECK_ID;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The system that receives the copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TargetSystem {
    Konsul,
    Consul,
}

/// Returns the names of the servers and agents, whether they run or not.
pub(crate) async fn read_member_names(system: &Client) -> anyhow::Result<BTreeSet<String>> {
    let checks: Vec<Value> = system.get("/v1/health/state/any").await?;
    Ok(checks
        .iter()
        .filter(|check| check["CheckID"] == LIVENESS_CHECK_ID)
        .map(|check| str_field(check, "Node").to_owned())
        .collect())
}

/// Returns the names of the services of these hosts.
pub(crate) async fn service_names_by_host(
    hosts: &BTreeSet<String>,
    system: &Client,
) -> anyhow::Result<BTreeMap<String, BTreeSet<String>>> {
    let names =
        |host: &CatalogHost| host.services.iter().map(|service| str_field(service, "Service").to_owned()).collect();
    let hosts = inventory::read_hosts(hosts.iter().cloned().collect(), system).await?;
    Ok(hosts.iter().map(|host| (host.name().to_owned(), names(host))).collect())
}

/// Describes each difference that the clients of these hosts would notice.
pub(crate) async fn catalog_differences(
    hosts: &BTreeSet<String>,
    consul: &Client,
    konsul: &Client,
) -> anyhow::Result<Vec<String>> {
    let names: Vec<String> = hosts.iter().cloned().collect();
    let konsul_hosts = inventory::read_hosts(names.clone(), konsul).await?;
    let mut lines = Vec::new();
    for mut host in inventory::read_hosts(names, consul).await? {
        host.retain_services(|service| !is_mesh_service(service));
        let in_consul = compared_properties(&host);
        let in_konsul =
            konsul_hosts.iter().find(|other| other.name() == host.name()).map(compared_properties).unwrap_or_default();
        let properties: BTreeSet<&String> = in_consul.keys().chain(in_konsul.keys()).collect();
        for property in properties {
            let consul_value = in_consul.get(property).map_or("missing", String::as_str);
            let konsul_value = in_konsul.get(property).map_or("missing", String::as_str);
            if consul_value != konsul_value {
                lines
                    .push(format!("{property} on {}: {consul_value} in Consul, {konsul_value} in Konsul", host.name()));
            }
        }
    }
    Ok(lines)
}

fn has_tag_override(service: &Value) -> bool {
    service["EnableTagOverride"] == true
}

/// Copies the tags that clients have set in the catalog, which the agents of these hosts do not know. Returns what stays behind.
pub(crate) async fn copy_tags(hosts: &BTreeSet<String>, from: &Client, to: &Client) -> anyhow::Result<Vec<String>> {
    let mut report = OmissionReport::default();
    for mut host in inventory::read_hosts(hosts.iter().cloned().collect(), from).await? {
        host.retain_services(|service| has_tag_override(service) && !is_mesh_service(service));
        host.checks.clear();
        for registration in host.registrations(None).iter().filter(|registration| registration["Service"].is_object()) {
            let request = ApiRequest::put("/v1/catalog/register").json(registration)?;
            if let Some(why) = transfer::write_or_rejection_reason(&request, to).await? {
                let id = str_field(&registration["Service"], "ID");
                report.record_not_copied(&format!("the tags of the service {id} on {}", host.name()), &why);
            }
        }
    }
    Ok(report.left)
}

/// Returns the address, services and checks of a host as texts to compare, by their labels. Tags that clients may override are left out.
fn compared_properties(host: &CatalogHost) -> BTreeMap<String, String> {
    let mut facts = BTreeMap::from([("the address".to_owned(), str_field(&host.node, "Address").to_owned())]);
    for service in &host.services {
        let tags = match without_empty_fields(&service["Tags"]) {
            Some(tags) if !has_tag_override(service) => format!(" {tags}"),
            Some(_) | None => String::new(),
        };
        let port = service["Port"].as_u64().unwrap_or(0);
        let fact = format!("{} at {}:{port}{tags}", str_field(service, "Service"), str_field(service, "Address"));
        facts.insert(format!("service {}", str_field(service, "ID")), fact);
    }
    for check in &host.checks {
        facts.insert(format!("check {}", str_field(check, "CheckID")), str_field(check, "Status").to_owned());
    }
    facts
}

/// Changes the parts of a host that Consul's catalog would not keep.
fn adapt_to_consul(host: &mut CatalogHost) {
    host.rename_liveness_check();
    // Consul 1.8 would refuse the host for it.
    if let Some(node) = host.node.as_object_mut() {
        node.remove("Locality");
    }
}

/// Copies in one direction. A second pass writes only the hosts that have changed since the first one.
pub(crate) struct CatalogMirror {
    target: TargetSystem,
    /// The hosts that register their services themselves, in lower case.
    agent_hosts: BTreeSet<String>,
    written_hosts: BTreeMap<String, CatalogHost>,
}

impl CatalogMirror {
    pub(crate) fn new(target: TargetSystem, agent_hosts: &BTreeSet<String>) -> Self {
        Self {
            target,
            agent_hosts: agent_hosts.iter().map(|name| name.to_ascii_lowercase()).collect(),
            written_hosts: BTreeMap::new(),
        }
    }

    /// Returns what stays behind.
    pub(crate) async fn copy(&mut self, from: &Client, to: &Client) -> anyhow::Result<Vec<String>> {
        let mut report = OmissionReport::default();
        self.copy_hosts(from, to, &mut report).await?;
        self.copy_queries(from, to, &mut report).await?;
        Ok(report.left)
    }

    async fn external_hosts(&self, system: &Client) -> anyhow::Result<BTreeMap<String, CatalogHost>> {
        let nodes = host::read_nodes(system).await?.into_iter().filter(|(name, _)| !self.agent_hosts.contains(name));
        let hosts =
            inventory::read_hosts(nodes.map(|(_, node)| str_field(&node, "Node").to_owned()).collect(), system).await?;
        Ok(hosts.into_iter().map(|host| (host.name().to_ascii_lowercase(), host)).collect())
    }

    /// Writes each external host of the source that has changed since the last pass, and deregisters those that the source lacks.
    async fn copy_hosts(&mut self, from: &Client, to: &Client, report: &mut OmissionReport) -> anyhow::Result<()> {
        let mut unmatched = self.external_hosts(to).await?;
        for (name, mut host) in self.external_hosts(from).await? {
            // The switch names these as losses of the mesh.
            host.retain_services(|service| !is_mesh_service(service));
            let mark = self.origin_mark(&host);
            if self.target == TargetSystem::Consul {
                adapt_to_consul(&mut host);
            }
            let before = unmatched.remove(&name);
            let checks_without_password = host.restore_passwords(before.as_ref());
            for id in checks_without_password {
                let what = format!("the definition of the check {id} on {}", host.name());
                report.record_not_copied(&what, "Konsul does not return the password in its URL");
            }
            let is_up_to_date = before.is_some() && self.written_hosts.get(&name) == Some(&host);
            if is_up_to_date {
                continue;
            }
            let mut registrations = host.registrations(mark);
            if let Some(mut before) = before {
                if self.target == TargetSystem::Consul {
                    registrations = write_back::changed_registrations(&before, registrations, report);
                }
                before.retain_services(|service| !is_mesh_service(service));
                for row in before.deregistrations(&host) {
                    deregister(&row, to).await?;
                }
            }
            for registration in registrations {
                let request = ApiRequest::put("/v1/catalog/register").json(&registration)?;
                if let Some(why) = transfer::write_or_rejection_reason(&request, to).await? {
                    report.record_not_copied(&format!("a registration on {}", host.name()), &why);
                }
            }
            self.written_hosts.insert(name, host);
        }
        for gone in unmatched.values() {
            deregister(&json!({ "Node": gone.name() }), to).await?;
        }
        Ok(())
    }

    /// Returns the system that the copy of a member names as its origin, because no agent runs the checks of a member that does not move.
    fn origin_mark(&self, host: &CatalogHost) -> Option<&'static str> {
        let is_member = host.checks.iter().any(|check| check["CheckID"] == LIVENESS_CHECK_ID);
        let source_system = if self.target == TargetSystem::Konsul { "Consul" } else { "Konsul" };
        if is_member { Some(source_system) } else { None }
    }

    /// Deletes the prepared queries of `to` that have no counterpart in `from`, and then copies each query of `from`.
    async fn copy_queries(&self, from: &Client, to: &Client, report: &mut OmissionReport) -> anyhow::Result<()> {
        let mut existing: Vec<Value> = to.list("/v1/query").await?;
        // Queries that could not be copied to Konsul are ignored, so that Consul keeps them.
        existing
            .retain(|query| str_field(query, "Session").is_empty() && dry_run::query_rejection_reason(query).is_none());
        let wanted: Vec<Value> = from.list("/v1/query").await?;
        let is_same = |known: &Value, query: &Value| self.is_counterpart(known, query, &existing, &wanted);
        for gone in existing.iter().filter(|known| !wanted.iter().any(|query| is_same(known, query))) {
            to.send_expecting_success(&ApiRequest::delete(query_path(gone))).await?.bytes().await?;
        }
        for query in &wanted {
            let known = existing.iter().find(|known| is_same(known, query));
            self.copy_query(query, known, to, report).await?;
        }
        Ok(())
    }

    /// Returns whether `known`, one of the `existing` queries, stands for `query`, one of the `wanted` ones.
    fn is_counterpart(&self, known: &Value, query: &Value, existing: &[Value], wanted: &[Value]) -> bool {
        let has_same_id = known["ID"] == query["ID"];
        let has_same_name = known["Name"] == query["Name"];
        match self.target {
            TargetSystem::Konsul => has_same_name && has_same_id,
            // A query whose id is still wanted matches only by that id, even if it was renamed.
            TargetSystem::Consul if wanted.iter().any(|other| other["ID"] == known["ID"]) => has_same_id,
            // Consul chooses the id of a new query itself, so the name decides if no existing query has the wanted id.
            TargetSystem::Consul => has_same_name && existing.iter().all(|other| other["ID"] != query["ID"]),
        }
    }

    /// Creates a query, or replaces its `known` counterpart if that differs.
    async fn copy_query(
        &self,
        query: &Value,
        known: Option<&Value>,
        to: &Client,
        report: &mut OmissionReport,
    ) -> anyhow::Result<()> {
        let mut query = query.clone();
        if let Some(known) = known {
            if self.target == TargetSystem::Consul {
                query = write_back::with_former_failover(known, &query);
            }
            let needs_write = match self.target {
                // Konsul hides the token of a query, so a changed one would look the same.
                TargetSystem::Konsul => !str_field(&query, "Token").is_empty() || !is_same_query(known, &query),
                TargetSystem::Consul => write_back::should_write_query(known, &query, report),
            };
            if !needs_write {
                return Ok(());
            }
        }
        let PlanItem { label, decision } = plan::plan_query(&query, &[]);
        let Some(DiscoveryObject::Query(body)) = report.record_decision(&label, decision) else { return Ok(()) };
        let request = match (known, self.target) {
            (Some(known), _) => ApiRequest::put(query_path(known)),
            (None, TargetSystem::Consul) => ApiRequest::post("/v1/query"),
            (None, TargetSystem::Konsul) => {
                ApiRequest::put(format!("/v1/internal/migration/query/{}", str_field(&query, "ID")))
            }
        };
        if let Some(reason) = transfer::write_or_rejection_reason(&request.json(&body)?, to).await? {
            report.record_not_copied(&label, &reason);
        }
        Ok(())
    }
}

async fn deregister(body: &Value, system: &Client) -> anyhow::Result<()> {
    system.send_for_json::<bool>(&ApiRequest::put("/v1/catalog/deregister").json(body)?).await?;
    Ok(())
}

fn query_path(query: &Value) -> String {
    format!("/v1/query/{}", str_field(query, "ID"))
}
