//! Decides whether this host is cut off from its cluster.

use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

/// A response of a server shows for this time that it is there.
pub(super) const CONTACT_TIMEOUT: Duration = Duration::from_secs(5);

/// The part of its cluster that this host reaches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Connectivity {
    /// No server with a leader has answered since the start, and no other server answers now.
    Starting,
    /// A server answers that has a leader.
    ServerWithLeader,
    /// A server answers, but it has no leader. Its data may be newer than the last responses that this host has.
    NoLeader,
    /// No server answers. The last responses are better than waiting for one.
    NoServer,
}

/// When servers last answered, as times since the start of this host.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LastContact {
    /// A server that had a leader.
    pub(super) with_leader: Option<Duration>,
    /// Any other server.
    pub(super) without_leader: Option<Duration>,
}

impl LastContact {
    pub(super) fn connectivity(self, now: Duration) -> Connectivity {
        let is_recent = |heard: Option<Duration>| heard.is_some_and(|at| now.saturating_sub(at) <= CONTACT_TIMEOUT);
        if is_recent(self.with_leader) {
            Connectivity::ServerWithLeader
        } else if is_recent(self.without_leader) {
            Connectivity::NoLeader
        } else if self.with_leader.is_some() {
            Connectivity::NoServer
        } else {
            Connectivity::Starting
        }
    }
}

/// Returns the time since the start of this host. It includes the time in which the host was suspended.
pub(super) fn time_since_boot() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    Duration::try_from(now).expect("this clock starts at zero")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connectivity_distinguishes_a_leaderless_server_from_no_reachable_server() {
        for (with_leader, without_leader, expected) in [
            (None, None, Connectivity::Starting),
            (None, Some(10), Connectivity::Starting),
            (None, Some(95), Connectivity::NoLeader),
            (Some(95), Some(99), Connectivity::ServerWithLeader),
            (Some(94), Some(99), Connectivity::NoLeader),
            (Some(94), Some(94), Connectivity::NoServer),
            (Some(94), None, Connectivity::NoServer),
        ] {
            let heard = LastContact {
                with_leader: with_leader.map(Duration::from_secs),
                without_leader: without_leader.map(Duration::from_secs),
            };
            assert_eq!(heard.connectivity(Duration::from_secs(100)), expected, "{heard:?}");
        }
    }
}
