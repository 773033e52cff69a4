//! Notices that the destination changes under a running `snapshot follow`: it is unmounted, emptied, or replaced by an older copy.

use super::{
    destination::{history::History, location::BackupLocation},
    log_health::LogArchiverHealth,
    recognition::DestinationRecords,
};
use crate::{context::Context, output::Output};
use std::{
    cell::{Cell, RefCell},
    convert::Infallible,
    time::Duration,
};
use tokio::{sync::Notify, time::timeout};

/// Interval at which the cluster's records are read. The destination is listed only if they have changed, or while it is a problem.
const RECORDS_POLL_INTERVAL: Duration = Duration::from_secs(3);

/// The files that the next segment continues.
#[derive(Debug, Clone)]
pub(super) struct ContinuedFiles {
    pub(super) history: History,
    pub(super) archive: String,
    pub(super) segment: Option<String>,
}

#[derive(Default)]
pub(super) struct LogContinuity {
    /// `None` while another host archives the log.
    files: RefCell<Option<ContinuedFiles>>,
    /// Whether one of the files is gone, so that the position has to be found again.
    is_broken: Cell<bool>,
    resumed: Notify,
}

impl LogContinuity {
    pub(super) fn resume(&self, files: ContinuedFiles) {
        self.files.replace(Some(files));
        self.resumed.notify_one();
    }

    /// Forgets the files, because another host archives the log. Those of the segments that still wait are not checked.
    pub(super) fn leave(&self) {
        self.files.take();
    }

    pub(super) fn add_segment(&self, file: String) {
        if let Some(files) = self.files.borrow_mut().as_mut() {
            files.segment = Some(file);
        }
    }

    pub(super) fn history(&self) -> Option<History> {
        self.files.borrow().as_ref().map(|files| files.history.clone())
    }

    /// Looks for the continued files, and sets `is_broken` if one is gone. Returns `false` while that flag is set. Retention may have
    /// removed a file, which only costs a new listing.
    pub(super) async fn is_intact(&self, output: Output) -> anyhow::Result<bool> {
        let files = self.files.borrow().clone();
        let Some(files) = files else { return Ok(!self.is_broken.get()) };
        for file in std::iter::once(files.archive).chain(files.segment) {
            if self.is_broken.get() {
                break;
            }
            let exists = file.parse::<BackupLocation>().map_err(anyhow::Error::msg)?.exists(output).await?;
            if !exists {
                self.is_broken.set(true);
            }
        }
        Ok(!self.is_broken.get())
    }

    /// Returns whether the position has to be found again, which the caller then does.
    pub(super) fn take_break(&self) -> bool {
        let is_broken = self.is_broken.take();
        if is_broken {
            self.leave();
        }
        is_broken
    }

    /// Compares the destination with the cluster's records at intervals, and keeps the result in `health`.
    pub(super) async fn compare_with_records(
        &self,
        destination: &BackupLocation,
        health: &LogArchiverHealth,
        context: &Context,
    ) -> Infallible {
        let mut compared_revision = None;
        loop {
            // The other parts of the command report a node or a destination that does not answer.
            drop(Box::pin(self.compare_once(destination, &mut compared_revision, health, context)).await);
            let has_resumed = timeout(RECORDS_POLL_INTERVAL, self.resumed.notified()).await.is_ok();
            if has_resumed {
                // Compare again, even if the records have not changed.
                compared_revision = None;
            }
        }
    }

    /// Compares the destination with the cluster's records, and sets or clears `health.wrong_destination`. The destination is listed only
    /// if the records have changed since `compared_revision`, or while that problem lasts.
    async fn compare_once(
        &self,
        destination: &BackupLocation,
        compared_revision: &mut Option<[Option<u64>; 2]>,
        health: &LogArchiverHealth,
        context: &Context,
    ) -> anyhow::Result<()> {
        let is_scheduled = true;
        let Some(records) = DestinationRecords::fetch(destination, is_scheduled, context).await? else { return Ok(()) };
        let is_new = *compared_revision != Some(records.revision());
        if is_new || health.wrong_destination.is_set() {
            let problem = match self.history() {
                Some(_) => records.find_missing_backup(context).await?,
                None => records.find_fault_while_idle(context).await?,
            };
            health.set_wrong_destination(problem, context.output);
        }
        if is_new {
            records.report_if_shared(context).await?;
            *compared_revision = Some(records.revision());
        }
        Ok(())
    }
}
