//! The container of a snapshot, which Consul's tools verify: a gzipped tar file with `meta.json`, `state.bin` and `SHA256SUMS`.
//!
//! No file is ever completely in memory: the files are streamed to and from unnamed temporary files.

use crate::backup::consul::state_file::{StateFileError, StateReader, StateWriter};
use crate::backup::restore::ReceiverDropped;
use crate::backup::{ArchiveOrigin, OwnedKvEntry};
use crate::deflate::ParallelGzipWriter;
use flate2::{CrcReader, read::GzDecoder};
use konsul_api::number::to_u64;
use konsul_api::text::hex;
use konsul_replication::durable::create_unnamed_file;
use konsul_state::Entry;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::fs::File;
use std::io::{self, BufReader, Read, Seek as _, SeekFrom, Write};
use std::path::Path;

const META_FILE: &str = "meta.json";
const STATE_FILE: &str = "state.bin";
const CHECKSUMS_FILE: &str = "SHA256SUMS";
/// An upper bound for the size of the metadata and the checksums.
const METADATA_BYTES_MAX: u64 = 1024 * 1024;
const TAR_BLOCK_BYTES: u64 = 512;
const CHUNK_BYTES: usize = 64 * 1024;

/// `meta.json`, with the same fields as in Consul.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Meta {
    pub(crate) version: u32,
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// Belongs to an old protocol and is always null.
    pub(crate) peers: Option<String>,
    pub(crate) configuration: Configuration,
    pub(crate) configuration_index: u64,
    pub(crate) size: u64,
    /// A UUID. Not part of Consul's format, but ignored by Consul's tools. Archives of earlier versions lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cluster_id: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Configuration {
    pub(crate) servers: Vec<Server>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Server {
    /// 0 = voter, 1 = learner.
    pub(crate) suffrage: u8,
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) address: String,
}

/// The reason why an archive cannot be restored. Where clients depend on the texts, they are Consul's.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ArchiveError {
    #[error("failed to decompress snapshot: {why}")]
    NotGzip { why: &'static str },
    #[error("failed to read snapshot file")]
    Read {
        #[source]
        source: io::Error,
    },
    #[error("failed to write a temporary file")]
    TempFile {
        #[source]
        source: io::Error,
    },
    #[error("a temporary file has changed since it was written; check the disk")]
    TempFileChanged,
    #[error("failed to read snapshot file: unexpected file {name:?} in snapshot")]
    UnexpectedFile { name: String },
    #[error("failed to read snapshot file: {name} appears twice")]
    DuplicateFile { name: &'static str },
    #[error("failed to read snapshot file: {name} is missing")]
    MissingFile { name: &'static str },
    #[error("failed to read snapshot file: {name} has {bytes} bytes, at most {max} are accepted")]
    TooLarge { name: String, bytes: u64, max: u64 },
    #[error("failed to read snapshot file: the hash of {name} is not the one in {CHECKSUMS_FILE}")]
    ChecksumMismatch { name: &'static str },
    #[error("failed to read snapshot file: {META_FILE} is damaged")]
    InvalidMeta {
        #[source]
        source: serde_json::Error,
    },
    #[error("failed to read snapshot file")]
    InvalidStateFile {
        #[source]
        source: StateFileError,
    },
}

/// Writes an archive. In a tar file, the size of a file precedes its content, so `meta` has to know that of the state file.
pub(crate) fn pack<'e>(
    meta: &Meta,
    entries: impl Iterator<Item = io::Result<Entry<'e>>>,
    out: impl Write,
) -> io::Result<()> {
    let state_bytes = meta.size;
    let meta = serde_json::to_vec(meta).expect("strings and numbers are JSON");
    let mut tar = tar::Builder::new(ParallelGzipWriter::start(out)?);
    tar.append(&file_header(META_FILE, to_u64(meta.len()))?, &meta[..])?;
    // The state file bypasses the library, with its header and its padding: the library needs a reader, but `StateWriter` writes.
    let stream = tar.get_mut();
    stream.write_all(file_header(STATE_FILE, state_bytes)?.as_bytes())?;
    let mut state = StateWriter::start(&mut *stream)?;
    for entry in entries {
        state.write_record(&entry?)?;
    }
    let written = state.finish()?;
    assert_eq!(written.bytes, state_bytes, "both come from the same entries");
    let padding_bytes = state_bytes.next_multiple_of(TAR_BLOCK_BYTES) - state_bytes;
    io::copy(&mut io::repeat(0).take(padding_bytes), stream)?;
    let sums = format!("{}  {META_FILE}\n{}  {STATE_FILE}\n", hex(&Sha256::digest(&meta)), hex(&written.sha256));
    tar.append(&file_header(CHECKSUMS_FILE, to_u64(sums.len()))?, sums.as_bytes())?;
    tar.into_inner()?.finish()?.flush()
}

fn file_header(name: &str, bytes: u64) -> io::Result<tar::Header> {
    let mut header = tar::Header::new_gnu();
    header.set_path(name)?;
    header.set_size(bytes);
    header.set_mode(0o600);
    header.set_entry_type(tar::EntryType::Regular);
    header.set_cksum();
    Ok(header)
}

/// The limits for the size of an archive's content.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UnpackLimits {
    pub(crate) state_bytes_max: u64,
    pub(crate) value_bytes_max: u64,
}

/// A verified state file. Every byte of the archive is checked before any of its data is used.
#[derive(Debug)]
pub(crate) struct VerifiedStateFile {
    state: File,
    /// Detects damage to the temporary file, in a fraction of the time of a second SHA-256.
    crc: u32,
    /// The number of records in it.
    pub(crate) record_count: u64,
    /// The cluster and the index at which it was created.
    pub(crate) origin: ArchiveOrigin,
    value_bytes_max: u64,
}

impl VerifiedStateFile {
    /// Calls `each` for every entry, until it fails. Damage to the temporary file may only show after the last one.
    pub(crate) fn each_entry(
        mut self,
        mut each: impl FnMut(OwnedKvEntry) -> Result<(), ReceiverDropped>,
    ) -> Result<(), ArchiveError> {
        let invalid = |source| ArchiveError::InvalidStateFile { source };
        self.state.rewind().map_err(|source| ArchiveError::Read { source })?;
        let mut file = CrcReader::new(self.state);
        let input = BufReader::with_capacity(CHUNK_BYTES, &mut file);
        let mut reader = StateReader::start(input, self.value_bytes_max).map_err(invalid)?.without_hash();
        while let Some(entry) = reader.next().map_err(invalid)? {
            if each(entry).is_err() {
                return Ok(());
            }
        }
        if file.crc().sum() == self.crc { Ok(()) } else { Err(ArchiveError::TempFileChanged) }
    }
}

/// Unpacks an archive and verifies all of its content.
pub(crate) fn unpack(
    mut archive: File,
    work_dir: &Path,
    limits: UnpackLimits,
) -> Result<VerifiedStateFile, ArchiveError> {
    let read_error = |source| ArchiveError::Read { source };
    archive.seek(SeekFrom::Start(0)).map_err(read_error)?;
    check_magic(&mut archive)?;
    archive.seek(SeekFrom::Start(0)).map_err(read_error)?;
    let mut tar = tar::Archive::new(GzDecoder::new(BufReader::with_capacity(CHUNK_BYTES, archive)));
    let mut meta = None;
    let mut state = None;
    let mut sums = None;
    // In raw mode, because otherwise the library reads extension headers completely, and 1 MB of them can unpack to more than the available
    // memory.
    for entry in tar.entries().map_err(read_error)?.raw(true) {
        let entry = entry.map_err(read_error)?;
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let is_file = entry.header().entry_type().is_file();
        match name.as_str() {
            META_FILE if is_file => read_unless_duplicate(META_FILE, &mut meta, || read_small_file(META_FILE, entry))?,
            STATE_FILE if is_file => {
                read_unless_duplicate(STATE_FILE, &mut state, || spool_and_verify(entry, work_dir, limits))?
            }
            CHECKSUMS_FILE if is_file => {
                read_unless_duplicate(CHECKSUMS_FILE, &mut sums, || read_small_file(CHECKSUMS_FILE, entry))?
            }
            _ => return Err(ArchiveError::UnexpectedFile { name }),
        }
    }
    // Reads to the end, because only there gzip verifies its checksum. Only padding may be left.
    let padding = io::copy(&mut tar.into_inner().take(METADATA_BYTES_MAX + 1), &mut io::sink()).map_err(read_error)?;
    if padding > METADATA_BYTES_MAX {
        return Err(ArchiveError::TooLarge { name: "padding".to_owned(), bytes: padding, max: METADATA_BYTES_MAX });
    }
    let meta = meta.ok_or(ArchiveError::MissingFile { name: META_FILE })?;
    let SpooledState { state, crc, record_count, sha256 } =
        state.ok_or(ArchiveError::MissingFile { name: STATE_FILE })?;
    let sums = sums.ok_or(ArchiveError::MissingFile { name: CHECKSUMS_FILE })?;
    verify_checksum(&sums, META_FILE, &Sha256::digest(&meta).into())?;
    verify_checksum(&sums, STATE_FILE, &sha256)?;
    let meta = serde_json::from_slice::<Meta>(&meta).map_err(|source| ArchiveError::InvalidMeta { source })?;
    let origin = ArchiveOrigin {
        cluster_id: meta.cluster_id.and_then(|id| id.parse().ok()).map(uuid::Uuid::into_bytes),
        index: meta.index,
    };
    Ok(VerifiedStateFile { state, crc, record_count, origin, value_bytes_max: limits.value_bytes_max })
}

/// Reads a file of the archive. Fails if the archive contains it twice.
fn read_unless_duplicate<T>(
    name: &'static str,
    place: &mut Option<T>,
    take: impl FnOnce() -> Result<T, ArchiveError>,
) -> Result<(), ArchiveError> {
    if place.is_some() {
        return Err(ArchiveError::DuplicateFile { name });
    }
    *place = Some(take()?);
    Ok(())
}

/// Returns Go's error texts if the file is not gzipped.
fn check_magic(archive: &mut File) -> Result<(), ArchiveError> {
    let mut head = Vec::with_capacity(10);
    archive.take(10).read_to_end(&mut head).map_err(|source| ArchiveError::Read { source })?;
    let why = match head.as_slice() {
        [] => "EOF",
        short if short.len() < 10 => "unexpected EOF",
        [0x1f, 0x8b, 8, ..] => return Ok(()),
        _ => "gzip: invalid header",
    };
    Err(ArchiveError::NotGzip { why })
}

fn read_small_file(name: &'static str, entry: impl Read) -> Result<Vec<u8>, ArchiveError> {
    let mut content = Vec::new();
    entry.take(METADATA_BYTES_MAX + 1).read_to_end(&mut content).map_err(|source| ArchiveError::Read { source })?;
    let bytes = to_u64(content.len());
    if bytes > METADATA_BYTES_MAX {
        return Err(ArchiveError::TooLarge { name: name.to_owned(), bytes, max: METADATA_BYTES_MAX });
    }
    Ok(content)
}

/// A state file whose records are intact.
struct SpooledState {
    state: File,
    crc: u32,
    record_count: u64,
    sha256: [u8; 32],
}

/// Copies the state into a file of its own. Another thread verifies it meanwhile, which takes about as long as the decompression.
fn spool_and_verify(entry: impl Read, dir: &Path, limits: UnpackLimits) -> Result<SpooledState, ArchiveError> {
    let temp_file = |source| ArchiveError::TempFile { source };
    let mut state = create_unnamed_file(dir).map_err(temp_file)?;
    let mut entry = CrcReader::new(entry);
    let (from_spooler, to_verifier) = io::pipe().map_err(temp_file)?;
    let (record_count, sha256) = std::thread::scope(|scope| {
        let verifying = scope.spawn(move || verify_and_drain(from_spooler, limits.value_bytes_max));
        spool(&mut entry, &mut state, to_verifier, limits.state_bytes_max)?;
        let verified = verifying.join().expect("the verification does not panic");
        verified.map_err(|source| ArchiveError::InvalidStateFile { source })
    })?;
    Ok(SpooledState { state, crc: entry.crc().sum(), record_count, sha256 })
}

/// Returns the number of records and the SHA-256. After an error it reads on, so that the spooler continues, whose own errors explain more.
fn verify_and_drain(state: io::PipeReader, value_bytes_max: u64) -> Result<(u64, [u8; 32]), StateFileError> {
    let mut input = BufReader::with_capacity(CHUNK_BYTES, state);
    let verified = StateReader::start(&mut input, value_bytes_max).and_then(StateReader::verify_to_end);
    drop(io::copy(&mut input, &mut io::sink()));
    verified
}

/// Writes the entry to both `file` and `copy`. Fails if it has more than `bytes_max` bytes.
fn spool(mut entry: impl Read, file: &mut File, mut copy: io::PipeWriter, bytes_max: u64) -> Result<(), ArchiveError> {
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut bytes = 0;
    loop {
        let read = entry.read(&mut chunk).map_err(|source| ArchiveError::Read { source })?;
        if read == 0 {
            return Ok(());
        }
        bytes += to_u64(read);
        if bytes > bytes_max {
            return Err(ArchiveError::TooLarge { name: STATE_FILE.to_owned(), bytes, max: bytes_max });
        }
        let written = copy.write_all(&chunk[..read]).and_then(|()| file.write_all(&chunk[..read]));
        written.map_err(|source| ArchiveError::TempFile { source })?;
    }
}

fn verify_checksum(sums: &[u8], name: &'static str, sum: &[u8; 32]) -> Result<(), ArchiveError> {
    let wanted = format!("{}  {name}", hex(sum));
    let listed = sums.split(|b| *b == b'\n').any(|line| line == wanted.as_bytes());
    if listed { Ok(()) } else { Err(ArchiveError::ChecksumMismatch { name }) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::consul::state_file::file_bytes;
    use crate::mangled::fuzz;
    use flate2::{Compression, write::GzEncoder};
    use konsul_state::Index;
    use std::os::unix::fs::FileExt as _;

    const LIMITS: UnpackLimits = UnpackLimits { state_bytes_max: 1 << 20, value_bytes_max: 100 };

    fn meta(size: u64) -> Meta {
        let server = Server { suffrage: 0, id: "1".to_owned(), address: "127.0.0.1:8300".to_owned() };
        Meta {
            version: 1,
            id: "2-508-1".to_owned(),
            index: 508,
            term: 2,
            peers: None,
            configuration: Configuration { servers: vec![server] },
            configuration_index: 0,
            size,
            cluster_id: Some(uuid::Uuid::from_bytes([7; 16]).to_string()),
        }
    }

    fn sample_archive(key_count: usize) -> Vec<u8> {
        let keys: Vec<String> = (0..key_count).map(|n| format!("key-{n:05}")).collect();
        let entries = keys.iter().map(|key| {
            io::Result::Ok(Entry {
                key: key.as_bytes(),
                value: b"v",
                flags: 0,
                lock_index: 0,
                session: None,
                create_index: Index::new(1),
                modify_index: Index::new(1),
            })
        });
        let mut out = Vec::new();
        pack(&meta(file_bytes(entries.clone()).unwrap()), entries, &mut out).unwrap();
        out
    }

    fn unpack_bytes(dir: &Path, archive: &[u8]) -> Result<VerifiedStateFile, ArchiveError> {
        let mut file = create_unnamed_file(dir).unwrap();
        file.write_all(archive).unwrap();
        unpack(file, dir, LIMITS)
    }

    #[test]
    fn an_archive_round_trips_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let verified = unpack_bytes(dir.path(), &sample_archive(1000)).unwrap();
        assert_eq!(verified.record_count, 1000);
        assert_eq!(verified.origin, ArchiveOrigin { cluster_id: Some([7; 16]), index: 508 });
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        let mut keys = Vec::new();
        let collect = |entry: OwnedKvEntry| {
            keys.push(entry.key);
            Ok(())
        };
        verified.each_entry(collect).unwrap();
        assert_eq!((keys.len(), &keys[0][..]), (1000, &b"key-00000"[..]));
    }

    #[test]
    fn damage_to_the_temporary_file_after_its_verification_is_detected() {
        let (dir, archive) = (tempfile::tempdir().unwrap(), sample_archive(1));
        let unpack = || unpack_bytes(dir.path(), &archive).unwrap();
        for at in 0..unpack().state.metadata().unwrap().len() {
            let (verified, mut byte) = (unpack(), [0]);
            verified.state.read_exact_at(&mut byte, at).unwrap();
            verified.state.write_all_at(&[byte[0] ^ 1], at).unwrap();
            verified.each_entry(|_| Ok(())).unwrap_err();
        }
    }

    #[test]
    fn the_container_has_consuls_format() {
        let archive = sample_archive(1);
        let mut tar = tar::Archive::new(GzDecoder::new(&archive[..]));
        let mut names = Vec::new();
        for entry in tar.entries().unwrap() {
            let mut entry = entry.unwrap();
            names.push(entry.path().unwrap().display().to_string());
            if names.len() == 1 {
                let meta: serde_json::Value = serde_json::from_reader(&mut entry).unwrap();
                assert_eq!(meta["ID"], "2-508-1");
                assert_eq!(meta["Configuration"]["Servers"][0]["Address"], "127.0.0.1:8300");
                assert_eq!((&meta["Version"], &meta["Peers"]), (&1.into(), &serde_json::Value::Null));
            }
        }
        assert_eq!(names, [META_FILE, STATE_FILE, CHECKSUMS_FILE]);
    }

    #[test]
    fn garbage_is_refused_with_consuls_error() {
        let dir = tempfile::tempdir().unwrap();
        let error = |archive: &[u8]| unpack_bytes(dir.path(), archive).unwrap_err().to_string();
        assert_eq!(error(b"garbage"), "failed to decompress snapshot: unexpected EOF");
        assert_eq!(error(b""), "failed to decompress snapshot: EOF");
        assert_eq!(error(b"longer garbage"), "failed to decompress snapshot: gzip: invalid header");
    }

    fn decompressed(archive: &[u8]) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        GzDecoder::new(archive).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Returns a gzipped tar file with these files, each with its type.
    fn tar_of(files: &[(tar::EntryType, &str, &[u8])]) -> Vec<u8> {
        let mut tar = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
        for (kind, name, content) in files {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(*kind);
            header.set_size(to_u64(content.len()));
            header.set_path(name).unwrap();
            header.set_cksum();
            tar.append(&header, *content).unwrap();
        }
        tar.into_inner().unwrap().finish().unwrap()
    }

    #[test]
    fn only_regular_files_with_known_names_are_read_and_each_once() {
        use tar::EntryType::{GNULongLink, GNULongName, Regular, Symlink, XGlobalHeader, XHeader};
        let dir = tempfile::tempdir().unwrap();
        let error = |files: &[_]| unpack_bytes(dir.path(), &tar_of(files)).unwrap_err();
        for kind in [GNULongName, GNULongLink, XHeader, XGlobalHeader, Symlink] {
            let refused = error(&[(kind, META_FILE, b"a name for the next file"), (Regular, META_FILE, b"{}")]);
            assert!(matches!(refused, ArchiveError::UnexpectedFile { .. }), "{kind:?}: {refused:?}");
        }
        assert!(matches!(error(&[(Regular, "other", b"")]), ArchiveError::UnexpectedFile { .. }));
        let twice = error(&[(Regular, META_FILE, b"{}"), (Regular, META_FILE, b"{}")]);
        assert!(matches!(twice, ArchiveError::DuplicateFile { name: META_FILE }), "{twice:?}");
    }

    #[test]
    fn the_padding_behind_the_files_is_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let mut bytes = decompressed(&sample_archive(1)).unwrap();
        let mut with = |padding: usize| {
            bytes.resize(bytes.len() + padding, 0);
            let mut out = GzEncoder::new(Vec::new(), Compression::fast());
            out.write_all(&bytes).unwrap();
            unpack_bytes(dir.path(), &out.finish().unwrap()).map(|verified| verified.record_count)
        };
        assert_eq!(with(10_240).unwrap(), 1);
        assert!(matches!(with(2 * 1024 * 1024), Err(ArchiveError::TooLarge { .. })));
    }

    #[test]
    fn a_cut_or_changed_archive_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let archive = sample_archive(100);
        for cut in [11, archive.len() / 2, archive.len() - 1] {
            unpack_bytes(dir.path(), &archive[..cut]).unwrap_err();
        }
        for at in (10..archive.len()).step_by(7) {
            let mut changed = archive.clone();
            changed[at] ^= 0x10;
            // Deflate can encode the same bytes in several ways, so some changed bytes do no damage.
            let same = decompressed(&changed).is_ok_and(|bytes| bytes == decompressed(&archive).unwrap());
            assert_eq!(unpack_bytes(dir.path(), &changed).is_ok(), same, "byte {at}");
        }
    }

    #[test]
    fn an_archive_of_consul_itself_is_refused_with_advice() {
        let dir = tempfile::tempdir().unwrap();
        let out = tar_of(&[(tar::EntryType::Regular, STATE_FILE, b"\x82\xa9LastIndex")]);
        let error = unpack_bytes(dir.path(), &out).unwrap_err();
        assert!(matches!(error, ArchiveError::InvalidStateFile { source: StateFileError::BadMagic }), "{error:?}");
    }

    #[test]
    fn a_mangled_archive_is_refused_without_a_panic() {
        let dir = tempfile::tempdir().unwrap();
        fuzz(&[sample_archive(2)], |bytes| {
            let mut file = create_unnamed_file(dir.path()).unwrap();
            file.write_all(bytes).unwrap();
            drop(unpack(file, dir.path(), LIMITS));
        });
    }
}
