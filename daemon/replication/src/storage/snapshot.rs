//! Writes, verifies and retains snapshot files.
//!
//! A file `<index>-<term>.snap` has a header with the snapshot's metadata, then a zstd stream of records in table and key order, then a
//! trailer with the number of records and the SHA-256 of everything before it. A file without a correct trailer is not a snapshot.
//!
//! A file is written under a temporary name, synced and renamed, and then its directory is synced. So a file under its final name is
//! complete. Two snapshots are kept, so that a damaged one can be set aside and the other one used.
//!
//! A follower that is behind the retained log gets a snapshot, so a slow follower never makes the log longer.

use super::codec;
use super::full_disk::{is_disk_full, is_read_only};
use super::records::{HashingWriter, RecordReader, RecordWriter};
use super::snapshot_file::SnapshotFile;
use crate::durable::{self, SteppedFile};
use crate::metrics::{RecoveryProgress, StorageMetrics};
use crate::raft_types::SnapshotMeta;
use crate::telemetry::chain;
use konsul_api::number::to_u64;
use konsul_api::sync::lock;
use konsul_state::{DecodeError, Index, Reader, Record, RecordLoader, StateError, Store, StreamHash, View, Writer};
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, BufWriter, Read, Write as _};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

const MAGIC: &[u8; 8] = b"KNSLSNAP";
const FORMAT_VERSION: u8 = 1;
const END_MAGIC: &[u8; 8] = b"KNSLSEND";
const TRAILER_BYTES: u64 = 8 + 8 + 32;
const ZSTD_LEVEL: i32 = 1;
const META_BYTES_MAX: usize = 1 << 20;
/// The number of snapshots that are kept.
const RETAINED_SNAPSHOTS: usize = 2;

/// The reason why a snapshot cannot be written, read or trusted.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("{op} {path}")]
    FileIo {
        op: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("snapshot {path} is damaged: {why}")]
    Damaged { path: PathBuf, why: String },
    #[error("snapshot {path} cannot be decoded")]
    Decode {
        path: PathBuf,
        #[source]
        source: DecodeError,
    },
    #[error("read the state for a snapshot")]
    ReadState {
        #[source]
        source: StateError,
    },
    #[error("load snapshot {path} into the state")]
    LoadIntoState {
        path: PathBuf,
        #[source]
        source: StateError,
    },
}

impl SnapshotError {
    /// Whether the disk was full or read-only.
    pub fn is_disk_unwritable(&self) -> bool {
        matches!(self, SnapshotError::FileIo { .. }) && (is_disk_full(self) || is_read_only(self))
    }
}

impl From<StateError> for SnapshotError {
    fn from(source: StateError) -> Self {
        SnapshotError::ReadState { source }
    }
}

/// A verified snapshot.
#[derive(Debug, Clone)]
pub struct VerifiedSnapshot {
    pub meta: SnapshotMeta,
    pub file: SnapshotFile,
    pub record_count: u64,
}

/// The directory of snapshots.
#[derive(Debug, Clone)]
pub struct SnapshotDir {
    path: PathBuf,
    /// The reason why no snapshot can be written at present, if there is one.
    unwritable_reason: Arc<Mutex<Option<String>>>,
}

fn file_error(op: &'static str, path: &Path) -> impl FnOnce(io::Error) -> SnapshotError {
    let path = path.to_owned();
    move |source| SnapshotError::FileIo { op, path, source }
}

/// Reads from a file and reports the progress.
struct ProgressReader<R> {
    inner: R,
    progress: RecoveryProgress,
}

impl<R: Read> Read for ProgressReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buf)?;
        self.progress.advance(to_u64(n));
        Ok(n)
    }
}

impl SnapshotDir {
    /// Opens the directory, or creates it, and removes the remains of interrupted writes.
    pub fn open(path: PathBuf) -> Result<SnapshotDir, SnapshotError> {
        durable::ensure_private_dir(&path).map_err(file_error("make directory", &path))?;
        for entry in fs::read_dir(&path).map_err(file_error("list", &path))? {
            let entry = entry.map_err(file_error("list", &path))?.path();
            if entry.extension().is_some_and(|e| e == "tmp") {
                fs::remove_file(&entry).map_err(file_error("remove", &entry))?;
            }
        }
        Ok(SnapshotDir::read_only(path))
    }

    /// Returns the directory for reading only: nothing is removed.
    pub(super) fn read_only(path: PathBuf) -> SnapshotDir {
        SnapshotDir { path, unwritable_reason: Arc::default() }
    }

    /// Returns the reason why no snapshot can be written at present, if there is one.
    pub fn unwritable_reason(&self) -> Option<String> {
        lock(&self.unwritable_reason).clone()
    }

    /// Records that a snapshot did not fit the disk. Removes the older of the kept snapshots to make space for the next attempt.
    pub(super) fn record_disk_full(&self, error: &SnapshotError) {
        let why = format!("no snapshot can be written, so the log is not purged: {}", chain(error));
        let before = lock(&self.unwritable_reason).replace(why.clone());
        if before.is_none() {
            tracing::error!(why, "the disk is full; free space in this directory's file system. The node tries again");
        }
        if let Err(error) = self.retain_newest() {
            tracing::warn!(error = %chain(&error), "the older snapshot could not be removed to free space");
        }
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the paths of the complete snapshots, newest first.
    pub fn list(&self) -> Result<Vec<PathBuf>, SnapshotError> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.path).map_err(file_error("list", &self.path))? {
            let path = entry.map_err(file_error("list", &self.path))?.path();
            if path.extension().is_some_and(|e| e == "snap") {
                found.push(path);
            }
        }
        // The names are zero-padded, so their order is the order of the log.
        found.sort_unstable_by(|a, b| b.cmp(a));
        Ok(found)
    }

    /// Returns the newest undamaged snapshot. Damaged ones are renamed, and their errors are passed to `damaged`. `metrics` shows the progress.
    pub fn newest_intact(
        &self,
        metrics: Option<&StorageMetrics>,
        mut damaged: impl FnMut(&SnapshotError),
    ) -> Result<Option<VerifiedSnapshot>, SnapshotError> {
        for path in self.list()? {
            match verify(&path, metrics) {
                Ok(verified) => return Ok(Some(verified)),
                Err(error @ (SnapshotError::Damaged { .. } | SnapshotError::Decode { .. })) => {
                    damaged(&error);
                    self.quarantine(&path)?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Renames a damaged snapshot so that it is not used again but can be examined.
    pub fn quarantine(&self, path: &Path) -> Result<(), SnapshotError> {
        let mut aside = path.as_os_str().to_owned();
        aside.push(".damaged");
        fs::rename(path, &aside).map_err(file_error("set aside", path))?;
        self.sync()
    }

    /// Writes a snapshot of `view`.
    pub fn write(&self, meta: &SnapshotMeta, view: &View) -> Result<VerifiedSnapshot, SnapshotError> {
        self.publish_written(meta, self.write_temporary(meta, view, LogContinuation::Consecutive)?)
    }

    /// Writes the first snapshot of a log that begins at an index which the lost cluster cannot have reached.
    pub fn write_for_bootstrap(&self, meta: &SnapshotMeta, view: &View) -> Result<VerifiedSnapshot, SnapshotError> {
        self.publish_written(meta, self.write_temporary(meta, view, LogContinuation::Jump)?)
    }

    fn publish_written(
        &self,
        meta: &SnapshotMeta,
        mut verified: VerifiedSnapshot,
    ) -> Result<VerifiedSnapshot, SnapshotError> {
        let path = self.final_path(meta);
        self.publish(&verified.file.path, &path)?;
        verified.file.path = path;
        *lock(&self.unwritable_reason) = None;
        Ok(verified)
    }

    /// Writes a snapshot that ends after `view`, at the index where the log continues. It can be installed like a received one.
    pub fn write_for_index_jump(&self, meta: &SnapshotMeta, view: &View) -> Result<VerifiedSnapshot, SnapshotError> {
        self.write_temporary(meta, view, LogContinuation::Jump)
    }

    fn write_temporary(
        &self,
        meta: &SnapshotMeta,
        view: &View,
        log: LogContinuation,
    ) -> Result<VerifiedSnapshot, SnapshotError> {
        let path = self.final_path(meta).with_extension("tmp");
        match write_file(&path, meta, view, log) {
            Ok((record_count, sha256, len)) => Ok(VerifiedSnapshot {
                meta: meta.clone(),
                file: SnapshotFile { path, len, sha256, index_jump_from: None },
                record_count,
            }),
            Err(error) => {
                // An incomplete snapshot must not occupy the disk that it did not fit.
                drop(fs::remove_file(&path));
                Err(error)
            }
        }
    }

    /// Moves a received and verified file to its final name.
    pub fn publish_received(&self, verified: &VerifiedSnapshot) -> Result<SnapshotFile, SnapshotError> {
        let path = self.final_path(&verified.meta);
        if path != verified.file.path {
            self.publish(&verified.file.path, &path)?;
        }
        Ok(SnapshotFile { path, ..verified.file.clone() })
    }

    /// Removes all but the newest snapshots.
    pub fn prune(&self) -> Result<(), SnapshotError> {
        self.prune_to_count(RETAINED_SNAPSHOTS)
    }

    /// Removes all but the newest snapshot, for a disk that is short of space. That snapshot and the log after it are enough to rebuild the
    /// state.
    pub fn retain_newest(&self) -> Result<(), SnapshotError> {
        self.prune_to_count(1)
    }

    fn prune_to_count(&self, newest: usize) -> Result<(), SnapshotError> {
        let all = self.list()?;
        let old = all.get(newest..).unwrap_or_default();
        for path in old {
            fs::remove_file(path).map_err(file_error("remove", path))?;
        }
        if old.is_empty() { Ok(()) } else { self.sync() }
    }

    fn final_path(&self, meta: &SnapshotMeta) -> PathBuf {
        let (index, term) = meta.last_log_id.map_or((0, 0), |id| (id.index, id.committed_leader_id().term));
        self.path.join(format!("{index:020}-{term:010}.snap"))
    }

    fn publish(&self, tmp: &Path, path: &Path) -> Result<(), SnapshotError> {
        fs::rename(tmp, path).map_err(file_error("rename", tmp))?;
        self.sync()
    }

    fn sync(&self) -> Result<(), SnapshotError> {
        durable::sync_dir(&self.path).map_err(|error| file_error("sync", &self.path)(io::Error::other(error)))
    }
}

/// The index at which the log continues after a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LogContinuation {
    /// The next index.
    Consecutive,
    /// A much higher index: see [`View::records_after_index_jump`].
    Jump,
}

/// Writes the header, the compressed records and the trailer to `tmp`. Returns the number of records, and the SHA-256 and the size of the
/// file.
fn write_file(
    tmp: &Path,
    meta: &SnapshotMeta,
    view: &View,
    log: LogContinuation,
) -> Result<(u64, [u8; 32], u64), SnapshotError> {
    // The file contains every key, so only its owner may read it. It is synced here, and renamed when it is complete.
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let file = options.open(tmp).map_err(file_error("create", tmp))?;
    let mut out = HashingWriter::new(BufWriter::with_capacity(1 << 20, SteppedFile::new(file)));
    let mut head = Writer::new();
    codec::put_snapshot_meta(&mut head, meta);
    let head = head.into_vec();
    let len = u32::try_from(head.len()).expect("a membership is small");
    [&MAGIC[..], &[FORMAT_VERSION], &len.to_le_bytes(), &head]
        .into_iter()
        .try_for_each(|part| out.write_all(part))
        .map_err(file_error("write", tmp))?;

    let mut stream = zstd::Encoder::new(&mut out, ZSTD_LEVEL).map_err(file_error("compress", tmp))?;
    let mut record_count = 0;
    let mut record_writer = RecordWriter::default();
    let write_record = |record: Record<'_>| {
        record_writer.put(&record, &mut stream).map_err(file_error("write", tmp))?;
        record_count += 1;
        Ok::<(), SnapshotError>(())
    };
    match (log, meta.last_log_id) {
        (LogContinuation::Jump, Some(last)) => view.records_after_index_jump(Index::new(last.index), write_record)?,
        (LogContinuation::Consecutive, _) | (_, None) => view.each_record(write_record)?,
    }
    stream.finish().map_err(file_error("compress", tmp))?;

    out.write_all(END_MAGIC)
        .and_then(|()| out.write_all(&u64::to_le_bytes(record_count)))
        .map_err(file_error("write", tmp))?;
    let digest = out.sha256();
    out.write_all(&digest).and_then(|()| out.flush()).map_err(file_error("write", tmp))?;
    let (out, sha256, bytes) = out.into_parts();
    out.get_ref().sync_all().map_err(file_error("sync", tmp))?;
    Ok((record_count, sha256, bytes))
}

/// Reads the whole file once and checks its trailer. Nothing in the file is trusted before that.
pub fn verify(path: &Path, metrics: Option<&StorageMetrics>) -> Result<VerifiedSnapshot, SnapshotError> {
    let damaged = |why: String| SnapshotError::Damaged { path: path.to_owned(), why };
    let mut file = File::open(path).map_err(file_error("open", path))?;
    let len = file.metadata().map_err(file_error("stat", path))?.len();
    let Some(content_bytes) = len.checked_sub(32) else { return Err(damaged(format!("only {len} bytes"))) };
    let mut hash = StreamHash::default();
    let mut buffer = vec![0; 1 << 20];
    let mut left = content_bytes;
    let mut progress = metrics.map(|metrics| metrics.begin_recovery(content_bytes));
    while left > 0 {
        let want = usize::try_from(left).map_or(buffer.len(), |left| left.min(buffer.len()));
        let n = file.read(&mut buffer[..want]).map_err(file_error("read", path))?;
        if n == 0 {
            return Err(damaged("it became shorter while it was read".to_owned()));
        }
        hash.update(&buffer[..n]);
        let n = to_u64(n);
        if let Some(progress) = &mut progress {
            progress.advance(n);
        }
        left -= n;
    }
    let mut expected = [0; 32];
    file.read_exact(&mut expected).map_err(file_error("read", path))?;
    let found = hash.sum();
    if found != expected {
        return Err(damaged("its content does not match its SHA-256".to_owned()));
    }
    // The stored hash covers what precedes it. The hash that is returned covers the whole file.
    hash.update(expected);
    let (meta, record_count) = read_head_and_trailer(path, len)?;
    let file = SnapshotFile { path: path.to_owned(), len, sha256: hash.sum(), index_jump_from: None };
    Ok(VerifiedSnapshot { meta, file, record_count })
}

/// The placeholder for the digest of a file that was not read yet.
const UNVERIFIED_SHA256: [u8; 32] = [0; 32];

/// Reads the metadata of a snapshot without verifying the content. That is enough to offer it, because the receiver verifies it.
pub fn read_unverified(path: &Path) -> Result<VerifiedSnapshot, SnapshotError> {
    let len = fs::metadata(path).map_err(file_error("stat", path))?.len();
    let (meta, record_count) = read_head_and_trailer(path, len)?;
    let file = SnapshotFile { path: path.to_owned(), len, sha256: UNVERIFIED_SHA256, index_jump_from: None };
    Ok(VerifiedSnapshot { meta, file, record_count })
}

fn read_head(path: &Path, from: &mut impl Read) -> Result<SnapshotMeta, SnapshotError> {
    let damaged = |why: &str| SnapshotError::Damaged { path: path.to_owned(), why: why.to_owned() };
    // The magic (8 bytes), the format version (1) and the length of the metadata (4).
    let mut fixed = [0; 13];
    from.read_exact(&mut fixed).map_err(file_error("read", path))?;
    if &fixed[..8] != MAGIC {
        return Err(damaged("it does not begin like a snapshot"));
    }
    if fixed[8] != FORMAT_VERSION {
        let source =
            DecodeError::Unknown { what: "snapshot version", found: fixed[8].into(), known_max: FORMAT_VERSION.into() };
        return Err(SnapshotError::Decode { path: path.to_owned(), source });
    }
    let len = u32::from_le_bytes(fixed[9..13].try_into().expect("four bytes"));
    let len = usize::try_from(len).expect("32 bits fit usize");
    if len > META_BYTES_MAX {
        return Err(damaged("its header is too long"));
    }
    let mut head = vec![0; len];
    from.read_exact(&mut head).map_err(file_error("read", path))?;
    codec::read_snapshot_meta(&mut Reader::new(&head))
        .map_err(|source| SnapshotError::Decode { path: path.to_owned(), source })
}

/// Returns the metadata and the number of records of a snapshot file that has `len` bytes, without reading the records.
fn read_head_and_trailer(path: &Path, len: u64) -> Result<(SnapshotMeta, u64), SnapshotError> {
    use std::io::{Seek, SeekFrom};
    let mut file = File::open(path).map_err(file_error("open", path))?;
    let meta = read_head(path, &mut file)?;
    file.seek(SeekFrom::Start(len.saturating_sub(TRAILER_BYTES))).map_err(file_error("seek", path))?;
    let mut end = [0; 16];
    file.read_exact(&mut end).map_err(file_error("read", path))?;
    if &end[..8] != END_MAGIC {
        return Err(SnapshotError::Damaged { path: path.to_owned(), why: "it has no trailer".to_owned() });
    }
    Ok((meta, u64::from_le_bytes(end[8..].try_into().expect("eight bytes"))))
}

/// Fills an empty store with a verified snapshot.
pub fn load(verified: &VerifiedSnapshot, store: &Store, metrics: &StorageMetrics) -> Result<(), SnapshotError> {
    let path = &verified.file.path;
    let damaged = |why: String| SnapshotError::Damaged { path: path.clone(), why };
    let file = File::open(path).map_err(file_error("open", path))?;
    let progress = metrics.begin_recovery(verified.file.len);
    let mut from = BufReader::with_capacity(1 << 20, ProgressReader { inner: file, progress });
    read_head(path, &mut from)?;
    let content = zstd::Decoder::with_buffer(from).map_err(file_error("decompress", path))?.single_frame();
    let content = BufReader::with_capacity(1 << 20, content);
    let load_failed = |source| SnapshotError::LoadIntoState { path: path.clone(), source };
    let mut loader = RecordLoader::new(store).map_err(load_failed)?;
    let mut content = RecordReader::new(content);
    for _ in 0..verified.record_count {
        let record = content.read().map_err(file_error("read", path))?;
        loader.put(record).map_err(load_failed)?;
    }
    let loaded = loader.finish().map_err(load_failed)?;
    if loaded != verified.record_count {
        return Err(damaged(format!("{loaded} records, but its trailer says {}", verified.record_count)));
    }
    Ok(())
}
