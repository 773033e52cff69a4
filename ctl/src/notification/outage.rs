//! An outage of the cluster, as this host sees it. The hosts cannot keep a common record then.

use super::message::ProblemEntry;
use crate::{client::server::host_name, file::AtomicFile};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, env, fs, path::PathBuf, time::Duration};

/// An outage is announced after this time, if the time for other problems is not shorter.
const ALERT_DELAY: Duration = Duration::from_secs(60);
/// An outage is over when the server has worked for this time, if the time for other problems is not shorter. With no such time, a server
/// that fails every few seconds would begin a new outage each time.
const RECOVERY_PERIOD: Duration = Duration::from_secs(15);
/// After fewer starts, an operator may have restarted the server.
const RESTART_LOOP_STARTS_MIN: u32 = 4;
/// A start after a longer time has another reason than the one before.
const RESTART_LOOP_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// What the service still knows after its restart. Times are those of [`uptime`].
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct PersistedState {
    /// The name of the cluster when the node last reached it; empty: it never did.
    cluster: String,
    /// The name of the node at that time.
    node: String,
    /// The nodes whose hosts sent notifications at that time; empty: unknown.
    notifying: BTreeSet<String>,
    /// The outage, from its announcement to its end.
    announced: Option<ProblemEntry>,
    /// The outage, if the receiver has not accepted its announcement.
    undelivered: Option<ProblemEntry>,
    /// The boot of this host to which the times belong.
    boot: String,
    /// The beginning of the outage.
    since: Option<Duration>,
    /// The last starts of this service, if the server has not worked for a while since the first of them.
    starts: Option<RecentStarts>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RecentStarts {
    first: Duration,
    last: Duration,
    count: u32,
}

pub(super) struct OutageTracker {
    persisted: PersistedState,
    /// Since when the server has worked without a break.
    healthy_since: Option<Duration>,
    /// Contains `persisted`. `None`: there is no directory for it.
    state_file: Option<PathBuf>,
}

/// Returns the time since the boot of this host.
pub(super) fn uptime() -> Duration {
    let now = clock_gettime(ClockId::Monotonic);
    // Neither value is ever negative.
    Duration::new(u64::try_from(now.tv_sec).unwrap_or(0), u32::try_from(now.tv_nsec).unwrap_or(0))
}

impl OutageTracker {
    pub(super) fn new() -> Self {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        // systemd sets this variable for a unit with a directory of its own.
        let file = env::var_os("STATE_DIRECTORY").map(|dir| PathBuf::from(dir).join("outage"));
        Self::from_file(file, boot.trim())
    }

    fn from_file(state_file: Option<PathBuf>, boot: &str) -> Self {
        let text = state_file.as_ref().and_then(|state_file| fs::read(state_file).ok()).unwrap_or_default();
        // Without the file, an outage is announced again.
        let mut persisted: PersistedState = serde_json::from_slice(&text).unwrap_or_default();
        if persisted.boot != boot {
            persisted = PersistedState { boot: boot.to_owned(), since: None, starts: None, ..persisted };
        }
        Self { persisted, healthy_since: None, state_file }
    }

    /// Returns the name of the cluster; empty: it is unknown.
    pub(super) fn cluster_name(&self) -> &str {
        &self.persisted.cluster
    }

    /// Returns the name of the node, or that of this host if the node has never reached its cluster.
    pub(super) fn node_name(&self) -> String {
        if self.persisted.node.is_empty() { host_name() } else { self.persisted.node.clone() }
    }

    /// Returns whether the host of this node sends notifications, as far as this host knows.
    pub(super) fn is_notifying_node(&self, node: &str) -> bool {
        self.persisted.notifying.is_empty() || self.persisted.notifying.contains(node)
    }

    /// Records which nodes have hosts that send notifications.
    pub(super) fn set_notifying_nodes(&mut self, nodes: BTreeSet<String>) -> anyhow::Result<()> {
        if self.persisted.notifying == nodes {
            return Ok(());
        }
        self.persisted.notifying = nodes;
        self.save()
    }

    /// Records that this service starts. systemd restarts it whenever it restarts the server. Returns whether it is time to announce that
    /// this happens again and again.
    pub(super) fn record_start_and_check_loop(&mut self, now: Duration, alert_delay: Duration) -> anyhow::Result<bool> {
        let (first, count) = match &self.persisted.starts {
            Some(starts) if now.saturating_sub(starts.last) <= RESTART_LOOP_INTERVAL_MAX => {
                (starts.first, starts.count.saturating_add(1))
            }
            Some(_) | None => (now, 1),
        };
        self.persisted.starts = Some(RecentStarts { first, last: now, count });
        self.save()?;
        let is_loop = count >= RESTART_LOOP_STARTS_MIN && now.saturating_sub(first) >= alert_delay.min(ALERT_DELAY);
        Ok(is_loop && self.persisted.announced.is_none())
    }

    /// Records that there is an outage. Returns whether it is time to announce it.
    pub(super) fn record_outage_and_check_due(&mut self, now: Duration, alert_delay: Duration) -> anyhow::Result<bool> {
        self.healthy_since = None;
        if self.persisted.since.is_none() {
            self.persisted.since = Some(now);
            // After an error, such as that of a full disk, the next call continues without the file.
            self.save()?;
        }
        let lasts = now.saturating_sub(self.persisted.since.unwrap_or(now));
        Ok(self.persisted.announced.is_none() && lasts >= alert_delay.min(ALERT_DELAY))
    }

    /// Records that the server works. Returns whether it has done so for long enough to end an outage.
    pub(super) fn has_recovered(&mut self, now: Duration, after: Duration) -> bool {
        let since = *self.healthy_since.get_or_insert(now);
        now.saturating_sub(since) >= after.min(RECOVERY_PERIOD)
    }

    /// Returns the outage if it was announced.
    pub(super) fn announced_outage(&self) -> Option<&ProblemEntry> {
        self.persisted.announced.as_ref()
    }

    pub(super) fn mark_announced(&mut self, item: ProblemEntry) -> anyhow::Result<()> {
        self.persisted.announced = Some(item);
        self.persisted.undelivered = None;
        self.save()
    }

    /// Returns the outage if it was due, but has not reached the receiver.
    pub(super) fn undelivered_outage(&self) -> Option<&ProblemEntry> {
        self.persisted.undelivered.as_ref()
    }

    /// Keeps the first announcement that has failed, so that the receiver learns of the outage even after its end.
    pub(super) fn mark_undelivered(&mut self, item: ProblemEntry) -> anyhow::Result<()> {
        if self.persisted.undelivered.is_some() {
            return Ok(());
        }
        self.persisted.undelivered = Some(item);
        self.save()
    }

    /// Forgets an outage that was not announced.
    pub(super) fn forget_unannounced(&mut self) -> anyhow::Result<()> {
        if self.persisted.since.take().is_some() { self.save() } else { Ok(()) }
    }

    /// Ends the outage, if there was one, and notes the names of the cluster and the node.
    pub(super) fn clear_outage_and_save_names(&mut self, cluster: &str, node: &str) -> anyhow::Result<()> {
        let boot = self.persisted.boot.clone();
        let notifying = self.persisted.notifying.clone();
        let known = PersistedState {
            cluster: cluster.to_owned(),
            node: node.to_owned(),
            notifying,
            boot,
            ..PersistedState::default()
        };
        if self.persisted == known {
            return Ok(());
        }
        self.persisted = known;
        self.save()
    }

    fn save(&self) -> anyhow::Result<()> {
        let Some(path) = &self.state_file else { return Ok(()) };
        AtomicFile::save(path.clone(), &serde_json::to_vec(&self.persisted)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The time for other problems.
    const PROBLEM_DELAY: Duration = Duration::from_secs(300);

    fn uptime_at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn is_due(outage: &mut OutageTracker, seconds: u64) -> bool {
        outage.record_outage_and_check_due(uptime_at(seconds), PROBLEM_DELAY).expect("write the file")
    }

    #[test]
    fn the_outage_tracker_keeps_its_state_across_restarts_and_announces_an_outage_once() {
        let dir = tempfile::tempdir().expect("directory");
        let restarted = || OutageTracker::from_file(Some(dir.path().join("outage")), "boot");
        let mut outage = restarted();
        assert_eq!((outage.cluster_name(), outage.node_name()), ("", host_name()));
        outage.clear_outage_and_save_names("dc1", "n1").expect("write the file");

        let mut outage = restarted();
        assert_eq!((outage.cluster_name(), outage.node_name().as_str()), ("dc1", "n1"));
        assert!(!is_due(&mut outage, 100) && !is_due(&mut outage, 159));
        let mut outage = restarted();
        assert!(is_due(&mut outage, 160) && is_due(&mut outage, 165), "until it is announced");
        let item = ProblemEntry::new("outage/n1".to_owned(), "no answer");
        outage.mark_announced(item.clone()).expect("write the file");

        let mut outage = restarted();
        assert!(!is_due(&mut outage, 170) && !is_due(&mut outage, 300));
        assert_eq!(outage.announced_outage(), Some(&item));
        outage.clear_outage_and_save_names("dc1", "n1").expect("write the file");
        assert_eq!(outage.announced_outage(), None);
        assert!(!is_due(&mut outage, 400), "the next outage begins");
    }

    #[test]
    fn a_brief_recovery_does_not_end_an_outage() {
        let mut outage = OutageTracker::from_file(None, "boot");
        assert!(!is_due(&mut outage, 100));
        assert!(
            !outage.has_recovered(uptime_at(110), PROBLEM_DELAY)
                && !outage.has_recovered(uptime_at(124), PROBLEM_DELAY)
        );
        assert!(!is_due(&mut outage, 126));
        assert!(
            !outage.has_recovered(uptime_at(130), PROBLEM_DELAY)
                && !outage.has_recovered(uptime_at(144), PROBLEM_DELAY)
        );
        assert!(is_due(&mut outage, 160));
        assert!(
            !outage.has_recovered(uptime_at(165), PROBLEM_DELAY) && outage.has_recovered(uptime_at(180), PROBLEM_DELAY)
        );
    }

    #[test]
    fn a_server_that_restarts_every_few_seconds_is_announced_after_a_minute() {
        let dir = tempfile::tempdir().expect("directory");
        let starts = |seconds, boot| {
            let mut outage = OutageTracker::from_file(Some(dir.path().join("outage")), boot);
            outage.record_start_and_check_loop(uptime_at(seconds), PROBLEM_DELAY).expect("write the file")
        };
        assert!((100..160).step_by(5).all(|seconds| !starts(seconds, "boot")));
        assert!(starts(160, "boot"));
        assert!(!starts(165, "another boot"), "its clock has another beginning");
        assert!(
            (300..900).step_by(100).all(|seconds| !starts(seconds, "another boot")),
            "an operator restarts the server"
        );
    }
}
