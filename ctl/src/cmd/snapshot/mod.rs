//! `konsulctl snapshot`: saves, verifies, inspects and restores backups.

mod backup;
mod backup_before_restore;
mod exact_command;
mod follow;
mod history;
mod job;
mod options;
mod prune;
mod report;
mod restore;
mod restore_check;
mod restore_summary;
mod save;
mod settings;
mod show;
mod verify;

pub(crate) use backup::save_first_backup;
pub(crate) use restore::{RestoreArgs, RestoreSafetyArgs};
pub(crate) use save::SaveArgs;
pub(crate) use settings::find_mistakes;

use super::konsuld::KonsuldArgs;
use crate::{
    backup::{
        archive::{age::ArchiveFile, consul, daemon::KonsuldRunner, format::ArchiveFormat},
        destination::location::BackupLocation,
    },
    backup_conf::SettingsUser,
    cluster::host_settings,
    context::Context,
    exit::Exit,
    output::journal,
};
use konsul_api::archive::BackupOperation;
use options::DecryptionKeyArgs;
use show::describe_archive_with_hashes;

/// `konsulctl snapshot …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save a backup to a file of your choice
    #[command(
        after_help = "The file appears when it is complete, verified by its checksum and on disk; with --verify, after \
                      a test restore.\n\n\
                      Examples:\n  konsulctl snapshot save backup.kbs\n  \
                      konsulctl snapshot save --verify --recipient age1… backup.kbs.age   # tested, and encrypted with age\n  \
                      konsulctl snapshot save --stale backup.kbs            # without a leader\n  \
                      konsulctl snapshot save --format consul backup.tgz    # in Consul's format, which Consul's tools \
                      verify"
    )]
    Save(SaveArgs),
    /// Back up the cluster now: save to the backup destination, test the archive, and remove old ones
    #[command(after_help = "Works with any node of the cluster. Destination and recipients are those of \
                            `konsulctl settings show`, unless options name others. The archive is tested before it is \
                            encrypted, and with --identity also afterwards. Without a --keep option, --keep-last 24 \
                            --keep-daily 7 --keep-weekly 5 apply, but not in the destination of \
                            konsul-backup.service, which removes old archives itself.\n\n\
                            Examples:\n  konsulctl snapshot backup\n  \
                            konsulctl snapshot backup --to /mnt/backups --recipient age1… --keep-daily 30\n  \
                            konsulctl snapshot backup --dry-run\n\n\
                            Exit codes: 0 the backup was saved and verified, \
                            1 failed: earlier backups are unchanged, 2 wrong usage, 3 a precondition is not \
                            met: nothing was done, 4 the archive cannot be restored: it was deleted, or the error \
                            names it, 7 saved, but the destination lacks the earlier backups, 10 no leader")]
    Backup(backup::BackupArgs),
    /// Restore all keys from a backup or to a point in time, after saving the current state
    #[command(
        after_help = "The archive is verified by a test restore, and the current state is saved, unless it has no keys. \
                      Then every key is replaced at once, and the states of all servers are compared. Services, checks, prepared \
                      queries, policies, roles, tokens, members, certificates, join tokens and the audit are kept. A new \
                      cluster also gets the registrations and the access control of the archive; \
                      in this case run the command with sudo on a node.\n\n\
                      Examples:\n  konsulctl snapshot restore backup.kbs --dry-run\n  \
                      konsulctl snapshot restore backup.kbs --yes\n  \
                      sudo konsulctl snapshot restore backup.kbs --only policy:app    # a deleted policy, and no key\n  \
                      konsulctl snapshot restore backup.kbs --only service:db    # its missing instances, and no key\n  \
                      konsulctl snapshot restore /var/lib/konsul-backup --at \"2026-12-20 14:02 UTC\" --dry-run\n  \
                      konsulctl snapshot restore s3://backups/konsul --allow-cluster-change   # the newest state, into \
                      another cluster\n  \
                      konsulctl snapshot restore backup.kbs --empty-host    # all nodes are lost: start again on this \
                      host\n\n\
                      Exit codes: 0 done, 1 failed, 2 wrong usage, 3 the archive belongs to another cluster or \
                      datacenter, this host \
                      already has data, the state of that time is not known for certain, or the current state cannot be \
                      saved: nothing was changed, 4 damaged, 5 made by a newer version, 7 restored, but a server does \
                      not answer or has another state, 10 no leader, 130 interrupted"
    )]
    Restore(RestoreArgs),
    /// Archive the log continuously, for point-in-time recovery
    #[command(
        hide = true,
        after_help = "konsul-archive.service runs this command on every server. Only the leader writes to a bucket or a share. \
                      While it runs, `snapshot restore --at`, `snapshot get` and `snapshot diff` can use any \
                      point in time since the oldest archive.\n\n\
                      Examples:\n  konsulctl snapshot follow --to /var/lib/konsul-backup\n  \
                      konsulctl snapshot follow --to s3://backups/konsul --every 1s"
    )]
    Follow(follow::FollowArgs),
    /// Print a key, or all keys below a prefix, as they were at an earlier time
    #[command(after_help = "Examples:\n  konsulctl snapshot get /var/lib/konsul-backup app/color --at 14:02\n  \
                            konsulctl snapshot get /var/lib/konsul-backup app/ --at \"10m ago\" --restore   # writes \
                            all of them back\n\n\
                            Exit codes: 0 done, 1 failed, or the key did not exist, 2 wrong usage, 3 the state of that \
                            time is not known for certain, or the archive belongs to another cluster: nothing was \
                            changed, 4 damaged")]
    Get(history::GetArgs),
    /// List the keys that changed between two times
    #[command(
        after_help = "Examples:\n  konsulctl snapshot diff /var/lib/konsul-backup app/ --at \"2026-12-20 14:02 UTC\"\n  \
                      konsulctl snapshot diff /var/lib/konsul-backup --at 14:02 --and 14:05"
    )]
    Diff(history::DiffArgs),
    /// Check every byte of a saved file and describe it
    #[command(
        hide = true,
        after_help = "Examples:\n  konsulctl snapshot inspect backup.kbs\n\n\
        Exit codes: 0 good, 1 failed, 3 konsuld is missing, 4 damaged, 5 made by a newer version"
    )]
    Inspect {
        /// An archive of `snapshot backup` or `save`, or its address in a bucket
        file: BackupLocation,
        #[command(flatten)]
        decryption_key: DecryptionKeyArgs,
        #[command(flatten)]
        konsuld: KonsuldArgs,
    },
    /// Verify a backup with a test restore
    #[command(
        after_help = "To test the whole backup destination now, run `sudo systemctl restart konsul-verify` on each server.\n\n\
                            Examples:\n  konsulctl snapshot verify backup.kbs\n  \
                            konsulctl snapshot verify backup.kbs.age --identity konsul-backup.key\n\n\
                            Exit codes: 0 good, 1 failed, 3 konsuld is missing, 4 damaged, 5 made by a newer version"
    )]
    Verify(verify::VerifyArgs),
    /// Show the backup destination, the last backup and restore test, the point-in-time recovery range, and failed jobs
    Status,
    /// Report or clear the failure of a backup job on this host
    #[command(
        hide = true,
        after_help = "`konsulctl status` reports a failed job until it succeeds.\n\n\
                            Examples:\n  sudo konsulctl snapshot report log --resolved   # after konsul-archive was disabled"
    )]
    Report(report::ReportArgs),
    /// List the archives in a backup destination
    #[command(after_help = "Examples:\n  konsulctl snapshot list\n  konsulctl snapshot list s3://backups/konsul")]
    List {
        /// Backup destination [default: the setting backup.to, or /var/lib/konsul-backup]
        #[arg(value_name = "WHERE")]
        destination: Option<BackupLocation>,
    },
    /// Remove old archives from a backup destination
    #[command(
        hide = true,
        after_help = "Only the files of one cluster are removed, and in the cluster of the answering node only those of its current epoch. An archive is kept if at least one rule keeps it, and the newest one is always kept. In the weeks of --keep-weekly, so is each archive with which a stretch of the log begins.\n\n\
                      Examples:\n  \
                      konsulctl snapshot prune /var/lib/konsul-backup --keep-last 24 --keep-daily 7 --dry-run\n  \
                      konsulctl snapshot prune /var/lib/konsul-backup --keep-daily 7 --keep-weekly 5 --keep-monthly 12\n  \
                      konsulctl snapshot prune s3://backups/konsul --of-cluster 8d2c9f0e-… --remove-all --dry-run"
    )]
    Prune(prune::PruneArgs),
    /// Run the job of a backup unit with the cluster's settings
    #[command(hide = true, after_help = "Examples:\n  konsulctl snapshot job saved")]
    Job {
        /// The job
        job: job::Job,
    },
}

impl SnapshotCommand {
    /// Returns the job, if a service runs this command.
    fn scheduled_job(&self) -> Option<BackupOperation> {
        match self {
            Self::Save(_) | Self::Backup(_) | Self::Prune(_) => Some(BackupOperation::Saved),
            Self::Verify(_) => Some(BackupOperation::Verified),
            Self::Follow(_) => Some(BackupOperation::Log),
            Self::Report(report) => Some(report.job),
            Self::Job { job: job::Job::Saved } => Some(BackupOperation::Saved),
            Self::Job { job: job::Job::Verified } => Some(BackupOperation::Verified),
            Self::Job { job: job::Job::Log } => Some(BackupOperation::Log),
            _ => None,
        }
    }

    /// Fetches the cluster's settings, unless the command needs none: a request would start a server that was stopped.
    async fn load_settings(&self, context: &Context) -> anyhow::Result<()> {
        let load = |user| host_settings::load(user, context);
        let is_needed = match self {
            // Without the recipients, these commands would write readable backups.
            Self::Backup(_) => return Ok(load(SettingsUser::Command).await?),
            Self::Save(save) if save.has_destination() => return Ok(load(SettingsUser::Command).await?),
            Self::Follow(_) => return Ok(load(SettingsUser::Command).await?),
            Self::Report(report) if report.is_about_failed_unit() => return Ok(load(SettingsUser::Service).await?),
            Self::Get(_) | Self::Diff(_) | Self::Prune(_) => true,
            Self::Restore(restore) => !restore.is_on_empty_host(),
            Self::Verify(verify) => verify.needs_settings(),
            Self::Inspect { file, .. } => file.path().is_none(),
            Self::List { destination } => destination.as_ref().is_none_or(|location| location.path().is_none()),
            Self::Save(_) | Self::Report(_) | Self::Status | Self::Job { .. } => false,
        };
        if is_needed && let Err(error) = load(SettingsUser::Command).await {
            context.output.warn(&format!("Note: the cluster's backup settings are unknown: {error}"));
        }
        Ok(())
    }
}

pub(crate) async fn run(snapshot: SnapshotCommand, context: &Context) -> anyhow::Result<Exit> {
    if let Some(job) = snapshot.scheduled_job() {
        journal::connect(job.as_str());
    }
    Box::pin(snapshot.load_settings(context)).await?;
    Box::pin(run_command(snapshot, context)).await
}

async fn run_command(snapshot: SnapshotCommand, context: &Context) -> anyhow::Result<Exit> {
    match snapshot {
        SnapshotCommand::Save(save) => Box::pin(save::run(save, context)).await,
        SnapshotCommand::Backup(backup) => Box::pin(backup::run(backup, context)).await,
        SnapshotCommand::Follow(args) => Box::pin(follow::run(&args, context)).await,
        SnapshotCommand::Get(args) => Box::pin(history::get(&args, context)).await,
        SnapshotCommand::Diff(args) => Box::pin(history::diff(&args, context)).await,
        SnapshotCommand::Restore(restore) => Box::pin(restore::run(restore, context)).await,
        SnapshotCommand::Inspect { file, decryption_key, konsuld } => {
            inspect(&file.fetch(context).await?.decrypted(&decryption_key.options())?, &konsuld.runner(), context)
        }
        SnapshotCommand::Verify(verify) => Box::pin(verify::run(&verify, context)).await,
        SnapshotCommand::Report(args) => report::run(&args, context).await,
        SnapshotCommand::Status => report::show_status(context).await,
        SnapshotCommand::List { destination } => {
            show::list(&destination.unwrap_or_else(BackupLocation::default_destination), context).await
        }
        SnapshotCommand::Job { job } => Box::pin(job::run(job, context)).await,
        SnapshotCommand::Prune(prune) => prune::run(&prune, context).await,
    }
}

fn inspect(archive: &ArchiveFile, konsuld: &KonsuldRunner, context: &Context) -> anyhow::Result<Exit> {
    match archive.format()? {
        ArchiveFormat::Consul => show::print_consul_archive(&consul::verify(archive)?, context),
        ArchiveFormat::Konsul => {
            let facts = konsuld.inspect(archive)?;
            context.output.print_result(&facts, || describe_archive_with_hashes(&facts))
        }
    }
}
