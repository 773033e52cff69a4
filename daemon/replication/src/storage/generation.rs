//! The environment of the state. It can be discarded, it is only replaced as a whole, and it is used only if it can be trusted.
//!
//! It is written without syncing, which is safe for everything that is read during the same boot of the machine. After a power loss or
//! crash of the machine, it is silently wrong in most cases, and no scan can detect that. So it is used only if the `TRUST` file names this
//! boot, this mount and this file, or says that it was synced by a clean stop. Otherwise it is discarded unread and rebuilt. A copy that was
//! made while the node ran has the same boot and mount, but is another file.
//!
//! A service manager gives each process of a service its own mounts, so the mount differs after each restart. There, a descriptor that was
//! kept open is better evidence: as long as a descriptor of the directory is open, its file system stays mounted somewhere, with all its
//! pages. On kernels before 6.8, which reuse the id of a mount after it is gone, this is the only proof. Without a service manager that
//! keeps the descriptor, the state is rebuilt there after a crash.
//!
//! After a failed flush it is unknown which pages are on disk: the kernel reports the loss once, and a second flush succeeds. So the first
//! failure removes the `TRUST` file. Damaged content removes it as well, and so do SIGBUS and SIGSEGV, which a damaged page can cause.
//!
//! A state that can be trusted may still be damaged, so each start checks its records, and after a clean stop also its [`StateChecksum`].
//!
//! Each generation of the content has a directory of its own, `gen-<n>`, and the `TRUST` file names the one in use. To replace the content,
//! a new directory is filled and synced, and then a new `TRUST` file is written. A crash leaves either the old content or the new one.

use super::env::{self, EnvError, EnvOptions};
use super::full_disk::{FullDiskRetrier, is_disk_full, is_read_only};
use super::read_ahead::{ReadAhead, ReadAheadBudget};
use super::seal::StateChecksum;
use crate::durable;
use crate::metrics::StorageMetrics;
use crate::telemetry::chain;
use konsul_api::number::to_u64;
use konsul_state::{Record, StateError, Store};
use rustix::fs::{AtFlags, StatxFlags};
use rustix::io::Errno;
use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

const TRUST_FILE: &str = "TRUST";
const READ_STATE_OP: &str = "read the state in";
/// Space in the map beyond the limit of the state. The leader accepts no more writes when the state reaches its limit. Entries that are in
/// the log by then must still be applied on every node, also where the file has more free pages or the limit is lower. A restore briefly
/// holds both the old and the new content.
const MAP_HEADROOM_BYTES: usize = 1 << 30;

/// The reason why the environment of the state cannot be opened or replaced.
#[derive(Debug, thiserror::Error)]
pub enum GenerationError {
    #[error("{op} {path}")]
    FileIo {
        op: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("open the state")]
    OpenEnv {
        #[source]
        source: EnvError,
    },
    #[error("open the tables of the state")]
    OpenTables {
        #[source]
        source: StateError,
    },
    #[error("{path} has changed since the node stopped")]
    ChangedSinceStop { path: PathBuf },
    #[error("check the records of the state")]
    CheckRecords {
        #[source]
        source: StateError,
    },
    #[error("sync the state in {path}")]
    Sync {
        path: PathBuf,
        #[source]
        source: heed::Error,
    },
}

impl GenerationError {
    /// Whether the content is damaged, so that a rebuilt one can replace it.
    fn is_damage(&self) -> bool {
        match self {
            GenerationError::OpenEnv { source: EnvError::Open { source, .. } } => env::is_damage(source),
            GenerationError::OpenTables { source } | GenerationError::CheckRecords { source } => is_damage(source),
            GenerationError::ChangedSinceStop { .. } => true,
            GenerationError::FileIo { op: READ_STATE_OP, source, .. } => is_bad_sector(source),
            GenerationError::FileIo { .. }
            | GenerationError::OpenEnv { source: EnvError::MakeDir { .. } | EnvError::LockFile { .. } }
            | GenerationError::Sync { .. } => false,
        }
    }
}

/// Whether the error means that the content is damaged, and not that this host or this binary caused it.
pub(super) fn is_damage(error: &StateError) -> bool {
    match error {
        StateError::BeginTxn { source, .. }
        | StateError::OpenTable { source, .. }
        | StateError::TableOperation { source, .. }
        | StateError::Commit { source } => env::is_damage(source),
        StateError::Damaged { .. } => true,
        StateError::DamagedRecord { .. } | StateError::UnsupportedFormat { .. } => !error.needs_newer_binary(),
        StateError::DecodeCommand { .. }
        | StateError::UnknownTable { .. }
        | StateError::RecordOutOfOrder { .. }
        | StateError::TableNotEmpty { .. }
        | StateError::ClusterVersionTooNew { .. }
        | StateError::TooMuchToUndo => false,
    }
}

/// Whether the disk cannot read a sector. Another file gets other sectors.
fn is_bad_sector(error: &io::Error) -> bool {
    error.raw_os_error() == Some(Errno::IO.raw_os_error())
}

/// Makes the next start rebuild the state in `dir` if this process gets SIGBUS or SIGSEGV. Otherwise that start would read the same page.
pub fn distrust_after_memory_fault(dir: &Path) {
    // A path with a null byte cannot be opened either.
    if let Ok(path) = CString::new(dir.join(TRUST_FILE).as_os_str().as_bytes()) {
        env::remove_at_memory_fault(path);
    }
}

/// One generation of the content.
#[derive(Debug)]
pub(super) struct StateGeneration {
    number: u64,
    path: PathBuf,
    store: Store,
    read_ahead: ReadAhead,
    /// Whether the last attempt to shorten the file has failed.
    has_trim_failed: AtomicBool,
}

impl StateGeneration {
    /// Returns the tables of the state.
    pub(super) fn store(&self) -> &Store {
        &self.store
    }

    /// Adapts the read-ahead of the kernel to the current sizes of the state and the memory.
    pub(super) fn adapt_read_ahead(&self) {
        self.read_ahead.adapt(&self.store);
    }

    /// Returns the space that a failed transaction took. On a read-only disk every attempt fails, so only the first one is logged.
    pub(super) fn trim_data_file(&self) {
        let trimmed = env::trim_data_file(&self.path, self.store.env());
        let has_failed_before = self.has_trim_failed.swap(trimmed.is_err(), Ordering::Relaxed);
        if let Err(error) = trimmed
            && !has_failed_before
        {
            tracing::warn!(%error, path = %self.path.display(), "cannot shorten the file of the state");
        }
    }
}

/// Creates, trusts and replaces generations.
#[derive(Debug, Clone)]
pub(super) struct GenerationManager {
    dir: PathBuf,
    options: EnvOptions,
    held_fds: Vec<Arc<OwnedFd>>,
    /// The reason why the data that this process wrote is no longer trusted, if there is one.
    distrust_reason: Arc<OnceLock<String>>,
    full_disk_retrier: Arc<FullDiskRetrier>,
}

/// The reason why an existing state was not used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum DistrustReason {
    /// There was no state.
    Absent,
    /// It was not closed cleanly, and it was written during another boot or mount, or is a copy.
    UncleanShutdown,
    /// It is from a later term than the log, which is therefore an older copy.
    NewerThanLog,
    /// It cannot be opened, for the given reason.
    Damaged(String),
}

/// Keeps the next start from using the state in this directory, because it belongs to a log that is gone.
pub(super) fn disown_state(dir: &Path) -> io::Result<()> {
    let path = dir.join(TRUST_FILE);
    if path.exists() { durable::remove(&path).map(drop).map_err(io::Error::other) } else { Ok(()) }
}

/// The generation that the `TRUST` file names.
#[derive(Debug, Clone, Copy)]
struct TrustRecord {
    generation: u64,
    /// `None`: a version without checksums has used it last. Such a version writes the file anew when it opens the state.
    checksum: Option<StateChecksum>,
}

/// The place where a file system is mounted, as far as it is known.
#[derive(Debug, Clone, PartialEq, Eq)]
struct MountIdentity {
    /// The id of this boot of the machine, and the device.
    boot_and_device: String,
    /// The id of the mount, if it is never reused during this boot.
    unique_mount_id: Option<u64>,
}

impl MountIdentity {
    /// Returns the form that the `TRUST` file holds.
    fn to_trust_text(&self) -> String {
        match self.unique_mount_id {
            Some(mount) => format!("{} mount {mount}", self.boot_and_device),
            None => format!("{} mount unknown", self.boot_and_device),
        }
    }

    /// Whether the file system was mounted without a break since `written` was recorded, so that the content is still as it was written.
    /// `held_open` means that a descriptor of the directory was kept open since then.
    fn is_uninterrupted_since(&self, written: &str, held_open: bool) -> bool {
        let same_disk = written.strip_prefix(&self.boot_and_device).is_some_and(|mount| mount.starts_with(' '));
        same_disk && (held_open || (self.unique_mount_id.is_some() && written == self.to_trust_text()))
    }
}

fn file_error(op: &'static str, path: &Path) -> impl FnOnce(io::Error) -> GenerationError {
    let path = path.to_owned();
    move |source| GenerationError::FileIo { op, path, source }
}

impl GenerationManager {
    /// Manages the generations below `dir`. The state may grow to `options.map_bytes_max`.
    pub(super) fn new(dir: PathBuf, options: EnvOptions) -> Result<GenerationManager, GenerationError> {
        let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir);
        made.map_err(file_error("make directory", &dir))?;
        let full_disk_retrier = Arc::new(FullDiskRetrier::new(dir.clone()));
        Ok(GenerationManager { dir, options, held_fds: Vec::new(), distrust_reason: Arc::default(), full_disk_retrier })
    }

    /// Adds the descriptors of the directory that were kept open since an earlier process of this node wrote there.
    pub(super) fn with_held_fds(self, held_fds: Vec<Arc<OwnedFd>>) -> GenerationManager {
        GenerationManager { held_fds, ..self }
    }

    /// Whether one of the descriptors is of this directory. Then its file system was mounted without a break.
    pub(super) fn is_held_open(&self) -> Result<bool, GenerationError> {
        let here = rustix::fs::stat(&self.dir).map_err(|e| file_error("stat", &self.dir)(e.into()))?;
        Ok(self.held_fds.iter().any(|kept| {
            rustix::fs::fstat(kept).is_ok_and(|there| (there.st_dev, there.st_ino) == (here.st_dev, here.st_ino))
        }))
    }

    /// Opens the generation in use. The inner error says why it cannot be trusted, or that it is damaged. The other generations are removed
    /// only if the trust file is valid, because the caller does not know yet whether the state can be rebuilt.
    pub(super) fn open(
        &self,
        metrics: &StorageMetrics,
    ) -> Result<Result<StateGeneration, DistrustReason>, GenerationError> {
        let trusted = match self.read_trust_file()? {
            Ok(trusted) => trusted,
            Err(why) => return Ok(Err(why)),
        };
        self.remove_others(Some(&self.path(trusted.generation)))?;
        match self.open_checked(trusted, metrics) {
            Ok(generation) => {
                // From here on the generation is written to, so the mark of a clean stop must be removed before the first write.
                self.write_trust_file(&generation, StateChecksum::OfRecords)?;
                generation.trim_data_file();
                Ok(Ok(generation))
            }
            Err(error) if error.is_damage() => Ok(Err(DistrustReason::Damaged(chain(&error)))),
            Err(error) => Err(error),
        }
    }

    /// Opens a generation, and compares it with its seal and with the checksum of its records.
    fn open_checked(&self, trusted: TrustRecord, metrics: &StorageMetrics) -> Result<StateGeneration, GenerationError> {
        let TrustRecord { generation: number, checksum } = trusted;
        if let Some(checksum @ StateChecksum::OfClosedFile(_)) = checksum {
            let path = data_file(&self.path(number));
            let found = StateChecksum::of_file(&path, Some(metrics)).map_err(file_error(READ_STATE_OP, &path))?;
            if found != checksum {
                return Err(GenerationError::ChangedSinceStop { path });
            }
        }
        // The trust file is removed before LMDB opens the generation: a damaged page can end the process in many ways, and the next start
        // must not read it again.
        let path = self.dir.join(TRUST_FILE);
        durable::remove(&path).map_err(|source| file_error("remove", &path)(io::Error::other(source)))?;
        let generation = self.open_dir(number)?;
        let store = generation.store();
        let mut progress = metrics.begin_recovery(env::file_bytes(store.env()));
        let mut budget = ReadAheadBudget::new(env::file_bytes(store.env()));
        let mut advance = |record: Record<'_>| {
            let bytes = to_u64(record.key.len() + record.value.len());
            progress.advance(bytes);
            if budget.count_and_check_exhausted(bytes) {
                generation.adapt_read_ahead();
            }
        };
        // The records are checked after a clean stop as well, because the file may have been damaged when it was sealed.
        let checked = match checksum {
            // A version without checksums has written the state last.
            None => store.reset_checksum(advance),
            // `each_record` fails if the records do not match their checksum.
            Some(_) => store.view().and_then(|view| {
                view.each_record(|record| {
                    advance(record);
                    Ok(())
                })
            }),
        };
        checked.map_err(|source| GenerationError::CheckRecords { source })?;
        generation.adapt_read_ahead();
        Ok(generation)
    }

    /// Distrusts the state if a scan has found damage in this generation.
    pub(super) fn distrust_if_damaged(&self, generation: &StateGeneration) {
        if let Some(why) = generation.store.detected_damage() {
            self.distrust(why);
        }
    }

    /// Marks this state as unusable, so that the next start rebuilds it. The node must stop, because what it reads may already be wrong.
    pub(super) fn distrust(&self, why: &str) {
        if self.distrust_reason.set(why.to_owned()).is_err() {
            return;
        }
        tracing::error!(%why, "the state may be damaged; it is rebuilt at the next start");
        if let Err(error) = durable::remove(&self.dir.join(TRUST_FILE)) {
            let error = chain(&error);
            tracing::error!(
                error,
                "cannot record that the state may be damaged: remove the directory of the state before the next start"
            );
        }
    }

    /// Returns the reason why the state must no longer be used, if there is one.
    pub(super) fn distrust_reason(&self) -> Option<&str> {
        self.distrust_reason.get().map(String::as_str)
    }

    /// Returns the part that repeats writes while the disk is full.
    pub(super) fn full_disk_retrier(&self) -> &FullDiskRetrier {
        &self.full_disk_retrier
    }

    /// Creates an empty generation, which is not trusted yet.
    pub(super) fn create_empty(&self, above: Option<&StateGeneration>) -> Result<StateGeneration, GenerationError> {
        let number = above.map_or(1, |g| g.number + 1);
        let path = self.path(number);
        if path.exists() {
            fs::remove_dir_all(&path).map_err(file_error("remove", &path))?;
        }
        let generation = self.open_dir(number)?;
        debug_assert!(
            generation.store.view().and_then(|view| view.key_count()).ok().is_none_or(|keys| keys == 0),
            "a rebuilt state contains nothing of a state that was not trusted"
        );
        Ok(generation)
    }

    /// Syncs a filled generation and makes it the one in use.
    pub(super) fn sync_and_activate(&self, generation: StateGeneration) -> Result<StateGeneration, GenerationError> {
        self.sync(&generation)?;
        self.write_trust_file(&generation, StateChecksum::OfRecords)?;
        let StateGeneration { number, store, .. } = generation;
        let closing = store.env().clone().prepare_for_closing();
        drop(store);
        closing.wait();
        self.open_dir(number).inspect(StateGeneration::adapt_read_ahead)
    }

    /// Syncs the state after the last write, so that it survives a stop of the machine.
    pub(super) fn close(&self, generation: &StateGeneration) -> Result<(), GenerationError> {
        self.full_disk_retrier.close();
        self.distrust_if_damaged(generation);
        self.sync(generation)?;
        let path = data_file(&generation.path);
        self.write_trust_file(
            generation,
            StateChecksum::of_file(&path, None).map_err(file_error(READ_STATE_OP, &path))?,
        )
    }

    /// Syncs the state and returns I/O errors. After such an error the state is no longer trusted.
    pub(super) fn sync(&self, generation: &StateGeneration) -> Result<(), GenerationError> {
        generation.store.env().force_sync().map_err(|source| {
            // A read-only file system does not write the pages, but keeps them for later reads.
            if !is_read_only(&source) {
                self.distrust(&format!("a flush of {} failed: {source}", generation.path.display()));
            }
            GenerationError::Sync { path: generation.path.clone(), source }
        })
    }

    /// Returns the size at which the leader stops accepting writes.
    pub(super) fn bytes_max(&self) -> usize {
        self.options.map_bytes_max
    }

    /// Removes every generation but this one.
    pub(super) fn remove_others(&self, keep: Option<&Path>) -> Result<(), GenerationError> {
        for entry in fs::read_dir(&self.dir).map_err(file_error("list", &self.dir))? {
            let path = entry.map_err(file_error("list", &self.dir))?.path();
            let ours = path.file_name().is_some_and(|n| n.to_string_lossy().starts_with("gen-"));
            if ours && Some(path.as_path()) != keep {
                fs::remove_dir_all(&path).map_err(file_error("remove", &path))?;
            }
        }
        Ok(())
    }

    /// Returns the directory of a generation.
    pub(super) fn path_of(&self, generation: &StateGeneration) -> PathBuf {
        generation.path.clone()
    }

    fn path(&self, number: u64) -> PathBuf {
        self.dir.join(format!("gen-{number}"))
    }

    fn open_dir(&self, number: u64) -> Result<StateGeneration, GenerationError> {
        let path = self.path(number);
        let map_bytes_max = self.options.map_bytes_max.saturating_mul(2).saturating_add(MAP_HEADROOM_BYTES);
        let env = env::open(&path, &EnvOptions { map_bytes_max, ..self.options });
        let store = Store::open(env.map_err(|source| GenerationError::OpenEnv { source })?);
        let store = store.map_err(|source| GenerationError::OpenTables { source })?;
        Ok(StateGeneration {
            number,
            path,
            store,
            read_ahead: ReadAhead::default(),
            has_trim_failed: AtomicBool::new(false),
        })
    }

    /// Returns the generation that the trust file names, or the reason why the state has to be rebuilt. A generation is trusted after a
    /// clean stop, or if its file is the same and has stayed mounted since the trust file was written.
    fn read_trust_file(&self) -> Result<Result<TrustRecord, DistrustReason>, GenerationError> {
        let path = self.dir.join(TRUST_FILE);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Err(DistrustReason::Absent)),
            Err(e) if e.kind() == io::ErrorKind::InvalidData || is_bad_sector(&e) => {
                return Ok(Err(DistrustReason::Damaged(chain(&file_error("read", &path)(e)))));
            }
            Err(e) => return Err(file_error("read", &path)(e)),
        };
        let field = |name: &str| text.lines().find_map(|l| l.strip_prefix(name)?.strip_prefix('='));
        let generation = field("generation").and_then(|n| n.parse().ok());
        let Some(generation) = generation.filter(|n| data_file(&self.path(*n)).exists()) else {
            return Ok(Err(DistrustReason::Absent));
        };
        let recorded_mount = field("place").unwrap_or_default();
        let is_same_file = field("file") == Some(file_id(&data_file(&self.path(generation)))?.as_str());
        let is_uninterrupted =
            is_same_file && mount_of(&self.dir)?.is_uninterrupted_since(recorded_mount, self.is_held_open()?);
        let was_stopped_cleanly = field("clean") == Some("yes");
        let checksum = field("checksum").map(StateChecksum::parse);
        Ok(if is_uninterrupted || was_stopped_cleanly {
            Ok(TrustRecord { generation, checksum })
        } else {
            Err(DistrustReason::UncleanShutdown)
        })
    }

    /// Records that the next start may use `generation`, unless the state is distrusted. `seal` is `OfRecords` while the node runs; any
    /// other seal marks a clean stop.
    fn write_trust_file(&self, generation: &StateGeneration, seal: StateChecksum) -> Result<(), GenerationError> {
        if self.distrust_reason().is_some() {
            return Ok(());
        }
        let path = self.dir.join(TRUST_FILE);
        debug_assert!(
            seal == StateChecksum::OfRecords || self.full_disk_retrier.is_closed(),
            "a state is marked as cleanly stopped only after its last write"
        );
        let place = mount_of(&self.dir)?.to_trust_text();
        let clean = if seal == StateChecksum::OfRecords { "no" } else { "yes" };
        let checksum = seal.to_trust_text();
        let file = file_id(&data_file(&generation.path))?;
        let number = generation.number;
        let text = format!("generation={number}\nplace={place}\nfile={file}\nclean={clean}\nchecksum={checksum}\n");
        if fs::read_to_string(&path).is_ok_and(|found| found == text) {
            return Ok(());
        }
        match durable::write(&path, text.as_bytes()) {
            // A full disk must not keep a node from starting. Without the file the state is rebuilt after a crash.
            Err(error) if is_disk_full(&error) => {
                tracing::warn!(error = %chain(&error), "the disk is full: after a crash the state will be rebuilt");
                durable::remove(&path).map(drop)
            }
            written => written,
        }
        .map_err(|source| file_error("write", &path)(io::Error::other(source)))
    }
}

fn data_file(generation: &Path) -> PathBuf {
    generation.join("data.mdb")
}

/// Returns what differs between a file and its copies. Not every file system knows when a file was created.
fn file_id(path: &Path) -> Result<String, GenerationError> {
    let mask = StatxFlags::INO | StatxFlags::BTIME;
    let stat = rustix::fs::statx(rustix::fs::CWD, path, AtFlags::empty(), mask);
    let stat = stat.map_err(|error| file_error("stat", path)(error.into()))?;
    Ok(format!("{} born {}.{:09}", stat.stx_ino, stat.stx_btime.tv_sec, stat.stx_btime.tv_nsec))
}

fn mount_of(dir: &Path) -> Result<MountIdentity, GenerationError> {
    const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";
    // STATX_MNT_ID_UNIQUE (Linux 6.8) returns a mount id that is not reused after an unmount. Older kernels ignore the bit and return an id
    // that the next mount may get.
    const MNT_ID_UNIQUE: u32 = 0x4000;
    let boot = fs::read_to_string(BOOT_ID_PATH).map_err(file_error("read", Path::new(BOOT_ID_PATH)))?;
    let mask = StatxFlags::MNT_ID | StatxFlags::from_bits_retain(MNT_ID_UNIQUE);
    let stat = rustix::fs::statx(rustix::fs::CWD, dir, AtFlags::empty(), mask)
        .map_err(|e| file_error("stat", dir)(e.into()))?;
    let boot_and_device = format!("{} dev {}:{}", boot.trim(), stat.stx_dev_major, stat.stx_dev_minor);
    Ok(MountIdentity {
        boot_and_device,
        unique_mount_id: (stat.stx_mask & MNT_ID_UNIQUE != 0).then_some(stat.stx_mnt_id),
    })
}

#[cfg(test)]
mod tests;
