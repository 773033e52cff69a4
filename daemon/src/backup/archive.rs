//! The file format of an archive: a head, then the content.
//!
//! The head consists of the magic, the format version, the length of the header (u32, little-endian), the header, and the SHA-256 of all of
//! these. The content is a zstd stream of records in table and key order. Every format version keeps this frame of the head, so that each
//! program can distinguish a damaged archive from one that a newer version wrote.
//!
//! The magic is `KNSLARCH`, and the format version is one byte with the value 1. A record is a table number (one byte), followed by the
//! length-prefixed key and value. `trailer` describes the frame that follows the records.

use super::header::{Header, archived_members, zero_log_id};
use super::trailer;
use konsul_api::archive::MAGIC;
use konsul_api::number::to_u64;
use konsul_replication::storage::position_of;
use konsul_replication::storage::records::{HashingWriter, RecordReader, RecordWriter};
use konsul_replication::storage::{ScratchError, ScratchState};
use konsul_state::{CommandTimes, DecodeError, Digest, Digester, RecordLoader, StateError, Store, View};
use sha2::{Digest as _, Sha256};
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::Path;

/// The format that this version writes, and the only one that it reads.
pub const FORMAT_VERSION: u8 = 1;
/// Length of the magic, the version and the header length.
pub(super) const PREAMBLE_BYTES: usize = 13;
const SHA256_BYTES: usize = 32;
/// Far more than a header needs. It bounds the allocation when the length field is damaged.
pub(super) const HEADER_BYTES_MAX: usize = 1 << 20;
/// Level 3 takes up to four times as long, and its archives are hardly smaller.
pub(super) const ZSTD_LEVEL: i32 = 1;
/// More threads would wait for the one that reads and hashes the records.
const ZSTD_THREADS: u32 = 2;
const CHUNK_BYTES: usize = 1 << 20;

/// The reason why an archive could not be created.
#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    #[error("read the state")]
    State(#[from] StateError),
    #[error("write the archive")]
    Write(#[from] io::Error),
}

/// The reason why an archive cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    #[error("read the archive")]
    Read { source: io::Error },
    #[error("this is not an archive of Konsul, or its first bytes are damaged")]
    NotAnArchive,
    #[error("the archive is damaged: {why}")]
    Damaged { why: String },
    #[error("the archive has format {found}, this version reads format {FORMAT_VERSION}: use a newer version")]
    UnsupportedFormat { found: u8 },
    #[error("the content of the archive has {bytes} bytes unpacked, at most {max} are accepted")]
    TooLarge { bytes: u64, max: u64 },
    #[error("the header of the archive cannot be read")]
    DecodeHeader { source: DecodeError },
    #[error("create a temporary state")]
    ScratchDirectory { source: ScratchError },
    #[error("restore the records of the archive")]
    LoadRecords { source: StateError },
}

/// The cause of an [`ArchiveError`], as far as it matters to the owner of the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArchiveFault {
    /// The archive is damaged, or not an archive.
    Damaged,
    /// A newer version wrote the archive.
    Unsupported,
    /// The archive is larger than this node accepts.
    TooLarge,
    /// An error of this host kept it from checking the archive.
    LocalFailure,
}

impl ArchiveError {
    /// Classifies the error by its cause.
    pub fn fault(&self) -> ArchiveFault {
        match self {
            ArchiveError::NotAnArchive | ArchiveError::Damaged { .. } => ArchiveFault::Damaged,
            ArchiveError::UnsupportedFormat { .. } => ArchiveFault::Unsupported,
            ArchiveError::TooLarge { .. } => ArchiveFault::TooLarge,
            // The hash of the header is correct, so the header is not damaged: it has content that this version does not know.
            ArchiveError::DecodeHeader { .. } => ArchiveFault::Unsupported,
            ArchiveError::Read { .. } | ArchiveError::ScratchDirectory { .. } => ArchiveFault::LocalFailure,
            ArchiveError::LoadRecords { source } => match source {
                StateError::UnknownTable { .. }
                | StateError::UnsupportedFormat { .. }
                | StateError::ClusterVersionTooNew { .. } => ArchiveFault::Unsupported,
                StateError::DamagedRecord { .. }
                | StateError::RecordOutOfOrder { .. }
                | StateError::DecodeCommand { .. } => ArchiveFault::Damaged,
                StateError::BeginTxn { .. }
                | StateError::OpenTable { .. }
                | StateError::TableOperation { .. }
                | StateError::Commit { .. }
                | StateError::Damaged { .. }
                | StateError::TooMuchToUndo
                | StateError::TableNotEmpty { .. } => ArchiveFault::LocalFailure,
            },
        }
    }
}

/// The node and the cluster that create an archive, and the time.
#[derive(Debug, Clone)]
pub struct CreatorInfo {
    pub cluster_id: [u8; 16],
    pub epoch: u32,
    pub node: String,
    pub datacenter: Option<String>,
    pub now_ms: u64,
}

/// A finished archive: the head in memory, and the content in a file.
#[derive(Debug)]
pub struct CreatedArchive {
    pub header: Header,
    pub framed_header: Vec<u8>,
    /// SHA-256 of the head, which identifies the archive.
    pub id: [u8; SHA256_BYTES],
    /// SHA-256 of the whole archive.
    pub sha256: [u8; SHA256_BYTES],
    /// The times at which the last command in the archive was accepted; zeros if the archive has none.
    pub last_command_times: CommandTimes,
    pub datacenter: Option<String>,
    /// The content file, positioned at its beginning.
    pub content: File,
}

/// Creates an archive from one view of the state. `content` is an empty file that receives the content.
pub fn create(view: &View, creator: CreatorInfo, content: File) -> Result<CreatedArchive, CreateError> {
    let (last, membership) = position_of(view)?;
    let mut out = HashingWriter::new(BufWriter::with_capacity(CHUNK_BYTES, content));
    let mut encoder = zstd::Encoder::new(&mut out, ZSTD_LEVEL)?;
    encoder.multithread(ZSTD_THREADS)?;
    // Each write to the encoder takes locks.
    let mut stream = BufWriter::with_capacity(zstd::zstd_safe::CCtx::in_size(), encoder);
    let mut record_writer = RecordWriter::default();
    let mut digester = Digester::default();
    let mut record_count = 0;
    let mut uncompressed_bytes = 0;
    view.each_record(|record| {
        digester.add(&record);
        uncompressed_bytes += to_u64(record_writer.put(&record, &mut stream)?);
        record_count += 1;
        Ok::<(), CreateError>(())
    })?;
    stream.into_inner().map_err(io::IntoInnerError::into_error)?.finish()?;
    if let Some(name) = &creator.datacenter {
        out.write_all(&trailer::encode(name)?)?;
    }
    out.flush()?;
    let (out, content_sha256, content_bytes) = out.into_parts();
    let mut content = out.into_inner().map_err(io::IntoInnerError::into_error)?;
    content.seek(SeekFrom::Start(0))?;
    let header = Header {
        cluster_id: creator.cluster_id,
        epoch: creator.epoch,
        last_log_id: last.unwrap_or_else(zero_log_id),
        members: archived_members(&membership),
        created_ms: creator.now_ms,
        created_by: creator.node,
        konsul_version: env!("CARGO_PKG_VERSION").to_owned(),
        key_count: view.key_count()?,
        record_count,
        uncompressed_bytes,
        content_bytes,
        content_sha256,
        digest: digester.finish(),
    };
    // The header precedes the content, but depends on it. So the hash of the whole archive takes a second pass over the content.
    let (framed_header, id) = frame_header(&header.encode());
    let mut archive_hash = HashingWriter::new(io::sink());
    archive_hash.write_all(&framed_header)?;
    io::copy(&mut BufReader::with_capacity(CHUNK_BYTES, &content), &mut archive_hash)?;
    content.seek(SeekFrom::Start(0))?;
    Ok(CreatedArchive {
        header,
        framed_header,
        id,
        sha256: archive_hash.sha256(),
        last_command_times: view.last_command_times()?,
        datacenter: creator.datacenter,
        content,
    })
}

/// Returns the bytes that precede the content, and their hash.
pub(super) fn frame_header(header: &[u8]) -> (Vec<u8>, [u8; SHA256_BYTES]) {
    let len = u32::try_from(header.len()).expect("a header is small");
    let mut head = [&MAGIC[..], &[FORMAT_VERSION], &len.to_le_bytes(), header].concat();
    let id: [u8; SHA256_BYTES] = Sha256::digest(&head).into();
    head.extend_from_slice(&id);
    (head, id)
}

impl CreatedArchive {
    /// Returns the length of the whole archive.
    pub fn size_bytes(&self) -> u64 {
        to_u64(self.framed_header.len()) + self.header.content_bytes
    }
}

/// An archive whose bytes were all read and checked against their hashes.
#[derive(Debug)]
pub struct Archive {
    pub header: Header,
    /// SHA-256 of the head, which identifies the archive.
    pub id: [u8; SHA256_BYTES],
    /// SHA-256 of the whole archive.
    pub sha256: [u8; SHA256_BYTES],
    /// The times at which the last command in the archive was accepted; zeros if the archive has none.
    pub last_command_times: CommandTimes,
    /// `None`: a version before 0.5.0 made the archive.
    pub datacenter: Option<String>,
    file: File,
    content_offset: u64,
}

/// A state restored for verification. Its directory is removed when this value is dropped.
#[derive(Debug)]
pub struct RestoredState {
    scratch: ScratchState,
    pub digest: Digest,
}

impl RestoredState {
    /// Returns the restored state.
    pub fn store(&self) -> &Store {
        self.scratch.store()
    }
}

impl Archive {
    /// Reads the whole archive and checks its hashes. Only `test_restore` shows whether its records produce the state that the header
    /// describes.
    pub fn open(mut file: File) -> Result<Archive, ArchiveError> {
        let read_error = |source| ArchiveError::Read { source };
        let len = file.metadata().map_err(read_error)?.len();
        file.seek(SeekFrom::Start(0)).map_err(read_error)?;
        // The layout: the magic (8 bytes), the format version (1), the length of the header (4), the header, the SHA-256 of all that, and
        // the content.
        let mut head = vec![0; PREAMBLE_BYTES];
        read_exact(&mut file, &mut head, "the head")?;
        if head[..8] != MAGIC {
            return Err(ArchiveError::NotAnArchive);
        }
        let header_len = u32::from_le_bytes(head[9..PREAMBLE_BYTES].try_into().expect("four bytes"));
        let header_len = usize::try_from(header_len).expect("32 bits fit usize");
        if header_len > HEADER_BYTES_MAX {
            return Err(damage_error(format!("its header has {header_len} bytes")));
        }
        head.resize(PREAMBLE_BYTES + header_len, 0);
        read_exact(&mut file, &mut head[PREAMBLE_BYTES..], "the header")?;
        let mut expected = [0; SHA256_BYTES];
        read_exact(&mut file, &mut expected, "the hash of the header")?;
        let id: [u8; SHA256_BYTES] = Sha256::digest(&head).into();
        if id != expected {
            return Err(damage_error("the header does not match its SHA-256".to_owned()));
        }
        // The version is checked after the hash, so that damage is not reported as an unsupported format.
        if head[8] != FORMAT_VERSION {
            return Err(ArchiveError::UnsupportedFormat { found: head[8] });
        }
        let header = Header::decode(&head[PREAMBLE_BYTES..]).map_err(|source| ArchiveError::DecodeHeader { source })?;
        let content_offset = to_u64(head.len() + SHA256_BYTES);
        let expected_len = content_offset.saturating_add(header.content_bytes);
        if len != expected_len {
            return Err(damage_error(format!("it has {len} bytes, but its header says {expected_len}")));
        }
        let mut whole = HashingWriter::new(io::sink());
        whole.write_all(&head).map_err(read_error)?;
        whole.write_all(&id).map_err(read_error)?;
        let (content_sha256, sha256, bytes) = hash_content_and_archive(&mut file, whole).map_err(read_error)?;
        if bytes != expected_len || content_sha256 != header.content_sha256 {
            return Err(damage_error("its content does not match its SHA-256".to_owned()));
        }
        let last_command_times = read_last_command_times(&file, content_offset).unwrap_or_default();
        let datacenter = trailer::read_datacenter(&file, len).map_err(read_error)?;
        Ok(Archive { header, id, sha256, last_command_times, datacenter, file, content_offset })
    }

    /// Returns the length of the whole archive.
    pub fn size_bytes(&self) -> u64 {
        self.content_offset.saturating_add(self.header.content_bytes)
    }

    /// Proves that the archive can be restored: loads every record into an empty state below `scratch`, and compares the digest of that
    /// state with the one in the header. Content larger than `bytes_max` is not unpacked.
    pub fn test_restore(&mut self, scratch: &Path, bytes_max: u64) -> Result<RestoredState, ArchiveError> {
        let bytes = self.header.uncompressed_bytes;
        if bytes > bytes_max {
            return Err(ArchiveError::TooLarge { bytes, max: bytes_max });
        }
        let scratch = ScratchState::create(scratch).map_err(|source| ArchiveError::ScratchDirectory { source })?;
        self.load_into(scratch.store())?;
        let load_error = |source| ArchiveError::LoadRecords { source };
        let view = scratch.store().view().map_err(load_error)?;
        let digest = view.digest().map_err(load_error)?;
        let header = &self.header;
        if digest != header.digest {
            return Err(damage_error(format!(
                "its restored state has digest {digest}, but its header says {}",
                header.digest
            )));
        }
        let applied = view.applied_index().map_err(load_error)?.get();
        if applied != header.last_log_id.index {
            return Err(damage_error(format!(
                "its restored state has index {applied}, but its header says {}",
                header.last_log_id.index
            )));
        }
        if view.cluster_id().map_err(load_error)?.is_some_and(|id| id != header.cluster_id) {
            return Err(damage_error("its state belongs to another cluster than its header says".to_owned()));
        }
        let keys = view.key_count().map_err(load_error)?;
        if keys != header.key_count {
            return Err(damage_error(format!(
                "its restored state has {keys} keys, but its header says {}",
                header.key_count
            )));
        }
        drop(view);
        Ok(RestoredState { scratch, digest })
    }

    fn load_into(&mut self, store: &Store) -> Result<(), ArchiveError> {
        let load_error = |source| ArchiveError::LoadRecords { source };
        self.file.seek(SeekFrom::Start(self.content_offset)).map_err(|source| ArchiveError::Read { source })?;
        let content = BufReader::with_capacity(CHUNK_BYTES, &self.file);
        let content = zstd::Decoder::with_buffer(content).map_err(unpack_error)?.single_frame();
        // A few bytes can unpack to any amount. So no more is read than the length in the header, which was checked against the limit.
        let content = content.take(self.header.uncompressed_bytes.saturating_add(1));
        let mut records = RecordReader::new(BufReader::with_capacity(CHUNK_BYTES, content));
        let mut loader = RecordLoader::new(store).map_err(load_error)?;
        for _ in 0..self.header.record_count {
            loader.put(records.read().map_err(unpack_error)?).map_err(load_error)?;
        }
        if !records.is_at_end().map_err(unpack_error)? {
            return Err(damage_error("there is data after its last record".to_owned()));
        }
        loader.finish().map(drop).map_err(load_error)
    }
}

/// Reads the times at which the last command was accepted. They are in the first table of the content. Returns the default if that table
/// ends without them.
fn read_last_command_times(mut file: &File, content_at: u64) -> io::Result<CommandTimes> {
    file.seek(SeekFrom::Start(content_at))?;
    let content = zstd::Decoder::new(file)?.single_frame();
    let mut records = RecordReader::new(BufReader::new(content));
    let mut first_table = None;
    loop {
        let record = records.read()?;
        if let Some(times) = record.last_command_times() {
            return Ok(times);
        }
        let table_with_times = *first_table.get_or_insert(record.table);
        if record.table != table_with_times {
            return Ok(CommandTimes::default());
        }
    }
}

/// Returns the SHA-256 of the rest of the file, that of the whole archive, and the length of the archive.
fn hash_content_and_archive(
    file: &mut File,
    mut whole: HashingWriter<io::Sink>,
) -> io::Result<([u8; SHA256_BYTES], [u8; SHA256_BYTES], u64)> {
    let mut content = HashingWriter::new(&mut whole);
    io::copy(&mut BufReader::with_capacity(CHUNK_BYTES, file), &mut content)?;
    let content = content.sha256();
    let (_, whole, bytes) = whole.into_parts();
    Ok((content, whole, bytes))
}

pub(super) fn damage_error(why: String) -> ArchiveError {
    ArchiveError::Damaged { why }
}

/// Distinguishes disk errors, which have an OS error number, from errors in the content, which have none.
fn unpack_error(source: io::Error) -> ArchiveError {
    if source.raw_os_error().is_some() {
        return ArchiveError::Read { source };
    }
    damage_error(format!("its content cannot be unpacked: {source}"))
}

fn read_exact(file: &mut File, bytes: &mut [u8], what: &str) -> Result<(), ArchiveError> {
    file.read_exact(bytes).map_err(|source| match source.kind() {
        io::ErrorKind::UnexpectedEof => damage_error(format!("it ends in the middle of {what}")),
        _ => ArchiveError::Read { source },
    })
}

#[cfg(test)]
mod tests;
