//! `/v1/batch`: many key/value writes in one log entry.

use serde::{Deserialize, Serialize};

/// The request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BatchRequest {
    /// Whether one write that does not apply undoes the others. With `false` each operation applies independently.
    #[serde(default)]
    pub atomic: bool,
    /// The operations, in the order in which they are applied.
    pub ops: Vec<BatchOp>,
}

/// One write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "kebab-case", deny_unknown_fields)]
#[expect(missing_docs, reason = "the members of a key/value write")]
pub enum BatchOp {
    /// Writes a key.
    Set {
        key: String,
        #[serde(with = "crate::bytes64", default)]
        value: Vec<u8>,
        #[serde(default)]
        flags: u64,
    },
    /// Writes a key if its modify index is `index` (0: only if the key is absent).
    Cas {
        key: String,
        #[serde(with = "crate::bytes64", default)]
        value: Vec<u8>,
        #[serde(default)]
        flags: u64,
        index: u64,
    },
    /// Deletes a key.
    Delete { key: String },
    /// Deletes a key if its modify index is `index`.
    DeleteCas { key: String, index: u64 },
    /// Deletes every key under a prefix.
    DeleteTree { prefix: String },
}

/// The response. Its status is 200, or 409 if an atomic batch was undone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchResponse {
    /// Whether anything was written.
    pub applied: bool,
    /// The log index of the batch.
    pub index: u64,
    /// For each operation, whether its condition held.
    pub results: Vec<bool>,
}
