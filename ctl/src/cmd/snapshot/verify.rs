//! `konsulctl snapshot verify`: the daemon's program restores an archive on trial.

use super::{Identity, Konsuld, Location, age::Readable, daemon, fields, format::Format, report};
use crate::{
    context::Context,
    exit::{Exit, unmet},
};
use anyhow::Context as _;
use konsul_api::archive::{ArchiveFacts, BackupDestination, BackupKind, BackupReport, VerifyAnswer};
use std::path::{Path, PathBuf};

/// `konsulctl snapshot verify`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Verify {
    /// A file written by `snapshot save`, or its address in a bucket
    #[arg(required_unless_present = "newest", conflicts_with = "newest")]
    pub(super) file: Option<Location>,
    /// Read this destination back, and verify its newest archive
    #[arg(long, value_name = "WHERE", requires = "scheduled")]
    pub(super) newest: Option<Location>,
    /// For a timer on every node: verify only on the node that has saved the last backup, or that saves to the bucket
    #[arg(long, requires = "newest")]
    pub(super) scheduled: bool,
    /// Directory with enough space for the whole state [default: the directory for temporary files]
    #[arg(long, value_name = "DIR")]
    pub(super) scratch: Option<PathBuf>,
    /// Report the result for metrics: a valid archive to the cluster, a failure to the node
    #[arg(long)]
    pub(super) report: bool,
    #[command(flatten)]
    pub(super) identity: Identity,
    #[command(flatten)]
    pub(super) konsuld: Konsuld,
}

pub(crate) async fn run(verify: &Verify, context: &Context) -> anyhow::Result<Exit> {
    let verified = archive(verify, context).await?;
    context.output.result(&verified, || in_words(&verified))
}

pub(super) fn in_words(verified: &VerifyAnswer) -> String {
    let took_ms = verified.took_ms;
    format!("{}\nTest restore succeeded in {took_ms} ms: the digest is correct", fields(&verified.archive))
}

/// Restores the archive on trial. With `--report`, the node counts a failure.
pub(super) async fn archive(verify: &Verify, context: &Context) -> anyhow::Result<VerifyAnswer> {
    let done = attempt(verify, context).await;
    if done.is_err() && verify.report {
        report::tell_failure(BackupKind::Verified, None, context).await;
    }
    done
}

async fn attempt(verify: &Verify, context: &Context) -> anyhow::Result<VerifyAnswer> {
    let file = verify.file.as_ref().context("the command line specifies nothing to verify")?;
    let stored = file.fetch(context).await?;
    let is_encrypted = stored.format().is_err();
    let verified = on_trial(&stored.decrypted(&verify.identity)?, verify.scratch.as_deref(), &verify.konsuld)?;
    if verify.report {
        report::tell(&report_of(&verified.archive, verified.took_ms, file, is_encrypted), context).await?;
    }
    Ok(verified)
}

/// Returns the report of a successful test.
pub(super) fn report_of(archive: &ArchiveFacts, took_ms: u64, place: &Location, is_encrypted: bool) -> BackupReport {
    // An encrypted file does not name its recipients.
    let encryption = if is_encrypted { BackupDestination::UNKNOWN_RECIPIENTS } else { "" }.to_owned();
    BackupReport {
        kind: BackupKind::Verified,
        index: archive.index,
        bytes: archive.bytes,
        took_ms,
        destination: Some(BackupDestination { location: place.reported_name(), encryption }),
        ..BackupReport::default()
    }
}

/// Performs the trial restore.
pub(super) fn on_trial(archive: &Readable, scratch: Option<&Path>, konsuld: &Konsuld) -> anyhow::Result<VerifyAnswer> {
    if archive.format()? == Format::Consul {
        let text = "it is in Consul's format, which contains no digest; `snapshot inspect` verifies its checksums";
        return Err(unmet(text));
    }
    let mut command = konsuld.archive("verify", archive)?;
    if let Some(scratch) = scratch {
        command.arg("--scratch").arg(scratch);
    }
    daemon::answer(&mut command)
}
