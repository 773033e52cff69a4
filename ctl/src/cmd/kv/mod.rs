//! `konsulctl kv`: reads and writes keys.

mod export;
mod forget;
mod history;
mod import;
mod key;
mod list;
mod undo;
mod undoable;
mod watch;

use crate::{
    client::{ApiRequest, ApiResponse, path::Path},
    context::Context,
    exit::{Exit, usage_error},
    file,
    keys::display::{escape_if_terminal, value_as_table_cell},
    keys::entries::JsonObjectReader,
    keys::prefix::check_prefix,
    output::{self, Cell, long_list::LongList},
    terminal::prompt::YesArg,
};
use anyhow::{Context as _, bail};
use bytes::Bytes;
use hyper::StatusCode;
use key::{Key, note_if_not_normalized};
use konsul_api::{kv::KvEntry, number::to_u64, text};
use list::ListQuery;
use serde::de::IgnoredAny;
use std::io::{self, IsTerminal as _};
use undoable::{MutationKind, WriteOutcome};

/// `konsulctl kv …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum KvCommand {
    /// Print the value of a key
    Get(GetArgs),
    /// Write a key
    Put(PutArgs),
    /// Delete a key, or everything under a prefix
    Delete(DeleteArgs),
    /// List the keys under a prefix
    #[command(after_help = "Examples:\n  konsulctl kv list\n  konsulctl kv list app/ --separator /")]
    List {
        /// Only keys under this prefix, which ends with a slash
        #[arg(default_value = "", hide_default_value = true, value_parser = Key::parser())]
        prefix: Key,
        /// List keys only up to the first separator after the prefix, like a directory
        #[arg(long, value_name = "S")]
        separator: Option<String>,
        #[command(flatten)]
        consistency: ConsistencyArgs,
    },
    /// Write a key if it has not changed since the given index
    Cas(CasArgs),
    /// Show who changed a key, and its previous values
    History(history::HistoryArgs),
    /// Restore the value from before the last change
    Undo(undo::UndoArgs),
    /// Remove old values from the history
    Forget(forget::ForgetArgs),
    /// Print changes as they happen
    Watch(watch::WatchArgs),
    /// Write the keys under a prefix to a file
    Export(export::ExportArgs),
    /// Read keys from a file written by `kv export` or `consul kv export`
    Import(import::ImportArgs),
}

/// How fresh a read must be.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ConsistencyArgs {
    /// Read this node's local state, which may be stale but works without a leader
    #[arg(long, conflicts_with_all = ["consistent", "leader"])]
    stale: bool,
    /// Have a quorum confirm the leader before the read [default]
    #[arg(long, conflicts_with = "leader")]
    consistent: bool,
    /// Trust the leader's clock instead, which saves a round trip
    #[arg(long)]
    leader: bool,
}

impl ConsistencyArgs {
    pub(crate) fn add_to(self, path: Path) -> Path {
        path.with_flag("stale", self.stale).with_flag("consistent", self.consistent).with_flag("leader", self.leader)
    }
}

/// `konsulctl kv get`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Exit code 1 if there is no such key.\n\n\
    Examples:\n  konsulctl kv get app/color\n  konsulctl kv get app/ --recurse\n  \
    konsulctl kv get logo.png --raw > logo.png\n  konsulctl kv get app/ --keys --separator /")]
pub(crate) struct GetArgs {
    /// The key; with --recurse or --keys a prefix
    #[arg(required_unless_present_any = ["recurse", "keys"], value_parser = Key::parser())]
    key: Option<Key>,
    /// Print the value's bytes and nothing else, no final newline
    #[arg(long, conflicts_with_all = ["json", "recurse", "keys", "detailed"])]
    raw: bool,
    /// Print the value with its index, flags and other properties
    #[arg(long, conflicts_with_all = ["recurse", "keys"])]
    detailed: bool,
    /// Print every entry under the prefix, which ends with a slash
    #[arg(long, conflicts_with = "keys")]
    recurse: bool,
    /// Print the keys under the prefix
    #[arg(long)]
    keys: bool,
    /// List keys only up to the first separator after the prefix, like a directory
    #[arg(long, value_name = "S", requires = "keys")]
    separator: Option<String>,
    #[command(flatten)]
    consistency: ConsistencyArgs,
}

/// `konsulctl kv put`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  konsulctl kv put app/color blue\n  konsulctl kv put app/config @config.json\n  \
    date | konsulctl kv put app/started -\n  konsulctl kv put app/flag '' --flags 42")]
pub(crate) struct PutArgs {
    /// The key
    #[arg(value_parser = Key::parser())]
    key: Key,
    /// The value, @FILE to read it from a file, or - to read stdin [default: empty, unless the key has a value]
    #[arg(allow_hyphen_values = true)]
    value: Option<String>,
    /// A number that is stored with the value [default: 0]
    #[arg(long, value_name = "N")]
    flags: Option<u64>,
}

/// `konsulctl kv delete`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  konsulctl kv delete app/color\n  konsulctl kv delete app/ --recurse\n  \
    konsulctl kv delete app/color --cas 17\n  konsulctl kv delete --all")]
pub(crate) struct DeleteArgs {
    /// The key; with --recurse a prefix
    #[arg(required_unless_present = "all", value_parser = Key::parser())]
    key: Option<Key>,
    /// Delete every key under the prefix, which ends with a slash
    #[arg(long, conflicts_with = "cas")]
    recurse: bool,
    /// Delete every key of the cluster
    #[arg(long, conflicts_with = "cas")]
    all: bool,
    /// Delete it only if its modify index is this one; exit code 1 otherwise
    #[arg(long, value_name = "INDEX")]
    cas: Option<u64>,
    /// Remove the old values from the history as well
    #[arg(long)]
    forget: bool,
    #[command(flatten)]
    confirmation: YesArg,
}

/// `konsulctl kv cas`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Exit code 1 if the key has changed in the meantime.\n\n\
                        Examples:\n  konsulctl kv cas app/color green --index 17\n  \
                        konsulctl kv cas app/lock me --index 0   # only if absent")]
pub(crate) struct CasArgs {
    /// The key
    #[arg(value_parser = Key::parser())]
    key: Key,
    /// The value, @FILE to read it from a file, or - to read stdin
    #[arg(allow_hyphen_values = true)]
    value: String,
    /// The expected modify index; 0: the key must not exist
    #[arg(long, value_name = "N")]
    index: u64,
    /// A number that is stored with the value
    #[arg(long, default_value_t = 0, value_name = "N")]
    flags: u64,
}

pub(crate) async fn run(kv: KvCommand, context: &Context) -> anyhow::Result<Exit> {
    match kv {
        KvCommand::Get(get) => run_get(&get, context).await,
        KvCommand::Put(put) => run_put(&put, context).await,
        KvCommand::Delete(delete) => run_delete(&delete, context).await,
        KvCommand::List { prefix, separator, consistency } => {
            list::run(&ListQuery { prefix: &prefix, separator: separator.as_deref(), consistency }, context).await
        }
        KvCommand::Cas(cas) => run_cas(&cas, context).await,
        KvCommand::History(show) => history::run(&show, context).await,
        KvCommand::Undo(undo) => undo::run(&undo, context).await,
        KvCommand::Forget(forget) => forget::run(&forget, context).await,
        KvCommand::Watch(watch) => watch::run(&watch, context).await,
        KvCommand::Export(export) => export::run(&export, context).await,
        KvCommand::Import(import) => import::run(&import, context).await,
    }
}

async fn run_get(get: &GetArgs, context: &Context) -> anyhow::Result<Exit> {
    let key = &get.key.clone().unwrap_or_default();
    let consistency = get.consistency;
    if get.keys {
        return list::run(&ListQuery { prefix: key, separator: get.separator.as_deref(), consistency }, context).await;
    }
    if get.recurse {
        return run_get_tree(key, consistency, context).await;
    }
    let path = consistency.add_to(Path::kv(key.require_non_empty()?));
    if get.raw {
        let Some(response) = get_optional(context, &path.with_flag("raw", true)).await? else {
            bail!(not_found_message(key))
        };
        context.output.print_raw(&response.bytes().await?)?;
        return Ok(Exit::Done);
    }
    let Some(entry) = fetch_entry(context, path).await? else { bail!(not_found_message(key)) };
    if context.output.is_json() {
        context.output.print_json(&entry)?;
    } else if get.detailed {
        context.output.print_line(describe_entry(&entry))?;
    } else {
        context.output.print_line(escape_if_terminal(&entry.value, text::escape_multiline))?;
    }
    Ok(Exit::Done)
}

fn not_found_message(key: &Key) -> String {
    if key.as_ref().ends_with(b"/") && key.normalized_if_different().is_none() {
        return format!("no such key: {key}; use --recurse for all keys under this prefix");
    }
    format!("no such key: {key}{}", key.not_found_hint())
}

async fn run_get_tree(prefix: &Key, consistency: ConsistencyArgs, context: &Context) -> anyhow::Result<Exit> {
    check_prefix(prefix)?;
    let path = consistency.add_to(Path::kv(prefix)).with_flag("recurse", true);
    let mut list = LongList::start(context.output, &["KEY", "INDEX", "FLAGS", "VALUE"])?;
    let mut objects = JsonObjectReader::default();
    if let Some(mut response) = get_optional(context, &path).await? {
        while let Some(chunk) = response.chunk().await? {
            objects.push(&chunk);
            while let Some(entry) = objects.next::<KvEntry>().context("read the server's response")? {
                list.push(&entry, || entry_row(&entry))?;
            }
        }
        objects.check_complete().context("the server's response is incomplete")?;
    }
    if objects.count() == 0 {
        note_if_not_normalized(prefix, context);
    }
    list.finish()?;
    Ok(Exit::Done)
}

fn entry_row(entry: &KvEntry) -> Vec<Cell> {
    let key = text::escape_single_line(entry.name());
    output::row(&[&key, &entry.modify_index, &entry.flags, &value_as_table_cell(&entry.value)])
}

async fn run_put(put: &PutArgs, context: &Context) -> anyhow::Result<Exit> {
    let key = put.key.require_non_empty()?;
    let given = match &put.value {
        Some(given) => given.as_str(),
        None => value_when_omitted(put, context).await?,
    };
    reject_likely_typo(key, context).await?;
    let path = Path::kv(key).with_param("flags", &put.flags.unwrap_or_default());
    if !send_write(key, given, path, context).await? {
        bail!("{key} was not written");
    }
    context.output.print_result(&true, || format!("written: {key}"))
}

/// Writes a value that is given in the notation of the command line. Returns whether the write was applied.
async fn send_write(key: &Key, given: &str, path: Path, context: &Context) -> anyhow::Result<bool> {
    let value = read_value_argument(given)?;
    let request = |path| ApiRequest::put(path).bytes(value.clone());
    let action = format!("Replace the value of {key}");
    Ok(undoable::send(MutationKind::Write, key, Some(&action), request, path, context).await?.is_applied)
}

/// Returns the empty value, or an error if that would replace a value. Stdin is not read, because it may belong to another command.
async fn value_when_omitted(put: &PutArgs, context: &Context) -> anyhow::Result<&'static str> {
    let key = &put.key;
    if fetch_entry(context, Path::kv(key)).await?.is_none_or(|old| old.value.is_empty()) {
        if !io::stdin().is_terminal() {
            let note = format!("{key} gets an empty value, because none is given; to read the value from stdin, use -");
            context.output.note(&note);
        }
        return Ok("");
    }
    let text = format!(
        "no value is given, and {key} would lose its current value; run `konsulctl kv put {key} VALUE`, or `konsulctl \
         kv put {key} ''` for an empty one"
    );
    Err(usage_error(text))
}

/// Returns an error if the key does not exist and clients of Consul could not name it, because that is probably a typing error.
async fn reject_likely_typo(key: &Key, context: &Context) -> anyhow::Result<()> {
    if key.normalized_if_different().is_some() && fetch_entry(context, Path::kv(key)).await?.is_none() {
        bail!("the key {key} does not exist, and clients of Consul cannot use such a name{}", key.not_found_hint());
    }
    Ok(())
}

async fn run_delete(delete: &DeleteArgs, context: &Context) -> anyhow::Result<Exit> {
    let key = &delete.key.clone().unwrap_or_default();
    if delete.all || delete.recurse {
        return run_delete_tree(key, delete, context).await;
    }
    reject_likely_typo(key.require_non_empty()?, context).await?;
    // The API also confirms the deletion of a key that does not exist. With `--forget`, such a key may still have a history.
    let was_missing = !delete.forget && fetch_entry(context, Path::kv(key)).await?.is_none();
    let path = Path::kv(key).with_optional_param("cas", delete.cas);
    let outcome = send_deletion(MutationKind::Delete, key, &format!("Delete {key}"), path, delete, context).await?;
    if !outcome.is_applied {
        bail!("{key} was not deleted: {}", describe_modify_index(context, key).await?);
    }
    forget_deleted_values(key, delete, context).await?;
    context.output.print_result(&true, || {
        if was_missing {
            format!("no such key: {key}; to delete the keys under a prefix, add --recurse")
        } else {
            format!("deleted: {key}")
        }
    })
}

/// Deletes a key or a tree. With `--forget`, the old values are not wanted.
async fn send_deletion(
    kind: MutationKind,
    key: &Key,
    what: &str,
    path: Path,
    delete: &DeleteArgs,
    context: &Context,
) -> anyhow::Result<WriteOutcome> {
    if delete.forget {
        delete.confirmation.confirm(&format!("{what} permanently, with all old values?"), context.output)?;
        return Ok(WriteOutcome {
            is_applied: context.client.send_for_json(&ApiRequest::delete(path)).await?,
            is_undoable: false,
        });
    }
    let action = (!delete.confirmation.yes).then_some(what);
    undoable::send(kind, key, action, ApiRequest::delete, path, context).await
}

/// Removes the old values if the command line asks for it.
async fn forget_deleted_values(key: &Key, delete: &DeleteArgs, context: &Context) -> anyhow::Result<()> {
    if !delete.forget {
        return Ok(());
    }
    let forgotten = forget::forget_old_values(key, delete.all || delete.recurse, None, context).await;
    forgotten.context("deleted, but the history still has the old values; run `konsulctl kv forget`")
}

async fn run_delete_tree(prefix: &Key, delete: &DeleteArgs, context: &Context) -> anyhow::Result<Exit> {
    let all = delete.all;
    match (all, prefix.is_empty()) {
        (true, false) => {
            return Err(usage_error(format!(
                "--all deletes every key, not only those under {prefix}; use one of them"
            )));
        }
        (false, true) => {
            return Err(usage_error("the prefix is empty, so every key would be deleted; use --all to confirm this"));
        }
        (true, true) | (false, false) => check_prefix(prefix)?,
    }
    // The server does not return a count. A key that is created after this count is deleted as well.
    let keys: Vec<IgnoredAny> = context.client.list(Path::kv(prefix).with_flag("keys", true)).await?;
    let count = output::count_with_noun(to_u64(keys.len()), "key");
    let subject = if all { count } else { format!("{count} under {prefix}") };
    let path = Path::kv(prefix).with_flag("recurse", true);
    let sent =
        send_deletion(MutationKind::DeleteTree, prefix, &format!("Delete {subject}"), path, delete, context).await?;
    if !sent.is_applied {
        bail!("the keys under {prefix} were not deleted");
    }
    forget_deleted_values(prefix, delete, context).await?;
    if keys.is_empty() {
        note_if_not_normalized(prefix, context);
    } else if sent.is_undoable {
        let place = context.client.datacenter().map(|name| format!(" on a host of {name}")).unwrap_or_default();
        context.output.note(&format!("to restore them, run `konsulctl kv undo '{prefix}' --recurse`{place}"));
    }
    context.output.print_result(&true, || format!("deleted {subject}"))
}

async fn run_cas(cas: &CasArgs, context: &Context) -> anyhow::Result<Exit> {
    let key = cas.key.require_non_empty()?;
    reject_likely_typo(key, context).await?;
    let path = Path::kv(key).with_param("flags", &cas.flags).with_param("cas", &cas.index);
    if !send_write(key, &cas.value, path, context).await? {
        bail!("{key} was not written: {}", describe_modify_index(context, key).await?);
    }
    context.output.print_result(&true, || format!("written: {key}"))
}

/// Describes the current index of a key, after a conditional change has failed.
async fn describe_modify_index(context: &Context, key: &Key) -> anyhow::Result<String> {
    Ok(match fetch_entry(context, Path::kv(key)).await? {
        Some(entry) => format!("its current index is {}", entry.modify_index),
        None => "it does not exist".to_owned(),
    })
}

async fn fetch_entry(context: &Context, path: Path) -> anyhow::Result<Option<KvEntry>> {
    Ok(context.client.list(path).await?.pop())
}

/// Returns the response, or `None` if nothing was found. It may omit entries that the client's token may not read.
async fn get_optional<'a>(context: &'a Context, path: &Path) -> anyhow::Result<Option<ApiResponse<'a>>> {
    let response = context.client.send_allowing_status(&ApiRequest::get(path.clone()), StatusCode::NOT_FOUND).await?;
    Ok(unless_not_found(response))
}

/// Like [`get_optional`], but fails if the server has omitted entries.
async fn get_optional_unfiltered<'a>(context: &'a Context, path: &Path) -> anyhow::Result<Option<ApiResponse<'a>>> {
    let response = context.client.send_allowing_status(&ApiRequest::get(path.clone()), StatusCode::NOT_FOUND).await?;
    Ok(unless_not_found(response.require_unfiltered()?))
}

fn unless_not_found(response: ApiResponse<'_>) -> Option<ApiResponse<'_>> {
    if response.status == StatusCode::NOT_FOUND { None } else { Some(response) }
}

/// Reads a value in the notation of the command line.
fn read_value_argument(given: &str) -> anyhow::Result<Bytes> {
    Ok(match given.strip_prefix('@') {
        Some(path) => Bytes::from(file::read(path)?),
        None if given == "-" => Bytes::from(file::read("-")?),
        None => Bytes::copy_from_slice(given.as_bytes()),
    })
}

fn describe_entry(entry: &KvEntry) -> String {
    let mut pairs = vec![
        ("Key", text::escape_single_line(entry.name())),
        ("Flags", entry.flags.to_string()),
        ("Create index", entry.create_index.to_string()),
        ("Modify index", entry.modify_index.to_string()),
        ("Lock index", entry.lock_index.to_string()),
    ];
    if let Some(holder) = &entry.session {
        pairs.push(("Locked by", holder.clone()));
    }
    pairs.push(("Bytes", entry.value.len().to_string()));
    pairs.push(("Value", text::escape_multiline(&entry.value)));
    output::format_fields(&pairs)
}
