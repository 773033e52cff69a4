//! `/v1/kv`: keys and their values.

use serde::{Deserialize, Serialize};

/// Query parameter of `/v1/kv/KEY`. With it the key is exactly the path, percent-decoded once.
///
/// Without the parameter, the server cleans the path as Consul does. A client can then not name a key that begins with `/`, or that
/// contains `//`, a segment `.` or `..`, or a non-printing character. Such keys are created by transactions and imports. Escape
/// every character except the unreserved ones, including the slash (`/v1/kv/%2Fetc%2Fmotd?literal`), because libraries and proxies
/// clean paths, too. A server that does not know the parameter answers 301 or 400 and does nothing.
pub const LITERAL_KEY_PARAMETER: &str = "literal";

/// The key in which `konsulctl notify` records what it has announced. Lists of what users changed omit it.
pub const NOTIFICATIONS_KEY: &str = "konsul/notifications";

/// Followed by the name of a service, the key of its rollout lock, which `konsulctl watch --one-at-a-time` takes.
pub const RESTART_TURN_PREFIX: &str = "konsul/restarts/";

/// The value of a rollout lock.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RolloutRecord {
    /// The name of the holder. It has to come first, because the state machine looks for it there when a grant ends.
    pub host: String,
    /// The number of instances that have to work on that host after the change.
    pub working: u64,
    /// In a pair, the version of the keys that has failed on that host. The lock stays until the keys change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rejected: Option<u64>,
}

/// The prefix below which a failed [`JobRun`] is a problem of the cluster. Searching all keys for such values would take too long.
pub const JOBS_PREFIX: &str = "jobs/";

/// The value of the key of `konsulctl lock --once-per`: the last run of the job.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct JobRun {
    /// The host name of the machine that ran it.
    pub host: String,
    /// RFC 3339.
    pub started: String,
    /// Absent while the command runs, and if its host has died.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<u8>,
    /// RFC 3339: the end of the next period, by which another run has to begin. Absent if no unit has started this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_due_by: Option<String>,
}

/// One entry. The JSON fields are in the order in which Consul writes them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct KvEntry {
    /// The number of times that the key was locked.
    #[serde(default)]
    pub lock_index: u64,
    /// The key.
    pub key: String,
    /// Flags that the client stores with the value.
    #[serde(default)]
    pub flags: u64,
    /// The value; `null` when empty.
    #[serde(with = "crate::bytes64", default)]
    pub value: Vec<u8>,
    /// The session that holds the lock; absent when the key is unlocked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<String>,
    /// Log index of the creation.
    #[serde(default)]
    pub create_index: u64,
    /// Log index of the last change.
    #[serde(default)]
    pub modify_index: u64,
    /// The key if it is not UTF-8, else empty. `key` then contains replacement characters. Consul does not have this field.
    #[serde(rename = "KeyBase64", with = "crate::bytes64", default, skip_serializing_if = "Vec::is_empty")]
    pub key_bytes: Vec<u8>,
}

impl KvEntry {
    /// Returns the exact bytes of the key.
    pub fn name(&self) -> &[u8] {
        if self.key_bytes.is_empty() { self.key.as_bytes() } else { &self.key_bytes }
    }
}
