//! `konsulctl nodes`: all hosts of the catalog, or one with its services and checks.

use super::grants::{self, GrantArgs};
use super::{WatchFlag, checks, decode_or_default, format_address, status_cell, worst_failing_check};
use crate::{
    client::{ApiRequest, path::Path},
    context::Context,
    exit::Exit,
    feed::{ChangeFeed, OptionalBody},
    output::{self, ApiNameCell, Cell},
};
use anyhow::anyhow;
use konsul_api::{
    catalog::{Check, Node, NodeKind, NodeOverview, NodeServices, Service},
    upgrade::UpgradeStatus,
};
use serde::Serialize;
use serde_json::json;

/// `konsulctl nodes`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Lists the hosts in the catalog: servers, which are the members of the cluster, agents, and \
                        external hosts, which clients registered. `konsulctl cluster peers` shows the members as Raft \
                        sees them. Exit code 1 if there is no such host.\n\n\
                        Examples:\n  konsulctl nodes\n  konsulctl nodes web1\n  konsulctl nodes --silent\n  \
                        konsulctl nodes --watch\n  konsulctl nodes allow web1 web\n  konsulctl nodes remove web1-consul")]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct NodesArgs {
    #[command(subcommand)]
    subcommand: Option<NodesCommand>,
    /// Show the services and checks of this host
    #[arg(value_name = "HOST")]
    name: Option<String>,
    /// List only the servers and agents that have stopped reporting
    #[arg(long, conflicts_with = "name")]
    silent: bool,
    #[command(flatten)]
    watch_flag: WatchFlag,
}

/// A change of a host.
#[derive(Debug, clap::Subcommand)]
enum NodesCommand {
    /// Let an agent act for applications, so that its watches, standby pairs and jobs need no token
    #[command(
        after_help = "Root on that host can then use the keys below APP/ and the locks of APP, and only hosts with \
                            the grant can register the service APP. The grant ends when the host is removed. Run this \
                            on a server with sudo, or with a management token.\n\n\
                            Examples:\n  konsulctl nodes allow n4 web worker"
    )]
    Allow(GrantArgs),
    /// Withdraw applications from an agent
    #[command(after_help = "The host loses their keys and locks at once. Its instances of these services leave the \
                            catalog, unless no other host has the grant.\n\n\
                            Examples:\n  konsulctl nodes withdraw n4 worker")]
    Withdraw(GrantArgs),
    /// Remove external hosts, with their services and checks
    #[command(after_help = "`konsulctl cluster remove` removes servers and agents.")]
    Remove {
        /// Names of the hosts
        #[arg(value_name = "HOST", required = true)]
        names: Vec<String>,
    },
}

/// The details of one host.
#[derive(Debug, Serialize)]
struct HostDetails {
    node: Node,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    apps: Vec<String>,
    services: Vec<Service>,
    checks: Vec<Check>,
}

pub(crate) async fn run(args: &NodesArgs, context: &Context) -> anyhow::Result<Exit> {
    match &args.subcommand {
        Some(NodesCommand::Allow(grant)) => return grants::allow(grant, context).await,
        Some(NodesCommand::Withdraw(grant)) => return grants::withdraw(grant, context).await,
        Some(NodesCommand::Remove { names }) => return remove(names, context).await,
        None => {}
    }
    let checks_path = |name: &String| Path::of_object("/v1/health/node/", name);
    let Some(name) = super::name_unless_list_keyword(args.name.as_ref(), checks_path, context).await? else {
        return list(args, context).await;
    };
    let paths = vec![Path::of_object("/v1/catalog/node-services/", name), Path::of_object("/v1/health/node/", name)];
    // Read once, because a watch of this list would wake at each change of any host.
    let hosts: Vec<NodeOverview> = context.client.get("/v1/cluster/nodes").await?;
    let apps =
        hosts.into_iter().find(|host| host.name.eq_ignore_ascii_case(name)).map(|host| host.apps).unwrap_or_default();
    args.watch_flag.show_once_or_watch(paths, context, |bodies| show_one(name, &apps, bodies, context)).await
}

async fn remove(names: &[String], context: &Context) -> anyhow::Result<Exit> {
    for name in names {
        let known: NodeServices = context.client.get(Path::of_object("/v1/catalog/node-services/", name)).await?;
        if known.node.is_none() {
            return Err(unknown_host_error(name));
        }
        let request = ApiRequest::put("/v1/catalog/deregister").json(&json!({ "Node": name }))?;
        context.client.send_expecting_success(&request).await?;
    }
    context.output.print_result(&names, || format!("removed: {}", names.join(", ")))
}

fn unknown_host_error(name: &str) -> anyhow::Error {
    anyhow!("no such node: {name}; `konsulctl nodes` lists all")
}

/// Prints the table of hosts, once or at every change.
async fn list(args: &NodesArgs, context: &Context) -> anyhow::Result<Exit> {
    let paths = vec![Path::new("/v1/cluster/nodes")];
    if args.watch_flag.watch {
        let show = |bodies: &[OptionalBody]| show_all(&decode_nodes(bodies, args.silent)?, None, args.silent, context);
        return args.watch_flag.show_once_or_watch(paths, context, show).await;
    }
    let nodes = decode_nodes(&ChangeFeed::new(paths, context).read().await?, args.silent)?;
    // The catalog has only the versions of agents. Those of the servers take a request that reaches every server, so a watch omits them.
    let is_full_table = !context.output.is_json() && !args.silent;
    let has_version_column = nodes.iter().any(|node| node.version.is_some());
    let server_versions: Option<UpgradeStatus> =
        if is_full_table && has_version_column { context.client.get("/v1/cluster/upgrade").await.ok() } else { None };
    show_all(&nodes, server_versions.as_ref(), args.silent, context)
}

fn decode_nodes(bodies: &[OptionalBody], only_silent: bool) -> anyhow::Result<Vec<NodeOverview>> {
    let mut nodes: Vec<NodeOverview> = decode_or_default(&bodies[0])?;
    if only_silent {
        nodes.retain(|node| node.silent);
    }
    Ok(nodes)
}

fn show_all(
    nodes: &[NodeOverview],
    servers: Option<&UpgradeStatus>,
    is_silent: bool,
    context: &Context,
) -> anyhow::Result<Exit> {
    context.output.print_result(&nodes, || match nodes {
        [] if is_silent => "no server and no agent is silent".to_owned(),
        [] => "no nodes".to_owned(),
        nodes => nodes_table(nodes, servers),
    })
}

/// `servers`: the versions of the servers, if they are known.
fn nodes_table(nodes: &[NodeOverview], servers: Option<&UpgradeStatus>) -> String {
    let has_versions = nodes.iter().any(|node| node.version.is_some());
    let has_apps = nodes.iter().any(|node| !node.apps.is_empty());
    let has_times = nodes.iter().any(|node| node.heard.is_some());
    let mut rows = Vec::new();
    for node in nodes {
        let kind = ApiNameCell(node.kind);
        let mut cells = output::row(&[&node.name, &node.address, &kind, &status_cell(&node.status), &node.services]);
        if has_apps {
            cells.push(Cell::new(if node.apps.is_empty() { "-".to_owned() } else { node.apps.join(",") }));
        }
        if has_versions {
            cells.push(Cell::new(node_version(node, servers).unwrap_or("-")));
        }
        if has_times {
            cells.push(Cell::new(node.heard.as_deref().unwrap_or("-")));
        }
        rows.push(cells);
    }
    let mut header = vec!["NODE", "ADDRESS", "KIND", "STATUS", "SERVICES"];
    if has_apps {
        header.push("APPS");
    }
    let version_column = if servers.is_some() { "VERSION" } else { "AGENT VERSION" };
    if has_versions {
        header.push(version_column);
    }
    if has_times {
        header.push("HEARD");
    }
    output::table_with_optional_columns(&header, &["SERVICES", "APPS", version_column], rows)
}

/// Returns the version that a server reports itself, or else the one in the catalog.
fn node_version<'v>(node: &'v NodeOverview, servers: Option<&'v UpgradeStatus>) -> Option<&'v str> {
    if node.kind == NodeKind::Server
        && let Some(servers) = servers
        && let Some(member) = servers.members.iter().find(|member| member.name == node.name)
    {
        return member.version.as_deref();
    }
    node.version.as_deref()
}

fn show_one(name: &str, apps: &[String], bodies: &[OptionalBody], context: &Context) -> anyhow::Result<Exit> {
    let NodeServices { node, services } = decode_or_default(&bodies[0])?;
    let Some(node) = node else {
        return Err(unknown_host_error(name));
    };
    let host = HostDetails { node, apps: apps.to_vec(), services, checks: decode_or_default(&bodies[1])? };
    context.output.print_result(&host, || describe_host(&host))
}

fn describe_host(host: &HostDetails) -> String {
    let meta: Vec<String> = host.node.meta.iter().flatten().map(|(name, value)| format!("{name}={value}")).collect();
    let mut fields = vec![("Node", host.node.node.clone()), ("Address", host.node.address.clone())];
    for (name, value) in [("Id", host.node.id.clone()), ("Meta", meta.join(", ")), ("Apps", host.apps.join(", "))] {
        if !value.is_empty() {
            fields.push((name, value));
        }
    }
    let mut parts = vec![output::format_fields(&fields)];
    if !host.services.is_empty() {
        let rows = host.services.iter().map(|service| service_row(service, host));
        let header = ["SERVICE", "ID", "ADDRESS", "STATUS", "TAGS"];
        parts.push(output::table_with_optional_columns(&header, &["TAGS"], rows));
    }
    if !host.checks.is_empty() {
        parts.push(checks::checks_table(&host.checks));
    }
    parts.join("\n\n")
}

fn service_row(service: &Service, host: &HostDetails) -> Vec<Cell> {
    let checks: Vec<Check> = host.checks.iter().filter(|check| check.service_id == service.id).cloned().collect();
    let status = status_cell(worst_failing_check(&checks).map_or("passing", |check| &check.status));
    let address = if service.address.is_empty() { &host.node.address } else { &service.address };
    let address = format_address(address, service.port);
    output::row(&[&service.service, &service.id, &address, &status, &service.tags.join(", ")])
}
