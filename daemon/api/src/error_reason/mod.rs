//! The reason of an error as a value, in the header [`crate::headers::REASON`]. Programs decide by it, so that messages can be reworded.

pub mod from_message;

/// Why a request has failed. Only errors that a program treats specially have a reason, and later versions add more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorReason {
    /// The cluster has no leader, or the answering node does not reach it.
    NoLeader,
    /// The answering agent reaches none of its servers. The cluster may well have a leader.
    AgentCutOff,
    /// A write was not confirmed in time, and may still take effect.
    OutcomeUnknown,
    /// The node has just started, and cannot form or join a cluster yet.
    Starting,
    /// The request needs a higher cluster version.
    ClusterVersionTooOld,
    /// The token was deleted, has expired, or never existed.
    UnknownToken,
    /// The token lacks the permission in [`crate::headers::MISSING_PERMISSION`].
    MissingPermission,
    /// The policy of a link lacks that permission.
    LinkPolicy,
    /// The other datacenter does not answer, has no leader, or has ended the link.
    LinkDown,
    /// The history cannot keep the old values of a change with `?undoable`.
    NotUndoable,
    /// A transaction cannot lock a key, because another session holds it.
    LockHeld,
    /// A transaction cannot lock a key before the lock delay of its last holder has passed.
    LockDelay,
}

impl ErrorReason {
    /// Every reason.
    pub const ALL: [ErrorReason; 12] = [
        Self::NoLeader,
        Self::AgentCutOff,
        Self::OutcomeUnknown,
        Self::Starting,
        Self::ClusterVersionTooOld,
        Self::UnknownToken,
        Self::MissingPermission,
        Self::LinkPolicy,
        Self::LinkDown,
        Self::NotUndoable,
        Self::LockHeld,
        Self::LockDelay,
    ];

    /// Returns the value of the header.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NoLeader => "no-leader",
            Self::AgentCutOff => "agent-cut-off",
            Self::OutcomeUnknown => "outcome-unknown",
            Self::Starting => "starting",
            Self::ClusterVersionTooOld => "cluster-version-too-old",
            Self::UnknownToken => "unknown-token",
            Self::MissingPermission => "missing-permission",
            Self::LinkPolicy => "link-policy",
            Self::LinkDown => "link-down",
            Self::NotUndoable => "not-undoable",
            Self::LockHeld => "lock-held",
            Self::LockDelay => "lock-delay",
        }
    }

    /// Parses the value of the header. A value that only a newer version knows is no reason.
    pub fn from_header(value: &str) -> Option<ErrorReason> {
        Self::ALL.into_iter().find(|reason| reason.as_str() == value)
    }

    /// Returns the reason of an error response of Konsul or Consul. The message counts only if there is no header.
    pub fn of_response(status: u16, header: Option<&str>, message: &str) -> Option<ErrorReason> {
        match header {
            Some(value) => ErrorReason::from_header(value),
            None => from_message::reason(status, message),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_decides_and_an_unknown_value_is_no_reason() {
        let reason = |header| ErrorReason::of_response(500, header, "No cluster leader");
        assert_eq!(reason(Some("agent-cut-off")), Some(ErrorReason::AgentCutOff));
        assert_eq!(reason(Some("solar-storm")), None);
        assert_eq!(reason(None), Some(ErrorReason::NoLeader));
    }

    #[test]
    fn the_page_of_the_api_lists_every_reason() {
        let page = include_str!("../../../docs/api.md");
        for reason in ErrorReason::ALL {
            assert!(page.contains(&format!("\n| `{}` |", reason.as_str())), "{reason:?}");
        }
    }
}
