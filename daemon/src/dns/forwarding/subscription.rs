//! The format in which a server sends an agent the answers to its questions, and each answer again when it changes.
//!
//! The host sends its queries, each preceded by its length, as over TCP. The response is a stream of frames, each preceded by its length. The
//! first one has the limits for replies over UDP. Each of the others has the number of a query and the answer to it.
//!
//! Each answer ends with its [`ServerFreshness`] and the weights of its entries. A frame with the number after the last query confirms that
//! all changes up to its source were sent.
//!
//! The reply to a single forwarded query is preceded by such a frame, which may have all the addresses from which that reply was chosen.

use crate::dns::config::{DnsConfig, DnsOverrides};
use crate::dns::message::{self, TransportLimits};
use crate::dns::records::{OwnerName, Record, RecordGroup, Reply, TargetNamePosition, TargetNameSuffix};
use bytes::BytesMut;
use hickory_proto::op::Query;
use konsul_state::{
    Decode, DecodeError, Encode, Index, Reader, Writer, decode_versioned, encode_versioned, fields, variants,
};

const FORMAT_VERSION: u8 = 1;
const LIMITS_FORMAT_VERSION: u8 = 2;
const LENGTH_PREFIX_BYTES: usize = 4;
/// A longer frame is an error.
const FRAME_BYTES_MAX: usize = 1 << 20;
/// The most questions that a host follows.
pub(in crate::dns) const QUESTIONS_MAX: usize = 1_000;

/// The origin of an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::dns) struct ServerFreshness {
    /// The index of a state that has the answer; zero: it is the last answer of another datacenter, and only its age is known.
    pub(in crate::dns) state_index: Index,
    pub(in crate::dns) has_leader: bool,
    /// The time since the server has heard a leader.
    pub(in crate::dns) since_leader_ms: u64,
    /// `dns.max_stale` for this host.
    pub(in crate::dns) max_stale_ms: Option<u64>,
}

/// A frame after the first one.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::dns) struct AnswerFrame {
    /// The number of the query.
    pub(in crate::dns) question_number: usize,
    /// `None`: the host has to forward the query.
    pub(in crate::dns) reply: Option<Reply>,
    pub(in crate::dns) source: ServerFreshness,
}

impl DnsOverrides {
    pub(in crate::dns) fn encode(&self) -> Vec<u8> {
        encode_versioned(FORMAT_VERSION, self)
    }

    /// Decodes the overrides that a host has sent.
    pub fn decode(bytes: &[u8]) -> Result<DnsOverrides, DecodeError> {
        decode_versioned(FORMAT_VERSION, "DNS settings", bytes)
    }
}

/// Returns the response to a forwarded query.
pub(in crate::dns) fn with_frame(source: ServerFreshness, all_addresses: Option<&Reply>, message: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    match all_addresses {
        Some(reply) => put_answer(&mut out, 0, Some(&encode_reply(reply)), source, &reply.weights),
        None => put_answer(&mut out, 0, None, source, &[]),
    }
    out.extend_from_slice(message);
    out
}

/// Returns the frame and the message in such a response.
pub(in crate::dns) fn split_frame(response: &[u8]) -> Result<(AnswerFrame, Vec<u8>), DecodeError> {
    let mut rest = BytesMut::from(response);
    let frame = take_frame(&mut rest)?.ok_or(DecodeError::Invalid { what: "length" })?;
    Ok((read_answer(&frame)?, rest.to_vec()))
}

/// Appends a query to the request of the host.
pub(in crate::dns) fn put_query(out: &mut Vec<u8>, query: &[u8]) {
    out.extend_from_slice(&u16::try_from(query.len()).expect("a query is short").to_be_bytes());
    out.extend_from_slice(query);
}

/// Returns the questions in the request of a host; `None`: one of them is not valid, or there are too many.
pub fn decode_questions(mut request: &[u8]) -> Option<Vec<Query>> {
    let mut questions = Vec::new();
    while !request.is_empty() {
        if questions.len() >= QUESTIONS_MAX {
            return None;
        }
        let (length, rest) = request.split_first_chunk()?;
        let (query, rest) = rest.split_at_checked(usize::from(u16::from_be_bytes(*length)))?;
        questions.push(message::parse_query(query).ok()?.question);
        request = rest;
    }
    Some(questions)
}

fn put_frame(out: &mut Vec<u8>, frame: Vec<u8>) {
    out.extend_from_slice(&u32::try_from(frame.len()).expect("a frame is short").to_be_bytes());
    out.extend(frame);
}

/// Removes the next frame from the received bytes, if it is complete.
pub(in crate::dns) fn take_frame(received: &mut BytesMut) -> Result<Option<BytesMut>, DecodeError> {
    let Some(length) = received.first_chunk() else { return Ok(None) };
    let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
    if length > FRAME_BYTES_MAX {
        return Err(DecodeError::Invalid { what: "length" });
    }
    if received.len() < LENGTH_PREFIX_BYTES + length {
        return Ok(None);
    }
    let mut frame = received.split_to(LENGTH_PREFIX_BYTES + length);
    Ok(Some(frame.split_off(LENGTH_PREFIX_BYTES)))
}

/// Appends the first frame.
pub(in crate::dns) fn put_udp_limits(out: &mut Vec<u8>, config: &DnsConfig) {
    let udp = (config.udp.answers_max, config.udp.bytes_max, config.udp.marks_truncated);
    put_frame(out, encode_versioned(LIMITS_FORMAT_VERSION, &(udp, config.records.addresses_max.unwrap_or(0))));
}

/// Decodes the first frame.
pub(in crate::dns) fn read_udp_limits(frame: &[u8]) -> Result<TransportLimits, DecodeError> {
    let ((answers_max, bytes_max, marks_truncated), addresses_max) =
        decode_versioned(LIMITS_FORMAT_VERSION, "limits of DNS answers", frame)?;
    Ok(TransportLimits::Udp { answers_max, bytes_max, marks_truncated, addresses_max })
}

/// Appends the frame with the answer to the question with this number. `reply`: from [`encode_reply`]. `weights`: those of its entries.
pub(in crate::dns) fn put_answer(
    out: &mut Vec<u8>,
    number: usize,
    reply: Option<&[u8]>,
    source: ServerFreshness,
    weights: &[u16],
) {
    let mut frame = Writer::new();
    frame.usize(number);
    frame.bool(reply.is_some());
    frame.raw(reply.unwrap_or_default());
    source.put(&mut frame);
    weights.iter().for_each(|weight| frame.u16(*weight));
    put_frame(out, frame.into_vec());
}

/// Decodes a frame of [`put_answer`]. An answer whose entries are equal has no weights.
pub(in crate::dns) fn read_answer(frame: &[u8]) -> Result<AnswerFrame, DecodeError> {
    let mut from = Reader::new(frame);
    let question_number = from.usize("number")?;
    let mut reply = if from.bool("answer")? { Some(read_reply(&mut from)?) } else { None };
    let source = Decode::get(&mut from, "source")?;
    if let Some(reply) = &mut reply
        && !from.rest().is_empty()
    {
        reply.weights = reply.entries.iter().map(|_| from.u16("weight")).collect::<Result<_, _>>()?;
    }
    from.expect_end("answer")?;
    Ok(AnswerFrame { question_number, reply, source })
}

pub(in crate::dns) fn encode_reply(reply: &Reply) -> Vec<u8> {
    let mut out = Writer::new();
    out.u16(reply.code.into());
    for flag in [reply.is_authoritative, reply.offers_recursion, reply.is_ordered] {
        out.bool(flag);
    }
    reply.entries.put(&mut out);
    reply.authority.put(&mut out);
    reply.optional_records.put(&mut out);
    out.into_vec()
}

fn read_reply(from: &mut Reader<'_>) -> Result<Reply, DecodeError> {
    let reply = Reply {
        code: from.u16("code")?.into(),
        is_authoritative: from.bool("authority")?,
        offers_recursion: from.bool("recursion")?,
        is_ordered: from.bool("order")?,
        entries: Decode::get(from, "entries")?,
        weights: Vec::new(),
        authority: Decode::get(from, "authority")?,
        optional_records: Decode::get(from, "notes")?,
        is_cacheable: true,
        has_only_drained: false,
        link_question: None,
    };
    if !reply.entries.iter().chain(&reply.authority).all(is_target_within_record) {
        return Err(DecodeError::Invalid { what: "target" });
    }
    Ok(reply)
}

fn is_target_within_record(entry: &RecordGroup) -> bool {
    let Some(target) = entry.target else { return true };
    target.offset.checked_add(target.prefix_bytes).is_some_and(|end| end <= entry.record.body.len())
}

impl Encode for ServerFreshness {
    fn put(&self, to: &mut Writer) {
        (self.state_index.get(), self.has_leader).put(to);
        (self.since_leader_ms, self.max_stale_ms).put(to);
    }
}

impl Decode<'_> for ServerFreshness {
    fn get(from: &mut Reader<'_>, what: &'static str) -> Result<ServerFreshness, DecodeError> {
        let (state, has_leader) = Decode::get(from, what)?;
        let (since_leader_ms, max_stale_ms) = Decode::get(from, what)?;
        Ok(ServerFreshness { state_index: Index::new(state), has_leader, since_leader_ms, max_stale_ms })
    }
}

fields!(DnsOverrides {
    domain,
    alt_domain,
    answers_reverse,
    node_ttl,
    service_ttl,
    soa_minimum,
    only_passing,
    max_stale_ms,
    udp_answers_max,
    udp_bytes_max,
    marks_truncated
});
fields!(RecordGroup { record, alias_records, target, glue });
fields!(TargetNamePosition { offset, prefix_bytes, suffix });
variants!(TargetNameSuffix { 0 => Address, 1 => Node });
fields!(Record { owner, body });
variants!(OwnerName { 0 => Question, 1 => Target, 2 => Encoded(name) });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mangled::fuzz;
    use hickory_proto::op::ResponseCode;
    use konsul_state::encoded;

    fn sample_reply() -> Reply {
        let record = |owner, body: &[u8]| Record { owner, body: body.into() };
        let entry = RecordGroup {
            record: record(OwnerName::Question, b"srv record"),
            alias_records: vec![record(OwnerName::Encoded(b"\x01a\0".as_slice().into()), b"address")],
            target: Some(TargetNamePosition { offset: 2, prefix_bytes: 3, suffix: TargetNameSuffix::Address }),
            glue: vec![record(OwnerName::Target, b"glue")],
        };
        let optional_records = vec![record(OwnerName::Question, b"text")];
        Reply {
            entries: vec![entry.clone()],
            authority: vec![entry],
            optional_records,
            ..Reply::empty(ResponseCode::NXDomain)
        }
    }

    #[test]
    fn an_answer_round_trips() {
        let source =
            ServerFreshness { state_index: Index::new(9), has_leader: true, since_leader_ms: 3, max_stale_ms: Some(5) };
        let mut out = Vec::new();
        put_answer(&mut out, 7, Some(&encode_reply(&sample_reply())), source, &[]);
        let frame = out.split_off(LENGTH_PREFIX_BYTES);
        assert_eq!(
            read_answer(&frame).unwrap(),
            AnswerFrame { question_number: 7, reply: Some(sample_reply()), source }
        );
        assert!(frame.ends_with(&[9, 1, 3, 1, 5]), "as it was first written");
        let (main, address) = ([0, 10].as_slice(), b"\x01\x02\x03\x01a\0\x07address");
        let entry = [main, b"srv record", address, &[1, 2, 3, 0, 1, 1, 4], b"glue"].concat();
        assert_eq!(encoded(&sample_reply().entries[0]), entry, "version 1 as it was first written");
        fuzz(&[frame], |mangled| drop(read_answer(mangled)));
    }

    #[test]
    fn frames_are_reassembled_from_any_split() {
        let mut sent = Vec::new();
        for frame in [&b"first"[..], b"", b"second"] {
            put_frame(&mut sent, frame.to_vec());
        }
        for cut in 0..sent.len() {
            let mut received = BytesMut::from(&sent[..cut]);
            let mut frames: Vec<BytesMut> = std::iter::from_fn(|| take_frame(&mut received).unwrap()).collect();
            received.extend_from_slice(&sent[cut..]);
            frames.extend(std::iter::from_fn(|| take_frame(&mut received).unwrap()));
            assert_eq!(frames, [&b"first"[..], b"", b"second"], "{cut}");
        }
        assert!(take_frame(&mut BytesMut::from(&[0xff; 4][..])).is_err());
    }
}
