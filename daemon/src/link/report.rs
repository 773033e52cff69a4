//! Describes the links for operators. Each server has connections of its own, so all of them are asked.

use super::connection::LinkStatus;
use super::{Links, outgoing_ids};
use bytes::Bytes;
use futures_util::future::join_all;
use konsul_api::link::{IncomingLinkInfo, LinkHealth, LinkInfo, OutgoingLinkInfo};
use konsul_api::time::{millis, rfc3339};
use konsul_replication::raft::{Consensus, Peer};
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
    let ids = consensus.state().view().and_then(|view| outgoing_ids(&view));
    let mut observations = Observations::new();
    for id in ids.unwrap_or_default() {
        let status = links.status(&id);
        let LinkStatus { state, cause, since_ms, round_trip, .. } = &*status.borrow();
        let server = consensus.identity().name.clone();
        let round_trip_ms = round_trip.map(millis);
        let health = LinkHealth { server, state: *state, cause: cause.clone(), since: *since_ms, round_trip_ms };
        observations.insert(id.datacenter, health);
    }
    observations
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
    let members = consensus.status().members;
    let observed = join_all(members.iter().map(|member| observations_of(links, consensus, &member.peer))).await;
    members.into_iter().map(|member| member.peer.info.name).zip(observed).collect()
}

/// Returns no observations if the member does not answer.
async fn observations_of(links: &Links, consensus: &Consensus, member: &Peer) -> Observations {
    if member.id == consensus.identity().node_id {
        return observe(links, consensus);
    }
    match consensus.call_member(member, &[MESSAGE_TAG], REQUEST_TIMEOUT).await {
        Ok(response) => serde_json::from_slice(&response).unwrap_or_default(),
        Err(_no_response) => Observations::new(),
    }
}

/// Returns the health of the link to a datacenter on each server.
fn health_by_server(observed: &BTreeMap<String, Observations>, datacenter: &str) -> Vec<LinkHealth> {
    let mut servers = Vec::new();
    for (server, observations) in observed {
        servers.push(match observations.get(datacenter) {
            Some(health) => health.clone(),
            None => LinkHealth { server: server.clone(), ..LinkHealth::default() },
        });
    }
    servers
}

fn describe(link: Link, observed: &BTreeMap<String, Observations>) -> LinkInfo {
    let Link { datacenter, cluster_id, outgoing, incoming } = link;
    LinkInfo {
        outgoing: outgoing.map(|link| OutgoingLinkInfo {
            created_at: rfc3339(link.created_ms),
            addresses: link.addresses,
            servers: health_by_server(observed, &datacenter),
        }),
        incoming: incoming.map(|link| IncomingLinkInfo { created_at: rfc3339(link.created_ms), policy: link.policy }),
        cluster_id: Uuid::from_bytes(cluster_id).to_string(),
        datacenter,
    }
}
