//! `konsulctl snapshot verify`.

use super::{
    options::DecryptionKeyArgs,
    report::describe_period,
    settings,
    show::{self, describe_archive},
};
use crate::{
    backup::{
        destination::location::BackupLocation,
        job_assignment::JobOutcome,
        report,
        verify::{VerifyOptions, verify_archive},
        weekly_test::{self, TestedArchive},
    },
    cmd::konsuld::KonsuldArgs,
    context::Context,
    exit::Exit,
};
use konsul_api::archive::{BackupOperation, VerifyResponse};
use std::path::PathBuf;

/// `konsulctl snapshot verify`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct VerifyArgs {
    /// An archive of `snapshot backup` or `save`, or its address in a bucket
    #[arg(required_unless_present = "newest", conflicts_with = "newest")]
    file: Option<BackupLocation>,
    /// Read this destination back, and verify its newest archive
    #[arg(long, value_name = "WHERE", requires = "scheduled", hide = true)]
    newest: Option<BackupLocation>,
    /// For a timer on every node: verify only on the node that has saved the last backup, or that saves to the bucket
    #[arg(long, requires = "newest", hide = true)]
    scheduled: bool,
    /// Directory with enough space for the whole state [default: the directory for temporary files]
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    /// Report the result for metrics: a valid archive to the cluster, a failure to the node
    #[arg(long, hide = true)]
    report: bool,
    #[command(flatten)]
    decryption_key: DecryptionKeyArgs,
    #[command(flatten)]
    konsuld: KonsuldArgs,
}

impl VerifyArgs {
    pub(super) fn needs_settings(&self) -> bool {
        self.file.as_ref().is_none_or(|file| file.path().is_none())
    }

    fn options(&self) -> VerifyOptions {
        VerifyOptions {
            file: self.file.clone(),
            newest_in_destination: self.newest.clone(),
            scratch_dir: self.scratch.clone(),
            reports_to_cluster: self.report,
            decryption_key: self.decryption_key.options(),
            konsuld: self.konsuld.runner(),
        }
    }
}

pub(super) async fn run(args: &VerifyArgs, context: &Context) -> anyhow::Result<Exit> {
    let verify = &args.options();
    if let Some(destination) = &verify.newest_in_destination {
        return Box::pin(run_weekly_restore_test(verify, destination, context)).await;
    }
    let verified = verify_archive(verify, context).await?;
    context.output.print_result(&verified, || describe(&verified))
}

pub(crate) fn describe(verified: &VerifyResponse) -> String {
    let took_ms = verified.took_ms;
    format!("{}\nTest restore succeeded in {took_ms} ms: the digest is correct", describe_archive(&verified.archive))
}

async fn run_weekly_restore_test(
    verify: &VerifyOptions,
    destination: &BackupLocation,
    context: &Context,
) -> anyhow::Result<Exit> {
    match Box::pin(weekly_test::attempt(verify, destination, settings::check, context)).await {
        Ok(JobOutcome::Skipped(why)) => show::print_skip_reason(&why, context),
        Ok(JobOutcome::Done(tested)) => context.output.print_result(&tested, || {
            let trial = match &tested.trial {
                TestedArchive::Newest(verified) => describe(verified),
                TestedArchive::New { saved, .. } => saved.describe(),
            };
            format!("{trial}\nRead back from {destination}: {} can be restored", describe_period(&tested.restorable))
        }),
        Err(error) => {
            if verify.reports_to_cluster {
                let cause = if destination.holds_only_extra_copies() { None } else { Some(&error) };
                report::send_failure(BackupOperation::Verified, cause, context).await;
            }
            Err(error)
        }
    }
}
