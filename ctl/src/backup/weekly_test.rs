//! `konsulctl snapshot verify --newest`: reads the backup destination back, and restores its newest archive and the log as a test.
//!
//! A server that cannot decrypt them saves one more archive instead, which is restored as a test before it is encrypted.

use super::{
    BackupConfValidator,
    archive::age::{self, Recipients},
    destination::{
        listing,
        location::BackupLocation,
        read_back::{EpochInventory, ExpectedLogRange},
    },
    job_assignment::{self, JobOutcome, RestoreTestPlan},
    point_in_time::{PointInTime, RestoreSource},
    recognition, report,
    save::{self, SaveOccasion, SaveOptions, SavedArchive},
    verify::{self, VerifyOptions},
};
use crate::{
    backup_conf::BackupConf,
    context::Context,
    exit::{Exit, ExitError},
};
use anyhow::Context as _;
use konsul_api::archive::{ArchiveInfo, BackupReport, RestorablePeriod, VerifyResponse};
use serde::Serialize;

/// The archive that was restored.
#[derive(Serialize)]
#[serde(untagged)]
pub(crate) enum TestedArchive {
    Newest(VerifyResponse),
    /// It has the fields of the other variant, too.
    New {
        #[serde(flatten)]
        saved: Box<SavedArchive>,
        archive: ArchiveInfo,
        took_ms: u64,
    },
}

#[derive(Serialize)]
pub(crate) struct TestResult {
    #[serde(flatten)]
    pub(crate) trial: TestedArchive,
    pub(crate) restorable: RestorablePeriod,
}

/// Restores the newest archive as a test, reads the recent files back, and reports the success. If this host cannot decrypt that archive,
/// it saves and tests a new one instead.
pub(crate) async fn attempt(
    verify: &VerifyOptions,
    destination: &BackupLocation,
    check_settings: BackupConfValidator,
    context: &Context,
) -> anyhow::Result<JobOutcome<TestResult>> {
    let has_identity = verify.decryption_key.is_given();
    let plan = Box::pin(job_assignment::plan_restore_test(destination, has_identity, context)).await?;
    let RestoreTestPlan { inventory, expected_log } = match plan {
        JobOutcome::Done(plan) => plan,
        JobOutcome::Skipped(reason) => return Ok(JobOutcome::Skipped(reason)),
    };
    let is_scheduled = true;
    if let Some(problem) = recognition::find_missing_backup(destination, is_scheduled, context).await? {
        return Err(ExitError::with_code(Exit::DamagedArchive, problem));
    }
    let mut tested = restore_and_read_back(verify, destination, &inventory, expected_log, context).await;
    // The other jobs may have bundled or removed files in the meantime.
    if tested.is_err()
        && let Some(changed) = Box::pin(inventory.list_if_changed(context)).await?
    {
        tested = restore_and_read_back(verify, destination, &changed, expected_log, context).await;
    }
    let (verified_newest, restorable) = tested?;
    let lacks_key = verified_newest.is_none();
    let is_encrypted = lacks_key || inventory.newest_archive.name.ends_with(age::ENCRYPTED_SUFFIX);
    let trial = match verified_newest {
        Some(verified) => TestedArchive::Newest(verified),
        None => save_and_test(verify, destination, check_settings, context).await?,
    };
    if verify.reports_to_cluster {
        let (TestedArchive::Newest(VerifyResponse { archive, took_ms, .. })
        | TestedArchive::New { archive, took_ms, .. }) = &trial;
        let done = BackupReport {
            on_shelf: !destination.holds_only_extra_copies(),
            restorable: Some(restorable.clone()),
            ..verify::success_report(archive, *took_ms, destination, is_encrypted)
        };
        report::send_success(&done, context).await?;
    }
    Ok(JobOutcome::Done(TestResult { trial, restorable }))
}

/// Returns the result of [`restore_newest`], and the period that the files can restore.
async fn restore_and_read_back(
    verify: &VerifyOptions,
    destination: &BackupLocation,
    inventory: &EpochInventory,
    expected_log: ExpectedLogRange,
    context: &Context,
) -> anyhow::Result<(Option<VerifyResponse>, RestorablePeriod)> {
    // First, because its errors name the state that can still be restored.
    let newest = Box::pin(restore_newest(verify, destination, inventory, context)).await?;
    let restorable = Box::pin(inventory.clone().read_back(expected_log, context)).await?;
    Ok((newest, restorable))
}

/// Saves one more archive, which is restored as a test before it is encrypted.
async fn save_and_test(
    verify: &VerifyOptions,
    destination: &BackupLocation,
    check_settings: BackupConfValidator,
    context: &Context,
) -> anyhow::Result<TestedArchive> {
    let must_report = false;
    let save = SaveOptions {
        occasion: SaveOccasion::OtherService,
        scratch_dir: verify.scratch_dir.clone(),
        ..SaveOptions::for_destination(destination.clone(), Recipients::default(), must_report, verify.konsuld.clone())
    };
    let saved = Box::pin(save::save_archive(&save, check_settings, context)).await?.require_done()?;
    Ok(TestedArchive::New { archive: saved.archive.clone(), took_ms: saved.test_ms, saved: Box::new(saved) })
}

/// Restores the newest archive, and the log after it. Returns `None` if this host encrypts them for a key that it does not have.
async fn restore_newest(
    verify: &VerifyOptions,
    destination: &BackupLocation,
    inventory: &EpochInventory,
    context: &Context,
) -> anyhow::Result<Option<VerifyResponse>> {
    let is_keyless = !verify.decryption_key.is_given() && !Recipients::from_conf(&BackupConf::read()).is_empty();
    if is_keyless && !destination.holds_only_extra_copies() {
        return Ok(None);
    }
    // An extra copy is tried even without an identity, because it may be unencrypted, or the user's own key may open it.
    let archive = match inventory.newest_archive.location()?.fetch(context).await?.decrypted(&verify.decryption_key) {
        Err(_) if is_keyless => return Ok(None),
        archive => archive?,
    };
    let verified = verify::test_restore(&archive, verify.scratch_dir.as_deref(), &verify.konsuld);
    let verified = verified.with_context(|| format!("test {}", inventory.newest_archive.file))?;
    let ArchiveInfo { cluster_id, epoch, .. } = &verified.archive;
    if listing::segments(destination, context.output).await?.iter().any(|segment| segment.cluster_id == *cluster_id) {
        let newest =
            PointInTime { cluster_id: Some(cluster_id.clone()), epoch: Some(*epoch), ..PointInTime::default() };
        let source = RestoreSource {
            may_query_node: false,
            ..RestoreSource::for_own_cluster(destination, &verify.decryption_key, &verify.konsuld)
        };
        let state = newest.build_state(source, context).await.context("the log beside the archive cannot be used")?;
        context.output.note(&state.describe());
    }
    Ok(Some(verified))
}
