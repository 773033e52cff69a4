//! Compares the catalogs of Consul and Konsul, and makes their external hosts and prepared queries equal, for `migrate`.

use super::{
    changes, dry_run,
    host::{self, Host, LIVENESS},
    inventory,
    plan::{self, Object, is_of_mesh, is_same_query},
};
use crate::{
    client::{ApiRequest, Client},
    import::transfer::{self, Datacenters, Item, Report},
    json::{essence, text},
};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The system that receives the copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum To {
    Konsul,
    Consul,
}

/// Returns the names of the servers and agents, whether they run or not.
pub(crate) async fn members(system: &Client) -> anyhow::Result<BTreeSet<String>> {
    let checks: Vec<Value> = system.get("/v1/health/state/any").await?;
    Ok(checks.iter().filter(|it| it["CheckID"] == LIVENESS).map(|it| text(it, "Node").to_owned()).collect())
}

/// Returns the names of the services of these hosts.
pub(crate) async fn service_names(
    hosts: &BTreeSet<String>,
    system: &Client,
) -> anyhow::Result<BTreeMap<String, BTreeSet<String>>> {
    let names = |host: &Host| host.services.iter().map(|service| text(service, "Service").to_owned()).collect();
    let hosts = inventory::hosts(hosts.iter().cloned().collect(), system).await?;
    Ok(hosts.iter().map(|host| (host.name().to_owned(), names(host))).collect())
}

/// Describes each difference that the clients of these hosts would notice.
pub(crate) async fn differences(
    hosts: &BTreeSet<String>,
    consul: &Client,
    konsul: &Client,
) -> anyhow::Result<Vec<String>> {
    let names = || hosts.iter().cloned().collect();
    let in_konsul = inventory::hosts(names(), konsul).await?;
    let mut lines = Vec::new();
    for mut there in inventory::hosts(names(), consul).await? {
        there.retain(|service| !is_of_mesh(service));
        let here = in_konsul.iter().find(|host| host.name() == there.name()).map(facts).unwrap_or_default();
        let facts = facts(&there);
        for what in facts.keys().chain(here.keys()).collect::<BTreeSet<_>>() {
            let [there_is, here_is] = [&facts, &here].map(|facts| facts.get(what).map_or("missing", String::as_str));
            if there_is != here_is {
                lines.push(format!("{what} on {}: {there_is} in Consul, {here_is} in Konsul", there.name()));
            }
        }
    }
    Ok(lines)
}

fn has_tags_of_catalog(service: &Value) -> bool {
    service["EnableTagOverride"] == true
}

/// Copies the tags that clients have set in the catalog, which the agents of these hosts do not know. Returns what stays behind.
pub(crate) async fn copy_tags(hosts: &BTreeSet<String>, from: &Client, to: &Client) -> anyhow::Result<Vec<String>> {
    let mut report = Report::default();
    for mut host in inventory::hosts(hosts.iter().cloned().collect(), from).await? {
        host.retain(|service| has_tags_of_catalog(service) && !is_of_mesh(service));
        host.checks.clear();
        for registration in host.registrations(None).iter().filter(|it| it["Service"].is_object()) {
            let request = ApiRequest::put("/v1/catalog/register").json(registration)?;
            if let Some(why) = transfer::refusal(&request, to).await? {
                let id = text(&registration["Service"], "ID");
                report.leave(&format!("the tags of the service {id} on {}", host.name()), &why);
            }
        }
    }
    Ok(report.left)
}

fn facts(host: &Host) -> BTreeMap<String, String> {
    let mut facts = BTreeMap::from([("the address".to_owned(), text(&host.node, "Address").to_owned())]);
    for service in &host.services {
        let tags = essence(&service["Tags"]).filter(|_| !has_tags_of_catalog(service));
        let tags = tags.map(|tags| format!(" {tags}")).unwrap_or_default();
        let port = service["Port"].as_u64().unwrap_or(0);
        let fact = format!("{} at {}:{port}{tags}", text(service, "Service"), text(service, "Address"));
        facts.insert(format!("service {}", text(service, "ID")), fact);
    }
    for check in &host.checks {
        facts.insert(format!("check {}", text(check, "CheckID")), text(check, "Status").to_owned());
    }
    facts
}

/// Copies in one direction. A second pass writes only the hosts that have changed since the first one.
pub(crate) struct Mirror {
    to: To,
    /// The hosts that register their services themselves, in lower case.
    own: BTreeSet<String>,
    written: BTreeMap<String, Host>,
}

impl Mirror {
    pub(crate) fn new(to: To, own: &BTreeSet<String>) -> Self {
        Self { to, own: own.iter().map(|name| name.to_ascii_lowercase()).collect(), written: BTreeMap::new() }
    }

    /// Returns what stays behind.
    pub(crate) async fn copy(&mut self, from: &Client, to: &Client) -> anyhow::Result<Vec<String>> {
        let mut report = Report::default();
        self.hosts(from, to, &mut report).await?;
        self.queries(from, to, &mut report).await?;
        Ok(report.left)
    }

    async fn external(&self, system: &Client) -> anyhow::Result<BTreeMap<String, Host>> {
        let nodes = host::nodes(system).await?.into_iter().filter(|(name, _)| !self.own.contains(name));
        let hosts = inventory::hosts(nodes.map(|(_, node)| text(&node, "Node").to_owned()).collect(), system).await?;
        Ok(hosts.into_iter().map(|host| (host.name().to_ascii_lowercase(), host)).collect())
    }

    async fn hosts(&mut self, from: &Client, to: &Client, report: &mut Report) -> anyhow::Result<()> {
        let write = async |path: &str, body: &Value| {
            to.json::<bool>(&ApiRequest::put(path).json(body)?).await.map_err(anyhow::Error::from)
        };
        let mut existing = self.external(to).await?;
        for (name, mut host) in self.external(from).await? {
            // The switch names these as losses of the mesh.
            host.retain(|service| !is_of_mesh(service));
            // No agent runs the checks of a member that does not move.
            let is_member = host.checks.iter().any(|check| check["CheckID"] == LIVENESS);
            let mark = is_member.then_some(if self.to == To::Konsul { "Consul" } else { "Konsul" });
            if self.to == To::Consul {
                host.rename_liveness();
            }
            let before = existing.remove(&name);
            if before.is_some() && self.written.get(&name) == Some(&host) {
                continue;
            }
            let mut registrations = host.registrations(mark);
            if let Some(mut before) = before {
                if self.to == To::Consul {
                    registrations = changes::of_host(&before, registrations, report);
                }
                before.retain(|service| !is_of_mesh(service));
                for row in before.surplus(&host) {
                    write("/v1/catalog/deregister", &row).await?;
                }
            }
            for registration in registrations {
                let request = ApiRequest::put("/v1/catalog/register").json(&registration)?;
                if let Some(why) = transfer::refusal(&request, to).await? {
                    report.leave(&format!("a registration on {}", host.name()), &why);
                }
            }
            self.written.insert(name, host);
        }
        for gone in existing.values() {
            write("/v1/catalog/deregister", &json!({ "Node": gone.name() })).await?;
        }
        Ok(())
    }

    async fn queries(&self, from: &Client, to: &Client, report: &mut Report) -> anyhow::Result<()> {
        let datacenter = Datacenters::read(from).await?.own;
        let path = |query: &Value| format!("/v1/query/{}", text(query, "ID"));
        let mut existing: Vec<Value> = to.list("/v1/query").await?;
        // Consul keeps the queries, and the parts of them, that could not come along.
        existing.retain(|query| text(query, "Session").is_empty() && dry_run::refusal(query).is_none());
        let mut failovers = BTreeMap::new();
        for query in &mut existing {
            failovers.insert(path(query), query["Service"]["Failover"]["Datacenters"].take());
        }
        let wanted: Vec<Value> = from.list("/v1/query").await?;
        let is_same = |known: &Value, query: &Value| match self.to {
            To::Konsul => known["Name"] == query["Name"] && known["ID"] == query["ID"],
            To::Consul if wanted.iter().any(|it| it["ID"] == known["ID"]) => known["ID"] == query["ID"],
            // Consul chooses the id of a new query itself.
            To::Consul => known["Name"] == query["Name"] && existing.iter().all(|it| it["ID"] != query["ID"]),
        };
        for gone in existing.iter().filter(|known| !wanted.iter().any(|query| is_same(known, query))) {
            to.ask(&ApiRequest::delete(path(gone))).await?.bytes().await?;
        }
        for query in &wanted {
            let known = existing.iter().find(|known| is_same(known, query));
            let is_skipped = known.is_some_and(|known| match self.to {
                // Konsul hides the token of a query, so a changed one would look the same.
                To::Konsul => text(query, "Token").is_empty() && is_same_query(known, query),
                To::Consul => !changes::is_query_written(known, query, report),
            });
            if is_skipped {
                continue;
            }
            for Item { what, verdict } in plan::query(query, &datacenter, &[]) {
                let Some(Object::Query(mut body)) = report.admit(&what, verdict) else { continue };
                if let Some(known) = known.filter(|_| self.to == To::Consul) {
                    body["Service"]["Failover"]["Datacenters"] = failovers.remove(&path(known)).unwrap_or_default();
                }
                let request = match (known, self.to) {
                    (Some(known), _) => ApiRequest::put(path(known)),
                    (None, To::Consul) => ApiRequest::post("/v1/query"),
                    (None, To::Konsul) => {
                        ApiRequest::put(format!("/v1/internal/migration/query/{}", text(query, "ID")))
                    }
                };
                if let Some(why) = transfer::refusal(&request.json(&body)?, to).await? {
                    report.leave(&what, &why);
                }
            }
        }
        Ok(())
    }
}
