//! The daemon's binary restores an archive as a test.

use super::{
    archive::{
        age::{ArchiveFile, DecryptionKey},
        daemon::{self, KonsuldRunner},
        format::ArchiveFormat,
    },
    destination::location::BackupLocation,
    report,
};
use crate::{context::Context, exit::precondition_error};
use anyhow::Context as _;
use konsul_api::archive::{ArchiveInfo, BackupDestination, BackupOperation, BackupReport, VerifyResponse};
use std::path::{Path, PathBuf};

/// The options of `konsulctl snapshot verify`, whose help explains them.
#[derive(Debug, Default)]
pub(crate) struct VerifyOptions {
    pub(crate) file: Option<BackupLocation>,
    pub(crate) newest_in_destination: Option<BackupLocation>,
    pub(crate) scratch_dir: Option<PathBuf>,
    pub(crate) reports_to_cluster: bool,
    pub(crate) decryption_key: DecryptionKey,
    pub(crate) konsuld: KonsuldRunner,
}

/// Restores the archive as a test. With `--report`, the node counts a failure.
pub(crate) async fn verify_archive(verify: &VerifyOptions, context: &Context) -> anyhow::Result<VerifyResponse> {
    let done = try_verify(verify, context).await;
    if done.is_err() && verify.reports_to_cluster {
        report::send_failure(BackupOperation::Verified, None, context).await;
    }
    done
}

async fn try_verify(verify: &VerifyOptions, context: &Context) -> anyhow::Result<VerifyResponse> {
    let file = verify.file.as_ref().context("the command line specifies nothing to verify")?;
    let stored = file.fetch(context).await?;
    // An encrypted file has no known format. Any other unknown file fails the test restore, before this value is used.
    let is_encrypted = stored.format().is_err();
    let verified =
        test_restore(&stored.decrypted(&verify.decryption_key)?, verify.scratch_dir.as_deref(), &verify.konsuld)?;
    if verify.reports_to_cluster {
        report::send_success(&success_report(&verified.archive, verified.took_ms, file, is_encrypted), context).await?;
    }
    Ok(verified)
}

/// Returns the report of a successful test.
pub(crate) fn success_report(
    archive: &ArchiveInfo,
    took_ms: u64,
    location: &BackupLocation,
    is_encrypted: bool,
) -> BackupReport {
    // An encrypted file does not name its recipients.
    let encryption = if is_encrypted { BackupDestination::UNKNOWN_RECIPIENTS } else { "" }.to_owned();
    BackupReport {
        kind: BackupOperation::Verified,
        index: archive.index,
        bytes: archive.bytes,
        took_ms,
        destination: Some(BackupDestination { location: location.reported_name(), encryption }),
        ..BackupReport::default()
    }
}

/// Performs the test restore.
pub(crate) fn test_restore(
    archive: &ArchiveFile,
    scratch: Option<&Path>,
    konsuld: &KonsuldRunner,
) -> anyhow::Result<VerifyResponse> {
    if archive.format()? == ArchiveFormat::Consul {
        let text = "it is in Consul's format, which contains no digest; `snapshot inspect` verifies its checksums";
        return Err(precondition_error(text));
    }
    let mut command = konsuld.archive_command("verify", archive)?;
    if let Some(scratch) = scratch {
        command.arg("--scratch").arg(scratch);
    }
    daemon::run_json(&mut command)
}
