//! `konsulctl kv undo`: writes the value that a key had before its last change, or all keys that a deletion removed.
//!
//! Both are ordinary writes that only apply if no other client changed the key meanwhile.

use super::{
    fetch_entry,
    history::{fetch, no_history_message},
    key::Key,
};
use crate::{
    client::{ApiRequest, path::Path},
    context::Context,
    exit::Exit,
    keys::{
        display::{describe_writer, format_time},
        prefix::check_prefix,
        writes::{BATCH_WRITES_MAX, KeyWrite, send, split_into_batches},
    },
    output::{count_with_noun, difference::diff_lines},
    terminal::prompt,
};
use anyhow::{Context as _, bail};
use konsul_api::{
    audit::{AuditRow, DeletedPrefixes},
    history::{AuthorKind, ChangeKind, History, KeyChange, OldValue},
    kv::KvEntry,
    number::to_u64,
    time::{millis, rfc3339},
};
use std::{collections::HashSet, time::Duration};

/// The audit has its row of a deletion within this time.
const AUDIT_DELAY_MAX: Duration = Duration::from_secs(30);
/// The parts of one large deletion follow each other within this time.
const DELETION_PART_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Changes in one response of the server.
const PAGE_SIZE: &str = "1000";

/// `konsulctl kv undo`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Exit code 1 if there is no old value, or if the key changes at the same time.\n\n\
    Examples:\n  konsulctl kv undo app/color\n  konsulctl kv undo app/color --to 57   # an index of `kv history app/color`\n  \
    konsulctl kv undo app/ --recurse --yes")]
pub(crate) struct UndoArgs {
    /// The key; with --recurse a prefix
    #[arg(value_parser = Key::parser())]
    key: Key,
    /// Restore every key that the last deletion under the prefix removed
    #[arg(long)]
    recurse: bool,
    /// Restore the value from before the change with this index
    #[arg(long, value_name = "INDEX", conflicts_with = "recurse")]
    to: Option<u64>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(undo: &UndoArgs, context: &Context) -> anyhow::Result<Exit> {
    if undo.recurse { undo_deletion(undo, context).await } else { undo_change(undo, context).await }
}

fn is_confirmed(undo: &UndoArgs, prompt: &str, context: &Context) -> anyhow::Result<bool> {
    Ok(undo.yes || prompt::ask_confirmation(prompt, "use --yes to confirm the change", context.output)?)
}

async fn undo_change(undo: &UndoArgs, context: &Context) -> anyhow::Result<Exit> {
    let key = undo.key.require_non_empty()?;
    // Read before the history, so that a change in between makes the write fail.
    let now = fetch_entry(context, Path::kv(key)).await?;
    let history = fetch(key, context).await?;
    let change = change_to_undo(undo, now.as_ref(), &history)?;
    let Some(old @ OldValue { value: Some(value), .. }) = &change.old else {
        bail!(explain_no_old_value(undo, now.as_ref(), change));
    };
    if matches_old_value(now.as_ref(), old) {
        bail!("{key} already has its old value");
    }
    for line in diff_lines(now.as_ref().map(|now| now.value.as_slice()), value) {
        context.output.note(&line);
    }
    if !is_confirmed(undo, &format!("Restore the value that {key} had before {}?", describe(change)), context)? {
        bail!("{key} was not changed");
    }
    let index = now.map_or(0, |now| now.modify_index);
    let path = Path::kv(key).with_param("cas", &index).with_param("flags", &old.flags).with_flag("undo", true);
    let is_written: bool = context.client.send_for_json(&ApiRequest::put(path).bytes(value.clone())).await?;
    if !is_written {
        bail!("{key} was not changed, because another client changed it at the same time");
    }
    context.output.print_result(&true, || format!("{key} was reverted to its value of {}", format_time(old.time)))
}

/// Returns the change that the command line names, or the last one. The last one is refused if it was an undo itself: of two operators who
/// undo a mistake at the same time, the second one would make it again.
fn change_to_undo<'h>(undo: &UndoArgs, now: Option<&KvEntry>, history: &'h History) -> anyhow::Result<&'h KeyChange> {
    let key = &undo.key;
    let changes = &history.changes;
    let Some(last) = changes.first() else {
        bail!(
            "{}{}",
            no_history_message(key),
            history.why_not.as_ref().map(|why| format!(": {why}")).unwrap_or_default()
        );
    };
    if let Some(index) = undo.to {
        let found = changes.iter().find(|change| change.index == index);
        return found.with_context(|| format!("{} with the index {index}", no_history_message(key)));
    }
    let others = format!("`konsulctl kv history {key}` shows older values, and --to INDEX restores one");
    if now.is_none() && last.kind != ChangeKind::Deleted {
        bail!(
            "{key} does not exist, and its last value was not kept; {others}. If a restore removed the key, \
             `konsulctl audit` shows when, and `konsulctl snapshot get WHERE {key} --at TIME` reads its value from before"
        );
    }
    if last.undo {
        bail!("{} has already restored an older value of {key}; {others}", describe(last));
    }
    if last.merged {
        bail!("the value of {key} before its last write was not kept, because quick writes were merged; {others}");
    }
    Ok(last)
}

/// Returns whether the key has this value and these flags.
fn matches_old_value(now: Option<&KvEntry>, old: &OldValue) -> bool {
    now.is_some_and(|now| now.flags == old.flags && old.value.as_ref() == Some(&now.value))
}

/// Names a change in a sentence.
fn describe(change: &KeyChange) -> String {
    format!("the change of {} ({})", format_time(change.time), describe_writer(&change.writer))
}

/// Explains why there is no value from before a change.
fn explain_no_old_value(undo: &UndoArgs, now: Option<&KvEntry>, change: &KeyChange) -> String {
    let key = &undo.key;
    if change.kind != ChangeKind::Created {
        let why = format!("the value of {key} before {} was not kept", describe(change));
        if change.writer.kind != AuthorKind::Restore {
            return why;
        }
        let before = change.index.saturating_sub(1);
        return format!("{why}; to undo the whole restore, run `konsulctl snapshot restore WHERE --at-index {before}`");
    }
    let mut why = format!("{key} had no older value");
    if now.is_some() {
        why += &format!("; to remove it, run `konsulctl kv delete {key}`");
    }
    why
}

/// Restores the keys of the last deletion below the prefix that the history has kept. Keys that exist again are not changed.
async fn undo_deletion(undo: &UndoArgs, context: &Context) -> anyhow::Result<Exit> {
    let prefix = &undo.key;
    check_prefix(prefix)?;
    let Some(last) = last_deletion(prefix, context).await? else {
        bail!("the history has no deletion under '{prefix}'; an archive may have the keys: `konsulctl snapshot get`");
    };
    if let Some(newer) = irreversible_deletion(&last, prefix, context).await {
        let AuditRow { time, who, what, .. } = &newer;
        let text = format!(
            "the history did not keep the newest deletion ({time}, {who}: {what}); an archive may have the keys: \
             `konsulctl snapshot get`"
        );
        if undo.yes {
            bail!("{text}. Without --yes, you can undo the deletion before it");
        }
        context.output.note(&text);
    }
    let deleted = keys_of_deletion(&last, prefix, context).await?;
    let keys = |count: usize| count_with_noun(to_u64(count), "key");
    let count = keys(deleted.len());
    if !is_confirmed(undo, &format!("Restore {count} under '{prefix}', deleted by {}?", describe(&last)), context)? {
        bail!("nothing was changed");
    }
    let _busy = context.output.spinner(format!("restoring {count}"));
    let mut written = 0;
    for batch in split_into_batches(deleted.iter().map(|change| Ok(restoring_write(change))), BATCH_WRITES_MAX) {
        written += send(batch?, false, context).await?;
    }
    if written == 0 {
        bail!("nothing was restored, because the keys that were deleted exist again");
    }
    if written < deleted.len() {
        context.output.note(&format!("not changed, because they exist again: {}", keys(deleted.len() - written)));
    }
    let has_more = deletion_has_earlier_part(&last, &deleted, prefix, context).await;
    context.output.print_result(&serde_json::json!({ "written": written, "more": has_more }), || {
        let more =
            if has_more { ". That client deleted more keys just before: repeat this command for them" } else { "" };
        format!("restored {}, deleted by {}{more}", keys(written), describe(&last))
    })
}

/// Returns whether the deletion that is the last one now may belong to the same command as the undone one, which has removed `deleted`.
async fn deletion_has_earlier_part(undone: &KeyChange, deleted: &[KeyChange], prefix: &Key, context: &Context) -> bool {
    let Ok(Some(earlier)) = last_deletion(prefix, context).await else { return false };
    // A restore or another write came between the two deletions.
    if deleted.iter().any(|change| change.old.as_ref().is_some_and(|old| old.index > earlier.index)) {
        return false;
    }
    let Some(undone_ms) = undone.time else { return false };
    let Some(earlier_ms) = earlier.time else { return false };
    earlier.writer == undone.writer && undone_ms.saturating_sub(earlier_ms) < millis(DELETION_PART_INTERVAL_MAX)
}

/// Whether a page of the history includes the old values.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Detail {
    KeysOnly,
    WithValues,
}

/// Returns the changes under a prefix before this index and key, newest first. After the last one, the response is empty.
async fn fetch_history_page(
    prefix: &Key,
    before: Option<(u64, &[u8])>,
    detail: Detail,
    context: &Context,
) -> anyhow::Result<Vec<KeyChange>> {
    let is_full = detail == Detail::WithValues;
    let mut path =
        Path::history(prefix).with_flag("recurse", true).with_flag("full", is_full).with_param("limit", PAGE_SIZE);
    if let Some((index, key)) = before {
        path = path.with_param("before", &index).with_bytes_param("before_key", key);
    }
    let history: History = context.client.get(path).await?;
    Ok(history.changes)
}

/// Returns the newest deletion of a key under the prefix that is still missing. So repeating the command undoes a deletion with several
/// parts. Returns `None` if the history has no deletion, and fails if all deleted keys exist again.
async fn last_deletion(prefix: &Key, context: &Context) -> anyhow::Result<Option<KeyChange>> {
    // The keys are listed, because a history that had no space lacks the writes that restored them.
    let existing: Vec<String> = context.client.list(Path::kv(prefix).with_flag("keys", true)).await?;
    let existing: HashSet<String> = existing.into_iter().collect();
    let mut changes = fetch_history_page(prefix, None, Detail::KeysOnly, context).await?;
    let mut has_undone_deletion = false;
    while let Some(last) = changes.last() {
        for change in changes.iter().filter(|change| change.kind == ChangeKind::Deleted) {
            if !existing.contains(&*String::from_utf8_lossy(change.name())) {
                return Ok(Some(change.clone()));
            }
            has_undone_deletion = true;
        }
        changes = fetch_history_page(prefix, Some((last.index, last.name())), Detail::KeysOnly, context).await?;
    }
    if has_undone_deletion {
        bail!("nothing was restored, because the keys that were deleted exist again");
    }
    Ok(None)
}

/// Searches the audit for the latest deletion under the prefix that is newer than `last`. The history lacks such a deletion, so its values
/// were not kept. Also returns `None` if the client may not read the audit.
async fn irreversible_deletion(last: &KeyChange, prefix: &Key, context: &Context) -> Option<AuditRow> {
    let path =
        Path::new("/v1/cluster/audit").with_param("after", &format!("{}.0", last.index)).with_param("limit", "10000");
    let rows: Vec<AuditRow> = context.client.get(path).await.ok()?;
    // An earlier row may be that of `last` itself.
    let newer_than = rfc3339(last.time? + millis(AUDIT_DELAY_MAX));
    let prefix: &[u8] = prefix.as_ref();
    let mut deletions = rows.into_iter().filter(|row| row.event == "kv.delete" && row.outcome == "ok");
    deletions.rfind(|row| row.time > newer_than && DeletedPrefixes::decode(&row.what).overlaps(prefix))
}

/// Returns every key that was deleted together with this one, with its value.
async fn keys_of_deletion(deletion: &KeyChange, prefix: &Key, context: &Context) -> anyhow::Result<Vec<KeyChange>> {
    let mut deleted = Vec::new();
    // The pages run from newest to oldest. Read from the index of the deletion until a page ends with an older change.
    let mut changes =
        fetch_history_page(prefix, Some((deletion.index + 1, b"".as_slice())), Detail::WithValues, context).await?;
    while let Some(last) = changes.last().cloned() {
        // Deletions by other clients may have the same index.
        let is_part = |change: &KeyChange| {
            change.index == deletion.index && change.kind == ChangeKind::Deleted && change.writer == deletion.writer
        };
        deleted.extend(changes.into_iter().filter(is_part));
        if last.index < deletion.index {
            break;
        }
        changes = fetch_history_page(prefix, Some((last.index, last.name())), Detail::WithValues, context).await?;
    }
    Ok(deleted)
}

/// Returns the write that creates a deleted key again.
fn restoring_write(change: &KeyChange) -> KeyWrite {
    let old = change.old.as_ref();
    let value = old.and_then(|old| old.value.clone()).unwrap_or_default();
    KeyWrite {
        key: change.name().to_vec(),
        value_and_flags: Some((value, old.map_or(0, |old| old.flags))),
        index: Some(0),
    }
}
