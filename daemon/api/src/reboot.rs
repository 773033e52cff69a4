//! `/v1/internal/reboot`: the requests of `konsulctl reboot`.

use serde::{Deserialize, Serialize};

/// The longest time that a planned reboot may take, in milliseconds.
pub const TIME_LIMIT_MS_MAX: u64 = 12 * 3_600_000;

/// Whether a host may reboot now. The client checks the majority of the servers itself.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RebootAssessment {
    /// The reason why the host has to wait; `null`: there is none.
    pub obstacle: Option<String>,
    /// The services that have no other instance in their place, and such tags as `TAG.SERVICE`.
    pub interrupted_services: Vec<String>,
    /// Whether the host held the reboot lock before this request.
    pub held_lock: bool,
    /// The holder units whose services have to move to a standby before the reboot.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub active_holders: Vec<String>,
    /// The host's holder units whose services work on no other host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub uncovered_holders: Vec<String>,
}

/// The result of giving up a reboot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebootCancellation {
    /// The name of the host.
    pub host: String,
    /// Whether the host held the reboot lock.
    pub had_turn: bool,
    /// Whether the host counted as waiting for the reboot lock.
    pub was_waiting: bool,
}

/// The instances of a host have stopped passing, because it shuts down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainResponse {
    /// The number of instances on the host.
    pub instances: u64,
}
