//! The responses to requests. Each request has a response type of its own, so the asking node never receives the response to another
//! request.

use super::comparison::{ComparisonResult, MemberReport, NotComparedReason};
use super::membership::{self, MembershipError, MembershipOutcome, MembershipStatus, ProcessRunId};
use super::proposal::{self, Committed, NotCommitted};
use super::{check_message_version, versioned_writer};
use crate::raft_types::LeaderId;
use bytes::Bytes;
use konsul_api::time::millis;
use konsul_state::{DecodeError, Index, Outcome, Reader, Writer};
use std::time::Duration;

/// The highest kind of a response.
const RESPONSE_KIND_MAX: u8 = 30;

/// A response, or the reason why the request was not processed.
pub(in crate::raft) type PeerResult<A> = Result<A, PeerRefusal>;

/// The reason why a member did not process a request. This is possible for every request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(in crate::raft) enum PeerRefusal {
    /// The node does not lead, or is not acknowledged at present. Certainly nothing was done.
    #[error("it does not lead")]
    NotLeader,
    /// The request could not be read, because it is from another version.
    #[error("it does not understand the request: {0}")]
    UnreadableRequest(String),
}

/// The response to one kind of request.
pub(in crate::raft) trait PeerResponse: Sized {
    /// Appends the kind and the content.
    fn put(&self, out: &mut Writer);

    /// Reads the content of this kind. Returns `None` if the kind does not belong to this type.
    fn read(kind: u8, from: &mut Reader<'_>) -> Option<Result<Self, DecodeError>>;

    fn encode(&self) -> Bytes {
        let mut out = versioned_writer();
        self.put(&mut out);
        Bytes::from(out.into_vec())
    }

    fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut from = Reader::new(bytes);
        check_message_version(&mut from)?;
        let kind = from.u8("answer kind")?;
        let unknown =
            DecodeError::Unknown { what: "answer kind", found: kind.into(), known_max: RESPONSE_KIND_MAX.into() };
        Self::read(kind, &mut from).unwrap_or(Err(unknown))
    }
}

impl<A: PeerResponse, E: PeerResponse> PeerResponse for Result<A, E> {
    fn put(&self, out: &mut Writer) {
        match self {
            Ok(response) => response.put(out),
            Err(error) => error.put(out),
        }
    }

    fn read(kind: u8, from: &mut Reader<'_>) -> Option<Result<Self, DecodeError>> {
        let response = A::read(kind, from).map(|response| response.map(Ok));
        response.or_else(|| E::read(kind, from).map(|error| error.map(Err)))
    }
}

impl PeerResponse for PeerRefusal {
    fn put(&self, out: &mut Writer) {
        match self {
            PeerRefusal::NotLeader => out.u8(4),
            PeerRefusal::UnreadableRequest(why) => {
                out.u8(5);
                out.str(why);
            }
        }
    }

    fn read(kind: u8, from: &mut Reader<'_>) -> Option<Result<PeerRefusal, DecodeError>> {
        match kind {
            4 => Some(Ok(PeerRefusal::NotLeader)),
            5 => Some(from.str("reason").map(|why| PeerRefusal::UnreadableRequest(why.to_owned()))),
            _ => None,
        }
    }
}

/// The transfer of leadership was started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::raft) struct TransferStarted;

/// The last report of the leader's autopilot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::raft) struct EncodedAutopilotReport(pub(in crate::raft) Bytes);

/// Whether the answering node is fenced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::raft) struct IsFenced(pub(in crate::raft) bool);

/// Whether the answering node has reached the member that it was asked to probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::raft) struct IsReached(pub(in crate::raft) bool);

/// The leader that the answering node last voted for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::raft) struct LastVote(pub(in crate::raft) Option<LeaderId>);

/// Whether the session exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::raft) struct SessionRenewed(pub(in crate::raft) bool);

/// The remaining times. `None` means that a session does not end by itself, or has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::raft) struct RemainingTtls(pub(in crate::raft) Vec<Option<Duration>>);

/// The address at which the answering node connects to each member, by node id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::raft) struct PeerAddresses(pub(in crate::raft) Vec<(u64, String)>);

/// The response of the [`crate::raft::MemberRequestHandler`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::raft) struct MemberServiceResponse(pub(in crate::raft) Bytes);

/// Implements [`PeerResponse`] for a type with one kind, from a function that writes the content and one that reads it.
macro_rules! impl_response {
    ($kind:literal, $response:ty, $put:expr, $read:expr) => {
        impl PeerResponse for $response {
            fn put(&self, out: &mut Writer) {
                let put: fn(&$response, &mut Writer) = $put;
                out.u8($kind);
                put(self, out);
            }

            fn read(kind: u8, from: &mut Reader<'_>) -> Option<Result<$response, DecodeError>> {
                let read: fn(&mut Reader<'_>) -> Result<$response, DecodeError> = $read;
                (kind == $kind).then(|| read(from))
            }
        }
    };
}

impl_response!(0, Committed, put_committed, read_committed);
impl_response!(1, NotCommitted, |error, out| proposal::put_error(out, error), proposal::read_error);
impl_response!(2, Index, |index, out| out.u64(index.get()), |from| from.u64("read index").map(Index::new));
impl_response!(3, TransferStarted, |_, _| {}, |_| Ok(TransferStarted));
impl_response!(6, MemberServiceResponse, |response, out| out.raw(&response.0), |from| Ok(MemberServiceResponse(
    read_remaining_bytes(from)
)));
impl_response!(16, MembershipOutcome, |done, out| membership::put_outcome(out, done), membership::read_outcome);
impl_response!(
    17,
    MembershipError,
    |error, out| membership::put_membership_error(out, error),
    membership::read_membership_error
);
impl_response!(18, MembershipStatus, |standing, out| out.u8(standing.to_byte()), |from| MembershipStatus::from_byte(
    from.u8("standing")?
));
impl_response!(19, EncodedAutopilotReport, |report, out| out.raw(&report.0), |from| Ok(EncodedAutopilotReport(
    read_remaining_bytes(from)
)));
impl_response!(20, MemberReport, MemberReport::put, MemberReport::read);
impl_response!(21, IsFenced, |fenced, out| out.bool(fenced.0), |from| from.bool("fenced").map(IsFenced));
impl_response!(22, ComparisonResult, ComparisonResult::put, ComparisonResult::read);
impl_response!(23, NotComparedReason, |error, out| out.str(&error.0), |from| Ok(NotComparedReason(
    from.str("reason")?.to_owned()
)));
impl_response!(24, LastVote, |vote, out| put_last_vote(out, vote.0), |from| read_last_vote(from).map(LastVote));
impl_response!(25, ProcessRunId, |process, out| out.u64(process.0), |from| from.u64("process").map(ProcessRunId));
impl_response!(26, SessionRenewed, |renewed, out| out.bool(renewed.0), |from| from.bool("session").map(SessionRenewed));
impl_response!(27, RemainingTtls, put_remaining_ttls, read_remaining_ttls);
impl_response!(28, PeerAddresses, put_addresses, read_addresses);
impl_response!(29, IsReached, |reached, out| out.bool(reached.0), |from| from.bool("reached").map(IsReached));

fn read_remaining_bytes(from: &mut Reader<'_>) -> Bytes {
    Bytes::copy_from_slice(from.rest())
}

fn put_committed(committed: &Committed, out: &mut Writer) {
    out.u64(committed.index.get());
    committed.outcome.encode(out);
}

fn read_committed(from: &mut Reader<'_>) -> Result<Committed, DecodeError> {
    let index = Index::new(from.u64("log index")?);
    Ok(Committed { index, outcome: Outcome::decode(from)? })
}

fn put_remaining_ttls(times: &RemainingTtls, out: &mut Writer) {
    out.usize(times.0.len());
    // Zero stands for `None`, so each duration is increased by one.
    times.0.iter().for_each(|left| out.u64(left.map_or(0, |left| millis(left).saturating_add(1))));
}

fn read_remaining_ttls(from: &mut Reader<'_>) -> Result<RemainingTtls, DecodeError> {
    let left = |from: &mut Reader<'_>| Ok(from.u64("time")?.checked_sub(1).map(Duration::from_millis));
    from.list("times", left).map(RemainingTtls)
}

fn put_addresses(addresses: &PeerAddresses, out: &mut Writer) {
    out.usize(addresses.0.len());
    for (id, address) in &addresses.0 {
        out.u64(*id);
        out.str(address);
    }
}

fn read_addresses(from: &mut Reader<'_>) -> Result<PeerAddresses, DecodeError> {
    let one = |from: &mut Reader<'_>| Ok((from.u64("node id")?, from.str("address")?.to_owned()));
    from.list("addresses", one).map(PeerAddresses)
}

/// Appends the vote, if there is one, at the end of a message.
pub(super) fn put_last_vote(out: &mut Writer, voted: Option<LeaderId>) {
    if let Some(voted) = voted {
        out.u64(voted.term);
        out.u64(voted.node_id);
    }
}

pub(super) fn read_last_vote(from: &mut Reader<'_>) -> Result<Option<LeaderId>, DecodeError> {
    if from.rest().is_empty() {
        return Ok(None);
    }
    Ok(Some(LeaderId { term: from.u64("term")?, node_id: from.u64("node id")? }))
}
