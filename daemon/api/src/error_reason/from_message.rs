//! The only module that decides by the words of an error response. It serves Consul, and Konsul up to 1.0.0, which send no reason. It also
//! serves the few errors that reach a server from another one as plain text.
//!
//! These words are those of released programs, so they stay as they are when a message is reworded.

use super::ErrorReason;

/// In lower case. The first one is Consul's whole message.
const NO_LEADER_WORDS: [&str; 4] = [
    "no cluster leader",
    "no leader to transfer from",
    "the leader does that, and there is none",
    "no leader is known",
];

/// Derives the reason that a newer server would have sent.
pub(super) fn reason(status: u16, message: &str) -> Option<ErrorReason> {
    let has = |words: &str| message.contains(words);
    match status {
        // These two come first, because they quote a key, which may contain any words.
        409 if message.ends_with("lock is already held") => Some(ErrorReason::LockHeld),
        409 if message.ends_with("due to lock delay") => Some(ErrorReason::LockDelay),
        403 if message == "ACL not found" => Some(ErrorReason::UnknownToken),
        403 if has("the policy of the link lacks") => Some(ErrorReason::LinkPolicy),
        403 if has(" lacks permission ") => Some(ErrorReason::MissingPermission),
        409 if has("could not be undone: ") => Some(ErrorReason::NotUndoable),
        409 if has("busy: starting") => Some(ErrorReason::Starting),
        409 | 500.. if has("this host reaches none of its servers") => Some(ErrorReason::AgentCutOff),
        409 | 500.. if mentions_missing_leader(message) => Some(ErrorReason::NoLeader),
        409 | 500.. if has("outcome unknown") => Some(ErrorReason::OutcomeUnknown),
        409 | 500.. if has("and this needs version") => Some(ErrorReason::ClusterVersionTooOld),
        _ => None,
    }
}

/// Returns whether a message, or a sentence of `/health/ready`, reports that the cluster has no leader.
pub fn mentions_missing_leader(message: &str) -> bool {
    let message = message.to_lowercase();
    NO_LEADER_WORDS.iter().any(|words| message.contains(words))
}

/// Returns whether a message reports a missing leader and nothing else, so that a diagnosis can replace it.
pub fn only_reports_missing_leader(message: &str) -> bool {
    message.eq_ignore_ascii_case(NO_LEADER_WORDS[0])
}

/// Returns whether a secondary datacenter of Consul refuses to list auth methods or binding rules, because it does not replicate tokens.
pub fn consul_lacks_local_tokens(message: &str) -> bool {
    message.contains("Token replication is required")
}

/// Returns whether Consul refuses a request for a feature that is off, or that its version does not have.
pub fn consul_lacks_feature(message: &str) -> bool {
    message.contains("must be enabled") || message.contains("invalid config entry kind")
}

#[cfg(test)]
mod tests {
    use super::*;
    use ErrorReason::*;

    #[test]
    fn the_messages_of_1_0_0_have_their_reasons() {
        for (status, message, expected) in [
            (500, "No cluster leader", Some(NoLeader)),
            (
                503,
                "no leader to transfer from; wait for an election or check `konsulctl cluster status`",
                Some(NoLeader),
            ),
            (409, "write the CA record: no cluster leader for 7000 ms", Some(NoLeader)),
            (500, "No cluster leader: this host reaches none of its servers (10.0.0.1:8300)", Some(AgentCutOff)),
            (504, "no response within 10000 ms; outcome unknown: read before you write again", Some(OutcomeUnknown)),
            (409, "this node is busy: starting; see `konsulctl cluster status`", Some(Starting)),
            (
                409,
                "the cluster is at version 3, and this needs version 4: upgrade every node",
                Some(ClusterVersionTooOld),
            ),
            (403, "ACL not found", Some(UnknownToken)),
            (403, "Permission denied: anonymous token lacks permission 'key:read' on \"a\"", Some(MissingPermission)),
            (403, "Permission denied: the policy of the link lacks permission 'key:write' on \"a\"", Some(LinkPolicy)),
            (
                409,
                "nothing was changed, because the change could not be undone: too large; to do it",
                Some(NotUndoable),
            ),
            (409, "failed to lock key \"a\", lock is already held", Some(LockHeld)),
            (409, "failed to lock key \"a\" due to lock delay", Some(LockDelay)),
            (400, "there is no key \"no cluster leader\"", None),
            (500, "No path to datacenter", None),
        ] {
            assert_eq!(reason(status, message), expected, "{message}");
        }
    }
}
