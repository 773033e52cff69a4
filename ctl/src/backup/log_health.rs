//! Whether `snapshot follow` gets the log to the backup destination, and the reports about it.

use super::{
    BackupConfValidator, archive::age::Recipients, destination::location::BackupLocation, job_assignment, report,
};
use crate::{
    client::ClientError,
    context::Context,
    exit::{Exit, ExitError},
    output::Output,
};
use konsul_api::{archive::BackupOperation, cluster::ClusterStatus};
use std::{
    cell::{Cell, RefCell},
    convert::Infallible,
    pin::pin,
    time::Duration,
};
use tokio::{sync::Notify, time::timeout};

/// A destination that takes longer for a segment or a list has failed, although the request to a bucket is repeated for minutes.
const SLOW_DESTINATION_THRESHOLD: Duration = Duration::from_secs(45);

/// The present failure of one half of the command.
#[derive(Default)]
pub(crate) struct CurrentFailure(RefCell<Option<String>>);

impl CurrentFailure {
    /// Prints a failure, unless it is the same as before.
    pub(crate) fn set(&self, cause: String, output: Output) {
        if self.0.borrow().as_ref() != Some(&cause) {
            output.error(&format!("{cause}; trying again"));
            self.0.replace(Some(cause));
        }
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.borrow().is_some()
    }

    pub(crate) fn clear(&self) {
        self.0.take();
    }

    /// Waits for an operation on the destination, and counts it as a failure while it is overdue.
    pub(crate) async fn set_while_overdue<T>(&self, operation: impl Future<Output = T>, output: Output) -> T {
        let mut operation = pin!(operation);
        if let Ok(done) = timeout(SLOW_DESTINATION_THRESHOLD, &mut operation).await {
            return done;
        }
        self.set(format!("the backup destination has not answered for {SLOW_DESTINATION_THRESHOLD:?}"), output);
        operation.await
    }
}

/// Returns whether an error only means that the node or its leader is away. The cluster reports that itself.
pub(crate) fn is_cluster_outage(error: &anyhow::Error) -> bool {
    let is_away = |error: &ClientError| error.is_unresponsive() || error.is_leaderless() || error.status() == Some(503);
    error.chain().filter_map(|cause| cause.downcast_ref()).any(is_away)
        || error.downcast_ref::<ExitError>().is_some_and(|stopped| stopped.exit == Exit::Leaderless)
}

/// The failures of both halves.
#[derive(Default)]
pub(crate) struct LogArchiverHealth {
    pub(crate) read_failure: CurrentFailure,
    pub(crate) write_failure: CurrentFailure,
    /// The destination is not the one that has the earlier backups, or this host could not write to that one.
    pub(crate) wrong_destination: CurrentFailure,
    /// This host has tried the settings while another one archived the log, and could not use them.
    pub(crate) trial_failure: CurrentFailure,
    destination_corrected: Notify,
    /// Whether this host has archived the log for other recipients before, and has saved no archive for the present ones yet.
    pub(crate) has_new_recipients: Cell<bool>,
    /// The ids of the cluster and the node for which the settings are recorded.
    settings_reported_for: RefCell<Option<(String, u64)>>,
}

impl LogArchiverHealth {
    /// The end of the problem is reported at once, because its advice would be wrong after an operator has followed it.
    pub(crate) fn set_wrong_destination(&self, problem: Option<String>, output: Output) {
        if let Some(problem) = problem {
            self.wrong_destination.set(problem, output);
        } else if self.wrong_destination.is_set() {
            self.wrong_destination.clear();
            self.destination_corrected.notify_one();
        }
    }

    /// Reports the settings once for each membership of the node. A repetition would replace the newer ones that the daily backup has read.
    /// Also sets `has_new_recipients`, by comparing the settings with those that were reported before.
    pub(crate) async fn report_settings(
        &self,
        to: &BackupLocation,
        recipients: &Recipients,
        context: &Context,
    ) -> anyhow::Result<()> {
        let status: ClusterStatus = context.client.get("/v1/cluster/status").await?;
        let membership = Some((status.cluster_id, status.node.id));
        if status.members.is_empty() || *self.settings_reported_for.borrow() == membership {
            return Ok(());
        }
        let reports = report::local_status(context).await?;
        let present = job_assignment::reported_destination(to, recipients);
        if let Some(earlier) = reports.settings_of(&status.node.name).and_then(|own| own.log.as_ref()) {
            let is_encrypted_there = earlier.location == present.location && !earlier.encryption.is_empty();
            self.has_new_recipients.set(is_encrypted_there && earlier.encryption != present.encryption);
        }
        if job_assignment::report_settings(BackupOperation::Log, to, recipients, context).await {
            self.settings_reported_for.replace(membership);
        }
        Ok(())
    }

    /// Reports failures and mistakes in the settings after each pause, because a node without a leader cannot record them. Reports their
    /// absence until the node has accepted that once.
    pub(crate) async fn report_periodically(
        &self,
        pause: Duration,
        check_settings: BackupConfValidator,
        context: &Context,
    ) -> Infallible {
        let mistakes = check_settings();
        for mistake in mistakes.iter().flatten() {
            context.output.error(mistake);
        }
        // The kinds for which the node has accepted that nothing fails.
        let mut cleared_kinds = Vec::new();
        loop {
            timeout(pause, self.destination_corrected.notified()).await.unwrap_or(());
            let fault = [&self.write_failure, &self.read_failure, &self.wrong_destination, &self.trial_failure]
                .into_iter()
                .find_map(|fault| fault.0.borrow().clone());
            let faults = Vec::from_iter(fault);
            for (kind, causes) in
                [(BackupOperation::Log, Some(&faults)), (BackupOperation::Settings, mistakes.as_ref())]
            {
                let Some(causes) = causes else { continue };
                if causes.is_empty() && cleared_kinds.contains(&kind) {
                    continue;
                }
                cleared_kinds.retain(|other| *other != kind);
                // An error is ignored: the journal has the failure itself, and the next round repeats the report.
                let is_accepted = report::set_failure_causes(kind, causes, context).await.is_ok();
                if is_accepted && causes.is_empty() {
                    cleared_kinds.push(kind);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaderless_and_unreachable_errors_count_as_a_cluster_outage_but_a_full_disk_does_not() {
        assert!(is_cluster_outage(&ExitError::with_code(Exit::Leaderless, "no leader").context("save")));
        assert!(is_cluster_outage(&ClientError::Unreachable(Vec::new()).into()));
        assert!(!is_cluster_outage(&anyhow::anyhow!("the disk is nearly full")));
    }
}
