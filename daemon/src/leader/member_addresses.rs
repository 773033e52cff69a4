//! Asks the members for their addresses in the background, so that a slow member does not delay the health of the others.

use super::ServerReport;
use crate::cluster::catalog_address::{CatalogAddressResolver, DesiredCatalogAddress};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Pause between two requests to a member. It doubles from a short one, because a new member may still be starting.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(500);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct MemberAddressPoller {
    members: BTreeMap<u64, PolledMember>,
    requests: JoinSet<(u64, DesiredCatalogAddress)>,
}

struct PolledMember {
    wanted_address: DesiredCatalogAddress,
    /// The time of the next request; `None`: one is in progress.
    next_poll_at: Option<Instant>,
    poll_interval: Duration,
}

impl MemberAddressPoller {
    /// Collects the responses, and sends the requests that are due.
    pub(super) fn refresh(&mut self, resolver: &CatalogAddressResolver, servers: &[ServerReport]) {
        let now = Instant::now();
        self.members.retain(|id, _| servers.iter().any(|server| server.id == *id));
        while let Some(Ok((id, wanted))) = self.requests.try_join_next() {
            let Some(member) = self.members.get_mut(&id) else { continue };
            if wanted != DesiredCatalogAddress::Unknown {
                member.wanted_address = wanted;
            }
            member.next_poll_at = Some(now + member.poll_interval);
            member.poll_interval = (member.poll_interval * 2).min(POLL_INTERVAL_MAX);
        }
        for id in servers.iter().filter(|server| server.leader || server.alive).map(|server| server.id) {
            let member = self.members.entry(id).or_insert(PolledMember {
                wanted_address: DesiredCatalogAddress::Unknown,
                next_poll_at: Some(now),
                poll_interval: POLL_INTERVAL_MIN,
            });
            if member.next_poll_at.is_some_and(|due| due <= now) {
                member.next_poll_at = None;
                let resolver = resolver.clone();
                self.requests.spawn(async move { (id, resolver.query_member(id).await) });
            }
        }
    }

    pub(super) fn wanted_address(&self, id: u64) -> DesiredCatalogAddress {
        self.members.get(&id).map_or(DesiredCatalogAddress::Unknown, |member| member.wanted_address)
    }
}
