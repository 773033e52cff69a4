//! Continuously copies the log to the backup destination, in segments. Entries that were committed more than
//! some seconds ago survive the loss of all hosts.

use super::{
    BackupConfValidator,
    archive::{age::Recipients, daemon::KonsuldRunner},
    destination::{
        bucket::CredentialsRejected,
        history::History,
        listing,
        location::BackupLocation,
        log_end,
        log_retention::{self, LogRetention},
        pending_archive::PendingArchive,
    },
    job_assignment,
    log::{FetchOutcome, LogCursor},
    log_continuity::{ContinuedFiles, LogContinuity},
    log_health::{self, LogArchiverHealth},
    report, restorable_period,
    save::{self, SaveOccasion, SaveOptions, SavedArchive},
    settings_trial::{self, BucketTrial},
};
use crate::{backup_conf::BackupConf, context::Context, exit::Exit, file::ScratchFile, host::interrupt::StopSignals};
use anyhow::Context as _;
use konsul_api::{
    archive::{BackupOperation, SegmentInfo},
    cluster::ClusterStatus,
};
use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    convert::Infallible,
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

/// Pause after a failure, and while another node leads.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Timeout for the remaining log at the end: once for requesting it, and once for writing it.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for each part of it. A running node answers at once. If it has crashed, systemd holds its socket, and restarts it only after
/// this program has ended.
const DRAIN_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of segments that wait to be written: some gigabytes on the disk of this host.
const QUEUED_SEGMENTS_MAX: usize = 1_000;
/// Maximum number of segments that are written between two maintenance runs.
const SEGMENTS_BETWEEN_PRUNES: u32 = 300;
/// The longest pause between two reports of a failure.
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(15);
/// Pause after a trial of the settings has passed.
const TRIAL_INTERVAL: Duration = Duration::from_secs(3_600);
/// Pause after a trial has failed, or was not needed.
const TRIAL_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The options of `konsulctl snapshot follow`, whose help explains them.
#[derive(Debug, Clone)]
pub(crate) struct LogArchiverOptions {
    pub(crate) destination: BackupLocation,
    pub(crate) scheduled: bool,
    pub(crate) segment_interval: Duration,
    pub(crate) once: bool,
    pub(crate) log_limits: LogRetention,
    pub(crate) recipients: Recipients,
    pub(crate) konsuld: KonsuldRunner,
    pub(crate) check_settings: BackupConfValidator,
}

/// Another node archives the log.
#[derive(Debug, thiserror::Error)]
#[error("nothing to do: {0}")]
struct ArchivedByOtherNode(String);

struct QueuedSegment {
    info: SegmentInfo,
    file: ScratchFile,
    /// Whether it continues a segment, and not an archive.
    has_previous_segment: bool,
}

/// The log that was written since the last maintenance run.
#[derive(Clone, Copy, Default)]
struct WrittenLog {
    segments: u32,
    bytes: u64,
}

/// Decides when the next maintenance run begins.
struct PruneSchedule {
    written: Cell<WrittenLog>,
    due: Notify,
}

/// The state of the two halves. One reads from the node, and the other writes to the backup destination, however slow that is. Old
/// segments are bundled and removed beside them.
struct LogArchiver<'f> {
    args: &'f LogArchiverOptions,
    context: &'f Context,
    /// `None` if it is unknown, or if another node leads.
    position: RefCell<Option<LogCursor>>,
    queue: RefCell<VecDeque<QueuedSegment>>,
    segment_queued: Notify,
    /// The last log index that has been written to the destination.
    archived_index: Cell<u64>,
    /// The node no longer has the log before this index, or that log belongs to an earlier epoch.
    purged_index: Cell<u64>,
    pruning: PruneSchedule,
    continuity: LogContinuity,
    is_stopping: Cell<bool>,
    fetching_ended: Notify,
    health: LogArchiverHealth,
}

pub(crate) async fn run(args: &LogArchiverOptions, context: &Context) -> anyhow::Result<Exit> {
    let args = &LogArchiverOptions {
        recipients: args.destination.effective_recipients(&args.recipients, context.output)?,
        ..args.clone()
    };
    let archiver = LogArchiver {
        args,
        context,
        position: RefCell::default(),
        queue: RefCell::default(),
        segment_queued: Notify::new(),
        archived_index: Cell::new(0),
        purged_index: Cell::new(0),
        pruning: PruneSchedule {
            written: Cell::new(WrittenLog { segments: SEGMENTS_BETWEEN_PRUNES, bytes: 0 }),
            due: Notify::new(),
        },
        continuity: LogContinuity::default(),
        is_stopping: Cell::new(false),
        fetching_ended: Notify::new(),
        health: LogArchiverHealth::default(),
    };
    let ended = tokio::try_join!(archiver.fetch_until_stopped(), archiver.write_until_drained());
    if let Err(error) = &ended
        && archiver.needs_new_credentials(error)
        && !args.destination.holds_only_extra_copies()
    {
        report::send_failure(BackupOperation::Log, Some(error), context).await;
    }
    ended?;
    Ok(Exit::Done)
}

impl LogArchiver<'_> {
    /// The reading half: requests segments until a signal arrives, or with `--once` until none is left.
    async fn fetch_until_stopped(&self) -> anyhow::Result<()> {
        let args = self.args;
        if args.once {
            let caught_up = self.catch_up().await;
            self.announce_end_of_fetching();
            return caught_up;
        }
        // The block ends the reports before the drain begins.
        {
            let mut stop = StopSignals::listen()?;
            let reports = Box::pin(self.report_loop());
            let uses_stored_settings = BackupConf::is_service() && BackupConf::read().is_stored;
            tokio::select! {
                refused = self.fetch_loop() => return Err(refused),
                refused = Box::pin(self.trial_loop()), if uses_stored_settings => return Err(refused),
                never = reports, if args.scheduled && !args.destination.holds_only_extra_copies() => match never {},
                () = stop.recv() => {}
            }
        }
        // The log that was written until now is kept before the program ends. A failure is ignored, because another node
        // may already lead, or none may.
        drop(timeout(DRAIN_TIMEOUT, self.drain()).await);
        self.announce_end_of_fetching();
        Ok(())
    }

    fn announce_end_of_fetching(&self) {
        self.is_stopping.set(true);
        self.segment_queued.notify_one();
        self.fetching_ended.notify_one();
    }

    /// The writing half: ends when all segments are written. Without `--once`, it waits only a limited time for the last ones.
    async fn write_until_drained(&self) -> anyhow::Result<()> {
        let drain_deadline = async {
            self.fetching_ended.notified().await;
            sleep(DRAIN_TIMEOUT).await;
        };
        tokio::select! {
            written = self.write_loop() => written,
            // The next run completes a bundle that this one leaves.
            never = Box::pin(self.prune_loop()) => match never {},
            // The nodes still have the remaining log.
            () = drain_deadline, if !self.args.once => {
                self.context.output.warn("the destination accepts no writes: the next start requests what is missing");
                Ok(())
            }
        }
    }

    /// Reports failures to the cluster, also a destination that lacks the last backup.
    async fn report_loop(&self) -> Infallible {
        let Self { args, context, health, continuity, .. } = self;
        // After a start, the first segment is written before the first report.
        let pause = args.segment_interval.saturating_mul(2).clamp(RETRY_DELAY, REPORT_INTERVAL_MAX);
        tokio::select! {
            never = health.report_periodically(pause, args.check_settings, context) => never,
            never = continuity.compare_with_records(&args.destination, health, context) => never,
        }
    }

    /// Tries the settings while another host archives the log, so that a fault of this host is reported before it leads. A server that
    /// joined later, or was down, has missed the trial of `settings set`. Ends when the keys of the bucket are rejected.
    async fn trial_loop(&self) -> anyhow::Error {
        let LogArchiverOptions { destination, recipients, .. } = self.args;
        let failure = &self.health.trial_failure;
        loop {
            let is_idle = matches!(job_assignment::skip_reason(destination, self.context).await, Ok(Some(_)));
            if is_idle || failure.is_set() {
                let trial =
                    settings_trial::try_destination(destination, recipients, BucketTrial::Listing, self.context);
                match Box::pin(trial).await.context("this server cannot take over the backups") {
                    Ok(()) => {
                        failure.clear();
                        sleep(TRIAL_INTERVAL).await;
                    }
                    Err(error) if self.needs_new_credentials(&error) => return error,
                    Err(error) => failure.set(format!("{error:#}"), self.context.output),
                }
            }
            sleep(TRIAL_RETRY_DELAY).await;
        }
    }

    /// Requests segments until the keys of the bucket are rejected.
    async fn fetch_loop(&self) -> anyhow::Error {
        let mut previous_text = String::new();
        loop {
            let Err(error) = self.fetch_segment(self.args.segment_interval).await else { continue };
            if self.needs_new_credentials(&error) {
                return error;
            }
            let text = format!("{error:#}");
            let is_idle = error.is::<ArchivedByOtherNode>();
            if is_idle {
                self.health.read_failure.clear();
                self.continuity.leave();
            }
            // Being idle and an outage of the cluster are not failures of this service. They only get a note, which is not repeated.
            let is_expected = is_idle || log_health::is_cluster_outage(&error);
            if !is_expected {
                self.health.read_failure.set(text.clone(), self.context.output);
            } else if text != previous_text {
                self.context.output.note(&format!("{text}; trying again"));
            }
            previous_text = text;
            self.position.replace(None);
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns whether the service has to start again, because only then systemd gives it the present keys of the bucket.
    fn needs_new_credentials(&self, error: &anyhow::Error) -> bool {
        self.args.scheduled && error.is::<CredentialsRejected>()
    }

    /// Requests everything that the log has until now.
    async fn catch_up(&self) -> anyhow::Result<()> {
        while self.fetch_segment(Duration::ZERO).await? {}
        Ok(())
    }

    /// Requests the remaining log from a node that still answers. If it is unknown where to continue, the next start finds out.
    async fn drain(&self) -> anyhow::Result<()> {
        while self.position.borrow().is_some() {
            let Ok(fetched) = timeout(DRAIN_RESPONSE_TIMEOUT, self.fetch_segment(Duration::ZERO)).await else { break };
            let may_have_more = fetched?;
            if !may_have_more {
                break;
            }
        }
        Ok(())
    }

    /// Fails if another host archives the log.
    async fn ensure_archiving_host(&self) -> anyhow::Result<()> {
        let LogArchiverOptions { destination, recipients, .. } = self.args;
        self.health.report_settings(destination, recipients, self.context).await?;
        match job_assignment::skip_reason(destination, self.context).await? {
            Some(reason) => Err(ArchivedByOtherNode(reason).into()),
            None => Ok(()),
        }
    }

    /// Returns whether this is the archived log of the cluster, and no further copy.
    async fn is_primary_copy(&self) -> anyhow::Result<bool> {
        let destination = report::local_status(self.context).await?.destination;
        Ok(destination.is_none_or(|at| at.location == self.args.destination.reported_name())
            && !report::host_keeps_second_copy(self.context).await?)
    }

    /// Takes one step: waits if the queue is full, finds the position if it is unknown, or else requests the next segment and queues it.
    /// Returns `false` only if the node has no further entries.
    async fn fetch_segment(&self, every: Duration) -> anyhow::Result<bool> {
        if self.args.scheduled {
            Box::pin(self.ensure_archiving_host()).await?;
        }
        if self.continuity.take_break() {
            self.queue.borrow_mut().clear();
            self.position.replace(None);
        }
        if self.queue.borrow().len() >= QUEUED_SEGMENTS_MAX {
            sleep(RETRY_DELAY).await;
            return Ok(true);
        }
        let position = self.position.borrow().clone();
        let Some(position) = position else {
            let found = Box::pin(self.resume_position()).await?;
            self.position.replace(Some(found));
            return Ok(true);
        };
        // Before the log is requested: temporary files, which may be on the same disk, need the same space.
        if let Some(history) = self.continuity.history() {
            self.ensure_space(&history, 0).await?;
        }
        // The metric is about the log of the cluster, which a second copy must not hide.
        let reported_index = if self.is_primary_copy().await? { self.archived_index.get() } else { 0 };
        let next = position.fetch_next(reported_index, every, self.context).await?;
        self.health.read_failure.clear();
        match next {
            FetchOutcome::UpToDate => return Ok(false),
            FetchOutcome::EntriesGone => {
                // The newest archive may reach further than the segments. If it does not, a new archive is made.
                self.purged_index.set(position.index + 1);
                self.position.replace(None);
            }
            FetchOutcome::Segment(facts, file) => {
                self.position.replace(Some(LogCursor::after(&facts)));
                self.queue.borrow_mut().push_back(QueuedSegment {
                    info: *facts,
                    file,
                    has_previous_segment: !position.previous_segment_id.is_empty(),
                });
                self.segment_queued.notify_one();
            }
        }
        Ok(true)
    }

    /// Finds the position to continue from: after the newest segment, if the node still has the following entries, otherwise after the
    /// newest archive. If there is no such archive, one is made. A queued segment takes precedence over the files in the destination.
    async fn resume_position(&self) -> anyhow::Result<LogCursor> {
        if let Some(waiting) = self.queue.borrow().back()
            && waiting.info.last >= self.purged_index.get()
            && self.continuity.history().is_some()
        {
            return Ok(LogCursor::after(&waiting.info));
        }
        let status: ClusterStatus = self.context.client.get("/v1/cluster/status").await?;
        let destination = &self.args.destination;
        let output = self.context.output;
        // New recipients get a new archive, so that a restore of the newest state does not also need the former private key.
        if self.health.has_new_recipients.get() {
            self.save_archive().await?;
        }
        // A directory is created with its first archive.
        let is_new = destination.path().is_some_and(|dir| !dir.exists());
        let (archives, segments) = if is_new {
            (Vec::new(), Vec::new())
        } else {
            let list = Box::pin(listing::archives_and_segments(destination, output));
            self.health.read_failure.set_while_overdue(list, output).await?
        };
        let node_history = History::of_node(&status);
        let can_continue = |cluster: &str, epoch: u32, last: u64| {
            node_history.contains(cluster, epoch) && last >= self.purged_index.get()
        };
        let newest_archive = archives.into_iter().find(|archive| {
            can_continue(&archive.cluster_id, archive.epoch, archive.index) && !archive.has_wrong_size()
        });
        let Some(archive) = newest_archive else {
            let SavedArchive { file, archive: saved, .. } = self.save_archive().await?;
            let history = History::new(&saved.cluster_id, saved.epoch);
            self.continuity.resume(ContinuedFiles { history, archive: file, segment: None });
            self.archived_index.set(saved.index);
            return Ok(LogCursor { index: saved.index, epoch: saved.epoch, previous_segment_id: String::new() });
        };
        let usable =
            segments.into_iter().filter(|segment| can_continue(&segment.cluster_id, segment.epoch, segment.last));
        let newest_segment = usable.filter(|segment| segment.epoch == archive.epoch).max_by_key(|segment| segment.last);
        let segment_file = newest_segment.as_ref().map(|segment| destination.display_file(&segment.name));
        let history = History::new(&archive.cluster_id, archive.epoch);
        self.continuity.resume(ContinuedFiles { history, archive: archive.file, segment: segment_file });
        let position = match newest_segment {
            // The segment is continued even if the archive is newer, so that the log gets no gap.
            Some(segment) => LogCursor { index: segment.last, epoch: segment.epoch, previous_segment_id: segment.id },
            None => LogCursor { index: archive.index, epoch: archive.epoch, previous_segment_id: String::new() },
        };
        self.archived_index.set(position.index);
        Ok(position)
    }

    async fn save_archive(&self) -> anyhow::Result<SavedArchive> {
        let LogArchiverOptions { destination, recipients, konsuld, .. } = self.args;
        let must_report = false;
        let save = SaveOptions {
            log_eviction_policy: Some(self.args.log_limits.eviction_policy()),
            occasion: if self.args.scheduled { SaveOccasion::OtherService } else { SaveOccasion::Command },
            ..SaveOptions::for_destination(destination.clone(), recipients.clone(), must_report, konsuld.clone())
        };
        let saved = Box::pin(save::save_archive(&save, self.args.check_settings, self.context)).await?;
        self.health.has_new_recipients.set(false);
        saved.require_done()
    }

    /// Writes the segments to their destination, in order, until the end. With `--once`, an error ends it.
    async fn write_loop(&self) -> anyhow::Result<()> {
        let output = self.context.output;
        loop {
            let next = self.queue.borrow_mut().pop_front();
            let Some(waiting) = next else {
                if self.is_stopping.get() {
                    // Even if no segment was written, another bound may apply than in the last run.
                    if self.args.once {
                        self.prune_and_bundle().await;
                    }
                    return Ok(());
                }
                self.wait_for_segment().await;
                continue;
            };
            match self.health.write_failure.set_while_overdue(Box::pin(self.write_segment(&waiting)), output).await {
                // The files that the segment continues are gone. It is dropped, and requested again from where the destination's log ends.
                Ok(None) => {}
                Ok(Some(file)) => {
                    self.continuity.add_segment(file);
                    self.archived_index.set(waiting.info.last);
                    self.health.write_failure.clear();
                    self.prune_and_bundle_if_due(waiting.info.bytes).await;
                }
                Err(error) if self.args.once || self.needs_new_credentials(&error) => return Err(error),
                Err(error) => {
                    self.health.write_failure.set(format!("{error:#}"), output);
                    self.queue.borrow_mut().push_front(waiting);
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Waits until a segment is queued. If none comes for a while, it checks the destination instead, and sets or clears `write_failure`.
    /// So a share that is mounted again ends the failure even while no client writes.
    async fn wait_for_segment(&self) {
        let idle = self.args.segment_interval.max(RETRY_DELAY);
        if timeout(idle, self.segment_queued.notified()).await.is_ok() {
            return;
        }
        let output = self.context.output;
        match self.health.write_failure.set_while_overdue(Box::pin(self.is_intact()), output).await {
            Ok(_) => self.health.write_failure.clear(),
            Err(error) => self.health.write_failure.set(format!("{error:#}"), output),
        }
    }

    /// Maintains the log after a number of new segments, or earlier if they are large. `bytes`: the size of the newest one.
    async fn prune_and_bundle_if_due(&self, bytes: u64) {
        let before = self.pruning.written.get();
        let written = WrittenLog { segments: before.segments + 1, bytes: before.bytes.saturating_add(bytes) };
        self.pruning.written.set(written);
        let is_large = written.bytes >= self.args.log_limits.bytes_between_prunes(&self.args.destination);
        if !is_large && written.segments < SEGMENTS_BETWEEN_PRUNES {
            return;
        }
        self.pruning.written.take();
        // A single run prunes at its end, too, and the two must not overlap.
        if self.args.once { self.prune_and_bundle().await } else { self.pruning.due.notify_one() }
    }

    async fn prune_loop(&self) -> Infallible {
        loop {
            self.pruning.due.notified().await;
            self.prune_and_bundle().await;
        }
    }

    /// Removes or bundles old segments. A failure does not stop the writing of new ones.
    async fn prune_and_bundle(&self) {
        let Some(history) = self.continuity.history() else { return };
        let LogArchiverOptions { destination, log_limits, scheduled, .. } = self.args;
        if let Err(error) = log_retention::prune_and_bundle(destination, &history, *log_limits, self.context).await {
            self.context.output.warn(&format!("old log segments were not removed: {error:#}"));
        }
        if *scheduled {
            Box::pin(restorable_period::report_if_shortened(destination, &history, self.context)).await;
        }
    }

    async fn ensure_space(&self, history: &History, bytes: u64) -> anyhow::Result<()> {
        let old_log = self.args.log_limits.eviction_policy();
        log_retention::ensure_space(&self.args.destination, history, bytes, old_log, self.context.output).await
    }

    /// Returns whether the destination has the files that the next segment continues. A single run has just listed them.
    async fn is_intact(&self) -> anyhow::Result<bool> {
        Ok(self.args.once || self.continuity.is_intact(self.context.output).await?)
    }

    /// Returns the new file, or `None` if it would continue files that are gone.
    async fn write_segment(&self, waiting: &QueuedSegment) -> anyhow::Result<Option<String>> {
        if !self.is_intact().await? {
            return Ok(None);
        }
        self.ensure_space(&History::new(&waiting.info.cluster_id, waiting.info.epoch), waiting.info.bytes).await?;
        let name = listing::segment_name(&waiting.info, !self.args.recipients.is_empty())?;
        let name = if waiting.has_previous_segment { listing::name_with_continuation_marker(&name) } else { name };
        let mut draft = PendingArchive::for_destination(&self.args.destination, name, self.context.output).await?;
        let bytes = std::fs::read(waiting.file.path()).context("read a temporary file")?;
        if self.args.recipients.is_empty() {
            draft.write(&bytes)?;
        } else {
            let mut encrypting = self.args.recipients.encrypt(draft.clone_write_handle()?)?;
            encrypting.write(&bytes)?;
            encrypting.finish()?;
        }
        let file = draft.with_integrity_stamp()?.finish().await?;
        // A failure is only a warning, because after an error the caller would store the segment a second time.
        if self.args.scheduled
            && let Err(error) =
                Box::pin(log_end::write(&self.args.destination, &waiting.info, self.context.output)).await
        {
            self.context.output.warn(&format!("the end of the log was not recorded for the weekly test: {error:#}"));
        }
        Ok(Some(file))
    }
}
