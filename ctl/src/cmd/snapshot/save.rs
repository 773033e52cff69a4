//! `konsulctl snapshot save`.

use super::{
    options::RecipientsArgs,
    settings,
    show::{self, describe_archive},
};
use crate::{
    backup::{
        archive::format::ArchiveFormat,
        destination::location::BackupLocation,
        job_assignment::JobOutcome,
        save::{SaveOccasion, SaveOptions, SavedArchive, SavedConsulArchive, save_archive, save_consul_archive},
    },
    cmd::konsuld::KonsuldArgs,
    context::Context,
    exit::{Exit, usage_error},
};
use std::path::PathBuf;

/// `konsulctl snapshot save`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct SaveArgs {
    /// The file, which only its owner can read; - is standard output
    #[arg(required_unless_present = "to", conflicts_with = "to")]
    file: Option<PathBuf>,
    /// Save it under a generated name, with cluster, epoch, index and time, at this destination: a directory or `s3://bucket/prefix`
    #[arg(long, value_name = "WHERE", hide = true)]
    to: Option<BackupLocation>,
    /// For a timer on every node: save only if the answering node leads, or has a destination of its own
    #[arg(long, hide = true)]
    scheduled: bool,
    /// Save this node's local state, which may be stale but works without a leader
    #[arg(long)]
    stale: bool,
    /// Run a test restore before the archive is encrypted and saved
    #[arg(long)]
    verify: bool,
    /// Fail if the report to the cluster fails, and also report failures. Without this option, a backup is reported if possible. Metrics
    /// and `snapshot status` show the reports
    #[arg(long, hide = true)]
    report: bool,
    /// Continue in a destination that lacks the last backup, because another tool moves archives away
    #[arg(long, requires = "to", hide = true)]
    allow_missing_backups: bool,
    /// Format of the archive
    #[arg(long, value_enum, default_value_t = ArchiveFormat::Konsul)]
    format: ArchiveFormat,
    #[command(flatten)]
    recipients: RecipientsArgs,
    #[command(flatten)]
    konsuld: KonsuldArgs,
}

impl SaveArgs {
    /// Returns the options of `konsulctl cluster snapshot save`.
    pub(crate) fn to_file(file: PathBuf, konsuld: KonsuldArgs) -> Self {
        Self { file: Some(file), konsuld, ..Self::default() }
    }

    pub(super) fn has_destination(&self) -> bool {
        self.to.is_some()
    }

    fn options(&self) -> SaveOptions {
        SaveOptions {
            file: self.file.clone(),
            destination: self.to.clone(),
            scheduled: self.scheduled,
            stale: self.stale,
            verify: self.verify,
            must_report_to_cluster: self.report,
            format: self.format,
            recipients: self.recipients.options(),
            occasion: if self.allow_missing_backups { SaveOccasion::NewBeginning } else { SaveOccasion::Command },
            konsuld: self.konsuld.runner(),
            ..SaveOptions::default()
        }
    }
}

pub(super) async fn run(args: SaveArgs, context: &Context) -> anyhow::Result<Exit> {
    let save = args.options();
    match save.format {
        ArchiveFormat::Konsul => match save_archive(&save, settings::check, context).await? {
            JobOutcome::Skipped(why) => show::print_skip_reason(&why, context),
            JobOutcome::Done(saved) => show(&saved, context),
        },
        ArchiveFormat::Consul => match &save.file {
            Some(file) if !save.verify && !save.scheduled && save.recipients.is_empty() => {
                let SavedConsulArchive { archive, is_stdout } = save_consul_archive(&save, file, context).await?;
                if is_stdout { Ok(Exit::Done) } else { show::print_consul_archive(&archive, context) }
            }
            Some(_) | None => {
                let text = "--format consul needs a FILE and excludes --verify and --scheduled, because Consul's \
                            format contains no digest; it cannot be encrypted, either";
                Err(usage_error(text))
            }
        },
    }
}

impl SavedArchive {
    pub(crate) fn describe(&self) -> String {
        let proof = match (self.verified, self.encrypted) {
            (true, true) => "verified by a test restore, and encrypted",
            (true, false) => "verified by a test restore",
            (false, true) => "encrypted",
            (false, false) => "with the correct checksum",
        };
        format!("{}\nSaved as {}, {proof}", describe_archive(&self.archive), self.file)
    }
}

/// Prints the result, to standard error if the archive itself is on standard output.
fn show(saved: &SavedArchive, context: &Context) -> anyhow::Result<Exit> {
    if saved.is_stdout {
        context.output.note(&saved.describe());
        return Ok(Exit::Done);
    }
    context.output.print_result(saved, || saved.describe())
}
