//! Our own encoding of openraft's types: log records, votes, memberships, snapshot metadata.
//!
//! Every top-level value starts with a format version. Every later version reads what a released version wrote. openraft's own serialised
//! forms are not used anywhere, so its upgrades never change what is on disk or on the wire.

use crate::raft_types::{
    CommittedLeaderId, EncodedCommand, Entry, EntryPayload, LeaderId, LogId, Membership, NodeInfo, SnapshotMeta,
    StoredMembership, Vote,
};
use bytes::Bytes;
use konsul_state::{DecodeError, Reader, Writer};
use std::collections::{BTreeMap, BTreeSet};

/// Version of every value written here.
pub const FORMAT_VERSION: u8 = 1;

const TAG_BLANK_ENTRY: u8 = 0;
const TAG_NORMAL_ENTRY: u8 = 1;
const TAG_MEMBERSHIP_ENTRY: u8 = 2;

fn check_format_version(from: &mut Reader<'_>, what: &'static str) -> Result<(), DecodeError> {
    match from.u8(what)? {
        FORMAT_VERSION => Ok(()),
        found => Err(DecodeError::Unknown { what, found: u64::from(found), known_max: u64::from(FORMAT_VERSION) }),
    }
}

/// Encodes a value with its format version in front.
pub fn put_versioned(write: impl FnOnce(&mut Writer)) -> Vec<u8> {
    let mut out = Writer::new();
    out.u8(FORMAT_VERSION);
    write(&mut out);
    out.into_vec()
}

/// Decodes a value that [`put_versioned`] encoded.
pub fn decode_versioned<T>(
    bytes: &[u8],
    decode: impl FnOnce(&mut Reader<'_>) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    let mut from = Reader::new(bytes);
    check_format_version(&mut from, "format")?;
    decode(&mut from)
}

/// Encodes a log id: term, node, index.
pub fn put_log_id(out: &mut Writer, id: &LogId) {
    out.u64(id.committed_leader_id().term);
    out.u64(id.committed_leader_id().node_id);
    out.u64(id.index);
}

/// Decodes the log id at the reader's position.
pub fn read_log_id(from: &mut Reader<'_>) -> Result<LogId, DecodeError> {
    let leader = CommittedLeaderId { term: from.u64("term")?, node_id: from.u64("node id")? };
    Ok(LogId::new(leader, from.u64("log index")?))
}

/// Encodes an optional log id.
pub fn put_log_id_opt(out: &mut Writer, id: Option<&LogId>) {
    out.bool(id.is_some());
    if let Some(id) = id {
        put_log_id(out, id);
    }
}

/// Decodes the optional log id at the reader's position.
pub fn read_log_id_opt(from: &mut Reader<'_>) -> Result<Option<LogId>, DecodeError> {
    if from.bool("log id present")? { Ok(Some(read_log_id(from)?)) } else { Ok(None) }
}

/// Encodes a vote.
pub fn put_vote(out: &mut Writer, vote: &Vote) {
    out.u64(vote.leader_id.term);
    out.u64(vote.leader_id.node_id);
    out.bool(vote.committed);
}

/// Decodes the vote at the reader's position.
pub fn read_vote(from: &mut Reader<'_>) -> Result<Vote, DecodeError> {
    let leader_id = LeaderId { term: from.u64("term")?, node_id: from.u64("node id")? };
    Ok(Vote { leader_id, committed: from.bool("vote committed")? })
}

fn put_membership(out: &mut Writer, membership: &Membership) {
    let configs = membership.get_joint_config();
    out.usize(configs.len());
    for config in configs {
        out.usize(config.len());
        config.iter().for_each(|id| out.u64(*id));
    }
    out.usize(membership.nodes().count());
    for (id, node) in membership.nodes() {
        out.u64(*id);
        put_node(out, node);
    }
}

fn read_membership(from: &mut Reader<'_>) -> Result<Membership, DecodeError> {
    let mut configs = Vec::new();
    for _ in 0..from.usize("configs")? {
        let mut config = BTreeSet::new();
        for _ in 0..from.usize("voters")? {
            config.insert(from.u64("voter id")?);
        }
        configs.push(config);
    }
    let mut nodes = BTreeMap::new();
    for _ in 0..from.usize("nodes")? {
        let id = from.u64("node id")?;
        nodes.insert(id, read_node(from)?);
    }
    Membership::new(configs, nodes).map_err(|_| DecodeError::Invalid { what: "membership" })
}

/// Encodes the name and the addresses of a member.
pub fn put_node(out: &mut Writer, node: &NodeInfo) {
    out.str(&node.name);
    out.str(&node.peer_address);
    out.str(&node.http_url);
}

/// Decodes the name and the addresses of a member at the reader's position.
pub fn read_node(from: &mut Reader<'_>) -> Result<NodeInfo, DecodeError> {
    Ok(NodeInfo {
        name: from.str("node name")?.to_owned(),
        peer_address: from.str("rpc address")?.to_owned(),
        http_url: from.str("http address")?.to_owned(),
    })
}

/// Encodes a membership with the log id that set it.
pub fn put_stored_membership(out: &mut Writer, stored: &StoredMembership) {
    put_log_id_opt(out, stored.log_id().as_ref());
    put_membership(out, stored.membership());
}

/// Decodes the membership at the reader's position.
pub fn read_stored_membership(from: &mut Reader<'_>) -> Result<StoredMembership, DecodeError> {
    let id = read_log_id_opt(from)?;
    Ok(StoredMembership::new(id, read_membership(from)?))
}

/// Encodes the metadata of a snapshot.
pub fn put_snapshot_meta(out: &mut Writer, meta: &SnapshotMeta) {
    put_log_id_opt(out, meta.last_log_id.as_ref());
    put_stored_membership(out, &meta.last_membership);
}

/// Decodes the metadata of a snapshot at the reader's position.
pub fn read_snapshot_meta(from: &mut Reader<'_>) -> Result<SnapshotMeta, DecodeError> {
    Ok(SnapshotMeta { last_log_id: read_log_id_opt(from)?, last_membership: read_stored_membership(from)? })
}

/// Encodes a log entry without its index: version, leader id, kind, payload. Log records and peer messages use this form.
pub fn put_entry(out: &mut Writer, entry: &Entry) {
    out.u8(FORMAT_VERSION);
    out.u64(entry.log_id.committed_leader_id().term);
    out.u64(entry.log_id.committed_leader_id().node_id);
    match &entry.payload {
        EntryPayload::Blank => out.u8(TAG_BLANK_ENTRY),
        EntryPayload::Normal(proposal) => {
            out.u8(TAG_NORMAL_ENTRY);
            out.raw(&proposal.0);
        }
        EntryPayload::Membership(m) => {
            out.u8(TAG_MEMBERSHIP_ENTRY);
            put_membership(out, m);
        }
    }
}

/// Whether this encoded entry has a membership. Does not decode the payload.
pub fn has_membership(entry: &[u8]) -> bool {
    read_entry_header(&mut Reader::new(entry)).is_ok_and(|(_, kind)| kind == TAG_MEMBERSHIP_ENTRY)
}

/// Returns the leader and the kind of an entry.
fn read_entry_header(from: &mut Reader<'_>) -> Result<(CommittedLeaderId, u8), DecodeError> {
    check_format_version(from, "log record version")?;
    let leader = CommittedLeaderId { term: from.u64("term")?, node_id: from.u64("node id")? };
    Ok((leader, from.u8("entry kind")?))
}

/// Decodes the entry in `bytes`, which has this index. The payload shares the buffer.
pub fn decode_entry(index: u64, bytes: &Bytes) -> Result<Entry, DecodeError> {
    let mut from = Reader::new(bytes);
    let (leader, kind) = read_entry_header(&mut from)?;
    let payload = match kind {
        TAG_BLANK_ENTRY => EntryPayload::Blank,
        TAG_NORMAL_ENTRY => EntryPayload::Normal(EncodedCommand(bytes.slice_ref(from.rest()))),
        TAG_MEMBERSHIP_ENTRY => EntryPayload::Membership(read_membership(&mut from)?),
        found => {
            return Err(DecodeError::Unknown {
                what: "entry kind",
                found: u64::from(found),
                known_max: TAG_MEMBERSHIP_ENTRY.into(),
            });
        }
    };
    Ok(Entry { log_id: LogId::new(leader, index), payload })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mangled::fuzz;
    use crate::raft_types::LeaderId;

    #[test]
    fn mangled_records_of_the_log_and_of_snapshots_are_refused_without_a_panic() {
        let info = NodeInfo { name: "n1".into(), peer_address: "h:8300".into(), http_url: "http://h:8500".into() };
        let nodes = BTreeMap::from([(1, info.clone()), (2, info)]);
        let membership = Membership::new(vec![BTreeSet::from([1, 2]), BTreeSet::from([1])], nodes).unwrap();
        let id = LogId::new(CommittedLeaderId { term: 3, node_id: 1 }, 300);
        let stored = StoredMembership::new(Some(id), membership.clone());
        let written = |write: &dyn Fn(&mut Writer)| {
            let mut out = Writer::new();
            write(&mut out);
            out.into_vec()
        };
        let payloads = [
            EntryPayload::Blank,
            EntryPayload::Normal(EncodedCommand(Bytes::from_static(b"command"))),
            EntryPayload::Membership(membership),
        ];
        let entries =
            payloads.map(|payload| written(&|out| put_entry(out, &Entry { log_id: id, payload: payload.clone() })));
        fuzz(&entries, |bytes| drop(decode_entry(300, &Bytes::copy_from_slice(bytes))));
        let meta = SnapshotMeta { last_log_id: Some(id), last_membership: stored.clone() };
        fuzz(&[written(&|out| put_snapshot_meta(out, &meta))], |bytes| {
            drop(read_snapshot_meta(&mut Reader::new(bytes)))
        });
        fuzz(&[written(&|out| put_stored_membership(out, &stored))], |bytes| {
            drop(read_stored_membership(&mut Reader::new(bytes)));
        });
        let vote = Vote { leader_id: LeaderId { term: 3, node_id: 1 }, committed: true };
        let small = [written(&|out| put_vote(out, &vote)), written(&|out| put_log_id_opt(out, Some(&id)))];
        fuzz(&small, |bytes| {
            let _ = (read_vote(&mut Reader::new(bytes)), read_log_id_opt(&mut Reader::new(bytes)));
        });
    }
}
