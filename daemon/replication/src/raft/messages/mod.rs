//! The requests between members. For example, a follower forwards a client's write to the leader, or asks it for a read index.
//!
//! Every message begins with a version and its kind. Each request has a response type of its own, see `response`. The errors are our own
//! types, never openraft's.

mod comparison;
mod local_fault;
mod membership;
mod progress;
mod proposal;
mod response;

pub use comparison::{ComparisonResult, DiskSpeed, FenceStatus, MemberDigest, MemberReport};
pub(super) use comparison::{MajorityDigest, NotComparedReason};
pub use local_fault::{LocalFault, LocalFaultsBySubject};
pub(super) use membership::ProcessRunId;
pub use membership::{
    Completion, MembershipError, MembershipOp, MembershipOutcome, MembershipRequest, MembershipStatus,
};
pub use progress::{EntryRefusal, Progress};
pub use proposal::{Committed, NotCommitted};
pub(super) use response::{
    EncodedAutopilotReport, IsFenced, IsReached, LastVote, MemberServiceResponse, PeerAddresses, PeerRefusal,
    PeerResponse, PeerResult, RemainingTtls, SessionRenewed, TransferStarted,
};

use super::consistency::Consistency;
use crate::peer::DiskState;
use crate::raft_types::{LeaderId, NodeInfo};
use crate::storage::codec;
use crate::telemetry::trace::Parent;
use konsul_state::{DecodeError, Reader, Writer};
use response::{put_last_vote, read_last_vote};

const MESSAGE_VERSION: u8 = 1;

/// Upper bound of the traces that a forwarded group of commands names.
pub(super) const TRACES_MAX: usize = 16;

/// A request to the leader or to another member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Request<'a> {
    /// Proposes an encoded command.
    Propose { command: &'a [u8] },
    /// Proposes a command whose clients will not write again at once. It exists since cluster version 7.
    ProposeIndependent { command: &'a [u8] },
    /// Proposes a command as part of these traces.
    ProposeTraced { parents: Vec<Parent>, command: &'a [u8] },
    /// Asks for the index that a read of this consistency has to wait for. For a strong read, it names the leader that the asking node last
    /// voted for.
    ReadIndex { consistency: Consistency, last_vote: Option<LeaderId> },
    /// Transfers leadership to this node.
    TransferLeadership { successor_id: u64 },
    /// Changes the members of the cluster or their votes.
    ChangeMembership { request: MembershipRequest },
    /// Announces the address and the process of the asking node, and asks whether it still belongs to the cluster.
    Announce { info: NodeInfo, run_id: ProcessRunId },
    /// Asks for the last report of the leader's autopilot.
    AutopilotReport,
    /// Asks a node for the report about its state and its binary.
    MemberReport,
    /// Asks a node to fetch that report from another member.
    RelayMemberReport { id: u64 },
    /// Asks a node to probe another member over a new connection.
    ProbeMember { id: u64 },
    /// Sends the digest that a majority of the voters holds at a check point.
    MajorityDigest { majority: MajorityDigest },
    /// Compares the states of all members now.
    CompareStates,
    /// Asks for the leader that the node last voted for.
    LastVote,
    /// Asks for the process number of the node. A probe may append padding.
    ProcessRunId,
    /// Sends the leader's knowledge of the disk of each member.
    ShareDiskStates { disk_by_node: Vec<(u64, DiskState)> },
    /// Renews the session of a client. This request and the next one exist since cluster version 3.
    RenewSession { session: [u8; 16] },
    /// Asks for the remaining time of these sessions if they are not renewed.
    RemainingTtls { sessions: Vec<[u8; 16]> },
    /// Asks the leader for the index of the newest revocation of permissions.
    RevocationIndex,
    /// Asks for the addresses at which the node connects to the other members.
    PeerAddresses,
    /// Carries a request for the [`super::MemberRequestHandler`], which is not about consensus.
    MemberService { request: &'a [u8] },
}

fn check_message_version(from: &mut Reader<'_>) -> Result<(), DecodeError> {
    match from.u8("version")? {
        MESSAGE_VERSION => Ok(()),
        found => Err(DecodeError::Unknown {
            what: "forward version",
            found: found.into(),
            known_max: MESSAGE_VERSION.into(),
        }),
    }
}

impl<'a> Request<'a> {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = versioned_writer();
        match self {
            Request::Propose { command } => put_kind_and_rest(&mut out, 0, command),
            Request::ProposeIndependent { command } => put_kind_and_rest(&mut out, 5, command),
            Request::ProposeTraced { parents, command } => {
                out.u8(4);
                out.usize(parents.len());
                parents.iter().for_each(|parent| out.raw(&parent.to_bytes()));
                out.raw(command);
            }
            Request::ReadIndex { consistency, last_vote } => {
                out.u8(1);
                out.bool(*consistency == Consistency::Strong);
                put_last_vote(&mut out, *last_vote);
            }
            Request::TransferLeadership { successor_id } => put_kind_and_id(&mut out, 2, *successor_id),
            Request::ChangeMembership { request } => {
                out.u8(16);
                membership::put_request(&mut out, request);
            }
            Request::Announce { info, run_id } => {
                out.u8(17);
                codec::put_node(&mut out, info);
                out.u64(run_id.0);
            }
            Request::AutopilotReport => out.u8(18),
            Request::MemberReport => out.u8(19),
            Request::MajorityDigest { majority } => {
                out.u8(20);
                majority.put(&mut out);
            }
            Request::CompareStates => out.u8(21),
            Request::LastVote => out.u8(22),
            Request::ProcessRunId => out.u8(23),
            Request::ShareDiskStates { disk_by_node } => put_disk_states(&mut out, disk_by_node),
            Request::RenewSession { session } => {
                out.u8(25);
                out.raw(session);
            }
            Request::RemainingTtls { sessions } => put_sessions(&mut out, sessions),
            Request::RevocationIndex => out.u8(27),
            Request::PeerAddresses => out.u8(28),
            Request::RelayMemberReport { id } => put_kind_and_id(&mut out, 29, *id),
            Request::ProbeMember { id } => put_kind_and_id(&mut out, 30, *id),
            Request::MemberService { request } => put_kind_and_rest(&mut out, 3, request),
        }
        out.into_vec()
    }

    pub(super) fn decode(bytes: &'a [u8]) -> Result<Request<'a>, DecodeError> {
        let mut from = Reader::new(bytes);
        check_message_version(&mut from)?;
        match from.u8("request kind")? {
            0 => Ok(Request::Propose { command: from.rest() }),
            1 => {
                let strong = from.bool("strong")?;
                let consistency = if strong { Consistency::Strong } else { Consistency::Leader };
                Ok(Request::ReadIndex { consistency, last_vote: read_last_vote(&mut from)? })
            }
            2 => Ok(Request::TransferLeadership { successor_id: from.u64("node id")? }),
            3 => Ok(Request::MemberService { request: from.rest() }),
            4 => Ok(Request::ProposeTraced { parents: read_trace_parents(&mut from)?, command: from.rest() }),
            5 => Ok(Request::ProposeIndependent { command: from.rest() }),
            16 => Ok(Request::ChangeMembership { request: membership::read_request(&mut from)? }),
            17 => {
                Ok(Request::Announce { info: codec::read_node(&mut from)?, run_id: ProcessRunId(from.u64("process")?) })
            }
            18 => Ok(Request::AutopilotReport),
            19 => Ok(Request::MemberReport),
            20 => Ok(Request::MajorityDigest { majority: MajorityDigest::read(&mut from)? }),
            21 => Ok(Request::CompareStates),
            22 => Ok(Request::LastVote),
            23 => Ok(Request::ProcessRunId),
            24 => {
                let disk = |from: &mut Reader<'_>| Ok((from.u64("node id")?, DiskState::decode(from)?));
                Ok(Request::ShareDiskStates { disk_by_node: from.list("disks", disk)? })
            }
            25 => Ok(Request::RenewSession { session: from.array("session")? }),
            26 => Ok(Request::RemainingTtls { sessions: from.list("sessions", |from| from.array("session"))? }),
            27 => Ok(Request::RevocationIndex),
            28 => Ok(Request::PeerAddresses),
            29 => Ok(Request::RelayMemberReport { id: from.u64("node id")? }),
            30 => Ok(Request::ProbeMember { id: from.u64("node id")? }),
            found => Err(DecodeError::Unknown { what: "request kind", found: found.into(), known_max: 31 }),
        }
    }
}

/// Returns a writer that contains the version, with which every message begins.
fn versioned_writer() -> Writer {
    let mut out = Writer::new();
    out.u8(MESSAGE_VERSION);
    out
}

fn put_kind_and_rest(out: &mut Writer, kind: u8, rest: &[u8]) {
    out.u8(kind);
    out.raw(rest);
}

fn put_kind_and_id(out: &mut Writer, kind: u8, node_id: u64) {
    out.u8(kind);
    out.u64(node_id);
}

fn put_disk_states(out: &mut Writer, seen: &[(u64, DiskState)]) {
    out.u8(24);
    out.usize(seen.len());
    for (id, state) in seen {
        out.u64(*id);
        state.encode(out);
    }
}

fn put_sessions(out: &mut Writer, sessions: &[[u8; 16]]) {
    out.u8(26);
    out.usize(sessions.len());
    sessions.iter().for_each(|session| out.raw(session));
}

fn read_trace_parents(from: &mut Reader<'_>) -> Result<Vec<Parent>, DecodeError> {
    let count = from.usize("number of traces")?;
    if count > TRACES_MAX {
        return Err(DecodeError::Invalid { what: "number of traces" });
    }
    let parent = |from: &mut Reader<'_>| {
        let bytes = from.array::<{ Parent::BYTES }>("trace")?;
        Parent::from_bytes(&bytes).ok_or(DecodeError::Invalid { what: "trace" })
    };
    (0..count).map(|_| parent(from)).collect()
}

fn unknown_tag_error(what: &'static str, found: u8, known: u8) -> DecodeError {
    DecodeError::Unknown { what, found: found.into(), known_max: known.into() }
}

#[cfg(test)]
mod tests;
