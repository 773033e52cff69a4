//! The parts of an answer, encoded as far as possible without knowing their place in a message.

use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::{Name, RData, Record as Full, RecordType};
use hickory_proto::serialize::binary::{BinEncodable as _, BinEncoder, NameEncoding};
use konsul_api::prepared_query::PreparedQuery;
use rand::{Rng, RngExt as _};

/// The most addresses that accompany a forwarded reply. They take about 6 KB, each time.
const ACCOMPANYING_ADDRESSES_MAX: usize = 256;
/// A longer answer is not sent to agents, because each change would send all of it again. They forward the queries for it.
const FOLLOWED_ANSWER_BYTES_MAX: usize = 64 << 10;

/// A record without its owner name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) owner: OwnerName,
    /// The bytes from the type to the end of the data. Names in it are not compressed.
    pub(super) body: Box<[u8]>,
}

/// The owner name of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum OwnerName {
    /// The queried name.
    Question,
    /// The name to which the main record of its entry points.
    Target,
    /// Another name, in encoded form.
    Encoded(Box<[u8]>),
}

/// A record with the records that belong to it. A message contains either all of them or none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RecordGroup {
    pub(super) record: Record,
    /// Records that follow in the same section: the addresses of an alias.
    pub(super) alias_records: Vec<Record>,
    /// The position of the name to which the record points.
    pub(super) target: Option<TargetNamePosition>,
    /// The addresses of that name, for the additional section.
    pub(super) glue: Vec<Record>,
}

/// A name in the body of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TargetNamePosition {
    /// The offset of the name.
    pub(super) offset: usize,
    /// The number of bytes before the suffix that all names of this kind have in common.
    pub(super) prefix_bytes: usize,
    pub(super) suffix: TargetNameSuffix,
}

/// A common suffix of names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TargetNameSuffix {
    /// `node.<datacenter>.<domain>`
    Node,
    /// `addr.<datacenter>.<domain>`
    Address,
}

/// A complete answer. The client's limits determine which part of it is sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Reply {
    pub(super) code: ResponseCode,
    pub(super) is_authoritative: bool,
    /// Whether to set the flag RA. As in Consul, it is set for a reverse lookup that another server has to answer.
    pub(super) offers_recursion: bool,
    pub(super) entries: Vec<RecordGroup>,
    /// Whether the order of the entries must be kept.
    pub(super) is_ordered: bool,
    /// The weight of each entry in a random order; empty: all are equal.
    pub(super) weights: Vec<u16>,
    pub(super) authority: Vec<RecordGroup>,
    /// Additional records that are sent only if everything fits.
    pub(super) optional_records: Vec<Record>,
    /// Whether the answer depends only on topics that the question determines, so that it can be cached.
    pub(super) is_cacheable: bool,
    /// Whether the instances of a prepared query are all being drained.
    pub(super) has_only_drained: bool,
    /// The part of the answer that another datacenter has: all of it, or the addresses of its alias.
    pub(super) link_question: Option<Box<LinkQuestion>>,
}

/// A question for other datacenters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LinkQuestion {
    pub(super) question: Query,
    pub(super) target: LinkTarget,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LinkTarget {
    /// The datacenter that is part of the name.
    Datacenter(String),
    /// The datacenters to which this query fails over. `drained`: the local instances, if they are all being drained.
    Failover { query: Box<PreparedQuery>, drained: Option<Box<Reply>> },
}

impl Record {
    /// Encodes a record. Returns `None` if the data does not fit.
    pub(super) fn new(owner: OwnerName, ttl: u32, data: RData) -> Option<Record> {
        let mut bytes = Vec::new();
        let mut encoder = BinEncoder::new(&mut bytes);
        encoder.set_name_encoding(NameEncoding::Uncompressed);
        Full::from_rdata(Name::root(), ttl, data).emit(&mut encoder).ok()?;
        // Skips the owner name, which is the root and takes one byte.
        Some(Record { owner, body: bytes[1..].into() })
    }

    pub(super) fn is_address(&self) -> bool {
        self.body.first_chunk().is_some_and(|kind| RecordType::from(u16::from_be_bytes(*kind)).is_ip_addr())
    }
}

impl OwnerName {
    pub(super) fn name(name: &Name) -> OwnerName {
        let mut bytes = Vec::with_capacity(name.len() + 1);
        put_name(&mut bytes, name);
        OwnerName::Encoded(bytes.into())
    }
}

/// Writes a name without compression, in its original case.
pub(super) fn put_name(out: &mut Vec<u8>, name: &Name) {
    for label in name.iter() {
        out.push(u8::try_from(label.len()).expect("a label has at most 63 bytes"));
        out.extend_from_slice(label);
    }
    out.push(0);
}

/// Draws a key for sorting. Each element has the lowest key with a probability in proportion to its weight, because the keys are
/// exponentially distributed. Elements with the weight 0 come last.
pub(super) fn weighted_random_key(weight: u16, random: &mut impl Rng) -> (bool, u32) {
    let key = (1.0 - random.random::<f32>()).ln().abs() / f32::from(weight.max(1));
    // The bits of positive numbers have the order of their values.
    (weight == 0, key.to_bits())
}

impl RecordGroup {
    pub(super) fn from_record(record: Record) -> RecordGroup {
        RecordGroup { record, alias_records: Vec::new(), target: None, glue: Vec::new() }
    }

    fn memory_bytes(&self) -> usize {
        let own_bytes = size_of::<RecordGroup>() + self.record.body.len();
        own_bytes + records_memory_bytes(&self.alias_records) + records_memory_bytes(&self.glue)
    }
}

impl Reply {
    /// Returns a reply without records.
    pub(super) fn empty(code: ResponseCode) -> Reply {
        Reply {
            code,
            is_authoritative: true,
            offers_recursion: false,
            entries: Vec::new(),
            is_ordered: false,
            weights: Vec::new(),
            authority: Vec::new(),
            optional_records: Vec::new(),
            is_cacheable: true,
            has_only_drained: false,
            link_question: None,
        }
    }

    /// Returns the reply for a name that this node does not answer for.
    pub(super) fn non_authoritative(code: ResponseCode) -> Reply {
        Reply { is_authoritative: false, ..Reply::empty(code) }
    }

    /// Returns whether a host that keeps a forwarded reply for an outage needs all of this answer. One message may have only some of
    /// the addresses, and has none of their weights.
    pub(super) fn is_choice_of_addresses(&self) -> bool {
        (2..=ACCOMPANYING_ADDRESSES_MAX).contains(&self.entries.len())
            && self.entries.iter().all(|entry| entry.record.is_address())
    }

    /// Returns whether agents forward each query for this answer, instead of following its changes.
    pub(super) fn is_too_long_to_follow(&self) -> bool {
        self.memory_bytes() > FOLLOWED_ANSWER_BYTES_MAX
    }

    /// Returns the approximate memory size.
    pub(super) fn memory_bytes(&self) -> usize {
        let entry_bytes: usize = self.entries.iter().chain(&self.authority).map(RecordGroup::memory_bytes).sum();
        size_of::<Reply>() + entry_bytes + size_of_val(&self.weights[..]) + records_memory_bytes(&self.optional_records)
    }
}

fn records_memory_bytes(records: &[Record]) -> usize {
    records.iter().map(|record| record.body.len() + size_of::<Record>()).sum()
}
