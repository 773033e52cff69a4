//! Opens LMDB environments.

use crate::durable;
use heed::{Env, EnvFlags, EnvOpenOptions, MdbError, WithoutTls};
use konsul_api::number::to_u64;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use rustix::fs::MemfdFlags;
use rustix::io::Errno;
use rustix::mm::{Advice, madvise};
use std::ffi::{CString, c_int};
use std::fs::{self, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::ptr;
use std::sync::OnceLock;
use std::time::Duration;

/// The options for opening an environment.
#[derive(Debug, Clone, Copy)]
pub struct EnvOptions {
    /// Upper bound of the file; address space, not memory.
    pub map_bytes_max: usize,
    /// Upper bound of concurrent read transactions.
    pub readers_max: u32,
    /// Whether each commit is synced to disk. Without it, a power loss or crash of the machine leaves the environment silently wrong: see
    /// `generation`. An environment that is not durable belongs to one process, and its locks are in memory.
    pub syncs_each_commit: bool,
}

/// The used and free space in an environment's file. Neither number counts the space after the last page.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FileSpaceUsage {
    /// Bytes of pages that hold data.
    pub used_bytes: u64,
    /// Bytes of free pages, which are reused before the file grows.
    pub free_bytes: u64,
}

/// The reason why an environment cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum EnvError {
    #[error("make directory {path}")]
    MakeDir {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("open the environment in {path}")]
    Open {
        path: PathBuf,
        #[source]
        source: heed::Error,
    },
    #[error("{op} the lock file in {path}")]
    LockFile {
        op: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

const TABLES_MAX: u32 = 64;
/// How long an environment may take to close before it is opened again.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// LMDB's file for locks and readers.
const LOCK_FILE: &str = "lock.mdb";

/// Opens the environment in `path`, or creates it.
#[expect(unsafe_code, reason = "LMDB maps files and trusts the process with them")]
pub(super) fn open(path: &Path, options: &EnvOptions) -> Result<Env<WithoutTls>, EnvError> {
    durable::ensure_private_dir(path).map_err(|source| EnvError::MakeDir { path: path.into(), source })?;
    // The threads of a state that was dropped may still be about to close it.
    if let Some(closing) = path.canonicalize().ok().and_then(heed::env_closing_event) {
        closing.wait_timeout(CLOSE_TIMEOUT);
    }
    let in_memory_lock = if options.syncs_each_commit { None } else { Some(symlink_lock_to_memory(path)?) };
    let mut open_options = EnvOpenOptions::new().read_txn_without_tls();
    // LMDB maps whole pages of the machine, which are up to 64 KiB long.
    let map_bytes = options.map_bytes_max.next_multiple_of(rustix::param::page_size());
    open_options.map_size(map_bytes).max_dbs(TABLES_MAX).max_readers(options.readers_max);
    let mut flags = EnvFlags::empty();
    flags.set(EnvFlags::NO_SYNC, !options.syncs_each_commit);
    // WRITE_MAP is not used, although it saves a system call for each changed page: on a full disk the kernel would end the process, and on
    // file systems with large folios each changed page would write up to 2 MiB.
    // SAFETY: NO_SYNC cannot corrupt what is read during this boot; `generation` discards the environment after any other boot.
    unsafe { open_options.flags(flags) };
    // SAFETY: the data directory is locked by this process (`recovery::lock`), so no other process changes the mapped file,
    // and heed refuses to open the same path twice in one process.
    let opened = unsafe { open_options.open(path) }.map_err(|source| EnvError::Open { path: path.into(), source });
    if in_memory_lock.is_some() {
        remove_lock(path)?;
    }
    opened
}

/// Makes LMDB keep its locks and readers in memory: links the name of their file to a file in memory, which this process holds open.
///
/// LMDB changes that file for each read, through a memory map. On the disk, each read would wait while the file system is frozen. The link
/// must be removed when the environment is open, because it has no meaning for other processes.
fn symlink_lock_to_memory(path: &Path) -> Result<OwnedFd, EnvError> {
    let create = |flags| rustix::fs::memfd_create(LOCK_FILE, MemfdFlags::CLOEXEC | flags);
    // Some hosts demand the flag, and kernels before 6.3 do not know it.
    let memory = create(MemfdFlags::NOEXEC_SEAL).or_else(|_| create(MemfdFlags::empty()));
    let failed = |source| EnvError::LockFile { op: "create", path: path.into(), source };
    let memory = memory.map_err(|error| failed(error.into()))?;
    remove_lock(path)?;
    symlink(format!("/proc/self/fd/{}", memory.as_raw_fd()), path.join(LOCK_FILE)).map_err(failed)?;
    Ok(memory)
}

fn remove_lock(path: &Path) -> Result<(), EnvError> {
    match fs::remove_file(path.join(LOCK_FILE)) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(EnvError::LockFile { op: "remove", path: path.into(), source })
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Cuts the file of the environment in `path` behind its last page. It is longer after a transaction that did not fit the disk, and after
/// a crash of a version that mapped it for writing. No transaction may be writing.
pub(super) fn trim_data_file(path: &Path, env: &Env<WithoutTls>) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path.join("data.mdb"))?;
    if file.metadata()?.len() > file_bytes(env) { file.set_len(file_bytes(env)) } else { Ok(()) }
}

/// Switches read-ahead on or off for the map at these addresses.
#[expect(unsafe_code, reason = "LMDB gives such advice only when it opens a file")]
pub(super) fn set_read_ahead(map: Range<usize>, is_on: bool) -> io::Result<()> {
    let advice = if is_on { Advice::Normal } else { Advice::Random };
    // SAFETY: neither advice changes the content of any memory, and the kernel refuses addresses that are not mapped.
    Ok(unsafe { madvise(ptr::without_provenance_mut(map.start), map.len(), advice) }?)
}

/// The signals with which the kernel ends a process that follows a damaged page out of the map or the file.
const MEMORY_FAULT_SIGNALS: [Signal; 2] = [Signal::SIGBUS, Signal::SIGSEGV];
/// The file that is removed after such a fault.
static PATH_TO_REMOVE_AT_FAULT: OnceLock<CString> = OnceLock::new();
/// The earlier actions for [`MEMORY_FAULT_SIGNALS`]: those of the standard library, which report an overflow of the stack.
static PREVIOUS_SIGNAL_ACTIONS: OnceLock<[Option<SigAction>; 2]> = OnceLock::new();

/// Removes this file when the process gets SIGBUS or SIGSEGV. Only the first call has an effect.
#[expect(unsafe_code, reason = "LMDB does not check the pages that it reads")]
pub(super) fn remove_at_memory_fault(path: CString) {
    PATH_TO_REMOVE_AT_FAULT.get_or_init(|| path);
    let action = SigAction::new(SigHandler::Handler(on_memory_fault), SaFlags::SA_ONSTACK, SigSet::empty());
    // SAFETY: the handler neither allocates nor locks, and makes only system calls that are async-signal-safe.
    PREVIOUS_SIGNAL_ACTIONS
        .get_or_init(|| MEMORY_FAULT_SIGNALS.map(|signal| unsafe { sigaction(signal, &action) }.ok()));
}

/// Removes the registered file, and restores the earlier signal actions. After the return, the instruction fails again, and the earlier
/// action ends the process.
#[expect(unsafe_code, reason = "restores the earlier handlers")]
extern "C" fn on_memory_fault(_signal: c_int) {
    let removal = PATH_TO_REMOVE_AT_FAULT.get().map(|path| rustix::fs::unlink(path.as_c_str()));
    // The line is also written if another faulting thread has removed the file, because this thread may end the process first.
    if matches!(removal, Some(Ok(()) | Err(Errno::NOENT))) {
        let line = b"invalid memory access: the state may be damaged; it is rebuilt at the next start\n";
        rustix::io::write(io::stderr(), line).unwrap_or_default();
    }
    let default = SigAction::new(SigHandler::SigDfl, SaFlags::empty(), SigSet::empty());
    for (signal, earlier) in
        MEMORY_FAULT_SIGNALS.into_iter().zip(PREVIOUS_SIGNAL_ACTIONS.get().copied().unwrap_or_default())
    {
        // SAFETY: the action is the default one, or one that `sigaction` has returned for this signal.
        unsafe { sigaction(signal, &earlier.unwrap_or(default)) }.ok();
    }
}

/// Returns the page size of the machine on which the environment was created: 4 KiB on most, 16 or 64 KiB on some.
pub(super) fn page_bytes(env: &Env<WithoutTls>) -> u64 {
    u64::from(env.unnamed_database_stat().page_size)
}

/// Returns the length of the file up to its last page.
pub(super) fn file_bytes(env: &Env<WithoutTls>) -> u64 {
    (to_u64(env.info().last_page_number) + 1) * page_bytes(env)
}

/// Returns the used and free bytes of the file, if `pages_in_use` of its pages hold data.
pub(super) fn file_use(env: &Env<WithoutTls>, pages_in_use: u64) -> FileSpaceUsage {
    let used_bytes = (pages_in_use * page_bytes(env)).min(file_bytes(env));
    FileSpaceUsage { used_bytes, free_bytes: file_bytes(env) - used_bytes }
}

/// Whether LMDB reports that the content of the file is damaged. Any other error concerns this host and may be temporary: for example a
/// write to a full disk, which LMDB reports as an I/O error.
pub(super) fn is_damage(error: &heed::Error) -> bool {
    match error {
        heed::Error::Mdb(error) => match error {
            MdbError::PageNotFound
            | MdbError::Corrupted
            | MdbError::Panic
            | MdbError::VersionMismatch
            | MdbError::Invalid
            | MdbError::CursorFull
            | MdbError::PageFull
            | MdbError::Incompatible
            | MdbError::BadTxn
            | MdbError::BadDbi
            | MdbError::Problem => true,
            MdbError::KeyExist
            | MdbError::NotFound
            | MdbError::MapFull
            | MdbError::DbsFull
            | MdbError::ReadersFull
            | MdbError::TlsFull
            | MdbError::TxnFull
            | MdbError::MapResized
            | MdbError::BadRslot
            | MdbError::BadValSize
            | MdbError::Other(_) => false,
        },
        heed::Error::Io(_) | heed::Error::Encoding(_) | heed::Error::Decoding(_) | heed::Error::EnvAlreadyOpened => {
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use heed::CommitOrAbort;
    use heed::types::Bytes;

    #[test]
    fn a_large_transaction_writes_pages_before_its_commit() {
        const IN_MEMORY_MAX: u64 = 1 << 14;
        let dir = tempfile::tempdir().unwrap();
        let env =
            open(dir.path(), &EnvOptions { map_bytes_max: 1 << 31, readers_max: 4, syncs_each_commit: false }).unwrap();
        let pages_in_file = || fs::metadata(dir.path().join("data.mdb")).unwrap().len() / page_bytes(&env);
        // Each value takes a page of its own.
        let value = vec![7; usize::try_from(page_bytes(&env)).unwrap() * 3 / 4];
        let made = env.create_databases_and_commit(env.write_txn().unwrap(), |opener, txn| {
            let table = opener.create_database::<Bytes, Bytes>(txn, Some("large"))?;
            (0..IN_MEMORY_MAX + 1_000).try_for_each(|key| table.put(txn, &key.to_be_bytes(), &value))?;
            assert!(pages_in_file() >= 1_000, "all pages are still in memory");
            Ok::<_, heed::Error>(CommitOrAbort::<_, ()>::Commit(()))
        });
        assert!(made.is_ok());
    }
}
