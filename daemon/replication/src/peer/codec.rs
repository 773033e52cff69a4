//! Encodes the payloads of the peer protocol: Raft's requests and responses in our own format, each with a version in front.
//!
//! openraft's error types are not sent: an error is a text in a `Failed` frame.

use super::LeaderQuorumStatus;
use super::frame::with_writer;
use crate::raft_types::{
    AppendEntriesRequest, AppendResponse, ElectionCause, SnapshotMeta, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, Vote, VoteRequest, VoteResponse,
};
use crate::storage::codec as stored;
use bytes::Bytes;
use konsul_state::{DecodeError, Reader, Writer};

/// Version of every payload, except for appends of a leader that is cut off.
const PAYLOAD_VERSION: u8 = 1;
/// Version of an append whose leader has lost contact with a majority. The rest of the bytes is the same. Programs from before
/// cluster version 2 do not know this version and reject such an append.
const PAYLOAD_VERSION_LEADER_CUT_OFF: u8 = 2;
const ENTRY_LENGTH_BYTES: usize = 4;

/// The first message of a snapshot transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SnapshotBegin {
    pub(super) vote: Vote,
    pub(super) meta: SnapshotMeta,
    pub(super) len: u64,
    pub(super) sha256: [u8; 32],
}

fn reader_after_version<'a>(bytes: &'a [u8], what: &'static str) -> Result<Reader<'a>, DecodeError> {
    let mut from = Reader::new(bytes);
    match from.u8(what)? {
        PAYLOAD_VERSION => Ok(from),
        found => Err(DecodeError::Unknown { what, found: u64::from(found), known_max: u64::from(PAYLOAD_VERSION) }),
    }
}

/// Writes an append request, or the first part of it: entries beyond `bytes_max` are left for the next request, but at
/// least one entry is written. Returns the number of entries written.
pub(super) fn put_append(
    out: &mut Vec<u8>,
    (request, quorum_status): (&AppendEntriesRequest, LeaderQuorumStatus),
    bytes_max: usize,
) -> usize {
    let start = out.len();
    with_writer(out, |out| {
        out.u8(match quorum_status {
            LeaderQuorumStatus::Acknowledged => PAYLOAD_VERSION,
            LeaderQuorumStatus::CutOff => PAYLOAD_VERSION_LEADER_CUT_OFF,
        });
        stored::put_vote(out, &request.vote);
        stored::put_log_id_opt(out, request.prev_log_id.as_ref());
        stored::put_log_id_opt(out, request.leader_commit.as_ref());
    });
    for (written, entry) in request.entries.iter().enumerate() {
        let entry_start = out.len();
        with_writer(out, |out| {
            out.u64(entry.log_id.index);
            out.raw(&[0; ENTRY_LENGTH_BYTES]);
        });
        let body_start = out.len();
        with_writer(out, |out| stored::put_entry(out, entry));
        let length = u32::try_from(out.len() - body_start).unwrap_or(u32::MAX);
        out[body_start - ENTRY_LENGTH_BYTES..body_start].copy_from_slice(&length.to_le_bytes());
        if written > 0 && out.len() - start > bytes_max {
            out.truncate(entry_start);
            return written;
        }
    }
    request.entries.len()
}

/// Decodes an append request. Its entries share the memory of `bytes`.
pub(super) fn decode_append(bytes: &Bytes) -> Result<(AppendEntriesRequest, LeaderQuorumStatus), DecodeError> {
    let mut from = Reader::new(bytes);
    let quorum_status = match from.u8("append version")? {
        PAYLOAD_VERSION => LeaderQuorumStatus::Acknowledged,
        PAYLOAD_VERSION_LEADER_CUT_OFF => LeaderQuorumStatus::CutOff,
        found => {
            let known_max = u64::from(PAYLOAD_VERSION_LEADER_CUT_OFF);
            return Err(DecodeError::Unknown { what: "append version", found: u64::from(found), known_max });
        }
    };
    let vote = stored::read_vote(&mut from)?;
    let prev_log_id = stored::read_log_id_opt(&mut from)?;
    let leader_commit = stored::read_log_id_opt(&mut from)?;
    let mut entries = Vec::new();
    while !from.rest().is_empty() {
        let index = from.u64("entry index")?;
        let length = u32::from_le_bytes(from.array("entry length")?);
        let length = usize::try_from(length).map_err(|_| DecodeError::Invalid { what: "entry length" })?;
        entries.push(stored::decode_entry(index, &bytes.slice_ref(from.raw(length, "entry")?))?);
    }
    Ok((AppendEntriesRequest { vote, prev_log_id, entries, leader_commit }, quorum_status))
}

const TAG_APPEND_ACCEPTED: u8 = 0;
// 1 is not used.
const TAG_APPEND_CONFLICT: u8 = 2;
const TAG_APPEND_HIGHER_VOTE: u8 = 3;

pub(super) fn put_append_response(out: &mut Writer, response: &AppendResponse) {
    out.u8(PAYLOAD_VERSION);
    match response {
        AppendResponse::Accepted => out.u8(TAG_APPEND_ACCEPTED),
        AppendResponse::Conflict => out.u8(TAG_APPEND_CONFLICT),
        AppendResponse::HigherVote(vote) => {
            out.u8(TAG_APPEND_HIGHER_VOTE);
            stored::put_vote(out, vote);
        }
    }
}

pub(super) fn decode_append_response(bytes: &[u8]) -> Result<AppendResponse, DecodeError> {
    let mut from = reader_after_version(bytes, "append answer version")?;
    let response = match from.u8("append answer")? {
        TAG_APPEND_ACCEPTED => AppendResponse::Accepted,
        TAG_APPEND_CONFLICT => AppendResponse::Conflict,
        TAG_APPEND_HIGHER_VOTE => AppendResponse::HigherVote(stored::read_vote(&mut from)?),
        found => {
            let known_max = u64::from(TAG_APPEND_HIGHER_VOTE);
            return Err(DecodeError::Unknown { what: "append answer", found: u64::from(found), known_max });
        }
    };
    from.expect_end("append answer")?;
    Ok(response)
}

/// Writes a vote or pre-vote request.
pub(super) fn put_vote_request(out: &mut Writer, request: &VoteRequest, cause: ElectionCause) {
    out.u8(PAYLOAD_VERSION);
    stored::put_vote(out, &request.vote);
    stored::put_log_id_opt(out, request.last_log_id.as_ref());
    out.bool(cause == ElectionCause::Transfer);
}

pub(super) fn decode_vote_request(bytes: &[u8]) -> Result<(VoteRequest, ElectionCause), DecodeError> {
    let mut from = reader_after_version(bytes, "vote version")?;
    let request = VoteRequest::new(stored::read_vote(&mut from)?, stored::read_log_id_opt(&mut from)?);
    let cause = if from.bool("leadership transfer")? { ElectionCause::Transfer } else { ElectionCause::Timeout };
    from.expect_end("vote")?;
    Ok((request, cause))
}

pub(super) fn put_vote_response(out: &mut Writer, response: &VoteResponse) {
    out.u8(PAYLOAD_VERSION);
    stored::put_vote(out, &response.vote);
    stored::put_log_id_opt(out, response.last_log_id.as_ref());
    out.bool(response.vote_granted);
}

pub(super) fn decode_vote_response(bytes: &[u8]) -> Result<VoteResponse, DecodeError> {
    let mut from = reader_after_version(bytes, "vote answer version")?;
    let vote = stored::read_vote(&mut from)?;
    let last_log_id = stored::read_log_id_opt(&mut from)?;
    let response = VoteResponse { vote, last_log_id, vote_granted: from.bool("vote granted")? };
    from.expect_end("vote answer")?;
    Ok(response)
}

pub(super) fn put_transfer(out: &mut Writer, request: &TransferLeaderRequest) {
    out.u8(PAYLOAD_VERSION);
    stored::put_vote(out, request.from_leader());
    out.u64(*request.to_node_id());
    stored::put_log_id_opt(out, request.last_log_id());
}

pub(super) fn decode_transfer(bytes: &[u8]) -> Result<TransferLeaderRequest, DecodeError> {
    let mut from = reader_after_version(bytes, "transfer version")?;
    let from_leader = stored::read_vote(&mut from)?;
    let to = from.u64("transfer target")?;
    let request = TransferLeaderRequest::new(from_leader, to, stored::read_log_id_opt(&mut from)?);
    from.expect_end("transfer")?;
    Ok(request)
}

const TAG_TRANSFER_OK: u8 = 0;
const TAG_TRANSFER_VOTE_CHANGED: u8 = 1;
const TAG_TRANSFER_LOG_NOT_FLUSHED: u8 = 2;

pub(super) fn put_transfer_response(out: &mut Writer, response: &TransferLeaderResponse) {
    out.u8(PAYLOAD_VERSION);
    match response {
        Ok(()) => out.u8(TAG_TRANSFER_OK),
        Err(TransferLeaderError::VoteChanged { expected, actual }) => {
            out.u8(TAG_TRANSFER_VOTE_CHANGED);
            stored::put_vote(out, expected);
            stored::put_vote(out, actual);
        }
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
            out.u8(TAG_TRANSFER_LOG_NOT_FLUSHED);
            stored::put_log_id_opt(out, expected.as_ref());
            stored::put_log_id_opt(out, actual.as_ref());
        }
    }
}

pub(super) fn decode_transfer_response(bytes: &[u8]) -> Result<TransferLeaderResponse, DecodeError> {
    let mut from = reader_after_version(bytes, "transfer answer version")?;
    let response = match from.u8("transfer answer")? {
        TAG_TRANSFER_OK => Ok(()),
        TAG_TRANSFER_VOTE_CHANGED => {
            let expected = stored::read_vote(&mut from)?;
            Err(TransferLeaderError::VoteChanged { expected, actual: stored::read_vote(&mut from)? })
        }
        TAG_TRANSFER_LOG_NOT_FLUSHED => {
            let expected = stored::read_log_id_opt(&mut from)?;
            Err(TransferLeaderError::LogNotFlushed { expected, actual: stored::read_log_id_opt(&mut from)? })
        }
        found => {
            let known_max = u64::from(TAG_TRANSFER_LOG_NOT_FLUSHED);
            return Err(DecodeError::Unknown { what: "transfer answer", found: u64::from(found), known_max });
        }
    };
    from.expect_end("transfer answer")?;
    Ok(response)
}

pub(super) fn put_snapshot_begin(out: &mut Writer, begin: &SnapshotBegin) {
    out.u8(PAYLOAD_VERSION);
    stored::put_vote(out, &begin.vote);
    stored::put_snapshot_meta(out, &begin.meta);
    out.u64(begin.len);
    out.raw(&begin.sha256);
}

pub(super) fn decode_snapshot_begin(bytes: &[u8]) -> Result<SnapshotBegin, DecodeError> {
    let mut from = reader_after_version(bytes, "snapshot version")?;
    let begin = SnapshotBegin {
        vote: stored::read_vote(&mut from)?,
        meta: stored::read_snapshot_meta(&mut from)?,
        len: from.u64("snapshot length")?,
        sha256: from.array("snapshot digest")?,
    };
    from.expect_end("snapshot begin")?;
    Ok(begin)
}

pub(super) fn put_snapshot_response(out: &mut Writer, response: &SnapshotResponse) {
    out.u8(PAYLOAD_VERSION);
    stored::put_vote(out, &response.vote);
}

pub(super) fn decode_snapshot_response(bytes: &[u8]) -> Result<SnapshotResponse, DecodeError> {
    let mut from = reader_after_version(bytes, "snapshot answer version")?;
    let response = SnapshotResponse { vote: stored::read_vote(&mut from)? };
    from.expect_end("snapshot answer")?;
    Ok(response)
}

#[cfg(test)]
mod tests;
