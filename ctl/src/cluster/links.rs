//! Reads and describes the links with other datacenters.

use crate::client::{Client, ClientError, path::Path};
use konsul_api::link::{LinkInfo, LinkState, OutgoingLinkInfo};

/// The read is stale, because operators need it during an outage, too.
pub(crate) async fn fetch_links(client: &Client) -> Result<Vec<LinkInfo>, ClientError> {
    client.get(Path::new("/v1/cluster/links").with_flag("stale", true)).await
}

fn state_label(state: LinkState) -> &'static str {
    match state {
        LinkState::Up => "up",
        LinkState::Connecting => "connecting",
        LinkState::NoLeader => "no leader there",
        LinkState::Unreachable => "unreachable",
        LinkState::Removed => "removed there",
        LinkState::Renamed => "renamed there",
        LinkState::Unknown => "unknown",
    }
}

/// Describes a link in a few words. If the servers of this cluster differ, it names them.
pub(crate) fn describe_outgoing(link: &OutgoingLinkInfo) -> String {
    let mut groups: Vec<(LinkState, Vec<&str>)> = Vec::new();
    for server in &link.servers {
        match groups.iter_mut().find(|(state, _)| *state == server.state) {
            Some((_, names)) => names.push(&server.server),
            None => groups.push((server.state, vec![&server.server])),
        }
    }
    let round_trip_ms = link.servers.iter().filter_map(|server| server.round_trip_ms).min();
    match (groups.as_slice(), round_trip_ms) {
        ([(LinkState::Up, _)], Some(ms)) => format!("up, {ms} ms"),
        ([(state, _)], _) => state_label(*state).to_owned(),
        _ => {
            let group =
                |(state, names): &(LinkState, Vec<&str>)| format!("{} on {}", state_label(*state), names.join(", "));
            groups.iter().map(group).collect::<Vec<_>>().join("; ")
        }
    }
}

/// Describes both directions for the status.
pub(crate) fn describe(link: &LinkInfo) -> String {
    let name = &link.datacenter;
    match (&link.outgoing, &link.incoming) {
        (Some(outgoing), Some(_)) => format!("to and from {name} ({})", describe_outgoing(outgoing)),
        (Some(outgoing), None) => format!("to {name} ({})", describe_outgoing(outgoing)),
        (None, _) => format!("from {name}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_api::link::LinkHealth;

    #[test]
    fn servers_are_named_only_if_they_differ() {
        let described = |states: [LinkState; 3]| {
            let health = |(state, n): (_, u64)| LinkHealth {
                server: format!("n{n}"),
                state,
                round_trip_ms: Some(69 + n),
                ..LinkHealth::default()
            };
            let servers = states.into_iter().zip(1..).map(health).collect();
            describe_outgoing(&OutgoingLinkInfo { created_at: String::new(), addresses: Vec::new(), servers })
        };
        assert_eq!(described([LinkState::Up; 3]), "up, 70 ms");
        assert_eq!(described([LinkState::Unreachable; 3]), "unreachable");
        assert_eq!(described([LinkState::Up, LinkState::Unknown, LinkState::Up]), "up on n1, n3; unknown on n2");
    }
}
