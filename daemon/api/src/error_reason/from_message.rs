//! Decides by the words of Consul's errors, which have no reason. `konsulctl` needs that when it reads from Consul, for a migration.

use super::ErrorReason;

/// In lower case.
const NO_LEADER_TEXT: &str = "no cluster leader";

/// Returns the reason that Konsul would have sent with this error of Consul.
pub(super) fn reason(status: u16, message: &str) -> Option<ErrorReason> {
    match status {
        // These two quote a key, which may contain any words.
        409 if message.ends_with("lock is already held") => Some(ErrorReason::LockHeld),
        409 if message.ends_with("due to lock delay") => Some(ErrorReason::LockDelay),
        403 if message == "ACL not found" => Some(ErrorReason::UnknownToken),
        403 if message.contains(" lacks permission ") => Some(ErrorReason::MissingPermission),
        500 if message.ends_with("No cluster leader") => Some(ErrorReason::NoLeader),
        _ => None,
    }
}

/// Returns whether a message, or a sentence of `/health/ready`, reports that the cluster has no leader.
pub fn mentions_missing_leader(message: &str) -> bool {
    message.to_lowercase().contains(NO_LEADER_TEXT)
}

/// Returns whether a message reports a missing leader and nothing else, so that a diagnosis can replace it.
pub fn only_reports_missing_leader(message: &str) -> bool {
    message.eq_ignore_ascii_case(NO_LEADER_TEXT)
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
    fn the_messages_of_consul_have_their_reasons() {
        for (status, message, expected) in [
            (500, "No cluster leader", Some(NoLeader)),
            (403, "ACL not found", Some(UnknownToken)),
            (403, "Permission denied: anonymous token lacks permission 'key:read' on \"a\"", Some(MissingPermission)),
            (409, "failed to lock key \"a\", lock is already held", Some(LockHeld)),
            (409, "failed to lock key \"a\" due to lock delay", Some(LockDelay)),
            (400, "there is no key \"no cluster leader\"", None),
            (500, "No path to datacenter", None),
        ] {
            assert_eq!(reason(status, message), expected, "{message}");
        }
    }
}
