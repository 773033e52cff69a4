//! The outcome of joining with a token.

use crate::fields::variants;

/// The role of a node that joins with a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinRole {
    /// The node becomes a voter as soon as it has caught up and is stable.
    Voter,
    /// The node holds the data and never votes.
    Learner,
    /// The host does not become a member. It uses the cluster through its agent.
    Agent,
    /// No node joins. Another cluster gets a link to this one.
    Datacenter,
}

impl JoinRole {
    /// Returns the word for the HTTP API and the audit. The audit is replicated, so the words must not change.
    pub const fn api_name(self) -> &'static str {
        match self {
            JoinRole::Voter => "voter",
            JoinRole::Learner => "learner",
            JoinRole::Agent => "agent",
            JoinRole::Datacenter => "datacenter",
        }
    }
}

variants!(JoinRole { 1 => Voter, 2 => Learner, 3 => Agent, 4 => Datacenter });

/// The reason why a node cannot join with a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum JoinTokenRefusal {
    /// No token has this id. It was mistyped, belongs to another cluster, or expired long ago.
    #[error("this cluster does not know the token; create one with `konsulctl cluster generate-token`")]
    Unknown,
    /// The token has expired.
    #[error("the token has expired; create a new one with `konsulctl cluster generate-token`")]
    Expired,
    /// The maximum number of nodes has joined with the token.
    #[error(
        "the token was already used by the maximum number of nodes; create a new one with `konsulctl cluster generate-token`"
    )]
    UsedUp,
    /// The token was revoked.
    #[error("the token was revoked; ask an operator of the cluster why")]
    Revoked,
}

impl JoinTokenRefusal {
    /// Returns one word for the audit and for metric labels. The audit is replicated, so the words must not change.
    pub const fn label(self) -> &'static str {
        match self {
            JoinTokenRefusal::Unknown => "unknown",
            JoinTokenRefusal::Expired => "expired",
            JoinTokenRefusal::UsedUp => "used_up",
            JoinTokenRefusal::Revoked => "revoked",
        }
    }
}

variants!(JoinTokenRefusal { 1 => Unknown, 2 => Expired, 3 => UsedUp, 4 => Revoked });
