//! The description of an archive that users and programs receive.

use super::archive::{Archive, CreatedArchive, FORMAT_VERSION};
use super::header::Header;
use konsul_api::archive::{ArchiveCreator, ArchiveInfo};
use konsul_api::time::rfc3339;

impl Archive {
    pub fn info(&self) -> ArchiveInfo {
        archive_info(
            &self.header,
            &self.id,
            &self.sha256,
            self.size_bytes(),
            self.last_command_times.wall_ms,
            self.datacenter.clone(),
        )
    }
}

impl CreatedArchive {
    pub fn info(&self) -> ArchiveInfo {
        archive_info(
            &self.header,
            &self.id,
            &self.sha256,
            self.size_bytes(),
            self.last_command_times.wall_ms,
            self.datacenter.clone(),
        )
    }
}

fn archive_info(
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
        format: FORMAT_VERSION,
        cluster_id: uuid::Uuid::from_bytes(header.cluster_id).to_string(),
        epoch: header.epoch,
        index: header.last_log_id.index,
        term: header.last_log_id.committed_leader_id().term,
        created: rfc3339(header.created_ms),
        until: if until_ms == 0 { String::new() } else { rfc3339(until_ms) },
        maker: ArchiveCreator {
            made_by: header.created_by.clone(),
            version: header.konsul_version.clone(),
            datacenter,
        },
        members: header.members.clone(),
        keys: header.key_count,
        records: header.record_count,
        bytes,
        plain_bytes: header.uncompressed_bytes,
        digest: header.digest.to_string(),
    }
}
