//! `konsulctl services import`: copies the services of a Consul cluster into this one, once or continuously.
//!
//! The metadata of an imported host and of its services contains the address that they came from. The import changes and removes only those
//! entries. If a host has moved and registers its services in this cluster, the import no longer changes it.

use crate::{
    bearer,
    client::{ApiRequest, Client},
    context::Context,
    exit::{Exit, usage},
    interrupt,
    path::Path,
    server::Server,
};
use anyhow::{Context as _, bail};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use konsul_api::catalog::{IMPORTED_FROM, NodeKind, NodeOverview};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Map, Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::sleep;

/// The service whose instances are the servers of a cluster. Each cluster has its own.
const SERVERS: &str = "consul";
/// Suffix for an imported host whose name is already taken here: that is the name of a member, which only the member may change.
const OF_BOTH: &str = "-consul";
/// Number of hosts that are requested at a time.
const AT_ONCE: usize = 16;
/// With `--watch`: the maximum wait of a blocking query to the source. A service without checks appears after this time.
const WAIT: Duration = Duration::from_secs(10);
/// Pause after a failure.
const PAUSE: Duration = Duration::from_secs(2);

/// `konsulctl services import`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Hosts that are already registered here stay unchanged. If both clusters have a host of the same \
                  name, its services are imported on a host NAME-consul, except those that are registered here, too. \
                  Imported hosts and services that the other cluster no longer has are removed.\n\n\
                  Examples:\n  konsulctl services import http://consul.example:8500\n  \
                  konsulctl services import http://127.0.0.1:8500 --watch     # while clients move, one after the other"
)]
pub(crate) struct Import {
    /// A server or an agent of the other cluster
    #[arg(value_name = "URL")]
    from: Server,
    /// File with a token of the other cluster that may read all hosts and services; `-` reads stdin [default: the same token as here]
    #[arg(long, value_name = "FILE")]
    token_file: Option<String>,
    /// Continue, and import every change, until Ctrl-C
    #[arg(long)]
    watch: bool,
}

/// The result of an import.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct Imported {
    /// Hosts that now exist here.
    hosts: usize,
    /// Service instances on these hosts.
    services: usize,
    /// Imported hosts with another name here, because both clusters have a host of that name. Maps the original name to the new one.
    renamed: BTreeMap<String, String>,
    /// Hosts that were not imported, because both possible names are already registered here.
    kept: Vec<String>,
    /// Hosts that were removed here, because the other cluster no longer has them.
    removed: Vec<String>,
}

/// A host of the other cluster with its services and checks.
#[derive(Debug, Clone, PartialEq)]
struct Host {
    node: Map<String, Value>,
    services: Vec<Map<String, Value>>,
    checks: Vec<Map<String, Value>>,
}

/// Hosts by their names in lower case, because catalogs compare names without regard to case.
type Nodes = BTreeMap<String, Map<String, Value>>;

struct Importer<'c> {
    from: Client,
    mark: String,
    context: &'c Context,
    /// The hosts as they were last written, by their names here.
    written: BTreeMap<String, Host>,
}

/// Assigns names in this cluster to the hosts of the other cluster.
#[derive(Debug, Default, PartialEq, Eq)]
struct Plan {
    /// Pairs of the name there and the name here.
    wanted: Vec<(String, String)>,
    kept: Vec<String>,
}

pub(crate) async fn run(args: &Import, context: &Context) -> anyhow::Result<Exit> {
    // An import into a Consul agent would change nothing, and look like a success.
    context.client.refuse_consul().await?;
    let token = args.token_file.as_deref().map(bearer::in_file).transpose()?;
    let from = context.client.with(vec![args.from.clone()], Duration::MAX).by(token);
    let mut importer = Importer { from, mark: args.from.to_string(), context, written: BTreeMap::new() };
    let imported = importer.sync().await?;
    let shown = context.output.result(&imported, || in_words(&imported))?;
    // An interrupted change is repeated by the next import.
    if args.watch { interrupt::ends(Box::pin(importer.follow())).await } else { Ok(shown) }
}

fn in_words(imported: &Imported) -> String {
    let Imported { hosts, services, renamed, kept, removed } = imported;
    let mut text = format!("imported: {services} services on {hosts} hosts");
    if !renamed.is_empty() {
        let renamed: Vec<String> = renamed.iter().map(|(there, here)| format!("{there} as {here}")).collect();
        text.push_str(&format!("\nunder another name, because both clusters have such a host: {}", renamed.join(", ")));
    }
    if !kept.is_empty() {
        text.push_str(&format!("\nnot imported, because they are already registered here: {}", kept.join(", ")));
    }
    if !removed.is_empty() {
        text.push_str(&format!("\nremoved, because the other cluster no longer has them: {}", removed.join(", ")));
    }
    text
}

fn text<'v>(object: &'v Map<String, Value>, field: &str) -> &'v str {
    object.get(field).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the address from which a host or a service was imported.
fn origin(row: &Map<String, Value>) -> Option<&str> {
    row.get("Meta")?.get(IMPORTED_FROM)?.as_str()
}

impl Importer<'_> {
    /// Returns the names of the hosts that belong to this cluster. The catalog follows a moment later, and until then such a host has the mark
    /// of the import. Consul, as the cluster that receives the services, has no such list.
    async fn joined(&self) -> anyhow::Result<BTreeSet<String>> {
        let mut nodes: Vec<NodeOverview> = self.context.client.list("/v1/cluster/nodes").await?;
        nodes.retain(|node| matches!(node.kind, Some(NodeKind::Server | NodeKind::Agent)));
        Ok(nodes.into_iter().map(|node| node.name.to_ascii_lowercase()).collect())
    }

    /// Imports every change, and never returns.
    async fn follow(&mut self) -> anyhow::Result<Exit> {
        let mut index = 1;
        loop {
            let done = async {
                index = self.changed(index).await?;
                self.sync().await
            };
            match done.await {
                Ok(imported) if !imported.removed.is_empty() => {
                    self.context.output.note(&format!("removed: {}", imported.removed.join(", ")));
                }
                Ok(_) => {}
                Err(error) => {
                    self.context.output.note(&format!("{error:#}; trying again"));
                    sleep(PAUSE).await;
                }
            }
        }
    }

    /// Waits until any check changes.
    async fn changed(&self, index: u64) -> anyhow::Result<u64> {
        let request = ApiRequest::get("/v1/health/state/any").until_passed(index, WAIT).patient(WAIT * 2);
        let answer = self.from.ask(&request).await?;
        let index = answer.index().unwrap_or(1);
        answer.bytes().await?;
        Ok(index)
    }

    async fn sync(&mut self) -> anyhow::Result<Imported> {
        let there = self.everything_there().await.context("read the hosts to import")?;
        let here = nodes(&self.context.client).await?;
        if is_same_cluster(&there, &here) {
            let mark = &self.mark;
            return Err(usage(format!(
                "{mark} belongs to the cluster that would receive the services; nothing was changed"
            )));
        }
        let joined = self.joined().await?;
        let imported = here.iter().filter(|(_, node)| origin(node) == Some(&self.mark)).map(|(name, _)| name);
        let ours: BTreeSet<&String> = imported.filter(|name| !joined.contains(*name)).collect();
        let Plan { wanted, kept } = plan(&there, &here, &ours);
        let mut imported = Imported { kept, ..Imported::default() };
        let from = &self.from;
        let hosts = stream::iter(wanted)
            .map(|(there, name)| async move { host(&there, from).await.map(|host| (there, name, host)) });
        let hosts: Vec<(String, String, Host)> = hosts.buffered(AT_ONCE).try_collect().await?;
        let mut gone = ours.clone();
        for (there, name, mut host) in hosts {
            if there != name {
                self.leave_out_own(&there, &mut host).await?;
            }
            // Servers that run no services of users are omitted: they would be confused with the servers of this cluster.
            if host.services.is_empty() && host.checks.iter().all(|check| text(check, "CheckID") == "serfHealth") {
                continue;
            }
            let is_known = gone.remove(&name.to_ascii_lowercase());
            imported.hosts += 1;
            imported.services += host.services.len();
            host.node.insert("Node".to_owned(), name.as_str().into());
            if self.written.get(&name) != Some(&host) {
                self.write(&name, &host, is_known).await?;
                self.written.insert(name.clone(), host);
            }
            if there != name {
                imported.renamed.insert(there, name);
            }
        }
        for name in gone {
            let name = text(&here[name], "Node").to_owned();
            self.deregister(&json!({ "Node": name })).await?;
            self.written.remove(&name);
            imported.removed.push(name);
        }
        Ok(imported)
    }

    /// Returns the hosts of the other cluster. Older versions of Consul do not report that an answer is incomplete, so the service that
    /// every cluster has must be in it.
    async fn everything_there(&self) -> anyhow::Result<Nodes> {
        let nodes = nodes(&self.from).await?;
        let services: Map<String, Value> = whole(Path::new("/v1/catalog/services"), &self.from).await?;
        if nodes.is_empty() || !services.contains_key(SERVERS) {
            bail!(
                "{} does not list its own servers, so the token lacks rights there; nothing was changed. Use \
                 --token-file with a token that may read all hosts and services",
                self.mark
            );
        }
        Ok(nodes)
    }

    /// Omits services that the host of the same name has registered here, and removes those that were imported before that host was a
    /// member.
    async fn leave_out_own(&self, name: &str, host: &mut Host) -> anyhow::Result<()> {
        let own = self::host(name, &self.context.client).await?;
        let (imported, own): (Vec<_>, Vec<_>) =
            own.services.into_iter().partition(|service| origin(service) == Some(&self.mark));
        for service in &imported {
            self.deregister(&json!({ "Node": name, "ServiceID": text(service, "ID") })).await?;
        }
        host.services.retain(|service| !own.iter().any(|own| is_same_service(own, service)));
        let ids: BTreeSet<&str> = host.services.iter().map(|service| text(service, "ID")).collect();
        host.checks.retain(|check| matches!(text(check, "ServiceID"), id if id.is_empty() || ids.contains(id)));
        Ok(())
    }

    async fn write(&self, name: &str, host: &Host, is_known: bool) -> anyhow::Result<()> {
        if is_known {
            let before = self::host(name, &self.context.client).await?;
            if self.joined().await?.contains(&name.to_ascii_lowercase()) {
                bail!("{name} has just joined this cluster");
            }
            for stale in stale(&before, host) {
                self.deregister(&stale).await?;
            }
        }
        for registration in host.registrations(&self.mark) {
            let request = ApiRequest::put("/v1/catalog/register").json(&registration)?;
            self.context.client.ask(&request).await?;
        }
        Ok(())
    }

    async fn deregister(&self, what: &Value) -> anyhow::Result<()> {
        let request = ApiRequest::put("/v1/catalog/deregister").json(what)?;
        self.context.client.ask(&request).await?;
        Ok(())
    }
}

/// Returns whether both catalogs share a host, so that they are the same cluster. Ids of hosts are unique, and an import does not copy
/// them.
fn is_same_cluster(there: &Nodes, here: &Nodes) -> bool {
    let ids = |nodes: &Nodes| -> BTreeSet<String> {
        nodes.values().map(|node| text(node, "ID").to_ascii_lowercase()).filter(|id| !id.is_empty()).collect()
    };
    !ids(there).is_disjoint(&ids(here))
}

/// Chooses the name of each host. `ours` contains the hosts here that were imported from the other cluster.
fn plan(there: &Nodes, here: &Nodes, ours: &BTreeSet<&String>) -> Plan {
    let is_taken = |name: &str| {
        let name = name.to_ascii_lowercase();
        here.contains_key(&name) && !ours.contains(&name)
    };
    let mut plan = Plan::default();
    for node in there.values() {
        let name = text(node, "Node").to_owned();
        let of_both = format!("{name}{OF_BOTH}");
        match (is_taken(&name), is_taken(&of_both) || there.contains_key(&of_both.to_ascii_lowercase())) {
            (false, _) => plan.wanted.push((name.clone(), name)),
            (true, false) => plan.wanted.push((name, of_both)),
            (true, true) => plan.kept.push(name),
        }
    }
    plan
}

/// Returns whether both are the same instance, which clients would otherwise find twice.
fn is_same_service(own: &Map<String, Value>, other: &Map<String, Value>) -> bool {
    text(own, "Service") == text(other, "Service")
        && (text(own, "ID") == text(other, "ID") || own.get("Port") == other.get("Port"))
}

/// Returns a complete answer, or an error if entries were omitted from it.
async fn whole<T: DeserializeOwned>(path: Path, catalog: &Client) -> anyhow::Result<T> {
    Ok(catalog.ask(&ApiRequest::get(path)).await?.whole()?.json().await?)
}

async fn nodes(catalog: &Client) -> anyhow::Result<Nodes> {
    let nodes: Vec<Map<String, Value>> = whole(Path::new("/v1/catalog/nodes"), catalog).await?;
    Ok(nodes.into_iter().map(|node| (text(&node, "Node").to_ascii_lowercase(), node)).collect())
}

async fn host(name: &str, catalog: &Client) -> anyhow::Result<Host> {
    // The answer is null if the host was removed in the meantime.
    let of_host: Option<Map<String, Value>> = whole(Path::below("/v1/catalog/node/", name), catalog).await?;
    let checks: Vec<Map<String, Value>> = whole(Path::below("/v1/health/node/", name), catalog).await?;
    let of_host = of_host.unwrap_or_default();
    let object = |field: &str| of_host.get(field).and_then(Value::as_object).cloned().unwrap_or_default();
    let services = object("Services").into_iter().filter_map(|(_, service)| match service {
        Value::Object(service) => Some(service),
        _ => None,
    });
    // A proxy of a service mesh is useless without the mesh.
    let is_wanted =
        |service: &Map<String, Value>| text(service, "Kind").is_empty() && text(service, "Service") != SERVERS;
    let services: Vec<_> = services.filter(is_wanted).map(without_indexes).collect();
    let ids: Vec<&str> = services.iter().map(|service| text(service, "ID")).collect();
    let checks = checks.into_iter().map(without_indexes).filter(|check| {
        let id = text(check, "ServiceID");
        id.is_empty() || ids.contains(&id)
    });
    Ok(Host { node: without_indexes(object("Node")), checks: checks.collect(), services: services.clone() })
}

/// Removes the indexes, which belong to the other cluster and may change when nothing else does.
fn without_indexes(mut object: Map<String, Value>) -> Map<String, Value> {
    object.retain(|field, _| field != "CreateIndex" && field != "ModifyIndex");
    object
}

impl Host {
    /// Returns one registration for the host with its own checks, then one for each service with its checks.
    fn registrations(&self, mark: &str) -> Vec<Value> {
        let of = |id: &str| -> Vec<&Map<String, Value>> {
            self.checks.iter().filter(|check| text(check, "ServiceID") == id).collect()
        };
        let marked = |row: &Map<String, Value>| {
            let mut meta = row.get("Meta").and_then(Value::as_object).cloned().unwrap_or_default();
            meta.insert(IMPORTED_FROM.to_owned(), mark.into());
            meta
        };
        let (node, address, meta) = (text(&self.node, "Node"), text(&self.node, "Address"), marked(&self.node));
        let tagged = self.node.get("TaggedAddresses");
        let on_host: Vec<_> = of("").into_iter().map(|check| on(check, node)).collect();
        let host =
            json!({ "Node": node, "Address": address, "TaggedAddresses": tagged, "NodeMeta": meta, "Checks": on_host });
        let services = self.services.iter().map(|service| {
            let checks: Vec<_> = of(text(service, "ID")).into_iter().map(|check| on(check, node)).collect();
            let mut service = service.clone();
            service.insert("Meta".to_owned(), marked(&service).into());
            json!({ "Node": node, "Address": address, "SkipNodeUpdate": true, "Service": service, "Checks": checks })
        });
        std::iter::once(host).chain(services).collect()
    }
}

/// Returns the check with the host's name in this cluster.
fn on(check: &Map<String, Value>, node: &str) -> Map<String, Value> {
    let mut check = check.clone();
    check.insert("Node".to_owned(), node.into());
    check
}

/// Returns deregistrations for everything that the host has here and not in the other cluster.
fn stale(here: &Host, there: &Host) -> Vec<Value> {
    let ids = |of: &[Map<String, Value>], field: &str| -> BTreeSet<String> {
        of.iter().map(|row| text(row, field).to_owned()).collect()
    };
    let node = text(&here.node, "Node");
    let services = &ids(&here.services, "ID") - &ids(&there.services, "ID");
    let checks = &ids(&here.checks, "CheckID") - &ids(&there.checks, "CheckID");
    let services = services.iter().map(|id| json!({ "Node": node, "ServiceID": id }));
    services.chain(checks.iter().map(|id| json!({ "Node": node, "CheckID": id }))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(value: Value) -> Map<String, Value> {
        value.as_object().unwrap().clone()
    }

    fn host(services: &[&str], checks: &[(&str, &str)]) -> Host {
        Host {
            node: row(json!({ "Node": "n", "Address": "10.0.0.1", "Meta": { "rack": "a" } })),
            services: services.iter().map(|id| row(json!({ "ID": id, "Service": "web" }))).collect(),
            checks: checks.iter().map(|(id, of)| row(json!({ "CheckID": id, "ServiceID": of }))).collect(),
        }
    }

    #[test]
    fn a_host_is_registered_with_its_origin_and_each_service_with_its_checks() {
        let all = host(&["w1", "w2"], &[("serfHealth", ""), ("up", "w2")]).registrations("http://h:8500");
        assert_eq!(all.len(), 3);
        assert_eq!(all[0]["NodeMeta"], json!({ "rack": "a", "imported-from": "http://h:8500" }));
        assert_eq!(all[0]["Checks"][0]["CheckID"], "serfHealth");
        assert_eq!((all[1]["Checks"].as_array().unwrap().len(), &all[2]["Checks"][0]["CheckID"]), (0, &json!("up")));
    }

    #[test]
    fn a_host_that_both_clusters_have_gets_another_name() {
        let nodes = |names: &[&str]| -> Nodes {
            names.iter().map(|name| (name.to_ascii_lowercase(), row(json!({ "Node": name, "ID": name })))).collect()
        };
        let imported = "old".to_owned();
        let ours = BTreeSet::from([&imported]);
        let plan = plan(&nodes(&["Old", "new", "Both", "odd"]), &nodes(&["old", "both", "odd", "odd-consul"]), &ours);
        let pair = |there: &str, here: &str| (there.to_owned(), here.to_owned());
        assert_eq!(plan.wanted, [pair("Both", "Both-consul"), pair("new", "new"), pair("Old", "Old")]);
        assert_eq!(plan.kept, ["odd"]);
        assert!(
            is_same_cluster(&nodes(&["a", "b"]), &nodes(&["b"])) && !is_same_cluster(&nodes(&["a"]), &nodes(&["b"]))
        );
    }

    #[test]
    fn an_instance_that_is_registered_here_is_not_imported_again() {
        let service = |id: &str, port: u16| row(json!({ "ID": id, "Service": "web", "Port": port }));
        for (other, is_same) in [(service("w", 81), true), (service("x", 80), true), (service("x", 81), false)] {
            assert_eq!(is_same_service(&service("w", 80), &other), is_same, "{other:?}");
        }
    }

    #[test]
    fn rows_that_the_source_no_longer_has_are_removed() {
        let (here, there) = (host(&["w1", "w2"], &[("up", "w2"), ("disk", "")]), host(&["w1"], &[("disk", "")]));
        assert_eq!(
            stale(&here, &there),
            [json!({ "Node": "n", "ServiceID": "w2" }), json!({ "Node": "n", "CheckID": "up" })]
        );
        assert!(stale(&there, &there).is_empty());
    }
}
