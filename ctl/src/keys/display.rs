//! Values and their changes in text for users.

use crate::output;
use konsul_api::{
    history::{AuthorKind, ChangeAuthor},
    text,
    time::rfc3339,
};
use std::io::{self, IsTerminal as _};

/// Returns a value on one line of a table.
pub(crate) fn value_as_table_cell(value: &[u8]) -> String {
    match std::str::from_utf8(value) {
        Ok(text) => output::shorten_for_cell(text),
        Err(_) => format!("({} bytes, not text)", value.len()),
    }
}

/// Returns bytes for stdout: exact for a program, escaped for a terminal.
pub(crate) fn escape_if_terminal(bytes: &[u8], escaped: fn(&[u8]) -> String) -> Vec<u8> {
    if io::stdout().is_terminal() { escaped(bytes).into_bytes() } else { bytes.to_vec() }
}

pub(crate) fn format_time(ms: Option<u64>) -> String {
    ms.map_or_else(|| "unknown".to_owned(), rfc3339)
}

/// Describes the client that made a change, in the words of the web page. Its name may come from any client, so it is escaped.
pub(crate) fn describe_writer(writer: &ChangeAuthor) -> String {
    let name = text::escape_single_line(writer.name.as_bytes());
    match writer.kind {
        AuthorKind::Token if name.is_empty() => format!("token {}", writer.id),
        AuthorKind::User if name.is_empty() => format!("user {}", writer.id),
        AuthorKind::Token | AuthorKind::User => name,
        AuthorKind::Node => format!("no token, through {name}"),
        AuthorKind::Restore => "a restore".to_owned(),
        AuthorKind::Unknown => "unknown".to_owned(),
    }
}
