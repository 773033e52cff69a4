//! `konsulctl snapshot get` and `diff`: print keys of an earlier time, and what has changed since. Only `--restore` writes to the cluster,
//! and it uses normal writes.

use super::{exact_command::ExactCommand, options::DecryptionKeyArgs, restore::omitted_keys_note};
use crate::{
    apply::plan::is_lock,
    backup::{
        archive::key_reader::{ArchivedKey, KeyReader},
        destination::location::BackupLocation,
        point_in_time::{PointInTime, RestoreSource, RestoredState},
        time_parser::{self, GivenTime},
    },
    client::path::Path,
    cmd::konsuld::KonsuldArgs,
    context::Context,
    exit::{Exit, precondition_error, usage_error},
    keys::{display, prefix::check_prefix, writes},
    output, precondition,
};
use anyhow::bail;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use konsul_api::{kv::KvEntry, number::to_u64, text::escape_multiline};
use serde::Serialize;
use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
};

const WRITE_BACK: &str = "To write exactly these earlier values back";
const LOCKS_NOTE: &str = "Note: the value of a lock names its holder, and an earlier one would name a former holder. To \
                          write it anyway, pass the output of `konsulctl snapshot get --raw` to `konsulctl kv put KEY -`";

/// The point in time to look at.
#[derive(Debug, Clone, clap::Args)]
#[group(id = "moment", required = true, multiple = false)]
struct TimeOrIndexArgs {
    /// Time of the state: "2026-12-20 14:02 UTC", "14:02" in local time, "10m ago"
    #[arg(long, value_name = "TIME", value_parser = time_parser::parse_given)]
    at: Option<GivenTime>,
    /// State after this log entry
    #[arg(long, value_name = "INDEX")]
    at_index: Option<u64>,
}

/// An earlier state of the cluster.
#[derive(Debug, clap::Args)]
struct PastStateArgs {
    /// Backup destination: the directory or bucket of `snapshot backup`
    #[arg(value_name = "WHERE")]
    destination: BackupLocation,
    #[command(flatten)]
    at: TimeOrIndexArgs,
    /// Id of the cluster, if the destination contains archives of several [default: this node's cluster]
    #[arg(long, value_name = "ID")]
    of_cluster: Option<String>,
    /// The recovery epoch to use, if the history has forked after a split brain
    #[arg(long, value_name = "EPOCH")]
    of_epoch: Option<u32>,
    #[command(flatten)]
    decryption_key: DecryptionKeyArgs,
    #[command(flatten)]
    konsuld: KonsuldArgs,
}

/// `konsulctl snapshot get`.
#[derive(Debug, clap::Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    past_state: PastStateArgs,
    /// The key; if it ends with a slash, all keys below it
    key: String,
    /// Print the value's bytes and nothing else, no final newline
    #[arg(long, conflicts_with_all = ["json", "restore"])]
    raw: bool,
    /// Write the earlier values back into the cluster, except into locks
    #[arg(long)]
    restore: bool,
    /// With --restore: write them even if the archive belongs to another cluster
    #[arg(long, requires = "restore")]
    allow_cluster_change: bool,
}

/// `konsulctl snapshot diff`.
#[derive(Debug, clap::Args)]
pub(crate) struct DiffArgs {
    #[command(flatten)]
    past_state: PastStateArgs,
    /// Only keys under this prefix, which ends with a slash
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// The later time
    #[arg(long, value_name = "TIME", default_value = "0s ago", value_parser = time_parser::parse_given)]
    and: GivenTime,
}

/// Maps each key to its value in base64 and its flags.
type ValuesByKey = BTreeMap<Vec<u8>, (String, u64)>;

/// The keys of an earlier point in time.
struct PastKeys {
    keys: ValuesByKey,
    /// The keys that existed only while a session held them.
    session_bound_keys: BTreeSet<Vec<u8>>,
    cluster_id: String,
    /// The user's command, for exactly this point in time.
    exact_command: ExactCommand,
}

impl PastKeys {
    fn collect(keys: KeyReader, state: &RestoredState) -> anyhow::Result<Self> {
        let mut then = Self {
            keys: ValuesByKey::new(),
            session_bound_keys: BTreeSet::new(),
            cluster_id: state.replay.archive.cluster_id.clone(),
            exact_command: ExactCommand::for_state(state),
        };
        for key in keys {
            let ArchivedKey { name, value_base64, flags, is_ephemeral } = key?;
            if is_ephemeral {
                then.session_bound_keys.insert(name.clone());
            }
            then.keys.insert(name, (value_base64, flags));
        }
        Ok(then)
    }
}

/// Returns the name of a key for tables and JSON.
fn display_key(key: &[u8]) -> String {
    std::str::from_utf8(key).map_or_else(|_| format!("base64:{}", STANDARD.encode(key)), str::to_owned)
}

impl PastStateArgs {
    /// Builds the state of a point in time.
    async fn state_at(&self, at: &TimeOrIndexArgs, context: &Context) -> anyhow::Result<RestoredState> {
        if let BackupLocation::Path(path) = &self.destination
            && path.is_file()
        {
            bail!("{} is a file; name the backup destination, the directory of `snapshot backup`", path.display());
        }
        let point = PointInTime {
            to_time: at.at,
            to_index: at.at_index,
            cluster_id: self.of_cluster.clone(),
            epoch: self.of_epoch,
        };
        let decryption_key = self.decryption_key.options();
        let konsuld = self.konsuld.runner();
        let source = RestoreSource::for_own_cluster(&self.destination, &decryption_key, &konsuld);
        let state = point.build_state(source, context).await?;
        context.output.note(&state.describe());
        Ok(state)
    }

    fn keys_of(&self, state: &RestoredState, prefix: &str) -> anyhow::Result<KeyReader> {
        KeyReader::start(&state.archive, prefix, &self.konsuld.runner())
    }
}

pub(super) async fn get(args: &GetArgs, context: &Context) -> anyhow::Result<Exit> {
    let state = args.past_state.state_at(&args.past_state.at, context).await?;
    let mut past = PastKeys::collect(args.past_state.keys_of(&state, &args.key)?, &state)?;
    if !args.names_prefix() {
        past.keys.retain(|key, _| *key == args.key.as_bytes());
    }
    if past.keys.is_empty() {
        bail!("{} did not exist at that time", args.key);
    }
    if args.restore {
        return write_back(args, past, context).await;
    }
    if !args.raw {
        past.exact_command.with("--restore").suggest(WRITE_BACK, context);
    }
    print_values(args, &past.keys, context)
}

impl GetArgs {
    fn names_prefix(&self) -> bool {
        self.key.ends_with('/') || self.key.is_empty()
    }
}

/// Writes earlier values into the cluster, except those of locks and of keys that belonged to a session.
async fn write_back(args: &GetArgs, past: PastKeys, context: &Context) -> anyhow::Result<Exit> {
    let PastKeys { mut keys, session_bound_keys, cluster_id, exact_command } = past;
    if !args.allow_cluster_change {
        check_same_cluster(&cluster_id, context).await?;
    }
    let count_before = keys.len();
    // Nothing would delete such a key again, and it may have another holder now.
    keys.retain(|key, _| !session_bound_keys.contains(key));
    let mut left_out = omitted_keys_note(to_u64(count_before - keys.len()));
    let path = Path::kv(&args.key).with_flag("recurse", args.names_prefix());
    let present: Vec<KvEntry> = context.client.list(path).await?;
    let mut lock_count = 0;
    // The value of a lock names its present holders.
    for lock in present.iter().filter(|entry| is_lock(entry)) {
        if keys.remove(lock.name()).is_some() {
            lock_count += 1;
        }
    }
    if lock_count > 0 {
        left_out += &format!("; {} left unchanged", output::count_with_noun(lock_count, "lock"));
        context.output.note(LOCKS_NOTE);
    }
    if keys.is_empty() {
        bail!("nothing was restored{left_out}");
    }
    let restored = restore_keys(&keys, &left_out, context).await;
    exact_command.suggest_if_failed(&restored, context);
    restored
}

/// Prints a single value by itself, and several as a table.
fn print_values(args: &GetArgs, keys: &ValuesByKey, context: &Context) -> anyhow::Result<Exit> {
    if keys.len() == 1
        && !context.output.is_json()
        && let Some((encoded, _flags)) = keys.values().next()
    {
        let value = STANDARD.decode(encoded)?;
        if args.raw {
            context.output.print_raw(&value)?;
        } else {
            context.output.print_line(display::escape_if_terminal(&value, escape_multiline))?;
        }
        return Ok(Exit::Done);
    }
    if args.raw {
        return Err(usage_error(format!("--raw prints one value, but {} has {} keys", args.key, keys.len())));
    }
    let by_name: BTreeMap<String, &(String, u64)> = keys.iter().map(|(key, entry)| (display_key(key), entry)).collect();
    let rows = by_name.iter().map(|(key, (encoded, _flags))| {
        output::row(&[key, &display::value_as_table_cell(&STANDARD.decode(encoded).unwrap_or_default())])
    });
    context.output.print_result(&by_name, || output::table(&["KEY", "VALUE"], rows))
}

/// Checks that the keys belong to the cluster to which they would be written.
async fn check_same_cluster(cluster_id: &str, context: &Context) -> anyhow::Result<()> {
    let ours = precondition::require_working_cluster(context).await?.cluster_id;
    if ours == cluster_id {
        return Ok(());
    }
    Err(precondition_error(format!(
        "the keys belong to cluster {cluster_id}, but this is cluster {ours}; nothing was written. To write them into this \
         cluster anyway, add --allow-cluster-change"
    )))
}

/// Writes these keys into the cluster. `left_out` explains why others are not among them.
async fn restore_keys(found: &ValuesByKey, left_out: &str, context: &Context) -> anyhow::Result<Exit> {
    let to_write = |(key, (value, flags)): (&Vec<u8>, &(String, u64))| {
        Ok(writes::KeyWrite { key: key.clone(), value_and_flags: Some((STANDARD.decode(value)?, *flags)), index: None })
    };
    let is_atomic = false;
    for batch in writes::split_into_batches(found.iter().map(to_write), writes::BATCH_WRITES_MAX) {
        writes::send(batch?, is_atomic, context).await?;
    }
    let names: Vec<String> = found.keys().map(|key| display_key(key)).collect();
    context
        .output
        .print_result(&names, || format!("restored: {}{left_out}", output::count_with_noun(to_u64(names.len()), "key")))
}

/// The change of a key.
#[derive(Debug, Serialize)]
struct ChangedKey {
    key: String,
    change: &'static str,
}

/// Prints the keys that differ between two points in time, and suggests a command for exactly the earlier state.
pub(super) async fn diff(args: &DiffArgs, context: &Context) -> anyhow::Result<Exit> {
    check_prefix(&args.prefix)?;
    let past = &args.past_state;
    let before = past.state_at(&past.at, context).await?;
    let after = past.state_at(&TimeOrIndexArgs { at: Some(args.and), at_index: None }, context).await?;
    let changes = changed_keys(past.keys_of(&before, &args.prefix)?, past.keys_of(&after, &args.prefix)?)?;
    ExactCommand::for_state(&before).diff_as_get(&args.prefix).with("--restore").suggest(WRITE_BACK, context);
    let row = |change: &ChangedKey| output::row(&[&change.change, &change.key]);
    context.output.print_result(&changes, || output::table(&["CHANGE", "KEY"], changes.iter().map(row)))
}

/// Compares two sorted lists of keys while they are read, so that only the changes are in memory.
fn changed_keys<I: Iterator<Item = anyhow::Result<ArchivedKey>>>(
    mut before: I,
    mut after: I,
) -> anyhow::Result<Vec<ChangedKey>> {
    let mut changes = Vec::new();
    let mut record = |key: &ArchivedKey, change| changes.push(ChangedKey { key: display_key(&key.name), change });
    let mut next_old = before.next().transpose()?;
    let mut next_new = after.next().transpose()?;
    while let (Some(old), Some(new)) = (&next_old, &next_new) {
        let order = old.name.cmp(&new.name);
        match order {
            Ordering::Less => record(old, "deleted"),
            Ordering::Greater => record(new, "created"),
            Ordering::Equal if old.value_base64 != new.value_base64 || old.flags != new.flags => record(new, "changed"),
            Ordering::Equal => {}
        }
        if order.is_le() {
            next_old = before.next().transpose()?;
        }
        if order.is_ge() {
            next_new = after.next().transpose()?;
        }
    }
    for old in next_old.map(Ok).into_iter().chain(before) {
        record(&old?, "deleted");
    }
    for new in next_new.map(Ok).into_iter().chain(after) {
        record(&new?, "created");
    }
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns keys that are written as a name, a value and flags of one character each. `!` is a failure.
    fn keys(text: &str) -> impl Iterator<Item = anyhow::Result<ArchivedKey>> {
        text.split_whitespace().map(|word| {
            let &[name, value, flags] = word.as_bytes() else { bail!("the reader has failed") };
            Ok(ArchivedKey {
                name: vec![name],
                value_base64: value.to_string(),
                flags: flags.into(),
                is_ephemeral: false,
            })
        })
    }

    #[test]
    fn a_diff_lists_each_change_in_key_order() {
        for (before, after, expected) in [
            ("", "", ""),
            ("ax0 bx0", "ax0 bx0", ""),
            ("ax0 bx0 cx0", "ay0 bx1 cx0", "a changed, b changed"),
            ("ax0 cx0 ex0 fx0", "bx0 cx0 dx0", "a deleted, b created, d created, e deleted, f deleted"),
            ("ax0", "ax0 bx0 cx0", "b created, c created"),
        ] {
            let changes = changed_keys(keys(before), keys(after)).expect("changes");
            let shown: Vec<_> = changes.iter().map(|ChangedKey { key, change }| format!("{key} {change}")).collect();
            assert_eq!(shown.join(", "), expected);
        }
    }

    #[test]
    fn a_diff_fails_if_either_list_is_incomplete() {
        for incomplete in ["!", "ax0 !", "ax0 cx0 dx0 !"] {
            assert!(changed_keys(keys(incomplete), keys("ax0 bx0")).is_err(), "{incomplete}");
            assert!(changed_keys(keys("ax0 bx0"), keys(incomplete)).is_err(), "{incomplete}");
        }
    }
}
