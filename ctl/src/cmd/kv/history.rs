//! `konsulctl kv history`: prints who changed keys, and the values that they had before.

use super::key::Key;
use crate::{
    client::path::Path,
    context::Context,
    exit::Exit,
    format::duration::now_ms,
    keys::display::{describe_writer, format_time, value_as_table_cell},
    keys::prefix::check_prefix,
    output::{self, ApiNameCell},
};
use konsul_api::{
    history::{History, KeyChange},
    text,
    time::millis,
};
use std::time::Duration;

/// `konsulctl kv history`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The cluster keeps the last 10 values of a key for 30 days. Of writes by one client that are at most a minute \
                  apart, it keeps the first and the last, and shows the others as merged. \
                  To restore an old value, use `konsulctl kv undo`.\n\n\
                  Examples:\n  konsulctl kv history app/color\n  konsulctl kv history app/ --recurse --since 1d"
)]
pub(crate) struct HistoryArgs {
    /// The key; with --recurse a prefix
    #[arg(required_unless_present = "recurse", value_parser = Key::parser())]
    key: Option<Key>,
    /// Print the changes of every key under the prefix, without values
    #[arg(long)]
    recurse: bool,
    /// Only changes within this period
    #[arg(long, value_name = "DURATION", value_parser = crate::format::duration::parse)]
    since: Option<Duration>,
    /// Show at most this many of the newest changes
    #[arg(long, value_name = "N", default_value = "100", value_parser = clap::value_parser!(u16).range(1..=1000))]
    limit: u16,
}

pub(super) async fn run(args: &HistoryArgs, context: &Context) -> anyhow::Result<Exit> {
    let key = &args.key.clone().unwrap_or_default();
    let since_ms = args.since.map_or(0, |since| now_ms().saturating_sub(millis(since)));
    let limit = usize::from(args.limit);
    let mut history: History = if args.recurse {
        check_prefix(key)?;
        let path = Path::history(key).with_flag("recurse", true).with_param("limit", &args.limit);
        context.client.get(path.with_param("since", &since_ms)).await?
    } else {
        let mut history = fetch(key.require_non_empty()?, context).await?;
        history.changes.retain(|change| change.time.is_none_or(|time| time >= since_ms));
        history
    };
    if let Some(why_not) = &history.why_not {
        context.output.note(&format!("no further values are kept: {why_not}"));
    }
    if history.changes.is_empty() && !context.output.is_json() {
        let why = if args.since.is_some() { " in this time; to see older ones, leave out --since" } else { "" };
        context.output.note(&format!("{}{why}", no_history_message(key)));
        return Ok(Exit::Done);
    }
    // With --recurse the server applies the limit, so a list of exactly that length may have been cut.
    let may_have_more = history.changes.len() > limit || (args.recurse && history.changes.len() == limit);
    history.changes.truncate(limit);
    context.output.print_result(&history, || {
        if args.recurse {
            changes_table(&history.changes, "KEY", |change| text::escape_single_line(change.name()))
        } else {
            changes_table(&history.changes, "OLD VALUE", old_value_cell)
        }
    })?;
    if may_have_more {
        context.output.note("there may be older changes; --limit shows more");
    }
    Ok(Exit::Done)
}

fn kind_cell(change: &KeyChange) -> String {
    let note = match change {
        KeyChange { merged: true, .. } => " (merged)",
        KeyChange { undo: true, .. } => " (undo)",
        KeyChange { .. } => "",
    };
    format!("{}{note}", ApiNameCell(change.kind))
}

fn old_value_cell(change: &KeyChange) -> String {
    match change.old.as_ref().and_then(|old| old.value.as_deref()) {
        Some(value) => value_as_table_cell(value),
        None => "-".to_owned(),
    }
}

/// Returns the message that there is nothing to show, to undo or to forget.
pub(super) fn no_history_message(key: &Key) -> String {
    if key.is_empty() { "the history has no change".to_owned() } else { format!("the history has no change of {key}") }
}

/// Returns the history of a key, with all values.
pub(super) async fn fetch(key: &Key, context: &Context) -> anyhow::Result<History> {
    Ok(context.client.get(Path::history(key).with_flag("full", true)).await?)
}

/// Returns a table of changes. `last` is the name of the last column, and `cell` returns its content.
fn changes_table(changes: &[KeyChange], last: &str, cell: impl Fn(&KeyChange) -> String) -> String {
    let row = |c: &KeyChange| {
        output::row(&[&format_time(c.time), &c.index, &describe_writer(&c.writer), &kind_cell(c), &cell(c)])
    };
    output::table(&["TIME", "INDEX", "BY", "CHANGE", last], changes.iter().map(row))
}
