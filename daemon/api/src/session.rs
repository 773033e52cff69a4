//! `/v1/session` and `/v1/cluster/sessions`: sessions, which hold locks.

use serde::{Deserialize, Serialize};

/// A session. The JSON fields are in the order in which Consul writes them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Session {
    /// A UUID.
    #[serde(rename = "ID")]
    pub id: String,
    /// A name for operators.
    #[serde(default)]
    pub name: String,
    /// The name of the host that the session belongs to.
    pub node: String,
    /// The time in nanoseconds after the session's end for which no session can lock the keys that it held.
    #[serde(default)]
    pub lock_delay: u64,
    /// The effect of the session's end on its keys: `release` or `delete`.
    #[serde(default)]
    pub behavior: String,
    /// The time for which the session lasts without a renewal, as the client wrote it. The server waits twice as long.
    #[serde(rename = "TTL", default)]
    pub ttl: String,
    /// The checks of the host that the session depends on.
    #[serde(default)]
    pub node_checks: Vec<String>,
    /// The checks of services that the session depends on; `null`: the client gave none.
    #[serde(default)]
    pub service_checks: Option<Vec<ServiceCheck>>,
    /// The checks in the format that clients used before Consul 1.7.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<String>,
    /// Whether each lock of the session ends only by its release, or two TTLs after the last renewal. Consul has no such field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lease: bool,
    /// Log index of the creation.
    #[serde(default)]
    pub create_index: u64,
    /// Log index of the last change.
    #[serde(default)]
    pub modify_index: u64,
}

/// A check of a service that a session depends on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceCheck {
    /// The id of the check.
    #[serde(rename = "ID")]
    pub id: String,
    /// Always empty: there are no namespaces.
    #[serde(default)]
    pub namespace: String,
}

/// The response to the creation of a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionCreated {
    /// The id of the session, a UUID.
    #[serde(rename = "ID")]
    pub id: String,
    /// Confirms that the session is a lease. Consul and Konsul 1.1.0 ignore that field of the request.
    #[serde(rename = "Lease", default, skip_serializing_if = "std::ops::Not::not")]
    pub lease: bool,
}

/// `GET /v1/cluster/sessions`: a page of sessions in the order of their ids, with the time at which each one expires.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionPage {
    /// The sessions of the page, at most 1,000.
    pub sessions: Vec<SessionStatus>,
    /// Whether there are more sessions. The client requests them with `after`, the id of the last session on this page.
    pub more: bool,
    /// The keys that wait for the release of their former holder, at most 1,000. Only the first page has them, and none with `node`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub blocked: Vec<BlockedKey>,
}

/// A key that no other session can lock yet, because its former holder may still be working.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedKey {
    /// The key, which may not exist.
    pub key: String,
    /// The former holder. A release with this session frees the key at once, even if the session has ended.
    pub session: String,
    /// The milliseconds from now until the key is free without that release.
    pub ends_in_ms: u64,
}

/// A session with the keys that it holds and the time at which it expires.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionStatus {
    /// A UUID.
    pub id: String,
    /// A name for operators.
    pub name: String,
    /// The name of the host that the session belongs to.
    pub node: String,
    /// The time for which the session lasts without a renewal; empty: it does not expire.
    pub ttl: String,
    /// The time at which the session expires without a renewal; absent: it does not expire, or no leader is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<String>,
    /// The milliseconds from now until the session expires without a renewal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_in_ms: Option<u64>,
    /// The effect of the session's end on its keys: `release` or `delete`.
    pub behavior: String,
    /// The time in milliseconds after the session's end for which no session can lock these keys.
    pub lock_delay_ms: u64,
    /// The checks that the session depends on.
    pub checks: Vec<String>,
    /// The keys that the session holds, at most 100.
    pub locks: Vec<HeldLock>,
}

/// A key that a session holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldLock {
    /// The key.
    pub key: String,
    /// The fencing token of the lock. It grows each time the key is locked.
    pub lock_index: u64,
}
