//! Messages between members about the membership: the requests of operators, and the announcements of nodes.

use super::unknown_tag_error;
use konsul_state::{DecodeError, Reader, Writer};

/// The state that an operator requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipOp {
    /// A running node is no longer a member, and stops by itself.
    Leave,
    /// A node, running or dead, is no longer a member.
    Remove,
    /// A node votes.
    Promote,
    /// A node is a member and does not vote.
    Demote,
}

/// A change that an operator requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MembershipRequest {
    pub op: MembershipOp,
    /// The id or the name of the node.
    pub node_id_or_name: String,
    /// Whether to make the change even if the cluster then tolerates fewer failures.
    pub force: bool,
}

/// The result of a request that was fulfilled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MembershipOutcome {
    pub id: u64,
    pub name: String,
    pub completion: Completion,
    /// The number of voters after the change.
    pub voter_count: u64,
    /// The number of voters that may fail.
    pub failure_tolerance: u64,
}

/// Whether the requested state is reached, and when.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Completion {
    Now,
    /// The state was already as requested.
    Already,
    /// The state will be reached later, after the given condition.
    Later(String),
}

/// The reason why the request was not fulfilled, or why its outcome is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    #[error("no cluster leader for {waited_ms} ms; changing the membership needs one: see `konsulctl cluster status`")]
    NoLeader { waited_ms: u64 },
    #[error("there is no member {node:?}; the members are {members}")]
    NoSuchMember { node: String, members: String },
    #[error("{why}")]
    Refused { why: String, force_helps: bool },
    #[error("no response within {waited_ms} ms; outcome unknown: check `konsulctl cluster peers` before you repeat it")]
    OutcomeUnknown { waited_ms: u64 },
    #[error("{why}")]
    Failed { why: String },
}

/// The status of a node, as seen by the member that it announces itself to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipStatus {
    Member,
    /// The node is not in the membership that the answering node knows. That one may be behind.
    Unknown,
    /// The node was removed for good.
    Removed,
    /// The node is a member, but another process with its identity was there first.
    Duplicate,
}

/// The random number that identifies one run of konsuld. It is never zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::raft) struct ProcessRunId(pub(in crate::raft) u64);

impl ProcessRunId {
    pub(in crate::raft) fn random() -> ProcessRunId {
        ProcessRunId(rand::random_range(1..=u64::MAX))
    }
}

impl MembershipStatus {
    pub(super) fn to_byte(self) -> u8 {
        match self {
            MembershipStatus::Member => 0,
            MembershipStatus::Unknown => 1,
            MembershipStatus::Removed => 2,
            MembershipStatus::Duplicate => 3,
        }
    }

    pub(super) fn from_byte(byte: u8) -> Result<MembershipStatus, DecodeError> {
        Ok(match byte {
            0 => MembershipStatus::Member,
            1 => MembershipStatus::Unknown,
            2 => MembershipStatus::Removed,
            3 => MembershipStatus::Duplicate,
            found => return Err(unknown_tag_error("standing", found, 3)),
        })
    }
}

pub(super) fn put_request(out: &mut Writer, request: &MembershipRequest) {
    out.u8(match request.op {
        MembershipOp::Leave => 0,
        MembershipOp::Remove => 1,
        MembershipOp::Promote => 2,
        MembershipOp::Demote => 3,
    });
    out.str(&request.node_id_or_name);
    out.bool(request.force);
}

pub(super) fn read_request(from: &mut Reader<'_>) -> Result<MembershipRequest, DecodeError> {
    let op = match from.u8("membership operation")? {
        0 => MembershipOp::Leave,
        1 => MembershipOp::Remove,
        2 => MembershipOp::Promote,
        3 => MembershipOp::Demote,
        found => return Err(unknown_tag_error("membership operation", found, 3)),
    };
    Ok(MembershipRequest { op, node_id_or_name: from.str("node")?.to_owned(), force: from.bool("force")? })
}

pub(super) fn put_outcome(out: &mut Writer, done: &MembershipOutcome) {
    out.u64(done.id);
    out.str(&done.name);
    match &done.completion {
        Completion::Now => out.u8(0),
        Completion::Already => out.u8(1),
        Completion::Later(why) => {
            out.u8(2);
            out.str(why);
        }
    }
    out.u64(done.voter_count);
    out.u64(done.failure_tolerance);
}

pub(super) fn read_outcome(from: &mut Reader<'_>) -> Result<MembershipOutcome, DecodeError> {
    let id = from.u64("node id")?;
    let name = from.str("node name")?.to_owned();
    let completion = match from.u8("how it was done")? {
        0 => Completion::Now,
        1 => Completion::Already,
        2 => Completion::Later(from.str("reason")?.to_owned()),
        found => return Err(unknown_tag_error("how it was done", found, 2)),
    };
    Ok(MembershipOutcome {
        id,
        name,
        completion,
        voter_count: from.u64("voters")?,
        failure_tolerance: from.u64("tolerance")?,
    })
}

pub(super) fn put_membership_error(out: &mut Writer, error: &MembershipError) {
    match error {
        MembershipError::NoLeader { waited_ms } => {
            out.u8(0);
            out.u64(*waited_ms);
        }
        MembershipError::NoSuchMember { node, members } => {
            out.u8(1);
            out.str(node);
            out.str(members);
        }
        MembershipError::Refused { why, force_helps } => {
            out.u8(2);
            out.str(why);
            out.bool(*force_helps);
        }
        MembershipError::OutcomeUnknown { waited_ms } => {
            out.u8(3);
            out.u64(*waited_ms);
        }
        MembershipError::Failed { why } => {
            out.u8(4);
            out.str(why);
        }
    }
}

pub(super) fn read_membership_error(from: &mut Reader<'_>) -> Result<MembershipError, DecodeError> {
    Ok(match from.u8("membership error")? {
        0 => MembershipError::NoLeader { waited_ms: from.u64("wait")? },
        1 => MembershipError::NoSuchMember {
            node: from.str("node")?.to_owned(),
            members: from.str("members")?.to_owned(),
        },
        2 => MembershipError::Refused { why: from.str("reason")?.to_owned(), force_helps: from.bool("force helps")? },
        3 => MembershipError::OutcomeUnknown { waited_ms: from.u64("wait")? },
        4 => MembershipError::Failed { why: from.str("reason")?.to_owned() },
        found => return Err(unknown_tag_error("membership error", found, 4)),
    })
}
