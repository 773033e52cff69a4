//! `konsulctl snapshot restore`: asks for confirmation before it replaces anything.

use super::{
    Identity, Konsuld, Location, PATIENCE, Readable, consul, daemon, fields,
    format::Format,
    moment::{Moment, Source},
    save::leaderless,
};
use crate::{
    client::{Answer, ApiRequest, ClientError},
    context::Context,
    exit::{Exit, Stopped, unmet, usage},
    path, prompt,
};
use anyhow::Context as _;
use konsul_api::archive::{OfflineRestoreAnswer, RestoreAnswer};
use serde::Serialize;
use std::path::{Path, PathBuf};

/// `konsulctl snapshot restore`.
#[derive(Debug, clap::Args)]
pub(crate) struct Restore {
    /// A file written by `snapshot save`, or a backup destination, whose newest state is restored, or that of --to-time or --to-index
    #[arg(value_name = "FILE|WHERE")]
    file: Location,
    #[command(flatten)]
    moment: Moment,
    #[command(flatten)]
    identity: Identity,
    #[command(flatten)]
    how: How,
    /// Restore into this host, which has no running node and no data, instead of into a running cluster
    #[arg(long, conflicts_with_all = ["dry_run", "allow_cluster_change"])]
    empty_host: bool,
    /// With --empty-host: the node's configuration file [default: that of konsuld]
    #[arg(long, value_name = "FILE", requires = "empty_host")]
    config: Option<PathBuf>,
    #[command(flatten)]
    konsuld: Konsuld,
}

/// How careful to be.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct How {
    /// Do not ask for confirmation
    #[arg(long)]
    pub(super) yes: bool,
    /// Verify everything, print what would be replaced, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Restore it even if the archive belongs to another cluster
    #[arg(long)]
    pub(super) allow_cluster_change: bool,
}

impl Restore {
    /// Returns the options of `konsulctl cluster snapshot restore`.
    pub(crate) fn of_file(file: PathBuf, how: How) -> Self {
        Self::of_archive(Location::Path(file), Identity::default(), how)
    }

    pub(super) fn of_archive(file: Location, identity: Identity, how: How) -> Self {
        Self {
            file,
            moment: Moment::default(),
            identity,
            how,
            empty_host: false,
            config: None,
            konsuld: Konsuld::default(),
        }
    }
}

pub(crate) async fn run(restore: Restore, context: &Context) -> anyhow::Result<Exit> {
    let Restore { file, moment, identity, how, empty_host, config, konsuld } = restore;
    let mut then = None;
    let fetched;
    let readable = if moment.is_given() || file.is_directory(context).await? {
        let (identity, konsuld) = (&identity, &konsuld);
        // If all nodes are lost, there is no node to ask.
        let has_node = !empty_host;
        let source = Source { place: &file, identity, konsuld, has_node, is_moved: how.allow_cluster_change };
        let made = then.insert(moment.make(source, context).await?);
        context.output.note(&made.in_words());
        &made.archive
    } else {
        fetched = file.fetch(context).await?.decrypted(&identity)?;
        &fetched
    };
    if empty_host {
        return into_empty_host(readable, config.as_deref(), &konsuld, context);
    }
    if how.dry_run || !how.yes {
        let Some(what) = preview(readable, how, context).await? else { return Ok(Exit::Done) };
        if !is_confirmed(&what, context)? {
            anyhow::bail!("not confirmed; nothing was restored");
        }
    }
    let restored = replace(readable, how, context).await?;
    context.output.result(&restored, || restored.in_words(readable.name()))
}

/// The archive that replaced the state of the cluster.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Restored {
    Konsul(Box<RestoreAnswer>),
    Consul(consul::Archive),
}

impl Restored {
    pub(super) fn in_words(&self, name: &str) -> String {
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
                let left_out = left_out(done.keys_left_out);
                let access = access(done, "was").map(|text| format!("\n{text}")).unwrap_or_default();
                format!(
                    "restored {name} of index {}: {} keys in place of {}, at index {}{left_out}{services}{tenants}\
                     {access}",
                    done.archive.index, done.keys, done.keys_before, done.index
                )
            }
            Self::Consul(archive) => format!("restored {name} of index {}", archive.index),
        }
    }
}

/// Explains why fewer keys are restored than the archive has.
pub(super) fn left_out(keys: u64) -> String {
    match keys {
        0 => String::new(),
        1 => "; 1 key is left out, because it existed only while a session held it".to_owned(),
        keys => format!("; {keys} keys are left out, because they existed only while a session held them"),
    }
}

/// Describes the change of access control, or returns `None` if there is none. `was`: "was", or "would be" for a dry run.
fn access(done: &RestoreAnswer, was: &str) -> Option<String> {
    if done.tokens_left_out > 0 {
        let tokens = done.tokens_left_out;
        return Some(format!(
            "This cluster keeps its own access control. Tokens of the archive that are not valid here: {tokens}"
        ));
    }
    let mode = done.access_control?.word();
    let revived = revived(done.tokens, &done.archive.created).map(|text| format!("\n{text}")).unwrap_or_default();
    Some(format!("Access control {was} restored from the archive: {mode}, with its policies and tokens{revived}"))
}

/// Warns that tokens which were revoked after the backup are valid again. Returns `None` if the archive has no tokens.
fn revived(tokens: u64, created: &str) -> Option<String> {
    (tokens > 0).then(|| {
        format!(
            "Tokens that were deleted after {created} are valid again. Find them with `konsulctl acl token list`, and \
             delete them again"
        )
    })
}

/// Replaces the state of the cluster without asking for confirmation.
pub(super) async fn replace(from: &Readable, how: How, context: &Context) -> anyhow::Result<Restored> {
    Ok(match from.format()? {
        Format::Konsul => Restored::Konsul(Box::new(send(&from.path(), how, false, context).await?)),
        Format::Consul => {
            let archive = consul::verify(from)?;
            upload("/v1/snapshot".into(), &from.path(), archive.file_bytes, context).await?.bytes().await?;
            Restored::Consul(archive)
        }
    })
}

/// Restores into an empty data directory. No confirmation is needed, because nothing is replaced.
fn into_empty_host(
    archive: &Readable,
    config: Option<&Path>,
    konsuld: &Konsuld,
    context: &Context,
) -> anyhow::Result<Exit> {
    let mut command = konsuld.command(config);
    archive.pass_to(command.args(["data", "restore"]))?;
    let done: OfflineRestoreAnswer = daemon::answer(&mut command)?;
    context.output.result(&done, || {
        let revived = revived(done.tokens, &done.archive.created).map(|text| format!("{text}\n")).unwrap_or_default();
        format!(
            "{}\nRestored: {} is the only member of cluster {}, in epoch {}, from index {} on\n{revived}\n\
             Start it:            systemctl start konsul\nOn each other host:  start it with an empty data directory",
            fields(&done.archive),
            done.name,
            done.cluster_id,
            done.epoch,
            done.index
        )
    })
}

/// Verifies an archive, and returns a description of it for the confirmation. A dry run prints it, and returns `None`. The server verifies
/// the archive again before the change, because the file may change in the meantime.
async fn preview(readable: &Readable, how: How, context: &Context) -> anyhow::Result<Option<String>> {
    if readable.format()? == Format::Consul {
        if how.dry_run {
            let name = readable.name();
            return Err(usage(format!("{name} is in Consul's format, and --dry-run supports only Konsul's archives")));
        }
        return Ok(Some(format!("the state of index {}", consul::verify(readable)?.index)));
    }
    let would = send(&readable.path(), how, true, context).await?;
    if !how.dry_run {
        let keys = would.keys;
        return Ok(Some(format!("the {keys} keys of {} (now {})", would.archive.created, would.keys_before)));
    }
    context.output.result(&would, || {
        let left_out = left_out(would.keys_left_out);
        let access = access(&would, "would be").map(|text| format!("\n{text}")).unwrap_or_default();
        format!(
            "{}\nWould replace {} keys of cluster {} at index {} by {}{left_out}; nothing was changed{access}",
            fields(&would.archive),
            would.keys_before,
            would.cluster_id,
            would.index,
            would.keys
        )
    })?;
    Ok(None)
}

async fn send(file: &Path, how: How, dry_run: bool, context: &Context) -> anyhow::Result<RestoreAnswer> {
    let path = path::Path::new("/v1/cluster/archive")
        .flag("dry-run", dry_run)
        .flag("allow-cluster-change", how.allow_cluster_change);
    let length = std::fs::metadata(file).with_context(|| format!("read {}", file.display()))?.len();
    let answer = upload(path, file, length, context).await.map_err(refused)?;
    Ok(answer.json().await?)
}

/// Sends an archive to the cluster, and shows the progress.
pub(super) async fn upload<'a>(
    path: path::Path,
    file: &Path,
    length: u64,
    context: &'a Context,
) -> Result<Answer<'a>, ClientError> {
    let bar = context.output.progress(Some(length));
    let request = ApiRequest::put(path).file(file.to_owned(), length, bar.clone()).patient(PATIENCE);
    let answer = context.client.ask(&request).await;
    bar.finish_and_clear();
    answer
}

fn refused(error: ClientError) -> anyhow::Error {
    match error.status() {
        Some(400) => Stopped::because(Exit::Damaged, error.to_string()),
        Some(409) => unmet(error.to_string()),
        Some(_) | None => leaderless(error, ""),
    }
}

fn is_confirmed(what: &str, context: &Context) -> anyhow::Result<bool> {
    let server = &context.client.servers()[0];
    let question = format!("Replace everything in the cluster at {server} by {what}?");
    let refusal = "restoring replaces everything in the cluster; use --yes to confirm it";
    prompt::is_confirmed(&question, refusal, context.output)
}
