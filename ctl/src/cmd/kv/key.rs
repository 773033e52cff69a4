//! Keys: how the command line names them, and how they are printed.

use crate::{client::path, context::Context, exit::usage_error};
use clap::builder::{OsStringValueParser, TypedValueParser};
use konsul_api::text;
use std::{fmt, os::unix::ffi::OsStringExt as _};

/// A key or a prefix: any bytes, because a key need not be text.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Key(Vec<u8>);

impl Key {
    /// Returns the parser for arguments of the command line.
    pub(crate) fn parser() -> impl TypedValueParser<Value = Self> {
        OsStringValueParser::new().map(|text| Self(text.into_vec()))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns an error if the key is empty.
    pub(super) fn require_non_empty(&self) -> anyhow::Result<&Self> {
        if self.is_empty() { Err(usage_error("the key is empty")) } else { Ok(self) }
    }

    /// Returns the key that clients of Consul would use, because they clean paths before they send them. `None` if it is the same.
    pub(super) fn normalized_if_different(&self) -> Option<Self> {
        path::normalized_key(&self.0).map(Self)
    }

    /// Returns a suggestion for the message that this key does not exist.
    pub(super) fn not_found_hint(&self) -> String {
        match self.normalized_if_different() {
            None => String::new(),
            Some(clean) if clean.is_empty() => "; use an empty prefix for all keys".to_owned(),
            Some(clean) => format!("; did you mean '{clean}'?"),
        }
    }
}

impl AsRef<[u8]> for Key {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Prints the key on one line, without control characters that a terminal would interpret.
impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&text::escape_single_line(&self.0))
    }
}

/// Prints a note about an empty result if clients of Consul could not name this prefix.
pub(super) fn note_if_not_normalized(prefix: &Key, context: &Context) {
    if prefix.normalized_if_different().is_some() {
        context.output.note(&format!("no key begins with '{prefix}'{}", prefix.not_found_hint()));
    }
}
