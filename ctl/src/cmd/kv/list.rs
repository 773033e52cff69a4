//! Lists of keys.
//!
//! The server lists keys as JSON, with replacement characters where a key is not text. Only complete entries contain the exact bytes of
//! such keys, so the entries are read if a list has replacement characters.

use super::{
    ConsistencyArgs, get_optional,
    key::{Key, note_if_not_normalized},
};
use crate::{
    client::path::Path,
    context::Context,
    exit::Exit,
    keys::{
        display::escape_if_terminal,
        entries::{ExportedEntry, JsonObjectReader},
        prefix::check_prefix,
    },
};
use anyhow::Context as _;
use konsul_api::text;
use std::collections::BTreeSet;

/// The parameters of a list.
pub(super) struct ListQuery<'a> {
    pub(super) prefix: &'a Key,
    /// If set, each key is cut after the first separator behind the prefix.
    pub(super) separator: Option<&'a str>,
    pub(super) consistency: ConsistencyArgs,
}

pub(super) async fn run(wanted: &ListQuery<'_>, context: &Context) -> anyhow::Result<Exit> {
    check_prefix(wanted.prefix)?;
    let path = wanted.consistency.add_to(Path::kv(wanted.prefix)).with_flag("keys", true);
    let names: Vec<String> = context.client.list(path.with_optional_param("separator", wanted.separator)).await?;
    if context.output.is_json() {
        context.output.print_json(&names)?;
        return Ok(Exit::Done);
    }
    if names.is_empty() {
        note_if_not_normalized(wanted.prefix, context);
        return Ok(Exit::Done);
    }
    let lines: Vec<Vec<u8>> = exact_keys(names, wanted, context)
        .await?
        .iter()
        .map(|name| escape_if_terminal(name, text::escape_single_line))
        .collect();
    context.output.print_line(lines.join(&b'\n'))?;
    Ok(Exit::Done)
}

fn may_be_lossy(name: &str) -> bool {
    name.contains(char::REPLACEMENT_CHARACTER)
}

/// Returns the exact bytes of the names. Lossy names are replaced by the names of the entries below their common prefix.
async fn exact_keys(names: Vec<String>, wanted: &ListQuery<'_>, context: &Context) -> anyhow::Result<Vec<Vec<u8>>> {
    let Some(mut prefix) = common_prefix_of_lossy(&names) else {
        return Ok(names.into_iter().map(String::into_bytes).collect());
    };
    // The requested prefix itself may not be text, and is then the longer one.
    if prefix.len() < wanted.prefix.as_ref().len() {
        prefix = wanted.prefix.as_ref().to_vec();
    }
    let mut exact_names = BTreeSet::new();
    let path = wanted.consistency.add_to(Path::kv(&prefix)).with_flag("recurse", true);
    let Some(mut response) = get_optional(context, &path).await? else {
        return Ok(names.into_iter().map(String::into_bytes).collect());
    };
    let mut objects = JsonObjectReader::default();
    while let Some(chunk) = response.chunk().await? {
        objects.push(&chunk);
        while let Some(entry) = objects.next::<ExportedEntry<'_>>().context("read the server's response")? {
            let name = cut_at_separator(&entry.name().context("read the server's response")?, wanted);
            if may_be_lossy(&String::from_utf8_lossy(&name)) {
                exact_names.insert(name);
            }
        }
    }
    objects.check_complete().context("the server's response is incomplete")?;
    exact_names.extend(names.into_iter().filter(|name| !may_be_lossy(name)).map(String::into_bytes));
    Ok(exact_names.into_iter().collect())
}

/// Returns the bytes with which all lossy names certainly begin, or `None` if no name is lossy.
fn common_prefix_of_lossy(names: &[String]) -> Option<Vec<u8>> {
    // A name is exact up to its first replacement character.
    let exact_starts = names.iter().filter_map(|name| name.split_once(char::REPLACEMENT_CHARACTER));
    let mut exact_starts = exact_starts.map(|(start, _)| start.as_bytes());
    let mut common = exact_starts.next()?;
    for start in exact_starts {
        let length = common.iter().zip(start).take_while(|(a, b)| a == b).count();
        common = &common[..length];
    }
    Some(common.to_vec())
}

/// Cuts a key after the first separator that follows the prefix, as the server does.
fn cut_at_separator(key: &[u8], wanted: &ListQuery<'_>) -> Vec<u8> {
    let separator = wanted.separator.unwrap_or_default().as_bytes();
    if separator.is_empty() {
        return key.to_vec();
    }
    let prefix_length = wanted.prefix.as_ref().len().min(key.len());
    match key[prefix_length..].windows(separator.len()).position(|window| window == separator) {
        Some(offset) => key[..prefix_length + offset + separator.len()].to_vec(),
        None => key.to_vec(),
    }
}
