//! `/v1/cluster/audit`: the log of administrative actions on the cluster.

use crate::quote::quoted;
use serde::{Deserialize, Serialize};

/// One row of the audit. `GET /v1/cluster/audit` returns a list of rows, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRow {
    /// The position of the row, for `?after=`: `<log index>.<number>`.
    pub id: String,
    /// The time by the clock of the node that reported the event.
    pub time: String,
    /// The kind of event, such as `token.create`.
    pub event: String,
    /// The client that performed or tried the action.
    pub who: String,
    /// The address of the client.
    pub from: String,
    /// The name of the node that handled the action; empty: an earlier release wrote the row, without the name.
    #[serde(default)]
    pub node: String,
    /// The object of the action.
    pub what: String,
    /// The result: `ok`, or `refused: ` or `unknown: ` followed by the reason.
    pub outcome: String,
}

/// The prefixes of a `kv.delete` row. Rows of all versions store them only in [`AuditRow::what`], so that text is a stored format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletedPrefixes {
    /// Each prefix as it stands between its quotes.
    escaped: Vec<String>,
}

impl DeletedPrefixes {
    const ALL_KEYS_TEXT: &str = "all keys";

    /// Describes the deletion of all keys under these prefixes.
    pub fn new(prefixes: &[&[u8]]) -> Self {
        Self { escaped: prefixes.iter().copied().map(escape).collect() }
    }

    /// Returns the beginning of [`AuditRow::what`].
    pub fn encode(&self) -> String {
        if self.escaped.iter().any(String::is_empty) {
            return Self::ALL_KEYS_TEXT.to_owned();
        }
        format!("the keys under \"{}\"", self.escaped.join("\", \""))
    }

    /// Reads [`AuditRow::what`]. The audit cuts long texts, so the last prefix may be shortened, and further ones may be missing.
    pub fn decode(what: &str) -> Self {
        if what.starts_with(Self::ALL_KEYS_TEXT) {
            return Self { escaped: vec![String::new()] };
        }
        // Splits at each quote that no backslash escapes. Every second part is then the inside of a pair of quotes.
        let mut is_escaped = false;
        let parts = what.split(|character: char| {
            let is_delimiter = character == '"' && !is_escaped;
            is_escaped = character == '\\' && !is_escaped;
            is_delimiter
        });
        Self { escaped: parts.skip(1).step_by(2).map(str::to_owned).collect() }
    }

    /// Returns whether the deletion may include keys under this prefix.
    pub fn overlaps(&self, prefix: &[u8]) -> bool {
        let prefix = escape(prefix);
        self.escaped.iter().any(|deleted| deleted.starts_with(&prefix) || prefix.starts_with(deleted))
    }
}

fn escape(prefix: &[u8]) -> String {
    let mut text = quoted(prefix);
    text.pop();
    text.split_off(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_prefixes_with_arbitrary_bytes_round_trip_through_the_audit_text() {
        let prefixes: [&[u8]; 4] = [b"a\"b/", b"c\\", b"d\xff\n/", b"app/"];
        let written = DeletedPrefixes::new(&prefixes);
        let read = DeletedPrefixes::decode(&format!("{}: about 7", written.encode()));
        assert_eq!(read, written);
        assert!(prefixes.iter().all(|prefix| read.overlaps(prefix)));
        assert!(read.overlaps(b"ap") && read.overlaps(b"app/db/") && !read.overlaps(b"web/"));
        assert!(DeletedPrefixes::decode("all keys: about 7").overlaps(b"web/"));
        assert!(DeletedPrefixes::decode("the keys under \"a/\", \"we").overlaps(b"web/"));
    }
}
