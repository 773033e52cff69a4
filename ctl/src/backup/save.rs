//! Saves an archive, and verifies the bytes on disk before it gets its name.

use super::{
    ARCHIVE_TIMEOUT, BackupConfValidator,
    archive::{
        age::{ArchiveFile, Recipients},
        consul,
        daemon::KonsuldRunner,
        format::ArchiveFormat,
    },
    destination::{
        bucket::CredentialsRejected,
        history::History,
        listing,
        location::BackupLocation,
        log_retention::{self, LogEvictionPolicy},
        pending_archive::PendingArchive,
        read_back,
    },
    job_assignment::{self, JobOutcome},
    recognition::DestinationRecords,
    report, verify,
};
use crate::{
    backup_conf::BackupConf,
    client::{ApiRequest, ApiResponse, ClientError, path},
    context::Context,
    exit::{Exit, ExitError, usage_error},
    file::ScratchFile,
    format::checksum::Checksum,
};
use anyhow::Context as _;
use konsul_api::{
    archive::{ARCHIVE_INFO_HEADER, ArchiveInfo, BackupOperation, BackupReport, RestorablePeriod},
    number::to_u64,
    time::millis,
};
use serde::Serialize;
use std::{
    io::Write as _,
    path::{Path, PathBuf},
    time::Instant,
};

/// The options of `konsulctl snapshot save`, whose help explains them.
#[derive(Debug, Default)]
pub(crate) struct SaveOptions {
    pub(crate) file: Option<PathBuf>,
    pub(crate) destination: Option<BackupLocation>,
    pub(crate) scheduled: bool,
    pub(crate) stale: bool,
    pub(crate) verify: bool,
    pub(crate) must_report_to_cluster: bool,
    pub(crate) format: ArchiveFormat,
    pub(crate) recipients: Recipients,
    /// If present, fail instead of filling the disk of a node. This is what happens to old log there.
    pub(crate) log_eviction_policy: Option<LogEvictionPolicy>,
    pub(crate) occasion: SaveOccasion,
    /// The directory for the test restore, instead of that for temporary files.
    pub(crate) scratch_dir: Option<PathBuf>,
    pub(crate) konsuld: KonsuldRunner,
}

/// The reason for a backup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum SaveOccasion {
    #[default]
    Command,
    /// The service for the log, or the weekly test, needs an archive.
    OtherService,
    /// A restore saves the state that it is about to replace.
    BeforeRollback,
    /// An operator accepts that the destination lacks the earlier backups.
    NewBeginning,
}

/// The properties of a saved archive.
#[derive(Debug, Serialize)]
pub(crate) struct SavedArchive {
    pub(crate) file: String,
    /// Whether it was restored as a test.
    pub(crate) verified: bool,
    /// The duration of that test.
    #[serde(skip)]
    pub(crate) test_ms: u64,
    /// Whether the archive is encrypted, so that only `age` can read it.
    pub(crate) encrypted: bool,
    /// Whether the archive was written to standard output.
    #[serde(skip)]
    pub(crate) is_stdout: bool,
    #[serde(flatten)]
    pub(crate) archive: ArchiveInfo,
}

impl SaveOptions {
    /// Returns whether the archive goes to the backup destination, and is neither a single file nor an extra copy.
    fn targets_backup_destination(&self) -> bool {
        self.destination.as_ref().is_some_and(|location| !location.holds_only_extra_copies())
    }

    fn effective_eviction_policy(&self) -> Option<LogEvictionPolicy> {
        match self.log_eviction_policy {
            None if self.scheduled => Some(LogEvictionPolicy::from_backup_conf()),
            given => given,
        }
    }

    /// Saves into a directory or bucket of archives. The archive is restored as a test first.
    pub(crate) fn for_destination(
        location: BackupLocation,
        recipients: Recipients,
        must_report_to_cluster: bool,
        konsuld: KonsuldRunner,
    ) -> Self {
        Self {
            destination: Some(location),
            verify: true,
            must_report_to_cluster,
            recipients,
            konsuld,
            ..Self::default()
        }
    }
}

/// Saves an archive. With `--report`, the node counts a failure.
pub(crate) async fn save_archive(
    save: &SaveOptions,
    check_settings: BackupConfValidator,
    context: &Context,
) -> anyhow::Result<JobOutcome<SavedArchive>> {
    if save.destination.is_some() {
        warn_about_settings(save, check_settings, context).await;
    }
    let done = try_save(save, context).await;
    if let Err(error) = &done
        && save.must_report_to_cluster
    {
        let cause = if save.targets_backup_destination() { Some(error) } else { None };
        report::send_failure(BackupOperation::Saved, cause, context).await;
    }
    done
}

/// Prints the mistakes in this host's settings. They stop no backup. A scheduled backup also reports them to the node.
async fn warn_about_settings(save: &SaveOptions, check_settings: BackupConfValidator, context: &Context) {
    if save.recipients.is_unspecified() && BackupConf::read().is_unreadable() {
        context.output.warn("Note: this user may not read the backup settings, so the archive is not encrypted");
    }
    let Some(mistakes) = check_settings() else { return };
    for mistake in &mistakes {
        context.output.warn(mistake);
    }
    if !save.scheduled {
        return;
    }
    // An empty list is reported too, because it clears earlier mistakes.
    let reported = report::set_failure_causes(BackupOperation::Settings, &mistakes, context).await;
    if let Err(error) = reported
        && !mistakes.is_empty()
    {
        context.output.warn(&format!("these mistakes could not be reported to the node: {error:#}"));
    }
}

/// Requests an archive, writes it to a draft, verifies and tests the draft, gives it its final name, and reports it to the cluster. A
/// scheduled backup is skipped if another host saves it.
async fn try_save(save: &SaveOptions, context: &Context) -> anyhow::Result<JobOutcome<SavedArchive>> {
    let recipients = match &save.destination {
        Some(location) => location.effective_recipients(&save.recipients, context.output)?,
        None => save.recipients.clone(),
    };
    let encrypted = !recipients.is_empty();
    let target =
        save.destination.clone().unwrap_or_else(|| BackupLocation::Path(save.file.clone().unwrap_or_default()));
    if save.scheduled
        && let Some(reason) = Box::pin(report_and_find_skip_reason(&target, &recipients, context)).await?
    {
        return Ok(JobOutcome::Skipped(reason));
    }
    // A pipe is opened before the server is asked, because its reader waits for an end of the stream even if the request fails.
    let draft_of_file = match &save.file {
        Some(file) => Some(PendingArchive::for_file(file, context.output)?),
        None => None,
    };
    let began = Instant::now();
    let (response, facts) = request_archive(save, context).await?;
    if let Some(old_log) = save.effective_eviction_policy()
        && let Some(location) = &save.destination
    {
        let history = History::new(&facts.cluster_id, facts.epoch);
        log_retention::ensure_space(location, &history, facts.bytes, old_log, context.output).await?;
    }
    // The draft for a destination is created only now, because its name depends on the response.
    let mut draft = match (draft_of_file, &save.destination) {
        (Some(draft), _) => draft,
        (None, Some(location)) => {
            let name = listing::name(&facts, encrypted)?;
            let name =
                if save.occasion == SaveOccasion::BeforeRollback { listing::mark_before_rollback(&name) } else { name };
            PendingArchive::for_destination(location, name, context.output).await?
        }
        (None, None) => return Err(usage_error("specify a FILE, or a destination with --to")),
    };
    // No key is needed to test an encrypted archive: a temporary file without a name gets the same bytes as `age`.
    let mut plain_copy = if encrypted && save.verify { Some(ScratchFile::create()?) } else { None };
    receive_and_verify(response, &mut draft, &recipients, plain_copy.as_mut(), &facts, context).await?;
    let mut test_ms = 0;
    if save.verify {
        let readable = match plain_copy {
            Some(plain_copy) => ArchiveFile::from_scratch_file("the new archive".to_owned(), plain_copy),
            None => draft.open_for_reading()?,
        };
        let tested = verify::test_restore(&readable, save.scratch_dir.as_deref(), &save.konsuld);
        test_ms = tested.context("the archive is not valid; nothing was saved")?.took_ms;
    }
    let is_stdout = draft.is_stdout();
    let file = if save.destination.is_some() {
        Box::pin(store_and_read_back(draft, context)).await?
    } else {
        draft.finish().await?
    };
    let took_ms = millis(began.elapsed());
    let saved = SavedArchive { file, verified: save.verify, test_ms, encrypted, is_stdout, archive: facts };
    let report = BackupReport {
        kind: BackupOperation::Saved,
        index: saved.archive.index,
        bytes: saved.archive.bytes,
        took_ms,
        destination: Some(target.to_report(&recipients)),
        ..BackupReport::default()
    };
    Box::pin(report_if_recognized(save, &saved, report, context)).await?;
    Ok(JobOutcome::Done(saved))
}

/// Reports this host's settings, and returns the reason if this host skips the scheduled backup. A host that skips it still checks whether
/// the servers share the destination, and reports that.
async fn report_and_find_skip_reason(
    target: &BackupLocation,
    recipients: &Recipients,
    context: &Context,
) -> anyhow::Result<Option<String>> {
    job_assignment::report_settings(BackupOperation::Saved, target, recipients, context).await;
    let reason = job_assignment::skip_reason(target, context).await?;
    if reason.is_some()
        && let Err(error) = Box::pin(report_if_shared(target, context)).await
    {
        context.output.warn(&format!("Note: it is unknown whether the servers share {target}: {error:#}"));
    }
    Ok(reason)
}

async fn report_if_shared(destination: &BackupLocation, context: &Context) -> anyhow::Result<()> {
    let is_scheduled = true;
    match DestinationRecords::fetch(destination, is_scheduled, context).await? {
        Some(records) => records.report_if_shared(context).await,
        None => Ok(()),
    }
}

/// Reports the archive as the last backup. If the destination lacks the earlier backups, and the operator has not accepted that, this warns
/// or fails instead. Later jobs then still expect those backups, so the problem stays until they are back.
async fn report_if_recognized(
    save: &SaveOptions,
    saved: &SavedArchive,
    report: BackupReport,
    context: &Context,
) -> anyhow::Result<()> {
    let is_by_service = save.scheduled || save.occasion == SaveOccasion::OtherService;
    let records = match &save.destination {
        Some(destination) => DestinationRecords::fetch(destination, is_by_service, context).await?,
        None => None,
    };
    let missing = match &records {
        Some(records) => records.find_missing_backup(context).await?,
        None => None,
    };
    if let Some(problem) = &missing
        && save.occasion != SaveOccasion::NewBeginning
    {
        let text = format!("a new archive was saved, but {problem}");
        if save.must_report_to_cluster {
            return Err(ExitError::with_code(Exit::PartlyDone, text));
        }
        context.output.warn(&text);
        return Ok(());
    }
    let begins_anew = missing.is_some();
    report_backup(save, send_reports(save, saved, records.as_ref(), report, begins_anew, context), context).await
}

/// Reports the archive and its test. If the destination `begins_anew`, the earlier backups are no longer expected.
async fn send_reports(
    save: &SaveOptions,
    saved: &SavedArchive,
    records: Option<&DestinationRecords>,
    report: BackupReport,
    begins_anew: bool,
    context: &Context,
) -> anyhow::Result<()> {
    if let Some(records) = records {
        records.report_saved(report.index, begins_anew, context).await?;
    }
    let restorable = if begins_anew {
        // The period of the last weekly test has gone with the earlier backups.
        let ArchiveInfo { created, index, .. } = &saved.archive;
        Some(RestorablePeriod { from: created.clone(), from_index: *index, until: created.clone() })
    } else {
        None
    };
    let done = BackupReport { on_shelf: save.targets_backup_destination(), restorable, ..report.clone() };
    report::send_success(&done, context).await?;
    if saved.verified {
        let test = BackupReport { kind: BackupOperation::Verified, took_ms: saved.test_ms, ..report };
        report::send_success(&test, context).await?;
    }
    Ok(())
}

/// Requests an archive. Returns the response, and its description of the archive.
async fn request_archive<'c>(
    save: &SaveOptions,
    context: &'c Context,
) -> anyhow::Result<(ApiResponse<'c>, ArchiveInfo)> {
    let request = ApiRequest::get(path::Path::new("/v1/cluster/archive").with_flag("stale", save.stale))
        .extend_timeout(ARCHIVE_TIMEOUT);
    let response = context.client.send_expecting_success(&request).await;
    let remedy = if save.stale {
        "; without a leader, no token is accepted: run this command with sudo on a host of the cluster"
    } else {
        "; with --stale, the state of the answering node is saved"
    };
    let response = response.map_err(|error| map_leaderless_error(error, remedy))?;
    let reported = response
        .header(ARCHIVE_INFO_HEADER)
        .context("the response does not describe an archive; is this a Konsul server of the same version?")?;
    let facts: ArchiveInfo =
        serde_json::from_str(reported).context("the response describes an archive in an unknown form")?;
    Ok((response, facts))
}

/// Stores an archive under its generated name, and reads it back from there.
async fn store_and_read_back(draft: PendingArchive, context: &Context) -> anyhow::Result<String> {
    let file = draft.with_integrity_stamp()?.finish().await?;
    match file.parse::<BackupLocation>().map_err(anyhow::Error::msg)?.fetch(context).await {
        // Keys that may only write are a valid choice. The weekly test needs others.
        Err(error) if error.is::<CredentialsRejected>() => {
            context.output.warn(&format!("Note: the archive was not read back: {error:#}"))
        }
        stored => read_back::verify_integrity_stamp(&stored?)?,
    }
    Ok(file)
}

/// A saved archive in Consul's format.
pub(crate) struct SavedConsulArchive {
    pub(crate) archive: consul::VerifiedArchive,
    pub(crate) is_stdout: bool,
}

/// Saves the response of `/v1/snapshot` unchanged.
pub(crate) async fn save_consul_archive(
    save: &SaveOptions,
    file: &Path,
    context: &Context,
) -> anyhow::Result<SavedConsulArchive> {
    let mut draft = PendingArchive::for_file(file, context.output)?;
    let began = Instant::now();
    let request =
        ApiRequest::get(path::Path::new("/v1/snapshot").with_flag("stale", save.stale)).extend_timeout(ARCHIVE_TIMEOUT);
    let mut response = context.client.send_expecting_success(&request).await?;
    let bar = context.output.progress_bar(response.length());
    while let Some(chunk) = response.chunk().await? {
        bar.inc(to_u64(chunk.len()));
        draft.write(&chunk)?;
    }
    bar.finish_and_clear();
    let saved = consul::verify(&draft.open_for_reading()?).map_err(|error| {
        anyhow::anyhow!("the server's response is not a valid archive; nothing was saved: {error:#}")
    })?;
    let is_stdout = draft.is_stdout();
    draft.finish().await?;
    let kind = BackupOperation::Saved;
    let took_ms = millis(began.elapsed());
    let index = saved.index;
    let bytes = saved.file_bytes;
    let destination = Some(BackupLocation::Path(file.to_owned()).to_report(&save.recipients));
    let done = BackupReport { kind, index, bytes, took_ms, destination, ..BackupReport::default() };
    report_backup(save, report::send_success(&done, context), context).await?;
    Ok(SavedConsulArchive { archive: saved, is_stdout })
}

/// Reports the backup to the cluster. A failed report is an error only with `--report`.
async fn report_backup(
    save: &SaveOptions,
    send: impl Future<Output = anyhow::Result<()>>,
    context: &Context,
) -> anyhow::Result<()> {
    if save.must_report_to_cluster {
        return send.await;
    }
    // Without a leader, the report would only time out.
    let reported = match job_assignment::has_leader(context).await {
        Ok(true) => send.await,
        Ok(false) => Err(anyhow::anyhow!("it has no leader")),
        Err(error) => Err(error),
    };
    if let Err(error) = reported {
        context.output.warn(&format!("This backup was not reported to the cluster: {error:#}"));
    }
    Ok(())
}

/// Receives the archive and compares its checksum with the announced one. Reads it back from disk, unless it is encrypted on the way.
async fn receive_and_verify(
    mut response: ApiResponse<'_>,
    draft: &mut PendingArchive,
    recipients: &Recipients,
    mut copy: Option<&mut ScratchFile>,
    facts: &ArchiveInfo,
    context: &Context,
) -> anyhow::Result<()> {
    let bar = context.output.progress_bar(Some(facts.bytes));
    let mut received = Checksum::default();
    let mut encrypting =
        if recipients.is_empty() { None } else { Some(recipients.encrypt(draft.clone_write_handle()?)?) };
    while let Some(chunk) = response.chunk().await? {
        bar.inc(to_u64(chunk.len()));
        if let Some(copy) = &mut copy {
            copy.write(&chunk)?;
        }
        match &mut encrypting {
            Some(encrypting) => {
                received.write_all(&chunk).context("compute the checksum")?;
                encrypting.write(&chunk)?;
                draft.sync_if_due(chunk.len())?;
            }
            None => draft.write(&chunk)?,
        }
    }
    bar.finish_and_clear();
    match encrypting {
        Some(encrypting) => encrypting.finish()?,
        // The file is read back, so that the checksum covers the bytes on disk.
        None => received = Checksum::of_file(&draft.open_for_reading()?.path())?,
    }
    verify_checksum(received, facts)
}

/// Returns a separate exit code if the cluster has no leader, so that a timer can try `--stale`.
pub(crate) fn map_leaderless_error(error: ClientError, remedy: &str) -> anyhow::Error {
    if error.is_leaderless() {
        return ExitError::with_code(Exit::Leaderless, format!("{error}{remedy}"));
    }
    error.into()
}

/// Checks that the bytes are those of the archive that the server made.
fn verify_checksum(received: Checksum, facts: &ArchiveInfo) -> anyhow::Result<()> {
    let bytes = received.bytes();
    let sum = received.into_hex();
    if bytes != facts.bytes || sum != facts.sha256 {
        let text = format!(
            "received {bytes} bytes with SHA-256 {sum}, but the server announced {} with {}; nothing was saved, try \
             again",
            facts.bytes, facts.sha256
        );
        return Err(ExitError::with_code(Exit::DamagedArchive, text));
    }
    Ok(())
}
