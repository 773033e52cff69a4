//! Writes a JSON list in pieces, all from the same view of the state.

use crate::acl::AclGuard;
use crate::http::protocol::json::{self, Indenter};
use konsul_state::{Entry, StateError, View};
use std::ops::ControlFlow;

/// The size at which a piece is sent. The last value or key in it may exceed the size.
pub(crate) const PIECE_BYTES: usize = 64 << 10;
/// The bytes of a value that are encoded at a time. A multiple of three, so that the parts of the base64 can be joined.
const VALUE_CHUNK_BYTES: usize = 48 << 10;

/// One part of a response.
#[derive(Debug)]
pub(crate) enum DocumentPart {
    /// Text that is written unchanged.
    Verbatim(Vec<u8>),
    /// An element that is already encoded, with its own text instead of that of `element_wrapper`. If it is empty, nothing is written.
    EncodedElement(Vec<u8>),
    /// The entry with this key, if it exists.
    EntryByKey(Vec<u8>),
    /// Every entry under the prefix.
    Entries { prefix: Box<[u8]> },
    /// Every key under the prefix, cut after the separator if one is given.
    Keys { prefix: Box<[u8]>, separator: Box<[u8]> },
}

/// A list, and the text around its elements.
#[derive(Debug)]
pub(crate) struct ListDocument {
    pub(crate) parts: Vec<DocumentPart>,
    /// The text before and after each element.
    pub(crate) element_wrapper: [&'static str; 2],
    /// Whether the JSON is indented (`?pretty`).
    pub(crate) pretty: bool,
    /// Leaves out the keys that the client may not read.
    pub(crate) guard: AclGuard,
}

/// The position up to which a document is written.
#[derive(Debug, Clone, Default)]
pub(super) struct DocumentPosition {
    /// The number of the next piece.
    pub(super) next_piece_number: u64,
    part_index: usize,
    /// The last key of this part that was written.
    last_key: Option<Vec<u8>>,
    /// The position in the value of that key up to which the value is written.
    value_offset: Option<usize>,
    has_elements: bool,
    indenter: Indenter,
}

impl ListDocument {
    /// Returns whether the client may read everything that the lists of keys can contain.
    pub(super) fn is_unfiltered(&self) -> bool {
        self.parts.iter().all(|part| match part {
            DocumentPart::Entries { prefix } | DocumentPart::Keys { prefix, .. } => self.guard.may_see_tree(prefix),
            DocumentPart::Verbatim(_) | DocumentPart::EncodedElement(_) | DocumentPart::EntryByKey(_) => true,
        })
    }

    /// Returns the next piece, or `None` after the last one.
    pub(super) fn next_piece(
        &self,
        view: &View,
        position: &mut DocumentPosition,
    ) -> Result<Option<Vec<u8>>, StateError> {
        if position.part_index == self.parts.len() {
            return Ok(None);
        }
        let mut out = Vec::with_capacity(PIECE_BYTES + PIECE_BYTES / 4);
        while out.len() < PIECE_BYTES
            && let Some(part) = self.parts.get(position.part_index)
        {
            if self.write_part(part, view, position, &mut out)?.is_continue() {
                position.part_index += 1;
                position.last_key = None;
            }
        }
        position.next_piece_number += 1;
        if self.pretty {
            let mut pretty = Vec::with_capacity(out.len() * 2);
            position.indenter.write_indented(&mut pretty, &out);
            if position.part_index == self.parts.len() {
                pretty.push(b'\n');
            }
            out = pretty;
        }
        Ok(Some(out))
    }

    /// Writes a part. Returns `Continue` if the part is complete, or `Break` if it was interrupted and has to be resumed at `position`.
    fn write_part(
        &self,
        part: &DocumentPart,
        view: &View,
        position: &mut DocumentPosition,
        out: &mut Vec<u8>,
    ) -> Result<ControlFlow<()>, StateError> {
        match part {
            DocumentPart::Verbatim(text) => out.extend_from_slice(text),
            DocumentPart::EncodedElement(text) if text.is_empty() => {}
            DocumentPart::EncodedElement(text) => {
                ListDocument::write_comma(position, out);
                out.extend_from_slice(text);
            }
            DocumentPart::EntryByKey(key) => {
                if let (Some(entry), _) = view.kv_get(key)?
                    && self.guard.may_see_key(key)
                {
                    return Ok(self.write_entry(&entry, position, out));
                }
            }
            DocumentPart::Entries { prefix } => return self.write_entries(prefix, view, position, out),
            DocumentPart::Keys { prefix, separator } => return self.write_keys(prefix, separator, view, position, out),
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Writes the visible keys after `position.last_key`. Returns `Break` when the piece is full.
    fn write_keys(
        &self,
        prefix: &[u8],
        separator: &[u8],
        view: &View,
        position: &mut DocumentPosition,
        out: &mut Vec<u8>,
    ) -> Result<ControlFlow<()>, StateError> {
        let after = position.last_key.take();
        let mut last_key = None;
        let flow = view.kv_keys_after(prefix, separator, after.as_deref(), |key| {
            last_key = Some(key);
            if !self.guard.may_see_listed_key(key, prefix, separator) {
                return ControlFlow::Continue(());
            }
            self.begin_element(position, out);
            json::write_string(out, key);
            self.end_element(out);
            if out.len() < PIECE_BYTES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        position.last_key = last_key.map(<[u8]>::to_vec);
        Ok(flow)
    }

    /// Writes the visible entries after `position.last_key`. Returns `Break` when the piece is full, or in the middle of a long value.
    fn write_entries(
        &self,
        prefix: &[u8],
        view: &View,
        position: &mut DocumentPosition,
        out: &mut Vec<u8>,
    ) -> Result<ControlFlow<()>, StateError> {
        let after = position.last_key.take();
        // First completes the entry whose value the previous piece has interrupted.
        if position.value_offset.is_some()
            && let Some(key) = after.as_deref()
            && let (Some(entry), _) = view.kv_get(key)?
            && self.write_entry(&entry, position, out).is_break()
        {
            position.last_key = after;
            return Ok(ControlFlow::Break(()));
        }
        for entry in view.kv_entries_after(prefix, after.as_deref())? {
            let entry = entry?;
            if !self.guard.may_see_key(entry.key) {
                continue;
            }
            if self.write_entry(&entry, position, out).is_break() || out.len() >= PIECE_BYTES {
                position.last_key = Some(entry.key.to_vec());
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Writes an entry, or continues it at `position.value_offset`. A long value is written one chunk per call. Returns `Break` if more
    /// chunks follow.
    fn write_entry(&self, entry: &Entry<'_>, position: &mut DocumentPosition, out: &mut Vec<u8>) -> ControlFlow<()> {
        let begin = match position.value_offset.take() {
            Some(at) => at,
            None => {
                self.begin_element(position, out);
                json::write_entry_before_value(out, entry);
                if entry.value.len() <= VALUE_CHUNK_BYTES {
                    json::write_base64_or_null(out, entry.value);
                    self.end_entry(entry, out);
                    return ControlFlow::Continue(());
                }
                out.push(b'"');
                0
            }
        };
        let end = entry.value.len().min(begin + VALUE_CHUNK_BYTES);
        json::write_unquoted_base64(out, &entry.value[begin..end]);
        if end < entry.value.len() {
            position.value_offset = Some(end);
            return ControlFlow::Break(());
        }
        out.push(b'"');
        self.end_entry(entry, out);
        ControlFlow::Continue(())
    }

    fn end_entry(&self, entry: &Entry<'_>, out: &mut Vec<u8>) {
        json::write_entry_after_value(out, entry);
        self.end_element(out);
    }

    fn write_comma(position: &mut DocumentPosition, out: &mut Vec<u8>) {
        if position.has_elements {
            out.push(b',');
        }
        position.has_elements = true;
    }

    fn begin_element(&self, position: &mut DocumentPosition, out: &mut Vec<u8>) {
        ListDocument::write_comma(position, out);
        let [opening, _] = self.element_wrapper;
        out.extend_from_slice(opening.as_bytes());
    }

    fn end_element(&self, out: &mut Vec<u8>) {
        let [_, closing] = self.element_wrapper;
        out.extend_from_slice(closing.as_bytes());
    }
}
