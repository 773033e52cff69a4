//! Recorded steps that are skipped, or that have another response on purpose.

/// The difference of a step from the recording.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exception {
    /// The step is skipped.
    Skipped { why: &'static str },
    /// This status is correct as well. The rest of the recorded response is then ignored.
    Status { status: u16, why: &'static str },
}

use Exception::{Skipped, Status};

const LOCK_INDEX: Exception =
    Status { status: 200, why: "a lock index is a fencing token: a plain write and a deletion do not reset it" };
const KEYRING: Exception = Skipped { why: "there is no gossip, and no keyring for it" };
const STATE: Exception = Status { status: 200, why: "this endpoint came with Consul 1.9" };

const INVALID_SESSION: &str = "in newer Consul, an invalid id is that of no session";
const OWN_LIMIT: &str = "the text names the key that sets the limit here";

/// Ranges of steps. Both the first and the last one are included.
pub(crate) const ALL: [(&str, &str, Exception); 17] = [
    ("agent-0270", "agent-0270", Status { status: 404, why: "newer Consul answers with text, as requested" }),
    ("agent-0320", "agent-0320", Status { status: 404, why: "newer Consul answers 404, and clients register again" }),
    ("kv-0840", "kv-0840", LOCK_INDEX),
    ("kv-0870", "kv-0870", LOCK_INDEX),
    ("kv-0900", "kv-0900", LOCK_INDEX),
    ("kv-0970", "kv-0970", LOCK_INDEX),
    ("kv-0990", "kv-0990", LOCK_INDEX),
    ("kv-1020", "kv-1020", Status { status: 413, why: OWN_LIMIT }),
    ("kv-1030", "kv-1030", Status { status: 413, why: "an upload without a length is counted while it comes" }),
    ("session-0150", "session-0160", Status { status: 200, why: INVALID_SESSION }),
    ("session-0170", "session-0170", Status { status: 404, why: INVALID_SESSION }),
    (
        "session-0350",
        "session-0350",
        Status { status: 400, why: "a misspelled field would change what the session does" },
    ),
    ("session-0360", "session-0360", Skipped { why: "the step before has created no session" }),
    ("status-0180", "status-0180", STATE),
    ("status-0190", "status-0190", KEYRING),
    ("txn-0450", "txn-0450", Status { status: 200, why: "the limit is 128 operations, as in newer Consul" }),
    ("txn-0460", "txn-0460", Status { status: 413, why: OWN_LIMIT }),
];

/// Returns the exception for this step, if there is one.
pub(crate) fn of(id: &str) -> Option<Exception> {
    let area = |id: &str| id.split('-').next().map(str::to_owned);
    ALL.iter()
        .find(|(first, last, _)| area(first) == area(id) && (*first..=*last).contains(&id))
        .map(|(_, _, exception)| *exception)
}
