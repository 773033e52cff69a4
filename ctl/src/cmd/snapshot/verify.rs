//! `konsulctl snapshot verify`: the daemon's program restores an archive on trial.

use super::{
    Identity, Konsuld, Location,
    age::Readable,
    backup_location, daemon, fields,
    format::Format,
    moment::{Moment, Source},
    report,
    scheduled_node::{self, Outcome},
};
use crate::{
    context::Context,
    exit::{Exit, unmet},
};
use anyhow::Context as _;
use konsul_api::archive::{ArchiveFacts, BackupKind, BackupReport, VerifyAnswer};
use std::path::{Path, PathBuf};

/// `konsulctl snapshot verify`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Verify {
    /// A file written by `snapshot save`, or its address in a bucket
    #[arg(required_unless_present = "newest", conflicts_with = "newest")]
    pub(super) file: Option<Location>,
    /// Verify the newest archive at this destination
    #[arg(long, value_name = "WHERE", requires = "scheduled")]
    pub(super) newest: Option<Location>,
    /// For a timer on every node: verify only on the node that has the last reported backup, or on the leader for a bucket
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
    match archive(verify, context).await? {
        Outcome::Skipped(why) => scheduled_node::skipped(&why, context),
        Outcome::Done(verified) => context.output.result(&verified, || in_words(&verified)),
    }
}

pub(super) fn in_words(verified: &VerifyAnswer) -> String {
    let took_ms = verified.took_ms;
    format!("{}\nTest restore succeeded in {took_ms} ms: the digest is correct", fields(&verified.archive))
}

/// Restores the archive on trial. With `--report`, the node counts a failure.
pub(super) async fn archive(verify: &Verify, context: &Context) -> anyhow::Result<Outcome<VerifyAnswer>> {
    let done = attempt(verify, context).await;
    if let Err(error) = &done
        && verify.report
    {
        report::tell_failure(BackupKind::Verified, verify.newest.is_some().then_some(error), context).await;
    }
    done
}

async fn attempt(verify: &Verify, context: &Context) -> anyhow::Result<Outcome<VerifyAnswer>> {
    let place = match (&verify.file, &verify.newest) {
        (Some(file), _) => file.clone(),
        (None, Some(shelf)) => match scheduled_node::rehearsal(shelf, context).await? {
            Ok(newest) => newest.place()?,
            Err(why) => return Ok(Outcome::Skipped(why)),
        },
        (None, None) => anyhow::bail!("the command line specifies nothing to verify"),
    };
    let archive = place.fetch(context).await?.decrypted(&verify.identity)?;
    let verified = on_trial(&archive, verify.scratch.as_deref(), &verify.konsuld)?;
    if let Some(shelf) = &verify.newest {
        log_on_trial(shelf, &verified.archive, verify, context).await?;
    }
    if verify.report {
        let VerifyAnswer { archive: ArchiveFacts { index, bytes, .. }, took_ms, .. } = verified;
        let on_shelf = verify.newest.is_some();
        let done =
            BackupReport { kind: BackupKind::Verified, index, bytes, took_ms, on_shelf, ..BackupReport::default() };
        report::tell(&done, context).await?;
    }
    Ok(Outcome::Done(verified))
}

/// Checks that the log which `snapshot follow` keeps after the newest archive leads to a state.
async fn log_on_trial(
    shelf: &Location,
    archive: &ArchiveFacts,
    verify: &Verify,
    context: &Context,
) -> anyhow::Result<()> {
    let segments = backup_location::segments(shelf, context.output).await?;
    if segments.iter().any(|segment| segment.cluster_id == archive.cluster_id) {
        let newest =
            Moment { of_cluster: Some(archive.cluster_id.clone()), of_epoch: Some(archive.epoch), ..Moment::default() };
        let source = Source { has_node: false, ..Source::of(shelf, &verify.identity, &verify.konsuld) };
        let then = newest.make(source, context).await;
        let then = then.context("the log beside the archive cannot be used")?;
        context.output.note(&then.in_words());
    }
    Ok(())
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
