//! Forms or joins the cluster of the nodes in `cluster.peers`. The same command line serves the first start, a restart and growth.
//!
//! A node without data asks its peers. If one of them is in a cluster, the node joins that. Otherwise the one node that may form a
//! cluster does so, but only after all configured peers answered that they are in no cluster either and promised not to form one. A
//! majority is not enough: it may have lost its data, while the last copy is on a peer that is down.

use crate::cluster::datacenter::ReportedDatacenter;
use crate::cluster::enrol::{JoinRequest, JoinResponse};
use crate::cluster::init_or_join_requests::InitOrJoinHandle;
use bytes::Bytes;
use konsul_api::sync::lock;
use konsul_replication::clock::{Clock, Timestamp};
use konsul_replication::peer::Pool;
use konsul_replication::raft::SupportedVersions;
use konsul_replication::storage::Identity;
use std::sync::Mutex;
use std::time::Duration;

/// Whether this node may form a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MayFormCluster {
    /// This is the only configured node.
    AsOnlyNode,
    /// This is the node among its peers that may form the cluster.
    Yes,
    /// This node only joins.
    No,
}

/// A node without data, and the peers that it may ask.
#[derive(Debug, Clone)]
pub struct NewStaticPeer {
    pub name: String,
    pub preferred_id: u64,
    pub rpc_address: String,
    pub http_url: String,
    /// Addresses of the other configured nodes.
    pub peer_addresses: Vec<String>,
    pub may_form_cluster: MayFormCluster,
    /// The name of the datacenter in its configuration.
    pub datacenter: ReportedDatacenter,
}

/// Time limit for one request. The leader writes a log entry and a membership change for it.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);
/// Number of redirections to a leader that are followed in a row.
const LEADER_REDIRECTS_MAX: usize = 3;
const NO_CLUSTER_MESSAGE: &str = "no cluster found yet: waiting for all peers";
const NO_FOUNDER_MESSAGE: &str = "no cluster found yet: waiting for the peer that forms it, which is the one with the lowest id \
     in cluster.peers, or with cluster.form = \"preferred\"";
const CLUSTER_EXISTS_MESSAGE: &str = "a server of the cluster has answered, so this node forms no new one until its restart; \
     if the cluster has lost its quorum, run `konsulctl recover run` on that server";
/// How long a promise holds: far longer than a node needs from its first promise to its first entry.
const PROMISE_TTL: Duration = Duration::from_secs(10);

/// This node's promise to let another peer form the cluster. Only one peer asks for it, unless several are configured as "preferred".
#[derive(Debug)]
pub struct FoundingPromise {
    clock: Clock,
    state: Mutex<PromiseState>,
}

#[derive(Debug)]
enum PromiseState {
    Free,
    Granted {
        to: String,
        until: Timestamp,
    },
    /// A cluster exists. That lasts until this process ends, because a surviving member stops for its recovery.
    Withheld,
}

impl FoundingPromise {
    pub fn new(clock: Clock) -> FoundingPromise {
        FoundingPromise { clock, state: Mutex::new(PromiseState::Free) }
    }

    /// Promises `name` that it may form the cluster. Returns false if the promise is withheld, or that to another node still holds.
    pub fn try_grant(&self, name: &str) -> bool {
        let now = self.clock.now();
        let mut state = lock(&self.state);
        let is_free = match &*state {
            PromiseState::Free => true,
            PromiseState::Granted { to, until } => to == name || now >= *until,
            PromiseState::Withheld => false,
        };
        if is_free {
            *state = PromiseState::Granted { to: name.to_owned(), until: now.plus(PROMISE_TTL) };
        }
        is_free
    }

    pub fn withhold(&self) {
        *lock(&self.state) = PromiseState::Withheld;
    }

    fn is_withheld(&self) -> bool {
        matches!(*lock(&self.state), PromiseState::Withheld)
    }
}

/// Returns the identity of this node, either as a member that an existing cluster admitted or as the first member of a new one, and the
/// name of the datacenter that it was told. Tries until that succeeds or the future is dropped.
pub async fn join_or_form(
    node: &NewStaticPeer,
    pool: &Pool,
    promise: &FoundingPromise,
    init_or_join_handle: &InitOrJoinHandle,
) -> (Identity, ReportedDatacenter) {
    if node.may_form_cluster == MayFormCluster::AsOnlyNode {
        return (new_founder_identity(node), ReportedDatacenter(None));
    }
    let mut pause = RETRY_DELAY_MIN;
    let mut reported = None;
    loop {
        let mut promised = 0;
        let mut reached = 0;
        for address in &node.peer_addresses {
            match request_join(node, pool, address, promise).await {
                Some(JoinResponse::Granted { cluster_id, epoch, node_id, datacenter, .. }) => {
                    tracing::info!(node = node_id, via = %address, "joined the cluster");
                    let identity = Identity { cluster_id, node_id, name: node.name.clone(), is_founder: false, epoch };
                    return (identity, datacenter);
                }
                Some(JoinResponse::NotMember { allows_founding }) => {
                    reached += 1;
                    if allows_founding {
                        promised += 1;
                    }
                }
                Some(JoinResponse::NotLeader { .. }) => reached += 1,
                Some(JoinResponse::Refused { why }) => {
                    reached += 1;
                    tracing::warn!(via = %address, %why, "not admitted");
                }
                None => {}
            }
        }
        // This node needs its own promise, too.
        let have_all_promised = promised == node.peer_addresses.len();
        if node.may_form_cluster == MayFormCluster::Yes && have_all_promised && promise.try_grant(&node.name) {
            return (new_founder_identity(node), ReportedDatacenter(None));
        }
        let why = match node.may_form_cluster {
            _ if promise.is_withheld() => CLUSTER_EXISTS_MESSAGE,
            MayFormCluster::No => NO_FOUNDER_MESSAGE,
            MayFormCluster::Yes | MayFormCluster::AsOnlyNode => NO_CLUSTER_MESSAGE,
        };
        init_or_join_handle.set_busy(why);
        if reported != Some((reached, why)) {
            let may_form = node.may_form_cluster == MayFormCluster::Yes;
            tracing::info!(reached, of = node.peer_addresses.len(), former = may_form, "{why}");
            reported = Some((reached, why));
        }
        tokio::time::sleep(pause.mul_f64(rand::random_range(0.75..1.25))).await;
        pause = (pause * 2).min(RETRY_DELAY_MAX);
    }
}

fn new_founder_identity(node: &NewStaticPeer) -> Identity {
    let cluster_id = uuid::Uuid::new_v4().into_bytes();
    let node_id = if node.preferred_id == 0 { 1 } else { node.preferred_id };
    tracing::info!(node = node_id, cluster = %uuid::Uuid::from_bytes(cluster_id), "forming a new cluster");
    Identity { cluster_id, node_id, name: node.name.clone(), is_founder: true, epoch: 0 }
}

/// Asks one peer, and then the leader that it names. Returns the last response; `None`: the peer did not answer. Withholds the promise if a
/// member answers.
async fn request_join(
    node: &NewStaticPeer,
    pool: &Pool,
    address: &str,
    promise: &FoundingPromise,
) -> Option<JoinResponse> {
    let request = JoinRequest {
        name: node.name.clone(),
        preferred_id: node.preferred_id,
        rpc_address: node.rpc_address.clone(),
        http_url: node.http_url.clone(),
        wants_to_form_cluster: node.may_form_cluster == MayFormCluster::Yes,
        versions: SupportedVersions::THIS_BINARY,
        datacenter: node.datacenter.clone(),
    };
    let request = Bytes::from(request.encode());
    let mut address = address.to_owned();
    let mut last_redirect = None;
    for _ in 0..LEADER_REDIRECTS_MAX {
        let response = match pool.send_join_request(&address, request.clone(), JOIN_TIMEOUT).await {
            Ok((_, response)) => response,
            Err(error) => {
                tracing::debug!(via = %address, %error, "cannot reach a peer");
                return last_redirect;
            }
        };
        let response = JoinResponse::decode(&response);
        let is_declined_by_member =
            matches!(response, Ok(JoinResponse::NotLeader { .. } | JoinResponse::Refused { .. }));
        if is_declined_by_member {
            promise.withhold();
        }
        match response {
            Ok(JoinResponse::NotLeader { leader_address })
                if !leader_address.is_empty() && leader_address != address =>
            {
                last_redirect = Some(JoinResponse::NotLeader { leader_address: leader_address.clone() });
                address = leader_address;
            }
            Ok(response) => return Some(response),
            Err(error) => return Some(JoinResponse::Refused { why: error.to_string() }),
        }
    }
    last_redirect
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_promise_is_given_to_one_peer_at_a_time_and_to_none_once_a_cluster_exists() {
        let promise = FoundingPromise::new(Clock::start());
        assert_eq!(["a", "b", "a"].map(|name| promise.try_grant(name)), [true, false, true]);
        promise.withhold();
        assert!(!promise.try_grant("a"));
    }
}
