//! Header names, spelled as they go over the wire.

/// The index that a blocking query passes as `?index=`.
pub const INDEX: &str = "X-Consul-Index";
/// Whether the answering node knows a leader.
pub const KNOWN_LEADER: &str = "X-Consul-Knownleader";
/// Milliseconds since the answering node heard from the leader.
pub const LAST_CONTACT: &str = "X-Consul-Lastcontact";
/// Request header: a follower answers a write with 307 instead of forwarding it.
pub const LEADER_REDIRECT: &str = "X-Leader-Redirect";
/// Node name of the leader, on 307 and 409.
pub const LEADER_NAME: &str = "X-Leader";
/// URL of the leader's HTTP API, on 307 and 409.
pub const LEADER_URL: &str = "X-Leader-URL";
/// Request header: the secret of the client's token.
pub const TOKEN: &str = "X-Consul-Token";
/// `true` on a list from which the node omitted entries that the client may not read.
pub const FILTERED_BY_ACLS: &str = "X-Consul-Results-Filtered-By-ACLs";
/// The number of refusals that the node has dropped from its list, because there were too many.
pub const DROPPED_DENIAL_COUNT: &str = "X-Konsul-Forgotten";
/// The names of the servers whose refusals a list lacks; empty if all answered. Absent up to version 0.3, where a server lists only its own.
pub const UNREACHED_SERVERS: &str = "X-Konsul-Unreached";
/// The time since which all servers that answered have recorded refusals. Absent if one of them has a version up to 0.4.
pub const DENIALS_RECORDED_SINCE: &str = "X-Konsul-Recorded-Since";
/// The permission that a client lacks, on 403.
pub const MISSING_PERMISSION: &str = "X-Konsul-Missing";
/// Why a request has failed: an [`ErrorReason`](crate::error_reason::ErrorReason).
pub const REASON: &str = "X-Konsul-Reason";
/// Marks a change of services and checks that waits on its host until a server answers.
pub const REGISTRATION_PENDING: &str = "X-Konsul-Pending";
/// The scheme of a `Proxy-Authorization` header that may be followed by the name of the person who has used `sudo`.
pub const ADMINISTRATOR_SCHEME: &str = "Konsul-Administrator";
