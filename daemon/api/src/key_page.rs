//! `GET /v1/cluster/keys/{key}`: one level of the tree of keys, page by page.

use crate::history::ChangeAuthor;
use serde::{Deserialize, Serialize};

/// A part of one level.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyPage {
    /// The keys and prefixes, ordered by name.
    pub entries: Vec<KeySummary>,
    /// The value of `?after=` for the next page; `null`: this is the last one.
    pub next: Option<String>,
}

/// A key, or a prefix: all keys that begin with a name and a slash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySummary {
    /// The last part of the key. That of a prefix ends with a slash.
    pub name: String,
    /// The whole key.
    pub key: String,
    /// The key if it is not UTF-8, else absent. `key` and `next` then contain replacement characters.
    #[serde(with = "crate::bytes64", default, skip_serializing_if = "Vec::is_empty")]
    pub key_base64: Vec<u8>,
    /// Whether this is a prefix. The following fields are then 0 or `null`.
    pub is_folder: bool,
    /// The size of the value in bytes.
    pub size: u64,
    /// The beginning of the value; `null`: it is no text.
    pub preview: Option<String>,
    /// The flags that clients store with the value.
    pub flags: u64,
    /// The log index of the last change.
    pub index: u64,
    /// The time of the last change, in milliseconds since 1970; `null`: it is unknown.
    pub time: Option<u64>,
    /// The client that wrote the value, as in `/v1/cluster/history`; `null`: it is unknown.
    pub writer: Option<ChangeAuthor>,
    /// The session that holds the lock.
    pub lock: Option<String>,
    /// Whether the history keeps no old values of this key. Absent if it does.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub without_history: bool,
}
