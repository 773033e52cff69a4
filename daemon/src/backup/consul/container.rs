//! The container of a snapshot, which Consul's tools verify: a gzipped tar file with `meta.json`, `state.bin` and `SHA256SUMS`.
//!
//! No file is ever completely in memory: the files are streamed to and from unnamed temporary files.

use crate::backup::Origin;
use crate::backup::consul::state_file::{FileSummary, StateFileError, StateReader};
use crate::durable::create_unnamed_file;
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use konsul_api::number::to_u64;
use konsul_api::text::hex;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::fs::File;
use std::io::{self, BufReader, Read, Seek as _, SeekFrom, Write};
use std::path::Path;

const META: &str = "meta.json";
const STATE: &str = "state.bin";
const SUMS: &str = "SHA256SUMS";
/// An upper bound for the size of the metadata and the checksums.
const SMALL_BYTES_MAX: u64 = 1024 * 1024;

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
    WorkFile {
        #[source]
        source: io::Error,
    },
    #[error("failed to read snapshot file: unexpected file {name:?} in snapshot")]
    Unexpected { name: String },
    #[error("failed to read snapshot file: {name} appears twice")]
    Duplicate { name: &'static str },
    #[error("failed to read snapshot file: {name} is missing")]
    Missing { name: &'static str },
    #[error("failed to read snapshot file: {name} has {bytes} bytes, at most {max} are accepted")]
    TooLarge { name: String, bytes: u64, max: u64 },
    #[error("failed to read snapshot file: the hash of {name} is not the one in {SUMS}")]
    Hash { name: &'static str },
    #[error("failed to read snapshot file: {META} is damaged")]
    Meta {
        #[source]
        source: serde_json::Error,
    },
    #[error("failed to read snapshot file")]
    State {
        #[source]
        source: StateFileError,
    },
}

/// Writes the archive around a finished state file.
pub(crate) fn pack(meta: &Meta, mut state: File, written: FileSummary, out: impl Write) -> io::Result<()> {
    let meta = serde_json::to_vec(meta).expect("strings and numbers are JSON");
    let meta_sum: [u8; 32] = Sha256::digest(&meta).into();
    let sums = format!("{}  {META}\n{}  {STATE}\n", hex(&meta_sum), hex(&written.sha256));
    state.seek(SeekFrom::Start(0))?;
    let mut tar = tar::Builder::new(GzEncoder::new(out, Compression::fast()));
    append(&mut tar, META, to_u64(meta.len()), &meta[..])?;
    append(&mut tar, STATE, written.bytes, BufReader::with_capacity(64 * 1024, state))?;
    append(&mut tar, SUMS, to_u64(sums.len()), sums.as_bytes())?;
    tar.into_inner()?.finish()?.flush()
}

fn append(tar: &mut tar::Builder<impl Write>, name: &str, bytes: u64, from: impl Read) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_size(bytes);
    header.set_mode(0o600);
    header.set_entry_type(tar::EntryType::Regular);
    tar.append_data(&mut header, name, from)
}

/// The limits for the size of an archive's content.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) state_bytes_max: u64,
    pub(crate) value_bytes_max: u64,
}

/// A verified state file. Every byte of the archive is checked before any of its data is used.
#[derive(Debug)]
pub(crate) struct VerifiedState {
    state: File,
    /// The number of records in it.
    pub(crate) records: u64,
    /// The cluster and the index at which it was created.
    pub(crate) origin: Origin,
    value_bytes_max: u64,
}

impl VerifiedState {
    /// Returns a reader that begins with the first record.
    pub(crate) fn reader(mut self) -> Result<StateReader<BufReader<File>>, ArchiveError> {
        self.state.seek(SeekFrom::Start(0)).map_err(|source| ArchiveError::Read { source })?;
        StateReader::start(BufReader::with_capacity(64 * 1024, self.state), self.value_bytes_max)
            .map_err(|source| ArchiveError::State { source })
    }
}

/// Unpacks an archive and verifies all of its content.
pub(crate) fn unpack(mut archive: File, work_dir: &Path, limits: Limits) -> Result<VerifiedState, ArchiveError> {
    let read = |source| ArchiveError::Read { source };
    archive.seek(SeekFrom::Start(0)).map_err(read)?;
    check_magic(&mut archive)?;
    archive.seek(SeekFrom::Start(0)).map_err(read)?;
    let mut tar = tar::Archive::new(GzDecoder::new(BufReader::with_capacity(64 * 1024, archive)));
    let (mut meta, mut state, mut sums) = (None, None, None);
    // In raw mode, because otherwise the library reads extension headers completely, and 1 MB of them can unpack to more than the available
    // memory.
    for entry in tar.entries().map_err(read)?.raw(true) {
        let entry = entry.map_err(read)?;
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let is_file = entry.header().entry_type().is_file();
        match name.as_str() {
            META if is_file => read_once(META, &mut meta, || read_small_file(META, entry))?,
            STATE if is_file => read_once(STATE, &mut state, || spool(entry, work_dir, limits.state_bytes_max))?,
            SUMS if is_file => read_once(SUMS, &mut sums, || read_small_file(SUMS, entry))?,
            _ => return Err(ArchiveError::Unexpected { name }),
        }
    }
    // Reads to the end, because only there gzip verifies its checksum. Only padding may be left.
    let padding = io::copy(&mut tar.into_inner().take(SMALL_BYTES_MAX + 1), &mut io::sink()).map_err(read)?;
    if padding > SMALL_BYTES_MAX {
        return Err(ArchiveError::TooLarge { name: "padding".to_owned(), bytes: padding, max: SMALL_BYTES_MAX });
    }
    let meta = meta.ok_or(ArchiveError::Missing { name: META })?;
    let (state, state_sum) = state.ok_or(ArchiveError::Missing { name: STATE })?;
    let sums = sums.ok_or(ArchiveError::Missing { name: SUMS })?;
    check_sum(&sums, META, &Sha256::digest(&meta).into())?;
    check_sum(&sums, STATE, &state_sum)?;
    let meta = serde_json::from_slice::<Meta>(&meta).map_err(|source| ArchiveError::Meta { source })?;
    let origin = Origin {
        cluster_id: meta.cluster_id.and_then(|id| id.parse().ok()).map(uuid::Uuid::into_bytes),
        index: meta.index,
    };
    check_records(VerifiedState { state, records: 0, origin, value_bytes_max: limits.value_bytes_max })
}

/// Reads a file of the archive. Fails if the archive contains it twice.
fn read_once<T>(
    name: &'static str,
    place: &mut Option<T>,
    take: impl FnOnce() -> Result<T, ArchiveError>,
) -> Result<(), ArchiveError> {
    if place.is_some() {
        return Err(ArchiveError::Duplicate { name });
    }
    *place = Some(take()?);
    Ok(())
}

/// Verifies every record, and returns to the first one.
fn check_records(unchecked: VerifiedState) -> Result<VerifiedState, ArchiveError> {
    let failed = |source| ArchiveError::State { source };
    let (value_bytes_max, origin) = (unchecked.value_bytes_max, unchecked.origin);
    let again = unchecked.state.try_clone().map_err(|source| ArchiveError::Read { source })?;
    let mut reader = unchecked.reader()?;
    while reader.next().map_err(failed)?.is_some() {}
    Ok(VerifiedState { state: again, records: reader.records, origin, value_bytes_max })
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
    entry.take(SMALL_BYTES_MAX + 1).read_to_end(&mut content).map_err(|source| ArchiveError::Read { source })?;
    let bytes = to_u64(content.len());
    if bytes > SMALL_BYTES_MAX {
        return Err(ArchiveError::TooLarge { name: name.to_owned(), bytes, max: SMALL_BYTES_MAX });
    }
    Ok(content)
}

/// Copies the state into a file of its own, and computes its hash.
fn spool(mut entry: impl Read, dir: &Path, bytes_max: u64) -> Result<(File, [u8; 32]), ArchiveError> {
    let mut file = create_unnamed_file(dir).map_err(|source| ArchiveError::WorkFile { source })?;
    let mut hash = Sha256::new();
    let mut chunk = vec![0; 64 * 1024];
    let mut bytes = 0;
    loop {
        let read = entry.read(&mut chunk).map_err(|source| ArchiveError::Read { source })?;
        if read == 0 {
            return Ok((file, hash.finalize().into()));
        }
        bytes += to_u64(read);
        if bytes > bytes_max {
            return Err(ArchiveError::TooLarge { name: STATE.to_owned(), bytes, max: bytes_max });
        }
        hash.update(&chunk[..read]);
        file.write_all(&chunk[..read]).map_err(|source| ArchiveError::WorkFile { source })?;
    }
}

fn check_sum(sums: &[u8], name: &'static str, sum: &[u8; 32]) -> Result<(), ArchiveError> {
    let wanted = format!("{}  {name}", hex(sum));
    let listed = sums.split(|b| *b == b'\n').any(|line| line == wanted.as_bytes());
    if listed { Ok(()) } else { Err(ArchiveError::Hash { name }) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::consul::state_file::StateWriter;
    use crate::mangled::fuzz;
    use konsul_state::{Entry, Index};

    const LIMITS: Limits = Limits { state_bytes_max: 1 << 20, value_bytes_max: 100 };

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

    fn packed(dir: &Path, keys: usize) -> Vec<u8> {
        let file = create_unnamed_file(dir).unwrap();
        let mut writer = StateWriter::start(&file).unwrap();
        for n in 0..keys {
            let key = format!("key-{n:05}");
            let entry = Entry {
                key: key.as_bytes(),
                value: b"v",
                flags: 0,
                lock_index: 0,
                session: None,
                create_index: Index::new(1),
                modify_index: Index::new(1),
            };
            writer.record(&entry).unwrap();
        }
        let written = writer.finish().unwrap();
        let mut out = Vec::new();
        pack(&meta(written.bytes), file, written, &mut out).unwrap();
        out
    }

    fn unpacked(dir: &Path, archive: &[u8]) -> Result<VerifiedState, ArchiveError> {
        let mut file = create_unnamed_file(dir).unwrap();
        file.write_all(archive).unwrap();
        unpack(file, dir, LIMITS)
    }

    #[test]
    fn an_archive_round_trips_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let verified = unpacked(dir.path(), &packed(dir.path(), 1000)).unwrap();
        assert_eq!(verified.records, 1000);
        assert_eq!(verified.origin, Origin { cluster_id: Some([7; 16]), index: 508 });
        let mut reader = verified.reader().unwrap();
        assert_eq!(reader.next().unwrap().unwrap().key, b"key-00000");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn the_container_has_consuls_format() {
        let dir = tempfile::tempdir().unwrap();
        let archive = packed(dir.path(), 1);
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
        assert_eq!(names, [META, STATE, SUMS]);
    }

    #[test]
    fn garbage_is_refused_with_consuls_error() {
        let dir = tempfile::tempdir().unwrap();
        let error = |archive: &[u8]| unpacked(dir.path(), archive).unwrap_err().to_string();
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
        let error = |files: &[_]| unpacked(dir.path(), &tar_of(files)).unwrap_err();
        for kind in [GNULongName, GNULongLink, XHeader, XGlobalHeader, Symlink] {
            let refused = error(&[(kind, META, b"a name for the next file"), (Regular, META, b"{}")]);
            assert!(matches!(refused, ArchiveError::Unexpected { .. }), "{kind:?}: {refused:?}");
        }
        assert!(matches!(error(&[(Regular, "other", b"")]), ArchiveError::Unexpected { .. }));
        let twice = error(&[(Regular, META, b"{}"), (Regular, META, b"{}")]);
        assert!(matches!(twice, ArchiveError::Duplicate { name: META }), "{twice:?}");
    }

    #[test]
    fn the_padding_behind_the_files_is_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let mut bytes = decompressed(&packed(dir.path(), 1)).unwrap();
        let mut with = |padding: usize| {
            bytes.resize(bytes.len() + padding, 0);
            let mut out = GzEncoder::new(Vec::new(), Compression::fast());
            out.write_all(&bytes).unwrap();
            unpacked(dir.path(), &out.finish().unwrap()).map(|verified| verified.records)
        };
        assert_eq!(with(10_240).unwrap(), 1);
        assert!(matches!(with(2 * 1024 * 1024), Err(ArchiveError::TooLarge { .. })));
    }

    #[test]
    fn a_cut_or_changed_archive_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let archive = packed(dir.path(), 100);
        for cut in [11, archive.len() / 2, archive.len() - 1] {
            unpacked(dir.path(), &archive[..cut]).unwrap_err();
        }
        for at in (10..archive.len()).step_by(7) {
            let mut changed = archive.clone();
            changed[at] ^= 0x10;
            // Deflate can encode the same bytes in several ways, so some changed bytes do no damage.
            let same = decompressed(&changed).is_ok_and(|bytes| bytes == decompressed(&archive).unwrap());
            assert_eq!(unpacked(dir.path(), &changed).is_ok(), same, "byte {at}");
        }
    }

    #[test]
    fn an_archive_of_consul_itself_is_refused_with_advice() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = create_unnamed_file(dir.path()).unwrap();
        let state = b"\x82\xa9LastIndex";
        file.write_all(state).unwrap();
        let written = FileSummary { bytes: to_u64(state.len()), sha256: Sha256::digest(state).into() };
        let mut out = Vec::new();
        pack(&meta(written.bytes), file, written, &mut out).unwrap();
        let error = unpacked(dir.path(), &out).unwrap_err();
        assert!(matches!(error, ArchiveError::State { source: StateFileError::BadMagic }), "{error:?}");
    }

    #[test]
    fn a_mangled_archive_is_refused_without_a_panic() {
        let dir = tempfile::tempdir().unwrap();
        fuzz(&[packed(dir.path(), 2)], |bytes| {
            let mut file = create_unnamed_file(dir.path()).unwrap();
            file.write_all(bytes).unwrap();
            drop(unpack(file, dir.path(), LIMITS));
        });
    }
}
