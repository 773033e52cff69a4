//! The report of a benchmark: counts, latencies and errors.

use super::data::{OperationFailure, ReadConsistency};
use crate::output::{self, ApiNameCell, Cell};
use anyhow::Context as _;
use hdrhistogram::Histogram;
use serde::Serialize;
use std::{collections::BTreeMap, time::Duration};

/// Slower operations are counted with this time.
const LATENCY_US_MAX: u64 = 600_000_000;

/// Counts operations.
pub(crate) struct LatencyRecorder {
    latencies_us: Histogram<u64>,
    error_counts: BTreeMap<OperationFailure, u64>,
}

impl LatencyRecorder {
    pub(crate) fn new() -> anyhow::Result<Self> {
        let latencies_us = Histogram::new_with_bounds(1, LATENCY_US_MAX, 3).context("make a histogram")?;
        Ok(Self { latencies_us, error_counts: BTreeMap::new() })
    }

    pub(crate) fn record(&mut self, took: Duration, outcome: Result<(), OperationFailure>) {
        match outcome {
            Ok(()) => self.latencies_us.saturating_record(u64::try_from(took.as_micros()).unwrap_or(LATENCY_US_MAX)),
            Err(failure) => *self.error_counts.entry(failure).or_default() += 1,
        }
    }

    /// Returns the value at a quantile, in microseconds.
    pub(crate) fn quantile_us(&self, quantile: f64) -> u64 {
        if self.latencies_us.is_empty() { 0 } else { self.latencies_us.value_at_quantile(quantile) }
    }

    pub(crate) fn report(&self, op: &'static str, mode: Option<ReadConsistency>, run: &RunParameters) -> Report {
        let ops = self.latencies_us.len();
        Report {
            op,
            mode,
            clients: run.clients,
            value_size: run.value_size,
            keys: run.key_count,
            seconds: (run.elapsed.as_secs_f64() * 1000.0).round() / 1000.0,
            ops,
            ops_per_s: ops_per_second(ops, run.elapsed),
            errors: self.error_counts.iter().map(|(failure, n)| (failure.to_string(), *n)).collect(),
            latencies: Latencies {
                p50_us: self.quantile_us(0.5),
                p90_us: self.quantile_us(0.9),
                p99_us: self.quantile_us(0.99),
                p999_us: self.quantile_us(0.999),
                max_us: if self.latencies_us.is_empty() { 0 } else { self.latencies_us.max() },
            },
            longest_gap_ms: None,
            watchers: None,
        }
    }
}

/// Returns the number of operations per second, rounded down.
fn ops_per_second(ops: u64, took: Duration) -> u64 {
    let micros = took.as_micros().max(1);
    u64::try_from(u128::from(ops) * 1_000_000 / micros).unwrap_or(u64::MAX)
}

/// The parameters of a run that the report repeats.
pub(crate) struct RunParameters {
    pub(crate) clients: u32,
    pub(crate) value_size: u32,
    pub(crate) key_count: u64,
    pub(crate) elapsed: Duration,
}

/// The result, as `--json` prints it.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    op: &'static str,
    mode: Option<ReadConsistency>,
    clients: u32,
    value_size: u32,
    keys: u64,
    seconds: f64,
    pub(crate) ops: u64,
    ops_per_s: u64,
    errors: BTreeMap<String, u64>,
    #[serde(flatten)]
    latencies: Latencies,
    /// The longest time without a successful operation. Only for closed loops.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) longest_gap_ms: Option<u64>,
    /// The times of the individual watchers. Only for `bench watch`.
    #[serde(flatten)]
    pub(crate) watchers: Option<WatcherLatencies>,
}

/// The latencies of the operations.
#[derive(Debug, Serialize)]
struct Latencies {
    p50_us: u64,
    p90_us: u64,
    p99_us: u64,
    p999_us: u64,
    max_us: u64,
}

/// The times of individual watchers. The report's own latencies are those of the last watcher of each round.
#[derive(Debug, Serialize)]
pub(crate) struct WatcherLatencies {
    pub(crate) watchers: u32,
    pub(crate) each_p50_us: u64,
    pub(crate) each_p99_us: u64,
}

impl Report {
    pub(crate) fn describe(&self) -> String {
        let errors: Vec<String> = self.errors.iter().map(|(kind, n)| format!("{kind} {n}")).collect();
        let mode = self.mode.map_or_else(String::new, |mode| format!(", {} reads", ApiNameCell(mode)));
        let mut pairs = vec![
            (
                "Run",
                format!(
                    "{}{mode}: {} clients, {} keys, values of {} bytes, {} s",
                    self.op, self.clients, self.keys, self.value_size, self.seconds
                ),
            ),
            ("Done", format!("{} ({} per second)", self.ops, self.ops_per_s)),
            ("Errors", if errors.is_empty() { "none".to_owned() } else { errors.join(", ") }),
        ];
        if let Some(gap) = self.longest_gap_ms {
            pairs.push(("Longest gap", format!("{gap} ms")));
        }
        if let Some(watchers) = &self.watchers {
            let p50 = format_as_millis(watchers.each_p50_us);
            let p99 = format_as_millis(watchers.each_p99_us);
            pairs.push(("Watchers", format!("{}, each p50 {p50} ms, p99 {p99} ms", watchers.watchers)));
        }
        let Latencies { p50_us, p90_us, p99_us, p999_us, max_us } = self.latencies;
        let row = [p50_us, p90_us, p99_us, p999_us, max_us].map(|micros| Cell::new(format_as_millis(micros))).to_vec();
        let table = output::table(&["P50 MS", "P90 MS", "P99 MS", "P99.9 MS", "MAX MS"], [row]);
        format!("{}\n\n{table}", output::format_fields(&pairs))
    }
}

fn format_as_millis(micros: u64) -> String {
    format!("{}.{:03}", micros / 1000, micros % 1000)
}
