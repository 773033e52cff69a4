//! Reports the state of this node to the service manager, and determines when the node is ready.

use crate::cluster::init_or_join_requests::InitOrJoinHandle;
use crate::cluster::origin;
use crate::metrics::{Metrics, SecondsGauge, StorageMetrics, SupervisionMetrics};
use crate::restart::restart_lock;
use konsul_replication::clock::ticks::next_tick;
use konsul_replication::raft::{Consensus, Consistency};
use konsul_replication::systemd::{ReadyCondition, Supervisor, ThreadHealth, UnitStatus};
use konsul_replication::tasks::TaskTracker;
use konsul_replication::telemetry::{self, events};
use std::collections::BTreeMap;
use std::io;
use std::mem::discriminant;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

/// Pause between two checks whether this node has caught up, if the leader answers at once.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long the service manager waits for a node that reaches no leader.
pub(super) const LEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval for measuring the delay of a runtime. On a server, a short delay can cause an election.
pub(super) const SERVER_LAG_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// On an agent, only seconds matter, and the measurement would be most of its work.
pub(super) const AGENT_LAG_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The metric shows the longest delay in two such windows.
const RUNTIME_LAG_WINDOW: Duration = Duration::from_secs(10);

/// The conditions for a ready node.
pub(super) struct ReadyConditions {
    pub(super) storage_verified: ReadyCondition,
    pub(super) listening: ReadyCondition,
    pub(super) joined_cluster: ReadyCondition,
    pub(super) caught_up: ReadyCondition,
}

/// The sources for the description of the node, which are set during the start.
#[derive(Clone, Default)]
pub(super) struct StatusSources {
    init_or_join_handle: Arc<OnceLock<InitOrJoinHandle>>,
    consensus: Arc<OnceLock<Consensus>>,
}

pub(super) fn start() -> io::Result<(Supervisor, ReadyConditions)> {
    let names = ["storage verified", "listening", "member of a cluster", "caught up with the leader"];
    let (supervisor, [storage_verified, listening, joined_cluster, caught_up]) = Supervisor::start(names)?;
    Ok((supervisor, ReadyConditions { storage_verified, listening, joined_cluster, caught_up }))
}

/// Logs that the state of a thread has changed.
fn log_thread_state(thread: &'static str, verdict: ThreadHealth) {
    match verdict {
        ThreadHealth::Stalled { duration } => {
            let message_id = events::STALLED;
            let waiting_s = duration.as_secs();
            tracing::error!(message_id, thread, waiting_s, "a thread makes no progress; the node has to be restarted");
            // The watchdog ends the process next, so the log must be written now.
            telemetry::flush();
        }
        ThreadHealth::WaitingForDisk { duration } => {
            let message_id = events::DISK_SLOW;
            let waiting_s = duration.as_secs();
            tracing::warn!(message_id, thread, waiting_s, "the disk is slow: a flush or a read takes seconds");
        }
        ThreadHealth::Alive => tracing::info!(thread, "the thread makes progress again"),
    }
}

impl StatusSources {
    /// Connects the supervisor with the description of this node, the log and the metrics.
    pub(super) fn attach_to_supervisor(&self, supervisor: &Supervisor, metrics: &Metrics) {
        let sources = self.clone();
        let storage = metrics.storage.clone();
        let supervision = metrics.supervision.clone();
        supervisor.set_status_provider(move || sources.describe(&storage));
        let mut last_health = BTreeMap::new();
        supervisor.set_health_observer(move |thread, verdict| {
            let before = last_health.insert(thread, verdict).unwrap_or(ThreadHealth::Alive);
            if discriminant(&before) != discriminant(&verdict) {
                log_thread_state(thread, verdict);
            }
            let waiting = match verdict {
                ThreadHealth::Alive => Duration::ZERO,
                ThreadHealth::WaitingForDisk { duration } | ThreadHealth::Stalled { duration } => duration,
            };
            supervision.thread_waiting_seconds.get_or_create(&[("thread", thread)]).set(waiting.as_secs_f64());
        });
    }

    pub(super) fn set_init_or_join_handle(&self, handle: &InitOrJoinHandle) {
        self.init_or_join_handle.get_or_init(|| handle.clone());
    }

    pub(super) fn set_consensus(&self, consensus: &Consensus) {
        self.consensus.get_or_init(|| consensus.clone());
    }

    fn describe(&self, storage: &StorageMetrics) -> UnitStatus {
        let (read, expected) = storage.recovery_progress();
        let text = if read < expected {
            format!("recovering: {} of {} MB", read >> 20, expected >> 20)
        } else if let Some(consensus) = self.consensus.get() {
            consensus.status().summary()
        } else if let Some(handle) = self.init_or_join_handle.get() {
            format!("not in a cluster yet: {}", handle.activity().description)
        } else {
            "starting".to_owned()
        };
        // A fenced node does not recover by waiting: an operator has to act.
        let waits_for_other_nodes = match self.consensus.get() {
            Some(consensus) => consensus.fence_reason().is_some(),
            None => self.init_or_join_handle.get().is_some(),
        };
        UnitStatus { text, startup_progress: read, waits_for_other_nodes }
    }
}

/// Waits until this node has applied everything that the leader has committed. Returns `false` if the node stops before.
pub(super) async fn sync_with_leader(consensus: &Consensus, stop: &CancellationToken) -> bool {
    loop {
        let permit = stop.run_until_cancelled(consensus.permit(Consistency::Leader)).await;
        match permit {
            None => return false,
            Some(Ok(_)) if consensus.leader().is_some() => return true,
            // A new leader may get the permit a moment before its status shows the majority.
            Some(Ok(_)) => {}
            Some(Err(error)) => tracing::debug!(%error, "not caught up yet"),
        }
        if stop.run_until_cancelled(tokio::time::sleep(CATCH_UP_POLL_INTERVAL)).await.is_none() {
            return false;
        }
    }
}

/// Waits until this node has caught up with its leader, and then reports it as ready.
pub(super) async fn report_when_caught_up(consensus: Consensus, caught_up: ReadyCondition, stop: CancellationToken) {
    if !sync_with_leader(&consensus, &stop).await {
        return;
    }
    // Noted first, so that `/health/ready` succeeds when systemd learns that the node is ready.
    consensus.set_caught_up();
    caught_up.mark_met();
    tracing::info!(message_id = events::NODE_READY, "ready: this member has caught up with the leader");
    if let Some(Err(error)) = stop.run_until_cancelled(restart_lock::release(&consensus)).await {
        let error = telemetry::chain(&error);
        tracing::warn!(%error, "this node could not release the restart lock; other nodes have to wait until it \
                                expires");
    }
}

/// Reports the start as complete if this node has been unable to catch up for [`LEADER_TIMEOUT`]. That state can last for ever, and the
/// boot of the host waits for the start. `/health/ready` continues to fail.
pub(super) async fn report_started_if_leaderless(consensus: Consensus, supervisor: Supervisor) {
    let mut last_able_at = Instant::now();
    while !supervisor.is_ready() {
        let is_able_to_catch_up = consensus.leader().is_some()
            && consensus.fence_reason().is_none()
            && !origin::is_incomplete(&consensus)
            && !super::own_state::awaits_served_version(&consensus);
        if is_able_to_catch_up {
            last_able_at = Instant::now();
        } else if last_able_at.elapsed() >= LEADER_TIMEOUT {
            tracing::warn!(
                "this node cannot catch up with a leader; its start counts as complete, and it continues to wait"
            );
            supervisor.force_ready_for_operator();
        }
        tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
    }
}

/// Measures how late the two runtimes wake their tasks: the current runtime, and that of HTTP.
pub(super) fn monitor_runtimes(
    tasks: &TaskTracker,
    http: &Handle,
    metrics: &SupervisionMetrics,
    interval: Duration,
    stop: &CancellationToken,
) {
    tasks.spawn(measure_lag(metrics.clone(), "raft", interval, stop.clone()));
    tasks.spawn_on(measure_lag(metrics.clone(), "http", interval, stop.clone()), http);
}

/// Measures how late the current runtime wakes its tasks. The metric shows the maximum of the current and the previous window, so
/// that every scrape sees it.
async fn measure_lag(metrics: SupervisionMetrics, runtime: &'static str, interval: Duration, stop: CancellationToken) {
    let gauge: SecondsGauge = metrics.runtime_lag_seconds.get_or_create_owned(&[("runtime", runtime)]);
    let mut previous_worst = Duration::ZERO;
    loop {
        let mut worst = Duration::ZERO;
        for _ in 0..RUNTIME_LAG_WINDOW.as_millis() / interval.as_millis() {
            let pause = next_tick(interval);
            let due = pause.deadline();
            if stop.run_until_cancelled(pause).await.is_none() {
                return;
            }
            worst = worst.max(due.elapsed());
            gauge.set(worst.max(previous_worst).as_secs_f64());
        }
        previous_worst = worst;
    }
}

/// Shows the current step of the shutdown in the status of the service.
pub(super) fn report_shutdown_step(supervisor: &Supervisor, step: &'static str) {
    supervisor.set_status_provider(move || UnitStatus { text: format!("stopping: {step}"), ..UnitStatus::default() });
}
