//! Passes a reply on as bytes, so that records of every type and all flags reach the client.
//!
//! Names in a message only point to earlier ones. So a reply stays valid when records are cut from its end.

use crate::dns::message::{HEADER_BYTES, POINTER_BYTES, raw_question, to_u16};
use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::RecordType;
use std::ops::Range;

/// Flags in the third byte of a message.
const FLAG_RESPONSE: u8 = 0x80;
const FLAG_TRUNCATED: u8 = 0x02;
const FLAG_RECURSION_DESIRED: u8 = 0x01;
/// The flag in the fourth byte of a reply.
pub(super) const FLAG_RECURSION_AVAILABLE: u8 = 0x80;
/// The positions in the header of the number of questions, and of the numbers of records in the three sections.
const QUESTION_COUNT: Range<usize> = 4..6;
const RECORD_COUNTS: Range<usize> = 6..HEADER_BYTES;
/// The size of a record's type, class, TTL and length, which follow its name.
const RECORD_HEAD_BYTES: usize = 10;
/// The position in the OPT record of the upper bits of the response code.
const EXTENDED_CODE_OFFSET: usize = 5;

/// A complete reply, with the positions of its records.
#[derive(Debug, Clone)]
pub(super) struct EncodedReply {
    bytes: Vec<u8>,
    /// The end of the question, and of each record before the OPT record.
    ends: Vec<usize>,
    answer_count: usize,
    authority_count: usize,
    /// Empty if there is no OPT record.
    opt_record: Range<usize>,
}

/// What a client accepts.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClientLimits {
    pub(super) bytes_max: usize,
    pub(super) has_edns: bool,
    pub(super) dnssec_ok: bool,
}

/// Returns whether a message is the reply to this query: it has the same id, is marked as a response, and repeats the question or is an
/// error without one.
pub(super) fn is_reply_to(query: &[u8], message: &[u8]) -> bool {
    if message.len() < HEADER_BYTES || message[..2] != query[..2] || message[2] & FLAG_RESPONSE == 0 {
        return false;
    }
    if let Some(repeated) = raw_question(message)
        && let Some(asked) = raw_question(query)
    {
        return repeated.eq_ignore_ascii_case(asked);
    }
    // Some servers omit the question in an error.
    message[QUESTION_COUNT] == [0, 0] && error_code(message).is_some()
}

/// Returns the code in the header of a reply, unless the reply says what the name has, or that it does not exist.
pub(super) fn error_code(reply: &[u8]) -> Option<ResponseCode> {
    match ResponseCode::from_low(reply[3] & 0xf) {
        ResponseCode::NoError | ResponseCode::NXDomain => None,
        code => Some(code),
    }
}

pub(super) fn is_truncated(reply: &[u8]) -> bool {
    reply[2] & FLAG_TRUNCATED != 0
}

impl EncodedReply {
    /// Returns `None` if the reply is incomplete, or has an extended response code, which is always an error.
    pub(super) fn parse(bytes: Vec<u8>) -> Option<EncodedReply> {
        let counts = bytes.get(RECORD_COUNTS)?;
        let [answer_count, authority_count, additional_count] =
            [0, 2, 4].map(|at| usize::from(u16::from_be_bytes([counts[at], counts[at + 1]])));
        let mut end = HEADER_BYTES + raw_question(&bytes)?.len();
        let mut ends = vec![end];
        let mut opt_record = 0..0;
        for number in 0..answer_count + authority_count + additional_count {
            let start = end;
            let head_start = name_end(&bytes, start)?;
            let head = bytes.get(head_start..head_start + RECORD_HEAD_BYTES)?;
            let record_type = u16::from_be_bytes([head[0], head[1]]);
            let data_bytes = usize::from(u16::from_be_bytes([head[8], head[9]]));
            end = head_start + RECORD_HEAD_BYTES + data_bytes;
            let is_additional = number >= answer_count + authority_count;
            if is_additional && record_type == u16::from(RecordType::OPT) {
                opt_record = start..end;
            } else if opt_record.is_empty() {
                // Only the records before the OPT record are kept when the reply is shortened.
                ends.push(end);
            }
        }
        let has_extended_code = !opt_record.is_empty() && bytes[opt_record.start + EXTENDED_CODE_OFFSET] != 0;
        if end > bytes.len() || has_extended_code {
            return None;
        }
        Some(EncodedReply { bytes, ends, answer_count, authority_count, opt_record })
    }

    pub(super) fn encode(reply: &Message) -> Option<EncodedReply> {
        EncodedReply::parse(reply.to_vec().ok()?)
    }

    pub(super) fn decode(&self) -> Option<Message> {
        Message::from_vec(&self.bytes).ok()
    }

    /// Addresses this reply to the client of `local_reply`, which is this host's reply to the same question. Clients that share a lookup differ in
    /// their id, and in the case of the letters in the name.
    pub(super) fn in_place_of(mut self, local_reply: &[u8]) -> Option<EncodedReply> {
        let question = HEADER_BYTES..self.ends[0];
        self.bytes[question.clone()].copy_from_slice(local_reply.get(question)?);
        self.bytes[..2].copy_from_slice(&local_reply[..2]);
        self.bytes[2] = (self.bytes[2] & !FLAG_RECURSION_DESIRED) | (local_reply[2] & FLAG_RECURSION_DESIRED);
        self.bytes[3] |= FLAG_RECURSION_AVAILABLE;
        Some(self)
    }

    /// Returns as much of the reply as the client accepts. Optional sections are omitted as a whole, without marking the reply as
    /// truncated (RFC 2181, section 9).
    pub(super) fn fit(self, client: ClientLimits) -> Vec<u8> {
        if self.bytes.len() <= client.bytes_max && (client.has_edns || self.opt_record.is_empty()) {
            return self.bytes;
        }
        let EncodedReply { bytes, ends, answer_count, authority_count, opt_record } = self;
        let opt_record = if client.has_edns { &bytes[opt_record] } else { &[] };
        let with_authority = answer_count + authority_count;
        // The numbers of records to try: all, those without the additional section, and then ever fewer answers.
        let mut candidates = [ends.len() - 1, with_authority].into_iter().chain((0..=answer_count).rev());
        let kept = candidates.find(|count| ends[*count] + opt_record.len() <= client.bytes_max).unwrap_or(0);
        // The authority section has the lifetime of a negative answer, and the proofs of DNSSEC.
        let needs_authority = answer_count == 0 || client.dnssec_ok;
        let required = if needs_authority { with_authority } else { answer_count };
        let mut cut = [&bytes[..ends[kept]], opt_record].concat();
        if kept < required {
            cut[2] |= FLAG_TRUNCATED;
        }
        // The new numbers of answer, authority and additional records.
        let counts = [
            kept.min(answer_count),
            kept.min(with_authority).saturating_sub(answer_count),
            kept.saturating_sub(with_authority) + usize::from(!opt_record.is_empty()),
        ];
        cut[RECORD_COUNTS].copy_from_slice(counts.map(|count| to_u16(count).to_be_bytes()).as_flattened());
        cut
    }
}

/// Returns the position behind the name that begins at `at`.
fn name_end(bytes: &[u8], mut at: usize) -> Option<usize> {
    loop {
        match *bytes.get(at)? {
            0 => return Some(at + 1),
            length @ 1..64 => at += 1 + usize::from(length),
            0xc0.. => return Some(at + POINTER_BYTES),
            _reserved => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUESTION: &[u8] = b"\x01a\x04test\0\0\x01\0\x01";
    const ADDRESS: &[u8] = b"\xc0\x0c\0\x01\0\x01\0\0\0\x3c\0\x04\x0a\0\0\x01";
    const OPT: &[u8] = b"\0\0\x29\x04\xd0\0\0\0\0\0\0";
    const WITHOUT_EDNS: ClientLimits = ClientLimits { bytes_max: 512, has_edns: false, dnssec_ok: false };
    const WITH_EDNS: ClientLimits = ClientLimits { has_edns: true, ..WITHOUT_EDNS };

    /// Returns a reply with the flag AD, these numbers of records in its sections, and an OPT record.
    fn reply(record: &[u8], [answers, authorities, additionals]: [u8; 3]) -> Vec<u8> {
        let header = [0, 7, 0x81, 0xa0, 0, 1, 0, answers, 0, authorities, 0, additionals + 1];
        [&header, QUESTION, &record.repeat(usize::from(answers + authorities + additionals)), OPT].concat()
    }

    #[test]
    fn a_reply_that_fits_passes_unchanged_even_if_its_records_are_unknown() {
        let without_data = b"\xc0\x0c\0\x2a\0\x01\0\0\0\x3c\0\0";
        for bytes in [reply(without_data, [1, 0, 0]), reply(ADDRESS, [190, 1, 1])] {
            let client = ClientLimits { bytes_max: 4_096, ..WITH_EDNS };
            assert_eq!(EncodedReply::parse(bytes.clone()).unwrap().fit(client), bytes);
        }
    }

    #[test]
    fn a_reply_that_is_too_large_keeps_the_answers_that_fit() {
        let with_dnssec = ClientLimits { dnssec_ok: true, ..WITH_EDNS };
        let table = [
            ([8, 2, 2], WITHOUT_EDNS, [8, 2, 2], false),
            ([8, 13, 13], WITHOUT_EDNS, [8, 13, 0], false),
            ([20, 13, 13], WITHOUT_EDNS, [20, 0, 0], false),
            ([20, 13, 13], with_dnssec, [20, 0, 0], true),
            ([40, 1, 1], WITHOUT_EDNS, [30, 0, 0], true),
            ([40, 1, 1], WITH_EDNS, [29, 0, 0], true),
            ([0, 40, 0], WITH_EDNS, [0, 0, 0], true),
        ];
        for (sent, client, expected, is_marked) in table {
            let bytes = EncodedReply::parse(reply(ADDRESS, sent)).unwrap().fit(client);
            let found = Message::from_vec(&bytes).unwrap();
            assert_eq!([found.answers.len(), found.authorities.len(), found.additionals.len()], expected, "{sent:?}");
            assert_eq!((found.metadata.truncation, found.edns.is_some()), (is_marked, client.has_edns), "{sent:?}");
            assert!(bytes.len() <= client.bytes_max && found.metadata.authentic_data, "{sent:?}");
        }
    }

    #[test]
    fn each_client_of_a_shared_lookup_gets_its_own_id_and_spelling() {
        let own = [&[9, 9, 0x80, 0x85, 0, 1, 0, 0, 0, 0, 0, 0], QUESTION.to_ascii_uppercase().as_slice()].concat();
        let bytes = EncodedReply::parse(reply(ADDRESS, [1, 0, 0])).unwrap().in_place_of(&own).unwrap().fit(WITH_EDNS);
        assert_eq!(bytes[..4], [9, 9, 0x80, 0xa0]);
        assert_eq!(raw_question(&bytes), raw_question(&own));
    }

    #[test]
    fn a_mangled_reply_causes_no_panic() {
        let valid = reply(ADDRESS, [2, 1, 1]);
        assert!((0..valid.len()).all(|length| EncodedReply::parse(valid[..length].to_vec()).is_none()));
        crate::mangled::fuzz(std::slice::from_ref(&valid), |bytes| {
            is_reply_to(&valid, bytes);
            let parsed = EncodedReply::parse(bytes.to_vec()).and_then(|parsed| parsed.in_place_of(&valid));
            drop(parsed.map(|parsed| parsed.fit(ClientLimits { bytes_max: 60, ..WITH_EDNS })));
        });
    }
}
