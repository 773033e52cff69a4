//! Queries the nodes of a cluster that is being upgraded.
//!
//! Each query runs konsulctl and reads its output and exit code. Over SSH it is the konsulctl of the host, which supports its node in any
//! version, and the node need not serve HTTP to other hosts. Without SSH it is this program.

use super::ssh_runner::{self, SshRunner};
use konsul_api::cluster::{ErrorResponse, Member};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::process::{Command, Output, Stdio};

/// Timeouts of queries about the whole cluster, and about one node.
const CLUSTER_QUERY_TIMEOUT: &str = "30s";
const NODE_QUERY_TIMEOUT: &str = "10s";
/// This path refers to the inode of the running binary, because an upgrade may replace the file meanwhile.
const OWN_BINARY: &str = "/proc/self/exe";

/// A node and its host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) host: String,
    pub(super) http: String,
}

impl Node {
    pub(super) fn from_member(member: &Member) -> Self {
        let host = member.rpc.rsplit_once(':').map_or(member.rpc.as_str(), |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        Self { name: member.name.clone(), host, http: member.http.clone() }
    }
}

/// The way in which nodes are queried.
#[derive(Debug)]
pub(super) struct NodeQueryRunner {
    /// The servers that answer queries about the cluster, separated by commas.
    pub(super) servers: String,
    /// `None` if each node is queried over HTTP.
    pub(super) ssh: Option<SshRunner>,
    /// The host that answers queries about the cluster in place of `servers`.
    pub(super) via_host: Option<String>,
}

/// The output and the exit code of a query.
#[derive(Debug)]
pub(super) struct QueryOutput(Output);

impl QueryOutput {
    pub(super) fn is_success(&self) -> bool {
        self.0.status.success()
    }

    /// Returns everything that was printed, on one line.
    pub(super) fn one_line_text(&self) -> String {
        let stdout = String::from_utf8_lossy(&self.0.stdout);
        let stderr = String::from_utf8_lossy(&self.0.stderr);
        let stderr = match serde_json::from_str(&stderr) {
            Ok(ErrorResponse { error }) => error,
            Err(_) => stderr.into_owned(),
        };
        let lines = stdout.lines().chain(stderr.lines()).map(str::trim).filter(|line| !line.is_empty());
        lines.collect::<Vec<_>>().join(" ")
    }

    /// Returns the parsed output of a query with --json, or `None` if the query failed or printed something else.
    pub(super) fn json<T: DeserializeOwned>(&self) -> Option<T> {
        if self.is_success() { serde_json::from_slice(&self.0.stdout).ok() } else { None }
    }
}

impl NodeQueryRunner {
    /// Queries the cluster as a whole.
    pub(super) async fn query_cluster(&self, args: &[&str]) -> anyhow::Result<QueryOutput> {
        match (&self.ssh, &self.via_host) {
            (Some(hosts), Some(via)) => query_over_ssh(hosts, via, CLUSTER_QUERY_TIMEOUT, args).await,
            _ => query_over_http(&self.servers, CLUSTER_QUERY_TIMEOUT, args).await,
        }
    }

    pub(super) async fn query(&self, node: &Node, args: &[&str]) -> anyhow::Result<QueryOutput> {
        match &self.ssh {
            Some(hosts) => query_over_ssh(hosts, &node.host, NODE_QUERY_TIMEOUT, args).await,
            None => query_over_http(&node.http, NODE_QUERY_TIMEOUT, args).await,
        }
    }

    /// Returns whether the node is ready and reports all others as healthy.
    pub(super) async fn is_healthy(&self, node: &Node) -> anyhow::Result<bool> {
        Ok(self.query(node, &["health", "--ready"]).await?.is_success()
            && self.query(node, &["autopilot", "health"]).await?.is_success())
    }
}

async fn query_over_ssh(hosts: &SshRunner, host: &str, timeout: &str, args: &[&str]) -> anyhow::Result<QueryOutput> {
    // The node of that host is named explicitly, because environment variables there may name another cluster.
    let binary = ["konsulctl", "--server", "unix:///run/konsul/admin.sock", "--timeout", timeout];
    ssh_runner::run_for_output(hosts.root_command(host, &[&binary, args].concat())).await.map(QueryOutput)
}

async fn query_over_http(servers: &str, timeout: &str, args: &[&str]) -> anyhow::Result<QueryOutput> {
    let mut command = Command::new(OWN_BINARY);
    command.args(["--server", servers, "--timeout", timeout]).args(args).stdin(Stdio::null());
    ssh_runner::run_for_output(command).await.map(QueryOutput)
}
