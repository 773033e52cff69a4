//! The requests between members. For example, a follower forwards a client's write to the leader, or asks it for a read index.
//!
//! Every message begins with a version and its kind. Each request has a response type of its own, see `response`. The errors are our own
//! types, never openraft's.

mod comparison;
mod membership;
mod progress;
mod proposal;
mod response;

pub use comparison::{Comparison, DiskSpeed, FenceStatus, MemberDigest, MemberReport};
pub(super) use comparison::{NotCompared, Verdict};
pub(super) use membership::ProcessId;
pub use membership::{Completion, MemberStanding, MembershipError, MembershipOp, MembershipOutcome, MembershipRequest};
pub use progress::{EntryRefusal, Progress};
pub use proposal::{Committed, NotCommitted};
pub(super) use response::{
    Addresses, Fenced, LastVote, PeerResponse, PeerResult, Refusal, Report, ServiceResponse, SessionRenewed,
    SessionTimes, TransferStarted,
};

use super::consistency::Consistency;
use crate::peer::DiskState;
use crate::raft_types::{LeaderId, NodeInfo};
use crate::storage::codec;
use crate::telemetry::trace::Parent;
use konsul_state::{DecodeError, Reader, Writer};
use response::{put_voted, voted};

const VERSION: u8 = 1;

/// Upper bound of the traces that a forwarded group of commands names.
pub(super) const TRACES_MAX: usize = 16;

/// A request to the leader or to another member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Request<'a> {
    /// Proposes an encoded command.
    Propose { command: &'a [u8] },
    /// Proposes a command as part of these traces. Earlier releases answer [`Refusal::Unreadable`].
    ProposeTraced { parents: Vec<Parent>, command: &'a [u8] },
    /// Asks for the index that a read of this consistency has to wait for. For a strong read, it names the leader that the asking node last
    /// voted for, which earlier releases neither send nor read.
    ReadIndex { consistency: Consistency, voted: Option<LeaderId> },
    /// Transfers leadership to this node.
    Transfer { to: u64 },
    /// Changes the members of the cluster or their votes.
    Change { request: MembershipRequest },
    /// Announces the address of the asking node, and asks whether it still belongs to the cluster. Earlier releases neither send nor read
    /// the process.
    Greet { info: NodeInfo, process: Option<ProcessId> },
    /// Asks for the last report of the leader's autopilot.
    AutopilotReport,
    /// Asks a node for the report about its state and its binary.
    MemberReport,
    /// Asks a node to fetch that report from another member. Versions before 0.5.0 answer [`Refusal::Unreadable`].
    RelayReport { id: u64 },
    /// Sends the digest that a majority of the voters holds at a check point.
    Verdict { verdict: Verdict },
    /// Compares the states of all members now.
    Compare,
    /// Asks for the leader that the node last voted for. Earlier releases answer [`Refusal::Unreadable`].
    LastVote,
    /// Asks for the process number of the node. Earlier releases answer [`Refusal::Unreadable`].
    Process,
    /// Sends the leader's knowledge of the disk of each member. Earlier releases answer [`Refusal::Unreadable`].
    Disks { seen: Vec<(u64, DiskState)> },
    /// Renews the session of a client. This request and the next one exist since cluster version 3.
    RenewSession { session: [u8; 16] },
    /// Asks for the remaining time of these sessions if they are not renewed.
    SessionTimes { sessions: Vec<[u8; 16]> },
    /// Asks the leader for the index of the newest revocation of permissions. Earlier releases answer [`Refusal::Unreadable`].
    RevocationIndex,
    /// Asks for the addresses at which the node connects to the other members. Earlier releases answer [`Refusal::Unreadable`].
    Addresses,
    /// Carries a request for the [`super::MemberService`], which is not about consensus.
    Member { request: &'a [u8] },
}

fn version(from: &mut Reader<'_>) -> Result<(), DecodeError> {
    match from.u8("version")? {
        VERSION => Ok(()),
        found => Err(DecodeError::Unknown { what: "forward version", found: found.into(), known: VERSION.into() }),
    }
}

impl<'a> Request<'a> {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = versioned_writer();
        match self {
            Request::Propose { command } => {
                out.u8(0);
                out.raw(command);
            }
            Request::ProposeTraced { parents, command } => {
                out.u8(4);
                out.usize(parents.len());
                parents.iter().for_each(|parent| out.raw(&parent.to_bytes()));
                out.raw(command);
            }
            Request::ReadIndex { consistency, voted } => {
                out.u8(1);
                out.bool(*consistency == Consistency::Strong);
                put_voted(&mut out, *voted);
            }
            Request::Transfer { to } => {
                out.u8(2);
                out.u64(*to);
            }
            Request::Change { request } => {
                out.u8(16);
                membership::put_request(&mut out, request);
            }
            Request::Greet { info, process } => {
                out.u8(17);
                codec::put_node(&mut out, info);
                if let Some(process) = process {
                    out.u64(process.0);
                }
            }
            Request::AutopilotReport => out.u8(18),
            Request::MemberReport => out.u8(19),
            Request::Verdict { verdict } => {
                out.u8(20);
                verdict.put(&mut out);
            }
            Request::Compare => out.u8(21),
            Request::LastVote => out.u8(22),
            Request::Process => out.u8(23),
            Request::Disks { seen } => put_disks(&mut out, seen),
            Request::RenewSession { session } => {
                out.u8(25);
                out.raw(session);
            }
            Request::SessionTimes { sessions } => put_sessions(&mut out, sessions),
            Request::RevocationIndex => out.u8(27),
            Request::Addresses => out.u8(28),
            Request::RelayReport { id } => {
                out.u8(29);
                out.u64(*id);
            }
            Request::Member { request } => {
                out.u8(3);
                out.raw(request);
            }
        }
        out.into_vec()
    }

    pub(super) fn decode(bytes: &'a [u8]) -> Result<Request<'a>, DecodeError> {
        let mut from = Reader::new(bytes);
        version(&mut from)?;
        match from.u8("request kind")? {
            0 => Ok(Request::Propose { command: from.rest() }),
            1 => {
                let strong = from.bool("strong")?;
                let consistency = if strong { Consistency::Strong } else { Consistency::Leader };
                Ok(Request::ReadIndex { consistency, voted: voted(&mut from)? })
            }
            2 => Ok(Request::Transfer { to: from.u64("node id")? }),
            3 => Ok(Request::Member { request: from.rest() }),
            4 => Ok(Request::ProposeTraced { parents: parents(&mut from)?, command: from.rest() }),
            16 => Ok(Request::Change { request: membership::request(&mut from)? }),
            17 => Ok(Request::Greet { info: codec::node(&mut from)?, process: process(&mut from)? }),
            18 => Ok(Request::AutopilotReport),
            19 => Ok(Request::MemberReport),
            20 => Ok(Request::Verdict { verdict: Verdict::read(&mut from)? }),
            21 => Ok(Request::Compare),
            22 => Ok(Request::LastVote),
            23 => Ok(Request::Process),
            24 => {
                let disk = |from: &mut Reader<'_>| Ok((from.u64("node id")?, DiskState::decode(from)?));
                Ok(Request::Disks { seen: from.list("disks", disk)? })
            }
            25 => Ok(Request::RenewSession { session: from.array("session")? }),
            26 => Ok(Request::SessionTimes { sessions: from.list("sessions", |from| from.array("session"))? }),
            27 => Ok(Request::RevocationIndex),
            28 => Ok(Request::Addresses),
            29 => Ok(Request::RelayReport { id: from.u64("node id")? }),
            found => Err(DecodeError::Unknown { what: "request kind", found: found.into(), known: 29 }),
        }
    }
}

/// Returns a writer that contains the version, with which every message begins.
fn versioned_writer() -> Writer {
    let mut out = Writer::new();
    out.u8(VERSION);
    out
}

fn put_disks(out: &mut Writer, seen: &[(u64, DiskState)]) {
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

/// Reads the process number at the end of a message, if there is one.
fn process(from: &mut Reader<'_>) -> Result<Option<ProcessId>, DecodeError> {
    if from.rest().is_empty() { Ok(None) } else { from.u64("process").map(|id| Some(ProcessId(id))) }
}

fn parents(from: &mut Reader<'_>) -> Result<Vec<Parent>, DecodeError> {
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

fn unknown(what: &'static str, found: u8, known: u8) -> DecodeError {
    DecodeError::Unknown { what, found: found.into(), known: known.into() }
}

#[cfg(test)]
mod tests;
