//! The progress of a transfer, and the problems that delay it.

use crate::output::Output;
use indicatif::ProgressBar;
use konsul_api::sync::lock;
use std::{
    sync::Mutex,
    time::{Duration, Instant},
};

/// Interval after which the same problem is reported again.
const RETRY_REPORT_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct TransferProgress {
    output: Output,
    bar: Mutex<ProgressBar>,
    /// The problem that was last reported, and the time of that report.
    last_retry_report: Mutex<Option<(String, Instant)>>,
}

impl TransferProgress {
    pub(super) fn new(output: Output) -> Self {
        Self { output, bar: Mutex::new(ProgressBar::hidden()), last_retry_report: Mutex::default() }
    }

    /// Begins a transfer of this many bytes.
    pub(super) fn begin(&self, bytes: u64) -> ProgressBar {
        let bar = self.output.progress_bar(Some(bytes));
        *lock(&self.bar) = bar.clone();
        bar
    }

    /// Reports that a request failed and is retried.
    pub(super) fn report_retry(&self, host: &str, why: &str) {
        let trouble = format!("{host}: {why}");
        let mut reported = lock(&self.last_retry_report);
        if reported.as_ref().is_some_and(|(before, at)| *before == trouble && at.elapsed() < RETRY_REPORT_INTERVAL) {
            return;
        }
        lock(&self.bar).suspend(|| self.output.warn(&format!("{trouble}; trying again")));
        *reported = Some((trouble, Instant::now()));
    }
}
