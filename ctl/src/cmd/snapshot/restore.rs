//! `konsulctl snapshot restore`: verifies a backup, asks for confirmation, saves the current state, replaces it, and checks the result.

use super::{
    backup_before_restore::BackupBeforeRestoreArgs,
    exact_command::ExactCommand,
    options::{DecryptionKeyArgs, PointInTimeArgs},
    restore_check::HostsAfterRestore,
    restore_summary::{self as summary, revoked_tokens_warning},
    show::describe_archive,
};
use crate::{
    backup::{
        archive::{
            age::ArchiveFile,
            consul,
            daemon::{self, KonsuldRunner},
            format::ArchiveFormat,
        },
        destination::{listing, location::BackupLocation},
        point_in_time::{RestoreSource, RestoredState},
        restore::{RestoreOptions, RestoredArchive, replace_state, send, send_full_archive},
        save::SavedArchive,
    },
    client::path,
    cmd::konsuld::KonsuldArgs,
    context::Context,
    exit::{Exit, precondition_error, usage_error},
    format::shell,
    output::count_with_noun,
    precondition,
    terminal::prompt,
};
use chrono::DateTime;
use konsul_api::archive::{AclRestoreResponse, OfflineRestoreResponse};
use serde::Serialize;
use std::path::{Path, PathBuf};

/// The options for the backup of the current state, which is saved only before all keys are replaced.
const BACKUP_OPTIONS: [&str; 4] = ["backup_to", "recipients", "files", "no_encryption"];

/// `konsulctl snapshot restore`.
#[derive(Debug, clap::Args)]
pub(crate) struct RestoreArgs {
    /// An archive of `snapshot backup` or `save`, or a backup destination, whose newest state is restored, or that of --at or --at-index
    #[arg(value_name = "FILE|WHERE")]
    file: BackupLocation,
    #[command(flatten)]
    point_in_time: PointInTimeArgs,
    #[command(flatten)]
    decryption_key: DecryptionKeyArgs,
    #[command(flatten)]
    safety: RestoreSafetyArgs,
    /// Restore only `policy:NAME`, `role:NAME`, `token:ACCESSOR`, `tenant:NAME`, the missing instances of `service:NAME`, or the prepared
    /// `query:NAME`, and no key; may be repeated. A dry run without it lists them
    #[arg(long, value_name = "OBJECT", conflicts_with_all = BACKUP_OPTIONS)]
    only: Vec<String>,
    /// Restore into this host, which has no running node and no data, instead of into a running cluster
    #[arg(long, conflicts_with_all = ["dry_run", "allow_cluster_change", "allow_datacenter_change", "only", "cluster"])]
    #[arg(conflicts_with_all = BACKUP_OPTIONS)]
    empty_host: bool,
    /// With --empty-host: the node's configuration file [default: that of konsuld]
    #[arg(long, value_name = "FILE", requires = "empty_host")]
    config: Option<PathBuf>,
    #[command(flatten)]
    konsuld: KonsuldArgs,
}

/// How careful to be.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct RestoreSafetyArgs {
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Like --yes, but only if the cluster has this id
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
    /// Verify everything, print what would be replaced, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Restore it even if the archive belongs to another cluster
    #[arg(long)]
    allow_cluster_change: bool,
    /// Restore its access control even if the datacenter has another name. Policies for the former name stop applying
    #[arg(long)]
    allow_datacenter_change: bool,
    #[command(flatten)]
    backup: BackupBeforeRestoreArgs,
}

impl RestoreSafetyArgs {
    fn options(&self) -> RestoreOptions {
        RestoreOptions {
            yes: self.yes || self.cluster.is_some(),
            dry_run: self.dry_run,
            allow_cluster_change: self.allow_cluster_change,
            allow_datacenter_change: self.allow_datacenter_change,
        }
    }
}

impl RestoreArgs {
    pub(super) fn is_on_empty_host(&self) -> bool {
        self.empty_host
    }

    /// Returns the options without which a suggested command would change more than this one, or something else.
    fn options_for_hints(&self) -> String {
        let mut options = String::new();
        for object in &self.only {
            options += &format!(" --only {}", shell::quoted(object));
        }
        if let Some(id) = &self.point_in_time.options().cluster_id {
            options += &format!(" --of-cluster {}", shell::quoted(id));
        }
        if self.empty_host {
            options += " --empty-host";
        }
        if let Some(file) = &self.config {
            options += &format!(" --config {}", shell::quoted(&file.to_string_lossy()));
        }
        options + &self.safety.options().options_for_hints()
    }

    /// Returns the options of `konsulctl cluster snapshot restore`.
    pub(crate) fn from_file(file: PathBuf, safety: RestoreSafetyArgs) -> Self {
        Self {
            file: BackupLocation::Path(file),
            point_in_time: PointInTimeArgs::default(),
            decryption_key: DecryptionKeyArgs::default(),
            safety,
            only: Vec::new(),
            empty_host: false,
            config: None,
            konsuld: KonsuldArgs::default(),
        }
    }
}

/// Restores a single archive, or else the state that it builds from the archives and the log of a backup destination.
pub(crate) async fn run(restore: RestoreArgs, context: &Context) -> anyhow::Result<Exit> {
    let point_in_time = restore.point_in_time.options();
    let decryption_key = restore.decryption_key.options();
    decryption_key.check_readable("use another file with --identity")?;
    if let Some(named) = &restore.safety.cluster {
        require_cluster(named, context).await?;
    }
    let is_single_archive = !point_in_time.is_given() && !restore.file.is_directory(context).await?;
    if is_single_archive {
        if let Some(file) = restore.file.path()
            && file != Path::new("-")
        {
            precondition::require_readable(file, "use another archive")?;
        }
        let archive = restore.file.fetch(context).await?.decrypted(&decryption_key)?;
        return restore_archive(&restore, &archive, context).await;
    }
    let konsuld = &restore.konsuld.runner();
    let safety = restore.safety.options();
    let options_for_hints = &restore.options_for_hints();
    let source = RestoreSource {
        destination: &restore.file,
        decryption_key: &decryption_key,
        konsuld,
        // If all nodes are lost, there is no node to ask.
        may_query_node: !restore.empty_host,
        is_cross_cluster: safety.allow_cluster_change,
        // Only these restores bring back all tokens.
        keeps_revocations: restore.only.is_empty() && (safety.allow_cluster_change || restore.empty_host),
        options_for_hints,
    };
    let state = point_in_time.build_state(source, context).await?;
    context.output.note(&state.describe());
    if !point_in_time.is_given() {
        refuse_replaced_state(&state, &restore.file)?;
    }
    if restore.only.is_empty()
        && let Some(predecessor) = &state.predecessor
    {
        predecessor.require_user_keys(&state.archive, options_for_hints, konsuld, context)?;
    }
    let exact = ExactCommand::for_state(&state);
    let result = restore_archive(&restore, &state.archive, context).await;
    exact.suggest_if_failed(&result, context);
    if safety.dry_run && result.is_ok() {
        exact.without("--dry-run").suggest("To restore exactly this state", context);
    }
    result
}

/// Fails if the node that answers belongs to another cluster than the one that the user has named.
async fn require_cluster(named: &str, context: &Context) -> anyhow::Result<()> {
    let cluster_id = precondition::require_working_cluster(context).await?.cluster_id;
    if cluster_id == named {
        return Ok(());
    }
    Err(precondition_error(format!(
        "this is cluster {cluster_id}, not {named}: nothing was changed; specify another server with --server, or the \
         correct cluster"
    )))
}

/// Fails if the newest state of a destination is the one that an earlier restore has saved. A repeated command would otherwise undo that
/// restore.
fn refuse_replaced_state(newest: &RestoredState, destination: &BackupLocation) -> anyhow::Result<()> {
    if newest.segment_count > 0 || !listing::is_before_rollback(&newest.base_archive) {
        return Ok(());
    }
    Err(precondition_error(format!(
        "the newest archive is the state before an earlier restore; nothing was changed. Specify {} to undo that \
         restore, or another archive of `konsulctl snapshot list {}`",
        newest.base_archive,
        shell::quoted(&destination.to_string())
    )))
}

async fn restore_archive(args: &RestoreArgs, archive: &ArchiveFile, context: &Context) -> anyhow::Result<Exit> {
    if args.empty_host {
        restore_empty_host(archive, args.config.as_deref(), &args.konsuld.runner(), context)
    } else if args.only.is_empty() {
        Box::pin(restore_all(archive, args, context)).await
    } else {
        Box::pin(restore_acl(archive, &args.only, args.safety.options(), context)).await
    }
}

/// The result of a restore of all keys.
#[derive(Serialize)]
struct RestoreOutcome<'a> {
    #[serde(flatten)]
    restored: &'a RestoredArchive,
    /// The state before the restore.
    backup: Option<&'a SavedArchive>,
    #[serde(flatten)]
    hosts: &'a HostsAfterRestore,
}

/// Replaces the state of a running cluster.
async fn restore_all(readable: &ArchiveFile, args: &RestoreArgs, context: &Context) -> anyhow::Result<Exit> {
    let how = args.safety.options();
    let mut needs_backup = !args.safety.backup.no_backup;
    // The verification comes before the backup, so that a refused restore adds no archive to the destination.
    if how.dry_run || !how.yes || needs_backup {
        let Some(preview) = verify_and_preview(readable, how, context).await? else { return Ok(Exit::Done) };
        if !how.yes {
            confirm(&preview.question, "restoring replaces all keys in the cluster; use --yes to confirm it", context)?;
        }
        // Clients may have written the first keys while the user read the question.
        needs_backup &= !(preview.is_cluster_empty && (how.yes || is_still_empty(readable, how, context).await?));
    }
    let backup = if needs_backup { Some(args.safety.backup.save(args.konsuld.runner(), context).await?) } else { None };
    if let Some(saved) = &backup {
        context.output.note(&format!("Saved the current state as {}; restore it to get the keys back", saved.file));
    }
    let restored = replace_state(readable, how, context).await?;

    let mut hosts = HostsAfterRestore::default();
    let checked = hosts.fetch(context).await;
    let outcome = RestoreOutcome { restored: &restored, backup: backup.as_ref(), hosts: &hosts };
    context.output.print_result(&outcome, || {
        // Without --yes, the summary was printed before the question, so only the outcome follows.
        let describe = if how.yes { RestoredArchive::describe } else { RestoredArchive::describe_outcome };
        let mut lines = vec![describe(&restored, readable.name())];
        lines.extend(hosts.describe());
        lines.join("\n")
    })?;
    checked.map(|()| Exit::Done)
}

async fn is_still_empty(readable: &ArchiveFile, how: RestoreOptions, context: &Context) -> anyhow::Result<bool> {
    let preview = Box::pin(send_full_archive(readable, RestoreOptions { dry_run: true, ..how }, context)).await?;
    Ok(preview.keys_before == 0)
}

impl RestoredArchive {
    fn describe(&self, name: &str) -> String {
        match self {
            Self::Konsul(done) => format!("{}\n{}", self.describe_outcome(name), summary::describe(done)),
            Self::Consul(_) => self.describe_outcome(name),
        }
    }

    fn describe_outcome(&self, name: &str) -> String {
        match self {
            Self::Konsul(done) => {
                let services = match done.services {
                    0 => String::new(),
                    1 => "; 1 service that was missing is registered again".to_owned(),
                    services => format!("; {services} services that were missing are registered again"),
                };
                let tenants = match done.tenants {
                    0 => String::new(),
                    1 => "; 1 tenant that was missing issues tokens again".to_owned(),
                    tenants => format!("; {tenants} tenants that were missing issue tokens again"),
                };
                let left_out = omitted_keys_note(done.keys_left_out);
                format!(
                    "restored {name} of index {}: {} in place of {}, at index {}{left_out}{services}{tenants}",
                    done.archive.index,
                    count_with_noun(done.keys, "key"),
                    done.keys_before,
                    done.index
                )
            }
            Self::Consul(archive) => format!("restored {name} of index {}", archive.index),
        }
    }
}

/// Explains why fewer keys are restored than the archive has.
pub(super) fn omitted_keys_note(keys: u64) -> String {
    match keys {
        0 => String::new(),
        1 => "; 1 key is left out, because it existed only while a session held it".to_owned(),
        keys => format!("; {keys} keys are left out, because they existed only while a session held them"),
    }
}

/// Restores into an empty data directory. No confirmation is needed, because nothing is replaced.
fn restore_empty_host(
    archive: &ArchiveFile,
    config: Option<&Path>,
    konsuld: &KonsuldRunner,
    context: &Context,
) -> anyhow::Result<Exit> {
    let mut command = konsuld.data_command(config);
    archive.add_path_argument(command.arg("restore"))?;
    let done: OfflineRestoreResponse = daemon::run_json(&mut command)?;
    context.output.print_result(&done, || {
        let mut notes = vec![summary::describe_newest_write(&done.archive)];
        notes.extend(revoked_tokens_warning(done.tokens, &done.archive.created));
        notes.extend(summary::datacenter_warning(&done.archive, &done.datacenter));
        let notes = notes.join("\n");
        format!(
            "{}\nRestored: {} is the only member of cluster {}, in epoch {}, from index {} on\n{notes}\n\n\
             Start it:            systemctl start konsul\nOn each other host:  start it with an empty data directory",
            describe_archive(&done.archive),
            done.name,
            done.cluster_id,
            done.epoch,
            done.index
        )
    })
}

/// What the verification of an archive has found.
struct Preview {
    /// The question for the confirmation.
    question: String,
    /// Whether the cluster is known to have no key that the restore would replace.
    is_cluster_empty: bool,
}

/// Verifies an archive. A dry run describes it, and returns `None`. The server verifies
/// the archive again before the change, because the file may change in the meantime.
async fn verify_and_preview(
    readable: &ArchiveFile,
    how: RestoreOptions,
    context: &Context,
) -> anyhow::Result<Option<Preview>> {
    let server = &context.client.servers()[0];
    if readable.format()? == ArchiveFormat::Consul {
        if how.dry_run {
            let name = readable.name();
            return Err(usage_error(format!(
                "{name} is in Consul's format, and --dry-run supports only Konsul's archives"
            )));
        }
        let index = consul::verify(readable)?.index;
        let question = format!("Restore the backup of index {index}? It replaces all keys of the cluster at {server}.");
        return Ok(Some(Preview { question, is_cluster_empty: false }));
    }
    let preview = Box::pin(send_full_archive(readable, RestoreOptions { dry_run: true, ..how }, context)).await?;
    if !how.dry_run {
        if !how.yes {
            context.output.note(&summary::describe(&preview));
        }
        let question = format!(
            "Restore the backup from {} ({})? It replaces the {} at {server} and releases all locks.",
            in_minutes(&preview.archive.created),
            count_with_noun(preview.keys, "key"),
            count_with_noun(preview.keys_before, "current key")
        );
        return Ok(Some(Preview { question, is_cluster_empty: preview.keys_before == 0 }));
    }
    context.output.print_result(&preview, || {
        let left_out = omitted_keys_note(preview.keys_left_out);
        let summary = summary::describe(&preview);
        format!(
            "{}\n{}{left_out}; nothing was changed\nCluster: {}, at index {}\n{summary}",
            describe_archive(&preview.archive),
            describe_replacement(preview.keys_before, preview.keys),
            preview.cluster_id,
            preview.index
        )
    })?;
    Ok(None)
}

fn describe_replacement(current_keys: u64, archived_keys: u64) -> String {
    let current = count_with_noun(current_keys, "key");
    format!("Would replace the current {current} with {} from the backup", count_with_noun(archived_keys, "key"))
}

/// Shortens `2026-12-30T23:15:19.215Z` to `2026-12-30 23:15 UTC`.
fn in_minutes(time: &str) -> String {
    DateTime::parse_from_rfc3339(time)
        .map_or_else(|_| time.to_owned(), |time| time.to_utc().format("%Y-%m-%d %H:%M UTC").to_string())
}

/// Restores only these objects.
async fn restore_acl(
    archive: &ArchiveFile,
    only: &[String],
    how: RestoreOptions,
    context: &Context,
) -> anyhow::Result<Exit> {
    if archive.format()? == ArchiveFormat::Consul {
        return Err(usage_error(format!(
            "{} is in Consul's format, and --only supports only Konsul's archives",
            archive.name()
        )));
    }
    let mut path = path::Path::new("/v1/cluster/archive/acl");
    for name in only {
        path = path.with_param("only", name);
    }
    if !how.dry_run && !how.yes {
        let preview = send(path.clone(), archive, RestoreOptions { dry_run: true, ..how }, context).await?;
        context.output.note(&describe_acl_restore(&preview));
        confirm("Restore them?", "restoring changes permissions or registrations; use --yes to confirm it", context)?;
    }
    let response: AclRestoreResponse = send(path, archive, how, context).await?;
    context.output.print_result(&response, || describe_acl_restore(&response))
}

fn describe_acl_restore(response: &AclRestoreResponse) -> String {
    if response.restored.is_empty() {
        return "Nothing was changed: the cluster has these objects. A tenant that exists keeps its present clients and keys".to_owned();
    }
    let objects = summary::list_acl_objects(&response.restored);
    if response.dry_run {
        format!("Would restore these, and keep everything else:\n{objects}")
    } else {
        format!("Restored these, and kept everything else:\n{objects}")
    }
}

fn confirm(prompt: &str, refusal: &str, context: &Context) -> anyhow::Result<()> {
    anyhow::ensure!(prompt::ask_confirmation(prompt, refusal, context.output)?, "not confirmed; nothing was restored");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dry_run_says_which_number_of_keys_is_that_of_the_backup() {
        assert_eq!(describe_replacement(1, 20), "Would replace the current 1 key with 20 keys from the backup");
    }
}
