//! The members of a cluster: their votes, their addresses, their connections, and the audit of their changes.

use super::wait::{ensure, wait_until};
use super::{Cluster, Node};
use bytes::Bytes;
use konsul_api::audit::AuditRow;
use konsul_api::cluster::{ClusterStatus, Member};
use konsul_replication::peer::{CallError, LocalIdentity, Pool, Transport};
use konsul_replication::raft_types::NodeInfo;
use konsul_replication::tls::PeerTls;
use konsuld::metrics::PeerMetrics;
use std::net::SocketAddr;
use tokio::runtime::Handle;

pub(crate) fn member<'s>(status: &'s ClusterStatus, name: &str) -> Option<&'s Member> {
    status.members.iter().find(|member| member.name == name)
}

/// Waits until all of these nodes report this many voters and learners.
pub(crate) fn wait_members(nodes: &[&Node], voters: usize, learners: usize) {
    wait_until(&format!("{voters} voters and {learners} learners"), || {
        for node in nodes {
            let status = node.status()?;
            let votes = status.members.iter().filter(|member| member.voter).count();
            ensure((votes, status.members.len() - votes) == (voters, learners), format!("{:?}", status.members))?;
            ensure(status.leader.is_some(), "no leader")?;
        }
        Ok(())
    });
}

/// Waits for an audit row of this event that contains all of these parts, in any fields.
pub(crate) fn wait_audited(node: &Node, event: &str, parts: &[&str]) -> AuditRow {
    wait_until(&format!("the audit has {event} with {parts:?}"), || {
        let rows: Vec<AuditRow> = node.get("/v1/cluster/audit").map_err(|error| error.to_string())?.json();
        let reported = |row: &&AuditRow| {
            let text = format!("{} {} {} {} {}", row.who, row.from, row.node, row.what, row.outcome);
            row.event == event && parts.iter().all(|part| text.contains(part))
        };
        rows.iter().find(reported).cloned().ok_or_else(|| format!("{rows:#?}"))
    })
}

/// Connects to `to` as a member with this name and id.
pub(crate) fn call(tls: PeerTls, name: &str, id: u64, to: &Node) -> Result<Bytes, CallError> {
    let status = to.status().unwrap();
    let cluster_id = Some(*uuid::Uuid::parse_str(&status.cluster_id).unwrap().as_bytes());
    let local = LocalIdentity { cluster_id, node_id: id, name: name.to_owned(), epoch: status.epoch.unwrap_or(0) };
    let info =
        NodeInfo { name: to.name.clone(), peer_address: format!("{}:8300", to.http.ip()), http_url: String::new() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let pool = Pool::new(Transport::Tls(tls), local, PeerMetrics::default(), &Handle::current());
        let limit = std::time::Duration::from_secs(5);
        let called = pool.call(status.node.id, &info, Bytes::from_static(b"let me in"), limit).await;
        pool.close().await;
        called
    })
}

impl Cluster {
    /// Changes the node's address in its own configuration, and in those of the nodes in `reported`.
    pub(crate) fn move_node(&mut self, at: usize, reported: &[usize]) {
        let (from, to) = (self.nodes[at].http.ip(), self.other_address(at + 1));
        let (from_text, to_text) = (format!("{from}:"), format!("{to}:"));
        self.nodes[at].replace_in_config(&from_text, &to_text);
        for other in reported {
            self.nodes[*other].replace_in_config(&from_text, &to_text);
        }
        self.nodes[at].http = SocketAddr::new(to, 8500);
    }

    /// Waits until every node is healthy at its new address, and the leader reports that address.
    pub(crate) fn wait_moved(&self) {
        wait_until("every node is where the leader says", || {
            let leader = self.nodes[self.leader()].status()?;
            let moved =
                |node: &Node| member(&leader, &node.name).is_some_and(|m| m.http.ends_with(&node.http.to_string()));
            ensure(self.nodes.iter().all(moved), format!("{:?}", leader.members))
        });
        let status = self.wait_healthy();
        for node in &self.nodes {
            let member = member(&status, &node.name).unwrap();
            assert_eq!(
                (member.rpc.as_str(), member.http.as_str()),
                (format!("{}:8300", node.http.ip()).as_str(), format!("http://{}", node.http).as_str())
            );
        }
    }
}
