//! `konsulctl kv watch`: prints each change on a line, using blocking queries.
//!
//! The watch is level-triggered: it prints the difference between two states. Several quick changes of a key may become one line, but the
//! last state is always printed. After a failure, the watch prints a note and retries with growing pauses.

use super::{
    ConsistencyArgs,
    key::{Key, note_if_not_normalized},
};
use crate::{
    client::{is_transient, path::Path},
    context::Context,
    exit::Exit,
    feed::{self, BLOCKING_WAIT, RETRY_DELAY_MIN, decode_or_default},
    host::interrupt,
    keys::display::{escape_if_terminal, value_as_table_cell},
    keys::prefix::check_prefix,
    output::ApiNameCell,
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use konsul_api::{kv::KvEntry, text};
use serde::Serialize;
use std::{borrow::Cow, collections::BTreeMap};

/// `konsulctl kv watch`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Prints the current entries, then each change until Ctrl-C; with --json one object per line.\n\n\
                  Examples:\n  konsulctl kv watch app/color\n  konsulctl kv watch --prefix app/ --json\n  \
                  konsulctl kv watch app/ready --once   # wait for the next change"
)]
pub(crate) struct WatchArgs {
    /// The key
    #[arg(required_unless_present = "prefix", conflicts_with = "prefix", value_parser = Key::parser())]
    key: Option<Key>,
    /// Watch every key under this prefix, which ends with a slash
    #[arg(long, value_name = "P", value_parser = Key::parser())]
    prefix: Option<Key>,
    /// Omit entries that the token may not read, instead of ending with an error
    #[arg(long)]
    partial: bool,
    /// End after the next change
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    consistency: ConsistencyArgs,
}

/// The kind of line that is printed for a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum KeyEventKind {
    /// The key existed when the watch began.
    Present,
    Set,
    Deleted,
}

/// A line of `--json`. Fields are `null` if the key no longer exists.
#[derive(Debug, Serialize)]
struct JsonEventLine<'a> {
    event: KeyEventKind,
    key: Cow<'a, str>,
    /// The key in base64, if it is not text.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    value: Option<String>,
    flags: Option<u64>,
    index: Option<u64>,
}

pub(super) async fn run(watch: &WatchArgs, context: &Context) -> anyhow::Result<Exit> {
    if let Some(prefix) = &watch.prefix {
        check_prefix(prefix)?;
    }
    interrupt::succeed_on_ctrl_c(Box::pin(follow(watch, context))).await
}

/// Prints the present entries, and then each change. A transient error is retried, except in the first read.
async fn follow(watch: &WatchArgs, context: &Context) -> anyhow::Result<Exit> {
    let mut seen: BTreeMap<Vec<u8>, u64> = BTreeMap::new();
    // `None` before the first read, and `Some(0)` after an error, so that the next read returns at once.
    let mut index = None;
    let mut pause = RETRY_DELAY_MIN;
    loop {
        let (entries, next) = match poll_entries(watch, context, index.unwrap_or(0)).await {
            Ok(found) => found,
            Err(e) if index.is_none() || !is_transient(&e) => return Err(e),
            Err(e) => {
                feed::back_off(&mut pause, &e.context("watch"), context).await;
                // A recovery may have discarded the write with this index.
                index = Some(0);
                continue;
            }
        };
        // The first read after an error does not reset the pause: an agent may serve it from its cache while the outage continues.
        let follows_error = index == Some(0);
        if !follows_error {
            pause = RETRY_DELAY_MIN;
        }
        let is_first = index.is_none();
        if is_first {
            note_likely_mistakes(watch, &entries, context);
        }
        let changed = print_changes(&mut seen, &entries, is_first, context)?;
        if watch.once && changed && !is_first {
            return Ok(Exit::Done);
        }
        index = Some(next);
    }
}

/// Prints a note if the first entries or the key suggest that the user meant other keys.
fn note_likely_mistakes(watch: &WatchArgs, entries: &[KvEntry], context: &Context) {
    if entries.is_empty() {
        for key in watch.key.iter().chain(&watch.prefix) {
            note_if_not_normalized(key, context);
        }
    }
    if let Some(key) = &watch.key
        && key.as_ref().ends_with(b"/")
    {
        context
            .output
            .note(&format!("Note: this watches only the key {key}; for the keys under it, use --prefix {key}"));
    }
}

/// Returns the current entries, as soon as the index has passed `after`.
async fn poll_entries(watch: &WatchArgs, context: &Context, after: u64) -> anyhow::Result<(Vec<KvEntry>, u64)> {
    let path = match (&watch.key, &watch.prefix) {
        (Some(key), _) => Path::kv(key),
        (None, prefix) => Path::kv(&prefix.clone().unwrap_or_default()).with_flag("recurse", true),
    };
    // If the token loses a permission during the watch, the missing keys would look deleted.
    let (body, index) =
        feed::blocking_query(&watch.consistency.add_to(path), after, BLOCKING_WAIT, !watch.partial, context).await?;
    Ok((decode_or_default(&body)?, index))
}

/// Prints how `entries` differ from `seen`, the modify index of each key at the previous call, and then updates `seen`. Returns whether
/// there was a difference.
fn print_changes(
    seen: &mut BTreeMap<Vec<u8>, u64>,
    entries: &[KvEntry],
    is_first: bool,
    context: &Context,
) -> anyhow::Result<bool> {
    let now: BTreeMap<&[u8], &KvEntry> = entries.iter().map(|e| (e.name(), e)).collect();
    let mut changed = false;
    for key in seen.keys().filter(|key| !now.contains_key(key.as_slice())) {
        changed = true;
        print(KeyEventKind::Deleted, key, None, context)?;
    }
    let event = if is_first { KeyEventKind::Present } else { KeyEventKind::Set };
    for (key, entry) in now.iter().filter(|(key, entry)| seen.get(**key) != Some(&entry.modify_index)) {
        changed = true;
        print(event, key, Some(entry), context)?;
    }
    *seen = now.iter().map(|(key, entry)| (key.to_vec(), entry.modify_index)).collect();
    Ok(changed)
}

fn print(event: KeyEventKind, key: &[u8], entry: Option<&KvEntry>, context: &Context) -> anyhow::Result<()> {
    if context.output.is_json() {
        let value = entry.map(|e| STANDARD.encode(&e.value));
        let key_base64 = std::str::from_utf8(key).is_err().then(|| STANDARD.encode(key));
        let flags = entry.map(|e| e.flags);
        let index = entry.map(|e| e.modify_index);
        let line = JsonEventLine { event, key: String::from_utf8_lossy(key), key_base64, value, flags, index };
        return context.output.print_json_line(&line);
    }
    let word = format!("{} ", ApiNameCell(event));
    let key = escape_if_terminal(key, text::escape_single_line);
    let rest = match entry {
        Some(entry) => format!(" {} {}", entry.modify_index, value_as_table_cell(&entry.value)),
        None => String::new(),
    };
    context.output.print_line([word.as_bytes(), &key, rest.as_bytes()].concat())
}
