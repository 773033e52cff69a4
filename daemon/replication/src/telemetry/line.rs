//! Encodes lines in the journal's native protocol: named fields, each with its length.

use super::events;
use konsul_api::number::to_u64;
#[cfg(test)]
use std::collections::BTreeMap;
use tracing::Level;

/// Longer values are truncated, so that one line cannot fill the queue.
const VALUE_BYTES_MAX: usize = 256 << 10;

/// Returns the fields that every line has.
pub(super) fn common_fields(node: &str) -> Vec<u8> {
    let mut common = Vec::new();
    put_field(&mut common, "SYSLOG_IDENTIFIER", b"konsuld");
    put_field(&mut common, "KONSUL_NODE", node.as_bytes());
    common
}

/// Returns the priority in syslog's numbering.
pub(super) fn syslog_priority(level: Level) -> &'static [u8] {
    match level {
        Level::ERROR => b"3",
        Level::WARN => b"4",
        Level::INFO => b"6",
        Level::DEBUG | Level::TRACE => b"7",
    }
}

/// Builds the line that reports dropped lines when the journal accepts lines again.
pub(super) fn dropped_lines_notice(count: u64, node: &str) -> Vec<u8> {
    let mut line = common_fields(node);
    put_field(&mut line, "MESSAGE_ID", events::LINES_DROPPED.as_bytes());
    put_field(
        &mut line,
        "MESSAGE",
        format!("the journal accepted no lines for some time: {count} log lines were dropped").as_bytes(),
    );
    put_field(&mut line, "PRIORITY", syslog_priority(Level::WARN));
    put_field(&mut line, "KONSUL_COUNT", count.to_string().as_bytes());
    line
}

/// Appends a field: its name, the length of the value, and the value. The value may contain any bytes, including line breaks.
pub(super) fn put_field(line: &mut Vec<u8>, name: &str, value: &[u8]) {
    let is_utf8_continuation = |at: usize| value.get(at).is_some_and(|byte| byte & 0xc0 == 0x80);
    // A long value is cut at the beginning of a character.
    let mut end = value.len().min(VALUE_BYTES_MAX);
    while is_utf8_continuation(end) {
        end -= 1;
    }
    let value = &value[..end];
    line.extend_from_slice(name.as_bytes());
    line.push(b'\n');
    line.extend_from_slice(&to_u64(value.len()).to_le_bytes());
    line.extend_from_slice(value);
    line.push(b'\n');
}

/// Parses the fields of a line.
#[cfg(test)]
pub(super) fn parse(mut line: &[u8]) -> BTreeMap<String, String> {
    let mut fields = BTreeMap::new();
    while let Some(end) = line.iter().position(|byte| *byte == b'\n') {
        let name = String::from_utf8(line[..end].to_vec()).unwrap();
        let length = u64::from_le_bytes(line[end + 1..end + 9].try_into().unwrap());
        let value = &line[end + 9..end + 9 + usize::try_from(length).unwrap()];
        assert!(fields.insert(name.clone(), String::from_utf8(value.to_vec()).unwrap()).is_none(), "{name} twice");
        line = &line[end + 9 + value.len() + 1..];
    }
    fields
}
