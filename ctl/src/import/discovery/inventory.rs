//! Reads the catalog and the prepared queries of the source. Changes nothing.

use super::host::{self, CatalogHost, NodesByName, SERVER_SERVICE_NAME};
use crate::{
    client::{ApiRequest, Client, path::Path},
    format::json::str_field,
    import::transfer::{Datacenters, may_filter_lists_silently},
};
use anyhow::bail;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use hyper::StatusCode;
use serde_json::{Map, Value};

/// Number of hosts that are requested at a time.
const CONCURRENT_HOST_READS: usize = 16;

/// The objects that clients can discover in the source.
#[derive(Debug)]
pub(super) struct CatalogInventory {
    pub(super) datacenters: Datacenters,
    pub(super) nodes: NodesByName,
    pub(super) hosts: Vec<CatalogHost>,
    pub(super) queries: Vec<Value>,
    /// Whether the source may have omitted entries that the token may not read.
    pub(super) may_be_incomplete: bool,
}

impl CatalogInventory {
    pub(super) async fn read(source: &Client) -> anyhow::Result<Self> {
        let nodes = host::read_nodes(source).await?;
        // Older versions of Consul do not report a filtered response. Every cluster has the servers' service, so its absence reveals one.
        let services: Map<String, Value> = host::get_unfiltered(Path::new("/v1/catalog/services"), source).await?;
        if nodes.is_empty() || !services.contains_key(SERVER_SERVICE_NAME) {
            bail!("it does not list its own servers, so the token lacks permissions there; nothing was changed");
        }
        let hosts = read_hosts(nodes.values().map(|node| str_field(node, "Node").to_owned()).collect(), source).await?;
        // A token for hosts and services alone is accepted, and the report then says that entries may be missing.
        let response = source.send_allowing_status(&ApiRequest::get("/v1/query"), StatusCode::NOT_FOUND).await?;
        let is_shortened = response.is_acl_filtered();
        let queries = response.list().await?;
        let may_be_incomplete = is_shortened || may_filter_lists_silently(source).await?;
        Ok(Self { datacenters: Datacenters::read(source).await?, nodes, hosts, queries, may_be_incomplete })
    }
}

/// Reads these hosts, and omits those that no longer exist.
pub(super) async fn read_hosts(names: Vec<String>, catalog: &Client) -> anyhow::Result<Vec<CatalogHost>> {
    let reads = stream::iter(names).map(|name| async move { CatalogHost::read(&name, catalog).await });
    let mut hosts: Vec<CatalogHost> = reads.buffered(CONCURRENT_HOST_READS).try_collect().await?;
    hosts.retain(|host| !host.node.is_null());
    Ok(hosts)
}
