//! `/v1/cluster/history`: who changed keys, and the values that they had before.

use serde::{Deserialize, Serialize};

/// Changes of one key, or of all keys under a prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// Whether old values are kept from now on.
    pub enabled: bool,
    /// The reason if they are not.
    pub why_not: Option<String>,
    /// The changes, newest first.
    pub changes: Vec<KeyChange>,
}

/// One change of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyChange {
    /// The key.
    pub key: String,
    /// The key if it is not UTF-8, else absent. `key` then contains replacement characters.
    #[serde(with = "crate::bytes64", default, skip_serializing_if = "Vec::is_empty")]
    pub key_base64: Vec<u8>,
    /// Log index of the change.
    pub index: u64,
    /// The time in milliseconds since 1970; `null` for values from before cluster version 4.
    pub time: Option<u64>,
    /// The client that made the change.
    pub writer: ChangeAuthor,
    /// The kind of the change.
    pub kind: ChangeKind,
    /// Whether it stands for quick writes by one client, whose old values were dropped. Only the history of one key has this.
    #[serde(default)]
    pub merged: bool,
    /// Whether it was made by `konsulctl kv undo`.
    #[serde(default)]
    pub undo: bool,
    /// The value that the change ended; `null` if there was none, or if it was not kept.
    pub old: Option<OldValue>,
    /// With `?grouped`: the changes that this one stands for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<ChangeGroup>,
}

/// What one client changed within a minute in one top-level prefix, or deleted at once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeGroup {
    /// The number of keys.
    pub keys: u64,
    /// How many of them were created, if others were changed. The kind of such a group is `changed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<u64>,
    /// The first keys in their order.
    pub names: Vec<String>,
    /// The prefix that contains all of them.
    pub folder: String,
    /// The oldest of the changes.
    pub oldest: ChangeCursor,
}

/// The position of a change in the history. It gives `before` and `before_key` for the next response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeCursor {
    /// Log index of the change.
    pub index: u64,
    /// The key.
    pub key: String,
    /// The key if it is not UTF-8, else absent.
    #[serde(with = "crate::bytes64", default, skip_serializing_if = "Vec::is_empty")]
    pub key_base64: Vec<u8>,
}

/// The kind of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    /// The key did not exist before.
    Created,
    /// The value or the flags were replaced.
    Changed,
    /// The key was deleted.
    Deleted,
}

/// A client that changed a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeAuthor {
    /// What is known of it.
    pub kind: AuthorKind,
    /// The accessor of its token, its user id, or the name of the host that received its request.
    pub id: String,
    /// The description of the token, until 30 days after its deletion, `root`, or the name of the host. After `sudo`, it begins with
    /// the person and the host, as in `anna@web7`.
    pub name: String,
}

/// What is known of a client that changed a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AuthorKind {
    /// Its access token.
    Token,
    /// Its user id, because it used the admin socket.
    User,
    /// The host that received its request.
    Node,
    /// It is no client, but a restore from an archive.
    Restore,
    /// Nothing: the value is older than cluster version 4, or the cluster itself made the change.
    Unknown,
}

/// A value that was replaced or deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldValue {
    /// The `ModifyIndex` that the key had.
    pub index: u64,
    /// The time at which the value was written, in milliseconds since 1970; `null` if it is not known.
    pub time: Option<u64>,
    /// The client that wrote the value.
    pub writer: ChangeAuthor,
    /// Flags that the client stored with the value.
    pub flags: u64,
    /// The size of the value in bytes.
    pub size: u64,
    /// The value in base64. Lists and values over 64 KiB have it only with `?full`.
    #[serde(with = "value", default, skip_serializing_if = "Option::is_none")]
    pub value: Option<Vec<u8>>,
}

impl KeyChange {
    /// Returns the exact bytes of the key.
    pub fn name(&self) -> &[u8] {
        if self.key_base64.is_empty() { self.key.as_bytes() } else { &self.key_base64 }
    }
}

/// A value as base64. Unlike in Consul's JSON, an empty one is an empty text.
mod value {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(value: &Option<Vec<u8>>, to: S) -> Result<S::Ok, S::Error> {
        value.as_ref().map(|value| STANDARD.encode(value)).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<u8>>, D::Error> {
        let text = Option::<String>::deserialize(from)?;
        text.map(|text| STANDARD.decode(text).map_err(serde::de::Error::custom)).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_json_distinguishes_an_empty_value_from_an_omitted_one() {
        let writer = ChangeAuthor { kind: AuthorKind::User, id: "0".to_owned(), name: String::new() };
        let old = OldValue { index: 7, time: None, writer, flags: 0, size: 0, value: Some(Vec::new()) };
        let text = serde_json::to_string(&old).unwrap();
        assert!(
            text.ends_with(r#""writer":{"kind":"user","id":"0","name":""},"flags":0,"size":0,"value":""}"#),
            "{text}"
        );
        assert_eq!(serde_json::from_str::<OldValue>(&text).unwrap(), old);
        let left_out = OldValue { value: None, ..old };
        let text = serde_json::to_string(&left_out).unwrap();
        assert!(text.ends_with(r#""size":0}"#), "{text}");
        assert_eq!(serde_json::from_str::<OldValue>(&text).unwrap(), left_out);
    }
}
