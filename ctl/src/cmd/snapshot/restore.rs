//! `konsulctl snapshot restore`: asks for confirmation before it replaces anything.

use super::{
    Identity, Konsuld, Location, PATIENCE, Readable, consul, daemon, fields,
    format::Format,
    moment::{Moment, Source},
    restore_summary::{self as summary, revived},
    save::leaderless,
};
use crate::{
    client::{Answer, ApiRequest, ClientError},
    context::Context,
    exit::{Exit, Stopped, unmet, usage},
    path, prompt, shell,
};
use anyhow::Context as _;
use konsul_api::archive::{AclRestoreAnswer, OfflineRestoreAnswer, RestoreAnswer};
use serde::{Serialize, de::DeserializeOwned};
use std::path::{Path, PathBuf};

const ARCHIVE: &str = "/v1/cluster/archive";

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
    /// Restore only `policy:NAME`, `role:NAME` or `token:ACCESSOR`, and no key; may be repeated. A dry run without it lists them
    #[arg(long, value_name = "OBJECT")]
    only: Vec<String>,
    /// Restore into this host, which has no running node and no data, instead of into a running cluster
    #[arg(long, conflicts_with_all = ["dry_run", "allow_cluster_change", "allow_datacenter_change", "only"])]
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
    /// Restore its access control even if the datacenter has another name. Policies for the former name stop applying
    #[arg(long)]
    pub(super) allow_datacenter_change: bool,
}

impl How {
    /// Returns the options that a suggested command repeats, each after a space. Another state needs a new confirmation.
    pub(super) fn repeated_options(self) -> String {
        let flags = [(self.allow_datacenter_change, " --allow-datacenter-change"), (self.dry_run, " --dry-run")];
        flags.into_iter().filter_map(|(is_given, flag)| is_given.then_some(flag)).collect()
    }
}

impl Restore {
    /// Returns the options without which a suggested command would change more than this one, or something else.
    fn repeated_options(&self) -> String {
        let option = |name: &str, value: &str| format!(" --{name} {}", shell::quoted(value));
        let mut options: String = self.only.iter().map(|object| option("only", object)).collect();
        options.extend(self.moment.of_cluster.as_ref().map(|id| option("of-cluster", id)));
        options.extend(self.empty_host.then_some(" --empty-host"));
        options.extend(self.config.as_ref().map(|file| option("config", &file.to_string_lossy())));
        options + &self.how.repeated_options()
    }

    /// Returns the options of `konsulctl cluster snapshot restore`.
    pub(crate) fn of_file(file: PathBuf, how: How) -> Self {
        Self {
            file: Location::Path(file),
            moment: Moment::default(),
            identity: Identity::default(),
            how,
            only: Vec::new(),
            empty_host: false,
            config: None,
            konsuld: Konsuld::default(),
        }
    }
}

pub(crate) async fn run(restore: Restore, context: &Context) -> anyhow::Result<Exit> {
    let options = &restore.repeated_options();
    let Restore { file, moment, identity, how, only, empty_host, config, konsuld } = restore;
    let mut then = None;
    let fetched;
    let readable = if moment.is_given() || file.is_directory(context).await? {
        let (identity, konsuld) = (&identity, &konsuld);
        // If all nodes are lost, there is no node to ask.
        let has_node = !empty_host;
        let source = Source { place: &file, identity, konsuld, has_node, is_moved: how.allow_cluster_change, options };
        let made = then.insert(moment.make(source, context).await?);
        context.output.note(&made.in_words());
        if let Some(earlier) = made.predecessor.as_ref().filter(|_| only.is_empty()) {
            earlier.check(&made.archive, options, konsuld, context)?;
        }
        &made.archive
    } else {
        fetched = file.fetch(context).await?.decrypted(&identity)?;
        &fetched
    };
    if empty_host {
        return into_empty_host(readable, config.as_deref(), &konsuld, context);
    }
    if !only.is_empty() {
        return Box::pin(restore_acl(readable, &only, how, context)).await;
    }
    if how.dry_run || !how.yes {
        let Some(what) = preview(readable, how, &konsuld, context).await? else { return Ok(Exit::Done) };
        let question = format!("Replace all keys in the cluster at {} by {what}?", context.client.servers()[0]);
        confirm(&question, "restoring replaces all keys in the cluster; use --yes to confirm it", context)?;
    }
    let restored = replace(readable, how, &konsuld, context).await?;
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
                let summary = summary::in_words(done);
                format!(
                    "restored {name} of index {}: {} keys in place of {}, at index {}{left_out}{services}{tenants}\n\
                     {summary}",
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

/// Replaces the state of the cluster without asking for confirmation.
pub(super) async fn replace(
    from: &Readable,
    how: How,
    konsuld: &Konsuld,
    context: &Context,
) -> anyhow::Result<Restored> {
    Ok(match from.format()? {
        Format::Konsul => Restored::Konsul(Box::new(Box::pin(send_whole(from, how, konsuld, context)).await?)),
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
        let mut notes = vec![summary::newest_write(&done.archive)];
        notes.extend(revived(done.tokens, &done.archive.created));
        notes.extend(summary::datacenter(&done.archive, &done.datacenter));
        let notes = notes.join("\n");
        format!(
            "{}\nRestored: {} is the only member of cluster {}, in epoch {}, from index {} on\n{notes}\n\n\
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
pub(super) async fn preview(
    readable: &Readable,
    how: How,
    konsuld: &Konsuld,
    context: &Context,
) -> anyhow::Result<Option<String>> {
    if readable.format()? == Format::Consul {
        if how.dry_run {
            let name = readable.name();
            return Err(usage(format!("{name} is in Consul's format, and --dry-run supports only Konsul's archives")));
        }
        return Ok(Some(format!("the state of index {}", consul::verify(readable)?.index)));
    }
    let would = Box::pin(send_whole(readable, How { dry_run: true, ..how }, konsuld, context)).await?;
    if !how.dry_run {
        if !how.yes {
            context.output.note(&summary::in_words(&would));
        }
        let keys = would.keys;
        return Ok(Some(format!("the {keys} keys of {} (now {})", would.archive.created, would.keys_before)));
    }
    context.output.result(&would, || {
        let left_out = left_out(would.keys_left_out);
        let summary = summary::in_words(&would);
        format!(
            "{}\nWould replace {} keys of cluster {} at index {} by {}{left_out}; nothing was changed\n{summary}",
            fields(&would.archive),
            would.keys_before,
            would.cluster_id,
            would.index,
            would.keys
        )
    })?;
    Ok(None)
}

/// Restores these policies, roles and tokens.
async fn restore_acl(archive: &Readable, only: &[String], how: How, context: &Context) -> anyhow::Result<Exit> {
    if archive.format()? == Format::Consul {
        return Err(usage(format!(
            "{} is in Consul's format, and --only supports only Konsul's archives",
            archive.name()
        )));
    }
    let path = || only.iter().fold(path::Path::new("/v1/cluster/archive/acl"), |path, name| path.with("only", name));
    let in_words = |answer: &AclRestoreAnswer| match (answer.restored.as_slice(), answer.dry_run) {
        ([], _) => "The cluster has them as in the archive; nothing was changed".to_owned(),
        (all, true) => format!("Would restore these, and keep everything else:\n{}", summary::objects(all)),
        (all, false) => format!("Restored these, and kept everything else:\n{}", summary::objects(all)),
    };
    if !how.dry_run && !how.yes {
        context.output.note(&in_words(&send(path(), archive, How { dry_run: true, ..how }, context).await?));
        confirm("Restore them?", "restoring changes permissions; use --yes to confirm it", context)?;
    }
    let answer: AclRestoreAnswer = send(path(), archive, how, context).await?;
    context.output.result(&answer, || in_words(&answer))
}

/// Sends an archive that replaces all keys. Adds the names of both datacenters, which a server before 0.5.0 does not return.
async fn send_whole(
    archive: &Readable,
    how: How,
    konsuld: &Konsuld,
    context: &Context,
) -> anyhow::Result<RestoreAnswer> {
    let mut answer: RestoreAnswer = send(ARCHIVE.into(), archive, how, context).await?;
    if answer.datacenter.is_empty() {
        let add_names = async {
            answer.archive.maker.datacenter = konsuld.inspect(archive)?.maker.datacenter;
            [answer.datacenter] = context.client.get::<[String; 1]>("/v1/catalog/datacenters").await?;
            anyhow::Ok(())
        };
        if let Err(error) = add_names.await {
            context.output.warn(&format!("Note: it is unknown whether the archive is of this datacenter: {error:#}"));
        }
    }
    Ok(answer)
}

async fn send<T: DeserializeOwned>(
    path: path::Path,
    archive: &Readable,
    how: How,
    context: &Context,
) -> anyhow::Result<T> {
    let path = path
        .flag("dry-run", how.dry_run)
        .flag("allow-cluster-change", how.allow_cluster_change)
        .flag("allow-datacenter-change", how.allow_datacenter_change);
    let file = archive.path();
    let length = std::fs::metadata(&file).with_context(|| format!("read {}", file.display()))?.len();
    let answer = upload(path, &file, length, context).await.map_err(refused)?;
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
        Some(404) => unmet(format!("{error}; the server needs version 0.5.0 or newer for --only")),
        Some(409) => unmet(error.to_string()),
        Some(_) | None => leaderless(error, ""),
    }
}

fn confirm(question: &str, refusal: &str, context: &Context) -> anyhow::Result<()> {
    anyhow::ensure!(prompt::is_confirmed(question, refusal, context.output)?, "not confirmed; nothing was restored");
    Ok(())
}
