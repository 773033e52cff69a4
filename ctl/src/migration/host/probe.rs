//! Measures the pause of clients by being one: it keeps sending a request that needs a majority to the port that they use.

use super::{
    installation::client_with_token,
    ports::{ClientPort, Protocol},
};
use crate::migration::effect_traits::PortTarget;
use hyper::header::HeaderValue;
use serde::de::IgnoredAny;
use std::time::Duration;
use tokio::{
    runtime::Handle,
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

/// Both systems respond to this without any permission, and only after their leader has heard from a majority.
const CONSISTENT_READ_PATH: &str = "/v1/session/info/00000000-0000-0000-0000-000000000000?consistent";
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// A pause that has not ended by then is reported with its length so far.
const PAUSE_END_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy, Default)]
struct DowntimeStats {
    /// The time of the first request after the last success; `None`: no request has succeeded.
    waiting_since: Option<Instant>,
    longest_pause: Duration,
}

impl DowntimeStats {
    fn longest_until_now(self) -> Option<Duration> {
        self.waiting_since.map(|since| since.elapsed().max(self.longest_pause))
    }
}

pub(super) struct DowntimeProbe {
    stats: watch::Receiver<DowntimeStats>,
    _task: JoinSet<()>,
}

impl DowntimeProbe {
    /// Starts a task that keeps sending requests, and records the longest pause between successes. Returns `None` if clients have no port
    /// for the API.
    pub(super) fn start(ports: &[ClientPort], runtime: &Handle) -> Option<Self> {
        let port = *ports.iter().find(|port| port.protocol != Protocol::Dns)?;
        let (stats_sender, stats) = watch::channel(DowntimeStats::default());
        let probing = async move {
            let client = client_with_token(port, PortTarget::PortOwner, HeaderValue::from_static("anonymous"));
            loop {
                if client.get::<IgnoredAny>(CONSISTENT_READ_PATH).await.is_ok() {
                    stats_sender.send_modify(|seen| {
                        seen.longest_pause = seen.longest_until_now().unwrap_or_default();
                        // The next pause counts from the next request, which follows the sleep.
                        seen.waiting_since = Some(Instant::now() + PROBE_INTERVAL);
                    });
                }
                sleep(PROBE_INTERVAL).await;
            }
        };
        let mut task = JoinSet::new();
        task.spawn_on(probing, runtime);
        Some(Self { stats, _task: task })
    }

    /// Waits for the next success, and returns the longest pause.
    pub(super) async fn finish_measurement(mut self) -> Option<Duration> {
        self.stats.borrow_and_update().waiting_since?;
        timeout(PAUSE_END_TIMEOUT, self.stats.changed()).await.ok();
        self.stats.borrow().longest_until_now()
    }
}
