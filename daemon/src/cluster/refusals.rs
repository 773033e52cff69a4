//! The refusals of all members. Each member records its own and those of its agents in memory, so a list asks all of them.

use bytes::Bytes;
use futures_util::future::join_all;
use konsul_api::acl::PermissionDenial;
use konsul_replication::raft::{Consensus, MemberStatus};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// First byte of each request. It distinguishes these requests from those about certificates.
pub const MESSAGE_TAG: u8 = b'r';
const LIST_REQUEST: [u8; 2] = [MESSAGE_TAG, 1];
/// Requests the list, and then its deletion.
const LIST_AND_CLEAR_REQUEST: [u8; 2] = [MESSAGE_TAG, 2];
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The refusals of one member, or of several. Members send it as JSON.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedRefusals {
    /// Oldest first.
    pub refusals: Vec<PermissionDenial>,
    /// The number of refusals that were dropped for lack of space.
    pub forgotten: u64,
    /// The beginning of the period that the list covers; `None`: a member has never cleared its list.
    pub since_ms: Option<u64>,
}

/// The refusals of a cluster.
#[derive(Debug)]
pub struct ClusterRefusals {
    /// Those of the members that answered.
    pub recorded: RecordedRefusals,
    /// The names of the members that did not answer.
    pub unreached_members: Vec<String>,
}

/// Answers the request of another member. `clear` deletes the refusals of this node.
pub fn handle_member_request(request: &[u8], own: &RecordedRefusals, clear: impl FnOnce()) -> Bytes {
    if request == LIST_AND_CLEAR_REQUEST {
        clear();
    }
    serde_json::to_vec(own).expect("wire types have string keys only").into()
}

/// Adds the refusals of all other members to those of this node.
pub async fn collect_from_members(consensus: &Consensus, own: RecordedRefusals) -> ClusterRefusals {
    let mut lists = vec![own];
    let mut unreached_members = Vec::new();
    for (name, response) in query_others(consensus, &LIST_REQUEST).await {
        match response {
            Some(recorded) => lists.push(recorded),
            None => unreached_members.push(name),
        }
    }
    ClusterRefusals { recorded: merge_lists(lists), unreached_members }
}

/// Deletes the refusals of all other members. A member that does not answer keeps its own, and the next list shows them with their times.
pub async fn clear_on_other_members(consensus: &Consensus) {
    query_others(consensus, &LIST_AND_CLEAR_REQUEST).await;
}

/// Returns the name of each other member, and its response if there is one.
async fn query_others(consensus: &Consensus, request: &[u8]) -> Vec<(String, Option<RecordedRefusals>)> {
    let status = consensus.status();
    let myself = status.node.id;
    let mut requests = Vec::new();
    for MemberStatus { peer, .. } in status.members.into_iter().filter(|member| member.peer.id != myself) {
        requests.push(async move {
            let response = consensus.call_member(&peer, request, REQUEST_TIMEOUT).await.ok();
            (peer.info.name, response.and_then(|response| serde_json::from_slice(&response).ok()))
        });
    }
    join_all(requests).await
}

/// Joins lists, and sorts the refusals by their last time. The same refusal by several members appears once, with the sum of its counts.
fn merge_lists(lists: Vec<RecordedRefusals>) -> RecordedRefusals {
    let forgotten = lists.iter().map(|list| list.forgotten).sum();
    // The joined list covers the period that all lists cover. Its beginning is `None` if that of any list is.
    let since_ms = lists.iter().try_fold(0, |latest, list| Some(list.since_ms?.max(latest)));
    let mut merged: BTreeMap<[String; 3], PermissionDenial> = BTreeMap::new();
    for refusal in lists.into_iter().flat_map(|list| list.refusals) {
        let key = [&refusal.accessor, &refusal.from, &refusal.missing].map(String::clone);
        let total = merged.entry(key).or_insert_with(|| PermissionDenial { times: 0, ..refusal.clone() });
        total.times += refusal.times;
        if refusal.last > total.last {
            total.last = refusal.last;
        }
    }
    let mut refusals: Vec<PermissionDenial> = merged.into_values().collect();
    refusals.sort_by(|a, b| a.last.cmp(&b.last));
    RecordedRefusals { refusals, forgotten, since_ms }
}
