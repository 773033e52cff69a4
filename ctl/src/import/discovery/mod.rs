//! Copies the services and prepared queries of a Consul cluster into this one, once or continuously.
//!
//! The metadata of an imported host and of its services contains the address that they came from, and so do the notes of its checks. The
//! import changes and removes only those entries. If a host has moved and registers its services in this cluster, the import no longer
//! changes it.

mod dry_run;
mod host;
mod inventory;
pub(crate) mod mirror;
mod plan;
mod write_back;

pub(crate) use dry_run::{predict_import, predict_mesh_losses};

use super::transfer::{self, Datacenters, OmissionReport, PlanItem};
use crate::{
    client::{ApiRequest, Client, ClientError},
    context::Context,
    exit::{Exit, usage_error},
    format::json::str_field,
};
use anyhow::{Context as _, bail};
use host::{CatalogHost, NodesByName, is_imported};
use inventory::CatalogInventory;
use konsul_api::catalog::{NodeKind, NodeOverview};
use plan::{DestinationState, DiscoveryObject, Plan, is_same_cluster};
use serde::Serialize;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::sleep;

/// With `--watch`: the maximum wait of a blocking query to the source. A service without checks appears after this time.
const BLOCKING_WAIT: Duration = Duration::from_secs(10);
/// Pause after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The result of an import.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct ImportSummary {
    /// Hosts that now exist here.
    pub(crate) hosts: usize,
    /// Service instances on these hosts.
    pub(crate) services: usize,
    /// Prepared queries that now exist here.
    pub(crate) queries: usize,
    /// Imported hosts with another name here, because both clusters have a host of that name. Maps the original name to the new one.
    pub(crate) renamed: BTreeMap<String, String>,
    /// Hosts that were not imported, because both possible names are already registered here.
    pub(crate) kept: Vec<String>,
    /// Hosts that were removed here, because the other cluster no longer has them.
    pub(crate) removed: Vec<String>,
    /// Imported hosts with checks, which this cluster does not run.
    pub(crate) unchecked: Vec<String>,
    #[serde(flatten)]
    pub(crate) report: OmissionReport,
}

pub(crate) struct Importer<'c> {
    source: Client,
    source_address: String,
    context: &'c Context,
    /// The hosts as they were last written, by their names here.
    written_hosts: BTreeMap<String, CatalogHost>,
    /// The servers and agents that are known to have no copies.
    hosts_without_imports: BTreeSet<String>,
}

impl<'c> Importer<'c> {
    /// `source_address` is the address of the source, by which later imports recognize the copies.
    pub(crate) fn new(source: Client, source_address: String, context: &'c Context) -> Self {
        Self { source, source_address, context, written_hosts: BTreeMap::new(), hosts_without_imports: BTreeSet::new() }
    }

    /// Returns the names of the hosts that belong to this cluster. The catalog follows a moment later, and until then such a host has the mark
    /// of the import. `None`: the cluster that receives the services is Consul, which has no such list.
    async fn joined_hosts(&self) -> anyhow::Result<Option<BTreeSet<String>>> {
        let nodes: Vec<NodeOverview> = self.context.client.list("/v1/cluster/nodes").await?;
        if nodes.is_empty() {
            return Ok(None);
        }
        let joined = nodes.iter().filter(|node| matches!(node.kind, NodeKind::Server | NodeKind::Agent));
        Ok(Some(joined.map(|node| node.name.to_ascii_lowercase()).collect()))
    }

    /// Imports every change, and never returns. `left` has what was already named as staying behind.
    pub(crate) async fn import_continuously(&mut self, mut left: Vec<String>) -> anyhow::Result<Exit> {
        let output = self.context.output;
        let mut index = 1;
        loop {
            let done = async {
                index = self.wait_for_change(index).await?;
                self.sync().await
            };
            match done.await {
                Ok(ImportSummary { removed, report, .. }) => {
                    if !removed.is_empty() {
                        output.note(&format!("removed: {}", removed.join(", ")));
                    }
                    for note in &report.notes {
                        output.note(note);
                    }
                    for new in report.left.iter().filter(|one| !left.contains(one)) {
                        output.note(&format!("not imported: {new}"));
                    }
                    left = report.left;
                }
                Err(error) => {
                    output.note(&format!("{error:#}; trying again"));
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Waits until any check changes.
    async fn wait_for_change(&self, index: u64) -> anyhow::Result<u64> {
        let request =
            ApiRequest::get("/v1/health/state/any").blocking(index, BLOCKING_WAIT).extend_timeout(BLOCKING_WAIT * 2);
        let response = self.source.send_expecting_success(&request).await?;
        let index = response.index().unwrap_or(1);
        response.bytes().await?;
        Ok(index)
    }

    /// Imports once: writes the hosts and queries of the source, and removes the imported hosts that the source no longer has.
    pub(crate) async fn sync(&mut self) -> anyhow::Result<ImportSummary> {
        let reading = || format!("read the other cluster {} (--token-file sets the token for it)", self.source_address);
        let source = CatalogInventory::read(&self.source).await.with_context(reading)?;
        let nodes = host::read_nodes(&self.context.client).await?;
        if is_same_cluster(&source.nodes, &nodes) {
            let mark = &self.source_address;
            return Err(usage_error(format!(
                "{mark} belongs to the cluster that would receive the services; nothing was changed"
            )));
        }
        let joined = self.joined_hosts().await?;
        let here = self.read_destination(nodes, joined.as_ref(), &source.nodes).await?;
        let Plan { items, name_conflicts } = plan::plan(&source, &here);
        let mut imported = ImportSummary { kept: name_conflicts, ..ImportSummary::default() };
        let mut unmatched_hosts = here.imported_hosts.clone();
        for PlanItem { label, decision } in items {
            match imported.report.record_decision(&label, decision) {
                Some(DiscoveryObject::Host { source_name, copy }) => {
                    let is_known = unmatched_hosts.remove(&copy.name().to_ascii_lowercase());
                    imported.count_host(source_name, &copy);
                    self.write_host(copy, is_known).await?;
                }
                Some(DiscoveryObject::Query(query)) => match self.create_query(&query).await? {
                    Some(why) => imported.report.record_not_copied(&label, &why),
                    None => imported.queries += 1,
                },
                Some(DiscoveryObject::ExistingQuery) => imported.queries += 1,
                None => {}
            }
        }
        for lower_case_name in unmatched_hosts {
            let name = str_field(&here.nodes[&lower_case_name], "Node").to_owned();
            self.deregister(&json!({ "Node": name })).await?;
            self.written_hosts.remove(&name);
            imported.removed.push(name);
        }
        imported.report.notes = self.remove_imports_after_join(joined.unwrap_or_default(), &imported.renamed).await?;
        Ok(imported)
    }

    /// Reads what the plan needs to know about the receiving cluster, which has these `nodes`.
    async fn read_destination(
        &self,
        nodes: NodesByName,
        joined: Option<&BTreeSet<String>>,
        source_nodes: &NodesByName,
    ) -> anyhow::Result<DestinationState> {
        let client = &self.context.client;
        let has_joined = |name: &String| joined.is_some_and(|joined| joined.contains(name));
        let imported = nodes.iter().filter(|(name, node)| is_imported(node, &self.source_address) && !has_joined(name));
        let imported_hosts: BTreeSet<String> = imported.map(|(name, _)| name.clone()).collect();
        let in_both =
            nodes.iter().filter(|(name, _)| source_nodes.contains_key(*name) && !imported_hosts.contains(*name));
        let same_name_hosts =
            inventory::read_hosts(in_both.map(|(_, node)| str_field(node, "Node").to_owned()).collect(), client)
                .await?;
        let name_and_own_rows =
            |host: &CatalogHost| (host.name().to_ascii_lowercase(), host.without_imported(&self.source_address));
        Ok(DestinationState {
            datacenter: Datacenters::read(client).await?.local,
            is_consul: joined.is_none(),
            same_name_hosts: same_name_hosts.iter().map(name_and_own_rows).collect(),
            queries: client.list("/v1/query").await?,
            nodes,
            imported_hosts,
        })
    }

    /// Removes the copies that a host has taken over when it joined: it does not run their checks, so they would pass for ever. Returns a
    /// note about each such host. The services that the source still has were just imported under the host's other name.
    async fn remove_imports_after_join(
        &mut self,
        joined: BTreeSet<String>,
        renamed: &BTreeMap<String, String>,
    ) -> anyhow::Result<Vec<String>> {
        let mut notes = Vec::new();
        let names = joined.difference(&self.hosts_without_imports).cloned().collect();
        for host in inventory::read_hosts(names, &self.context.client).await? {
            let surplus = host.deregistrations(&host.without_imported(&self.source_address));
            let mut removed = Vec::new();
            for row in &surplus {
                self.deregister(row).await?;
                removed.push(match str_field(row, "CheckID") {
                    "" => format!("service {}", str_field(row, "ServiceID")),
                    check => format!("check {check}"),
                });
            }
            if !removed.is_empty() {
                let name = host.name();
                let copy = renamed.get(name).map(|copy| format!(" Meanwhile, {copy} has those of the other cluster."));
                notes.push(format!(
                    "removed from {name}, which has joined this cluster and does not run imported checks: {}. Register \
                     them on that host.{}",
                    removed.join(", "),
                    copy.unwrap_or_default()
                ));
            }
        }
        self.hosts_without_imports = joined;
        Ok(notes)
    }

    /// Registers a host with its services and checks. `is_known`: an earlier import has created the host here. Such a host is skipped if it
    /// is unchanged since the last write. If not, its surplus services and checks are deregistered first.
    async fn write_host(&mut self, host: CatalogHost, is_known: bool) -> anyhow::Result<()> {
        let name = host.name();
        if is_known && self.written_hosts.get(name) == Some(&host) {
            return Ok(());
        }
        if is_known {
            let before = CatalogHost::read(name, &self.context.client).await?;
            if self.joined_hosts().await?.is_some_and(|joined| joined.contains(&name.to_ascii_lowercase())) {
                bail!("{name} has just joined this cluster");
            }
            for row in before.deregistrations(&host) {
                self.deregister(&row).await?;
            }
        }
        for registration in host.registrations(Some(&self.source_address)) {
            let request = ApiRequest::put("/v1/catalog/register").json(&registration)?;
            self.context.client.send_expecting_success(&request).await?;
        }
        self.written_hosts.insert(name.to_owned(), host);
        Ok(())
    }

    /// Creates a prepared query, or returns why this cluster refuses it.
    async fn create_query(&self, query: &Value) -> anyhow::Result<Option<String>> {
        match transfer::write_or_rejection_reason(&ApiRequest::post("/v1/query").json(query)?, &self.context.client)
            .await
        {
            // A token for hosts and services alone still imports those.
            Err(error) if error.downcast_ref().and_then(ClientError::status) == Some(403) => {
                Ok(Some(error.to_string()))
            }
            other => other,
        }
    }

    async fn deregister(&self, what: &Value) -> anyhow::Result<()> {
        let request = ApiRequest::put("/v1/catalog/deregister").json(what)?;
        self.context.client.send_expecting_success(&request).await?;
        Ok(())
    }
}

impl ImportSummary {
    fn count_host(&mut self, original: String, copy: &CatalogHost) {
        self.hosts += 1;
        self.services += copy.services.len();
        if !copy.checks.is_empty() {
            self.unchecked.push(copy.name().to_owned());
        }
        if original != copy.name() {
            self.renamed.insert(original, copy.name().to_owned());
        }
    }
}
