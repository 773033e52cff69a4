//! Parses queries, and writes as much of the answer as the client accepts.

use super::config::{DnsConfig, UdpLimits};
use super::records::{
    OwnerName, Record, RecordGroup, Reply, TargetNamePosition, TargetNameSuffix, put_name, weighted_random_key,
};
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::rdata::opt::{ClientSubnet, EdnsCode, EdnsOption};
use hickory_proto::rr::{DNSClass, RecordType};
use rand::Rng;
use rand::seq::SliceRandom as _;

pub(super) const HEADER_BYTES: usize = 12;
/// The size of a message over UDP that every client accepts.
const NON_EDNS_UDP_BYTES_MAX: usize = 512;
/// The maximum size of any message.
const MESSAGE_BYTES_MAX: usize = 65_535;
/// The offset of the question, which is the first name in a message.
const QUESTION_OFFSET: u16 = 12;
/// The greatest offset to which a pointer can refer.
const POINTER_OFFSET_MAX: usize = 0x3fff;
const NAME_POINTER_FLAG: u16 = 0xc000;
pub(super) const POINTER_BYTES: usize = 2;
/// Bits in the third byte of a message.
const FLAG_RESPONSE: u8 = 0x80;
const OPCODE_MASK: u8 = 0x78;
const FLAG_AUTHORITATIVE: u8 = 0x04;
const FLAG_TRUNCATED: u8 = 0x02;
const FLAG_RECURSION_DESIRED: u8 = 0x01;
/// Bits in the fourth byte of a message.
const FLAG_RECURSION_AVAILABLE: u8 = 0x80;
const FLAG_CHECKING_DISABLED: u8 = 0x10;
/// The sections of a message, as positions in [`MessageWriter::section_counts`].
const ANSWER_SECTION: usize = 0;
const AUTHORITY_SECTION: usize = 1;
const ADDITIONAL_SECTION: usize = 2;

/// A valid query.
#[derive(Debug)]
pub(super) struct Request {
    id: u16,
    recursion_desired: bool,
    checking_disabled: bool,
    pub(super) question: Query,
    edns: Option<EdnsOptions>,
}

/// The EDNS options of a client.
#[derive(Debug)]
struct EdnsOptions {
    /// The largest reply over UDP that the client accepts.
    udp_reply_bytes_max: u16,
    subnet: Option<ClientSubnet>,
}

/// A message that is not a valid query.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum InvalidQuery {
    /// Gets no reply, because it is itself a reply or no DNS message. Otherwise two servers could answer each other forever.
    Ignored,
    /// Gets this reply.
    Refused(ResponseCode, Vec<u8>),
}

/// The transport of a reply, with its limits.
#[derive(Debug, Clone, Copy)]
pub(super) enum TransportLimits {
    Udp {
        /// Maximum number of answers for a client without EDNS; 0: no limit.
        answers_max: usize,
        /// Maximum size for a client with EDNS.
        bytes_max: usize,
        marks_truncated: bool,
        /// Maximum number of addresses; 0: no limit. A reply that lacks only further addresses counts as complete.
        addresses_max: usize,
    },
    Tcp {
        addresses_max: usize,
    },
}

impl TransportLimits {
    pub(super) const UNLIMITED: TransportLimits = TransportLimits::Tcp { addresses_max: 0 };

    pub(super) fn udp(config: &DnsConfig) -> TransportLimits {
        let UdpLimits { answers_max, bytes_max, marks_truncated, .. } = config.udp;
        let addresses_max = config.records.addresses_max.unwrap_or(0);
        TransportLimits::Udp { answers_max, bytes_max, marks_truncated, addresses_max }
    }

    /// Returns those of these limits that also apply over TCP.
    pub(super) fn over_tcp(self) -> TransportLimits {
        let (TransportLimits::Udp { addresses_max, .. } | TransportLimits::Tcp { addresses_max }) = self;
        TransportLimits::Tcp { addresses_max }
    }

    /// Returns the number of entries that make a reply complete.
    fn complete_entry_count(self, entries: &[RecordGroup]) -> usize {
        let (TransportLimits::Udp { addresses_max, .. } | TransportLimits::Tcp { addresses_max }) = self;
        // The addresses of a host may be followed by its metadata. Other answers have one kind of record.
        let is_limited = addresses_max > 0 && entries.last().is_some_and(|entry| entry.record.is_address());
        if is_limited { entries.len().min(addresses_max) } else { entries.len() }
    }
}

/// Parses a query.
pub(super) fn parse_query(bytes: &[u8]) -> Result<Request, InvalidQuery> {
    if bytes.len() < HEADER_BYTES || bytes[2] & FLAG_RESPONSE != 0 {
        return Err(InvalidQuery::Ignored);
    }
    if bytes[2] & OPCODE_MASK != 0 {
        return Err(refuse_query(bytes, ResponseCode::NotImp));
    }
    let Ok(message) = Message::from_vec(bytes) else { return Err(refuse_query(bytes, ResponseCode::FormErr)) };
    let Ok([question]) = <[Query; 1]>::try_from(message.queries) else {
        return Err(refuse_query(bytes, ResponseCode::FormErr));
    };
    if !matches!(question.query_class(), DNSClass::IN | DNSClass::ANY) {
        return Err(refuse_query(bytes, ResponseCode::Refused));
    }
    let extension = match message.edns {
        Some(edns) if edns.version() > 0 => return Err(refuse_edns_version(bytes)),
        Some(edns) => {
            let subnet = match edns.option(EdnsCode::Subnet) {
                Some(EdnsOption::Subnet(subnet)) => Some(*subnet),
                _ => None,
            };
            Some(EdnsOptions { udp_reply_bytes_max: edns.max_payload(), subnet })
        }
        None => None,
    };
    Ok(Request {
        id: message.metadata.id,
        recursion_desired: message.metadata.recursion_desired,
        checking_disabled: message.metadata.checking_disabled,
        question,
        edns: extension,
    })
}

/// Returns an error reply: the header of the query as that of a reply without records, followed by the question if there is one.
fn refuse_query(query: &[u8], code: ResponseCode) -> InvalidQuery {
    let mut reply = vec![0; HEADER_BYTES];
    // Bytes 0 and 1 are the id, 2 and 3 the flags and the code, 4 and 5 the number of questions.
    reply[..2].copy_from_slice(&query[..2]);
    if let Some(question) = raw_question(query) {
        reply[5] = 1;
        reply.extend_from_slice(question);
    }
    reply[2] = FLAG_RESPONSE | (query[2] & (OPCODE_MASK | FLAG_RECURSION_DESIRED));
    reply[3] = code.low();
    InvalidQuery::Refused(code, reply)
}

/// Returns the bytes of the question, if there is exactly one. Its name cannot end with a pointer, because no other name precedes
/// it.
pub(super) fn raw_question(query: &[u8]) -> Option<&[u8]> {
    let mut labels_end = HEADER_BYTES;
    while let label_length @ 1..64 = *query.get(labels_end)? {
        labels_end += 1 + usize::from(label_length);
    }
    let has_one_question = query[4..6] == [0, 1];
    let ends_with_root = query[labels_end] == 0;
    if !has_one_question || !ends_with_root {
        return None;
    }
    // The root label has one byte. The type and the class follow it, with two bytes each.
    query.get(HEADER_BYTES..labels_end + 5)
}

/// Returns a label for metrics. Rare types share one, which limits the number of labels.
pub(super) fn type_metric_label(kind: RecordType) -> &'static str {
    match kind {
        RecordType::A => "A",
        RecordType::AAAA => "AAAA",
        RecordType::SRV => "SRV",
        RecordType::PTR => "PTR",
        RecordType::TXT => "TXT",
        RecordType::ANY => "ANY",
        RecordType::SOA | RecordType::NS => "zone",
        _ => "other",
    }
}

/// Returns whether the first answer in a reply of this module is an alias, without parsing the others.
pub(super) fn begins_with_alias(reply: &[u8]) -> bool {
    let Some(question) = raw_question(reply) else { return false };
    let type_offset = HEADER_BYTES + question.len() + POINTER_BYTES;
    reply.get(type_offset..).is_some_and(|rest| rest.starts_with(&u16::from(RecordType::CNAME).to_be_bytes()))
}

/// Returns a message as it is sent over TCP.
pub(super) fn with_length_prefix(message: &[u8]) -> Vec<u8> {
    [&to_u16(message.len()).to_be_bytes(), message].concat()
}

/// Returns the reply to an unsupported version of EDNS. It states that this node supports version 0.
fn refuse_edns_version(query: &[u8]) -> InvalidQuery {
    let InvalidQuery::Refused(code, mut reply) = refuse_query(query, ResponseCode::BADVERS) else {
        return InvalidQuery::Ignored;
    };
    reply[11] = 1;
    put_opt_record(&mut reply, 512, ResponseCode::BADVERS.high(), None);
    InvalidQuery::Refused(code, reply)
}

/// Appends the reply to `out`, and returns whether answers are missing in it. `order`: a permutation of the entries. It is shuffled
/// unless the reply has a fixed order, so that clients that use the first answer are spread over all of them, by
/// their weights.
pub(super) fn write_reply(
    out: &mut Vec<u8>,
    request: &Request,
    reply: &Reply,
    order: &mut [u32],
    transport: TransportLimits,
    random: &mut impl Rng,
) -> bool {
    let (bytes_max, entries_max) = request.reply_limits(transport);
    let mut writer = MessageWriter::begin(out, request, bytes_max);
    let complete_count = transport.complete_entry_count(&reply.entries);
    let picked_max = entries_max.min(complete_count).min(writer.remaining_entries_max()).min(order.len());
    let picked = pick_entries(reply, order, picked_max, random);
    let mut answers = 0;
    for number in picked {
        let Some(count) = writer.put_entry(&reply.entries[to_usize(*number)]) else { break };
        writer.section_counts[ANSWER_SECTION] += count;
        answers += 1;
    }
    let is_cut = answers < complete_count;
    for entry in &reply.authority {
        writer.section_counts[AUTHORITY_SECTION] += writer.put_entry(entry).unwrap_or(0);
    }
    writer.put_glue();
    let optional_bytes: usize = reply.optional_records.iter().map(record_bytes).sum();
    if !is_cut && optional_bytes <= writer.bytes_left() {
        reply.optional_records.iter().for_each(|record| writer.put_record(record));
        writer.section_counts[ADDITIONAL_SECTION] += to_u16(reply.optional_records.len());
    }
    let marks_truncated = matches!(transport, TransportLimits::Udp { marks_truncated: true, .. });
    writer.end(request, reply, is_cut && marks_truncated);
    is_cut
}

/// Returns the numbers of `count` entries, in the order in which they are sent. `order`: a permutation of all entries.
fn pick_entries<'o>(reply: &Reply, order: &'o mut [u32], count: usize, random: &mut impl Rng) -> &'o [u32] {
    if reply.is_ordered {
        return &order[..count];
    }
    if reply.weights.is_empty() {
        let (shuffled, _rest) = order.partial_shuffle(random, count);
        return shuffled;
    }
    order.sort_by_cached_key(|number| weighted_random_key(reply.weights[to_usize(*number)], random));
    &order[..count]
}

/// Appends a reply that only asks the client to repeat the query over TCP.
pub(super) fn write_truncated(out: &mut Vec<u8>, request: &Request) {
    let mut writer = MessageWriter::begin(out, request, NON_EDNS_UDP_BYTES_MAX);
    writer.put_glue();
    let is_truncated = true;
    writer.end(request, &Reply::empty(ResponseCode::NoError), is_truncated);
}

impl Request {
    /// Returns the maximum size and the maximum number of answers of the reply. The number is only limited for UDP replies of the smallest
    /// size; an `answers_max` of 0 means no limit.
    fn reply_limits(&self, transport: TransportLimits) -> (usize, usize) {
        match transport {
            TransportLimits::Tcp { .. } => (MESSAGE_BYTES_MAX, usize::MAX),
            TransportLimits::Udp { answers_max, bytes_max, .. } => {
                let accepted =
                    self.edns.as_ref().map_or(NON_EDNS_UDP_BYTES_MAX, |edns| usize::from(edns.udp_reply_bytes_max));
                let bytes = accepted.min(bytes_max).max(NON_EDNS_UDP_BYTES_MAX);
                let is_limited = bytes == NON_EDNS_UDP_BYTES_MAX && answers_max > 0;
                (bytes, if is_limited { answers_max } else { usize::MAX })
            }
        }
    }
}

/// A message that is being written.
struct MessageWriter<'p> {
    out: &'p mut Vec<u8>,
    start_offset: usize,
    bytes_max: usize,
    /// The number of records in the sections answer, authority and additional.
    section_counts: [u16; 3],
    /// Written records whose targets have addresses, with their offsets.
    pending_glue: Vec<(&'p RecordGroup, usize)>,
    /// The size of these addresses, which follow after all other sections.
    glue_bytes: usize,
    /// The offsets at which common suffixes of names are written in full.
    suffix_offsets: [Option<u16>; 2],
}

impl<'p> MessageWriter<'p> {
    /// Writes a blank header and the question, and reserves space for the OPT record.
    fn begin(out: &'p mut Vec<u8>, request: &Request, bytes_max: usize) -> MessageWriter<'p> {
        let start_offset = out.len();
        out.extend_from_slice(&[0; HEADER_BYTES]);
        put_name(out, request.question.name());
        out.extend_from_slice(&u16::from(request.question.query_type()).to_be_bytes());
        out.extend_from_slice(&u16::from(request.question.query_class()).to_be_bytes());
        let opt_record_bytes = request.edns.as_ref().map_or(0, EdnsOptions::encoded_len);
        let bytes_max = bytes_max - opt_record_bytes;
        MessageWriter {
            out,
            start_offset,
            bytes_max,
            section_counts: [0; 3],
            pending_glue: Vec::new(),
            glue_bytes: 0,
            suffix_offsets: [None; 2],
        }
    }

    fn offset(&self) -> usize {
        self.out.len() - self.start_offset
    }

    fn bytes_left(&self) -> usize {
        self.bytes_max.saturating_sub(self.offset() + self.glue_bytes)
    }

    /// Returns an upper limit for the number of entries that fit: the smallest record has an IPv4 address.
    fn remaining_entries_max(&self) -> usize {
        self.bytes_left() / 16 + 1
    }

    /// Writes an entry if all of it fits, and reserves the space for its glue, which `put_glue` writes later. Returns the number of written
    /// records.
    fn put_entry(&mut self, entry: &'p RecordGroup) -> Option<u16> {
        let body_offset = self.offset() + owner_bytes(&entry.record.owner);
        let suffix_offsets = match entry.target {
            Some(target) => self.suffix_offsets_with(target, body_offset),
            None => self.suffix_offsets,
        };
        let mut glue_bytes = 0;
        for glue in &entry.glue {
            glue_bytes += match (&glue.owner, entry.target) {
                (OwnerName::Target, Some(target)) => {
                    target_bytes(suffix_offsets, target, body_offset, &entry.record.body) + glue.body.len()
                }
                _ => record_bytes(glue),
            };
        }
        let alias_bytes: usize = entry.alias_records.iter().map(record_bytes).sum();
        if record_bytes(&entry.record) + alias_bytes + glue_bytes > self.bytes_left() {
            return None;
        }
        self.put_record(&entry.record);
        entry.alias_records.iter().for_each(|record| self.put_record(record));
        if !entry.glue.is_empty() {
            self.pending_glue.push((entry, body_offset));
            self.glue_bytes += glue_bytes;
        }
        self.suffix_offsets = suffix_offsets;
        Some(1 + to_u16(entry.alias_records.len()))
    }

    /// Writes the addresses of all targets. Only the records in `optional_records` may follow.
    fn put_glue(&mut self) {
        for (entry, body_offset) in std::mem::take(&mut self.pending_glue) {
            for glue in &entry.glue {
                if let OwnerName::Target = glue.owner
                    && let Some(target) = entry.target
                {
                    self.put_target(target, body_offset, &entry.record.body);
                    self.out.extend_from_slice(&glue.body);
                } else {
                    self.put_record(glue);
                }
            }
            self.section_counts[ADDITIONAL_SECTION] += to_u16(entry.glue.len());
        }
        self.glue_bytes = 0;
    }

    /// Returns the known suffixes including that of this target, whose record has its body at `body_offset`.
    fn suffix_offsets_with(&self, target: TargetNamePosition, body_offset: usize) -> [Option<u16>; 2] {
        let mut suffix_offsets = self.suffix_offsets;
        let suffix_offset = &mut suffix_offsets[suffix_index(target.suffix)];
        if suffix_offset.is_none() {
            *suffix_offset = compression_pointer(body_offset + target.offset + target.prefix_bytes);
        }
        suffix_offsets
    }

    fn put_record(&mut self, record: &Record) {
        match &record.owner {
            OwnerName::Encoded(name) => self.out.extend_from_slice(name),
            OwnerName::Question | OwnerName::Target => self.put_pointer(QUESTION_OFFSET),
        }
        self.out.extend_from_slice(&record.body);
    }

    /// Writes the target of a record again, as briefly as possible: as a pointer to it, as its first labels and a pointer to its common
    /// suffix, or in full. `body`: the body of that record, which is at `body_offset` in the message.
    fn put_target(&mut self, target: TargetNamePosition, body_offset: usize, body: &[u8]) {
        if let Some(pointer) = compression_pointer(body_offset + target.offset) {
            return self.put_pointer(pointer);
        }
        match self.suffix_offsets[suffix_index(target.suffix)] {
            Some(suffix_offset) => {
                self.out.extend_from_slice(&body[target.offset..target.offset + target.prefix_bytes]);
                self.put_pointer(suffix_offset);
            }
            None => self.out.extend_from_slice(&body[target.offset..]),
        }
    }

    fn put_pointer(&mut self, to: u16) {
        self.out.extend_from_slice(&(NAME_POINTER_FLAG | to).to_be_bytes());
    }

    /// Appends the OPT record if the query has one, and fills in the header: the id, the flags, and the number of records in each section.
    fn end(self, request: &Request, reply: &Reply, is_truncated: bool) {
        let MessageWriter { out, start_offset, mut section_counts, .. } = self;
        if let Some(extension) = &request.edns {
            put_opt_record(out, extension.udp_reply_bytes_max, reply.code.high(), extension.subnet);
            section_counts[ADDITIONAL_SECTION] += 1;
        }
        let flag_if = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let first = FLAG_RESPONSE
            | flag_if(reply.is_authoritative, FLAG_AUTHORITATIVE)
            | flag_if(is_truncated, FLAG_TRUNCATED)
            | flag_if(request.recursion_desired, FLAG_RECURSION_DESIRED);
        let second = flag_if(reply.offers_recursion, FLAG_RECURSION_AVAILABLE)
            | flag_if(request.checking_disabled, FLAG_CHECKING_DISABLED)
            | reply.code.low();
        let header = &mut out[start_offset..start_offset + HEADER_BYTES];
        header[..2].copy_from_slice(&request.id.to_be_bytes());
        header[2..4].copy_from_slice(&[first, second]);
        // The low byte of the number of questions.
        header[5] = 1;
        for (count, place) in section_counts.iter().zip(header[6..].as_chunks_mut::<2>().0) {
            *place = count.to_be_bytes();
        }
    }
}

/// Returns the size of a record whose owner is not a target.
fn record_bytes(record: &Record) -> usize {
    owner_bytes(&record.owner) + record.body.len()
}

/// Returns the size of a record's owner, unless that is a target.
fn owner_bytes(owner: &OwnerName) -> usize {
    match owner {
        OwnerName::Question | OwnerName::Target => POINTER_BYTES,
        OwnerName::Encoded(name) => name.len(),
    }
}

fn target_bytes(
    suffix_offsets: [Option<u16>; 2],
    target: TargetNamePosition,
    body_offset: usize,
    body: &[u8],
) -> usize {
    match (compression_pointer(body_offset + target.offset), suffix_offsets[suffix_index(target.suffix)]) {
        (Some(_), _) => POINTER_BYTES,
        (None, Some(_)) => target.prefix_bytes + POINTER_BYTES,
        (None, None) => body.len() - target.offset,
    }
}

fn suffix_index(suffix: TargetNameSuffix) -> usize {
    match suffix {
        TargetNameSuffix::Node => 0,
        TargetNameSuffix::Address => 1,
    }
}

/// Returns a pointer to this offset, or `None` if the offset is too large.
fn compression_pointer(at: usize) -> Option<u16> {
    (at <= POINTER_OFFSET_MAX).then(|| to_u16(at))
}

pub(super) fn to_u16(number: usize) -> u16 {
    u16::try_from(number).expect("a message has at most 65,535 bytes, and so fewer records")
}

fn to_usize(number: u32) -> usize {
    usize::try_from(number).expect("addresses have 64 bits")
}

impl EdnsOptions {
    fn encoded_len(&self) -> usize {
        11 + self.subnet.map_or(0, |subnet| 4 + usize::from(subnet.len()))
    }
}

/// Writes the OPT record (RFC 6891). As in Consul, it repeats the size that the client accepts. A client subnet is repeated with the scope
/// 0, because the answer is the same for every network.
fn put_opt_record(out: &mut Vec<u8>, bytes_max: u16, code_high: u8, subnet: Option<ClientSubnet>) {
    // The owner is the root. The class holds the size, and the TTL begins with the high bits of the response code.
    out.push(0);
    out.extend_from_slice(&u16::from(RecordType::OPT).to_be_bytes());
    out.extend_from_slice(&bytes_max.to_be_bytes());
    out.extend_from_slice(&[code_high, 0, 0, 0]);
    let subnet = subnet.and_then(|mut subnet| {
        subnet.set_scope_prefix(0);
        Vec::try_from(&subnet).ok()
    });
    // The length of the data follows, and then its only option: a code and a length of two bytes each, and the subnet.
    let Some(subnet) = subnet else { return out.extend_from_slice(&[0, 0]) };
    let data_bytes = 4 + subnet.len();
    out.extend_from_slice(&to_u16(data_bytes).to_be_bytes());
    out.extend_from_slice(&u16::from(EdnsCode::Subnet).to_be_bytes());
    out.extend_from_slice(&to_u16(subnet.len()).to_be_bytes());
    out.extend_from_slice(&subnet);
}
