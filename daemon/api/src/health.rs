//! `/health/live` and `/health/ready`.

use serde::{Deserialize, Serialize};
use std::num::NonZeroUsize;

/// 200 when `ok`, else 503.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// Whether the node is live or ready, depending on the endpoint.
    pub ok: bool,
    /// The reasons why `ok` is false, one sentence each.
    pub reasons: Vec<String>,
    /// Problems that will make `ok` false unless an operator acts, and changes that wait for a server, one sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The server that an agent uses, as `host:port`; absent: the answering node is itself a server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<String>,
    /// The number of acknowledged changes of services and checks that are not in the catalog yet; absent: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queued_changes: Option<NonZeroUsize>,
}
