//! `/v1/event`: events that clients send to each other.

use serde::{Deserialize, Serialize};

/// An event. The JSON fields are in the order in which Consul writes them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Event {
    /// A UUID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name by which clients select events.
    pub name: String,
    /// The data that the client sent with the event; `null` when empty.
    #[serde(with = "crate::bytes64")]
    pub payload: Vec<u8>,
    /// A regular expression for the names of the hosts that receive the event.
    pub node_filter: String,
    /// A regular expression for the services on these hosts.
    pub service_filter: String,
    /// A regular expression for the tags of these services.
    pub tag_filter: String,
    /// Always 1.
    pub version: u64,
    /// A number that grows from one event to the next; 0 in the response to the client that fired the event.
    #[serde(rename = "LTime")]
    pub l_time: u64,
}
