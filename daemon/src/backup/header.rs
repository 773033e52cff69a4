//! The header of an archive, which precedes its content.
//!
//! The header has these fields, in this order. Numbers are LEB128, and strings and lists are length-prefixed.
//!
//! - the kind: one byte, where 1 means a full state
//! - the cluster's id (16 bytes) and epoch
//! - the last log entry: term, node id of the leader, index
//! - a list of the members, each with id, name, address, and whether it votes
//! - the time in milliseconds, and the name and version of the node
//! - the numbers of keys, records, unpacked bytes, and bytes of the content
//! - the SHA-256 of the content, and the digest of the state

use konsul_api::archive::ArchivedMember;
use konsul_replication::raft_types::{CommittedLeaderId, LogId, NodeInfo, StoredMembership};
use konsul_replication::storage::codec;
use konsul_state::{DecodeError, Digest, Reader, Writer};

/// The kind of archive that holds a whole state. The other kind is a log segment, which holds the entries after an archive.
const KIND_BASE_ARCHIVE: u8 = 1;

/// The description of an archive and of the cluster that it is from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    pub cluster_id: [u8; 16],
    /// Identifies the last recovery of the cluster, see [`konsul_api::epoch`].
    pub epoch: u32,
    /// The last log entry whose effects are in the archive.
    pub last_log_id: LogId,
    pub members: Vec<ArchivedMember>,
    /// The creation time, by the clock of the node that made the archive.
    pub created_ms: u64,
    pub created_by: String,
    /// The version of the program that made the archive.
    pub konsul_version: String,
    pub key_count: u64,
    pub record_count: u64,
    pub uncompressed_bytes: u64,
    pub content_bytes: u64,
    pub content_sha256: [u8; 32],
    pub digest: Digest,
}

impl Header {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Writer::new();
        out.u8(KIND_BASE_ARCHIVE);
        out.raw(&self.cluster_id);
        out.u64(u64::from(self.epoch));
        codec::put_log_id(&mut out, &self.last_log_id);
        out.usize(self.members.len());
        for member in &self.members {
            out.u64(member.id);
            out.str(&member.name);
            out.str(&member.rpc);
            out.bool(member.voter);
        }
        out.u64(self.created_ms);
        out.str(&self.created_by);
        out.str(&self.konsul_version);
        for number in [self.key_count, self.record_count, self.uncompressed_bytes, self.content_bytes] {
            out.u64(number);
        }
        out.raw(&self.content_sha256);
        out.raw(&self.digest.0);
        out.into_vec()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Header, DecodeError> {
        let mut from = Reader::new(bytes);
        from.expect_version("kind of archive", KIND_BASE_ARCHIVE)?;
        let header = Header {
            cluster_id: from.array("cluster id")?,
            epoch: from.u32("epoch")?,
            last_log_id: codec::read_log_id(&mut from)?,
            members: from.list("members", decode_member)?,
            created_ms: from.u64("time")?,
            created_by: from.str("node name")?.to_owned(),
            konsul_version: from.str("version")?.to_owned(),
            key_count: from.u64("keys")?,
            record_count: from.u64("records")?,
            uncompressed_bytes: from.u64("bytes")?,
            content_bytes: from.u64("bytes of the content")?,
            content_sha256: from.array("hash of the content")?,
            digest: Digest(from.array("digest")?),
        };
        from.expect_end("archive header")?;
        Ok(header)
    }
}

fn decode_member(from: &mut Reader<'_>) -> Result<ArchivedMember, DecodeError> {
    Ok(ArchivedMember {
        id: from.u64("node id")?,
        name: from.str("node name")?.to_owned(),
        rpc: from.str("rpc address")?.to_owned(),
        voter: from.bool("voter")?,
    })
}

/// Describes the members of a cluster.
pub fn archived_members(membership: &StoredMembership) -> Vec<ArchivedMember> {
    let member = |(id, node): (&u64, &NodeInfo)| ArchivedMember {
        id: *id,
        name: node.name.clone(),
        rpc: node.peer_address.clone(),
        voter: membership.voter_ids().any(|voter| voter == *id),
    };
    membership.nodes().map(member).collect()
}

/// Returns the log id for a state before its first entry, which no leader wrote.
pub(super) fn zero_log_id() -> LogId {
    LogId::new(CommittedLeaderId { term: 0, node_id: 0 }, 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_header() -> Header {
        Header {
            cluster_id: [7; 16],
            epoch: 3,
            last_log_id: LogId::new(CommittedLeaderId { term: 2, node_id: 9 }, 508),
            members: vec![ArchivedMember { id: 9, name: "n1".to_owned(), rpc: "h:8300".to_owned(), voter: true }],
            created_ms: 1_800_000_000_000,
            created_by: "n1".to_owned(),
            konsul_version: "0.1.0".to_owned(),
            key_count: 5,
            record_count: 12,
            uncompressed_bytes: 1000,
            content_bytes: 300,
            content_sha256: [8; 32],
            digest: Digest([9; 32]),
        }
    }

    #[test]
    fn a_mangled_header_is_refused_without_a_panic() {
        crate::mangled::fuzz(&[sample_header().encode()], |bytes| drop(Header::decode(bytes)));
    }

    #[test]
    fn a_header_round_trips_and_rejects_trailing_bytes() {
        let header = sample_header();
        let mut bytes = header.encode();
        assert_eq!(Header::decode(&bytes).unwrap(), header);
        bytes.push(0);
        Header::decode(&bytes).unwrap_err();
        bytes[0] = 2;
        assert!(matches!(Header::decode(&bytes), Err(DecodeError::Unknown { found: 2, .. })));
    }
}
