//! Measures the time between one write and the response to the last of many blocking queries on the same key or service.

use super::{
    closed_loop::{self, RunPlan},
    data::{Dataset, OperationFailure, Random},
    discovery::BenchService,
    failover_connection::FailoverConnection,
    report::LatencyRecorder,
    wire::put_request,
};
use anyhow::{Context as _, bail};
use std::time::{Duration, Instant};
use tokio::{task::JoinSet, time};

/// Timeout of the blocking queries: longer than any round.
const BLOCKING_WAIT: Duration = Duration::from_secs(60);

/// The result of a run.
pub(crate) struct Measurement {
    /// The time of each round until the last watcher received its response.
    pub(crate) round_latencies: LatencyRecorder,
    /// The time until each watcher received its response.
    pub(crate) watcher_latencies: LatencyRecorder,
    pub(crate) elapsed: Duration,
}

/// Runs the rounds. `settle` is the time that the servers get to register the queries.
pub(crate) async fn run(
    plan: &RunPlan,
    subject: &WatchTarget,
    watchers: usize,
    rounds: u32,
    settle: Duration,
) -> anyhow::Result<Measurement> {
    let mut links = closed_loop::connect_clients(plan, watchers + 1).await?;
    let mut writer = links.pop().context("a link for the writer")?;
    let mut random = Random::new(1);
    let begin = Instant::now();
    let mut measured = Measurement {
        round_latencies: LatencyRecorder::new()?,
        watcher_latencies: LatencyRecorder::new()?,
        elapsed: Duration::ZERO,
    };
    change_target(&mut writer, subject, &mut random).await?;
    for _ in 0..rounds {
        let index = index(&mut writer, subject).await?;
        let query = subject.blocking_request(index);
        for link in &mut links {
            if let Err(e) = link.send(&query).await {
                measured.watcher_latencies.record(Duration::ZERO, Err(e));
            }
        }
        time::sleep(settle).await;
        links = write_and_await_watchers(links, index, &mut writer, subject, &mut random, &mut measured).await?;
    }
    measured.elapsed = begin.elapsed();
    Ok(measured)
}

/// Performs one write, and waits for the responses of all watchers. The round lasts until the last response, and is recorded as failed
/// if one of them fails. Returns the connections for the next round.
async fn write_and_await_watchers(
    links: Vec<FailoverConnection>,
    index: u64,
    writer: &mut FailoverConnection,
    subject: &WatchTarget,
    random: &mut Random,
    measured: &mut Measurement,
) -> anyhow::Result<Vec<FailoverConnection>> {
    let mut waiting = JoinSet::new();
    for link in links {
        waiting.spawn(wait_for_change(link, index));
    }
    let sent = Instant::now();
    change_target(writer, subject, random).await?;
    let mut links = Vec::with_capacity(waiting.len());
    let mut last = Ok(sent);
    while let Some(ended) = waiting.join_next().await {
        let (link, response) = ended.context("a watcher failed")?;
        record_response(&mut measured.watcher_latencies, sent, response);
        last = match (last, response) {
            (Ok(last), Ok(at)) => Ok(at.max(last)),
            (Err(e), _) | (_, Err(e)) => Err(e),
        };
        links.push(link);
    }
    record_response(&mut measured.round_latencies, sent, last);
    Ok(links)
}

fn record_response(recorder: &mut LatencyRecorder, sent: Instant, response: Result<Instant, OperationFailure>) {
    match response {
        Ok(received) => recorder.record(received.saturating_duration_since(sent), Ok(())),
        Err(failure) => recorder.record(Duration::ZERO, Err(failure)),
    }
}

/// Waits until the watcher receives an index beyond `index`, and returns that time.
async fn wait_for_change(
    mut link: FailoverConnection,
    index: u64,
) -> (FailoverConnection, Result<Instant, OperationFailure>) {
    // The server may extend the wait of a blocking query by up to a sixteenth.
    let jitter_max = BLOCKING_WAIT / 16;
    let result = match link.receive(BLOCKING_WAIT + jitter_max).await {
        Err(e) => Err(e),
        Ok(reply) if reply.status != 200 => Err(OperationFailure::Status(reply.status)),
        Ok(reply) if reply.index.is_some_and(|now| now > index) => Ok(Instant::now()),
        // The server answered without a change, or after the end of the query's wait.
        Ok(_) => Err(OperationFailure::Timeout),
    };
    (link, result)
}

/// The target of the watchers' queries.
#[derive(Debug)]
pub(crate) enum WatchTarget {
    /// The first key of the benchmark's data.
    Key(Dataset),
    /// The health of a benchmark service.
    Service(BenchService),
}

impl WatchTarget {
    fn path(&self) -> String {
        match self {
            Self::Key(data) => format!("/v1/kv/{}", data.key(0)),
            Self::Service(fleet) => format!("/v1/health/service/{}", fleet.name),
        }
    }

    fn blocking_request(&self, index: u64) -> Vec<u8> {
        let path = self.path();
        let wait = BLOCKING_WAIT.as_secs();
        format!("GET {path}?index={index}&wait={wait}s HTTP/1.1\r\nHost: konsul\r\n\r\n").into_bytes()
    }

    /// Returns a request that changes the watched key or service.
    fn change_request(&self, random: &mut Random) -> Vec<u8> {
        match self {
            Self::Key(data) => put_request(&self.path(), &data.random_value(random)),
            Self::Service(fleet) => fleet.set_check_output_request(random),
        }
    }
}

async fn change_target(
    link: &mut FailoverConnection,
    subject: &WatchTarget,
    random: &mut Random,
) -> anyhow::Result<()> {
    let reply = link.exchange(&subject.change_request(random)).await.context("change what is watched")?;
    if reply.status != 200 {
        bail!("change what is watched: status {}: {}", reply.status, String::from_utf8_lossy(reply.body).trim());
    }
    Ok(())
}

/// Returns the index on which the next round waits.
async fn index(link: &mut FailoverConnection, subject: &WatchTarget) -> anyhow::Result<u64> {
    let request = format!("GET {}?consistent HTTP/1.1\r\nHost: konsul\r\n\r\n", subject.path());
    let reply = link.exchange(request.as_bytes()).await.context("read what is watched")?;
    match reply.index {
        Some(index) if reply.status == 200 => Ok(index),
        Some(_) | None => bail!("read what is watched: status {}", reply.status),
    }
}
