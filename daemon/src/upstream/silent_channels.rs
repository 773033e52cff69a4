//! Remembers at which servers the channel has fallen silent. All times are those of `time_since_boot`.

use std::collections::HashMap;
use std::time::Duration;

/// A server is ranked last for this time after its channel fell silent. A measurement would not show the fault: its packets are small.
const AVOIDANCE_PERIOD: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct SilentChannels {
    times_by_server: HashMap<String, Duration>,
    /// When a channel last fell silent although it was not the first, and no other server was left.
    all_failed_at: Option<Duration>,
}

impl SilentChannels {
    /// `servers`: all that this host knows.
    pub(super) fn record(&mut self, server: &str, servers: &[String], now: Duration) {
        self.times_by_server.retain(|_, at| is_recent(*at, now));
        let is_repeated = !self.times_by_server.is_empty();
        self.times_by_server.insert(server.to_owned(), now);
        if is_repeated && servers.iter().all(|server| self.is_avoided(server, now)) {
            self.all_failed_at = Some(now);
        }
    }

    pub(super) fn is_avoided(&self, server: &str, now: Duration) -> bool {
        self.times_by_server.get(server).is_some_and(|at| is_recent(*at, now))
    }

    /// Returns whether channels have fallen silent repeatedly and at every server, so that the cause is probably on this host.
    pub(super) fn have_all_failed(&self, now: Duration) -> bool {
        self.all_failed_at.is_some_and(|at| is_recent(at, now))
    }
}

fn is_recent(at: Duration, now: Duration) -> bool {
    now.saturating_sub(at) < AVOIDANCE_PERIOD
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_silence_at_all_servers_counts_against_this_host() {
        let table: [(&[&str], &[_], bool); 5] = [
            (&["a"], &[("a", 0)], false),
            (&["a"], &[("a", 0), ("a", 9)], true),
            (&["a", "b"], &[("a", 0), ("a", 9)], false),
            (&["a", "b"], &[("a", 0), ("b", 9)], true),
            (&["a", "b"], &[("a", 0), ("b", 600)], false),
        ];
        for (servers, silences, expected) in table {
            let servers: Vec<String> = servers.iter().map(|server| (*server).to_owned()).collect();
            let mut channels = SilentChannels::default();
            silences.iter().for_each(|(server, at)| channels.record(server, &servers, Duration::from_secs(*at)));
            assert_eq!(channels.have_all_failed(Duration::from_secs(601)), expected, "{silences:?}");
            assert!(!channels.have_all_failed(Duration::from_secs(1_200)));
        }
    }
}
