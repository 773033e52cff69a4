//! Describes the links for operators. Each server has connections of its own, so all of them are asked.

use super::connection::{LinkId, LinkStatus};
use super::{Links, outgoing_ids};
use crate::raft::{Consensus, MemberStatus};
use bytes::Bytes;
use futures_util::future::join_all;
use konsul_api::link::{IncomingLinkInfo, LinkHealth, LinkInfo, OutgoingLinkInfo};
use konsul_api::time::{millis, rfc3339};
use konsul_state::{Link, StateError};
use std::collections::BTreeMap;
use std::time::Duration;
use uuid::Uuid;

/// The request for what a member observes.
pub const MESSAGE_TAG: u8 = b'l';
/// A member that does not answer must not delay the list of problems.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(300);

/// What one server observes, by datacenter.
type Observations = BTreeMap<String, LinkHealth>;

fn observe(links: &Links, consensus: &Consensus) -> Observations {
    let health = |id: LinkId| {
        let status = links.status(&id);
        let LinkStatus { state, cause, since_ms, round_trip, .. } = &*status.borrow();
        let server = consensus.identity().name.clone();
        let round_trip_ms = round_trip.map(millis);
        (id.datacenter, LinkHealth { server, state: *state, cause: cause.clone(), since: *since_ms, round_trip_ms })
    };
    let ids = consensus.state().view().and_then(|view| outgoing_ids(&view));
    ids.into_iter().flatten().map(health).collect()
}

/// Answers the request of another member.
pub fn respond(links: &Links, consensus: &Consensus) -> Bytes {
    serde_json::to_vec(&observe(links, consensus)).expect("observations are JSON").into()
}

/// Returns all links that this server knows.
pub async fn describe_all(links: &Links, consensus: &Consensus) -> Result<Vec<LinkInfo>, StateError> {
    let rows = consensus.state().view()?.links()?;
    let has_outgoing = rows.iter().any(|row| row.value.outgoing.is_some());
    let observed = if has_outgoing { observe_all(links, consensus).await } else { BTreeMap::new() };
    Ok(rows.into_iter().map(|row| describe(row.value, &observed)).collect())
}

/// Returns what each member observes, by its name.
async fn observe_all(links: &Links, consensus: &Consensus) -> BTreeMap<String, Observations> {
    let ask = async |MemberStatus { peer, .. }| {
        let observed = if peer.id == consensus.identity().node_id {
            Some(observe(links, consensus))
        } else {
            let response = consensus.call_member(&peer, &[MESSAGE_TAG], REQUEST_TIMEOUT).await;
            response.ok().and_then(|response| serde_json::from_slice(&response).ok())
        };
        (peer.info.name, observed.unwrap_or_default())
    };
    let mut requests = Vec::new();
    for member in consensus.status().members {
        requests.push(ask(member));
    }
    join_all(requests).await.into_iter().collect()
}

fn describe(link: Link, observed: &BTreeMap<String, Observations>) -> LinkInfo {
    let Link { datacenter, cluster_id, outgoing, incoming } = link;
    let health = |(server, observed): (&String, &Observations)| {
        let unknown = || LinkHealth { server: server.clone(), ..LinkHealth::default() };
        observed.get(&datacenter).cloned().unwrap_or_else(unknown)
    };
    LinkInfo {
        outgoing: outgoing.map(|link| OutgoingLinkInfo {
            created_at: rfc3339(link.created_ms),
            addresses: link.addresses,
            servers: observed.iter().map(health).collect(),
        }),
        incoming: incoming.map(|link| IncomingLinkInfo { created_at: rfc3339(link.created_ms), policy: link.policy }),
        cluster_id: Uuid::from_bytes(cluster_id).to_string(),
        datacenter,
    }
}
