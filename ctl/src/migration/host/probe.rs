//! Measures the pause of clients by being one: it keeps sending a request that needs a majority to the port that they use.

use super::{
    installation::client,
    ports::{Port, Protocol},
};
use crate::migration::seam::Target;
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
const REQUEST: &str = "/v1/session/info/00000000-0000-0000-0000-000000000000?consistent";
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// A pause that has not ended by then is reported with its length so far.
const END_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy, Default)]
struct Observation {
    /// The time of the first request after the last success; `None`: no request has succeeded.
    waiting_since: Option<Instant>,
    longest: Duration,
}

impl Observation {
    fn longest_until_now(self) -> Option<Duration> {
        self.waiting_since.map(|since| since.elapsed().max(self.longest))
    }
}

pub(super) struct Probe {
    observed: watch::Receiver<Observation>,
    _task: JoinSet<()>,
}

impl Probe {
    /// Returns `None` if clients have no port for the API.
    pub(super) fn start(ports: &[Port], runtime: &Handle) -> Option<Self> {
        let port = *ports.iter().find(|port| port.protocol != Protocol::Dns)?;
        let (observations, observed) = watch::channel(Observation::default());
        let probing = async move {
            let system = client(port, Target::PortOwner, HeaderValue::from_static("anonymous"));
            loop {
                if system.get::<IgnoredAny>(REQUEST).await.is_ok() {
                    observations.send_modify(|seen| {
                        seen.longest = seen.longest_until_now().unwrap_or_default();
                        seen.waiting_since = Some(Instant::now() + PROBE_INTERVAL);
                    });
                }
                sleep(PROBE_INTERVAL).await;
            }
        };
        let mut task = JoinSet::new();
        task.spawn_on(probing, runtime);
        Some(Self { observed, _task: task })
    }

    /// Waits for the next success, and returns the longest pause.
    pub(super) async fn end(mut self) -> Option<Duration> {
        self.observed.borrow_and_update().waiting_since?;
        timeout(END_TIMEOUT, self.observed.changed()).await.ok();
        self.observed.borrow().longest_until_now()
    }
}
