//! Asks the members for their addresses in the background, so that a slow member does not delay the health of the others.

use super::ServerReport;
use crate::cluster::catalog_address::{OwnAddress, WantedAddress};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Pause between two requests to a member. It doubles from a short one, because a new member may still be starting.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(500);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct MemberAddresses {
    members: BTreeMap<u64, Member>,
    requests: JoinSet<(u64, WantedAddress)>,
}

struct Member {
    wanted: WantedAddress,
    /// The time of the next request; `None`: one is in progress.
    due: Option<Instant>,
    pause: Duration,
}

impl MemberAddresses {
    /// Collects the responses, and sends the requests that are due.
    pub(super) fn refresh(&mut self, own: &OwnAddress, servers: &[ServerReport]) {
        let now = Instant::now();
        self.members.retain(|id, _| servers.iter().any(|server| server.id == *id));
        while let Some(Ok((id, wanted))) = self.requests.try_join_next() {
            let Some(member) = self.members.get_mut(&id) else { continue };
            if wanted != WantedAddress::Unknown {
                member.wanted = wanted;
            }
            member.due = Some(now + member.pause);
            member.pause = (member.pause * 2).min(POLL_INTERVAL_MAX);
        }
        for id in servers.iter().filter(|server| server.leader || server.alive).map(|server| server.id) {
            let member = self.members.entry(id).or_insert(Member {
                wanted: WantedAddress::Unknown,
                due: Some(now),
                pause: POLL_INTERVAL_MIN,
            });
            if member.due.take_if(|due| *due <= now).is_some() {
                let own = own.clone();
                self.requests.spawn(async move { (id, own.of_member(id).await) });
            }
        }
    }

    pub(super) fn wanted(&self, id: u64) -> WantedAddress {
        self.members.get(&id).map_or(WantedAddress::Unknown, |member| member.wanted)
    }
}
