//! `konsulctl cluster init` and `cluster join`: bring a node into a cluster.

use crate::{
    backup::archive::daemon::KonsuldRunner,
    client::{ApiRequest, path::Path, server},
    cluster,
    context::Context,
    exit::{Exit, usage_error},
};
use anyhow::bail;
use konsul_api::{
    cluster::{JoinClusterRequest, JoinedResponse},
    join_token::{JoinTokenRequest, JoinTokenResponse, JoinTokenRevoked},
    token::{Token, is_contact_address},
};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Timeout of forming and joining a cluster, which take a few elections, or a copy of the data.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn init(datacenter: Option<&str>, is_open: bool, context: &Context) -> anyhow::Result<Exit> {
    let path =
        Path::new("/v1/cluster/init").with_optional_param("datacenter_name", datacenter).with_flag("open", is_open);
    let request = ApiRequest::post(path).extend_timeout(JOIN_TIMEOUT);

    let entered: JoinedResponse = context.client.send_for_json(&request).await?;
    warn_if_host_was_renamed(&entered, context);
    if let Some(name) = datacenter
        && timeout(JOIN_TIMEOUT, until_named(name, context)).await.is_err()
    {
        bail!(
            "the cluster is formed, but does not answer as the datacenter {name}; see `systemctl status konsul`. A \
             konsuld before 1.1 takes the name only from http.datacenter"
        );
    }
    context.output.print_result(&entered, || describe_formed(&entered))
}

fn describe_formed(entered: &JoinedResponse) -> String {
    let sudo = server::sudo_prefix();
    format!(
        "Cluster {} is formed; {} is its first member.\n\nTo add a node, here:       {sudo}konsulctl cluster generate-token\n\
         then on the new node:    {sudo}konsulctl cluster join -    # and paste the token",
        entered.cluster_id, entered.name
    )
}

/// Waits until the node has restarted with this name of its datacenter, and leads again.
async fn until_named(name: &str, context: &Context) {
    let path = Path::new("/v1/catalog/nodes").with_param("dc", name);
    while context.client.get::<serde_json::Value>(path.clone()).await.is_err() {
        sleep(POLL_INTERVAL).await;
    }
}

/// Warns if the local node has taken an earlier name of its host. The daemon reads that name at its start, and its unit hides later changes
/// from it.
fn warn_if_host_was_renamed(entered: &JoinedResponse, context: &Context) {
    let host_name = server::host_name();
    let is_local = context.client.servers() == [server::ServerAddress::Unix(server::ADMIN_SOCKET.into())];
    if !is_local || host_name == entered.name {
        return;
    }
    if KonsuldRunner::default().configured_node_name().is_none() {
        context.output.warn(&format!(
            "this host is called {host_name} now, but keeps the name {} that it had when konsuld started; to change it, \
             run `konsuld data rename` on a stopped server, or let an agent leave and join again",
            entered.name
        ));
    }
}

pub(super) async fn join(token: &str, via: Vec<String>, context: &Context) -> anyhow::Result<Exit> {
    // A malformed token is rejected here, without a request.
    let token = Token::parse(token)?.render();
    let request = ApiRequest::post("/v1/cluster/join")
        .json(&JoinClusterRequest::with_token(token, via))?
        .extend_timeout(JOIN_TIMEOUT);

    let entered: JoinedResponse = context.client.send_for_json(&request).await?;
    warn_if_host_was_renamed(&entered, context);
    // An agent has no node id.
    let is_new_agent = entered.node_id == 0 && !entered.restarts;
    if is_new_agent && !cluster::wait_for_agent(&context.client).await {
        context.output.warn("this host has joined, but its agent does not answer yet; see `systemctl status konsul`");
    }
    context.output.print_result(&entered, || describe_joined(&entered))
}

fn describe_joined(entered: &JoinedResponse) -> String {
    if entered.restarts {
        return format!(
            "{} leaves its present cluster, starts again and joins with the token; `konsulctl cluster status` shows its \
             progress",
            entered.name
        );
    }
    if entered.node_id == 0 {
        return format!("{} joined cluster {} as an agent", entered.name, entered.cluster_id);
    }
    describe_new_member(entered)
}

/// Creates a token for one node, and has the answering member hand it over.
pub(super) async fn add_node(node_id: String, address: String, context: &Context) -> anyhow::Result<Exit> {
    if !is_contact_address(&address) {
        return Err(usage_error(format!("--address {address} is not a host:port, as in 10.0.0.4:8300")));
    }
    let wanted = JoinTokenRequest { ttl: Some("2m".to_owned()), ..JoinTokenRequest::default() };
    let token: JoinTokenResponse =
        context.client.send_for_json(&ApiRequest::post("/v1/cluster/join-token").json(&wanted)?).await?;
    let body = JoinClusterRequest { node_id, address, join_token: token.token, ..JoinClusterRequest::default() };
    let request = ApiRequest::post("/v1/cluster/join").json(&body)?.extend_timeout(JOIN_TIMEOUT);
    let added = context.send_and_print(&request, describe_new_member).await;
    if added.is_err() {
        // Revoke the token. If this fails too, the token expires by itself.
        let revoke = ApiRequest::delete(format!("/v1/cluster/join-token/{}", token.id));
        drop(context.client.send_for_json::<JoinTokenRevoked>(&revoke).await);
    }
    added
}

fn describe_new_member(entered: &JoinedResponse) -> String {
    format!(
        "{} is node {} of cluster {} and is catching up; `konsulctl cluster status` shows its progress and its role",
        entered.name, entered.node_id, entered.cluster_id
    )
}
