//! The refusals of all members. Each member records its own and those of its agents in memory, so a list asks all of them.

use crate::raft::{Consensus, MemberStatus};
use bytes::Bytes;
use futures_util::future::join_all;
use konsul_api::acl::Refusal;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// First byte of each request. It distinguishes these requests from those about certificates.
pub const MARK: u8 = b'r';
const LIST: [u8; 2] = [MARK, 1];
/// Requests the list, and then its deletion.
const CLEAR: [u8; 2] = [MARK, 2];
const ASK_TIMEOUT: Duration = Duration::from_secs(3);

/// The refusals of one member, or of several. Members send it as JSON.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recorded {
    /// Oldest first.
    pub refusals: Vec<Refusal>,
    /// The number of refusals that were dropped for lack of space.
    pub forgotten: u64,
    /// The beginning of the period that the list covers. Versions up to 0.4 do not report it.
    #[serde(default)]
    pub since_ms: Option<u64>,
}

/// The refusals of a cluster.
#[derive(Debug)]
pub struct Collected {
    /// Those of the members that answered.
    pub recorded: Recorded,
    /// The names of the members that did not answer, or whose version does not support the request.
    pub unreached: Vec<String>,
}

/// Answers the request of another member. `clear` deletes the refusals of this node.
pub fn answer(request: &[u8], own: &Recorded, clear: impl FnOnce()) -> Bytes {
    if request == CLEAR {
        clear();
    }
    serde_json::to_vec(own).expect("wire types have string keys only").into()
}

/// Adds the refusals of all other members to those of this node.
pub async fn collect(consensus: &Consensus, own: Recorded) -> Collected {
    let mut lists = vec![own];
    let mut unreached = Vec::new();
    for (name, answer) in ask_others(consensus, &LIST).await {
        match answer {
            Some(recorded) => lists.push(recorded),
            None => unreached.push(name),
        }
    }
    Collected { recorded: merged(lists), unreached }
}

/// Deletes the refusals of all other members. A member that does not answer keeps its own, and the next list shows them with their times.
pub async fn clear_others(consensus: &Consensus) {
    ask_others(consensus, &CLEAR).await;
}

/// Returns the name of each other member, and its response if there is one.
async fn ask_others(consensus: &Consensus, request: &[u8]) -> Vec<(String, Option<Recorded>)> {
    let status = consensus.status();
    let myself = status.node.id;
    let mut questions = Vec::new();
    for MemberStatus { peer, .. } in status.members.into_iter().filter(|member| member.peer.id != myself) {
        questions.push(async move {
            let answer = consensus.call_member(&peer, request, ASK_TIMEOUT).await.ok();
            (peer.info.name, answer.and_then(|answer| serde_json::from_slice(&answer).ok()))
        });
    }
    join_all(questions).await
}

/// Joins lists. The same refusal by several members appears once.
fn merged(lists: Vec<Recorded>) -> Recorded {
    let forgotten = lists.iter().map(|list| list.forgotten).sum();
    let since_ms = lists.iter().try_fold(0, |latest, list| Some(list.since_ms?.max(latest)));
    let mut joined: BTreeMap<[String; 3], Refusal> = BTreeMap::new();
    for refusal in lists.into_iter().flat_map(|list| list.refusals) {
        let key = [&refusal.accessor, &refusal.from, &refusal.missing].map(String::clone);
        let known = joined.entry(key).or_insert_with(|| Refusal { times: 0, ..refusal.clone() });
        known.times += refusal.times;
        if refusal.last > known.last {
            known.last = refusal.last;
        }
    }
    let mut refusals: Vec<Refusal> = joined.into_values().collect();
    refusals.sort_by(|a, b| a.last.cmp(&b.last));
    Recorded { refusals, forgotten, since_ms }
}
