//! `/v1/txn`: transactions.

use crate::kv::KvEntry;
use serde::{Deserialize, Serialize};

/// One operation of a transaction, as clients send it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct KvOp {
    /// `set`, `cas`, `get`, `get-tree`, `check-index`, `check-not-exists`, `delete`, `delete-tree`, `delete-cas`.
    pub verb: String,
    /// The key, or the prefix for the tree verbs.
    pub key: String,
    /// The value for the verbs that write.
    #[serde(with = "crate::bytes64", default, skip_serializing_if = "Vec::is_empty")]
    pub value: Vec<u8>,
    /// Client flags.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub flags: u64,
    /// The modify index for the verbs that compare it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub index: u64,
    /// The session for the verbs that lock.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub session: String,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
fn is_zero(n: &u64) -> bool {
    *n == 0
}

/// The outer object of one operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnOp {
    /// A key/value operation.
    #[serde(rename = "KV")]
    pub kv: KvOp,
}

/// One result. Operations that delete or check return none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnResult {
    /// The entry after the operation.
    #[serde(rename = "KV")]
    pub kv: KvEntry,
}

/// One failed operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct TxnError {
    /// The position of the operation in the transaction, from 0.
    pub op_index: u32,
    /// The reason for the failure.
    pub what: String,
}

/// The response. Either `Results` or `Errors` is null.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct TxnResponse {
    /// The results in the order of the operations; `[]`: no operation returned one; null on failure.
    pub results: Option<Vec<TxnResult>>,
    /// Every failed operation; null on success.
    pub errors: Option<Vec<TxnError>>,
    /// Metadata of the read. Only read-only transactions have it.
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    pub read: Option<TxnReadMeta>,
}

/// Metadata of a read-only transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct TxnReadMeta {
    /// Always 0, because a transaction does not block.
    pub index: u64,
    /// Milliseconds since the answering node heard from the leader.
    pub last_contact: u64,
    /// Whether the answering node knows a leader.
    pub known_leader: bool,
    /// Always empty.
    pub consistency_level: String,
}
