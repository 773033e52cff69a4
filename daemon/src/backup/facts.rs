//! The description of an archive that users and programs receive.

use super::archive::{Archive, FORMAT, NewArchive};
use super::header::Header;
use konsul_api::archive::{ArchiveCreator, ArchiveInfo};
use konsul_api::time::rfc3339;

impl Archive {
    pub fn facts(&self) -> ArchiveInfo {
        facts(&self.header, &self.id, &self.sha256, self.bytes(), self.last_accepted.wall_ms, self.datacenter.clone())
    }
}

impl NewArchive {
    pub fn facts(&self) -> ArchiveInfo {
        facts(&self.header, &self.id, &self.sha256, self.bytes(), self.last_accepted.wall_ms, self.datacenter.clone())
    }
}

fn facts(
    header: &Header,
    id: &[u8; 32],
    sha256: &[u8; 32],
    bytes: u64,
    until_ms: u64,
    datacenter: Option<String>,
) -> ArchiveInfo {
    ArchiveInfo {
        id: konsul_state::Digest(*id).to_string(),
        sha256: konsul_state::Digest(*sha256).to_string(),
        format: FORMAT,
        cluster_id: uuid::Uuid::from_bytes(header.cluster_id).to_string(),
        epoch: header.epoch,
        index: header.last.index,
        term: header.last.committed_leader_id().term,
        created: rfc3339(header.created_ms),
        until: if until_ms == 0 { String::new() } else { rfc3339(until_ms) },
        maker: ArchiveCreator { made_by: header.created_by.clone(), version: header.version.clone(), datacenter },
        members: header.members.clone(),
        keys: header.keys,
        records: header.records,
        bytes,
        plain_bytes: header.plain_bytes,
        digest: header.digest.to_string(),
    }
}
