//! Entries in files: a sequence of JSON objects, one per line or in an array, of which only one is in memory at a time.
//!
//! This module does not know where the bytes come from.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::{Deserialize, Deserializer, Serialize};
use std::borrow::Cow;

/// The largest value that a server can be set to accept is 64 MiB, which takes 86 MiB in base64.
const ENTRY_BYTES_MAX: usize = 90 << 20;

/// One entry of a file. The fields have the names of `consul kv export`. `GET /v1/kv/?recurse` has the same names, capitalized.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExportedEntry<'a> {
    /// The key. In a response of the server it has replacement characters where the key is not text.
    #[serde(alias = "Key", alias = "KEY", borrow, default, skip_serializing_if = "Option::is_none")]
    key: Option<Cow<'a, str>>,
    /// The key in base64, if it is not text.
    #[serde(alias = "KeyBase64", borrow, default, skip_serializing_if = "Option::is_none")]
    key_base64: Option<Cow<'a, str>>,
    /// The value in base64. `None`: the member is missing.
    #[serde(alias = "Value", alias = "VALUE", default, deserialize_with = "null_as_empty")]
    pub(crate) value: Option<Cow<'a, str>>,
    #[serde(alias = "Flags", alias = "FLAGS", default)]
    pub(crate) flags: u64,
    /// The operation, in the list of writes that `recover rejoin` has discarded.
    #[serde(default, skip_serializing)]
    op: Option<serde_json::Value>,
    /// In the keys of an archive: whether the key existed only while a session held it.
    #[serde(default, skip_serializing)]
    pub(crate) ephemeral: bool,
}

/// The reason why an entry has no usable key.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EntryKeyError {
    #[error("it has no member `key`")]
    Missing,
    #[error("`key_base64` is not base64")]
    InvalidBase64(#[source] base64::DecodeError),
    #[error("it is a discarded `{0}` request, not a value; repeat it by hand, and keep only the lines with `set`")]
    UnsupportedOperation(String),
}

/// The reason why an entry has no usable value.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EntryValueError {
    /// A misspelled member must not empty the key.
    #[error("the member value is missing; for an empty value, write \"value\":\"\"")]
    Missing,
    #[error("the value is not base64")]
    InvalidBase64(#[source] base64::DecodeError),
}

/// Reads a value. Consul's API has `null` for an empty one.
fn null_as_empty<'de, 'a, D: Deserializer<'de>>(from: D) -> Result<Option<Cow<'a, str>>, D::Error> {
    Ok(Some(Cow::Owned(Option::<String>::deserialize(from)?.unwrap_or_default())))
}

impl<'a> ExportedEntry<'a> {
    /// Creates the entry of a key. `value` is in base64.
    pub(crate) fn new(key: &'a [u8], value: &'a str, flags: u64) -> Self {
        let text = std::str::from_utf8(key).ok();
        let key_base64 = if text.is_some() { None } else { Some(Cow::Owned(STANDARD.encode(key))) };
        Self { key: text.map(Cow::Borrowed), key_base64, value: Some(Cow::Borrowed(value)), flags, ..Self::default() }
    }

    pub(crate) fn decode_value(&self) -> Result<Vec<u8>, EntryValueError> {
        let text = self.value.as_deref().ok_or(EntryValueError::Missing)?;
        // base64(1) breaks long lines.
        STANDARD
            .decode(text)
            .or_else(|_| STANDARD.decode(text.replace(['\r', '\n'], "")))
            .map_err(EntryValueError::InvalidBase64)
    }

    /// Returns the exact bytes of the key.
    pub(crate) fn name(&self) -> Result<Cow<'_, [u8]>, EntryKeyError> {
        if let Some(op @ ("cas" | "delete" | "delete-cas" | "delete-tree" | "lock" | "unlock")) =
            self.op.as_ref().and_then(serde_json::Value::as_str)
        {
            return Err(EntryKeyError::UnsupportedOperation(op.to_owned()));
        }
        match (&self.key_base64, &self.key) {
            (Some(text), _) => STANDARD.decode(text.as_bytes()).map(Cow::Owned).map_err(EntryKeyError::InvalidBase64),
            (None, Some(key)) => Ok(Cow::Borrowed(key.as_bytes())),
            (None, None) => Err(EntryKeyError::Missing),
        }
    }

    /// Returns the key, if it is text.
    pub(crate) fn key_text(&self) -> Option<&str> {
        if self.key_base64.is_some() { None } else { self.key.as_deref() }
    }

    /// Keeps only one of the two names: a program that does not know `key_base64` must not use the inexact name as the key.
    pub(crate) fn with_exact_key(self) -> Self {
        if self.key_base64.is_some() { Self { key: None, ..self } } else { self }
    }
}

/// The reason why the bytes are not a sequence of objects.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JsonSequenceError {
    #[error("entry {entry}: expected an object, found {found:?}")]
    UnexpectedChar { entry: u64, found: char },
    #[error("read entry {entry}")]
    InvalidEntry {
        entry: u64,
        #[source]
        source: serde_json::Error,
    },
    #[error("entry {entry} has more than {} MiB, which no server accepts", ENTRY_BYTES_MAX >> 20)]
    TooLong { entry: u64 },
    #[error("the data ends in the middle of entry {entry}")]
    Truncated { entry: u64 },
    #[error("the array is not closed: the data is incomplete after {entry} entries")]
    UnclosedArray { entry: u64 },
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Framing {
    /// Only whitespace so far.
    #[default]
    Unknown,
    Lines,
    Array,
    /// The closing bracket of the array was read.
    ArrayClosed,
}

/// Reads JSON objects from a stream of bytes.
#[derive(Debug, Default)]
pub(crate) struct JsonObjectReader {
    buffer: Vec<u8>,
    /// The position after the last object.
    offset: usize,
    /// The number of bytes after it when they were parsed last.
    bytes_at_last_parse: usize,
    /// Whether a closing brace has arrived since the last attempt that lacked bytes.
    may_be_complete: bool,
    framing: Framing,
    /// Number of objects found.
    count: u64,
}

impl JsonObjectReader {
    /// Returns the number of objects found so far.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.buffer.drain(..self.offset);
        self.offset = 0;
        self.buffer.extend_from_slice(bytes);
        self.may_be_complete |= bytes.contains(&b'}');
    }

    /// Returns the next object, or `None` if more bytes are needed.
    pub(crate) fn next<'b, T: Deserialize<'b>>(&'b mut self) -> Result<Option<T>, JsonSequenceError> {
        self.skip_separators()?;
        // A large value arrives in many pieces, and parsing it again after each of them would take long. So the next attempt waits until
        // the bytes have doubled, or a closing brace has arrived.
        let left = self.buffer.len() - self.offset;
        let entry = self.count + 1;
        if left > ENTRY_BYTES_MAX {
            return Err(JsonSequenceError::TooLong { entry });
        }
        if left < 2 * self.bytes_at_last_parse && !self.may_be_complete {
            return Ok(None);
        }
        self.bytes_at_last_parse = left;
        self.may_be_complete = false;
        let mut rest = serde_json::Deserializer::from_slice(&self.buffer[self.offset..]).into_iter();
        match rest.next() {
            None => Ok(None),
            Some(Err(error)) if error.is_eof() => Ok(None),
            Some(Err(source)) => Err(JsonSequenceError::InvalidEntry { entry, source }),
            Some(Ok(object)) => {
                self.offset += rest.byte_offset();
                self.bytes_at_last_parse = 0;
                self.count = entry;
                Ok(Some(object))
            }
        }
    }

    /// Returns an error if the sequence is incomplete.
    pub(crate) fn check_complete(&self) -> Result<(), JsonSequenceError> {
        if self.offset < self.buffer.len() {
            return Err(JsonSequenceError::Truncated { entry: self.count + 1 });
        }
        match self.framing {
            Framing::Array => Err(JsonSequenceError::UnclosedArray { entry: self.count }),
            Framing::Unknown | Framing::Lines | Framing::ArrayClosed => Ok(()),
        }
    }

    /// Advances to the `{` of the next object, or to the end of the buffer. The first `[` or `{` determines the framing.
    fn skip_separators(&mut self) -> Result<(), JsonSequenceError> {
        while let Some(&byte) = self.buffer.get(self.offset) {
            match (byte, self.framing) {
                (b' ' | b'\t' | b'\r' | b'\n', _) | (b',', Framing::Array) => {}
                (b'[', Framing::Unknown) => self.framing = Framing::Array,
                (b']', Framing::Array) => self.framing = Framing::ArrayClosed,
                (b'{', Framing::Lines | Framing::Array) => break,
                (b'{', Framing::Unknown) => {
                    self.framing = Framing::Lines;
                    break;
                }
                (found, _) => {
                    return Err(JsonSequenceError::UnexpectedChar { entry: self.count + 1, found: char::from(found) });
                }
            }
            self.offset += 1;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{ENTRY_BYTES_MAX, ExportedEntry, JsonObjectReader, JsonSequenceError};

    fn parse_in_chunks(text: &str, step: usize) -> Result<Vec<String>, JsonSequenceError> {
        let mut objects = JsonObjectReader::default();
        let mut found = Vec::new();
        for piece in text.as_bytes().chunks(step) {
            objects.push(piece);
            while let Some(object) = objects.next::<serde_json::Value>()? {
                found.push(object.to_string());
            }
        }
        objects.check_complete()?;
        Ok(found)
    }

    #[test]
    fn objects_are_parsed_at_any_chunk_size() {
        let expected = vec![r#"{"a":"}\"]["}"#.to_owned(), r#"{"b":{"c":[1]}}"#.to_owned()];
        let (one, two) = (&expected[0], &expected[1]);
        for text in [format!("[{one}, {two}]\n"), format!("{one}\n{two}\n"), format!(" \n{one}\r\n\n{two}")] {
            for step in 1..=text.len() {
                assert_eq!(parse_in_chunks(&text, step).expect("objects"), expected, "{text} in steps of {step}");
            }
        }
        assert!(parse_in_chunks("", 1).is_ok_and(|none| none.is_empty()));
        assert!(parse_in_chunks("[]", 1).is_ok_and(|none| none.is_empty()));
    }

    #[test]
    fn truncated_input_is_rejected() {
        assert!(matches!(parse_in_chunks(r#"[{"a":1},"#, 3), Err(JsonSequenceError::UnclosedArray { entry: 1 })));
        assert!(matches!(parse_in_chunks(r#"{"a":1}{"b""#, 3), Err(JsonSequenceError::Truncated { entry: 2 })));
        assert!(matches!(
            parse_in_chunks("nonsense", 3),
            Err(JsonSequenceError::UnexpectedChar { entry: 1, found: 'n' })
        ));
        assert!(matches!(
            parse_in_chunks(r#"[{"a":1}] {"b":2}"#, 3),
            Err(JsonSequenceError::UnexpectedChar { entry: 2, found: '{' })
        ));
        assert!(matches!(
            parse_in_chunks(r#"{"a":1} {"b":}"#, 3),
            Err(JsonSequenceError::InvalidEntry { entry: 2, .. })
        ));
        // Wrong data is not read to its end, which may be far.
        assert!(matches!(
            parse_in_chunks(r#"{"a":1} {"b": nonsense without end"#, 3),
            Err(JsonSequenceError::InvalidEntry { entry: 2, .. })
        ));
    }

    #[test]
    fn an_entry_without_an_end_is_refused_at_a_limit() {
        let mut objects = JsonObjectReader::default();
        objects.push(br#"{"key":"a","value":""#);
        assert!(matches!(objects.next::<ExportedEntry<'_>>(), Ok(None)));
        objects.push(&vec![b'A'; ENTRY_BYTES_MAX]);
        assert!(matches!(objects.next::<ExportedEntry<'_>>(), Err(JsonSequenceError::TooLong { entry: 1 })));
    }

    #[test]
    fn entries_of_every_export_format_are_read() {
        for text in [
            r#"{"key":"a\nb","value":"eA==","flags":7}"#,
            r#"{"key":"a\nb","flags":7,"value":"eA=="}"#,
            r#"{"KEY":"a\nb","FLAGS":7,"VALUE":"eA\r\n==\n"}"#,
            r#"{"LockIndex":0,"Key":"a\nb","Flags":7,"Value":"eA==","CreateIndex":1,"ModifyIndex":2}"#,
        ] {
            let entry: ExportedEntry<'_> = serde_json::from_str(text).expect("an entry");
            assert_eq!((entry.key_text(), entry.flags), (Some("a\nb"), 7));
            assert_eq!(entry.decode_value().expect("base64"), b"x");
        }
        let empty: ExportedEntry<'_> = serde_json::from_str(r#"{"key":"k","value":null}"#).expect("an entry");
        assert_eq!(empty.decode_value().expect("base64"), b"");
    }

    #[test]
    fn a_non_utf8_key_round_trips_exactly() {
        let answered =
            r#"{"LockIndex":0,"Key":"caf\ufffd","Flags":7,"Value":"eA==","ModifyIndex":2,"KeyBase64":"Y2Fm6Q=="}"#;
        let entry: ExportedEntry<'_> = serde_json::from_str(answered).expect("an entry");
        let line = serde_json::to_string(&entry.with_exact_key()).expect("json");
        assert_eq!(line, r#"{"key_base64":"Y2Fm6Q==","value":"eA==","flags":7}"#);
        let again: ExportedEntry<'_> = serde_json::from_str(&line).expect("an entry");
        assert_eq!((again.name().expect("a name").as_ref(), again.key_text()), (&b"caf\xe9"[..], None));
        let nameless: ExportedEntry<'_> = serde_json::from_str("{}").expect("an entry");
        assert!(nameless.name().is_err());
    }
}
