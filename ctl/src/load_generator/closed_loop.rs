//! Closed-loop clients: each sends its next request only after the reply to the last one, and not before the request is due.

use super::{
    acked::AckLog,
    data::{OperationFailure, ReadConsistency},
    failover_connection::FailoverConnection,
    report::{LatencyRecorder, Report, RunParameters},
    worker::Worker,
};
use crate::client::server::ServerAddress;
use anyhow::{Context as _, bail};
use konsul_api::{sync::lock, time::millis};
use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::{
    task::JoinSet,
    time::{Interval, MissedTickBehavior, interval_at, timeout_at},
};

/// The condition that ends a run.
#[derive(Debug, Clone, Copy)]
pub(crate) enum StopCondition {
    Time(Duration),
    Requests(u64),
}

/// The parameters of a run.
pub(crate) struct RunPlan {
    pub(crate) servers: Arc<[ServerAddress]>,
    /// Whether client n starts with server n, instead of all clients with the first one.
    pub(crate) spreads_over_servers: bool,
    pub(crate) timeout: Duration,
    /// Operations in this time are not counted.
    pub(crate) warmup: Duration,
    pub(crate) stop_condition: StopCondition,
    /// The minimum interval between the starts of two operations of one client.
    pub(crate) request_interval_min: Option<Duration>,
}

struct RunState {
    /// Operations that start earlier are warm-up.
    warmup_ends_at: Instant,
    ends_at: Option<Instant>,
    remaining_requests: AtomicU64,
    results: Mutex<SharedResults>,
}

/// Results that all clients add to.
struct SharedResults {
    recorder: LatencyRecorder,
    ack_log: Option<AckLog>,
    /// The time of the last successful operation, or the start of the run before there is one.
    last_success: Instant,
    longest_success_gap: Duration,
}

/// The result of a run.
pub(crate) struct Measurement {
    recorder: LatencyRecorder,
    pub(crate) elapsed: Duration,
    /// The longest time without a successful operation.
    longest_success_gap: Duration,
}

impl Measurement {
    pub(crate) fn report(&self, op: &'static str, mode: Option<ReadConsistency>, run: &RunParameters) -> Report {
        let mut report = self.recorder.report(op, mode, run);
        report.longest_gap_ms = Some(millis(self.longest_success_gap));
        report
    }
}

impl SharedResults {
    /// Extends the longest gap if no operation has succeeded until `now`.
    fn update_longest_gap(&mut self, now: Instant) {
        self.longest_success_gap = self.longest_success_gap.max(now.saturating_duration_since(self.last_success));
    }
}

/// The part of a run to which an operation belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Warmup,
    Measured,
}

impl RunState {
    /// Returns the phase of the next operation, or `None` if the run has ended. In a run without an end time, each measured operation uses
    /// up one of the remaining requests.
    fn claim_operation(&self, now: Instant) -> Option<Phase> {
        if now < self.warmup_ends_at {
            return Some(Phase::Warmup);
        }
        let is_running = match self.ends_at {
            Some(end) => now < end,
            None => {
                self.remaining_requests.try_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1)).is_ok()
            }
        };
        is_running.then_some(Phase::Measured)
    }

    /// Records an operation that took from `begun` to `now`.
    fn record(&self, begun: Instant, now: Instant, outcome: Result<(), OperationFailure>) {
        let mut tally = lock(&self.results);
        tally.recorder.record(now - begun, outcome);
        if outcome.is_ok() {
            tally.update_longest_gap(self.clamp_to_end(now));
            tally.last_success = tally.last_success.max(now);
        }
    }

    /// Limits a time to the end of the run. Most clients have stopped after it, so a pause without successes is not a gap.
    fn clamp_to_end(&self, now: Instant) -> Instant {
        self.ends_at.map_or(now, |end| now.min(end))
    }

    /// Records an acknowledged key, if that was requested.
    fn log_acked_key(&self, work: &Worker) -> anyhow::Result<()> {
        let mut tally = lock(&self.results);
        match &mut tally.ack_log {
            Some(ack_log) => ack_log.add(&work.key()),
            None => Ok(()),
        }
    }
}

/// Runs the clients: first the warm-up, then the measurement. Each key that they write is added to `ack_log` when it is acknowledged.
pub(crate) async fn run(plan: &RunPlan, workers: Vec<Worker>, ack_log: Option<AckLog>) -> anyhow::Result<Measurement> {
    let links = connect_clients(plan, workers.len()).await?;
    let warmup_ends_at = Instant::now() + plan.warmup;
    let (ends_at, remaining) = match plan.stop_condition {
        StopCondition::Time(time) => (Some(warmup_ends_at + time), 0),
        StopCondition::Requests(requests) => (None, requests),
    };
    let results = SharedResults {
        recorder: LatencyRecorder::new()?,
        ack_log,
        last_success: warmup_ends_at,
        longest_success_gap: Duration::ZERO,
    };
    let shared = Arc::new(RunState {
        warmup_ends_at,
        ends_at,
        remaining_requests: AtomicU64::new(remaining),
        results: Mutex::new(results),
    });

    let mut clients = JoinSet::new();
    let count = u32::try_from(workers.len()).context("too many clients")?;
    for ((worker, link), position) in workers.into_iter().zip(links).zip(0..) {
        let pace = plan.request_interval_min.map(|every| staggered_pace(every, position, count));
        clients.spawn(run_client(worker, link, pace, shared.clone()));
    }
    while let Some(ended) = clients.join_next().await {
        ended.context("a client of the benchmark failed")??;
    }

    let now = Instant::now();
    let shared = Arc::into_inner(shared).context("a client is left")?;
    let stopped = shared.clamp_to_end(now);
    let mut results = shared.results.into_inner().unwrap_or_else(PoisonError::into_inner);
    results.update_longest_gap(stopped);
    Ok(Measurement {
        recorder: results.recorder,
        elapsed: now.saturating_duration_since(warmup_ends_at),
        longest_success_gap: results.longest_success_gap,
    })
}

/// Returns the pace of the client at this position. The clients start one after the other, not all at once.
fn staggered_pace(every: Duration, position: u32, client_count: u32) -> Interval {
    let mut pace = interval_at((Instant::now() + every * position / client_count).into(), every);
    // Operations that were missed because of a late response are skipped, not sent in a burst.
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    pace
}

/// Opens every connection before the clock starts.
pub(crate) async fn connect_clients(plan: &RunPlan, count: usize) -> anyhow::Result<Vec<FailoverConnection>> {
    let mut links = Vec::with_capacity(count);
    for n in 0..count {
        let first = if plan.spreads_over_servers { n } else { 0 };
        let mut link = FailoverConnection::new(plan.servers.clone(), first, plan.timeout);
        let mut untried_servers = plan.servers.len();
        // Each failure moves the connection to the next server.
        while let Err(e) = link.ensure_connected().await {
            untried_servers -= 1;
            if untried_servers == 0 {
                let servers: Vec<String> = plan.servers.iter().map(ToString::to_string).collect();
                bail!(
                    "no connection for client {n} of {count} to {} ({e}); is konsuld running there?",
                    servers.join(", ")
                );
            }
        }
        links.push(link);
    }
    Ok(links)
}

/// Waits until the client's next operation is due, or until the run ends, after which no operation starts.
async fn wait_until_due(pace: &mut Interval, end: Option<Instant>) {
    match end {
        Some(end) => {
            timeout_at(end.into(), pace.tick()).await.ok();
        }
        None => {
            pace.tick().await;
        }
    }
}

async fn run_client(
    mut work: Worker,
    mut link: FailoverConnection,
    mut pace: Option<Interval>,
    shared: Arc<RunState>,
) -> anyhow::Result<()> {
    let mut now = Instant::now();
    loop {
        if let Some(pace) = &mut pace {
            wait_until_due(pace, shared.ends_at).await;
            now = Instant::now();
        }
        let Some(phase) = shared.claim_operation(now) else { return Ok(()) };
        let begun = now;
        let outcome = work.run_operation(&mut link).await;
        now = Instant::now();
        if outcome.is_ok() {
            shared.log_acked_key(&work)?;
        }
        if phase == Phase::Measured {
            shared.record(begun, now, outcome);
        }
    }
}
